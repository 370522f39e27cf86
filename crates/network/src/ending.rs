//! Bodies that wake their connection when they end.
//!
//! hyper 1.13 polls a pending body once more before it sleeps. If the body ends just then, hyper
//! may already have read the peer's next bytes. Nothing would wake the connection until the peer
//! gives up, so the body's end wakes it.

use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::{Body, Frame, SizeHint};

/// A body whose end wakes the connection that sends it.
#[derive(Debug)]
pub struct Ending<B> {
    body: B,
    /// Whether the connection has waited for it.
    waited: bool,
}

impl<B> Ending<B> {
    /// The body, which wakes its connection at its end.
    pub fn new(body: B) -> Self {
        Self {
            body,
            waited: false,
        }
    }
}

impl<B: Body + Unpin> Body for Ending<B> {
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

    use bytes::Bytes;
    use futures_util::stream;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_end_of_a_body_wakes_who_has_waited_for_it() {
        let woken = Arc::<Woken>::default();
        let waker = Waker::from(Arc::clone(&woken));
        let mut cx = Context::from_waker(&waker);
        let (pieces, mut received) = tokio::sync::mpsc::unbounded_channel::<io::Result<Bytes>>();
        let pieces_received = stream::poll_fn(move |cx| received.poll_recv(cx));
        let mut body = Ending::new(axum::body::Body::from_stream(pieces_received));
        assert!(Pin::new(&mut body).poll_frame(&mut cx).is_pending());
        drop(pieces);
        let before = woken.0.load(Ordering::Relaxed);
        assert!(matches!(
            Pin::new(&mut body).poll_frame(&mut cx),
            Poll::Ready(None)
        ));
        assert_eq!(woken.0.load(Ordering::Relaxed), before + 1);
        let mut at_once = Ending::new(axum::body::Body::from_stream(stream::empty::<
            io::Result<Bytes>,
        >()));
        assert!(matches!(
            Pin::new(&mut at_once).poll_frame(&mut cx),
            Poll::Ready(None)
        ));
        assert_eq!(woken.0.load(Ordering::Relaxed), before + 1);
    }
}
