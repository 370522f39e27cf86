//! What decides whether and when a container's guests run under virtual time: the faults of their
//! pod and its node, and the shuffling of guests. Guests on threads have none of this.

use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_runtime::{FaultChange, FaultTarget, RuntimeHost};
use tokio::time::{Sleep, sleep};

use crate::cpu::shuffle::{Schedule, Shuffle};
use crate::cpu::virtual_core::SLICE_FUEL_MAX;

/// A pod, as one of its containers experiences it.
#[derive(Debug)]
pub(crate) struct VirtualPod {
    /// The name by which faults refer to the pod.
    pub(crate) target: FaultTarget,
    host: Arc<dyn RuntimeHost>,
    shuffle: Option<Shuffle>,
    /// How many times faster than a regular virtual core the guests run.
    pub(crate) cpu_speed: NonZeroU32,
    has_crashed: AtomicBool,
}

impl VirtualPod {
    pub(crate) fn new(
        target: FaultTarget,
        host: Arc<dyn RuntimeHost>,
        shuffle: Option<Shuffle>,
        cpu_speed: NonZeroU32,
    ) -> Self {
        Self {
            target,
            host,
            shuffle,
            cpu_speed,
            has_crashed: AtomicBool::new(false),
        }
    }

    /// The instructions after which the container's guests yield.
    pub(crate) fn fuel_interval(&self) -> u64 {
        let shuffle = self.shuffle.as_ref();
        let regular = shuffle.map_or(SLICE_FUEL_MAX, |shuffle| shuffle.fuel_interval);
        // A slice takes at least a millisecond, so a faster core needs more instructions in each.
        regular * u64::from(self.cpu_speed.get())
    }

    pub(crate) fn clock_skew_millis(&self) -> i64 {
        self.host.clock_skew_millis(&self.target)
    }

    /// Returns how late a shuffled guest learns that its sync has succeeded.
    pub(crate) fn delay_after_sync(&self) -> Option<Duration> {
        self.shuffle.as_ref().map(Shuffle::delay_after_sync)
    }

    /// Denies the container's guests any further slice. A kill alone would let a guest run once
    /// more if its task is ahead of the one that terminates it.
    pub(crate) fn crash(&self) {
        self.has_crashed.store(true, Ordering::Relaxed);
    }

    fn schedule(&self, choose: fn(&Shuffle) -> Schedule) -> Schedule {
        self.shuffle.as_ref().map_or(Schedule::REGULAR, choose)
    }
}

/// Holds one guest back until its next slice may begin.
pub(crate) struct SliceGate {
    pod: Arc<VirtualPod>,
    /// `None` while the guest runs or waits.
    next: Option<Schedule>,
    delay: Option<Pin<Box<Sleep>>>,
    paused: Option<FaultChange>,
}

impl SliceGate {
    pub(crate) fn new(pod: Arc<VirtualPod>) -> Self {
        Self {
            pod,
            next: None,
            delay: None,
            paused: None,
        }
    }

    /// Waits until the guest may run, and returns the length of its slice in fuel intervals.
    pub(crate) fn poll_slice(&mut self, cx: &mut Context<'_>) -> Poll<u64> {
        if self.pod.has_crashed.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let next = self
            .next
            .get_or_insert_with(|| self.pod.schedule(Shuffle::after_wait));
        if !next.delay.is_zero() {
            self.delay = Some(Box::pin(sleep(std::mem::take(&mut next.delay))));
        }
        if let Some(delay) = &mut self.delay {
            ready!(delay.as_mut().poll(cx));
            self.delay = None;
        }
        if next.yields > 0 {
            next.yields -= 1;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let intervals = next.intervals;
        ready!(self.poll_unpaused(cx));
        self.next = None;
        Poll::Ready(intervals)
    }

    /// Records that the guest has used up its slice.
    pub(crate) fn preempt(&mut self) {
        self.next = Some(self.pod.schedule(Shuffle::after_slice));
    }

    fn poll_unpaused(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(change) = &mut self.paused {
                ready!(change.as_mut().poll(cx));
            }
            self.paused = self.pod.host.paused(&self.pod.target);
            if self.paused.is_none() {
                return Poll::Ready(());
            }
        }
    }
}
