//! The pipe between a service and a client in this process.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use coracle_runtime::{ByteStream, Drained};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http::exchange::Exchanges;
use crate::memory::MemoryAccount;
use crate::network::pipe::{self, Capacity, PipeEnd};

/// Requests stay well below the 256 KiB that a client's Dialer can send again after [`Drained`].
const REQUESTS: Capacity = Capacity {
    base: 64 << 10,
    max: 128 << 10,
};
/// A larger pipe would make a slow client's pauses look like a stall.
const RESPONSES: Capacity = Capacity {
    base: 64 << 10,
    max: 256 << 10,
};

/// Creates a connected pair of streams: one for the client, and one for the service whose requests
/// `exchanges` tracks.
pub(crate) fn pair(
    exchanges: &Arc<Exchanges>,
    memory: &Arc<MemoryAccount>,
) -> (ByteStream, PipeEnd) {
    let [stream, ours] = pipe::pair(memory, REQUESTS, RESPONSES);
    (
        Box::pin(ClientEnd {
            stream,
            exchanges: Arc::clone(exchanges),
        }),
        ours,
    )
}

/// The client's end of a connection to a service.
struct ClientEnd {
    stream: PipeEnd,
    exchanges: Arc<Exchanges>,
}

impl Drop for ClientEnd {
    fn drop(&mut self) {
        self.exchanges.leave();
    }
}

impl futures_io::AsyncRead for ClientEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let capacity = bytes.len();
        let mut buffer = ReadBuf::new(bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
        match buffer.filled().len() {
            // Report `Drained` instead of EOF, so that the client knows that its request was never
            // seen.
            0 if capacity > 0 && self.exchanges.are_drained() => Poll::Ready(Err(Drained.into())),
            read => Poll::Ready(Ok(read)),
        }
    }
}

impl futures_io::AsyncWrite for ClientEnd {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(Pin::new(&mut self.stream).poll_write(cx, bytes)) {
            Err(_) if self.exchanges.are_drained() => Poll::Ready(Err(Drained.into())),
            written => Poll::Ready(written),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.exchanges.half_close();
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
