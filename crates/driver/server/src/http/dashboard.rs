//! The server side of the dashboard: its files, its sign-in, the callers of Services and the
//! history. The page gets everything else from the API.
//!
//! A session is a bearer token, never a cookie. Browsers send cookies automatically and to every
//! port of a host, including node ports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Body;
use coracle_api::{Reason, Request, Status, UserInfo};
use coracle_apiserver::TunnelSpec;
use coracle_apiserver::rbac::check_request;
use coracle_engine::MemberRecord;
use coracle_http::headers::requested_host;
use coracle_routes::types::{
    ConnectionCount, ConnectionList, LinkRequest, Links, NewSession, SessionRequest, Workload,
};
use coracle_store::View;
use http::header::{AUTHORIZATION, CONTENT_SECURITY_POLICY, ORIGIN, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Method, Response};

use super::CertificateUser;
use crate::http::HttpServer;

pub(super) mod files;
pub mod history;
pub mod sessions;

pub use sessions::Sessions;
use sessions::{LINK_LIFE, Session, TOKEN_PREFIX};

/// The default and maximum session lifetime, in seconds. The default is one working day.
const SECONDS_DEFAULT: u64 = 8 * 3600;
const SECONDS_MAX: u64 = 24 * 3600;

/// Fails in a build without the dashboard's files.
fn check_is_built() -> Result<(), Status> {
    if cfg!(feature = "daemon") {
        return Ok(());
    }
    Err(Status::bad_request(
        "the dashboard needs Coracle's feature `daemon`",
    ))
}

/// Authenticates the session token in an `Authorization` header. Returns `None` for any other
/// credential.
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
        // A session is only as valid as the credential that created it, so recheck that on every
        // request.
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

/// Rejects a request made by a page from another origin. Browsers set both headers, and scripts
/// cannot change them.
fn check_origin(parts: &Parts) -> Result<(), Status> {
    let is_own = match parts.headers.get(ORIGIN) {
        Some(origin) => {
            requested_host(parts).is_some_and(|host| *origin == format!("https://{host}"))
        }
        // Browsers omit the header only on plain GET requests.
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

/// Returns a future that completes when the request's session ends, if it has one.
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

/// Gives a pod's content its own origin, so that its scripts cannot read the dashboard's storage.
///
/// A browser navigation carries no bearer token. A request that has one comes through
/// `kubectl proxy`, which is already a different origin.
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

pub(super) fn refuse_impersonation(request: &Request) -> Result<(), Status> {
    let mut headers = request.headers.iter();
    if headers.any(|(name, _)| name.starts_with("impersonate-")) {
        return Err(Status::bad_request(
            "the dashboard does not impersonate; use the other user's credentials",
        ));
    }
    Ok(())
}

/// Rejects anonymous clients. Any other user may use the dashboard without a role, because a
/// session has only its user's permissions.
pub(super) fn refuse_anonymous(user: &UserInfo) -> Result<(), Status> {
    if *user == UserInfo::anonymous() {
        return Err(forbidden("an anonymous client cannot use the dashboard"));
    }
    Ok(())
}

/// Exchanges a sign-in link's code for a session.
pub(super) fn sign_in(
    server: &HttpServer,
    parts: &Parts,
    request: &SessionRequest,
) -> Result<NewSession, Status> {
    check_origin(parts)?;
    let now = server.replica.now().wall;
    let (token, session) = server.access.sessions.redeem(&request.code, now)?;
    tracing::info!(
        user = session.user.name,
        "a user signed in to the dashboard"
    );
    Ok(NewSession {
        token: format!("{TOKEN_PREFIX}{token}"),
        user: session.user.name,
        expires: session.expires.rfc3339(),
    })
}

pub(super) fn sign_out(parts: &Parts) -> Result<(), Status> {
    let session = parts
        .extensions
        .get::<Session>()
        .ok_or_else(|| Status::bad_request("the request names no dashboard session"))?;
    session.ended.cancel();
    Ok(())
}

/// Creates a one-time sign-in link for each of this member's addresses. The code is in the URL
/// fragment, so it never appears in a log or a referrer.
pub(super) fn link(
    server: &HttpServer,
    parts: &Parts,
    user: &UserInfo,
    request: LinkRequest,
) -> Result<Links, Status> {
    check_is_built()?;
    // A browser may present a client certificate automatically, on behalf of any page.
    if parts.extensions.get::<Session>().is_some() || parts.headers.contains_key(ORIGIN) {
        return Err(forbidden(
            "a browser cannot create a link; run `coracle dashboard`",
        ));
    }
    let seconds = request.seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(Status::bad_request(format!(
            "a session must last 1 to {SECONDS_MAX} seconds"
        )));
    }
    let now = server.replica.now().wall;
    let expires = now + Duration::from_secs(seconds);
    // A session must not outlive the certificate that created it.
    let session = match parts.extensions.get::<CertificateUser>() {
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
    let requested = requested_host(parts);
    let others = own
        .iter()
        .flat_map(|own| &own.addresses)
        .map(String::as_str)
        .filter(|host| Some(*host) != requested);
    let links: Vec<_> = requested
        .into_iter()
        .chain(others)
        .map(|host| format!("https://{host}{}#code={code}", files::ROOT))
        .collect();
    Ok(Links {
        links,
        link_seconds: LINK_LIFE.as_secs(),
        user: user.name.clone(),
        expires,
    })
}

/// Counts the connections to Services across all members. The result includes only those whose
/// Service and calling pods the user may list.
pub(super) async fn calls(server: &HttpServer, user: &UserInfo) -> ConnectionList {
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
    let may_list =
        |resource: &str, namespace: &str| may_list(server, &view, user, resource, namespace);
    let mut visible: BTreeSet<_> = reports.iter().map(|service| &service.namespace).collect();
    visible.retain(|namespace| may_list("services", namespace));
    sums.retain(|(namespace, _, from), _| {
        visible.contains(namespace) && from.is_none_or(|from| may_list("pods", &from.namespace))
    });
    let items = sums.into_iter().map(
        |((namespace, service, from), connections)| ConnectionCount {
            namespace: namespace.clone(),
            service: service.clone(),
            from: from.map(|from| Workload {
                resource: from.resource.clone(),
                namespace: from.namespace.clone(),
                name: from.name.clone(),
            }),
            connections,
        },
    );
    ConnectionList {
        items: items.collect(),
        complete: is_complete,
    }
}

/// Returns whether a user may list a resource of the core group.
pub(super) fn may_list(
    server: &HttpServer,
    view: &View,
    user: &UserInfo,
    resource: &str,
    namespace: &str,
) -> bool {
    let path = format!("/api/v1/namespaces/{namespace}/{resource}");
    let request = Request::new(coracle_api::Method::Get, path, user.clone());
    check_request(&server.api.options, view, &request).is_ok()
}

fn forbidden(message: &str) -> Status {
    Status::failure(
        403,
        Some(Reason::Forbidden),
        format!("forbidden: {message}"),
    )
}

#[cfg(test)]
mod tests;
