//! A read buffer beneath TLS. rustls reads only 4 KiB at a time, which would each be a system call.
//!
//! Unlike tokio's `BufReader`, it exists only while bytes keep coming, so it can be large and still
//! costs an idle connection nothing.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// The size of the buffer.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// A stream with such a buffer.
#[derive(Debug)]
pub struct ReadAhead<S> {
    stream: S,
    buffer: BytesMut,
    is_enabled: bool,
    /// Whether the last read of the stream got all that its caller asked for.
    expects_more: bool,
}

impl<S> ReadAhead<S> {
    /// Wraps a stream, which is not buffered until [`Self::enable`].
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            is_enabled: false,
            expects_more: false,
        }
    }

    pub(crate) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }

    pub fn get_mut(&mut self) -> &mut S {
        &mut self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffer.is_empty() {
            let stream = Pin::new(&mut this.stream);
            if !this.expects_more {
                ready!(stream.poll_read(cx, bytes))?;
                this.expects_more = this.is_enabled && bytes.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            this.buffer.reserve(READ_AHEAD_BYTES);
            let read = poll_read_buf(stream, cx, &mut this.buffer);
            if this.buffer.is_empty() {
                this.buffer = BytesMut::new();
                return read.map_ok(drop);
            }
            this.expects_more = this.buffer.len() >= bytes.remaining();
        }
        let count = this.buffer.len().min(bytes.remaining());
        bytes.put_slice(&this.buffer[..count]);
        this.buffer.advance(count);
        if this.buffer.is_empty() {
            this.buffer = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio_util::io::InspectReader;

    use super::*;

    #[tokio::test]
    async fn small_reads_of_a_stream_become_few_and_an_idle_connection_has_no_buffer() {
        for (is_enabled, reads_expected) in [(false, 64), (true, 3)] {
            let sent: Vec<u8> = (0..256_u32 << 10).map(|at| (at % 251) as u8).collect();
            let (mut near, far) = duplex(sent.len());
            near.write_all(&sent).await.unwrap();
            let mut reads = 0;
            let mut stream = ReadAhead::new(InspectReader::new(far, |_| reads += 1));
            if is_enabled {
                stream.enable();
            }
            let mut part = [0; 4 << 10];
            for expected in sent.chunks(part.len()) {
                stream.read_exact(&mut part).await.unwrap();
                assert_eq!(part, expected);
            }
            assert!(stream.read(&mut part).now_or_never().is_none());
            assert_eq!(stream.buffer.capacity(), 0);
            drop(stream);
            assert_eq!(reads, reads_expected);
        }
    }
}
