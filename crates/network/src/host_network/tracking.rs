//! The kernel's connection tracking, which records the original destination of redirected
//! datagrams, and translates the source of connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use socket2::Socket;

use super::netlink::{self, NLM_F_ACK, attribute, find, nested, request, round_trip};

// The constants come from Linux's `nfnetlink_conntrack.h`.
const CONNTRACK_NEW: u16 = 0x100;
const CONNTRACK_GET: u16 = 0x101;
const CONNTRACK_DELETE: u16 = 0x102;
const NLM_F_CREATE_EXCL: u16 = 0x600;
const TCP: u8 = 6;
const UDP: u8 = 17;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const NAT_SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
const NAT_FIRST_ADDRESS: u16 = 1;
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
        let entry = [
            tuple(TUPLE_ORIGINAL, TCP, own, to),
            tuple(TUPLE_REPLY, TCP, to, own),
            attribute(TIMEOUT, &UNUSED_SECONDS.to_be_bytes()),
            nested(
                NAT_SOURCE,
                &[attribute(NAT_FIRST_ADDRESS, &client.octets())],
            ),
        ];
        // The kernel keeps the entry of the port's previous connection for two minutes, so delete
        // it first. An error usually means that there was none.
        let _ = round_trip(
            &self.0,
            &request(CONNTRACK_DELETE, NLM_F_ACK, 0, &entry[..1]),
        );
        round_trip(
            &self.0,
            &request(CONNTRACK_NEW, NLM_F_ACK | NLM_F_CREATE_EXCL, 0, &entry),
        )
        .map(drop)
    }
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
                attribute(3, &[0, 0, 1, 0x8a]),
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
