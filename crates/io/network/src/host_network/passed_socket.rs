//! Lets a privileged helper bind a port for this process.
//!
//! The helper's input and output go through Docker Engine, so they cannot carry a file descriptor.
//! But both processes are in one network namespace, and so share its abstract Unix sockets. This
//! process listens on one, and the helper sends the bound socket there.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, sockopt,
};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::dialer::Protocol;

/// How many connections of other users are skipped in search of the helper's.
const STRANGERS_MAX: usize = 128;

/// Where this process receives one socket.
#[derive(Debug)]
pub(super) struct Receiver {
    listener: UnixListener,
    pub(super) name: String,
}

impl Receiver {
    pub(super) fn open(port: u16) -> io::Result<Self> {
        let name = format!("coracle-port-{}-{port}", std::process::id());
        let listener = UnixListener::bind_addr(&UnixAddress::from_abstract_name(&name)?)?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, name })
    }

    /// Returns the socket that the helper has sent. It does not wait.
    pub(super) fn take(self) -> io::Result<OwnedFd> {
        for stream in self.listener.incoming().take(STRANGERS_MAX) {
            let stream = stream?;
            // Any user can connect, and could send a socket of another network namespace.
            if !sockopt::socket_peercred(&stream)?.uid.is_root() {
                continue;
            }
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            recvmsg(
                &stream,
                &mut [IoSliceMut::new(&mut [0])],
                &mut control,
                flags,
            )?;
            if let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = control.drain().next()
                && let Some(socket) = sockets.next()
            {
                return Ok(socket);
            }
        }
        Err(io::Error::other("the helper's socket has not arrived"))
    }
}

/// Binds a nonblocking socket with the options that tokio gives its own.
pub(super) async fn bind(address: SocketAddr, protocol: Protocol) -> io::Result<OwnedFd> {
    Ok(match protocol {
        Protocol::Tcp => tokio::net::TcpListener::bind(address)
            .await?
            .into_std()?
            .into(),
        Protocol::Udp => tokio::net::UdpSocket::bind(address)
            .await?
            .into_std()?
            .into(),
    })
}

/// Sends a socket to the [`Receiver`] with this name. It does not wait.
pub(super) fn send(socket: &OwnedFd, receiver: &str) -> io::Result<()> {
    let stream = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    stream.set_nonblocking(true)?;
    stream.connect(&SockAddr::unix(format!("\0{receiver}"))?)?;
    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&sockets));
    // A descriptor needs at least one byte to travel with.
    sendmsg(
        &stream,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}
