//! The dashboard's static files, exactly as they are in `crates/driver/server/dashboard`. They contain no
//! cluster data, so they are public.

use axum::body::Body;
use coracle_api::Status;
use http::header::{ACCEPT, AUTHORIZATION};
use http::request::Parts;
use http::{Method, Response};

use crate::http::{CertificateUser, body};

/// The path of the page.
pub(super) const ROOT: &str = "/dashboard/";

#[cfg(feature = "daemon")]
macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../../../dashboard/", $name)))),*] };
}

/// The name and contents of each file.
#[cfg(feature = "daemon")]
pub(super) const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "calls.js",
    "dom.js",
    "events.js",
    "health.js",
    "history.js",
    "icon.svg",
    "index.html",
    "keyboard.js",
    "kinds.js",
    "list.js",
    "live.js",
    "logs.js",
    "main.js",
    "object.js",
    "overview.js",
    "plots.js",
    "requests.js",
    "revisions.js",
    "screen.js",
    "style.css",
    "terminal.js",
    "usage.js",
    "why.js",
];

#[cfg(not(feature = "daemon"))]
pub(super) const FILES: &[(&str, &str)] = &[];

/// The Content Security Policy. Requiring Trusted Types while allowing no policy makes the browser
/// reject every assignment of a string as HTML or script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Serves a dashboard file, or a redirect to the dashboard. Returns `None` for an API request.
pub(in crate::http) fn respond(parts: &Parts) -> Option<Result<Response<Body>, Status>> {
    let path = parts.uri.path();
    if path == ROOT.trim_end_matches('/') || (path == "/" && is_anonymous_browser(parts)) {
        let mut response = coracle_api::Response::text(302, String::new());
        response.headers.push(("location", ROOT.into()));
        return Some(Ok(body::plain(response)));
    }
    path.strip_prefix(ROOT).map(|name| {
        file(
            &parts.method,
            if name.is_empty() { "index.html" } else { name },
        )
    })
}

/// Whether the client is a browser without credentials.
fn is_anonymous_browser(parts: &Parts) -> bool {
    parts
        .headers
        .get(ACCEPT)
        .is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
        && !parts.headers.contains_key(AUTHORIZATION)
        && parts.extensions.get::<CertificateUser>().is_none()
}

fn file(method: &Method, name: &str) -> Result<Response<Body>, Status> {
    super::check_is_built()?;
    if !matches!(*method, Method::GET | Method::HEAD) {
        return Err(Status::method_not_allowed());
    }
    let (_, text) = FILES
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(Status::unknown_path)?;
    let media = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = HEADERS
        .into_iter()
        .chain([("content-type", media)])
        .map(|(name, value)| (name, value.into()))
        .collect();
    Ok(body::plain(coracle_api::Response {
        status: 200,
        headers,
        body: vec![(*text).into()],
        ..Default::default()
    }))
}
