//! Routes requests as Spin's HTTP trigger does, both from clients and from components to their own
//! application.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use coracle_runtime_wasm::{Route, Router, SocketUse};
use http::header::{CONTENT_TYPE, HOST};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue, Response, StatusCode, Uri};
use serde_json::{Value, json};

use crate::built_in::BuiltIn;
use crate::error::{LoadError, OutboundError, RouteError};
use crate::hosts::{Hosts, default_port};
use crate::locked::{HttpTrigger, Served, StaticResponse};

/// The prefix of the paths that the router handles itself.
const WELL_KNOWN: &str = "/.well-known/spin/";
/// The suffix of the host names by which components call each other.
const INTERNAL: &str = ".spin.internal";
/// The limits on the number of routes and on the length of each, since a request may be compared
/// with all of them.
const ROUTES_MAX: usize = 1_024;
const ROUTE_BYTES_MAX: usize = 1_024;

/// The routes of an application, sorted by the [`Key`]s of their segments.
#[derive(Debug)]
pub(crate) struct Routes(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    /// The route as written in the manifest.
    raw: String,
    /// The route with a leading `/` and without a trailing one.
    normal: String,
    segments: Vec<Segment>,
    target: Target,
}

#[derive(Debug)]
enum Segment {
    Exact(String),
    /// Any single segment, which is passed to the component in this header.
    Named(HeaderName),
    /// All remaining segments, if any.
    Rest,
}

/// What a segment matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Exact(&'a str),
    Named,
    Rest,
}

/// The parts of a path that a route's wildcards matched.
struct Found<'a> {
    named: Vec<(&'a HeaderName, &'a str)>,
    rest: Option<&'a str>,
}

#[derive(Debug)]
enum Target {
    Component(usize),
    Respond(Response<Bytes>),
}

/// The router of one container.
#[derive(Debug)]
pub(crate) struct SpinRouter {
    pub(crate) routes: Routes,
    /// The name and the allowed hosts of each component.
    pub(crate) components: Vec<(String, Hosts)>,
    /// The built-in components by their index. They come after all others.
    pub(crate) built_ins: BTreeMap<usize, BuiltIn>,
    /// The application's metadata.
    pub(crate) info: Bytes,
    /// The port used in the URL of a component's request to its own application.
    pub(crate) port: u16,
}

impl Routes {
    /// Builds the routes, and adds a message to `ignored` for each one that can never match.
    pub(crate) fn new(served: &Served<'_>, ignored: &mut Vec<String>) -> Result<Self, LoadError> {
        if served.triggers.len() > ROUTES_MAX {
            return Err(LoadError::TooManyRoutes { limit: ROUTES_MAX });
        }
        let mut rules: Vec<Rule> = Vec::new();
        for trigger in served
            .triggers
            .iter()
            .filter(|trigger| trigger.route != json!({"private": true}))
        {
            let rule = Rule::new(trigger, served).map_err(|cause| LoadError::Route {
                route: trigger.route.clone(),
                cause,
            })?;
            if rule.normal.starts_with(WELL_KNOWN) {
                ignored.push(format!(
                    "The route {} gets no request, because {WELL_KNOWN} is reserved",
                    trigger.route
                ));
            }
            if let Some(earlier) = rules.iter_mut().find(|earlier| earlier.raw == rule.raw) {
                ignored.push(format!(
                    "Several triggers have the route {}, and only the last gets requests",
                    trigger.route
                ));
                *earlier = rule;
            } else {
                rules.push(rule);
            }
        }
        // The sort is stable, so the first of two equivalent routes wins.
        rules.sort_by(|left, right| left.keys().cmp(right.keys()));
        Ok(Self(rules))
    }

    fn find<'a>(&'a self, path: &'a str) -> Option<(&'a Rule, Found<'a>)> {
        let path = path.trim_matches('/');
        let rule = most_specific(&self.0, 0, path)?;
        Some((rule, rule.wildcards(path)))
    }
}

/// Searches rules whose first `depth` segments have matched, and have left this much of the path.
/// At the first segment where two matching routes differ in kind, the more specific one wins.
fn most_specific<'a>(rules: &'a [Rule], depth: usize, left: &str) -> Option<&'a Rule> {
    if rules.is_empty() {
        return None;
    }
    let with = |key: Option<Key<'_>>| {
        let order = |rule: &Rule| rule.segments.get(depth).map(Segment::key).cmp(&key);
        let from = &rules[rules.partition_point(|rule| order(rule).is_lt())..];
        &from[..from.partition_point(|rule| order(rule).is_eq())]
    };
    let specific = if left.is_empty() {
        with(None).first()
    } else {
        let (first, after) = split_segment(left);
        [Key::Exact(first), Key::Named]
            .into_iter()
            .find_map(|key| most_specific(with(Some(key)), depth + 1, after))
    };
    specific.or_else(|| with(Some(Key::Rest)).first())
}

fn split_segment(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

impl Segment {
    fn key(&self) -> Key<'_> {
        match self {
            Self::Exact(text) => Key::Exact(text),
            Self::Named(_) => Key::Named,
            Self::Rest => Key::Rest,
        }
    }
}

impl Rule {
    fn new(trigger: &HttpTrigger, served: &Served<'_>) -> Result<Self, RouteError> {
        let raw = trigger.route.as_str().ok_or(RouteError::NotAPattern)?;
        if raw.len() > ROUTE_BYTES_MAX {
            return Err(RouteError::TooLong {
                limit: ROUTE_BYTES_MAX,
            });
        }
        let absolute = if raw.starts_with('/') {
            raw.to_owned()
        } else {
            format!("/{raw}")
        };
        let normal = absolute.strip_suffix('/').unwrap_or(&absolute).to_owned();
        let mut texts = normal.split('/').filter(|text| !text.is_empty()).peekable();
        let mut segments = Vec::new();
        while let Some(text) = texts.next() {
            let header = |name: &str| {
                HeaderName::try_from(format!("spin-path-match-{}", name.replace('_', "-"))).ok()
            };
            let name = text
                .strip_prefix(':')
                .filter(|name| !name.is_empty() && !name.contains('.'));
            segments.push(match name.and_then(header) {
                Some(header) => Segment::Named(header),
                None if matches!(text, "..." | "*") && texts.peek().is_none() => Segment::Rest,
                None if text.split('.').any(|part| part.starts_with([':', '*'])) => {
                    return Err(RouteError::UnsupportedWildcard);
                }
                None => Segment::Exact(text.to_owned()),
            });
        }
        let target = match (&trigger.component, &trigger.static_response) {
            (Some(id), None) => served
                .components
                .iter()
                .position(|one| one.id == *id)
                .map(Target::Component),
            (None, Some(response)) => Some(Target::Respond(
                prepared(response).map_err(RouteError::StaticResponse)?,
            )),
            _ => None,
        };
        let target = target.ok_or(RouteError::InvalidTarget)?;
        Ok(Self {
            raw: raw.to_owned(),
            normal,
            segments,
            target,
        })
    }

    fn keys(&self) -> impl Iterator<Item = Key<'_>> {
        self.segments.iter().map(Segment::key)
    }

    /// Takes apart a path that this rule matches.
    fn wildcards<'a>(&'a self, mut left: &'a str) -> Found<'a> {
        let mut named = Vec::new();
        let mut rest = None;
        for segment in &self.segments {
            let (first, after) = split_segment(left);
            match segment {
                Segment::Exact(_) => {}
                Segment::Named(header) => named.push((header, first)),
                Segment::Rest => rest = Some(left),
            }
            left = after;
        }
        Found { named, rest }
    }
}

fn prepared(response: &StaticResponse) -> http::Result<Response<Bytes>> {
    let builder = Response::builder().status(response.status_code.unwrap_or(200));
    let builder = response
        .headers
        .iter()
        .fold(builder, |builder, (name, value)| {
            builder.header(name, value)
        });
    builder.body(response.body.clone().unwrap_or_default().into())
}

/// Builds the response body for `/.well-known/spin/info`.
pub(crate) fn info(metadata: &Value) -> Bytes {
    json!({"name": metadata["name"], "version": metadata["version"]})
        .to_string()
        .into()
}

impl Router for SpinRouter {
    fn incoming(&self, request: &mut Parts, client: SocketAddr) -> Route {
        let of_header = request
            .headers
            .get(HOST)
            .map(|host| Authority::try_from(host.as_bytes()).ok());
        let named = of_header.iter().flatten().chain(request.uri.authority());
        // Reject internal host names from clients, because a component may trust that only its own
        // application can call it under such a name.
        if of_header == Some(None)
            || named
                .clone()
                .any(|host| internal_name(host.host()).is_some())
        {
            return respond(StatusCode::BAD_REQUEST, "invalid Host header\n".into());
        }
        let uri = request.uri.clone();
        let path = uri.path();
        match path.strip_prefix(WELL_KNOWN) {
            Some("health") => return respond(StatusCode::OK, "OK".into()),
            Some("info") => {
                let mut response = Response::new(self.info.clone());
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                return Route::Respond(response);
            }
            Some(_) => return respond(StatusCode::NOT_FOUND, Bytes::new()),
            None => {}
        }
        let Some((rule, Found { named, rest })) = self.routes.find(path) else {
            return respond(StatusCode::NOT_FOUND, Bytes::new());
        };
        let component = match &rule.target {
            Target::Component(index) => *index,
            Target::Respond(response) => return Route::Respond(response.clone()),
        };
        if let Some(built_in) = self.built_ins.get(&component) {
            return built_in.respond(request, rest);
        }
        let end = if path.ends_with('/') { "/" } else { "" };
        let rest = match rest {
            None => String::new(),
            Some("") => end.to_owned(),
            Some(rest) => format!("/{rest}{end}"),
        };
        describe(request, &rule.raw, &rule.normal, &rest, client);
        for (header, value) in named {
            set(request, header.clone(), value);
        }
        Route::Component(component)
    }

    fn outgoing(
        &self,
        component: usize,
        request: &mut Parts,
    ) -> Result<Option<Route>, Box<dyn Error + Send + Sync>> {
        let (own, hosts) = &self.components[component];
        let scheme = request.uri.scheme_str().unwrap_or("http");
        let host = request.uri.host().unwrap_or_default();
        // A request without a host, or to `self.alt`, is routed like a client's request to this
        // application.
        if matches!(host, "" | "self.alt") {
            if !hosts.allow_own() {
                return Err(denied(own, "http://self"));
            }
            let authority = format!("localhost:{}", self.port);
            let path = path_and_query(&request.uri);
            let uri = Uri::builder()
                .scheme("http")
                .authority(authority.as_str())
                .path_and_query(path)
                .build();
            request.uri = uri.map_err(|cause| OutboundError::InvalidPath {
                component: own.clone(),
                cause,
            })?;
            set(request, HOST, &authority);
            return Ok(Some(
                self.incoming(request, (Ipv4Addr::LOCALHOST, 0).into()),
            ));
        }
        let port = request
            .uri
            .port_u16()
            .or_else(|| default_port(scheme))
            .unwrap_or_default();
        if !hosts.allow(scheme, host, port) {
            return Err(denied(own, &format!("{scheme}://{host:.255}:{port}")));
        }
        let Some(name) = internal_name(host) else {
            return Ok(None);
        };
        let index = self
            .components
            .iter()
            .position(|(other, _)| other.eq_ignore_ascii_case(&name));
        let absent = || OutboundError::UnknownComponent {
            component: own.clone(),
            host: format!("{name:.255}{INTERNAL}"),
        };
        let index = index.ok_or_else(absent)?;
        let path = request.uri.path().to_owned();
        if let Some(built_in) = self.built_ins.get(&index) {
            return Ok(Some(built_in.respond(request, Some(&path))));
        }
        describe(
            request,
            "/...",
            "/...",
            &path,
            (Ipv4Addr::UNSPECIFIED, 0).into(),
        );
        Ok(Some(Route::Component(index)))
    }

    fn socket(
        &self,
        component: usize,
        socket_use: SocketUse<'_>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let (own, hosts) = &self.components[component];
        let (scheme, host, port) = match socket_use {
            SocketUse::Tcp(host, port) => ("tcp", host, port),
            SocketUse::Udp(host, port) => ("udp", host, port),
            SocketUse::Protocol { scheme, host, port } => (scheme, host, port),
            SocketUse::Lookup(name) if hosts.allow_lookup(name) => return Ok(()),
            SocketUse::Lookup(name) => return Err(denied(own, &format!("a socket to {name:?}"))),
        };
        hosts
            .allow(scheme, host, port)
            .then_some(())
            .ok_or_else(|| denied(own, &format!("{scheme}://{host}:{port}")))
    }
}

fn denied(component: &str, target: &str) -> Box<dyn Error + Send + Sync> {
    Box::new(OutboundError::Denied {
        component: component.to_owned(),
        target: target.to_owned(),
    })
}

/// Returns the component name in a `*.spin.internal` host.
fn internal_name(host: &str) -> Option<String> {
    host.to_ascii_lowercase()
        .trim_end_matches('.')
        .strip_suffix(INTERNAL)
        .map(str::to_owned)
}

fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", PathAndQuery::as_str)
}

fn respond(status: StatusCode, body: Bytes) -> Route {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    Route::Respond(response)
}

/// Adds the headers that tell a component about its route. `rest` is the part of the path that a
/// trailing wildcard matched.
fn describe(request: &mut Parts, raw: &str, normal: &str, rest: &str, client: SocketAddr) {
    let of_header = || request.headers.get(HOST)?.to_str().ok();
    let host = request
        .uri
        .authority()
        .map(Authority::as_str)
        .or_else(of_header)
        .unwrap_or("localhost");
    let url = format!("http://{host}{}", path_and_query(&request.uri));
    for (name, value) in [
        ("spin-full-url", url.as_str()),
        ("spin-path-info", rest),
        ("spin-matched-route", normal),
        ("spin-base-path", "/"),
        ("spin-raw-component-route", raw),
        (
            "spin-component-route",
            raw.strip_suffix("/...").unwrap_or(raw),
        ),
        ("spin-client-addr", &client.to_string()),
    ] {
        set(request, HeaderName::from_static(name), value);
    }
}

/// Replaces a header. The sender's value is removed even if the new one is invalid, so that it
/// cannot be spoofed.
fn set(request: &mut Parts, name: HeaderName, value: &str) {
    request.headers.remove(&name);
    if let Ok(value) = HeaderValue::try_from(value) {
        // `insert` would panic if a guest has filled the header map to its maximum size.
        let _ = request.headers.try_insert(name, value);
    }
}

#[cfg(test)]
mod tests;
