//! The kernel's connection tracking, which records the original destination of redirected
//! datagrams, and translates the addresses of connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use socket2::Socket;

use super::netlink::{self, NLM_F_ACK, attribute, find, nested, request, round_trip};
use super::queue::Route;

// The constants come from Linux's `nfnetlink_conntrack.h`, `nf_conntrack_common.h` and
// `nf_conntrack_tcp.h`.
const CONNTRACK_NEW: u16 = 0x100;
const CONNTRACK_GET: u16 = 0x101;
const CONNTRACK_DELETE: u16 = 0x102;
const NLM_F_CREATE_EXCL: u16 = 0x600;
const TCP: u8 = 6;
const UDP: u8 = 17;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_INFO: u16 = 4;
const NAT_SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
const NAT_DESTINATION: u16 = 13;
const NAT_FIRST_ADDRESS: u16 = 1;
const NAT_PORTS: u16 = 3;
const NAT_FIRST_PORT: u16 = 1;
const PROTOCOL_INFO_TCP: u16 = 1;
const TCP_FLAGS_ORIGINAL: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;
const BE_LIBERAL: u8 = 8;
const SEEN_REPLY: u32 = 2;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const SOURCE: u16 = 1;
const DESTINATION: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// How long a new entry waits for its first packet. After that, the kernel's own timeouts apply.
const UNUSED_SECONDS: u32 = 30;

/// A netlink socket for connection tracking requests.
#[derive(Debug)]
pub(super) struct Tracking(Socket);

impl Tracking {
    pub(super) fn open() -> io::Result<Self> {
        netlink::open().map(Self)
    }

    /// Returns the original destination of a datagram that was redirected to `redirected_to`.
    pub(super) fn original_destination(
        &self,
        client: SocketAddrV4,
        redirected_to: SocketAddrV4,
    ) -> io::Result<SocketAddr> {
        let entry = round_trip(
            &self.0,
            &request(
                CONNTRACK_GET,
                0,
                0,
                &[tuple(TUPLE_REPLY, UDP, redirected_to, client)],
            ),
        )?;
        original(&entry).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Gives the next TCP connection from `own` to `to` the source address `client`.
    pub(super) fn translate(
        &self,
        own: SocketAddrV4,
        to: SocketAddrV4,
        client: Ipv4Addr,
    ) -> io::Result<()> {
        // The kernel keeps the entry of the port's previous connection for two minutes.
        self.forget(own, to);
        self.create(own, to, &[source(client)])
    }

    /// Sends the next TCP connection from `client` to `to` along a route.
    pub(super) fn forward(
        &self,
        client: SocketAddrV4,
        to: SocketAddrV4,
        route: Route,
    ) -> io::Result<()> {
        let port = attribute(NAT_FIRST_PORT, &route.endpoint.port().to_be_bytes());
        let endpoint = [
            attribute(NAT_FIRST_ADDRESS, &route.endpoint.ip().octets()),
            nested(NAT_PORTS, &[port]),
        ];
        // The kernel would not translate a segment that it finds outside the window, and the
        // receiver would answer that segment with a reset. Each value is the flags and their mask.
        let flags = [TCP_FLAGS_ORIGINAL, TCP_FLAGS_REPLY]
            .map(|direction| attribute(direction, &[BE_LIBERAL, BE_LIBERAL]));
        let mut settings = vec![
            nested(NAT_DESTINATION, &endpoint),
            nested(PROTOCOL_INFO, &[nested(PROTOCOL_INFO_TCP, &flags)]),
        ];
        settings.extend(route.source.map(source));
        self.create(client, to, &settings)
    }

    /// Whether the other side of a TCP connection has sent anything.
    pub(super) fn is_answered(&self, from: SocketAddrV4, to: SocketAddrV4) -> bool {
        let connection = [tuple(TUPLE_ORIGINAL, TCP, from, to)];
        let Ok(entry) = round_trip(&self.0, &request(CONNTRACK_GET, 0, 0, &connection)) else {
            return false;
        };
        let status = find(&entry, STATUS).and_then(<[u8]>::first_chunk);
        status.is_some_and(|status| u32::from_be_bytes(*status) & SEEN_REPLY != 0)
    }

    /// Deletes the entry of a TCP connection.
    pub(super) fn forget(&self, from: SocketAddrV4, to: SocketAddrV4) {
        let connection = [tuple(TUPLE_ORIGINAL, TCP, from, to)];
        // An error usually means that there was none.
        let _ = round_trip(
            &self.0,
            &request(CONNTRACK_DELETE, NLM_F_ACK, 0, &connection),
        );
    }

    /// Creates the entry of a TCP connection that has not begun.
    fn create(&self, from: SocketAddrV4, to: SocketAddrV4, settings: &[Vec<u8>]) -> io::Result<()> {
        let entry = [
            tuple(TUPLE_ORIGINAL, TCP, from, to),
            tuple(TUPLE_REPLY, TCP, to, from),
            attribute(TIMEOUT, &UNUSED_SECONDS.to_be_bytes()),
            settings.concat(),
        ];
        round_trip(
            &self.0,
            &request(CONNTRACK_NEW, NLM_F_ACK | NLM_F_CREATE_EXCL, 0, &entry),
        )
        .map(drop)
    }
}

/// The setting that replaces a connection's source address.
fn source(address: Ipv4Addr) -> Vec<u8> {
    nested(
        NAT_SOURCE,
        &[attribute(NAT_FIRST_ADDRESS, &address.octets())],
    )
}

fn tuple(kind: u16, protocol: u8, from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let addresses = [
        attribute(SOURCE, &from.ip().octets()),
        attribute(DESTINATION, &to.ip().octets()),
    ];
    let ports = [
        attribute(PROTOCOL_NUMBER, &[protocol]),
        attribute(SOURCE_PORT, &from.port().to_be_bytes()),
        attribute(DESTINATION_PORT, &to.port().to_be_bytes()),
    ];
    nested(
        kind,
        &[
            nested(TUPLE_ADDRESSES, &addresses),
            nested(TUPLE_PROTOCOL, &ports),
        ],
    )
}

/// Returns the destination of an entry's original direction.
fn original(entry: &[u8]) -> Option<SocketAddr> {
    let tuple = find(entry, TUPLE_ORIGINAL)?;
    let address: [u8; 4] = find(find(tuple, TUPLE_ADDRESSES)?, DESTINATION)?
        .try_into()
        .ok()?;
    let port = find(find(tuple, TUPLE_PROTOCOL)?, DESTINATION_PORT)?
        .try_into()
        .ok()?;
    Some((address, u16::from_be_bytes(port)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A kernel reply for a datagram from 10.42.0.2 to 10.42.1.5:9053.
    fn entry() -> Vec<u8> {
        let from = "10.42.0.2:40000".parse().unwrap();
        let to = "10.42.1.5:9053".parse().unwrap();
        request(
            CONNTRACK_NEW,
            0,
            0,
            &[
                attribute(STATUS, &[0, 0, 1, 0x8a]),
                tuple(TUPLE_ORIGINAL, UDP, from, to),
            ],
        )
    }

    #[test]
    fn an_entry_has_the_original_destination() {
        assert_eq!(
            original(netlink::attributes(&entry()).unwrap()).unwrap(),
            "10.42.1.5:9053".parse().unwrap()
        );
    }

    #[test]
    fn what_is_cut_short_is_an_error() {
        let entry = entry();
        for length in 0..entry.len() {
            assert!(
                netlink::attributes(&entry[..length])
                    .ok()
                    .and_then(original)
                    .is_none(),
                "{length}"
            );
        }
    }

    #[test]
    fn a_datagram_that_nobody_redirected_is_not_found() {
        // The request fails either way: for lack of privilege, or because there is no such entry.
        let tracking = Tracking::open().unwrap();
        let client = "192.0.2.1:1".parse().unwrap();
        let own = "192.0.2.2:2".parse().unwrap();
        assert!(tracking.original_destination(client, own).is_err());
    }
}
