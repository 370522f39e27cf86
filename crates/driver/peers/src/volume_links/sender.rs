//! The sending half of a volume link. It never waits, so any thread can drive it.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::{fmt, io};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, BufWriter};
use tokio_util::io::poll_write_buf;

use crate::frame::{self, Encoded};
use crate::outbox::Outbox;

/// The frame that acknowledges a fragment. It is too short to be one.
pub(super) const ACKNOWLEDGMENT: &[u8] = &[0];
/// The size of the buffer that collects short frames. A full fragment is longer, and bypasses it.
const BUFFER_BYTES: usize = 32 << 10;
/// After this many bytes, another thread leaves the rest to the link's task. The link cannot read
/// meanwhile, and that thread may have a low priority.
const DIRECT_BYTES_MAX: usize = 32 << 10;

pub(super) struct Sender {
    writer: BufWriter<Box<dyn AsyncWrite + Send + Unpin>>,
    /// The rest of the frame that is being written.
    frame: Encoded,
    pub(super) owes_keepalive: bool,
    pub(super) owed_acknowledgments: usize,
    /// Whether only the link's task may continue. The connection remembers a single waker, so a
    /// write of another thread would make it forget that of the task.
    is_blocked: bool,
    /// The error that another thread has met, until the task takes it.
    failure: Option<io::Error>,
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl Sender {
    pub(super) fn new(writer: Box<dyn AsyncWrite + Send + Unpin>) -> Self {
        Self {
            writer: BufWriter::with_capacity(BUFFER_BYTES, writer),
            frame: Bytes::new().chain(Bytes::new()),
            // The greeting.
            owes_keepalive: true,
            owed_acknowledgments: 0,
            is_blocked: false,
            failure: None,
        }
    }

    /// Sends all that may leave now. Only the link's task calls this.
    pub(super) fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        outbox: &Mutex<Option<Outbox>>,
    ) -> Poll<io::Result<()>> {
        if let Some(error) = self.failure.take() {
            return Poll::Ready(Err(error));
        }
        let written = self.poll_frames(context, outbox, usize::MAX);
        self.is_blocked = !matches!(written, Poll::Ready(Ok(_)));
        written.map_ok(drop)
    }

    /// Sends a little without the link's task. Returns `false` if the task must be woken.
    pub(super) fn try_send(&mut self, outbox: &Mutex<Option<Outbox>>) -> bool {
        if self.is_blocked {
            return false;
        }
        let context = &mut Context::from_waker(Waker::noop());
        match self.poll_frames(context, outbox, DIRECT_BYTES_MAX) {
            Poll::Ready(Ok(bytes)) if bytes < DIRECT_BYTES_MAX => return true,
            Poll::Ready(Err(error)) => self.failure = Some(error),
            _ => {}
        }
        self.is_blocked = true;
        false
    }

    /// Writes and flushes frames until there are none or they have `bytes_max`. Returns their size.
    fn poll_frames(
        &mut self,
        context: &mut Context<'_>,
        outbox: &Mutex<Option<Outbox>>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        let mut bytes = 0;
        loop {
            while self.frame.has_remaining() {
                let writer = Pin::new(&mut self.writer);
                match ready!(poll_write_buf(writer, context, &mut self.frame))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    written => bytes += written,
                }
            }
            // A finished frame must not keep its message in memory.
            *self.frame.last_mut() = Bytes::new();
            if bytes < bytes_max
                && let Some(next) = self.next_frame(outbox)
            {
                self.frame = next;
            } else {
                let flushed = Pin::new(&mut self.writer).poll_flush(context);
                return flushed.map_ok(|()| bytes);
            }
        }
    }

    fn next_frame(&mut self, outbox: &Mutex<Option<Outbox>>) -> Option<Encoded> {
        if std::mem::take(&mut self.owes_keepalive) {
            return Some(frame::encode(&[], Bytes::new()));
        }
        if self.owed_acknowledgments > 0 {
            self.owed_acknowledgments -= 1;
            return Some(frame::encode(ACKNOWLEDGMENT, Bytes::new()));
        }
        let fragment = outbox.lock().as_mut()?.pop()?;
        Some(frame::encode(&fragment.head(), fragment.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use coracle_raft::link::{Fragment, Traffic};
    use tokio::io::DuplexStream;

    use super::*;

    struct Link {
        sender: Sender,
        outbox: Mutex<Option<Outbox>>,
    }

    impl Link {
        fn with_pipe(bytes: usize) -> (Self, DuplexStream) {
            let (near, far) = tokio::io::duplex(bytes);
            let sender = Sender::new(Box::new(near));
            let outbox = Mutex::new(Some(Outbox::new()));
            (Self { sender, outbox }, far)
        }

        fn try_send(&mut self, message: Vec<u8>) -> bool {
            let mut outbox = self.outbox.lock();
            let queue = outbox.as_mut().unwrap();
            assert!(queue.push("v", Traffic::Urgent, message.into()));
            drop(outbox);
            self.sender.try_send(&self.outbox)
        }

        async fn run_task(&mut self) -> io::Result<()> {
            poll_fn(|context| self.sender.poll_send(context, &self.outbox)).await
        }
    }

    /// Reads the greeting, and then this many bytes of messages.
    async fn received(stream: &mut DuplexStream, length: usize) -> Vec<u8> {
        let mut read = async || {
            let frame = frame::read_bounded(stream, usize::MAX, Duration::from_mins(1));
            frame.await.unwrap()
        };
        assert_eq!(read().await, "");
        let mut bytes = Vec::new();
        while bytes.len() < length {
            bytes.extend(Fragment::decode(&read().await).unwrap().bytes);
        }
        bytes
    }

    #[tokio::test]
    async fn a_short_message_leaves_without_the_task_but_a_long_one_needs_it() {
        let (mut link, mut far) = Link::with_pipe(1 << 20);
        assert!(link.try_send(b"short".into()));
        assert_eq!(received(&mut far, 5).await, b"short");
        assert!(!link.try_send(vec![7; 2 * DIRECT_BYTES_MAX]));
        assert!(link.outbox.lock().as_mut().unwrap().pop().is_some());
    }

    #[tokio::test]
    async fn the_task_finishes_in_order_what_a_full_connection_did_not_take() {
        let (mut link, mut far) = Link::with_pipe(50);
        assert!(!link.try_send(vec![1; 100]));
        assert!(!link.try_send(vec![2; 3]));
        let (sent, bytes) = tokio::join!(link.run_task(), received(&mut far, 103));
        sent.unwrap();
        assert_eq!(bytes, [vec![1; 100], vec![2; 3]].concat());
        assert!(link.try_send(vec![3]));
    }

    #[tokio::test]
    async fn the_task_gets_the_error_that_another_thread_has_met() {
        let (mut link, _) = Link::with_pipe(50);
        assert!(!link.try_send(vec![1]));
        let error = link.run_task().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
