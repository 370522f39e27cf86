//! The bytes between the two ends of a connection in this process.
//!
//! Each time that a pipe is full or empty, a thread sleeps and has to be woken. Unlike tokio's
//! `duplex`, this pipe therefore grows while its reader keeps up. An empty pipe holds no memory.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::memory::{MemoryAccount, Spared};

/// Writes share a chunk up to this size, so that small ones need few allocations.
const SHARED_CHUNK_BYTES_MAX: usize = 4 << 10;
/// The largest chunk. The allocator is slow to reuse large blocks that another thread has freed.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// How many bytes one direction holds before its writer waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    /// The bytes that the connection's own charge covers.
    pub(crate) base: usize,
    /// The most that it grows to, with the container's spare memory.
    pub(crate) max: usize,
}

/// One end of a connection. Dropping it closes both directions.
#[derive(Debug)]
pub(crate) struct PipeEnd {
    incoming: Arc<Mutex<Pipe>>,
    outgoing: Arc<Mutex<Pipe>>,
}

/// Returns the client's end and the server's. `memory` is the server's.
pub(crate) fn pair(
    memory: &Arc<MemoryAccount>,
    to_server: Capacity,
    to_client: Capacity,
) -> [PipeEnd; 2] {
    let [to_server, to_client] = [to_server, to_client].map(|capacity| {
        Arc::new(Mutex::new(Pipe {
            chunks: VecDeque::new(),
            length: 0,
            capacity,
            window: capacity.base,
            memory: Arc::clone(memory),
            growth: None,
            was_full: false,
            is_closed: false,
            reader: None,
            writer: None,
        }))
    });
    let client = PipeEnd {
        incoming: Arc::clone(&to_client),
        outgoing: Arc::clone(&to_server),
    };
    let server = PipeEnd {
        incoming: to_server,
        outgoing: to_client,
    };
    [client, server]
}

#[derive(Debug)]
struct Pipe {
    chunks: VecDeque<BytesMut>,
    length: usize,
    capacity: Capacity,
    /// What the pipe may hold if it gets the memory. It changes only while the pipe is empty.
    window: usize,
    memory: Arc<MemoryAccount>,
    /// The window beyond the base, from when it is needed until the pipe is empty again.
    growth: Option<Spared>,
    /// Whether the pipe has been full since it was last empty.
    was_full: bool,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    fn limit(&self) -> usize {
        if self.growth.is_some() {
            self.window
        } else {
            self.capacity.base
        }
    }

    /// Returns how many of the bytes fit.
    fn push(&mut self, bytes: &[u8]) -> usize {
        let base = self.capacity.base;
        if self.growth.is_none() && self.window > base && self.length + bytes.len() > base {
            self.growth = self.memory.spare(self.window - base);
        }
        let count = bytes.len().min(self.limit() - self.length);
        for part in bytes[..count].chunks(CHUNK_BYTES_MAX) {
            match self.chunks.back_mut() {
                Some(last) if last.len() + part.len() <= SHARED_CHUNK_BYTES_MAX => {
                    last.extend_from_slice(part);
                }
                _ => self.chunks.push_back(BytesMut::from(part)),
            }
        }
        self.length += count;
        self.was_full |= self.length == self.limit();
        count
    }

    fn pop_into(&mut self, buffer: &mut ReadBuf<'_>) {
        while buffer.remaining() > 0
            && let Some(first) = self.chunks.front_mut()
        {
            let count = first.len().min(buffer.remaining());
            buffer.put_slice(&first[..count]);
            first.advance(count);
            self.length -= count;
            self.chunks.pop_front_if(|first| first.is_empty());
        }
        if self.length == 0 {
            self.growth = None;
            // A reader that never catches up would gain nothing from a larger pipe.
            if std::mem::take(&mut self.was_full) {
                self.window = self.capacity.max.min(2 * self.window);
            }
        }
    }

    /// Whether a waiting writer should go on. In a pipe that has grown, it waits for half the room.
    fn has_room(&self) -> bool {
        self.length < self.capacity.base.max(self.limit() / 2)
    }
}

// Wakers are woken and dropped outside the lock, because they may own an end of the pipe.

fn close(pipe: &Mutex<Pipe>) {
    let mut pipe = pipe.lock();
    pipe.is_closed = true;
    let waiting = [pipe.reader.take(), pipe.writer.take()];
    drop(pipe);
    waiting.into_iter().flatten().for_each(Waker::wake);
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        close(&self.outgoing);
        close(&self.incoming);
        let mut unread = self.incoming.lock();
        unread.chunks.clear();
        unread.length = 0;
        unread.growth = None;
    }
}

impl AsyncRead for PipeEnd {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.incoming.lock();
        if pipe.length == 0 && !pipe.is_closed && buffer.remaining() > 0 {
            let _replaced = pipe.reader.replace(cx.waker().clone());
            drop(pipe);
            return Poll::Pending;
        }
        pipe.pop_into(buffer);
        let writer = pipe.has_room().then(|| pipe.writer.take());
        drop(pipe);
        writer.into_iter().flatten().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.outgoing.lock();
        if pipe.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let mut written = 0;
        for slice in slices {
            let count = pipe.push(slice);
            written += count;
            if count < slice.len() {
                break;
            }
        }
        if written == 0 && slices.iter().any(|slice| !slice.is_empty()) {
            let _replaced = pipe.writer.replace(cx.waker().clone());
            drop(pipe);
            return Poll::Pending;
        }
        let reader = pipe.reader.take();
        drop(pipe);
        reader.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.outgoing);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::cpu::wakes::TrackingWaker;
    use crate::memory::NodeMemory;

    const KIB: usize = 1 << 10;
    const CAPACITY: Capacity = Capacity {
        base: 32 * KIB,
        max: 512 * KIB,
    };

    /// A container that may spare 1 MiB, if its node can.
    fn container(node_bytes: u64) -> Arc<MemoryAccount> {
        let node = Arc::new(NodeMemory::new(node_bytes));
        Arc::new(MemoryAccount::new(Some(1 << 20), node))
    }

    /// Writes until the pipe is full, and returns the number of bytes.
    fn fill(end: &mut PipeEnd) -> usize {
        let write = || end.write(&[7; 10 * KIB]).now_or_never();
        std::iter::from_fn(write).map(Result::unwrap).sum()
    }

    fn read(end: &mut PipeEnd, count: usize) {
        let mut bytes = vec![0; count];
        end.read_exact(&mut bytes).now_or_never().unwrap().unwrap();
    }

    /// Fills and empties the pipe six times, and returns the KiB that it held each time.
    fn stream(from: &mut PipeEnd, to: &mut PipeEnd) -> [usize; 6] {
        [(); 6].map(|()| {
            let count = fill(from);
            read(to, count);
            count / KIB
        })
    }

    #[test]
    fn a_pipe_grows_while_its_reader_keeps_up_and_is_charged_only_while_it_holds_more() {
        let memory = container(u64::MAX);
        let [mut client, mut server] = pair(&memory, CAPACITY, CAPACITY);
        assert_eq!(
            stream(&mut client, &mut server),
            [32, 64, 128, 256, 512, 512]
        );
        assert_eq!(memory.spared(), 0);
        client.write_all(b"ping").now_or_never().unwrap().unwrap();
        assert_eq!(memory.spared(), 0);
        fill(&mut client);
        assert_eq!(memory.spared(), 480 << 10);
        assert_eq!(memory.used(), 0, "it cannot get a guest killed");
        drop(server);
        assert_eq!(memory.spared(), 0);
    }

    #[test]
    fn a_pipe_does_not_grow_for_a_reader_that_falls_behind() {
        let [mut client, mut server] = pair(&container(u64::MAX), CAPACITY, CAPACITY);
        fill(&mut client);
        for _ in 0..100 {
            read(&mut server, 8 * KIB);
            assert_eq!(fill(&mut client), 8 * KIB);
        }
    }

    #[test]
    fn pipes_keep_their_base_once_the_container_or_the_node_has_nothing_to_spare() {
        let memory = container(u64::MAX);
        let mut pipes = [(); 3].map(|()| pair(&memory, CAPACITY, CAPACITY));
        let held = pipes.each_mut().map(|[client, server]| {
            stream(client, server);
            fill(client) / KIB
        });
        assert_eq!(held, [512, 512, 32]);

        let [mut client, mut server] = pair(&container(1 << 10), CAPACITY, CAPACITY);
        assert_eq!(stream(&mut client, &mut server), [32; 6]);
    }

    #[test]
    fn the_writer_of_a_grown_pipe_is_woken_when_half_of_it_is_free() {
        let [mut client, mut server] = pair(&container(u64::MAX), CAPACITY, CAPACITY);
        stream(&mut client, &mut server);
        fill(&mut client);
        let writer = TrackingWaker::new(Waker::noop());
        let waker = Waker::from(Arc::clone(&writer));
        let written = Pin::new(&mut client).poll_write(&mut Context::from_waker(&waker), b"x");
        assert!(written.is_pending());
        read(&mut server, 256 * KIB);
        assert!(!writer.was_woken());
        read(&mut server, 1);
        assert!(writer.was_woken());
    }

    #[tokio::test]
    async fn bytes_arrive_in_order_and_each_direction_closes_by_itself() {
        let [mut client, mut server] = pair(&container(u64::MAX), CAPACITY, CAPACITY);
        let sent: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
        let send = async {
            for block in sent.chunks(300_000) {
                let (small, large) = block.split_at(10_000);
                for part in small.chunks(7).chain([large]) {
                    client.write_all(part).await.unwrap();
                }
            }
            client.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let ((), count) = tokio::join!(send, server.read_to_end(&mut received));
        assert!(count.is_ok() && received == sent);

        server.write_all(b"thanks").await.unwrap();
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "thanks");
        let error = client.write(b"more").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
