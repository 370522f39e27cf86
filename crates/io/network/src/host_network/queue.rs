//! Netfilter's packet queue. The kernel holds the SYN of each redirected connection until it gets a
//! verdict.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;

use super::netlink::{self, AF_INET, MESSAGE_MAX, NLM_F_ACK, attribute, find, request};

/// The number of the queue.
pub(super) const NUMBER: u16 = 25_455;
/// The mark that sends a packet to the queue, and the marks of a refused and a forwarded one.
pub(super) const QUEUED: u32 = 0x636f_0201;
pub(super) const REFUSED: u32 = 0x636f_0202;
pub(super) const FORWARDED: u32 = 0x636f_0203;

// The constants come from Linux's `nfnetlink_queue.h`.
const MESSAGE_VERDICT: u16 = 0x301;
const MESSAGE_CONFIG: u16 = 0x302;
const CONFIG_COMMAND: u16 = 1;
const CONFIG_PARAMETERS: u16 = 2;
const CONFIG_MASK: u16 = 4;
const CONFIG_FLAGS: u16 = 5;
const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;
const FAIL_OPEN: u32 = 1;
const PACKET_HEAD: u16 = 1;
const VERDICT_HEAD: u16 = 2;
const MARK: u16 = 3;
const PAYLOAD: u16 = 10;
/// Enough for the longest IPv4 header, both TCP ports and the sequence number.
const COPIED_BYTES: u8 = 68;

/// A SYN that the kernel holds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Syn {
    pub(super) id: u32,
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    pub(super) sequence: u32,
}

impl Syn {
    /// Reads the beginning of a TCP segment in IPv4.
    fn parse(id: u32, packet: &[u8]) -> Option<Self> {
        let segment = packet.get(usize::from(packet.first()? & 0xf) * 4..)?;
        let end = |address: usize, port: usize| {
            let address = Ipv4Addr::from(*packet.get(address..)?.first_chunk::<4>()?);
            let port = u16::from_be_bytes(*segment.get(port..)?.first_chunk()?);
            Some(SocketAddrV4::new(address, port))
        };
        Some(Self {
            id,
            from: end(12, 0)?,
            to: end(16, 2)?,
            sequence: u32::from_be_bytes(*segment.get(4..)?.first_chunk()?),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    /// Redirect the connection to this process.
    Accept,
    /// Let the kernel carry the connection.
    Forward(Route),
    Refuse,
    Drop,
}

/// Where the kernel sends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) endpoint: SocketAddrV4,
    /// The address that the endpoint sees instead of the client's.
    pub(super) source: Option<Ipv4Addr>,
}

/// The reader of the queue. Packets pass unchecked while the queue is full or has no reader.
#[derive(Debug)]
pub(super) struct Queue(UdpSocket);

impl Queue {
    pub(super) fn bind() -> io::Result<Self> {
        let config = [
            attribute(CONFIG_COMMAND, &[BIND, 0, 0, AF_INET]),
            attribute(CONFIG_PARAMETERS, &[0, 0, 0, COPIED_BYTES, COPY_PACKET]),
            attribute(CONFIG_MASK, &FAIL_OPEN.to_be_bytes()),
            attribute(CONFIG_FLAGS, &FAIL_OPEN.to_be_bytes()),
        ];
        let socket = netlink::open()?;
        netlink::round_trip(
            &socket,
            &request(MESSAGE_CONFIG, NLM_F_ACK, NUMBER, &config),
        )?;
        socket.set_nonblocking(true)?;
        // Despite its name, tokio's `UdpSocket` works with any datagram socket.
        UdpSocket::from_std(socket.into()).map(Self)
    }

    pub(super) async fn next(&self) -> io::Result<Syn> {
        let mut buffer = vec![0; MESSAGE_MAX];
        loop {
            let length = match self.0.recv(&mut buffer).await {
                // The socket buffer overflowed, and some packets passed unchecked.
                Err(error) if error.raw_os_error() == Some(nix::libc::ENOBUFS) => continue,
                read => read?,
            };
            // Changing the table flushes the queue, so the kernel may report an error for a late
            // verdict.
            let Ok(packet) = netlink::attributes(&buffer[..length]) else {
                continue;
            };
            let Some(id) = find(packet, PACKET_HEAD).and_then(<[u8]>::first_chunk) else {
                continue;
            };
            let id = u32::from_be_bytes(*id);
            match find(packet, PAYLOAD).and_then(|payload| Syn::parse(id, payload)) {
                Some(syn) => return Ok(syn),
                None => self.decide(id, Verdict::Drop).await?,
            }
        }
    }

    pub(super) async fn decide(&self, id: u32, verdict: Verdict) -> io::Result<()> {
        // A refused SYN is accepted too, but with a mark that redirects it to a closed port.
        let head = [u32::from(verdict != Verdict::Drop), id]
            .map(u32::to_be_bytes)
            .concat();
        let mark = match verdict {
            Verdict::Refuse => REFUSED,
            Verdict::Forward(_) => FORWARDED,
            Verdict::Accept | Verdict::Drop => 0,
        };
        let attributes = [
            attribute(VERDICT_HEAD, &head),
            attribute(MARK, &mark.to_be_bytes()),
        ];
        self.0
            .send(&request(MESSAGE_VERDICT, 0, NUMBER, &attributes))
            .await
            .map(drop)
    }
}
