//! The HTTP layer around the API server. It converts requests to plain values, results to HTTP
//! responses, and watches and tunnels to streams.
//!
//! Kubernetes semantics belong in `coracle-apiserver`, not here.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use coracle_api::codec::percent;
use coracle_api::{Method, Registry, Request, Status, UserInfo};
use coracle_apiserver::rbac::check_request;
use coracle_apiserver::{RequestLabels, TunnelSpec};
use coracle_credentials::keyring::Credential;
use coracle_credentials::tls::Expiry;
use coracle_engine::{Published as _, Reply, unavailable};
use coracle_http::body::WakeOnEnd;
use coracle_manifest::caller::{Caller, Observer};
use coracle_network::exposure::Drain;
use coracle_network::tunnel::proxy::is_proxy;
use coracle_routes::{Found, Permission};
use futures_util::future::{BoxFuture, FutureExt as _, select_all};
use futures_util::stream::StreamExt as _;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::{BodyStream, StreamBody};
use tracing::Instrument as _;

use crate::api_server::faults::{self, Interception};
use crate::fair::{self, Flow, Turn};
use audited::Audited;
use connections::Reserved;
use request_body::RequestBody;
use routes::Incoming;
use stall::{StallTracker, TrackedBody};

pub mod admin;
mod audited;
pub mod backup_schedule;
pub mod body;
mod connections;
pub mod dashboard;
#[cfg(feature = "diagnostics")]
mod diagnostics;
mod explain;
mod images;
mod kept;
pub mod listen;
pub mod member_health;
mod removal;
mod repoll;
pub mod request_body;
pub(crate) mod requests;
mod restore;
mod routes;
mod server;
mod stall;
mod surveys;
mod tunnel;
pub mod upload;
mod watch;
pub mod websocket;

pub use restore::controller::run as run_restores;
pub use server::{Access, HttpServer};
pub use surveys::Surveys;

pub use upload::upload_slots;
pub use watch::pacer::WatchPacer;

/// The headers that the API server may read, in addition to those with a field of their own.
const PASSED_HEADERS: [&str; 5] = [
    "if-none-match",
    "impersonate-user",
    "impersonate-group",
    "impersonate-uid",
    "kubectl-command",
];

/// The user of an in-process client, which needs no header.
#[derive(Clone, Debug)]
pub struct Trusted(pub UserInfo);

/// Marks a request that a full member has authorized and forwarded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forwarded;

/// The user in a connection's verified client certificate.
#[derive(Clone, Debug)]
pub struct CertificateUser {
    pub user: UserInfo,
    pub expires: coracle_base::Timestamp,
}

/// Marks a request from a socket. The server applies the client limits to it and watches its
/// connection for stalls.
#[derive(Clone, Debug)]
pub struct RemoteClient {
    pub stall_tracker: Arc<StallTracker>,
    /// The client's address.
    pub from: IpAddr,
}

/// The paths that the server serves under any load, because monitoring relies on them.
const ALWAYS_SERVED_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];

/// The paths that a worker serves to its own machine's user, in addition to some routes in the
/// route table.
const WORKER_PATHS: [&str; 6] = [
    "/healthz",
    "/livez",
    "/readyz",
    SHUTDOWN_CHECK,
    "/version",
    "/metrics",
];

/// The readiness check that fails once the member has begun to stop, as in kube-apiserver.
const SHUTDOWN_CHECK: &str = "/readyz/shutdown";

/// Builds the router. A single handler receives everything, because the API server does its own
/// routing.
pub fn router(server: Arc<HttpServer>) -> axum::Router {
    axum::Router::new()
        .fallback(move |request: http::Request<Body>| respond(Arc::clone(&server), request))
}

/// Serves one request.
pub fn respond(
    server: Arc<HttpServer>,
    request: http::Request<Body>,
) -> impl Future<Output = Response<Body>> {
    let id = server.api.fork_rng().uuid();
    let span = tracing::debug_span!("request", method = %request.method(), path = request.uri().path(), audit_id = id);
    handle(server, request, id).instrument(span)
}

async fn handle(
    server: Arc<HttpServer>,
    request: http::Request<Body>,
    id: String,
) -> Response<Body> {
    let started = tokio::time::Instant::now();
    let (mut parts, body) = request.into_parts();
    let _in_flight = server.metrics.begin(&parts.method);
    let outside = parts.extensions.get::<RemoteClient>().cloned();
    let mut response = match serve(&server, &mut parts, body, &id).await {
        Ok(response) => end_early(&server, &parts, response),
        Err(status) => body::plain(status.into()),
    };
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert("audit-id", id);
    }
    // kubectl prints this header.
    if let Some(expiry) = parts.extensions.get::<Expiry>()
        && let Ok(warning) = HeaderValue::from_str(&format!("299 - \"{expiry}\""))
    {
        response.headers_mut().append("warning", warning);
    }
    let code = response.status().as_u16();
    let took = started.elapsed();
    server.metrics.request(
        labels(&server.replica.view().registry(), &parts),
        code,
        took,
    );
    tracing::debug!(code, ?took, "answered");
    let Some(RemoteClient { stall_tracker, .. }) = outside else {
        return response;
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        stall_tracker.become_tunnel();
        return response;
    }
    response.map(|body| Body::new(WakeOnEnd::new(TrackedBody::new(body, stall_tracker))))
}

/// Makes a watch, log stream or tunnel end when the credential or dashboard session that opened it
/// does, or before this member gives up the address that its client uses.
fn end_early(server: &HttpServer, parts: &Parts, response: Response<Body>) -> Response<Body> {
    let is_tunnel = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    // A body with a known size is a complete response, not a stream.
    if !is_tunnel && response.body().size_hint().exact().is_some() {
        return response;
    }
    let revocation = parts
        .extensions
        .get()
        .map(|credential| server.api.keyring.revocation(credential).map(drop).boxed());
    let session = dashboard::end_of_session(server, parts).map(futures_util::FutureExt::boxed);
    let drain = end_of_address(server, parts, &response);
    let ends: Vec<_> = [revocation, session, drain].into_iter().flatten().collect();
    if ends.is_empty() {
        return response;
    }
    let end = select_all(ends).map(drop);
    match parts.extensions.get::<RemoteClient>() {
        Some(outside) if is_tunnel => {
            outside.stall_tracker.cut_at(end);
            response
        }
        _ if is_tunnel => response,
        _ => response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(end)))),
    }
}

/// Returns when a tunnel or a watch must end because of the shared address. Any other stream ends
/// with its connection, so that its client does not take it for complete.
fn end_of_address(
    server: &HttpServer,
    parts: &Parts,
    response: &Response<Body>,
) -> Option<BoxFuture<'static, ()>> {
    let drain = Arc::clone(parts.extensions.get::<Arc<Drain>>()?);
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Some(async move { drain.requests_expired().await }.boxed());
    }
    let is_watch = labels(&server.replica.view().registry(), parts).verb == "WATCH";
    is_watch.then(|| async move { drain.closing().await }.boxed())
}

/// Returns a request's metric labels. A client can invent any number of methods, so unknown ones
/// share a label.
fn labels(registry: &Registry, parts: &Parts) -> RequestLabels {
    let Ok(method) = method(&parts.method) else {
        return RequestLabels {
            verb: "other",
            ..RequestLabels::default()
        };
    };
    let mut request = Request::new(method, parts.uri.path(), UserInfo::default());
    // The query only tells a watch from a list.
    if matches!(method, Method::Get | Method::Head) {
        request.query = query(parts.uri.query().unwrap_or_default());
    }
    request.content_type = header(&parts.headers, "content-type");
    RequestLabels::of(registry, &request)
}

async fn serve(
    server: &Arc<HttpServer>,
    parts: &mut Parts,
    body: Body,
    audit_id: &str,
) -> Result<Response<Body>, Status> {
    let found = routes::find(parts, parts.uri.path());
    let is_served_by_workers = WORKER_PATHS.contains(&parts.uri.path())
        || found.is_some_and(|found| found.rules().is_served_by_workers);
    if !is_served_by_workers && parts.extensions.get::<Forwarded>().is_none() {
        server.replica.check_is_full()?;
    }
    // Public routes and the dashboard's static files need no authentication.
    if let Some(found) = found.filter(|found| found.rules().permission == Permission::Public) {
        let nobody = UserInfo::anonymous();
        let audited = Audited::begin(server, parts, audit_id, parts.uri.path(), &nobody).await;
        let answered = Box::pin(serve_public(server, parts, found, body)).await;
        return audited.ended(answered).await;
    }
    if let Some(file) = dashboard::files::respond(parts) {
        return file;
    }
    let token = websocket::take_token(&mut parts.headers);
    // A proxy in front of this server may put its own credentials, such as `Basic`, in the header.
    // A WebSocket's token must still work in that case.
    let authorization = token.map(|token| {
        dashboard::bearer(parts)
            .map(str::to_owned)
            .or_else(|| token.map(|token| format!("Bearer {token}")))
    });
    // Read this before authenticating. Otherwise the member could catch up in between, and a valid
    // token would get 401.
    let is_current = server.replica.is_current();
    let session = dashboard::authenticate(
        server,
        parts,
        authorization.as_ref().ok().and_then(Option::as_deref),
    );
    let user = session.unwrap_or_else(|| authenticate(server, parts, authorization));
    let user = match user {
        Ok(user) => user,
        // The token's ServiceAccount may not be in the view yet.
        Err(_) if !is_current => {
            return Err(unavailable(
                "this member has just started and has not caught up with the cluster; try again",
            ));
        }
        Err(status) => {
            return Err(audited::record_unauthenticated(server, parts, audit_id, status).await);
        }
    };
    let path = decode_path(parts.uri.path())?;
    let mut audited = Audited::begin(server, parts, audit_id, &path, &user).await;
    // Look up the route again, because percent-escapes may have hidden it from the lookup above.
    let found = routes::find(parts, &path);
    // Exempt routes that may revoke the caller's own credential, or they would cancel themselves
    // before responding.
    let credential = parts
        .extensions
        .get::<Credential>()
        .filter(|_| !found.is_some_and(|found| found.rules().may_revoke_caller));
    let revocation = futures_util::future::OptionFuture::from(
        credential.map(|it| server.api.keyring.revocation(it)),
    );
    // The credential may be revoked while the request is waiting for its body or for the read
    // barrier.
    let answered = tokio::select! {
        biased;
        Some(revoked) = revocation => Err(revoked),
        answered = answer(server, parts, user, path, found, body, &mut audited) => answered,
    };
    audited.ended(answered).await
}

/// Authenticates a request that has no dashboard session. Its [`Credential`], if any, ends up in
/// the request's extensions.
fn authenticate(
    server: &HttpServer,
    parts: &mut Parts,
    authorization: Result<Option<String>, Status>,
) -> Result<UserInfo, Status> {
    // A connection can outlive the revocation of its credential, so check on every request.
    if let Some(credential) = parts.extensions.get() {
        server.api.keyring.trust().check(credential)?;
    }
    if let Some(Trusted(user)) = parts.extensions.get() {
        return Ok(user.clone());
    }
    if let Some(CertificateUser { user, .. }) = parts.extensions.get() {
        return Ok(user.clone());
    }
    let view = server.replica.view();
    let now = server.replica.now().wall;
    let (user, credential) =
        server
            .api
            .authenticator
            .user(authorization?.as_deref(), &view, now)?;
    if let Some(credential) = credential {
        parts.extensions.insert(credential);
    }
    Ok(user)
}

/// Serves a public route, for a joining machine that has no user yet.
async fn serve_public(
    server: &Arc<HttpServer>,
    parts: &Parts,
    found: Found,
    body: Body,
) -> Result<Response<Body>, Status> {
    let user = UserInfo::anonymous();
    let flow = flow_of(server, parts, &user)?;
    let body = RequestBody::admit(flow.as_ref(), body)?;
    let path = parts.uri.path().to_owned();
    let incoming = Incoming::new(server, parts, flow.as_ref(), path, user)?;
    incoming.serve(found, body).await
}

/// Returns the flow that a request is charged to, or `None` for an in-process client.
///
/// # Errors
///
/// Fails with 429 on a connection from the reserve, unless the user is in `system:masters`.
fn flow_of(server: &HttpServer, parts: &Parts, user: &UserInfo) -> Result<Option<Flow>, Status> {
    if let Some(reserved) = parts.extensions.get::<Arc<Reserved>>() {
        if !user.is_master() {
            return Err(fair::too_many("too many connections are open"));
        }
        reserved.keep();
    }
    Ok(parts
        .extensions
        .get::<RemoteClient>()
        .map(|_| server.access.requests.flow(user)))
}

/// Waits for a request slot. The caller must read the body first, or a client that never sends it
/// would hold the slot.
async fn wait_for_turn(flow: Option<&Flow>) -> Result<Option<Turn>, Status> {
    match flow {
        Some(flow) => flow.turn().await.map(Some),
        None => Ok(None),
    }
}

/// Returns the response of a health endpoint if a check that only the driver can perform is
/// failing. Anonymous clients can read the message, so it gives no details.
fn failed_check(server: &HttpServer, path: &str) -> Option<String> {
    let endpoint = path.trim_matches('/');
    let failed = match endpoint {
        "healthz" | "livez" | "readyz"
            if server.replica.shutdown.is_cancelled()
                && server.supervisor.failure.get().is_some() =>
        {
            "tasks failed: this member stops, and its log says why"
        }
        "readyz" | "readyz/shutdown" if server.life_cycle.is_stopping() => {
            "shutdown failed: this member is stopping"
        }
        "readyz" if server.replica.quorum_loss().is_some() => {
            "quorum failed: this member reaches no majority"
        }
        _ => return None,
    };
    Some(format!("[-]{failed}\n{endpoint} check failed\n"))
}

async fn answer(
    server: &Arc<HttpServer>,
    parts: &mut Parts,
    user: UserInfo,
    path: String,
    found: Option<Found>,
    body: Body,
    audited: &mut Audited,
) -> Result<Response<Body>, Status> {
    if let Some(failed) = failed_check(server, &path) {
        return Ok(body::plain(coracle_api::Response::text(500, failed)));
    }
    // This check does not depend on the state, so a member without a majority answers it too.
    if path == SHUTDOWN_CHECK {
        return Ok(body::plain(coracle_api::Response::text(200, "ok")));
    }
    // The health and version paths are exempt from limits, so never read a body for them.
    let (flow, body) = if is_always_served(&path) {
        drop(body);
        (None, Body::empty())
    } else {
        (flow_of(server, parts, &user)?, body)
    };
    let flow = flow.as_ref();
    let mut body = RequestBody::admit(flow, body)?;
    if path == "/metrics" {
        let incoming = Incoming::new(server, parts, flow, path, user)?;
        return incoming.serve_metrics().await;
    }
    if path.starts_with("/coracle/") {
        let incoming = Incoming::new(server, parts, flow, path, user)?;
        return match found {
            Some(found) => Box::pin(incoming.serve(found, body)).await,
            None => incoming.refuse_unknown().await,
        };
    }
    if parts.method == http::Method::GET
        && coracle_node_driver::usage::pages::OWN_PATHS.contains(&path.as_str())
    {
        // A kubelet authorizes these as `nodes/metrics` and `nodes/stats`.
        let node = &server.api.data_plane.node;
        let _turn = wait_for_turn(flow).await?;
        let mut request = Request::new(Method::Get, format!("/api/v1/nodes/{node}{path}"), user);
        request.headers = passed_headers(&parts.headers);
        check_head(server, &request).await?;
        return tunnel::node_metrics(server, node, &path, parts);
    }
    let mut request = Request {
        method: method(&parts.method)?,
        path,
        query: query(parts.uri.query().unwrap_or_default()),
        content_type: header(&parts.headers, "content-type"),
        accept: accept(&parts.headers),
        user_agent: header(&parts.headers, "user-agent"),
        headers: passed_headers(&parts.headers),
        body: coracle_api::Body::Empty,
        user: user.clone(),
    };
    // Authorize before reading the body, so that an unauthorized client cannot make the server
    // buffer it.
    if flow.is_some()
        && !body.is_empty()
        && let Err(status) = check_head(server, &request).await
    {
        audited.arrived(&request);
        return Err(status);
    }
    // The server does not read a body that it proxies to a pod.
    let mut passed_on = Body::empty();
    if is_proxy(&request.path) {
        passed_on = body.take();
    } else {
        let body = body.read(server, server.api.options.max_body).await?;
        if !body.is_empty() {
            request.body = coracle_api::Body::Bytes(body);
        }
    }
    audited.arrived(&request);
    let faults = Interception::begin(server, &parts.extensions, &request).await;
    let mut turn = wait_for_turn(flow).await?;
    let head = request.method == Method::Head;
    let credential = parts.extensions.get::<Credential>();
    let answer = match &faults {
        Some(faults) => Box::pin(faults.answer(server, credential, request, turn.as_mut())).await,
        None => Some(
            server
                .api
                .answer_client(credential, request, turn.as_mut(), parts.extensions.get())
                .await,
        ),
    };
    let answer = match answer {
        // The audit log needs the whole response, so the list cannot be streamed.
        Some(Reply::List(listing)) if audited.keeps_answers() => {
            Reply::Response(listing.into_response())
        }
        Some(answer) => answer,
        None => return Ok(faults::broken()),
    };
    // From here on the client sets the pace, so release the request's slot.
    drop(turn);
    let permit = || flow.map(Flow::stream).transpose();
    match answer {
        Reply::Response(mut response) => {
            audited.answered(&response);
            if faults.is_none() && response.status == 404 {
                faults::record_unserved(parts);
            }
            if head {
                response.body.clear();
            }
            Ok(body::respond(response, parts))
        }
        Reply::List(listing) if head => Ok(body::plain(listing.head().clone())),
        Reply::List(listing) => Ok(body::list(*listing, parts)),
        Reply::Watch(watcher) => {
            audited.streams();
            let permit = permit()?;
            match websocket::extract_upgrade(parts).await? {
                Some(websocket) => {
                    watch::serve(server, watcher, permit, faults, websocket, &parts.headers)
                }
                None => Ok(watch::respond(server, watcher, permit, faults)),
            }
        }
        Reply::Tunnel(tunnel) => {
            dashboard::check_tunnel(parts, &tunnel)?;
            audited.streams();
            let permit = permit()?;
            let mut response = if let Some((network, member)) =
                tunnel::remote_member(server, &tunnel)
            {
                network
                    .proxy_request(member, &user, parts, passed_on, permit.clone())
                    .await?
            } else {
                // The pod itself responds to a proxied WebSocket upgrade.
                let websocket =
                    if let TunnelSpec::Proxy { .. } | TunnelSpec::Aggregated { .. } = tunnel {
                        None
                    } else {
                        websocket::extract_upgrade(parts).await?
                    };
                tunnel::respond(server, tunnel, websocket, parts, permit.clone(), passed_on).await?
            };
            dashboard::sandbox(parts, &mut response);
            Ok(response.map(|body| body::holding(body, permit)))
        }
    }
}

/// Returns an in-process client that sends requests through the router as `user`.
pub fn caller(server: &Arc<HttpServer>, user: UserInfo) -> Caller {
    let mut extensions = http::Extensions::new();
    extensions.insert(Trusted(user));
    let router = router(Arc::clone(server));
    Caller {
        router,
        observer: observer(server),
        extensions,
        headers: HeaderMap::new(),
        server_options: Arc::clone(&server.api.options),
        requests_max: usize::MAX,
    }
}

pub fn observer(server: &HttpServer) -> Observer {
    Observer {
        views: server.replica.views.clone(),
        lost: server.api.nodes.lost.subscribe(),
        listeners: server.open_ports.listeners(),
    }
}

/// Rejects an unauthorized request before its body is read. The local view may be stale, so a
/// rejection is rechecked against an up-to-date one.
async fn check_head(server: &HttpServer, request: &Request) -> Result<(), Status> {
    if check_request(&server.api.options, &server.replica.view(), request).is_ok() {
        return Ok(());
    }
    server.replica.read().await?;
    check_request(&server.api.options, &server.replica.view(), request)
}

/// Returns whether a path is a health or version path.
fn is_always_served(path: &str) -> bool {
    let below = |root: &&str| {
        path.strip_prefix(*root)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    ALWAYS_SERVED_PATHS.iter().any(below)
}

fn method(method: &http::Method) -> Result<Method, Status> {
    Ok(match *method {
        http::Method::GET => Method::Get,
        http::Method::HEAD => Method::Head,
        http::Method::OPTIONS => Method::Options,
        http::Method::POST => Method::Post,
        http::Method::PUT => Method::Put,
        http::Method::PATCH => Method::Patch,
        http::Method::DELETE => Method::Delete,
        _ => return Err(Status::method_not_allowed()),
    })
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .map(str::to_owned)
}

/// Joins multiple `Accept` headers into one.
fn accept(headers: &HeaderMap) -> Option<String> {
    let lines: Vec<&str> = headers
        .get_all(http::header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .collect();
    if lines.is_empty() {
        None
    } else {
        Some(lines.join(","))
    }
}

fn passed_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let mut passed = Vec::new();
    for (name, value) in headers {
        let name = name.as_str();
        if (PASSED_HEADERS.contains(&name) || name.starts_with("impersonate-extra-"))
            && let Ok(value) = value.to_str()
        {
            passed.push((name.to_owned(), value.to_owned()));
        }
    }
    passed
}

fn decode_path(path: &str) -> Result<String, Status> {
    percent::decode_text(path)
        .ok_or_else(|| Status::bad_request("the path is not percent-encoded UTF-8"))
}

/// Parses a query string into pairs. Like Go's parser, it skips pairs that cannot be decoded.
pub fn query(text: &str) -> Vec<(String, String)> {
    let decode = |text: &str| {
        if text.bytes().any(|byte| matches!(byte, b'+' | b'%')) {
            percent::decode_text(&text.replace('+', " "))
        } else {
            Some(text.to_owned())
        }
    };
    text.split('&')
        .filter(|pair| !pair.is_empty())
        .filter_map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((decode(name)?, decode(value)?))
        })
        .collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn queries_and_paths_are_decoded_as_go_decodes_them() {
        let pairs = query("labelSelector=app%3Dweb%2Ctier+in+(a)&watch&bad=%zz");
        assert_eq!(
            pairs,
            [
                ("labelSelector".into(), "app=web,tier in (a)".into()),
                ("watch".into(), String::new())
            ]
        );
        assert_eq!(decode_path("/api/v1/a%2Bb+c").unwrap(), "/api/v1/a+b+c");
    }
}
