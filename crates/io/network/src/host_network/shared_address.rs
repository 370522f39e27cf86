//! The system calls for the cluster's shared address. The constants come from Linux's
//! `rtnetlink.h`, `if_addr.h` and `filter.h`, and the ARP packets from RFC 5227.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::TcpListener;

use super::netlink::{self, AF_INET, NLM_F_ACK, attribute};
use crate::exposure::{Assignment, SHARED_LABEL_SUFFIX};

const NETLINK_ROUTE: i32 = 0;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_CREATE: u16 = 0x400;
const IFA_LOCAL: u16 = 2;
const IFA_LABEL: u16 = 3;
const IFA_CACHEINFO: u16 = 6;
/// With this prefix length, the machine never chooses the address for its own connections.
const PREFIX: u8 = 32;

const ETH_P_ARP: u16 = 0x0806;
const BROADCAST: [u8; 6] = [0xff; 6];
/// The start of a request: Ethernet, IPv4, the lengths of their addresses, and the operation.
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
/// Where the sender's IP address is in an Ethernet frame with an ARP packet.
const SENDER: std::ops::Range<usize> = 28..32;
const PROBES: u32 = 3;

/// Adds the address, or renews it. The kernel removes it after this many seconds.
pub fn add(assignment: &Assignment, seconds: NonZeroU32) -> io::Result<()> {
    let seconds = seconds.get();
    // The preferred and the valid lifetime, and two timestamps that only the kernel sets.
    let times = [seconds, seconds, 0, 0].map(u32::to_ne_bytes);
    let times = attribute(IFA_CACHEINFO, times.as_flattened());
    change(
        assignment,
        RTM_NEWADDR,
        NLM_F_CREATE | NLM_F_REPLACE,
        &times,
    )
}

/// Removes the address if a member has added it. Without the privilege, this fails in any case.
pub fn remove(assignment: &Assignment) -> io::Result<()> {
    match change(assignment, RTM_DELADDR, 0, &[]) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
        result => result,
    }
}

fn change(assignment: &Assignment, kind: u16, flags: u16, more: &[u8]) -> io::Result<()> {
    let Assignment { address, interface } = assignment;
    // A label has at most 15 bytes.
    let label = format!("{interface:.12}{SHARED_LABEL_SUFFIX}\0");
    let mut body = vec![AF_INET, PREFIX, 0, 0];
    body.extend(nix::net::if_::if_nametoindex(interface.as_str())?.to_ne_bytes());
    body.extend(attribute(IFA_LOCAL, &address.octets()));
    body.extend(attribute(IFA_LABEL, label.as_bytes()));
    body.extend(more);
    let request = netlink::message(kind, flags | NLM_F_ACK, &body);
    netlink::round_trip(&netlink::open_for(NETLINK_ROUTE)?, &request).map(drop)
}

/// Tells the network that this machine has the address. This blocks for some milliseconds.
pub fn announce(assignment: &Assignment) -> io::Result<()> {
    Arp::open(&assignment.interface)?.request(assignment.address, assignment.address)
}

/// Whether another machine answers for the address. This blocks for up to `wait`.
pub fn is_in_use(assignment: &Assignment, wait: Duration) -> io::Result<bool> {
    let arp = Arp::open(&assignment.interface)?;
    for _ in 0..PROBES {
        arp.request(Ipv4Addr::UNSPECIFIED, assignment.address)?;
        if arp.hears_from(assignment.address, wait / PROBES)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A socket for the ARP packets of one interface.
struct Arp {
    socket: Socket,
    hardware_address: [u8; 6],
}

impl Arp {
    fn open(interface: &str) -> io::Result<Self> {
        let link = nix::ifaddrs::getifaddrs()?
            .filter(|entry| entry.interface_name == interface)
            .find_map(|entry| entry.address?.as_link_addr().copied())
            .ok_or(io::ErrorKind::NotFound)?;
        let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        let hardware_address = link.addr().ok_or(io::ErrorKind::NotFound)?;
        Ok(Self {
            socket,
            hardware_address,
        })
    }

    fn request(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let mut frame = BROADCAST.to_vec();
        frame.extend(self.hardware_address);
        frame.extend(ETH_P_ARP.to_be_bytes());
        frame.extend(ARP_REQUEST);
        frame.extend(self.hardware_address);
        frame.extend(sender.octets());
        frame.extend([0; 6]);
        frame.extend(target.octets());
        self.socket.send(&frame).map(drop)
    }

    fn hears_from(&self, sender: Ipv4Addr, wait: Duration) -> io::Result<bool> {
        use io::ErrorKind::{Interrupted, WouldBlock};

        self.socket.set_read_timeout(Some(wait))?;
        let began = Instant::now();
        while began.elapsed() < wait {
            let mut frame = [0; SENDER.end];
            match (&self.socket).read(&mut frame) {
                Ok(length) if length == frame.len() && frame[SENDER] == sender.octets() => {
                    return Ok(true);
                }
                Err(error) if !matches!(error.kind(), Interrupted | WouldBlock) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(false)
    }
}

/// Whether this machine may still have to send something on a TCP connection to the address.
pub fn has_clients(address: Ipv4Addr) -> io::Result<bool> {
    // FIN-WAIT-2, TIME-WAIT, CLOSE and LISTEN.
    const FINISHED: [&str; 4] = ["05", "06", "07", "0A"];
    let own = format!("{:08X}:", u32::from_ne_bytes(address.octets()));
    let ipv4 = File::open("/proc/net/tcp")?;
    // A listener on `[::]` has its IPv4 clients in the second table.
    for table in std::iter::once(ipv4).chain(File::open("/proc/net/tcp6")) {
        for line in BufReader::new(table).lines() {
            if let [_, local, _, state, ..] = line?.split_whitespace().collect::<Vec<_>>()[..]
                && local.contains(&own)
                && !FINISHED.contains(&state)
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Makes a listener drop each SYN for the address. A closed port would refuse the client instead.
pub(crate) fn ignore_new_clients(listener: &TcpListener, address: Ipv4Addr) -> io::Result<()> {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_BYTE: u16 = 0x30;
    const SKIP_BY_EQUALITY: u16 = 0x15;
    const SKIP_BY_BITS: u16 = 0x45;
    const KEEP_BYTES: u16 = 0x06;
    const IP_DESTINATION: u32 = (-0x10_0000_i32 + 16).cast_unsigned();
    const TCP_FLAGS: u32 = 13;
    const SYN: u32 = 2;
    SockRef::from(listener).attach_filter(&[
        SockFilter::new(LOAD_WORD, 0, 0, IP_DESTINATION),
        SockFilter::new(SKIP_BY_EQUALITY, 0, 3, address.into()),
        SockFilter::new(LOAD_BYTE, 0, 0, TCP_FLAGS),
        SockFilter::new(SKIP_BY_BITS, 0, 1, SYN),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ])
}
