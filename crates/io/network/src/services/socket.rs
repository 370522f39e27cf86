//! A client socket that migrates to the tokio runtime that serves it. That runtime then receives
//! the socket's I/O events directly, so a request never wakes another runtime's thread.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Handle, Id};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt as _};

use crate::accept::Connection;

/// An accepted client socket.
#[derive(Debug)]
pub struct Socket {
    /// `None` if moving the socket to another runtime failed.
    stream: Option<Compat<Connection>>,
    home: Id,
}

impl Socket {
    /// Wraps an accepted connection. Call it on the async runtime that accepted it.
    pub fn new(stream: Connection) -> Self {
        Self {
            stream: Some(stream.compat()),
            home: Handle::current().id(),
        }
    }

    fn stream(&mut self) -> io::Result<Pin<&mut Compat<Connection>>> {
        self.stream
            .as_mut()
            .map(Pin::new)
            .ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Returns the stream, after moving it to the current runtime if necessary.
    fn registered_stream(&mut self) -> io::Result<Pin<&mut Compat<Connection>>> {
        let here = Handle::current().id();
        if self.home != here
            && let Some(stream) = self.stream.take()
        {
            self.stream = Some(stream.into_inner().register_here()?.compat());
            self.home = here;
        }
        self.stream()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.registered_stream()?.poll_read(cx, bytes)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_close(cx)
    }
}
