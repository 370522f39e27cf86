//! What trusted proxies say about their clients. A client can send the same headers, and proxies
//! append to them, so they are read from the end.

use std::net::{IpAddr, SocketAddr};

use coracle_api::ingress::address_range;
use coracle_http::headers::FORWARDED_FOR;
use http::header::GetAll;
use http::{HeaderMap, HeaderValue};

use crate::dialer::is_within;

/// The maximum number of trusted proxies that one request may have passed.
const HOPS_MAX: usize = 16;

/// The address ranges of the cluster's setting.
#[derive(Debug, Default)]
pub(super) struct TrustedProxies(Vec<String>);

impl TrustedProxies {
    pub(super) fn new(entries: &[String]) -> Self {
        Self(entries.iter().filter_map(|it| address_range(it)).collect())
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| is_within(range, address))
    }

    /// Returns the address that is nearest to `peer` and no trusted proxy, or else the farthest.
    ///
    /// Returns `None` if a proxy's entry is unreadable. The proxy's own address is no substitute,
    /// because an allow list may admit it.
    pub(super) fn client(&self, peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
        let mut client = peer;
        for (hop, entry) in last_to_first(headers.get_all(FORWARDED_FOR)).enumerate() {
            if !self.contains(client) {
                break;
            }
            client = address_in(entry).filter(|_| hop < HOPS_MAX)?;
        }
        Some(client)
    }

    /// Returns whether the client uses HTTPS, if `peer` is a trusted proxy and names the scheme.
    pub(super) fn is_https(&self, peer: IpAddr, headers: &HeaderMap) -> Option<bool> {
        if !self.contains(peer) {
            return None;
        }
        let scheme = last_to_first(headers.get_all("x-forwarded-proto")).next()?;
        // Traefik says `wss` for a WebSocket.
        Some(scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"))
    }
}

fn last_to_first(lines: GetAll<'_, HeaderValue>) -> impl Iterator<Item = &[u8]> {
    let lines = lines.into_iter().rev();
    lines
        .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

/// Reads an address, to which some proxies add the client's port.
fn address_in(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?;
    let address = match text.parse::<SocketAddr>() {
        Ok(socket) => socket.ip(),
        Err(_) => text.parse::<IpAddr>().ok()?,
    };
    Some(address.to_canonical())
}
