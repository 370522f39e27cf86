//! The dashboard's side of the server: its files, its sign-in, and the callers of Services. The
//! page gets everything else from the API.
//!
//! A session is a bearer token, never a cookie. Browsers send cookies unasked and to every port of
//! a host, node ports included.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Body;
use coracle_api::{Reason, Request, Status, UserInfo};
use coracle_apiserver::TunnelSpec;
use coracle_apiserver::rbac::check_request;
use coracle_engine::MemberRecord;
use coracle_network::tunnel::proxy::asked_host;
use http::header::{AUTHORIZATION, CONTENT_SECURITY_POLICY, ORIGIN, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Method, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Certified, body, passed_headers};
use crate::http::HttpServer;

pub(super) mod files;
pub mod sessions;

pub use sessions::Sessions;
use sessions::{LINK_LIFE, Session, TOKEN_PREFIX};

/// The paths of [`serve`] begin with this.
pub(super) const ROUTES: &str = "/coracle/v1/dashboard/";
/// The life of a session in seconds: by default a working day.
const SECONDS_DEFAULT: u64 = 8 * 3600;
const SECONDS_MAX: u64 = 24 * 3600;
/// The largest body of a request for a link or a session.
pub(super) const BODY_BYTES_MAX: usize = 1024;

/// The user of the session that an `Authorization` header names; `None` for any other credential.
pub(super) fn authenticate(
    server: &HttpServer,
    parts: &mut Parts,
    authorization: Option<&str>,
) -> Option<Result<UserInfo, Status>> {
    let token = authorization?
        .strip_prefix("Bearer ")?
        .strip_prefix(TOKEN_PREFIX)?;
    Some(check_origin(parts).and_then(|()| {
        let now = server.replica.now().wall;
        let session = server.access.sessions.find(token, now)?;
        if let Some(credential) = &session.credential {
            let valid =
                server
                    .api
                    .authenticator
                    .user(Some(credential), &server.replica.view(), now);
            valid.inspect_err(|_| session.ended.cancel())?;
        }
        let user = session.user.clone();
        if let Some(credential) = &session.made_by {
            server
                .api
                .keyring
                .trust()
                .check(credential)
                .inspect_err(|_| session.ended.cancel())?;
            parts.extensions.insert(credential.clone());
        }
        parts.extensions.insert(session);
        Ok(user)
    }))
}

/// Refuses a request that a page of another origin has caused. Browsers set both headers, and
/// scripts cannot change them.
fn check_origin(parts: &Parts) -> Result<(), Status> {
    let is_own = match parts.headers.get(ORIGIN) {
        Some(origin) => asked_host(parts).is_some_and(|host| *origin == format!("https://{host}")),
        // Browsers leave the header out of plain reads only.
        None => parts.method == Method::GET && !parts.headers.contains_key(UPGRADE),
    };
    if is_own
        && parts
            .headers
            .get("sec-fetch-site")
            .is_none_or(|site| site == "same-origin")
    {
        return Ok(());
    }
    Err(forbidden(
        "only the dashboard's own origin may use a dashboard session",
    ))
}

/// The end of a request's session, if it has one.
pub(super) fn end_of_session(
    server: &HttpServer,
    parts: &Parts,
) -> Option<impl Future<Output = ()> + Send + use<>> {
    Some(
        parts
            .extensions
            .get::<Session>()?
            .end(server.replica.now().wall),
    )
}

/// Keeps a session from loading a pod's web content into the dashboard's origin.
pub(super) fn check_tunnel(parts: &Parts, tunnel: &TunnelSpec) -> Result<(), Status> {
    if matches!(tunnel, TunnelSpec::Proxy { .. }) && parts.extensions.get::<Session>().is_some() {
        return Err(forbidden(
            "a dashboard session does not reach the proxy of pods and Services",
        ));
    }
    Ok(())
}

/// Gives a pod's content an origin of its own, so that its scripts cannot read the dashboard's
/// storage.
///
/// A navigation carries no bearer token. A request with one comes through `kubectl proxy`, which is
/// another origin already.
pub(super) fn sandbox(parts: &Parts, response: &mut Response<Body>) {
    if bearer(parts).is_none() {
        let policy = "sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads";
        response
            .headers_mut()
            .append(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    }
}

/// The `Authorization` header, if it has a bearer token.
pub(super) fn bearer(parts: &Parts) -> Option<&str> {
    parts
        .headers
        .get(AUTHORIZATION)?
        .to_str()
        .ok()
        .filter(|text| text.starts_with("Bearer "))
}

/// The body of a request for a link, or for a session.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Asked {
    seconds: Option<u64>,
    code: String,
}

/// Answers a path below [`ROUTES`]. No role is needed, because a session has only its user's
/// rights.
pub(super) async fn serve(
    server: &HttpServer,
    parts: &Parts,
    route: &str,
    user: &UserInfo,
    body: &[u8],
) -> Result<Response<Body>, Status> {
    if passed_headers(&parts.headers)
        .iter()
        .any(|(name, _)| name.starts_with("impersonate-"))
    {
        return Err(Status::bad_request(
            "the dashboard does not impersonate; use the other user's credentials",
        ));
    }
    let asked = match body {
        [] => Asked::default(),
        body => {
            serde_json::from_slice(body).map_err(|error| Status::bad_request(error.to_string()))?
        }
    };
    let answer = match (route, &parts.method) {
        ("session", &Method::POST) => {
            check_origin(parts)?;
            let (token, session) = server
                .access
                .sessions
                .redeem(&asked.code, server.replica.now().wall)?;
            tracing::info!(
                user = session.user.name,
                "a user signed in to the dashboard"
            );
            json!({"token": format!("{TOKEN_PREFIX}{token}"), "user": session.user.name, "expires": session.expires.rfc3339()})
        }
        _ if *user == UserInfo::anonymous() => {
            return Err(forbidden("an anonymous client cannot use the dashboard"));
        }
        ("session", &Method::DELETE) => {
            let session = parts.extensions.get::<Session>();
            session
                .ok_or_else(|| Status::bad_request("the request names no dashboard session"))?
                .ended
                .cancel();
            json!({})
        }
        ("links", &Method::POST) => link(
            server,
            parts,
            user,
            asked.seconds.unwrap_or(SECONDS_DEFAULT),
        )?,
        ("calls", &Method::GET) => calls(server, user).await,
        ("session" | "links" | "calls", _) => return Err(Status::method_not_allowed()),
        _ => return Err(Status::unknown_path()),
    };
    Ok(body::plain(coracle_api::Response::json(
        200,
        answer.to_string(),
    )))
}

/// A one-time link at each address of this member. The code is in the fragment, which reaches no
/// log and no referrer.
fn link(
    server: &HttpServer,
    parts: &Parts,
    user: &UserInfo,
    seconds: u64,
) -> Result<Value, Status> {
    // A browser may present a client certificate unasked, for any page.
    if parts.extensions.get::<Session>().is_some() || parts.headers.contains_key(ORIGIN) {
        return Err(forbidden(
            "a browser cannot make a link; run `coracle dashboard`",
        ));
    }
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(Status::bad_request(format!(
            "a session lasts 1 to {SECONDS_MAX} seconds"
        )));
    }
    let now = server.replica.now().wall;
    let expires = now + Duration::from_secs(seconds);
    let session = match parts.extensions.get::<Certified>() {
        Some(certified) => Session::new(user.clone(), None, expires.min(certified.expires)),
        None => Session::new(user.clone(), bearer(parts).map(str::to_owned), expires),
    };
    let session = Session {
        made_by: parts.extensions.get().cloned(),
        ..session
    };
    let expires = session.expires.rfc3339();
    let code = server.access.sessions.offer(session, now)?;
    let own = MemberRecord::all(&server.replica.view())
        .into_iter()
        .find(|member| member.name == server.api.data_plane.node);
    let asked = asked_host(parts);
    let others = own
        .iter()
        .flat_map(|own| &own.addresses)
        .map(String::as_str)
        .filter(|host| Some(*host) != asked);
    let links: Vec<_> = asked
        .into_iter()
        .chain(others)
        .map(|host| format!("https://{host}{}#code={code}", files::ROOT))
        .collect();
    Ok(
        json!({"links": links, "linkSeconds": LINK_LIFE.as_secs(), "user": user.name, "expires": expires}),
    )
}

/// The connections to Services on all members. The user must be able to list the Service and the
/// caller's pods.
pub async fn calls(server: &HttpServer, user: &UserInfo) -> Value {
    let (reports, is_complete) = server.api.traffic().await;
    let mut sums = BTreeMap::new();
    for service in &reports {
        for caller in &service.callers {
            let sum = sums
                .entry((&service.namespace, &service.name, caller.workload.as_ref()))
                .or_insert(0_u64);
            *sum = sum.saturating_add(caller.connections);
        }
    }
    let view = server.replica.view();
    let may_list = |resource: &str, namespace: &str| {
        let path = format!("/api/v1/namespaces/{namespace}/{resource}");
        check_request(
            &server.api.options,
            &view,
            &Request::new(coracle_api::Method::Get, path, user.clone()),
        )
        .is_ok()
    };
    let mut visible: BTreeSet<_> = reports.iter().map(|service| &service.namespace).collect();
    visible.retain(|namespace| may_list("services", namespace));
    sums.retain(|(namespace, _, from), _| {
        visible.contains(namespace) && from.is_none_or(|from| may_list("pods", &from.namespace))
    });
    let items = sums.into_iter().map(|((namespace, service, from), connections)| {
        json!({"namespace": namespace, "service": service, "from": from, "connections": connections})
    });
    json!({"items": items.collect::<Vec<_>>(), "complete": is_complete})
}

fn forbidden(why: &str) -> Status {
    Status::failure(403, Some(Reason::Forbidden), format!("forbidden: {why}"))
}

#[cfg(test)]
mod tests;
