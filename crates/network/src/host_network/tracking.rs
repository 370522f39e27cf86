//! Asks the kernel's connection tracking for the original destination of redirected datagrams. Sockets tell that of connections only.
//!
//! One message of `ctnetlink` asks for the entry whose answers go from here to the client; the kernel answers at once.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

// Numbers of Linux' headers: `socket.h`, `netlink.h`, `nfnetlink.h`, `nfnetlink_conntrack.h`.
const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 1 << 15;
const NLA_TYPE: u16 = (1 << 14) - 1;
const CONNTRACK_GET: u16 = (1 << 8) | 1;
const AF_INET: u8 = 2;
const UDP: u8 = 17;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const SOURCE: u16 = 1;
const DESTINATION: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// The bytes of a message's head, and of the head of its subsystem.
const HEAD: usize = 16;
const FAMILY_HEAD: usize = 4;
/// An entry is a few hundred bytes.
const ANSWER_MAX: usize = 8192;
/// The kernel answers before the question is sent; this only keeps a thread from hanging for ever.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// A socket that asks.
#[derive(Debug)]
pub(super) struct Tracking(Socket);

impl Tracking {
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::from(AF_NETLINK), Type::RAW, Some(Protocol::from(NETLINK_NETFILTER)))?;
        socket.set_read_timeout(Some(ANSWER_WAIT))?;
        Ok(Self(socket))
    }

    /// The address that a client meant, whose datagram was redirected to `redirected_to`.
    pub(super) fn original_destination(
        &self,
        client: SocketAddrV4,
        redirected_to: SocketAddrV4,
    ) -> io::Result<SocketAddr> {
        (&self.0).write_all(&question(client, redirected_to))?;
        let mut answer = vec![0; ANSWER_MAX];
        let length = (&self.0).read(&mut answer)?;
        original(&answer[..length])
    }
}

fn question(client: SocketAddrV4, redirected_to: SocketAddrV4) -> Vec<u8> {
    let ends = [(SOURCE, redirected_to), (DESTINATION, client)];
    let addresses: Vec<u8> = ends.iter().flat_map(|(kind, end)| attribute(*kind, &end.ip().octets())).collect();
    let ports = [(SOURCE_PORT, redirected_to), (DESTINATION_PORT, client)];
    let ports = ports.iter().flat_map(|(kind, end)| attribute(*kind, &end.port().to_be_bytes()));
    let protocol: Vec<u8> = attribute(PROTOCOL_NUMBER, &[UDP]).into_iter().chain(ports).collect();
    let tuple =
        [attribute(TUPLE_ADDRESSES | NLA_F_NESTED, &addresses), attribute(TUPLE_PROTOCOL | NLA_F_NESTED, &protocol)];
    let body = attribute(TUPLE_REPLY | NLA_F_NESTED, &tuple.concat());
    let length = u32::try_from(HEAD + FAMILY_HEAD + body.len()).expect("a question is short");
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(CONNTRACK_GET.to_ne_bytes());
    message.extend(NLM_F_REQUEST.to_ne_bytes());
    // Neither a sequence number nor a port: each question has its answer before the next.
    message.extend([0; 8]);
    message.extend([AF_INET, 0, 0, 0]);
    message.extend(body);
    message
}

/// A value with its length and kind before it, and filled up to four bytes.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("a value is short");
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// The destination of an entry's first direction.
fn original(answer: &[u8]) -> io::Result<SocketAddr> {
    let broken = || io::Error::from(io::ErrorKind::InvalidData);
    let kind = answer.get(4..6).and_then(|bytes| bytes.try_into().ok()).map(u16::from_ne_bytes).ok_or_else(broken)?;
    let body = answer.get(HEAD..).ok_or_else(broken)?;
    if kind == NLMSG_ERROR {
        let code = body.get(..4).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes);
        return Err(io::Error::from_raw_os_error(-code));
    }
    let tuple = body.get(FAMILY_HEAD..).and_then(|entry| find(entry, TUPLE_ORIGINAL)).ok_or_else(broken)?;
    let address = find(tuple, TUPLE_ADDRESSES).and_then(|addresses| find(addresses, DESTINATION));
    let port = find(tuple, TUPLE_PROTOCOL).and_then(|protocol| find(protocol, DESTINATION_PORT));
    let address: [u8; 4] = address.and_then(|bytes| bytes.try_into().ok()).ok_or_else(broken)?;
    let port: [u8; 2] = port.and_then(|bytes| bytes.try_into().ok()).ok_or_else(broken)?;
    Ok((Ipv4Addr::from(address), u16::from_be_bytes(port)).into())
}

/// The value of a kind among attributes.
fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(attributes.get(..2)?.try_into().ok()?));
        let kind = u16::from_ne_bytes(attributes.get(2..4)?.try_into().ok()?);
        let value = attributes.get(4..length)?;
        if kind & NLA_TYPE == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer of the kernel: 10.42.0.2 asked 10.42.1.5:9053.
    fn entry() -> Vec<u8> {
        let addresses = [attribute(SOURCE, &[10, 42, 0, 2]), attribute(DESTINATION, &[10, 42, 1, 5])].concat();
        let ports = [
            attribute(PROTOCOL_NUMBER, &[UDP]),
            attribute(SOURCE_PORT, &40_000_u16.to_be_bytes()),
            attribute(DESTINATION_PORT, &9053_u16.to_be_bytes()),
        ];
        let tuple = [
            attribute(TUPLE_ADDRESSES | NLA_F_NESTED, &addresses),
            attribute(TUPLE_PROTOCOL | NLA_F_NESTED, &ports.concat()),
        ];
        let status = attribute(3, &[0, 0, 1, 0x8a]);
        let body = [status, attribute(TUPLE_ORIGINAL | NLA_F_NESTED, &tuple.concat())].concat();
        [&[0; HEAD + FAMILY_HEAD][..], &body].concat()
    }

    #[test]
    fn an_entry_tells_whom_a_client_meant() {
        assert_eq!(original(&entry()).unwrap(), "10.42.1.5:9053".parse().unwrap());
    }

    #[test]
    fn what_is_cut_short_is_an_error() {
        let entry = entry();
        for length in 0..entry.len() {
            assert!(original(&entry[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn a_datagram_that_nobody_redirected_is_not_found() {
        // Without the privilege it is refused, with it there is no such entry.
        let tracking = Tracking::open().unwrap();
        let (client, own) = ("192.0.2.1:1".parse().unwrap(), "192.0.2.2:2".parse().unwrap());
        assert!(tracking.original_destination(client, own).is_err());
    }
}
