//! Wraps a client's stream for the HTTP server. It reads slightly ahead, so that a broken
//! connection is noticed while a request is in progress.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use coracle_runtime::ByteStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http::exchange::Exchanges;

/// The size of the read-ahead buffer, in bytes.
const BUFFER_BYTES: usize = 8 << 10;
/// The most bytes that are copied to join the parts of a response into one write.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// Adapts the client's stream for hyper. Only one task uses the lock, so it never blocks.
pub(crate) struct ReadAhead(Arc<Mutex<Inner>>);

struct Inner {
    /// `None` once the stream has been given back.
    client: Option<ByteStream>,
    /// The read-ahead buffer, and its unconsumed part.
    bytes: Box<[u8]>,
    from: usize,
    to: usize,
    /// Whether the client has closed its write half.
    is_eof: bool,
    exchanges: Arc<Exchanges>,
}

impl ReadAhead {
    pub(crate) fn new(client: ByteStream, exchanges: &Arc<Exchanges>) -> Self {
        let bytes = vec![0; BUFFER_BYTES].into_boxed_slice();
        Self(Arc::new(Mutex::new(Inner {
            client: Some(client),
            bytes,
            from: 0,
            to: 0,
            is_eof: false,
            exchanges: Arc::clone(exchanges),
        })))
    }

    /// Completes when the connection breaks. A half-close is left to [`Exchanges::left`], because
    /// the client may still be waiting for its response.
    ///
    /// Poll this on every wake-up of its task, before the reader: a stream wakes only its last
    /// poller.
    pub(crate) fn broken(&self) -> impl Future<Output = ()> + Send + Unpin + use<> {
        let inner = Arc::clone(&self.0);
        std::future::poll_fn(move |cx| {
            let mut inner = inner.lock();
            while !inner.is_eof && inner.to < inner.bytes.len() {
                if ready!(inner.poll_fill(cx)).is_err() {
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        })
    }

    /// Returns the client's stream, along with any bytes that were read from it but not consumed.
    pub(crate) fn take_stream(&self) -> Option<(ByteStream, Vec<u8>)> {
        let mut inner = self.0.lock();
        let rest = inner.bytes[inner.from..inner.to].to_vec();
        Some((inner.client.take()?, rest))
    }

    fn with_client<T>(
        &self,
        poll: impl FnOnce(Pin<&mut (dyn coracle_runtime::Duplex + 'static)>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.0.lock().client {
            Some(client) => poll(client.as_mut()),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl Inner {
    /// Fills the free part of the buffer.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(client) = &mut self.client else {
            return Poll::Pending;
        };
        let read = ready!(client.as_mut().poll_read(cx, &mut self.bytes[self.to..]))?;
        self.to += read;
        self.is_eof = read == 0;
        if self.is_eof {
            self.exchanges.half_close();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.from == inner.to && !inner.is_eof {
            inner.from = 0;
            inner.to = 0;
            ready!(inner.poll_fill(cx))?;
        }
        let count = buffer.remaining().min(inner.to - inner.from);
        buffer.put_slice(&inner.bytes[inner.from..inner.from + count]);
        inner.from += count;
        if inner.from == inner.to {
            inner.from = 0;
            inner.to = 0;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with_client(|client| client.poll_write(cx, bytes))
    }

    /// The client's stream takes one slice at a time, and each write is a system call.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [first, rest @ ..] = slices
            && (rest.is_empty() || first.len() >= JOINED_BYTES_MAX)
        {
            return self.poll_write(cx, first);
        }
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        let mut joined = Vec::with_capacity(total.min(JOINED_BYTES_MAX));
        for slice in slices {
            let room = JOINED_BYTES_MAX - joined.len();
            joined.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        self.poll_write(cx, &joined)
    }

    /// Otherwise hyper copies each response into a buffer that is charged to nobody, and that
    /// never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_client(|client| client.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_client(|client| client.poll_close(cx))
    }
}
