//! The two directions of a connection. Guests read and write without blocking, and poll for
//! readiness.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::task::JoinHandle;

use super::{BUFFER, PIPE, SocketFailure};
use crate::cpu::placement::Spawner;
use crate::cpu::slices;
use crate::memory::{Held, MemoryAccount};
use crate::wasi::clients::Client;

/// How long the peer may take for each buffer of the last bytes after the guest has closed the
/// connection.
const LINGER: Duration = Duration::from_secs(10);

/// The most that one read copies for a guest of WASI 0.1 or 0.2.
const READ_BYTES_MAX: usize = 128 << 10;
/// A read of this many bytes suggests that more have arrived. TLS yields one record at a time.
const BULK_BYTES_MIN: usize = 8 << 10;
/// The most that a guest of WASI 0.2 may write at once, after a write that filled its buffer.
const WRITE_BYTES_MAX: usize = 128 << 10;

thread_local! {
    /// Where bytes arrive before their number is known. A read needs initialized memory, and most
    /// polls find little or nothing.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Any stream of bytes.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// What a connection counts toward, until both its halves are gone and its last bytes are sent.
pub(super) struct Charge {
    pub(super) _memory: Held,
    /// `None` if the guest has opened the connection.
    pub(super) _client: Option<Client>,
}

/// The read half of a connection.
pub(crate) struct Reader {
    /// `None` once reading has finished.
    half: Option<ReadHalf<Box<dyn Stream>>>,
    /// The bytes that a readiness check has read ahead.
    ahead: Bytes,
    broken: bool,
    /// Whether the guest has accepted the connection, so that what it reads are requests.
    pub(super) is_accepted: bool,
    _charge: Arc<Charge>,
}

/// The write half of a connection.
pub(crate) struct Writer {
    state: Writing,
    /// Whether a write to a closed peer has already been reported as successful.
    has_lost_bytes: bool,
    /// Whether the last write was at least as large as the buffer.
    is_streaming: bool,
    /// The largest write that was ever permitted. A guest may spend a permit on several writes.
    permitted_max: usize,
    /// The number of bytes so far.
    written: usize,
    io: Spawner,
    memory: Arc<MemoryAccount>,
    charge: Arc<Charge>,
}

type Out = WriteHalf<Box<dyn Stream>>;

enum Writing {
    Idle(Out),
    /// A task is sending the rest of the guest's last write.
    Busy(JoinHandle<io::Result<Out>>),
    /// The write half has been shut down.
    Closed,
    Broken,
}

/// Splits a connection into its halves.
pub(super) fn split(
    stream: Box<dyn Stream>,
    charge: Charge,
    io: &Spawner,
    memory: &Arc<MemoryAccount>,
) -> (Reader, Writer) {
    let (from, to) = tokio::io::split(stream);
    let charge = Arc::new(charge);
    let reader = Reader {
        half: Some(from),
        ahead: Bytes::new(),
        broken: false,
        is_accepted: false,
        _charge: Arc::clone(&charge),
    };
    (
        reader,
        Writer {
            state: Writing::Idle(to),
            has_lost_bytes: false,
            is_streaming: false,
            permitted_max: BUFFER,
            written: 0,
            io: io.clone(),
            memory: Arc::clone(memory),
            charge,
        },
    )
}

impl Reader {
    /// Ready when there is data to read, or the stream has ended.
    pub(crate) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_fill_up_to(cx, BUFFER)
    }

    fn poll_fill_up_to(&mut self, cx: &mut Context<'_>, size: usize) -> Poll<()> {
        if !self.ahead.is_empty() {
            return Poll::Ready(());
        }
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.resize(scratch.len().max(size), 0);
            let count = ready!(self.poll_receive(cx, &mut scratch[..size]));
            self.ahead = Bytes::copy_from_slice(&scratch[..count]);
            Poll::Ready(())
        })
    }

    /// Reads from the stream itself. Returns 0 once it has ended or broken.
    fn poll_receive(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<usize> {
        let mut buffer = ReadBuf::new(bytes);
        while let Some(half) = &mut self.half {
            let before = buffer.filled().len();
            let read = match Pin::new(half).poll_read(cx, &mut buffer) {
                Poll::Ready(read) => read,
                Poll::Pending if before == 0 => return Poll::Pending,
                Poll::Pending => break,
            };
            let count = buffer.filled().len() - before;
            if read.is_err() || count == 0 {
                self.half = None;
                self.broken = read.is_err();
            }
            if count < BULK_BYTES_MIN || buffer.remaining() == 0 {
                break;
            }
        }
        let count = buffer.filled().len();
        if self.is_accepted && count > 0 {
            slices::begin_request();
        }
        Poll::Ready(count)
    }

    /// Takes at most `max` bytes. An empty result means EOF.
    pub(crate) fn poll_take(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Bytes, SocketFailure>> {
        // What exceeds the buffer goes to the guest at once, so it needs no charge.
        ready!(self.poll_fill_up_to(cx, max.clamp(BUFFER, READ_BYTES_MAX)));
        if self.ahead.is_empty() && self.broken {
            return Poll::Ready(Err(SocketFailure::Broken));
        }
        Poll::Ready(Ok(self.ahead.split_to(max.min(self.ahead.len()))))
    }

    /// Like [`Self::poll_take`], into the guest's memory.
    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<Result<usize, SocketFailure>> {
        if self.ahead.is_empty()
            && bytes.len() >= BUFFER
            && let count @ 1.. = ready!(self.poll_receive(cx, bytes))
        {
            return Poll::Ready(Ok(count));
        }
        let taken = ready!(self.poll_take(cx, bytes.len()))?;
        bytes[..taken.len()].copy_from_slice(&taken);
        Poll::Ready(Ok(taken.len()))
    }

    /// Shuts down the read half, discarding any buffered data.
    pub(crate) fn shut(&mut self) {
        self.half = None;
        self.ahead = Bytes::new();
        self.broken = false;
    }
}

impl Writer {
    /// Ready when a write is possible, or will never be again.
    pub(crate) fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SocketFailure>> {
        if let Writing::Busy(task) = &mut self.state {
            self.state = match ready!(Pin::new(task).poll(cx)) {
                Ok(Ok(half)) => Writing::Idle(half),
                Ok(Err(_)) | Err(_) => Writing::Broken,
            };
        }
        Poll::Ready(match self.state {
            Writing::Idle(_) => Ok(()),
            Writing::Closed => Err(SocketFailure::InvalidState),
            Writing::Busy(_) | Writing::Broken => Err(SocketFailure::BrokenPipe),
        })
    }

    /// Returns whether the previous write has finished.
    pub(crate) fn is_idle(&mut self) -> Result<bool, SocketFailure> {
        let idle = self.poll_idle(&mut Context::from_waker(Waker::noop()))?;
        Ok(idle.is_ready())
    }

    /// Returns how many bytes may be written now. 0 means that the previous write is still in
    /// progress.
    pub(crate) fn write_capacity(&mut self) -> Result<usize, SocketFailure> {
        if !self.is_idle()? {
            return Ok(0);
        }
        if self.is_streaming && self.memory.spare(WRITE_BYTES_MAX).is_some() {
            self.permitted_max = WRITE_BYTES_MAX;
            return Ok(WRITE_BYTES_MAX);
        }
        Ok(BUFFER)
    }

    /// Returns whether [`Self::write_capacity`] may have permitted a write of this size.
    pub(crate) fn is_permitted(&mut self, size: usize) -> Result<bool, SocketFailure> {
        Ok((self.is_idle()? && size <= self.permitted_max) || size == 0)
    }

    /// Writes all bytes: as many as possible now, and the rest in a task.
    pub(crate) fn write(&mut self, mut bytes: Bytes) -> Result<(), SocketFailure> {
        let mut half = match std::mem::replace(&mut self.state, Writing::Closed) {
            Writing::Idle(half) => half,
            other => {
                let fault = if matches!(other, Writing::Broken) {
                    SocketFailure::BrokenPipe
                } else {
                    SocketFailure::InvalidState
                };
                self.state = other;
                return Err(fault);
            }
        };
        let size = bytes.len();
        self.written = self.written.saturating_add(size);
        if size > 0 {
            self.is_streaming = size >= BUFFER;
        }
        let mut cx = Context::from_waker(Waker::noop());
        while bytes.has_remaining() {
            match Pin::new(&mut half).poll_write(&mut cx, &bytes) {
                Poll::Ready(Ok(count)) if count > 0 => bytes.advance(count),
                Poll::Ready(Err(error)) if is_first_loss(&mut self.has_lost_bytes, &error) => break,
                Poll::Ready(_) => {
                    self.state = Writing::Broken;
                    return Err(SocketFailure::BrokenPipe);
                }
                Poll::Pending => {
                    let excess = self.charge_excess(size)?;
                    self.finish_in_task(half, bytes, excess);
                    return Ok(());
                }
            }
        }
        self.flush(half);
        Ok(())
    }

    /// Charges the part of a waiting write that the connection's own charge does not cover.
    fn charge_excess(&self, size: usize) -> Result<Option<Box<dyn Send>>, SocketFailure> {
        if size <= BUFFER {
            return Ok(None);
        }
        Ok(Some(match self.memory.spare(size - BUFFER) {
            Some(spared) => Box::new(spared),
            // Others have taken the spare memory since the write was permitted.
            None => Box::new(self.memory.hold(size - BUFFER)?),
        }))
    }

    /// TLS keeps the bytes that its socket has no room for, and sends them only when it is flushed.
    fn flush(&mut self, mut half: Out) {
        let mut cx = Context::from_waker(Waker::noop());
        if Pin::new(&mut half).poll_flush(&mut cx).is_pending() {
            self.finish_in_task(half, Bytes::new(), None);
        } else {
            self.state = Writing::Idle(half);
        }
    }

    fn finish_in_task(&mut self, mut half: Out, rest: Bytes, excess: Option<Box<dyn Send>>) {
        let charge = Arc::clone(&self.charge);
        self.state = Writing::Busy(self.io.spawn(async move {
            let _charges = (charge, excess);
            half.write_all(&rest).await?;
            half.flush().await?;
            Ok(half)
        }));
    }

    /// Writes as many bytes as the stream accepts immediately.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize, SocketFailure>> {
        ready!(self.poll_idle(cx))?;
        let Writing::Idle(half) = &mut self.state else {
            return Poll::Ready(Err(SocketFailure::BrokenPipe));
        };
        match ready!(Pin::new(&mut *half).poll_write(cx, bytes)) {
            Ok(count) if count > 0 => {
                if let Writing::Idle(half) = std::mem::replace(&mut self.state, Writing::Closed) {
                    self.flush(half);
                }
                Poll::Ready(Ok(count))
            }
            Err(error) if is_first_loss(&mut self.has_lost_bytes, &error) => {
                Poll::Ready(Ok(bytes.len()))
            }
            _ => {
                self.state = Writing::Broken;
                Poll::Ready(Err(SocketFailure::BrokenPipe))
            }
        }
    }

    /// Shuts down the write half. The peer reads EOF after the bytes already written.
    pub(crate) fn shut(&mut self) {
        let state = std::mem::replace(&mut self.state, Writing::Closed);
        let charge = Arc::clone(&self.charge);
        match state {
            Writing::Idle(half) => _ = self.io.spawn(async move { end(half, charge).await }),
            Writing::Busy(task) => {
                // The last write goes on only when the peer has read half of a grown pipe.
                let ahead = self.written.min(PIPE.max / 2 + WRITE_BYTES_MAX);
                let linger = LINGER * (ahead / BUFFER).max(1) as u32;
                self.io.spawn(async move {
                    let abort = task.abort_handle();
                    match tokio::time::timeout(linger, task).await {
                        Ok(Ok(Ok(half))) => end(half, charge).await,
                        _ => abort.abort(),
                    }
                });
            }
            Writing::Closed | Writing::Broken => self.state = state,
        }
    }
}

/// Gives the last write time to drain, then closes the connection.
impl Drop for Writer {
    fn drop(&mut self) {
        if matches!(self.state, Writing::Busy(_)) {
            self.shut();
        }
    }
}

/// Returns whether a failed write should be reported as a success.
///
/// With real TCP, the first write to a closed peer succeeds, because only the reply reveals the
/// close, and programs rely on that. An OS error already comes after such a write, so it is always
/// reported.
fn is_first_loss(has_lost_bytes: &mut bool, error: &io::Error) -> bool {
    error.raw_os_error().is_none() && !std::mem::replace(has_lost_bytes, true)
}

async fn end(mut half: Out, _charge: Arc<Charge>) {
    let _ = tokio::time::timeout(LINGER, half.shutdown()).await;
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, BufWriter, duplex};
    use tokio::runtime::Handle;

    use super::*;
    use crate::memory::NodeMemory;
    use crate::network::pipe;

    fn connected(stream: impl Stream + 'static, node_bytes: u64) -> (Reader, Writer) {
        let node = Arc::new(NodeMemory::new(node_bytes));
        let memory = Arc::new(MemoryAccount::new(None, node));
        let charge = Charge {
            _memory: memory.hold(0).unwrap(),
            _client: None,
        };
        split(
            Box::new(stream),
            charge,
            &Spawner::on(&Handle::current()),
            &memory,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn the_bytes_that_a_stream_has_buffered_arrive_without_another_call_of_the_guest() {
        for is_wasi3 in [false, true] {
            let (near, mut far) = duplex(16);
            // Like TLS, this accepts more than its socket does.
            let (_reader, mut writer) = connected(BufWriter::new(near), u64::MAX);
            if is_wasi3 {
                assert_eq!(
                    poll_fn(|cx| writer.poll_write(cx, &[7; 100])).await,
                    Ok(100)
                );
            } else {
                writer.write(Bytes::from_static(&[7; 100])).unwrap();
            }
            let arrived = tokio::time::timeout(LINGER, far.read_exact(&mut [0; 100]))
                .await
                .is_ok();
            assert!(arrived, "WASI 0.3: {is_wasi3}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_of_a_grown_pipe_gets_the_last_write_of_a_closed_connection() {
        let node = Arc::new(NodeMemory::new(u64::MAX));
        let memory = Arc::new(MemoryAccount::new(None, node));
        let [near, mut far] = pipe::pair(&memory, PIPE, PIPE);
        let (_, mut writer) = connected(near, u64::MAX);
        let mut received = 0;
        let mut part = vec![0; PIPE.max];
        for is_last in [false, false, false, false, true] {
            // The clock is paused, so this returns once the last write has got as far as it can.
            tokio::time::sleep(Duration::from_millis(1)).await;
            while let size @ 1.. = writer.write_capacity().unwrap() {
                writer.write(vec![7; size].into()).unwrap();
            }
            if !is_last {
                received += far.read(&mut part).await.unwrap();
            }
        }
        let written = writer.written;
        drop(writer);
        while let count @ 1.. = far.read(&mut part[..BUFFER]).await.unwrap() {
            received += count;
            tokio::time::sleep(LINGER / 2).await;
        }
        assert_eq!(received, written);
    }

    #[tokio::test]
    async fn a_guest_that_streams_may_write_more_at_once_and_is_charged_while_that_waits() {
        let (near, mut far) = duplex(BUFFER);
        let (_reader, mut writer) = connected(near, u64::MAX);
        assert_eq!(writer.is_permitted(BUFFER + 1), Ok(false));
        for size in [BUFFER, WRITE_BYTES_MAX] {
            assert_eq!(writer.write_capacity(), Ok(size));
            writer.write(vec![7; size].into()).unwrap();
        }
        assert_eq!(writer.write_capacity(), Ok(0));
        assert_eq!(writer.memory.spared(), (WRITE_BYTES_MAX - BUFFER) as u64);
        let mut received = vec![0; BUFFER + WRITE_BYTES_MAX];
        far.read_exact(&mut received).await.unwrap();
        poll_fn(|cx| writer.poll_idle(cx)).await.unwrap();
        assert_eq!(writer.memory.spared(), 0);

        let (near, _far) = duplex(BUFFER);
        let (_reader, mut writer) = connected(near, 1 << 10);
        writer.write(vec![7; BUFFER].into()).unwrap();
        assert_eq!(writer.write_capacity(), Ok(BUFFER), "nothing is spare");
    }

    #[tokio::test]
    async fn a_large_read_takes_all_that_has_arrived_and_a_small_one_only_the_buffer() {
        let (near, mut far) = duplex(1 << 20);
        let (mut reader, _writer) = connected(near, u64::MAX);
        let sent: Vec<u8> = (0..400_000_u32).map(|at| (at % 251) as u8).collect();
        far.write_all(&sent).await.unwrap();
        drop(far);
        let mut received = Vec::new();
        for (max, expected) in [
            (1, 1),
            (usize::MAX, BUFFER - 1),
            (usize::MAX, READ_BYTES_MAX),
        ] {
            let bytes = poll_fn(|cx| reader.poll_take(cx, max)).await.unwrap();
            assert_eq!(bytes.len(), expected);
            received.extend(bytes);
        }
        let mut rest = vec![0; sent.len()];
        let count = poll_fn(|cx| reader.poll_read(cx, &mut rest)).await.unwrap();
        received.extend(&rest[..count]);
        assert!(received == sent);
        assert_eq!(poll_fn(|cx| reader.poll_read(cx, &mut rest)).await, Ok(0));
    }
}
