//! Tracks the wake-ups of a task and its parts, to avoid needless polls.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// No wake-up is pending.
const ASLEEP: u8 = 0;
/// The poller checks for wake-ups afterwards, so the task needs no waking.
const POLLED: u8 = 1;
const WOKEN: u8 = 2;

/// A waker that records that it was woken.
///
/// It wakes the task at most once, and not at all during a poll whose caller checks afterwards.
/// Waking a running task would start another thread, which may take this thread's CPU.
pub(crate) struct TrackingWaker {
    state: AtomicU8,
    task: Waker,
}

impl TrackingWaker {
    pub(crate) fn new(task: &Waker) -> Arc<Self> {
        Arc::new(Self {
            state: AtomicU8::new(ASLEEP),
            task: task.clone(),
        })
    }

    pub(crate) fn was_woken(&self) -> bool {
        self.state.load(Ordering::SeqCst) == WOKEN
    }
}

impl Wake for TrackingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::SeqCst) == ASLEEP {
            self.task.wake_by_ref();
        }
    }
}

/// The waker for one part of a task. It is reused for as long as the task's own waker stays the
/// same.
#[derive(Default)]
pub(crate) struct WakeTracker(Option<(Arc<TrackingWaker>, Waker)>);

impl WakeTracker {
    /// Returns whether this part needs polling, because it was woken or has no waker for this task
    /// yet.
    pub(crate) fn is_due(&self, task: &Waker) -> bool {
        self.0
            .as_ref()
            .is_none_or(|(tracker, _)| tracker.was_woken() || !tracker.task.will_wake(task))
    }

    /// Returns the waker for this task, and clears any recorded wake-up.
    pub(crate) fn waker(&mut self, task: &Waker) -> &Waker {
        self.waker_in_state(ASLEEP, task)
    }

    /// Returns the waker for a poll that will be followed by [`end`](Self::end). Until then,
    /// wake-ups are recorded but do not wake the task.
    pub(crate) fn begin(&mut self, task: &Waker) -> &Waker {
        self.waker_in_state(POLLED, task)
    }

    /// Finishes a poll, and returns whether a wake-up arrived during it.
    pub(crate) fn end(&self) -> bool {
        let Some((tracker, _)) = &self.0 else {
            return false;
        };
        tracker
            .state
            .compare_exchange(POLLED, ASLEEP, Ordering::SeqCst, Ordering::SeqCst)
            .is_err()
    }

    fn waker_in_state(&mut self, state: u8, task: &Waker) -> &Waker {
        if self
            .0
            .as_ref()
            .is_some_and(|(tracker, _)| !tracker.task.will_wake(task))
        {
            self.0 = None;
        }
        let (tracker, waker) = self.0.get_or_insert_with(|| {
            let tracker = TrackingWaker::new(task);
            (Arc::clone(&tracker), Waker::from(tracker))
        });
        // A swap instead of a store makes the earlier waker's writes visible.
        tracker.state.swap(state, Ordering::SeqCst);
        waker
    }
}

/// A future that is polled only when its own waker fires, so other wake-ups of its task cost almost
/// nothing.
pub(crate) struct PollOnWake<F> {
    future: Pin<Box<F>>,
    wakes: WakeTracker,
}

impl<F> PollOnWake<F> {
    pub(crate) fn new(future: F) -> Self {
        Self {
            future: Box::pin(future),
            wakes: WakeTracker::default(),
        }
    }
}

impl<F: Future> Future for PollOnWake<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if !self.wakes.is_due(cx.waker()) {
            return Poll::Pending;
        }
        let Self { future, wakes } = &mut *self;
        future
            .as_mut()
            .poll(&mut Context::from_waker(wakes.waker(cx.waker())))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[test]
    fn a_wake_up_during_a_tracked_poll_does_not_wake_the_task() {
        let task = TrackingWaker::new(Waker::noop());
        let waker_of_task = Waker::from(Arc::clone(&task));
        let mut wakes = WakeTracker::default();
        let waker = wakes.begin(&waker_of_task).clone();
        waker.wake_by_ref();
        waker.wake();
        assert!(wakes.end() && !task.was_woken());
        let waker = wakes.begin(&waker_of_task).clone();
        assert!(!wakes.end());
        waker.wake();
        assert!(task.was_woken());
    }

    #[test]
    fn poll_on_wake_ignores_other_wake_ups_of_its_task() {
        let mut polls = 0;
        let mut waker = None;
        let mut on_wake = PollOnWake::new(poll_fn(|cx| {
            polls += 1;
            waker = Some(cx.waker().clone());
            if polls < 3 {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        }));
        let task = TrackingWaker::new(Waker::noop());
        let waker_of_task = Waker::from(Arc::clone(&task));
        let mut cx = Context::from_waker(&waker_of_task);
        for _ in 0..3 {
            assert!(Pin::new(&mut on_wake).poll(&mut cx).is_pending());
        }
        on_wake.wakes.0.as_ref().unwrap().1.wake_by_ref();
        assert!(task.was_woken());
        assert!(Pin::new(&mut on_wake).poll(&mut cx).is_pending());
        // A later waker of the task is notified too.
        assert!(
            Pin::new(&mut on_wake)
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_ready()
        );
        assert_eq!(polls, 3);
        assert!(waker.is_some());
    }
}
