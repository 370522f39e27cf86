//! Closes the connections of clients that stop reading.
//!
//! A client can stall in two ways. The writer ([`Watched`]) detects a full socket buffer. The body
//! ([`TrackedBody`]) detects an HTTP/2 stream whose window stays closed even though the connection
//! responds to pings. The connection's task polls [`StallTracker::is_stalled`] for the second case.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, FusedFuture as _, Shared};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Tracks the progress of one connection's response bodies.
#[derive(Debug, Default)]
pub struct StallTracker {
    /// The bodies that have not been polled since their last frame, with that frame's time.
    pending: Mutex<PendingBodies>,
    /// Whether the connection has become a tunnel, whose ends may be arbitrarily slow.
    is_tunnel: AtomicBool,
    cut: OnceLock<Mutex<Revocation>>,
}

/// Completes when the connection's credentials are no longer valid.
type Revocation = Shared<BoxFuture<'static, ()>>;

#[derive(Debug, Default)]
struct PendingBodies {
    next: u64,
    since: BTreeMap<u64, Instant>,
}

impl StallTracker {
    /// Returns whether any body has waited more than `longest` to be polled for its next frame.
    pub(crate) fn is_stalled(&self, longest: Duration) -> bool {
        self.pending
            .lock()
            .since
            .values()
            .any(|since| since.elapsed() > longest)
    }

    /// Marks the connection as a tunnel, which turns off the write timeout.
    pub(crate) fn become_tunnel(&self) {
        self.is_tunnel.store(true, Ordering::Relaxed);
    }

    /// Makes every read fail once `end` has completed.
    pub(crate) fn cut_at(&self, end: impl Future<Output = ()> + Send + 'static) {
        self.cut.get_or_init(|| Mutex::new(end.boxed().shared()));
    }

    fn is_cut(&self, cx: &mut Context<'_>) -> bool {
        let Some(cut) = self.cut.get() else {
            return false;
        };
        let mut cut = cut.lock();
        cut.is_terminated() || cut.poll_unpin(cx).is_ready()
    }
}

/// A response body that records its progress.
pub(crate) struct TrackedBody {
    body: Body,
    id: u64,
    stall_tracker: Arc<StallTracker>,
}

impl TrackedBody {
    pub(crate) fn new(body: Body, stall_tracker: Arc<StallTracker>) -> Self {
        let mut pending = stall_tracker.pending.lock();
        pending.next += 1;
        let id = pending.next;
        drop(pending);
        Self {
            body,
            id,
            stall_tracker,
        }
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // The timer runs only between yielding a frame and the next poll. A body that is waiting
        // for its own data, such as a quiet watch, is not stalled.
        self.stall_tracker.pending.lock().since.remove(&self.id);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_some() {
            self.stall_tracker
                .pending
                .lock()
                .since
                .insert(self.id, Instant::now());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.stall_tracker.pending.lock().since.remove(&self.id);
    }
}

/// A connection whose writes must make progress.
#[derive(Debug)]
pub(crate) struct Watched<S> {
    stream: S,
    stall_tracker: Arc<StallTracker>,
    longest: Duration,
    /// The timer that runs while a write is pending.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> Watched<S> {
    pub(crate) fn new(stream: S, stall_tracker: Arc<StallTracker>, longest: Duration) -> Self {
        Self {
            stream,
            stall_tracker,
            longest,
            deadline: None,
        }
    }

    /// Returns a write's result, or an error if the write has been pending too long.
    fn check_deadline<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() || self.stall_tracker.is_tunnel.load(Ordering::Relaxed) {
            self.deadline = None;
            return written;
        }
        let longest = self.longest;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(longest)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client stopped reading its response",
        )))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.stall_tracker.is_cut(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_deadline(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, buffers);
        self.check_deadline(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_deadline(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_deadline(cx, closed)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const LONGEST: Duration = Duration::from_mins(1);

    #[tokio::test(start_paused = true)]
    async fn a_stalled_write_closes_the_connection_and_a_slow_one_does_not() {
        let (mut client, server) = tokio::io::duplex(16);
        let mut server = Watched::new(server, Arc::default(), LONGEST);
        let slow = tokio::spawn(async move {
            let mut chunk = [0; 16];
            for _ in 0..4 {
                tokio::time::sleep(LONGEST.mul_f64(0.9)).await;
                client.read_exact(&mut chunk).await.unwrap();
            }
            client
        });
        server.write_all(&[7; 64]).await.unwrap();
        let client = slow.await.unwrap();
        server.write_all(&[7; 16]).await.unwrap();
        let error = server.write_all(&[7; 16]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(client);
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_may_be_as_slow_as_its_ends() {
        let (mut client, server) = tokio::io::duplex(16);
        let stall_tracker = Arc::new(StallTracker::default());
        stall_tracker.become_tunnel();
        let mut server = Watched::new(server, stall_tracker, LONGEST);
        let writing = tokio::spawn(async move { server.write_all(&[7; 32]).await });
        tokio::time::sleep(10 * LONGEST).await;
        client.read_exact(&mut [0; 32]).await.unwrap();
        writing.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_is_not_polled_stalls_and_an_idle_one_does_not() {
        let stall_tracker = Arc::new(StallTracker::default());
        let frames = futures_util::stream::iter([Ok::<_, io::Error>("a"), Ok("b")]);
        let endless = futures_util::StreamExt::chain(frames, futures_util::stream::pending());
        let mut body = TrackedBody::new(Body::from_stream(endless), Arc::clone(&stall_tracker));
        let _ = body.frame().await.unwrap();
        tokio::time::sleep(LONGEST / 2).await;
        assert!(!stall_tracker.is_stalled(LONGEST));
        tokio::time::sleep(LONGEST).await;
        assert!(stall_tracker.is_stalled(LONGEST));
        let _ = body.frame().await.unwrap();
        assert!(!stall_tracker.is_stalled(LONGEST));
        // The body is waiting for the next event, so the client is not stalling.
        assert!(
            tokio::time::timeout(2 * LONGEST, body.frame())
                .await
                .is_err()
        );
        assert!(!stall_tracker.is_stalled(LONGEST));
        drop(body);
        assert!(!stall_tracker.is_stalled(Duration::ZERO));
    }
}
