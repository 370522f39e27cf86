//! The open sockets of a core module, and the WASI 0.1 calls on them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::task::{Context, Poll};

use wasmtime_wasi::p1::types::{
    Errno, Error, Eventtype, Fdflags, Fdstat, Filestat, Filetype, Iovec, Rights, Sdflags,
};
use wiggle::{GuestMemory, GuestPtr};

use crate::wasi::sockets::connection::{Reader, Writer};
use crate::wasi::sockets::{Accepting, BUFFER, Family, GuestNetwork, SocketFailure, TcpSocket};

/// A listener's descriptor is this number plus its port. The limit on an instance's handles keeps
/// file descriptors far below it.
const LISTENERS: u32 = 100_000;
/// The first descriptor of an accepted connection.
const CONNECTIONS: u32 = 200_000;
/// The maximum number of buffers in one read or write. This is Linux's `IOV_MAX`.
const BUFFERS_MAX: u32 = 1_024;

pub(super) fn is_socket(fd: u32) -> bool {
    fd > LISTENERS
}

pub(super) fn pointer<T>(address: i32) -> GuestPtr<T> {
    GuestPtr::new(address as u32)
}

/// A module's sockets, by descriptor. The pod's socket limit caps their number.
#[derive(Default)]
pub(crate) struct Descriptors(BTreeMap<u32, Socket>);

struct Socket {
    role: Role,
    flags: Fdflags,
    /// Holds the port and the pod's permit.
    _tcp: TcpSocket,
}

enum Role {
    Listener(Accepting),
    Connection(Reader, Writer),
}

fn errno_of(fault: SocketFailure) -> Errno {
    match fault {
        SocketFailure::InUse => Errno::Addrinuse,
        SocketFailure::TooMany => Errno::Mfile,
        SocketFailure::InvalidState | SocketFailure::BrokenPipe => Errno::Pipe,
        SocketFailure::Broken => Errno::Connreset,
        _ => Errno::Io,
    }
}

fn listen(net: &GuestNetwork, port: u16) -> Result<Socket, SocketFailure> {
    let mut tcp = TcpSocket::new(net, Family::V4)?;
    tcp.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    Ok(Socket {
        role: Role::Listener(tcp.listen()?),
        flags: Fdflags::empty(),
        _tcp: tcp,
    })
}

/// Waits for an operation, or fails with `EAGAIN` if the socket is non-blocking.
async fn attempt<T>(
    flags: Fdflags,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<Result<T, SocketFailure>>,
) -> Result<T, Errno> {
    poll_fn(|cx| match poll(cx) {
        Poll::Pending if flags.contains(Fdflags::NONBLOCK) => Poll::Ready(Err(Errno::Again)),
        polled => polled.map_err(errno_of),
    })
    .await
}

impl Descriptors {
    fn socket(&mut self, net: &GuestNetwork, fd: u32) -> Result<&mut Socket, Errno> {
        match self.0.entry(fd) {
            Entry::Occupied(open) => Ok(open.into_mut()),
            // A listener is opened on the first use of its descriptor.
            Entry::Vacant(free) => {
                let port = u16::try_from(fd.wrapping_sub(LISTENERS)).map_err(|_| Errno::Badf)?;
                Ok(free.insert(listen(net, port).map_err(errno_of)?))
            }
        }
    }

    /// Gives a connection the lowest free descriptor.
    fn insert(&mut self, connection: Socket) -> u32 {
        let taken = self
            .0
            .range(CONNECTIONS..)
            .zip(CONNECTIONS..)
            .take_while(|((fd, _), next)| *fd == next)
            .count();
        let fd = CONNECTIONS + taken as u32;
        self.0.insert(fd, connection);
        fd
    }

    /// Ready when a read or write would not block. A broken connection counts as ready, and the
    /// read or write then reports the error.
    pub(super) fn poll_ready(
        &mut self,
        net: &GuestNetwork,
        fd: u32,
        kind: Eventtype,
        cx: &mut Context<'_>,
    ) -> Poll<Errno> {
        let ready = match (self.socket(net, fd).map(|socket| &mut socket.role), kind) {
            (Err(errno), _) => return Poll::Ready(errno),
            (Ok(Role::Listener(queue)), Eventtype::FdRead) => queue.poll_arrived(cx),
            (Ok(Role::Listener(_)), _) => Poll::Pending,
            (Ok(Role::Connection(reader, _)), Eventtype::FdRead) => reader.poll_fill(cx),
            (Ok(Role::Connection(_, writer)), _) => writer.poll_idle(cx).map(drop),
        };
        ready.map(|()| Errno::Success)
    }
}

/// A guest's call on one socket. The methods take WASI's names and raw arguments, where `out` is
/// the address for the result.
pub(super) struct Call<'a> {
    pub(super) open: &'a mut Descriptors,
    pub(super) net: &'a GuestNetwork,
    pub(super) memory: GuestMemory<'a>,
    pub(super) fd: u32,
}

impl Call<'_> {
    fn socket(&mut self) -> Result<&mut Socket, Errno> {
        self.open.socket(self.net, self.fd)
    }

    fn connection(&mut self) -> Result<(&mut Reader, &mut Writer, Fdflags), Errno> {
        match self.socket()? {
            Socket {
                role: Role::Connection(reader, writer),
                flags,
                ..
            } => Ok((reader, writer, *flags)),
            _ => Err(Errno::Notconn),
        }
    }

    /// Reads a list of buffers from guest memory, skipping empty ones.
    fn buffers(&self, list: i32, count: i32) -> Result<Vec<Iovec>, Error> {
        if count as u32 > BUFFERS_MAX {
            return Err(Errno::Inval.into());
        }
        let list = pointer::<Iovec>(list).as_array(count as u32);
        let mut buffers = list
            .iter()
            .map(|at| self.memory.read(at?))
            .collect::<Result<Vec<_>, _>>()?;
        buffers.retain(|buffer| buffer.buf_len > 0);
        Ok(buffers)
    }

    pub(super) fn fd_close(&mut self) -> Result<(), Error> {
        self.open.0.remove(&self.fd).ok_or(Errno::Badf)?;
        Ok(())
    }

    pub(super) fn fd_fdstat_get(&mut self, out: i32) -> Result<(), Error> {
        let rights = Rights::FD_READ
            | Rights::FD_WRITE
            | Rights::FD_FDSTAT_SET_FLAGS
            | Rights::FD_FILESTAT_GET
            | Rights::POLL_FD_READWRITE
            | Rights::SOCK_ACCEPT
            | Rights::SOCK_SHUTDOWN;
        let fs_filetype = Filetype::SocketStream;
        let fs_flags = self.socket()?.flags;
        let stat = Fdstat {
            fs_filetype,
            fs_flags,
            fs_rights_base: rights,
            fs_rights_inheriting: rights,
        };
        Ok(self.memory.write(pointer(out), stat)?)
    }

    pub(super) fn fd_fdstat_set_flags(&mut self, flags: i32) -> Result<(), Error> {
        self.socket()?.flags = Fdflags::try_from(flags)?;
        Ok(())
    }

    pub(super) fn fd_filestat_get(&mut self, out: i32) -> Result<(), Error> {
        self.socket()?;
        let filetype = Filetype::SocketStream;
        let ino = self.fd.into();
        let stat = Filestat {
            dev: 0,
            ino,
            filetype,
            nlink: 1,
            size: 0,
            atim: 0,
            mtim: 0,
            ctim: 0,
        };
        Ok(self.memory.write(pointer(out), stat)?)
    }

    pub(super) async fn fd_read(&mut self, list: i32, count: i32, out: i32) -> Result<(), Error> {
        let buffers = self.buffers(list, count)?;
        let (reader, _, flags) = self.connection()?;
        let mut read = 0;
        // A short read is allowed, so only the first buffer is filled.
        if let Some(Iovec { buf, buf_len }) = buffers.into_iter().next() {
            let bytes = attempt(flags, |cx| reader.poll_take(cx, buf_len as usize)).await?;
            read = bytes.len() as u32;
            self.memory.copy_from_slice(&bytes, buf.as_array(read))?;
        }
        Ok(self.memory.write(pointer(out), read)?)
    }

    /// A blocking write sends all of the bytes, as C programs expect.
    pub(super) async fn fd_write(&mut self, list: i32, count: i32, out: i32) -> Result<(), Error> {
        self.connection()?;
        let mut written = 0_u32;
        'buffers: for Iovec { buf, buf_len } in self.buffers(list, count)? {
            for start in (0..buf_len).step_by(BUFFER) {
                let length = (buf_len - start).min(BUFFER as u32);
                let Some(sum) = written.checked_add(length) else {
                    break 'buffers;
                };
                let bytes = self.memory.to_vec(buf.add(start)?.as_array(length))?;
                let (_, writer, flags) = self.connection()?;
                let idle = attempt(flags, |cx| writer.poll_idle(cx)).await;
                match idle.and_then(|()| writer.write(bytes.into()).map_err(errno_of)) {
                    Ok(()) => written = sum,
                    Err(errno) if written == 0 => return Err(errno.into()),
                    // Report a short write. The guest sees the error, if it persists, on its next
                    // call.
                    Err(_) => break 'buffers,
                }
            }
        }
        Ok(self.memory.write(pointer(out), written)?)
    }

    pub(super) async fn sock_accept(&mut self, flags: i32, out: i32) -> Result<(), Error> {
        let flags = Fdflags::try_from(flags)?;
        let Socket {
            role: Role::Listener(queue),
            flags: own,
            ..
        } = self.socket()?
        else {
            return Err(Errno::Inval.into());
        };
        let mut tcp = attempt(*own, |cx| queue.poll_accept(cx)).await?;
        let role = Role::Connection(
            tcp.take_reader().map_err(errno_of)?,
            tcp.take_writer().map_err(errno_of)?,
        );
        let fd = self.open.insert(Socket {
            role,
            flags,
            _tcp: tcp,
        });
        Ok(self.memory.write(pointer(out), fd)?)
    }

    /// `MSG_PEEK` and `MSG_WAITALL` fail with `ENOTSUP`.
    pub(super) async fn sock_recv(
        &mut self,
        list: i32,
        count: i32,
        flags: i32,
        out: i32,
        out_flags: i32,
    ) -> Result<(), Error> {
        if flags != 0 {
            return Err(Errno::Notsup.into());
        }
        self.memory.write(pointer(out_flags), 0_u16)?;
        self.fd_read(list, count, out).await
    }

    /// WASI defines no flags for sending.
    pub(super) async fn sock_send(
        &mut self,
        list: i32,
        count: i32,
        _flags: i32,
        out: i32,
    ) -> Result<(), Error> {
        self.fd_write(list, count, out).await
    }

    pub(super) fn sock_shutdown(&mut self, how: i32) -> Result<(), Error> {
        let how = Sdflags::try_from(how)?;
        let (reader, writer, _) = self.connection()?;
        if how.contains(Sdflags::RD) {
            reader.shut();
        }
        if how.contains(Sdflags::WR) {
            writer.shut();
        }
        Ok(())
    }
}
