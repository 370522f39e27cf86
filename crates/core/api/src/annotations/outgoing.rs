//! Pod annotations that configure the outgoing connections and the key-value store of WebAssembly
//! guests.

use std::net::IpAddr;

use crate::resources::{CONFIG_MAPS, SECRETS};
use crate::{ObjectKey, name};

/// The only hosts that the pod's guests may call. Parsed by [`AllowedHosts::parse`].
pub const ALLOWED_HOSTS: &str = "coracle.dev/allowed-hosts";
/// The objects whose `ca.crt` holds additional CAs for HTTPS requests. Parsed by [`parse_tls_cas`].
pub const TLS_CAS: &str = "coracle.dev/tls-ca-certificates";
/// The name of the Secret whose `tls.crt` and `tls.key` the node presents to HTTPS servers.
pub const CLIENT_CERTIFICATE: &str = "coracle.dev/tls-client-certificate";
/// The name of the Secret whose `url` points to the Valkey or Redis server that stores the guests'
/// keys.
pub const KEY_VALUE_SERVER: &str = "coracle.dev/key-value-server";
/// The scope of the guests' keys. Pods of one ServiceAccount share keys if they have the same
/// scope, which may be empty.
pub const KEY_VALUE_SCOPE: &str = "coracle.dev/key-value-scope";
/// All annotations in this module. They cannot change after the pod is created.
pub const ANNOTATIONS: [&str; 5] = [
    ALLOWED_HOSTS,
    TLS_CAS,
    CLIENT_CERTIFICATE,
    KEY_VALUE_SERVER,
    KEY_VALUE_SCOPE,
];

/// The maximum number of entries in [`ALLOWED_HOSTS`]. Each request is compared with all of them.
const HOSTS_MAX: usize = 256;
/// The maximum number of entries in [`TLS_CAS`]. Each new connection reads all of them.
const TLS_CAS_MAX: usize = 8;

/// An invalid value of one of the annotations in this module.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AnnotationError {
    #[error("must be the name of a Secret")]
    InvalidSecretName,
    #[error("must be empty or a lowercase RFC 1123 subdomain, as in deployment.web")]
    InvalidScope,
    #[error("may have at most {max} entries")]
    TooManyEntries { max: usize },
    #[error("entry {entry:?} must have the form {form}")]
    MalformedEntry { entry: String, form: &'static str },
}

/// Validates the value of an annotation. Annotations from other modules always pass.
///
/// # Errors
///
/// Fails if the value is invalid.
pub fn check(annotation: &str, value: &str) -> Result<(), AnnotationError> {
    match annotation {
        ALLOWED_HOSTS => AllowedHosts::parse(value).map(drop),
        TLS_CAS => parse_tls_cas("", value).map(drop),
        CLIENT_CERTIFICATE | KEY_VALUE_SERVER if !name::dns_subdomain(value).is_empty() => {
            Err(AnnotationError::InvalidSecretName)
        }
        KEY_VALUE_SCOPE if !value.is_empty() && !name::dns_subdomain(value).is_empty() => {
            Err(AnnotationError::InvalidScope)
        }
        _ => Ok(()),
    }
}

/// Parses the value of [`TLS_CAS`]: a comma-separated list of `configmap/NAME` or `secret/NAME`
/// in the pod's namespace.
///
/// # Errors
///
/// Fails if the list is malformed or too long.
pub fn parse_tls_cas(namespace: &str, text: &str) -> Result<Vec<ObjectKey>, AnnotationError> {
    list(
        text,
        TLS_CAS_MAX,
        "configmap/NAME or secret/NAME",
        |entry| {
            let (resource, name) = match entry.split_once('/')? {
                ("configmap", name) => (CONFIG_MAPS, name),
                ("secret", name) => (SECRETS, name),
                _ => return None,
            };
            name::dns_subdomain(name)
                .is_empty()
                .then(|| ObjectKey::new(resource, namespace, name))
        },
    )
}

fn list<T>(
    text: &str,
    max: usize,
    form: &'static str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, AnnotationError> {
    let entries = || {
        text.split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
    };
    if entries().count() > max {
        return Err(AnnotationError::TooManyEntries { max });
    }
    entries()
        .map(|entry| {
            parse(entry).ok_or_else(|| AnnotationError::MalformedEntry {
                entry: entry.to_owned(),
                form,
            })
        })
        .collect()
}

/// How a guest calls a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A `wasi:http` request without TLS.
    Http,
    /// A `wasi:http` request with TLS.
    Https,
    /// A TCP or UDP socket.
    Socket,
}

/// The hosts that a pod's guests may call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedHosts(Vec<Entry>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// `None` allows every transport.
    transport: Option<Transport>,
    host: Host,
    /// `None` allows every port.
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    Any,
    Address(IpAddr),
    Name(String),
    /// Any subdomain of a domain. The string starts with a dot.
    Subdomain(String),
}

impl AllowedHosts {
    /// Parses a comma-separated list of `[http://|https://]HOST[:PORT]`. An empty string allows no
    /// hosts.
    ///
    /// `HOST` is a name, `*.DOMAIN`, an address, or `*`. A scheme implies its default port, and the
    /// port `*` matches any port.
    ///
    /// # Errors
    ///
    /// Fails if the list is malformed or too long.
    pub fn parse(text: &str) -> Result<Self, AnnotationError> {
        let form = "[http://|https://]HOST[:PORT], where HOST is a name, *.DOMAIN, an address or *";
        list(text, HOSTS_MAX, form, Entry::parse).map(Self)
    }

    /// Whether a guest may call `host`, which is the name or address as the guest wrote it.
    pub fn allow(&self, transport: Transport, host: &str, port: u16) -> bool {
        self.entries_for(host).any(|entry| {
            entry.transport.is_none_or(|own| own == transport)
                && entry.port.is_none_or(|own| own == port)
        })
    }

    /// Whether a guest may resolve a name for a socket. Unrestricted lookups could leak data to any
    /// name server.
    pub fn allow_lookup(&self, name: &str) -> bool {
        self.entries_for(name)
            .any(|entry| entry.transport.is_none())
    }

    fn entries_for(&self, host: &str) -> impl Iterator<Item = &Entry> {
        let address = address(host);
        let name = host.to_ascii_lowercase();
        self.0.iter().filter(move |entry| match &entry.host {
            Host::Any => true,
            Host::Address(own) => address == Some(*own),
            Host::Name(own) => name == *own,
            // An IP address must not match a wildcard such as `*.0.0.1`.
            Host::Subdomain(domain) => address.is_none() && name.ends_with(domain),
        })
    }
}

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (transport, default_port, rest) = match text.split_once("://") {
            None => (None, None, text.as_str()),
            Some(("http", rest)) => (Some(Transport::Http), Some(80), rest),
            Some(("https", rest)) => (Some(Transport::Https), Some(443), rest),
            Some(_) => return None,
        };
        let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
            None => (rest, default_port),
            // Without brackets, the last group of an IPv6 address looks like a port.
            Some((host, _)) if host.contains(':') && !host.ends_with(']') => return None,
            Some((host, "*")) => (host, None),
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port != 0)?)),
        };
        let is_name = |name: &str| name::dns_subdomain_with_underscores(name).is_empty();
        let host = match (address(host), host.strip_prefix("*.")) {
            _ if host == "*" => Host::Any,
            (Some(address), _) => Host::Address(address),
            (None, Some(domain)) => {
                is_name(domain).then(|| Host::Subdomain(format!(".{domain}")))?
            }
            (None, None) => is_name(host).then(|| Host::Name(host.to_owned()))?,
        };
        Some(Self {
            transport,
            host,
            port,
        })
    }
}

fn address(host: &str) -> Option<IpAddr> {
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    // Canonicalize so that an IPv4-mapped IPv6 address equals its IPv4 form.
    bare.parse()
        .ok()
        .map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::Transport::{Http, Https, Socket};
    use super::*;

    #[test]
    fn an_entry_allows_its_host_with_its_scheme_and_port_and_nothing_else() {
        for (entry, transport, host, port, is_allowed) in [
            ("", Https, "example.com", 443, false),
            ("example.com", Socket, "EXAMPLE.com", 5432, true),
            ("example.com", Https, "www.example.com", 443, false),
            ("example.com:80", Http, "example.com", 81, false),
            ("https://example.com", Https, "example.com", 443, true),
            ("https://example.com", Https, "example.com", 8443, false),
            ("https://example.com", Http, "example.com", 443, false),
            ("https://example.com", Socket, "example.com", 443, false),
            ("https://example.com:*", Https, "example.com", 8443, true),
            ("db, *.example.com", Http, "a.b.example.com", 80, true),
            ("*.example.com", Http, "example.com", 80, false),
            ("*.example.com", Http, "badexample.com", 80, false),
            ("*.0.1", Http, "10.0.0.1", 80, false),
            ("https://*", Https, "10.0.0.1", 443, true),
            ("10.0.0.1:53", Socket, "::ffff:10.0.0.1", 53, true),
            ("[2001:db8::1]", Http, "[2001:db8:0::1]", 80, true),
            ("[2001:db8::1]:80", Http, "2001:db8::1", 81, false),
        ] {
            let allowed = AllowedHosts::parse(entry)
                .unwrap()
                .allow(transport, host, port);
            assert_eq!(
                allowed, is_allowed,
                "{entry:?} for {transport:?} {host}:{port}"
            );
        }
    }

    #[test]
    fn the_error_names_the_malformed_entry() {
        for entry in [
            "ftp://a",
            "https://a/path",
            "a:0",
            "a:65536",
            "a*.b",
            "*.",
            "2001:db8::1",
            "a b",
            "10.0.0.0/8",
        ] {
            let message = check(ALLOWED_HOSTS, &format!("fine, {entry}"))
                .unwrap_err()
                .to_string();
            assert!(
                message.starts_with(&format!("entry {entry:?} must")),
                "{message}"
            );
        }
        assert_eq!(
            check(ALLOWED_HOSTS, &"a,".repeat(HOSTS_MAX + 1))
                .unwrap_err()
                .to_string(),
            "may have at most 256 entries"
        );
        assert!(check(TLS_CAS, "configmap/a, secret/b").is_ok() && check(TLS_CAS, "a").is_err());
        assert!(
            check(CLIENT_CERTIFICATE, "a").is_ok()
                && check(CLIENT_CERTIFICATE, "secret/a").is_err()
        );
    }
}
