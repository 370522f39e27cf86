//! A request's body on its way to a backend. The proxy watches its progress, and takes it back if a
//! stale connection has not read it.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::HttpBody;
use http_body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A body with two handles: one for the backend, and one for the proxy.
#[derive(Clone)]
pub(super) struct Upload(Arc<Mutex<State>>);

struct State {
    /// `None` after the proxy has taken it back or ended it.
    body: Option<HttpBody>,
    is_begun: bool,
    /// When the backend last took a frame, or else the start.
    progress: Instant,
    /// Wakes the backend's connection while it waits for a frame.
    reader: Option<Waker>,
}

impl Upload {
    pub(super) fn new(body: HttpBody) -> Self {
        Self(Arc::new(Mutex::new(State {
            body: Some(body),
            is_begun: false,
            progress: Instant::now(),
            reader: None,
        })))
    }

    /// The whole body; `None` once the backend has asked for a part.
    pub(super) fn take_back(&self) -> Option<HttpBody> {
        let mut state = self.lock();
        if state.is_begun {
            None
        } else {
            state.body.take()
        }
    }

    /// Waits for `answer`; `None` once the body has made no progress for `silence`.
    pub(super) async fn while_moving<F: Future>(
        &self,
        silence: Duration,
        answer: F,
    ) -> Option<F::Output> {
        let mut answer = std::pin::pin!(answer);
        loop {
            let progress = self.lock().progress;
            match timeout_at(progress + silence, answer.as_mut()).await {
                Ok(answer) => return Some(answer),
                Err(_) if self.lock().progress == progress => return None,
                Err(_) => {}
            }
        }
    }

    /// A guard for the answer's body. After its drop, the upload ends once it has made no progress
    /// for `silence`.
    pub(super) fn into_rest(self, silence: Duration) -> Rest {
        Rest {
            upload: Arc::downgrade(&self.0),
            silence,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The part of an upload that outlasts its answer. A backend may wait for it without a time limit,
/// and the client would keep its connection.
pub(super) struct Rest {
    /// Weak, because the client's connection must learn when the backend drops the body.
    upload: Weak<Mutex<State>>,
    silence: Duration,
}

impl Drop for Rest {
    fn drop(&mut self) {
        if self
            .upload
            .upgrade()
            .is_none_or(|state| Upload(state).is_end_stream())
        {
            return;
        }
        let Ok(handle) = Handle::try_current() else {
            return;
        };
        let weak = Weak::clone(&self.upload);
        let silence = self.silence;
        handle.spawn(async move {
            let mut due = Instant::now() + silence;
            loop {
                sleep_until(due).await;
                let Some(upload) = weak.upgrade().map(Upload) else {
                    return;
                };
                let mut state = upload.lock();
                due = state.progress + silence;
                if due <= Instant::now() {
                    state.body = None;
                    return state.reader.take().into_iter().for_each(Waker::wake);
                }
            }
        });
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = <HttpBody as Body>::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut state = self.lock();
        state.is_begun = true;
        let Some(body) = &mut state.body else {
            return Poll::Ready(Some(Err("the request has moved or stalled".into())));
        };
        let frame = body.as_mut().poll_frame(cx);
        state.reader = frame.is_pending().then(|| cx.waker().clone());
        if frame.is_ready() {
            state.progress = Instant::now();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.lock().body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.lock()
            .body
            .as_ref()
            .map_or_else(SizeHint::default, Body::size_hint)
    }
}
