//! Sockets of guests on the virtual network: the common core of all versions of `wasi:sockets`.
//!
//! A guest can listen on its pod's address, on loopback, or on both. It connects directly within
//! its pod, and otherwise through the host's dialer, which handles Services and policies. Socket
//! buffers count as the container's memory. A guest whose own sockets exceed the memory limit is
//! terminated, whereas incoming traffic beyond the limit is refused or dropped.

pub(crate) mod connection;
mod lookup;
mod tcp;
mod udp;
pub(crate) mod wasi1;
mod wasi2;
mod wasi3;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use coracle_api::Uid;
use coracle_runtime::{OpenError, OpenErrorKind, RuntimeHost};
use wasmtime::component::{HasData, Resource, ResourceTable};

use crate::cpu::placement::Spawner;
use crate::memory::{MemoryAccount, MemoryExceeded};
use crate::network::pipe::Capacity;
use crate::network::{Network, PodNetwork};
use crate::wasi::platform::Platform;

pub(crate) use self::lookup::{Lookup, LookupFailure};
pub(crate) use self::tcp::{Accepting, TcpSocket};
pub(crate) use self::udp::{Inbox, Port, UdpSocket};
pub(crate) use self::wasi2::add_to_linker as add_wasi2_to_linker;
pub(crate) use self::wasi3::add_to_linker as add_wasi3_to_linker;

/// The number of bytes buffered in each direction of a connection before the writer blocks.
const BUFFER: usize = 32 << 10;
/// The pipe between the two ends of an accepted connection, in each direction.
const PIPE: Capacity = Capacity {
    base: BUFFER,
    max: 512 << 10,
};
/// The memory charged for a connection: its read and write buffers.
const CONNECTION_BYTES: usize = 2 * BUFFER;
/// The memory charged for an accepted connection, which also holds the buffers between the two
/// ends.
const ACCEPTED_BYTES: usize = 2 * CONNECTION_BYTES;

/// One guest instance's view of the network.
#[derive(Clone)]
pub(crate) struct GuestNetwork {
    pub(crate) network: Arc<Network>,
    pub(crate) io: Spawner,
    pub(crate) pod: Arc<PodNetwork>,
    pub(crate) memory: Arc<MemoryAccount>,
    pub(crate) platform: Arc<Platform>,
}

impl GuestNetwork {
    pub(crate) fn host(&self) -> &Arc<dyn RuntimeHost> {
        &self.platform.host
    }

    /// The pod's UID.
    pub(crate) fn uid(&self) -> &Uid {
        &self.platform.container.pod
    }

    /// Whether a name or an address is that of the pod itself.
    pub(crate) fn is_own(&self, host: &str) -> bool {
        host == "localhost"
            || host
                .parse()
                .is_ok_and(|address| self.pod.side(address).is_some())
    }
}

impl fmt::Debug for GuestNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuestNetwork")
            .field("uid", self.uid())
            .field("pod", &self.pod)
            .finish_non_exhaustive()
    }
}

/// The data of a store whose guest has sockets on its pod's network.
pub(crate) trait SocketsView: Send + 'static {
    fn pod_sockets(&mut self) -> Sockets<'_>;
}

/// The sockets of a guest.
pub(crate) struct Sockets<'a> {
    pub(crate) net: &'a GuestNetwork,
    pub(crate) table: &'a mut ResourceTable,
}

/// Tells the linker which state the socket functions get.
pub(crate) struct HasSockets;

impl HasData for HasSockets {
    type Data<'a> = Sockets<'a>;
}

/// A socket's address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    fn has(self, address: IpAddr) -> bool {
        address.is_ipv6() == (self == Self::V6)
    }

    /// Whether a socket of this family may bind or connect to an address. WASI allows only unicast
    /// addresses, and no IPv4-mapped IPv6 addresses.
    fn admits(self, address: IpAddr) -> bool {
        self.has(address)
            && address.to_canonical() == address
            && !address.is_multicast()
            && address != Ipv4Addr::BROADCAST
    }

    /// Converts an address to the form that a socket of this family reports.
    fn show(self, address: SocketAddr) -> SocketAddr {
        match (self, address.ip()) {
            (Self::V6, IpAddr::V4(ip)) => {
                SocketAddr::new(ip.to_ipv6_mapped().into(), address.port())
            }
            _ => address,
        }
    }
}

/// Why a socket operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SocketFailure {
    #[error("invalid argument")]
    InvalidArgument,
    #[error("invalid state")]
    InvalidState,
    #[error("the pod has reached its socket limit")]
    TooMany,
    #[error("the address is not the pod's")]
    NotBindable,
    #[error("address already in use")]
    InUse,
    #[error("no route to host")]
    Unreachable,
    #[error("connection refused")]
    Refused,
    #[error("the pod does not allow this host")]
    Denied,
    #[error("the connection is broken")]
    Broken,
    /// A write after the peer has closed the connection.
    #[error("broken pipe")]
    BrokenPipe,
    #[error("timed out")]
    Timeout,
    #[error("the datagram is too large")]
    TooLarge,
    /// A memory limit was exceeded, which terminates the guest.
    #[error(transparent)]
    Exceeded(#[from] MemoryExceeded),
}

impl From<&OpenError> for SocketFailure {
    fn from(error: &OpenError) -> Self {
        match error.kind {
            OpenErrorKind::TimedOut => Self::Timeout,
            OpenErrorKind::Unreachable => Self::Unreachable,
            OpenErrorKind::TooManyOpenFiles => Self::TooMany,
            OpenErrorKind::Refused
            | OpenErrorKind::NoSuchHost
            | OpenErrorKind::ResolverFailed
            | OpenErrorKind::Other => Self::Refused,
        }
    }
}

/// Whether an address is a valid destination to connect or send to.
fn is_remote(address: SocketAddr) -> bool {
    let is_one = match address.ip().to_canonical() {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
    };
    is_one && address.port() != 0
}

/// Casts a handle from the bindings' resource type to this crate's type.
fn own<Theirs, Ours>(handle: &Resource<Theirs>) -> Resource<Ours>
where
    Theirs: 'static,
    Ours: 'static,
{
    Resource::new_borrow(handle.rep())
}
