//! The bodies of requests and responses.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, Empty, Full};

/// The error of a [`BoxBody`].
pub type BoxError = Box<dyn Error + Send + Sync>;

/// A streamed body of any type, with its trailers.
pub type BoxBody = Pin<Box<dyn Body<Data = Bytes, Error = BoxError> + Send>>;

/// Erases the type of a body.
pub fn boxed<B>(body: B) -> BoxBody
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    Box::pin(body.map_err(Into::into))
}

/// Returns an empty body.
pub fn empty() -> BoxBody {
    boxed(Empty::new())
}

/// A body whose bytes are all in memory.
pub fn full(bytes: Bytes) -> BoxBody {
    boxed(Full::new(bytes))
}

/// A body that wakes its connection when it ends.
///
/// hyper 1.13 polls a pending body once more before it sleeps. If the body ends just then, hyper
/// may already have read the peer's next bytes. Without this wake-up the connection would sleep
/// until the peer gives up.
#[derive(Debug)]
pub struct WakeOnEnd<B> {
    body: B,
    /// Whether the body has ever been pending.
    waited: bool,
}

impl<B> WakeOnEnd<B> {
    /// Wraps a body that an HTTP/1.1 connection will send.
    pub fn new(body: B) -> Self {
        Self {
            body,
            waited: false,
        }
    }
}

impl<B: Body + Unpin> Body for WakeOnEnd<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            self.waited = true;
            return Poll::Pending;
        };
        if self.waited && (frame.is_none() || self.body.is_end_stream()) {
            cx.waker().wake_by_ref();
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

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use futures_util::stream;
    use http_body_util::StreamBody;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_end_of_a_body_wakes_the_waiting_task() {
        let woken = Arc::<Woken>::default();
        let waker = Waker::from(Arc::clone(&woken));
        let mut cx = Context::from_waker(&waker);
        let (pieces, mut received) =
            tokio::sync::mpsc::unbounded_channel::<io::Result<Frame<Bytes>>>();
        let pieces_received = stream::poll_fn(move |cx| received.poll_recv(cx));
        let mut body = WakeOnEnd::new(StreamBody::new(pieces_received));
        assert!(Pin::new(&mut body).poll_frame(&mut cx).is_pending());
        drop(pieces);
        let before = woken.0.load(Ordering::Relaxed);
        assert!(matches!(
            Pin::new(&mut body).poll_frame(&mut cx),
            Poll::Ready(None)
        ));
        assert_eq!(woken.0.load(Ordering::Relaxed), before + 1);
        let mut at_once =
            WakeOnEnd::new(StreamBody::new(stream::empty::<io::Result<Frame<Bytes>>>()));
        assert!(matches!(
            Pin::new(&mut at_once).poll_frame(&mut cx),
            Poll::Ready(None)
        ));
        assert_eq!(woken.0.load(Ordering::Relaxed), before + 1);
    }
}
