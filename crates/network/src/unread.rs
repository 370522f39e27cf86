//! Request bodies that a server answers without reading.
//!
//! When a handler drops such a body, hyper resets the HTTP/2 stream behind the answer, as RFC 9113, 8.1 allows.
//! curl 7.88.1 then shows error 92 in place of the answer. With HTTP/1.1, hyper closes the connection while the client still writes.
//! So the server receives the rest of the body before it answers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::sync::oneshot;

/// How long the server receives a dropped body. It keeps none of the bytes, so only the time has a bound.
const DISCARD_MAX: Duration = Duration::from_secs(5);

/// Calls a handler. If the handler has dropped the request's body, its answer waits for the rest, five seconds at most.
///
/// Only a body with a declared length counts, because a gRPC client may wait for the answer before it ends its body.
/// A client that sends `Expect` waits for the answer too.
pub fn discard_unread<B, F, H>(request: Request<B>, handler: H) -> impl Future<Output = F::Output> + use<B, F, H>
where
    B: Body + Unpin,
    F: Future,
    H: FnOnce(Request<HandlerBody<B>>) -> F,
{
    let is_coming = !request.body().is_end_stream()
        && request.body().size_hint().exact().is_some()
        && !request.headers().contains_key(header::EXPECT);
    let (back, dropped) = is_coming.then(oneshot::channel).unzip();
    let answer = handler(request.map(|body| HandlerBody { body: Some(body), back }));
    async move {
        let answer = answer.await;
        if let Some(mut body) = dropped.and_then(|mut dropped| dropped.try_recv().ok()) {
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            let _ = tokio::time::timeout(DISCARD_MAX, rest).await;
        }
        answer
    }
}

/// The body that [`discard_unread`] gives to its handler. A drop returns the unread rest.
#[derive(Debug)]
pub struct HandlerBody<B: Body> {
    /// Present until the drop.
    body: Option<B>,
    back: Option<oneshot::Sender<B>>,
}

impl<B: Body + Unpin> Body for HandlerBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, B::size_hint)
    }
}

impl<B: Body> Drop for HandlerBody<B> {
    fn drop(&mut self) {
        if let (Some(back), Some(body)) = (self.back.take(), self.body.take().filter(|body| !body.is_end_stream())) {
            let _ = back.send(body);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::ready;

    use bytes::Bytes;
    use tokio::time::{Instant, Sleep, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A body that ends after a time.
    struct Late(Pin<Box<Sleep>>, SizeHint);

    impl Body for Late {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.as_mut().poll(cx).map(|()| None)
        }

        fn size_hint(&self) -> SizeHint {
            self.1
        }
    }

    fn upload(takes: Duration) -> Request<Late> {
        Request::new(Late(Box::pin(sleep(takes)), SizeHint::with_exact(1)))
    }

    async fn delay<T>(request: Request<Late>, handler: fn(Request<HandlerBody<Late>>) -> T) -> Duration {
        let began = Instant::now();
        discard_unread(request, |request| ready(handler(request))).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_for_a_dropped_body_but_not_beyond_the_bound() {
        assert_eq!(delay(upload(SECOND), drop).await, SECOND);
        assert_eq!(delay(upload(10 * DISCARD_MAX), drop).await, DISCARD_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_does_not_wait_for_a_client_that_may_wait_for_it() {
        let mut expecting = upload(SECOND);
        expecting.headers_mut().insert(header::EXPECT, header::HeaderValue::from_static("100-continue"));
        assert_eq!(delay(expecting, drop).await, Duration::ZERO);
        let streaming = upload(SECOND).map(|body| Late(body.0, SizeHint::default()));
        assert_eq!(delay(streaming, drop).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_does_not_wait_for_a_body_that_the_handler_keeps() {
        assert_eq!(delay(upload(SECOND), Request::into_body).await, Duration::ZERO);
    }
}
