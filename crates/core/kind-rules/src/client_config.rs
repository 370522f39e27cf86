//! `WebhookClientConfig`, which says where a webhook is served: parsing, defaults and validation.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::Endpoint;
use coracle_api::json::{default, present_mut, text};
use serde_json::Value;

use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_subdomain, port_number};

/// The AdmissionReview versions that the server supports.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const HTTPS_PORT: u16 = 443;
const URL_FORMAT: &str = "; desired format: https://host[/path]";

/// The connection settings for a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    pub endpoint: Endpoint,
    /// The path, with its leading slash.
    pub path: String,
    /// The CA certificates that verify the server, in PEM. If empty, the system's trust roots are
    /// used.
    pub ca_bundle: Bytes,
}

impl ClientConfig {
    /// Reads a `clientConfig` that passed validation.
    pub fn read(config: &Value) -> Self {
        let (endpoint, path) = match config["url"].as_str().map(Url::parse) {
            Some(Ok(url)) => (
                Endpoint::Host {
                    host: url.host.into(),
                    port: url.port,
                },
                url.path,
            ),
            _ => (
                Endpoint::of_service(&config["service"]),
                text(&config["service"], "path"),
            ),
        };
        let ca_bundle = STANDARD
            .decode(text(config, "caBundle"))
            .unwrap_or_default()
            .into();
        Self {
            endpoint,
            path: format!("/{}", path.trim_start_matches('/')),
            ca_bundle,
        }
    }
}

/// The parts of a URL (RFC 3986, appendix B). Nothing is normalized, because error messages quote
/// the parts as written.
struct Url<'a> {
    scheme: &'a str,
    user: Option<&'a str>,
    host: &'a str,
    port: u16,
    path: &'a str,
    query: &'a str,
    fragment: &'a str,
}

/// An invalid URL, with Go's message.
#[derive(Debug, thiserror::Error)]
enum UrlError {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("invalid port \":{0}\" after host")]
    InvalidPort(String),
    #[error("invalid character {0:?} in host name")]
    InvalidHostCharacter(String),
}

impl<'a> Url<'a> {
    fn parse(url: &'a str) -> Result<Self, UrlError> {
        if url.contains(|c: char| c.is_ascii_control()) {
            return Err(UrlError::ControlCharacter);
        }
        let (url, fragment) = url.split_once('#').unwrap_or((url, ""));
        let (url, query) = url.split_once('?').unwrap_or((url, ""));
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, host) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(user, host)| (Some(user), host));
        // A colon inside a bracketed IPv6 address does not start a port.
        let (host, port) = match host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .unwrap_or((host, ""))
        {
            (host, "") => (host, HTTPS_PORT),
            (host, port) => (
                host,
                port.parse()
                    .map_err(|_| UrlError::InvalidPort(port.to_owned()))?,
            ),
        };
        if let Some(invalid) = host.matches([' ', '\\', '^', '`', '{', '|', '}']).next() {
            return Err(UrlError::InvalidHostCharacter(invalid.to_owned()));
        }
        Ok(Self {
            scheme,
            user,
            host: host.trim_matches(['[', ']']),
            port,
            path,
            query,
            fragment,
        })
    }
}

/// Sets the default port of a `clientConfig`'s Service.
pub(crate) fn default_client_config(config: &mut Value) {
    if let Some(service) = present_mut(config, "service") {
        default(service, "port", HTTPS_PORT);
    }
}

/// Checks the `clientConfig` at `path`. Any `caBundle` is accepted, because Helm charts often patch
/// it in later.
pub(crate) fn check_client_config(config: &Value, path: &FieldPath, causes: &mut Causes) {
    match (config["url"].as_str(), &config["service"]) {
        (Some(url), Value::Null) => check_url(url, &path.child("url"), causes),
        (None, service @ Value::Object(_)) => {
            check_service(service, &path.child("service"), causes);
        }
        _ => causes.required(path, "exactly one of url or service is required"),
    }
}

fn check_url(text: &str, path: &FieldPath, causes: &mut Causes) {
    let url = match Url::parse(text) {
        Ok(url) => url,
        Err(error) => {
            return causes.required(
                path,
                &format!("url must be a valid URL: parse {text:?}: {error}{URL_FORMAT}"),
            );
        }
    };
    if !url.scheme.eq_ignore_ascii_case("https") {
        causes.invalid(
            path,
            url.scheme,
            format!("'https' is the only allowed URL scheme{URL_FORMAT}"),
        );
    }
    if url.host.is_empty() {
        causes.invalid(path, "", format!("host must be specified{URL_FORMAT}"));
    }
    if let Some(user) = url.user {
        causes.invalid(path, user, "user information is not permitted in the URL");
    }
    for (part, name) in [(url.fragment, "fragments"), (url.query, "query parameters")] {
        if !part.is_empty() {
            causes.invalid(path, part, format!("{name} are not permitted in the URL"));
        }
    }
}

fn check_service(service: &Value, path: &FieldPath, causes: &mut Causes) {
    causes.text(service, path, "name").required();
    causes.text(service, path, "namespace").required();
    let port = service["port"].as_i64().unwrap_or(0);
    for detail in port_number(port) {
        causes.invalid(
            &path.child("port"),
            port,
            format!("port is not valid: {detail}"),
        );
    }
    let stated = text(service, "path");
    let path = path.child("path");
    if matches!(stated, "" | "/") {
        return;
    }
    let mut rest = stated.chars();
    if rest.next() != Some('/') {
        causes.invalid(&path, stated, "must start with a '/'");
    }
    let segments = rest
        .as_str()
        .strip_suffix('/')
        .unwrap_or(rest.as_str())
        .split('/');
    let faults = segments
        .enumerate()
        .flat_map(|(index, segment)| match segment {
            "" => vec![format!("segment[{index}] may not be empty")],
            _ => dns_subdomain(segment)
                .iter()
                .map(|detail| format!("segment[{index}]: {detail}"))
                .collect(),
        });
    // Report only a few causes, because each one repeats the whole path.
    causes.invalid_each(&path, stated, faults.take(4).collect());
}
