//! Coracle's own routes beside Kubernetes': metrics, the images of the node, the members,
//! certificates of users, backups. RBAC guards them: by default `system:masters` may use all, and
//! `system:monitoring` the metrics.

use std::sync::Arc;

use axum::body::Body;
use coracle_api::{Reason, Request, Status, UserInfo};
use coracle_apiserver::rbac::check_path;
use coracle_credentials::keyring::{Credential, changes};
use coracle_engine::worker::secrets_of;
use coracle_engine::{ClusterRecord, Input, MemberRecord, Wants};
use coracle_node_driver::volumes::UPLOAD_PIECE_BYTES_MAX;
use coracle_peers::join::{CA_PATH, JOIN_PATH};
use coracle_peers::removal;
use coracle_peers::transfer::{IMAGE_CONTENTS, IMAGE_OFFER, VOLUME_FILES};
use coracle_raft::MemberId;
use coracle_replica::settings;
use coracle_replica::supervisor::Order;
use coracle_store::View;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Response};
use serde_json::{Value, json};

use super::request_body::RequestBody;
use super::{body, method, passed_headers, query, upload};
use crate::admit;
use crate::http::HttpServer;

/// Users of this group may do everything. Routes that grant equal power require this group,
/// regardless of roles.
pub const MASTERS: &str = "system:masters";
/// The routes that an administrator needs most while a starting member finds no leader. They read
/// nothing of the state.
const WITHOUT_STATE: [&str; 4] = [
    "/metrics",
    "/coracle/v1/members",
    "/coracle/v1/members/meet",
    "/coracle/v1/shutdown",
];
/// The routes that may revoke the client's own credential, and must still finish and answer. They
/// read no body.
pub(super) const REVOKING: [&str; 3] = [
    "/coracle/v1/members/remove",
    "/coracle/v1/users/revoke",
    "/coracle/v1/keys/replace",
];
/// Further routes that grant access. Like [`REVOKING`], they need every earlier revocation.
const GRANTING: [&str; 3] = [
    "/coracle/v1/members/promote",
    "/coracle/v1/users",
    "/coracle/v1/tokens",
];
/// How long the name of an image or a user may be.
const NAME_MAX: usize = 512;
/// The attempts to change a member's record under concurrent writes.
const CHANGE_TRIES: u32 = 5;
/// The body of a request for a user's certificate, and for how many days one is signed.
pub(super) const USER_BYTES_MAX: usize = 64 << 10;
const DAYS_DEFAULT: i64 = 365;
const DAYS_MAX: i64 = 3650;
/// How long a scrape waits for the control plane. The other metrics matter most when it is stuck.
const STATISTICS_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

async fn statistics(server: &HttpServer) -> Option<coracle_engine::Statistics> {
    let (reply, statistics) = tokio::sync::oneshot::channel();
    server
        .replica
        .brain
        .try_send(coracle_replica::inbox::Message::Statistics(reply));
    tokio::time::timeout(STATISTICS_WAIT, statistics)
        .await
        .ok()?
        .ok()
}

pub(super) async fn serve(
    server: &Arc<HttpServer>,
    parts: &Parts,
    path: &str,
    user: &UserInfo,
    body: &mut RequestBody,
) -> Result<Response<Body>, Status> {
    let mut request = Request::new(method(&parts.method)?, path, user.clone());
    request.headers = passed_headers(&parts.headers);
    let check = || check_path(&server.api.options, &server.replica.view(), &request);
    let credential = parts.extensions.get::<Credential>();
    // Only the state says whether a certificate is revoked.
    let needs_state =
        !WITHOUT_STATE.contains(&path) || credential.is_some_and(Credential::is_certificate);
    if !server.replica.is_current() && (needs_state || check().is_err()) {
        server.replica.read().await?;
    }
    let user = check()?;
    if parts.method != Method::GET && (REVOKING.contains(&path) || GRANTING.contains(&path)) {
        server.replica.read().await?;
        credential
            .map(|credential| server.api.keyring.trust().check(credential))
            .transpose()?;
    }
    match (path, &parts.method) {
        ("/metrics", &Method::GET) => {
            let plane = statistics(server).await;
            let peers = server.api.peers.network().map(|network| &network.traffic);
            let text =
                server
                    .metrics
                    .text((&server.api.options, &server.replica.view()), plane, peers);
            Ok(body::plain(coracle_replica::metrics::negotiate(
                text,
                super::accept(&parts.headers).as_deref(),
            )))
        }
        ("/coracle/v1/images", &Method::GET) if parts.uri.query().is_some() => {
            let name = name(parts)?;
            let server = Arc::clone(server);
            let copies = server.api.copies();
            // Only a node with the program can describe it. A container image has no details.
            let canonical = coracle_runtime::canonical_image_name(&name).unwrap_or_default();
            if copies
                .list()
                .iter()
                .any(|(name, image)| *name == canonical && image.version.architecture.is_none())
            {
                copies
                    .provide(&name, &|| ())
                    .await
                    .map_err(|why| coracle_engine::unavailable(&why))?;
            }
            let found = tokio::task::spawn_blocking(move || server.images.inspect(&name)).await;
            let found = found
                .map_err(|error| Status::internal(format!("the image was not read: {error}")))??;
            Ok(json_response(&json!(found)))
        }
        ("/coracle/v1/images", &Method::GET) => {
            let mut images = server.images.list()?;
            images.extend(server.images.list_containers().await);
            Ok(json_response(
                &json!({ "images": coracle_node_driver::images::with_imported(images, server.api.copies().list()) }),
            ))
        }
        ("/coracle/v1/images", &Method::PUT) => {
            let name = name(parts)?;
            let import = Box::pin(upload::image(server, name.clone(), body.take()));
            let (record, warning) = Box::pin(server.api.copies().import(&name, import)).await?;
            let mut answer = json!(record);
            answer["warning"] = json!(warning);
            Ok(json_response(&answer))
        }
        ("/coracle/v1/images", &Method::DELETE) => {
            let name = name(parts)?;
            // Only other nodes may have a listed image, and each node removes a container image by
            // itself.
            let locally = |was_listed| {
                server
                    .images
                    .remove(&name)
                    .or_else(|status| if was_listed { Ok(()) } else { Err(status) })
            };
            server
                .api
                .copies()
                .remove(&name, locally)
                .await
                .map_err(|why| coracle_engine::unavailable(&why))??;
            Ok(json_response(&json!({})))
        }
        (IMAGE_OFFER | IMAGE_CONTENTS | VOLUME_FILES, _) => {
            check_is_master(
                &user,
                "this route reaches the images and the volumes of every namespace",
            )?;
            Box::pin(transfer(server, parts, path, body)).await
        }
        ("/coracle/v1/ports", &Method::GET) => {
            Ok(json_response(&json!({ "tcp": server.open_ports.tcp() })))
        }
        ("/coracle/v1/members", &Method::GET) => Ok(json_response(&members(server).await)),
        ("/coracle/v1/members/transfer-leader", &Method::POST) => {
            transfer_lead(server, parts).await?;
            Ok(json_response(&json!({})))
        }
        ("/coracle/v1/members/remove", &Method::POST) => {
            Ok(json_response(&remove_member(server, parts).await?))
        }
        ("/coracle/v1/members/promote", &Method::POST) => {
            change_member(server, parts, Wants::Voter).await?;
            Ok(json_response(&json!({})))
        }
        ("/coracle/v1/members/meet", &Method::POST) => {
            Ok(json_response(&meet(server, parts).await?))
        }
        ("/coracle/v1/members/stop", &Method::POST) => stop_member(server, parts, &user).await,
        ("/coracle/v1/members/start", &Method::POST) => {
            let member = named_member(&server.replica.view(), parts)?;
            order(server, Order::Start(member.id), &member)?;
            Ok(json_response(&json!({})))
        }
        ("/coracle/v1/tokens", &Method::POST) => {
            check_is_master(&user, "a joining machine gets the cluster's keys")?;
            let body = body.read(server, USER_BYTES_MAX).await?;
            let asked = object_with(&body, &["ttlSeconds", "uses", "worker"], &["description"])?;
            Ok(json_response(&server.join_token(credential, &asked).await?))
        }
        ("/coracle/v1/tokens", &Method::GET) => Ok(json_response(&admit::list(&server.api))),
        ("/coracle/v1/tokens", &Method::DELETE) => {
            let pairs = query(parts.uri.query().unwrap_or_default());
            let id = pairs
                .iter()
                .find(|(key, _)| key == "id")
                .map_or("", |(_, value)| value);
            admit::revoke(&server.api, id).await?;
            Ok(json_response(&json!({})))
        }
        ("/coracle/v1/settings", &Method::GET) => {
            Ok(json_response(&json!(server.replica.view().settings())))
        }
        ("/coracle/v1/settings", &Method::PUT) => {
            let body = body.read(server, USER_BYTES_MAX).await?;
            Ok(json_response(&json!(
                settings::change(&server.replica, &body).await?
            )))
        }
        ("/coracle/v1/users", &Method::POST) => {
            let body = body.read(server, USER_BYTES_MAX).await?;
            Ok(json_response(&sign_user(server, &user, &body)?))
        }
        ("/coracle/v1/users/revoke", &Method::POST) => {
            check_is_master(&user, "a revocation can lock out any user")?;
            let name = name(parts)?;
            changes::revoke_user(&server.replica, &name).await?;
            tracing::info!(
                user = name,
                by = user.name,
                "a user's certificates are revoked"
            );
            Ok(json_response(&json!({})))
        }
        ("/coracle/v1/keys/replace", &Method::POST) => {
            Ok(json_response(&replace_keys(server, &user).await?))
        }
        ("/coracle/v1/snapshot", &Method::POST) => {
            let body = body.read(server, USER_BYTES_MAX).await?;
            snapshot(server, &user, &body).await
        }
        ("/coracle/v1/faults", method) => {
            check_is_master(&user, "a fault reaches the requests of every user")?;
            let body = body.read(server, USER_BYTES_MAX).await?;
            Ok(json_response(&super::faults::serve(
                server.faults.as_deref(),
                &server.replica.view(),
                method,
                &body,
            )?))
        }
        ("/coracle/v1/shutdown", &Method::POST) => {
            tracing::info!(user = user.name, "asked to stop");
            stop_soon(server);
            Ok(json_response(&json!({})))
        }
        (
            "/metrics"
            | "/coracle/v1/images"
            | "/coracle/v1/shutdown"
            | "/coracle/v1/snapshot"
            | "/coracle/v1/users"
            | "/coracle/v1/users/revoke"
            | "/coracle/v1/keys/replace"
            | "/coracle/v1/members"
            | "/coracle/v1/members/meet"
            | "/coracle/v1/members/remove"
            | "/coracle/v1/members/promote"
            | "/coracle/v1/members/transfer-leader"
            | "/coracle/v1/members/stop"
            | "/coracle/v1/members/start"
            | "/coracle/v1/settings"
            | "/coracle/v1/tokens",
            _,
        ) => Err(Status::method_not_allowed()),
        _ => Err(Status::unknown_path()),
    }
}

/// Serves images and the files of volumes to other members, and takes the files of a restore in.
async fn transfer(
    server: &HttpServer,
    parts: &Parts,
    path: &str,
    body: &mut RequestBody,
) -> Result<Response<Body>, Status> {
    let pairs = query(parts.uri.query().unwrap_or_default());
    let [node, name, checksum, upload, offset] = ["node", "name", "checksum", "upload", "offset"]
        .map(|wanted| {
            pairs
                .iter()
                .find(|(key, _)| key == wanted)
                .map_or("", |(_, value)| value.as_str())
        });
    let copies = server.api.copies();
    let volumes = server.api.volumes();
    let answer = match (path, &parts.method) {
        (IMAGE_OFFER, &Method::POST) => copies.offer(name).await.map(|()| Body::empty()),
        (IMAGE_CONTENTS, &Method::GET) => copies
            .contents(node, name, checksum)
            .await
            .map(Body::from_stream),
        (VOLUME_FILES, &Method::GET) => volumes.files(node, name).await.map(Body::from_stream),
        (VOLUME_FILES, &Method::PUT) => {
            let offset = offset
                .parse()
                .map_err(|_| Status::bad_request("the query must have the piece's offset"))?;
            let piece = body.read(server, UPLOAD_PIECE_BYTES_MAX).await?;
            volumes
                .upload(node, upload, offset, piece)
                .await
                .map(|()| Body::empty())
        }
        _ => return Err(Status::method_not_allowed()),
    };
    answer.map(Response::new).map_err(Status::bad_request)
}

/// Answers a joining machine, which asks for the cluster's authority and for admission. These
/// routes need no user.
pub(super) async fn let_in(
    server: &HttpServer,
    parts: &Parts,
    asked: &[u8],
) -> Result<Response<Body>, Status> {
    match (parts.uri.path(), &parts.method) {
        (CA_PATH, &Method::GET) => {
            let mut response = coracle_api::Response::text(
                200,
                server.api.keyring.identity().authority.certificate.clone(),
            );
            response.headers = vec![("content-type", "application/pem-certificate-chain".into())];
            Ok(body::plain(response))
        }
        (JOIN_PATH, &Method::POST) => {
            let Some(gate) = &server.access.gate else {
                let message = "this cluster cannot have other machines: it is in memory, or its members share a process";
                return Err(Status::bad_request(message));
            };
            let admission = gate.admit(&server.api, asked).await?;
            Ok(json_response(&json!(admission)))
        }
        _ => Err(Status::method_not_allowed()),
    }
}

/// The list of members, and how those stand that run.
async fn members(server: &HttpServer) -> Value {
    let view = server.replica.view();
    let cluster = ClusterRecord::of(&view);
    let members = server.api.member_records().into_iter().map(|record| {
        let level = cluster.levels.get(&record.id).copied();
        member(server, record, level)
    });
    json!({ "members": futures_util::future::join_all(members).await, "featureLevel": cluster.feature_level })
}

async fn member(server: &HttpServer, record: MemberRecord, level: Option<u32>) -> Value {
    let report = server.api.peers.report(record.id).await;
    let status = report.as_ref().map(|it| {
        it.status
            .as_ref()
            .map_or_else(|| json!({"role": "Worker"}), |raft| json!(raft))
    });
    let version = report.map(|report| report.version);
    // A member publishes its token once it has saved the keys.
    let has_keys =
        server.api.peers.network().is_none() || server.api.keyring.trust().has_token_of(record.id);
    json!({
        "hasKeys": has_keys, "id": record.id, "name": record.name, "addresses": record.addresses, "wants": record.wants,
        "status": status, "version": version, "featureLevel": level,
    })
}

/// Looks for other members at the address that a user gave in the query.
async fn meet(server: &HttpServer, parts: &Parts) -> Result<Value, Status> {
    let pairs = query(parts.uri.query().unwrap_or_default());
    let address = pairs
        .iter()
        .find(|(key, _)| key == "address")
        .map(|(_, value)| value.as_str())
        .unwrap_or_default();
    let Some(network) = server.api.peers.network() else {
        return Err(Status::bad_request(
            "the members of this cluster share a process, so they need no new addresses",
        ));
    };
    let met = network.meet(address).await.map_err(|why| {
        Status::bad_request(format!(
            "no other member is found at {address:?}: {why}; the address is HOST:PORT"
        ))
    })?;
    let name = network
        .roster
        .named(met)
        .map_or_else(|| format!("member {}", met.0), |(_, name, _)| name);
    Ok(json!({ "id": met, "name": name }))
}

/// Changes a member's desired role. The leader then changes the Raft group. Returns the earlier
/// record.
async fn change_member(
    server: &HttpServer,
    parts: &Parts,
    wants: Wants,
) -> Result<MemberRecord, Status> {
    for _ in 0..CHANGE_TRIES {
        let view = server.replica.view();
        let record = named_member(&view, parts)?;
        if wants != Wants::Removed {
            check_can_vote(&record)?;
        } else if !MemberRecord::all(&view)
            .iter()
            .any(|other| other.id != record.id && other.wants.is_full())
        {
            return Err(Status::bad_request(
                "the last member of a cluster cannot be removed; workers do not count",
            ));
        }
        let gone = || Status::bad_request(format!("member {} was removed already", record.id.0));
        let transaction = match wants {
            Wants::Removed => removal::transaction(&view, &record),
            _ => MemberRecord {
                wants,
                ..record.clone()
            }
            .update(&view),
        };
        let transaction = transaction.ok_or_else(gone)?;
        if server.replica.propose(transaction).await?.is_ok() {
            tracing::info!(member = record.id.0, ?wants, "a member's role is changed");
            return Ok(record);
        }
    }
    Err(Status::failure(
        409,
        Some(Reason::Conflict),
        "other clients keep changing the member; try again",
    ))
}

/// Stops this process once another member leads, so that the client gets its answer first.
fn stop_soon(server: &Arc<HttpServer>) {
    let server = Arc::clone(server);
    tokio::spawn(async move {
        server.replica.hand_over().await;
        server.supervisor.stop_process();
    });
}

/// Stops a member. The embedding program stops a local one, and a remote one gets a shutdown
/// request.
async fn stop_member(
    server: &Arc<HttpServer>,
    parts: &Parts,
    user: &UserInfo,
) -> Result<Response<Body>, Status> {
    let member = named_member(&server.replica.view(), parts)?;
    let Some(network) = server.api.peers.network() else {
        // Without a running member, no request could start one or end the process.
        let runs_beside =
            |other: &MemberRecord| other.id != member.id && !server.api.peers.is_away(other.id);
        if !MemberRecord::all(&server.replica.view())
            .iter()
            .any(runs_beside)
        {
            let id = member.id.0;
            return Err(Status::bad_request(format!(
                "member {id} is the last one that runs; `coracle down` stops it"
            )));
        }
        order(server, Order::Stop(member.id), &member)?;
        return Ok(json_response(&json!({})));
    };
    if member.id == network.me {
        stop_soon(server);
        return Ok(json_response(&json!({})));
    }
    let shutdown = http::Request::post("/coracle/v1/shutdown").body(());
    let (mut parts, ()) = shutdown
        .map_err(|error| Status::internal(error.to_string()))?
        .into_parts();
    network
        .pass_on(member.id, user, &mut parts, Body::empty(), ())
        .await
}

/// Asks the embedding program to stop or start one of its members.
fn order(server: &HttpServer, order: Order, member: &MemberRecord) -> Result<(), Status> {
    if server.api.peers.network().is_some() {
        let message = format!(
            "member {} runs on another machine; run `coracle up` on {}",
            member.id.0, member.name
        );
        return Err(Status::bad_request(message));
    }
    server
        .supervisor
        .orders
        .try_send(order)
        .map_err(|_| Status::bad_request("the program does not stop or start its members"))
}

fn stays(record: &MemberRecord) -> bool {
    record.wants != Wants::Removed
}

fn check_can_vote(member: &MemberRecord) -> Result<(), Status> {
    let message = format!(
        "{} is a worker and cannot vote; remove it, and let it join without --worker",
        member.name
    );
    member
        .wants
        .is_full()
        .then_some(())
        .ok_or_else(|| Status::bad_request(message))
}

/// Removes a member, and waits for the deletion of its node and its pods.
async fn remove_member(server: &HttpServer, parts: &Parts) -> Result<Value, Status> {
    let own = parts
        .extensions
        .get()
        .and_then(|credential| server.api.keyring.trust().member_of(credential));
    // Only this view is sure to have the member's pods.
    let before = server.replica.view();
    let member = change_member(server, parts, Wants::Removed).await?;
    let mut secrets = Vec::new();
    if member.wants == Wants::Worker {
        secrets.extend(
            secrets_of(&before, &member.name)
                .iter()
                .map(|key| format!("{}/{}", key.namespace, key.name)),
        );
    }
    drop(before);
    let is_node_deleted = removal::until_node_is_deleted(&server.replica, &member.name).await;
    let tokens = admit::sweep(&server.api).await;
    let has_keys = server.api.peers.network().is_some() && member.wants.is_full();
    Ok(json!({
        "hasKeys": has_keys,
        "isNodeDeleted": is_node_deleted,
        "revokedTokens": tokens,
        "revokesClient": own == Some(member.id),
        "secrets": secrets,
    }))
}

fn named_member(view: &View, parts: &Parts) -> Result<MemberRecord, Status> {
    let pairs = query(parts.uri.query().unwrap_or_default());
    let id = pairs
        .iter()
        .find(|(key, _)| key == "id")
        .and_then(|(_, value)| value.parse().ok())
        .map(MemberId);
    let member = id.and_then(|id| MemberRecord::find(view, id)).filter(stays);
    member
        .ok_or_else(|| Status::bad_request("there is no such member; `coracle members` lists them"))
}

/// Asks that the member of the query leads.
async fn transfer_lead(server: &HttpServer, parts: &Parts) -> Result<(), Status> {
    let member = named_member(&server.replica.view(), parts)?;
    check_can_vote(&member)?;
    let sent = server
        .replica
        .brain
        .send(Input::TransferLead(member.id))
        .await;
    sent.then_some(())
        .ok_or_else(|| Status::internal("the member is stopping"))
}

/// Refuses a client that is not in `system:masters`; `because` names the power that it would gain.
fn check_is_master(client: &UserInfo, because: &str) -> Result<(), Status> {
    if client.is_master() {
        return Ok(());
    }
    let message = format!(
        "forbidden: User {:?} is not in the group {MASTERS:?}, and {because}",
        client.name
    );
    Err(Status::failure(403, Some(Reason::Forbidden), message))
}

/// A JSON object with only these fields. An ignored mistake could prolong a credential, or leave a
/// backup without its passphrase.
fn object_with(body: &[u8], others: &[&str], texts: &[&str]) -> Result<Value, Status> {
    let object: serde_json::Map<_, _> =
        serde_json::from_slice(body).map_err(|error| Status::bad_request(error.to_string()))?;
    for (name, value) in object
        .iter()
        .filter(|(name, _)| !others.contains(&name.as_str()))
    {
        if !texts.contains(&name.as_str()) {
            return Err(Status::bad_request(format!(
                "there is no field {name:?}, only {}",
                [others, texts].concat().join(", ")
            )));
        }
        if !matches!(value, Value::Null | Value::String(_)) {
            return Err(Status::bad_request(format!("`{name}` must be a text")));
        }
    }
    Ok(object.into())
}

/// A certificate for a user: `user`, `group`, `days` and the certificate `request` that the user's
/// key signed.
pub fn sign_user(server: &HttpServer, client: &UserInfo, body: &[u8]) -> Result<Value, Status> {
    let asked = object_with(body, &["days"], &["user", "group", "request"])?;
    if asked["group"]
        .as_str()
        .is_some_and(|group| group.starts_with("system:"))
    {
        check_is_master(
            client,
            "a group that begins with \"system:\" is reserved for the cluster",
        )?;
    }
    let user = asked["user"].as_str().unwrap_or_default();
    if user.is_empty() || user.len() > NAME_MAX || user.starts_with("system:") {
        let why =
            format!("a user's name has 1 to {NAME_MAX} bytes and does not begin with \"system:\"");
        return Err(Status::bad_request(why));
    }
    let days = if asked["days"].is_null() {
        DAYS_DEFAULT
    } else {
        asked["days"].as_i64().unwrap_or(0)
    };
    if !(1..=DAYS_MAX).contains(&days) {
        return Err(Status::bad_request(format!(
            "a certificate is valid for 1 to {DAYS_MAX} days"
        )));
    }
    let request = asked["request"].as_str().unwrap_or_default();
    let signed = server
        .api
        .keyring
        .identity()
        .authority
        .sign_user(
            request,
            (user, asked["group"].as_str()),
            days,
            server.replica.view().revision(),
        )
        .map_err(|error| {
            Status::bad_request(format!("the certificate request cannot be signed: {error}"))
        })?;
    tracing::info!(
        user,
        group = asked["group"].as_str(),
        "a certificate was signed"
    );
    Ok(json!({ "certificate": signed.certificate, "expires": signed.expires.rfc3339() }))
}

/// Replaces the cluster's keys. The answer has this member's new token, because the client's own
/// credential ends.
async fn replace_keys(server: &HttpServer, client: &UserInfo) -> Result<Value, Status> {
    check_is_master(client, "new keys end the credential of every client")?;
    if server.access.stands_in {
        return Err(Status::bad_request(
            "the test suite has supplied this server's keys, so they cannot be replaced",
        ));
    }
    changes::replace_keys(&server.replica, &server.api.keyring).await?;
    tracing::warn!(user = client.name, "the cluster's keys are replaced");
    // The keys are replaced in any case, and the member's own task repeats a failed attempt.
    let _ = server.api.token_publisher(server.origin.id).publish().await;
    admit::sweep(&server.api).await;
    let identity = server.api.keyring.identity();
    Ok(json!({ "caCertificate": identity.authority.certificate, "token": identity.token }))
}

/// Streams a backup. It contains the cluster's keys, so only `system:masters` may take it. The body
/// may have a `passphrase` to seal it with, and `stateOnly` to leave out images and volumes.
async fn snapshot(
    server: &Arc<HttpServer>,
    user: &UserInfo,
    body: &[u8],
) -> Result<Response<Body>, Status> {
    check_is_master(user, "a backup has the keys of the cluster")?;
    let asked: Value = match body {
        [] => Value::Null,
        body => object_with(body, &["stateOnly"], &["passphrase"])?,
    };
    if !matches!(asked["stateOnly"], Value::Null | Value::Bool(_)) {
        return Err(Status::bad_request("`stateOnly` must be true or false"));
    }
    let pieces = server
        .save(
            asked["passphrase"].as_str().map(str::to_owned),
            asked["stateOnly"] != true,
        )
        .await?;
    tracing::info!(user = user.name, "a backup is saved");
    let mut response = Response::new(Body::from_stream(pieces));
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    Ok(response)
}

fn name(parts: &Parts) -> Result<String, Status> {
    let pairs = query(parts.uri.query().unwrap_or_default());
    let name = pairs
        .into_iter()
        .find(|(key, _)| key == "name")
        .map(|(_, value)| value)
        .unwrap_or_default();
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(Status::bad_request(format!(
            "the query must have a name of 1 to {NAME_MAX} bytes"
        )));
    }
    Ok(name)
}

fn json_response(value: &serde_json::Value) -> Response<Body> {
    body::plain(coracle_api::Response::json(200, value.to_string()))
}
