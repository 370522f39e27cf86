//! How a full member serves a worker. Workers are not trusted, so every request is first checked
//! against the current state.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::{Reason, Status, UserInfo};
use coracle_base::wire;
use coracle_engine::worker::{
    self, ApiCall, CONFIRM_EVERY, Call, Feed, Item, Permitted, Position, VERSION,
};
use coracle_engine::{Input, MemberRecord};
use coracle_os::task::spawn_on_thread;
use coracle_peers::worker::{CALL, CALL_BYTES_MAX, FEED, Reply};
use coracle_raft::MemberId;
use coracle_routes::table::{ReadImage, RouteId};
use coracle_routes::{Found, Operation as _};
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{KeyValueError, canonical_image_name};
use futures_util::{StreamExt as _, stream};
use http::{Method, Request, header};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::http::request_body::RequestBody;
use crate::http::{HttpServer, Trusted};

/// The maximum size of a worker's list of interfaces.
const INTERFACES_BYTES_MAX: usize = 16 << 10;
/// After each batch, a stream pauses for this multiple of the time that selecting the batch took,
/// clamped to `PAUSE`.
const PAUSE_FACTOR: u32 = 10;
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

/// Serves a worker's request. `replace_feed` cancels the worker's previous stream, and returns the
/// cancellation token for the new one.
pub(super) async fn answer(
    server: &Arc<HttpServer>,
    id: MemberId,
    node: &str,
    request: Request<Body>,
    replace_feed: impl FnOnce() -> CancellationToken,
) -> Result<Body, Status> {
    let flow = server.access.requests.flow(&UserInfo::node(node));
    let (parts, body) = request.into_parts();
    let mut body = RequestBody::admit(Some(&flow), body)?;
    let payload = body
        .read(
            server,
            if parts.uri.path() == CALL {
                CALL_BYTES_MAX
            } else {
                INTERFACES_BYTES_MAX
            },
        )
        .await?;
    let turn = flow.turn().await?;
    // Authorize against an up-to-date view, so that a worker that was just removed is rejected.
    server.replica.read().await?;
    let view = server.replica.view();
    let record = worker::record_of(&view, id).ok_or_else(refused)?;
    let pairs = crate::http::query(parts.uri.query().unwrap_or_default());
    let path = parts.uri.path();
    let route = coracle_routes::find(&parts.method, path, None).and_then(Found::id);
    // The three transfers have the same parameters.
    let parameters = ReadImage.parameters(path, &pairs);
    let holder = &parameters.node;
    let name = &parameters.name;
    let checksum = parameters.checksum.as_deref().unwrap_or_default();
    // A worker may fetch only the images that it needs and the volumes that are moving to it.
    let image = canonical_image_name(name)
        .ok()
        .filter(|image| worker::needs_image(&view, node, image));
    let is_moving = worker::receives_volume(&view, node, name);
    drop(view);
    match (&parts.method, path, route, image) {
        (&Method::POST, FEED, ..) => {
            let objects = Feed::new(record.name, decode(&payload)?);
            Ok(feed(Arc::clone(server), id, objects, replace_feed()))
        }
        (&Method::POST, CALL, ..) => {
            let requested = decode(&payload)?;
            // A key-value write may wait for its account's rate limit, so it must not hold a
            // request slot.
            let _turn = (!matches!(requested, Call::KeyValue(..))).then_some(turn);
            let answer = call(server, record, requested)
                .await
                .map(Bytes::from)
                .map_err(|status| status.to_json().into());
            // The worker waits for its own view to reach this revision, so it can read its own
            // write.
            let reply: Reply = (server.replica.view().revision(), answer);
            Ok(wire::encode(&reply).into())
        }
        (_, _, Some(RouteId::OfferImage), Some(image)) => server
            .api
            .copies()
            .offer(&image)
            .await
            .map(|()| Body::empty())
            .map_err(|error| Status::bad_request(error.to_string())),
        (_, _, Some(RouteId::ReadImage), Some(image)) => server
            .api
            .copies()
            .contents(holder, &image, checksum)
            .await
            .map(Body::from_stream)
            .map_err(|error| Status::bad_request(error.to_string())),
        (_, _, Some(RouteId::ReadVolume), _) if is_moving => server
            .api
            .volumes()
            .files(holder, name)
            .await
            .map(Body::from_stream)
            .map_err(|error| Status::bad_request(error.to_string())),
        _ => Err(refused()),
    }
}

/// The error for any request that a worker does not need to make.
pub(super) fn refused() -> Status {
    Status::failure(
        403,
        Some(Reason::Forbidden),
        "a worker may not ask for this",
    )
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    let decoded = wire::strip_version(VERSION, bytes).and_then(wire::decode);
    decoded.map_err(|damage| {
        Status::bad_request(format!("the worker's message cannot be read: {damage}"))
    })
}

async fn call(
    server: &Arc<HttpServer>,
    record: MemberRecord,
    call: Call,
) -> Result<Vec<u8>, Status> {
    let replica = &server.replica;
    let node = &record.name;
    match call {
        Call::Read => {}
        Call::Heartbeat => replica.control_loop.try_send(Input::Heartbeat(record.name)),
        Call::Addresses(addresses) => {
            coracle_peers::presence::check_addresses(&addresses)?;
            let transaction = MemberRecord {
                addresses,
                ..record
            }
            .update(&replica.view())
            .ok_or_else(refused)?;
            replica
                .propose(transaction)
                .await?
                .map_err(Status::internal)?;
        }
        Call::Request(requested) => {
            return request(server, node, &requested)
                .await
                .map(|answer| wire::encode(&answer));
        }
        Call::KeyValue(pod, bucket, call) => {
            let answer = if worker::is_own_pod(&replica.view(), node, &pod) {
                server
                    .keys_of_workers
                    .call_store_backend(&pod, &bucket, &call, Barrier::New)
                    .await
            } else {
                Err(KeyValueError::AccessDenied)
            };
            return Ok(wire::encode(&answer));
        }
        Call::ImageCopy(name, copy) => {
            let transaction = worker::record_copy(&replica.view(), node, &name, copy)?;
            return Ok(wire::encode(
                &replica.propose_with_retry(transaction).await?.is_ok(),
            ));
        }
    }
    Ok(Vec::new())
}

/// Checks a worker's write and sends it through the router, so that it appears in the audit log and
/// the metrics.
async fn request(
    server: &Arc<HttpServer>,
    node: &str,
    requested: &ApiCall,
) -> Result<(u16, Bytes), Status> {
    let Permitted {
        request,
        may_read_response,
    } = worker::check_request(&server.api.options, &server.replica.view(), node, requested)
        .inspect_err(|status| {
            tracing::debug!(reason = status.message, "a worker's request is refused");
        })?;
    let query = request
        .param("fieldManager")
        .map_or_default(|name| format!("?fieldManager={name}"));
    let body = if let coracle_api::Body::Value(value) = &request.body {
        value.to_string()
    } else {
        String::new()
    };
    let request = Request::builder()
        .method(request.method.as_verb().to_uppercase().as_str())
        .uri(request.path + &query)
        .header(
            header::CONTENT_TYPE,
            request.content_type.unwrap_or_default(),
        )
        .extension(Trusted(request.user))
        .body(Body::from(body));
    let response = Box::pin(crate::http::respond(
        Arc::clone(server),
        request.map_err(Status::internal)?,
    ))
    .await;
    let code = response.status();
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(Status::internal)?
        .to_bytes();
    Ok((
        code.as_u16(),
        if may_read_response || !code.is_success() {
            body
        } else {
            Bytes::new()
        },
    ))
}

/// Streams a worker's objects. The stream starts after a read barrier, so a worker's view never
/// moves backward.
fn feed(server: Arc<HttpServer>, id: MemberId, feed: Feed, replaced: CancellationToken) -> Body {
    let mut views = server.replica.views.clone();
    // Send the first batch without waiting for a change.
    views.mark_changed();
    let start = (server, feed, views, Instant::now(), Instant::now());
    let batches = stream::unfold(
        start,
        move |(server, mut feed, mut views, mut confirmed, rested)| async move {
            sleep_until(rested).await;
            timeout_at(confirmed + CONFIRM_EVERY, views.changed())
                .await
                .unwrap_or(Ok(()))
                .ok()?;
            // Periodically confirm that this member still reaches a majority. If it does not, the
            // stream ends and the worker can switch to another member.
            if confirmed.elapsed() >= CONFIRM_EVERY {
                server.replica.read().await.ok()?;
                confirmed = Instant::now();
            }
            let view = views.borrow_and_update().clone();
            let options = Arc::clone(&server.api.options);
            // End the stream once the worker has been removed.
            worker::record_of(&view, id)?;
            let (leader, voters) = server.replica.leader_and_voters();
            let key_generation = server.api.keyring.trust().key_generation;
            let end = Item::End(Position {
                revision: view.revision(),
                key_generation,
                leader,
                voters,
            });
            let began = Instant::now();
            let (items, feed) = spawn_on_thread(move || (feed.poll(&options, &view), feed))
                .await
                .ok()?;
            let rested = Instant::now() + (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE.0, PAUSE.1);
            Some((
                stream::iter(items.into_iter().chain([end])),
                (server, feed, views, confirmed, rested),
            ))
        },
    );
    let frames = batches.flatten().then(|item| async move {
        let mut bytes = Vec::new();
        coracle_peers::frame::write(&mut bytes, &wire::encode(&item))
            .await
            .map(|()| bytes)
    });
    Body::from_stream(frames.take_until(replaced.cancelled_owned()))
}
