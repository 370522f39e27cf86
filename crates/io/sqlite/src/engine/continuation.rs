//! Lets the thread that has run a statement also send the reply. Waking the stream's task for that
//! would cost more than a small statement does.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// How often a thread polls a future that keeps waking itself, before the runtime's other tasks get
/// their turn. A request or a reply takes three polls at most.
const POLLS_MAX: usize = 4;

thread_local! {
    /// Whether [`continue_here`] is waiting for a wakeup.
    static IS_INTERCEPTING: Cell<bool> = const { Cell::new(false) };
    static INTERCEPTED: Cell<Option<Arc<Shared>>> = const { Cell::new(None) };
}

/// A future that its task polls, unless [`continue_here`] wakes it. It must not block.
pub(crate) struct Continuable(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    task: AtomicWaker,
}

enum State {
    Waiting(BoxFuture<'static, ()>),
    /// A thread has the future.
    Polled {
        is_woken: bool,
    },
    Ended,
}

impl Continuable {
    pub(crate) fn new(future: BoxFuture<'static, ()>) -> Self {
        // A panic on another thread must still end the task.
        let future = AssertUnwindSafe(future).catch_unwind().map(drop);
        Self(Arc::new(Shared {
            state: Mutex::new(State::Waiting(Box::pin(future))),
            task: AtomicWaker::new(),
        }))
    }
}

impl Future for Continuable {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.task.register(cx.waker());
        self.0.run();
        match *self.0.state.lock() {
            State::Ended => Poll::Ready(()),
            State::Waiting(_) | State::Polled { .. } => Poll::Pending,
        }
    }
}

/// The future holds its own wakers, so it would never be dropped otherwise.
impl Drop for Continuable {
    fn drop(&mut self) {
        let state = std::mem::replace(&mut *self.0.state.lock(), State::Ended);
        drop(state);
    }
}

impl Shared {
    /// Polls the future until it waits, or has the thread that is doing so poll it again.
    fn run(self: &Arc<Self>) {
        let waker = Waker::from(Arc::clone(self));
        for _ in 0..POLLS_MAX {
            let Some(mut future) = self.take() else {
                return;
            };
            let polled = future.poll_unpin(&mut Context::from_waker(&waker));
            let mut state = self.state.lock();
            let State::Polled { is_woken } = *state else {
                return;
            };
            if polled.is_ready() {
                *state = State::Ended;
                break;
            }
            *state = State::Waiting(future);
            if !is_woken {
                return;
            }
        }
        self.task.wake();
    }

    fn take(&self) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Polled { is_woken: false }) {
            State::Waiting(future) => return Some(future),
            State::Polled { .. } => *state = State::Polled { is_woken: true },
            State::Ended => *state = State::Ended,
        }
        None
    }
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        if let State::Polled { is_woken } = &mut *self.state.lock() {
            *is_woken = true;
            return;
        }
        if IS_INTERCEPTING.replace(false) {
            INTERCEPTED.set(Some(self));
        } else {
            self.task.wake();
        }
    }
}

/// Calls `wake`. If that wakes a [`Continuable`], this thread then polls it in place of its task,
/// whose runtime it must have entered.
pub(super) fn continue_here(wake: impl FnOnce()) {
    IS_INTERCEPTING.set(true);
    wake();
    IS_INTERCEPTING.set(false);
    if let Some(shared) = INTERCEPTED.take() {
        shared.run();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Count {
        fn read(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    /// A task that counts its messages and its wakeups.
    struct Receiver {
        future: Continuable,
        received: Arc<Count>,
        wakeups: Arc<Count>,
    }

    impl Receiver {
        fn start() -> (UnboundedSender<()>, Self) {
            let (sender, mut messages) = unbounded_channel();
            let received = Arc::<Count>::default();
            let count = Arc::clone(&received);
            let future = Continuable::new(Box::pin(async move {
                while messages.recv().await.is_some() {
                    count.wake_by_ref();
                }
            }));
            let mut this = Self {
                future,
                received,
                wakeups: Arc::default(),
            };
            assert!(this.poll().is_pending());
            (sender, this)
        }

        fn poll(&mut self) -> Poll<()> {
            let waker = Waker::from(Arc::clone(&self.wakeups));
            self.future.poll_unpin(&mut Context::from_waker(&waker))
        }
    }

    #[test]
    fn an_intercepted_wakeup_continues_the_future_and_only_its_end_wakes_the_task() {
        let (sender, mut task) = Receiver::start();
        continue_here(|| sender.send(()).unwrap());
        assert_eq!((task.received.read(), task.wakeups.read()), (1, 0));
        continue_here(|| drop(sender));
        assert_eq!(task.wakeups.read(), 1);
        assert!(task.poll().is_ready());
    }

    #[test]
    fn any_other_wakeup_reaches_the_task() {
        let (sender, mut task) = Receiver::start();
        continue_here(|| ());
        sender.send(()).unwrap();
        assert_eq!((task.received.read(), task.wakeups.read()), (0, 1));
        assert!(task.poll().is_pending());
        assert_eq!(task.received.read(), 1);
    }

    #[test]
    fn the_future_is_dropped_with_its_task() {
        let (sender, task) = Receiver::start();
        drop(task);
        assert!(sender.is_closed());
    }

    #[test]
    fn a_future_that_keeps_waking_itself_yields_to_its_runtime() {
        let (_sender, mut task) = Receiver::start();
        task.future = Continuable::new(Box::pin(std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        })));
        assert!(task.poll().is_pending());
        assert_eq!(task.wakeups.read(), 1);
    }
}
