//! A component's `allowed_outbound_hosts`: entries of the form `SCHEME://HOST[:PORT]`.

use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;

use crate::error::LoadError;

/// The maximum number of entries per component, since each request is checked against all of them.
const HOSTS_MAX: usize = 256;

/// The hosts that a component may call.
#[derive(Debug)]
pub(crate) struct Hosts(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    /// `*` matches any scheme.
    scheme: String,
    host: Host,
    ports: Range<u32>,
}

#[derive(Debug, PartialEq, Eq)]
enum Host {
    Any,
    /// The component's own application.
    Own,
    Name(String),
    /// Any subdomain of a domain. The string starts with a dot.
    Below(String),
    Network(IpNet),
}

impl Hosts {
    /// Parses entries whose templates have been filled in. As in Spin, an entry is skipped if its
    /// variable is empty.
    ///
    /// The error gives the index of a malformed entry rather than its text, which may contain a
    /// secret.
    pub(crate) fn parse(entries: &[String]) -> Result<Self, LoadError> {
        if entries.len() > HOSTS_MAX {
            return Err(LoadError::TooManyHosts { limit: HOSTS_MAX });
        }
        let entries = entries
            .iter()
            .enumerate()
            .filter(|(_, text)| !matches!(text.as_str(), "" | "http://" | "https://"));
        let parse = |(index, text): (usize, &String)| {
            Entry::parse(text).ok_or(LoadError::InvalidHost { index })
        };
        entries.map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a component may reach a name or an address. The scheme of a socket is `tcp` or
    /// `udp`.
    pub(crate) fn allow(&self, scheme: &str, host: &str, port: u16) -> bool {
        let address = address(host);
        let name = host.to_ascii_lowercase();
        self.with(&[scheme])
            .filter(|entry| entry.ports.contains(&port.into()))
            .any(|entry| entry.host.has(&name, address))
    }

    /// Whether the component may send requests to its own application.
    pub(crate) fn allow_own(&self) -> bool {
        self.with(&["http", "https"])
            .any(|entry| matches!(entry.host, Host::Any | Host::Own))
    }

    /// Whether the component may look up a name for a socket. If a network is allowed, so is every
    /// name, because any name could resolve into it.
    pub(crate) fn allow_lookup(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.with(&["tcp", "udp"])
            .any(|entry| matches!(entry.host, Host::Network(_)) || entry.host.has(&name, None))
    }

    fn with(&self, schemes: &[&str]) -> impl Iterator<Item = &Entry> {
        self.0
            .iter()
            .filter(|entry| entry.scheme == "*" || schemes.contains(&entry.scheme.as_str()))
    }
}

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        let (scheme, rest) = text.split_once("://")?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        // Try the whole string as a host first, because an IPv6 address contains colons too.
        let (host, port) = match Host::parse(rest) {
            Some(host) => (host, ""),
            None => rest
                .rsplit_once(':')
                .and_then(|(host, port)| Some((Host::parse(host)?, port)))?,
        };
        let number = |text: &str| text.parse::<u16>().ok().map(u32::from);
        let ports = match (port, port.split_once("..")) {
            ("*", _) => 0..1 << 16,
            ("", _) => default_port(scheme)
                .map(u32::from)
                .map(|port| port..port + 1)?,
            (_, Some((first, end))) => number(first)?..number(end)?,
            (_, None) => number(port).map(|port| port..port + 1)?,
        };
        let is_scheme = scheme == "*" || scheme.bytes().all(|letter| letter.is_ascii_lowercase());
        is_scheme.then(|| Self {
            scheme: scheme.to_owned(),
            host,
            ports,
        })
    }
}

impl Host {
    fn parse(text: &str) -> Option<Self> {
        let is_name = |name: &str| {
            !name.is_empty()
                && name
                    .bytes()
                    .all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c))
        };
        match (
            text,
            text.parse().ok().or_else(|| address(text).map(IpNet::from)),
            text.strip_prefix("*."),
        ) {
            ("*", ..) => Some(Self::Any),
            ("self" | "self.alt", ..) => Some(Self::Own),
            (_, Some(network), _) => Some(Self::Network(network)),
            (_, None, Some(domain)) => is_name(domain).then(|| Self::Below(format!(".{domain}"))),
            (_, None, None) => is_name(text).then(|| Self::Name(text.to_owned())),
        }
    }

    fn has(&self, name: &str, address: Option<IpAddr>) -> bool {
        match (self, address) {
            (Self::Any, _) => true,
            (Self::Network(network), Some(address)) => network.contains(&address),
            (Self::Name(own), None) => own == name,
            (Self::Below(domain), None) => name.ends_with(domain),
            _ => false,
        }
    }
}

pub(crate) fn default_port(scheme: &str) -> Option<u16> {
    let known = [
        ("http", 80),
        ("https", 443),
        ("mqtt", 1883),
        ("mysql", 3306),
        ("postgres", 5432),
        ("redis", 6379),
        ("rediss", 6379),
    ];
    known
        .into_iter()
        .find(|(name, _)| *name == scheme)
        .map(|(_, port)| port)
}

fn address(host: &str) -> Option<IpAddr> {
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    bare.parse()
        .ok()
        .map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(entry: &str) -> Result<Hosts, LoadError> {
        Hosts::parse(&[entry.to_owned()])
    }

    #[test]
    fn an_entry_allows_its_scheme_its_host_and_its_ports_and_nothing_else() {
        for (entry, scheme, host, port, is_allowed) in [
            ("https://example.com/", "https", "EXAMPLE.com", 443, true),
            ("https://example.com", "https", "example.com", 8443, false),
            ("https://example.com", "http", "example.com", 443, false),
            (
                "https://example.com",
                "https",
                "www.example.com",
                443,
                false,
            ),
            (
                "http://*.example.com:*",
                "http",
                "a.b.example.com",
                65_535,
                true,
            ),
            ("http://*.example.com", "http", "badexample.com", 80, false),
            ("*://*:*", "udp", "10.0.0.1", 53, true),
            ("http://*:*", "tcp", "10.0.0.1", 80, false),
            (
                "tcp://10.0.0.0/24:5000..5002",
                "tcp",
                "10.0.0.9",
                5001,
                true,
            ),
            (
                "tcp://10.0.0.0/24:5000..5002",
                "tcp",
                "10.0.0.9",
                5002,
                false,
            ),
            ("tcp://10.0.0.0/24:*", "tcp", "10.0.1.9", 1, false),
            ("*://fd00::/8:*", "tcp", "fd00::1", 1, true),
            ("http://[::1]", "http", "[::1]", 80, true),
            ("http://[::1]:81", "http", "[::1]", 80, false),
            ("http://self", "http", "self", 80, false),
            ("https://", "https", "example.com", 443, false),
        ] {
            assert_eq!(
                hosts(entry).unwrap().allow(scheme, host, port),
                is_allowed,
                "{entry} for {scheme}://{host}:{port}"
            );
        }
    }

    #[test]
    fn the_own_application_and_lookups_need_entries_of_their_kind() {
        let entries = [
            "http://self",
            "https://*:*",
            "tcp://db:1",
            "tcp://10.0.0.0/8:*",
            "https://db",
        ];
        let allowed = entries.map(|entry| {
            hosts(entry)
                .map(|hosts| (hosts.allow_own(), hosts.allow_lookup("db")))
                .unwrap()
        });
        assert_eq!(
            allowed,
            [
                (true, false),
                (true, false),
                (false, true),
                (false, true),
                (false, false)
            ]
        );
    }

    #[test]
    fn a_malformed_entry_is_refused() {
        for entry in [
            "example.com",
            "insecure:allow-all",
            "tcp://a",
            "https://a/path",
            "http://a:65536",
            "http://a*.b",
            "{a}://b:1",
        ] {
            assert!(
                hosts(entry)
                    .unwrap_err()
                    .to_string()
                    .starts_with("allowed_outbound_hosts[0] must"),
                "{entry}"
            );
        }
    }
}
