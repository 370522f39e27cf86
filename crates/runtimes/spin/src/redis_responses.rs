//! Charges a container for the responses on its Redis connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use coracle_runtime_wasm::Held;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream on which each command is followed by its response. It is charged for the largest
/// response until it closes, because the library's buffer stays that large.
pub(crate) struct ChargedResponses<S> {
    stream: S,
    held: Held,
    /// The bytes that have arrived since the last command.
    response_bytes: usize,
}

impl<S> ChargedResponses<S> {
    pub(crate) fn new(stream: S, held: Held) -> Self {
        Self {
            stream,
            held,
            response_bytes: 0,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ChargedResponses<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
        this.response_bytes += buffer.filled().len() - before;
        let charged = this.held.grow_to(this.response_bytes);
        // A read that fails must not have filled the buffer.
        let charged = charged.inspect_err(|_| buffer.set_filled(before));
        Poll::Ready(charged.map_err(io::Error::other))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ChargedResponses<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.response_bytes = 0;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime_wasm::ContainerMemory;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn only_a_response_that_exceeds_the_containers_memory_fails() {
        let held = ContainerMemory::detached(100).hold(0).unwrap();
        let server = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
        let mut stream = ChargedResponses::new(server, held);
        for _ in 0..2 {
            stream.write_all(b"GET").await.unwrap();
            stream.read_exact(&mut [0; 100]).await.unwrap();
        }
        let error = stream.read_u8().await.unwrap_err();
        assert_eq!(error.to_string(), "memory limit of 100 bytes exceeded");
    }
}
