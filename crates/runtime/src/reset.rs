//! Lets the accepting end of an in-memory connection tell a reset from a close.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures_io::{AsyncRead, AsyncWrite};

use crate::ByteStream;

/// Says whether a connection was reset. Clones share the flag.
///
/// A client can only drop its stream, which the server reads as EOF. A server would then take half
/// a request for a whole one, so the client sets this flag first.
#[derive(Clone, Debug, Default)]
pub struct ResetFlag(Arc<AtomicBool>);

impl ResetFlag {
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Wraps the server's end, so that it reads an error instead of EOF once the flag is set.
    pub fn apply_to(self, server: ByteStream) -> ByteStream {
        Box::pin(Resettable {
            stream: server,
            flag: self,
        })
    }
}

struct Resettable {
    stream: ByteStream,
    flag: ResetFlag,
}

impl AsyncRead for Resettable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.stream.as_mut().poll_read(cx, buffer))?;
        let is_eof = count == 0 && !buffer.is_empty();
        if is_eof && self.flag.0.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(count))
    }
}

impl AsyncWrite for Resettable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_close(cx)
    }
}
