//! The routes that other members call over a bulk connection. `coracle_peers::bulk` has the client
//! side, and [`workers`] has the routes that exist only for workers.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::Uid;
use coracle_engine::worker::may_dial;
use coracle_http::headers::set_upgrade;
use coracle_member_handle::inbox::SentSnapshot;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::supervisor::Supervisor;
use coracle_network::dialer::{self, PodPort};
use coracle_os::task::spawn_on_thread;
use coracle_peers::bulk::{
    BODY_BYTES_MAX, ChunkHeader, Complete, DATABASES, Dial, HEAD_WAIT, HandlerResult, PeerHandler,
    TUNNEL_PROTOCOL, USER, user_of,
};
use coracle_peers::snapshot::{CHUNK_BYTES, StateId};
use coracle_peers::{MemberReport, Network, tunnel, worker};
use coracle_raft::{MemberId, Message as RaftMessage};
use coracle_runtime::ByteStream;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tower::ServiceExt as _;

use crate::http::request_body::RequestBody;
use crate::http::{Forwarded, HttpServer, Trusted, body as http_body_of};
use crate::workers;

/// The body size limit for a dial request, or for a query about the addresses of up to a thousand
/// members.
const QUERY_BYTES_MAX: usize = 8 << 10;

impl PeerHandler for HttpServer {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    fn answer(
        self: Arc<Self>,
        network: &Arc<Network>,
        from: MemberId,
        request: Request<Body>,
    ) -> BoxFuture<'_, HandlerResult> {
        Box::pin(answer(network, self, from, request))
    }
}

async fn answer(
    network: &Arc<Network>,
    server: Arc<HttpServer>,
    from: MemberId,
    mut request: Request<Body>,
) -> HandlerResult {
    // Check this before looking at the user header, which only a full member may be trusted with.
    if !network.peer_table.is_full(from) {
        return Box::pin(serve_worker(network, &server, from, request)).await;
    }
    if let Some(user) = request.headers_mut().remove(USER) {
        let user = user_of(&user).ok_or_else(|| bad("the request's user is invalid"))?;
        request.extensions_mut().insert(Trusted(user));
        request.extensions_mut().insert(Forwarded);
        let router = crate::http::router(server);
        return Ok(router
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {}));
    }
    match (request.method().clone(), request.uri().path()) {
        (Method::GET, "/status") => {
            let status = server.replica.status().await;
            if status.is_none() && !network.is_worker() {
                return Err((StatusCode::SERVICE_UNAVAILABLE, "it is stopping".to_owned()));
            }
            let wall = Some(server.replica.now().wall);
            Ok(json(&MemberReport {
                status,
                version: coracle_engine::member_version(),
                wall,
                lan: server.api.lan_report(),
                neighbors: Some(network.neighbors()),
                is_stopping: server.life_cycle.is_stopping(),
                incarnation: network.peer_table.incarnation(),
            }))
        }
        (Method::GET, "/usage") => Ok(json(&server.api.nodes.usage.all())),
        (Method::GET, "/traffic") => Ok(json(&server.api.data_plane.traffic_report())),
        (Method::GET, "/volumes") => {
            let host = server.api.volume_host();
            Ok(json(&host.map_or_default(|host| host.statuses())))
        }
        (Method::GET, "/requests") => Ok(json(&crate::http::requests::local(&server))),
        (Method::POST, "/whereabouts") => locate_members(network, request).await,
        (Method::PUT, "/state") => {
            let head = request
                .headers()
                .get("coracle-chunk")
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default();
            let ChunkHeader { state, offset } = serde_json::from_str(head).map_err(bad)?;
            check_state_id(&state)?;
            let chunk = read_body(&server, request.into_body(), CHUNK_BYTES).await?;
            let network = Arc::clone(network);
            blocking(move || network.incoming.add(from, &state, offset, &chunk)).await
        }
        (Method::POST, "/state") => {
            let body = read_body(&server, request.into_body(), BODY_BYTES_MAX).await?;
            let Complete { state: id, message } = serde_json::from_slice(&body).map_err(bad)?;
            check_state_id(&id)?;
            let message = STANDARD.decode(message).map_err(bad)?;
            let message = RaftMessage::decode(&message).map_err(bad)?;
            if message.snapshot_mark() != Some(id.mark) {
                return Err(bad("the message describes another snapshot"));
            }
            let incoming = Arc::clone(network);
            let mark = id.mark;
            let state = spawn_on_thread(move || incoming.incoming.finish(from, &id)).await;
            let state = state.map_err(failed)?.map_err(failed)?;
            let snapshot = SentSnapshot {
                from,
                message,
                mark,
                state,
            };
            if !snapshot
                .deliver(
                    server
                        .replica
                        .control_loop
                        .queue(coracle_engine::Priority::Ordinary),
                )
                .await
            {
                return Err((
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "cannot store the snapshot".to_owned(),
                ));
            }
            Ok(json(&()))
        }
        #[cfg(feature = "wasm")]
        (Method::POST, "/call") => answer_call(&server, from, request.into_body()).await,
        (Method::POST, DATABASES) => serve_databases(network, &server, from, request),
        (Method::POST, "/dial") => dial(network, &server, from, request).await,
        _ => Err((
            StatusCode::NOT_FOUND,
            "unknown request between members".to_owned(),
        )),
    }
}

/// Runs another member's call. A large one borrows its memory from the node, because the budget for
/// the members' requests would limit its size.
#[cfg(feature = "wasm")]
async fn answer_call(server: &Arc<HttpServer>, from: MemberId, body: Body) -> HandlerResult {
    use axum::body::HttpBody as _;
    use coracle_node_driver::component::remote;
    use coracle_runtime::budget::Owner;
    use futures_util::StreamExt as _;

    let size = body.size_hint().exact().unwrap_or(0);
    let mut loan = None;
    let body = if size <= BODY_BYTES_MAX as u64 {
        read_body(server, body, BODY_BYTES_MAX).await?
    } else {
        let owner = Owner::new("call from member", "", &from.0.to_string());
        let spare = server.api.nodes.budgets.spare_memory();
        // The request is decoded beside its bytes.
        if let Err(exhausted) = loan.insert(spare.loan(&owner)).try_grow(2 * size) {
            // A member that is still sending sees no response.
            let mut chunks = body.into_data_stream();
            while let Ok(Some(Ok(_))) = timeout(HEAD_WAIT, chunks.next()).await {}
            return Ok(Response::new(Body::from(remote::busy(&exhausted))));
        }
        let refused = |status: coracle_api::Status| bad(status.message);
        let mut body = RequestBody::admit(None, body).map_err(refused)?;
        body.read(server, size as usize).await.map_err(refused)?
    };
    let reply = remote::answer(&server.reach(), &body).await;
    Ok(Response::new(Body::from(reply)))
}

/// Serves the only routes that a worker's certificate gives access to.
async fn serve_worker(
    network: &Arc<Network>,
    server: &Arc<HttpServer>,
    from: MemberId,
    mut request: Request<Body>,
) -> HandlerResult {
    match request.uri().path() {
        "/dial" => dial(network, server, from, request).await,
        _ if network.is_worker() => Err((StatusCode::FORBIDDEN, workers::refused().message)),
        "/whereabouts" => locate_members(network, request).await,
        DATABASES => serve_databases(network, server, from, request),
        worker::API => {
            let upgrade = upgrade_of(&mut request)?;
            let socket = tokio::net::TcpStream::connect(&server.api.options.advertise)
                .await
                .map_err(failed)?;
            socket.set_nodelay(true).map_err(failed)?;
            Ok(switch_protocols(upgrade, Box::pin(socket.compat()), || {
                false
            }))
        }
        _ => {
            let replace_feed = || network.replace_feed(from);
            let answer = workers::answer(
                server,
                from,
                &network.peer_table.name(from),
                request,
                replace_feed,
            )
            .await;
            Ok(answer.map_or_else(|status| http_body_of::plain(status.into()), Response::new))
        }
    }
}

/// Accepts a stream for sessions with databases.
fn serve_databases(
    network: &Network,
    server: &HttpServer,
    from: MemberId,
    mut request: Request<Body>,
) -> HandlerResult {
    let upgrade = upgrade_of(&mut request)?;
    let transport = |stream| forward(upgrade, stream, || false);
    let accepted = server.api.databases.accept(network, from, transport);
    accepted.map_err(failed)?;
    Ok(switching_protocols())
}

async fn locate_members(network: &Network, request: Request<Body>) -> HandlerResult {
    let requested: std::collections::BTreeSet<MemberId> = read_json(request).await?;
    // Leave out unreachable members, because their addresses would mislead the peer.
    let reached = requested
        .into_iter()
        .filter(|member| network.reaches(*member));
    Ok(json(
        &reached
            .map(|member| (member, network.peer_table.addresses(member)))
            .collect::<Vec<_>>(),
    ))
}

async fn dial(
    network: &Arc<Network>,
    server: &HttpServer,
    member: MemberId,
    mut request: Request<Body>,
) -> HandlerResult {
    let upgrade = upgrade_of(&mut request)?;
    let Dial {
        node,
        pod,
        port,
        protocol,
        while_terminating,
        from,
    } = read_json(request).await?;
    let target = PodPort {
        node,
        pod: Uid::from(pod.as_str()),
        port,
        protocol,
        while_terminating,
        from,
    };
    if !network.peer_table.is_full(member)
        && !may_dial(&server.replica.local_view(), &target.pod, port, from)
    {
        return Err((
            StatusCode::FORBIDDEN,
            "connection refused: the pod is gone, or the port is closed to workers".into(),
        ));
    }
    let opened = dialer::dial_local_pod(&server.api.data_plane, &target).await;
    let stream = opened.map_err(|error| (StatusCode::BAD_GATEWAY, error.message))?;
    let network = Arc::clone(network);
    let opened_at = tokio::time::Instant::now();
    let is_late = move || network.was_silent_since(member, opened_at);
    Ok(switch_protocols(upgrade, stream, is_late))
}

/// Reads a small JSON body, which may come from a worker. It is not charged to the full members'
/// body budget.
async fn read_json<T: serde::de::DeserializeOwned>(
    request: Request<Body>,
) -> Result<T, (StatusCode, String)> {
    let body = timeout(
        HEAD_WAIT,
        axum::body::to_bytes(request.into_body(), QUERY_BYTES_MAX),
    )
    .await;
    serde_json::from_slice(&body.map_err(bad)?.map_err(bad)?).map_err(bad)
}

fn upgrade_of(request: &mut Request<Body>) -> Result<OnUpgrade, (StatusCode, String)> {
    let is_tunnel = request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|protocol| protocol == TUNNEL_PROTOCOL);
    let upgrade = request.extensions_mut().remove().filter(|_| is_tunnel);
    upgrade.ok_or_else(|| bad(format!("the request must upgrade to {TUNNEL_PROTOCOL}")))
}

/// Upgrades a request's connection to a [`tunnel`] that carries `stream`.
fn switch_protocols(
    upgrade: OnUpgrade,
    stream: ByteStream,
    is_late: impl FnOnce() -> bool + Send + 'static,
) -> Response<Body> {
    coracle_os::task::spawn(forward(upgrade, stream, is_late));
    switching_protocols()
}

/// Runs the [`tunnel`] once its connection is upgraded.
fn forward(
    upgrade: OnUpgrade,
    stream: ByteStream,
    is_late: impl FnOnce() -> bool + Send + 'static,
) -> BoxFuture<'static, ()> {
    // One type for all callers compiles the tunnel only once.
    let is_late: Box<dyn FnOnce() -> bool + Send> = Box::new(is_late);
    Box::pin(async move {
        if let Ok(upgraded) = upgrade.await
            && let Err(error) = tunnel::forward(TokioIo::new(upgraded), stream, is_late).await
        {
            tracing::debug!(%error, "a connection of another member's client broke");
        }
    })
}

fn switching_protocols() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    set_upgrade(
        response.headers_mut(),
        HeaderValue::from_static(TUNNEL_PROTOCOL),
    );
    response
}

async fn read_body(
    server: &HttpServer,
    body: Body,
    limit: usize,
) -> Result<Bytes, (StatusCode, String)> {
    let refused = |status: coracle_api::Status| bad(status.message);
    let mut body =
        RequestBody::admit(Some(&server.access.requests.members()), body).map_err(refused)?;
    body.read(server, limit).await.map_err(refused)
}

fn check_state_id(state: &StateId) -> Result<(), (StatusCode, String)> {
    if state.is_sound() {
        Ok(())
    } else {
        Err(bad("the snapshot's description is invalid"))
    }
}

async fn blocking<T: Serialize + Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> HandlerResult {
    let done = spawn_on_thread(work)
        .await
        .map_err(failed)?
        .map_err(failed)?;
    Ok(json(&done))
}

fn bad(error: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, error.to_string())
}

fn failed(error: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

fn json(value: &impl Serialize) -> Response<Body> {
    let text = serde_json::to_string(value).unwrap_or_default();
    http_body_of::plain(coracle_api::Response::json(200, text))
}
