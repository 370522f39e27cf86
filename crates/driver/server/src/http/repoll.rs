//! Polls a future again at once if it wakes itself.
//!
//! hyper passes a request's body through a channel, whose two ends belong to the same task. tokio
//! takes such a wake-up for a yield, and wakes another thread to take over the task. That costs far
//! more than the poll.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// After this many polls in a row, other tasks get their turn.
const POLLS_MAX: usize = 4;

enum State {
    Polling,
    Woken,
    /// The future is pending, and its next wake-up goes to this task.
    Waiting(Waker),
}

struct Wakeups(Mutex<State>);

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *self.0.lock(), State::Woken);
        if let State::Waiting(task) = before {
            task.wake();
        }
    }
}

/// Runs a future. `yield_now` and tokio's cooperative budget still make it yield, because they wake
/// it only after the task's poll has returned.
pub(super) async fn repoll<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let wakeups = Arc::new(Wakeups(Mutex::new(State::Woken)));
    let waker = Waker::from(Arc::clone(&wakeups));
    poll_fn(|task| {
        for _ in 0..POLLS_MAX {
            *wakeups.0.lock() = State::Polling;
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            if polled.is_ready() {
                return polled;
            }
            let mut state = wakeups.0.lock();
            if matches!(*state, State::Polling) {
                *state = State::Waiting(task.waker().clone());
                return Poll::Pending;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    async fn wake_itself(mut times: usize) {
        let future = poll_fn(|cx| {
            if times == 0 {
                return Poll::Ready(());
            }
            times -= 1;
            cx.waker().wake_by_ref();
            Poll::Pending
        });
        repoll(pin!(future)).await;
    }

    #[tokio::test]
    async fn a_future_that_wakes_itself_yields_only_after_several_polls() {
        assert_eq!(wake_itself(POLLS_MAX - 1).now_or_never(), Some(()));
        assert_eq!(wake_itself(POLLS_MAX).now_or_never(), None);
        wake_itself(3 * POLLS_MAX).await;
    }

    #[tokio::test]
    async fn a_later_wake_up_reaches_the_task() {
        let other = tokio::spawn(async { 7 });
        assert_eq!(repoll(pin!(other)).await.unwrap(), 7);
    }
}
