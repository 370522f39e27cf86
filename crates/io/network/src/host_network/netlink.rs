//! Netlink messages, for netfilter and addresses. The constants come from Linux's `netlink.h` and
//! `nfnetlink.h`.

use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const NLM_F_REQUEST: u16 = 1;
pub(super) const NLM_F_ACK: u16 = 4;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 1 << 15;
const NLA_TYPE: u16 = (1 << 14) - 1;
pub(super) const AF_INET: u8 = 2;
/// The sizes of the netlink header and of the subsystem's header.
const HEAD: usize = 16;
const FAMILY_HEAD: usize = 4;
/// The size of the receive buffer. The kernel's messages are a few hundred bytes long.
pub(super) const MESSAGE_MAX: usize = 8192;
/// The kernel replies during the system call, so this timeout only keeps a thread from hanging
/// forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn open() -> io::Result<Socket> {
    open_for(NETLINK_NETFILTER)
}

pub(super) fn open_for(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::from(AF_NETLINK),
        Type::RAW,
        Some(Protocol::from(protocol)),
    )?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

/// Sends a request, and returns the attributes of its answer.
pub(super) fn round_trip(mut socket: &Socket, request: &[u8]) -> io::Result<Vec<u8>> {
    socket.write_all(request)?;
    let mut response = [0; MESSAGE_MAX];
    let length = socket.read(&mut response)?;
    attributes(&response[..length]).map(<[u8]>::to_vec)
}

/// Builds an IPv4 request. `resource` is a queue number, or 0.
pub(super) fn request(kind: u16, flags: u16, resource: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let head = [[AF_INET, 0], resource.to_be_bytes()].concat();
    message(kind, flags, &[head, attributes.concat()].concat())
}

/// Builds a request whose body begins with the header of its subsystem.
pub(super) fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let mut message = ((HEAD + body.len()) as u32).to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    // No sequence number is needed, because each reply is read before the next request.
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// The attributes of a message, or its error. An acknowledgement has neither.
pub(super) fn attributes(message: &[u8]) -> io::Result<&[u8]> {
    let (head, rest) = message
        .split_first_chunk::<HEAD>()
        .ok_or(io::ErrorKind::InvalidData)?;
    let (code, rest) = rest
        .split_first_chunk::<FAMILY_HEAD>()
        .ok_or(io::ErrorKind::InvalidData)?;
    match (
        u16::from_ne_bytes([head[4], head[5]]),
        i32::from_ne_bytes(*code),
    ) {
        (NLMSG_ERROR, 0) => Ok(&[]),
        (NLMSG_ERROR, code) => Err(io::Error::from_raw_os_error(-code)),
        _ => Ok(rest),
    }
}

pub(super) fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, &attributes.concat())
}

/// Encodes an attribute: its length, type and value, padded to a multiple of four bytes.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("a value is short");
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns the value of the first attribute of the given type.
pub(super) fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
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
