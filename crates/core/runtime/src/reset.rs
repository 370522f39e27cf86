//! Lets one end of an in-memory connection distinguish a reset from an orderly close.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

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
            peer: None,
        })
    }

    /// Wraps both ends of a connection. As with TCP, an end that was not closed for writing resets
    /// the other if it is dropped with unread bytes, or while `is_aborting` returns true.
    pub fn link(one: ByteStream, other: ByteStream, is_aborting: fn() -> bool) -> [ByteStream; 2] {
        let end = |stream, flag: &Self, peer: &Self| -> ByteStream {
            Box::pin(Resettable {
                stream,
                flag: flag.clone(),
                peer: Some(Peer {
                    flag: peer.clone(),
                    is_aborting,
                }),
            })
        };
        let first = Self::default();
        let second = Self::default();
        [end(one, &first, &second), end(other, &second, &first)]
    }
}

/// What an end needs to reset the other.
struct Peer {
    flag: ResetFlag,
    is_aborting: fn() -> bool,
}

struct Resettable {
    stream: ByteStream,
    flag: ResetFlag,
    /// The other end, until this one is closed for writing.
    peer: Option<Peer>,
}

impl Drop for Resettable {
    fn drop(&mut self) {
        let Some(peer) = &self.peer else { return };
        let mut cx = Context::from_waker(Waker::noop());
        let unread = self.stream.as_mut().poll_read(&mut cx, &mut [0]);
        if (peer.is_aborting)() || matches!(unread, Poll::Ready(Ok(1))) {
            peer.flag.set();
        }
    }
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
        self.peer = None;
        self.stream.as_mut().poll_close(cx)
    }
}
