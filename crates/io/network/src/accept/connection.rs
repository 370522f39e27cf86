//! An accepted socket that records when the server last sent something.
//!
//! Received bytes do not count, because a client can keep a half-sent request alive with one byte
//! at a time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The bytes that the kernel takes beyond those in flight. Linux would take megabytes, and ask for
/// more only after a third of them. A slow client would seem to read nothing for half a minute.
#[cfg(target_os = "linux")]
const KERNEL_UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A client's TCP connection.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    last_sent: Arc<LastSent>,
}

/// The time of a connection's last write, or of its start.
#[derive(Debug)]
pub(super) struct LastSent {
    start: Instant,
    millis_after_start: AtomicU64,
}

impl LastSent {
    pub(super) fn at(&self) -> Instant {
        self.start + Duration::from_millis(self.millis_after_start.load(Ordering::Relaxed))
    }
}

impl Connection {
    pub(super) fn new(stream: TcpStream) -> Self {
        // The connection works without the option too.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(KERNEL_UNSENT_BYTES_MAX);
        let last_sent = LastSent {
            start: Instant::now(),
            millis_after_start: AtomicU64::new(0),
        };
        Self {
            stream,
            last_sent: Arc::new(last_sent),
        }
    }

    pub(super) fn last_sent(&self) -> Arc<LastSent> {
        Arc::clone(&self.last_sent)
    }

    /// The socket, for its options and addresses.
    pub fn socket(&self) -> &TcpStream {
        &self.stream
    }

    /// Re-registers the socket with the current tokio runtime.
    pub(crate) fn register_here(self) -> io::Result<Self> {
        Ok(Self {
            stream: TcpStream::from_std(self.stream.into_std()?)?,
            last_sent: self.last_sent,
        })
    }

    fn record(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(1..))) {
            let millis = self.last_sent.start.elapsed().as_millis() as u64;
            self.last_sent
                .millis_after_start
                .store(millis, Ordering::Relaxed);
        }
        written
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
