//! A bounded byte queue between a client and a guest.
//!
//! The guest's end is a WASI stream, and the client's end is a stream of the `Runtime` port. A
//! writer waits while the queue is full.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use wasmtime_wasi::cli::{IsTerminal, StdinStream, StdoutStream};
use wasmtime_wasi::p2::{InputStream, OutputStream, Pollable, StreamError, StreamResult};

/// The capacity of a queue, in bytes.
const CAPACITY: usize = 64 << 10;
/// The maximum number of stored wakers, since a guest may poll one stream many times.
const WAITERS_MAX: usize = 64;

/// A handle to a byte queue. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flow(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    bytes: VecDeque<u8>,
    /// The writer has closed the queue.
    writer_closed: bool,
    /// The reader is gone.
    reader_closed: bool,
    waiting: Vec<Waker>,
}

impl State {
    fn wait(&mut self, waker: &Waker) {
        if self.waiting.iter().any(|known| known.will_wake(waker)) {
            return;
        }
        if self.waiting.len() >= WAITERS_MAX {
            // Evict the oldest waker. After this spurious wake-up, its task polls and registers
            // again.
            self.waiting.remove(0).wake();
        }
        self.waiting.push(waker.clone());
    }

    fn changed(&mut self) {
        self.waiting.drain(..).for_each(Waker::wake);
    }

    fn free_capacity(&self) -> usize {
        CAPACITY.saturating_sub(self.bytes.len())
    }

    fn take(&mut self, count: usize) -> Bytes {
        let taken = self.bytes.drain(..count.min(self.bytes.len())).collect();
        self.changed();
        taken
    }
}

impl Flow {
    /// Closes the queue for writing.
    pub(crate) fn end(&self) {
        let mut state = self.0.lock();
        state.writer_closed = true;
        state.changed();
    }

    fn leave(&self) {
        let mut state = self.0.lock();
        state.reader_closed = true;
        state.bytes.clear();
        state.changed();
    }

    /// Returns how many bytes can be written now, or `None` if the queue is closed.
    pub(crate) fn free_capacity(&self) -> Option<usize> {
        let state = self.0.lock();
        (!state.reader_closed && !state.writer_closed).then(|| state.free_capacity())
    }

    /// Writes without checking for room, which is the caller's responsibility.
    pub(crate) fn put(&self, bytes: &[u8]) {
        let mut state = self.0.lock();
        if !state.reader_closed && !state.writer_closed {
            state.bytes.extend(bytes);
            state.changed();
        }
    }

    /// Waits until there is room or the reader is gone.
    pub(crate) async fn writable(&self) {
        std::future::poll_fn(|context| {
            let mut state = self.0.lock();
            if state.reader_closed || state.writer_closed || state.free_capacity() > 0 {
                return Poll::Ready(());
            }
            state.wait(context.waker());
            Poll::Pending
        })
        .await;
    }

    /// Returns whether `bytes` fit or the queue is closed. If not, registers the waker.
    pub(crate) fn poll_capacity(&self, context: &Context<'_>, bytes: usize) -> bool {
        let mut state = self.0.lock();
        let is_ready = state.reader_closed || state.writer_closed || state.free_capacity() >= bytes;
        if !is_ready {
            state.wait(context.waker());
        }
        is_ready
    }

    /// Drains the queue.
    #[cfg(test)]
    pub(crate) fn taken(&self) -> Vec<u8> {
        self.0.lock().take(usize::MAX).to_vec()
    }

    fn poll_take(&self, context: &Context<'_>, count: usize) -> Poll<Bytes> {
        let mut state = self.0.lock();
        if state.bytes.is_empty() && !state.writer_closed {
            state.wait(context.waker());
            return Poll::Pending;
        }
        Poll::Ready(state.take(count))
    }

    fn poll_put(&self, context: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.reader_closed || state.writer_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let count = state.free_capacity().min(bytes.len());
        if count == 0 && !bytes.is_empty() {
            state.wait(context.waker());
            return Poll::Pending;
        }
        state.bytes.extend(&bytes[..count]);
        state.changed();
        Poll::Ready(Ok(count))
    }
}

/// The client's end of a guest's output.
#[derive(Debug)]
pub(crate) struct FromGuest(pub(crate) Flow);

impl futures_io::AsyncRead for FromGuest {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_take(context, buffer.len()).map(|bytes| {
            buffer[..bytes.len()].copy_from_slice(&bytes);
            Ok(bytes.len())
        })
    }
}

impl Drop for FromGuest {
    fn drop(&mut self) {
        self.0.leave();
    }
}

/// The client's end of a guest's input.
#[derive(Debug)]
pub(crate) struct ToGuest(pub(crate) Flow);

impl futures_io::AsyncWrite for ToGuest {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_put(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.end();
        Poll::Ready(Ok(()))
    }
}

impl Drop for ToGuest {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// One attached client's end of a guest's input. The input stays open for the next client.
#[derive(Debug)]
pub(crate) struct Attached(pub(crate) Flow);

impl futures_io::AsyncWrite for Attached {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_put(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A guest's standard input.
#[derive(Clone, Debug)]
pub(crate) struct GuestIn {
    pub(crate) flow: Flow,
    /// Whether the guest sees this stream as a terminal.
    pub(crate) terminal: bool,
}

impl IsTerminal for GuestIn {
    fn is_terminal(&self) -> bool {
        self.terminal
    }
}

impl StdinStream for GuestIn {
    fn async_stream(&self) -> Box<dyn AsyncRead + Send + Sync> {
        Box::new(self.clone())
    }

    fn p2_stream(&self) -> Box<dyn InputStream> {
        Box::new(self.clone())
    }
}

impl InputStream for GuestIn {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        let mut state = self.flow.0.lock();
        if state.bytes.is_empty() && state.writer_closed {
            return Err(StreamError::Closed);
        }
        Ok(state.take(size))
    }
}

impl Pollable for GuestIn {
    fn ready<'life, 'future>(&'life mut self) -> Pin<Box<dyn Future<Output = ()> + Send + 'future>>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(std::future::poll_fn(|context| {
            let mut state = self.flow.0.lock();
            if !state.bytes.is_empty() || state.writer_closed {
                return Poll::Ready(());
            }
            state.wait(context.waker());
            Poll::Pending
        }))
    }
}

impl AsyncRead for GuestIn {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.flow
            .poll_take(context, buffer.remaining())
            .map(|bytes| {
                buffer.put_slice(&bytes);
                Ok(())
            })
    }
}

/// One of a guest's outputs.
#[derive(Clone, Debug)]
pub(crate) struct GuestOut {
    pub(crate) flow: Flow,
    /// Whether the guest sees this stream as a terminal, in which case LF is converted to CRLF.
    pub(crate) terminal: bool,
}

impl GuestOut {
    pub(crate) fn put(&self, bytes: &[u8]) {
        if self.terminal {
            self.flow.put(&to_crlf(bytes));
        } else {
            self.flow.put(bytes);
        }
    }
}

/// Adds carriage returns to a program's output, as a terminal does.
pub(crate) fn to_crlf(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + bytes.len() / 8);
    for byte in bytes {
        if *byte == b'\n' {
            out.push(b'\r');
        }
        out.push(*byte);
    }
    out
}

impl IsTerminal for GuestOut {
    fn is_terminal(&self) -> bool {
        self.terminal
    }
}

impl StdoutStream for GuestOut {
    fn async_stream(&self) -> Box<dyn AsyncWrite + Send + Sync> {
        Box::new(self.clone())
    }

    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }
}

impl OutputStream for GuestOut {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.put(&bytes);
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        self.flow.free_capacity().ok_or(StreamError::Closed)
    }
}

impl Pollable for GuestOut {
    fn ready<'life, 'future>(&'life mut self) -> Pin<Box<dyn Future<Output = ()> + Send + 'future>>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(self.flow.writable())
    }
}

impl AsyncWrite for GuestOut {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.terminal {
            return self.flow.poll_put(context, bytes);
        }
        // Each byte may be a newline, which takes two bytes as CRLF.
        if !self.flow.poll_capacity(context, 2) {
            return Poll::Pending;
        }
        let Some(free_capacity) = self.flow.free_capacity() else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let count = bytes.len().min((free_capacity / 2).max(1));
        self.put(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::compat::{FuturesAsyncReadCompatExt as _, FuturesAsyncWriteCompatExt as _};

    use super::*;

    #[tokio::test]
    async fn what_a_guest_writes_arrives_in_order_however_slowly_it_is_read() {
        let flow = Flow::default();
        let mut out = GuestOut {
            flow: flow.clone(),
            terminal: false,
        };
        let mut client = FromGuest(flow.clone()).compat();
        let sent: Vec<u8> = (0..3 * CAPACITY).map(|number| number as u8).collect();
        let expected = sent.clone();
        let writer = tokio::spawn(async move {
            out.write_all(&sent).await.unwrap();
            out.flow.end();
        });
        let mut read = Vec::new();
        client.read_to_end(&mut read).await.unwrap();
        writer.await.unwrap();
        assert!(read == expected);
    }

    #[tokio::test]
    async fn a_guest_reads_what_a_client_wrote_and_then_the_end() {
        let flow = Flow::default();
        let mut client = ToGuest(flow.clone()).compat_write();
        client.write_all(b"hello").await.unwrap();
        drop(client);
        let mut read = String::new();
        GuestIn {
            flow,
            terminal: false,
        }
        .read_to_string(&mut read)
        .await
        .unwrap();
        assert_eq!(read, "hello");
    }

    #[test]
    fn a_guest_whose_client_is_gone_finds_its_output_closed() {
        let flow = Flow::default();
        drop(FromGuest(flow.clone()));
        assert!(matches!(
            GuestOut {
                flow,
                terminal: false
            }
            .check_write(),
            Err(StreamError::Closed)
        ));
    }

    #[test]
    fn terminal_lines_end_with_crlf() {
        assert_eq!(to_crlf(b"a\nb"), b"a\r\nb");
    }
}
