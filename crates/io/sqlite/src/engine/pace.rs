//! How long and how fast a session's statement may run.
//!
//! A statement calls [`Pace::should_stop`] every few microseconds. That charges its CPU time to its
//! client, and blocks the thread while the client is above its limit. Under virtual time, the
//! number of those calls takes the place of the machine's clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coracle_os::thread::cpu_nanos;
use coracle_runtime::budget::Bucket;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::VirtualTime;

/// How long one request may run.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_mins(5);
/// The period over which a CPU limit is enforced.
const PERIOD: Duration = Duration::from_millis(50);
/// The least time between two readings of the thread's CPU clock, which is a system call.
const CHARGE_INTERVAL: Duration = Duration::from_millis(1);
/// The nanoseconds of CPU time per second that one millicore allows.
const NANOS_PER_MILLI: u64 = 1_000_000;

/// The CPU limit that the statements of one client share. The default is no limit.
#[derive(Debug, Default)]
pub(super) struct CpuLimit(Mutex<Option<Bucket>>);

impl CpuLimit {
    pub(super) fn set(&self, millis: Option<u64>) {
        let mut bucket = self.0.lock();
        let rate = millis.map(|millis| millis.saturating_mul(NANOS_PER_MILLI));
        match (rate, &mut *bucket) {
            (Some(rate), Some(bucket)) => bucket.set_rate(rate, PERIOD),
            _ => *bucket = rate.map(|rate| Bucket::new(rate, PERIOD, Instant::now())),
        }
    }

    /// Charges CPU time, and returns how long the client must now pause.
    fn charge(&self, nanos: u64) -> Option<Duration> {
        let mut bucket = self.0.lock();
        let bucket = bucket.as_mut()?;
        bucket.spend(nanos);
        bucket.pause(Instant::now())
    }
}

#[derive(Debug)]
pub(super) struct Pace {
    pub(super) cancel: CancellationToken,
    pub(super) virtual_time: Option<Arc<VirtualTime>>,
    limit: Arc<CpuLimit>,
    /// When the latest request arrived.
    began: Mutex<Instant>,
    /// The CPU time of its finished steps.
    used_nanos: AtomicU64,
    /// Whether it has asked for the time.
    has_read_clock: AtomicBool,
    /// `None` between steps.
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    deadline: Instant,
    charged_at: Instant,
    /// The thread's CPU time at that moment.
    cpu_nanos: u64,
    /// The same when the step began.
    first_cpu_nanos: u64,
    thread: Thread,
    /// A caller measures its own thread.
    is_measured_by_caller: bool,
}

/// Who lets a brief step use its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lender {
    /// A guest in this process, which measures its own thread.
    Caller,
    /// A queue of [readers](super::readers).
    Queue,
}

/// Whose thread a step runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Thread {
    Own,
    /// A lender's, which it must give back at this time.
    BorrowedUntil(Instant),
    /// A lender's, and it has been told to stop for that reason.
    Overrun,
    /// A lender's, until it ends.
    Kept,
}

impl Running {
    /// Returns the CPU time since the last call.
    fn lap(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.cpu_nanos, cpu_nanos());
        self.charged_at = Instant::now();
        self.cpu_nanos.saturating_sub(before)
    }
}

/// A step of a request on the current thread. Dropping it charges the rest of its CPU time.
pub(super) struct Paced(Arc<Pace>);

impl Pace {
    pub(super) fn new(
        cancel: CancellationToken,
        limit: Arc<CpuLimit>,
        virtual_time: Option<VirtualTime>,
    ) -> Self {
        Self {
            cancel,
            virtual_time: virtual_time.map(Arc::new),
            limit,
            began: Mutex::new(Instant::now()),
            used_nanos: AtomicU64::new(0),
            has_read_clock: AtomicBool::new(false),
            running: Mutex::default(),
        }
    }

    pub(super) fn begin_request(&self) {
        *self.began.lock() = Instant::now();
        self.used_nanos.store(0, Ordering::Relaxed);
        self.has_read_clock.store(false, Ordering::Relaxed);
        if let Some(time) = &self.virtual_time {
            time.begin_request();
        }
    }

    /// Returns the virtual time, if there is one, to a request that reads the clock.
    pub(super) fn read_clock(&self) -> Option<Arc<VirtualTime>> {
        self.has_read_clock.store(true, Ordering::Relaxed);
        self.virtual_time.clone()
    }

    pub(super) fn has_read_clock(&self) -> bool {
        self.has_read_clock.load(Ordering::Relaxed)
    }

    pub(super) fn begin_step(self: &Arc<Self>) -> Paced {
        if self.virtual_time.is_none() {
            let cpu_nanos = cpu_nanos();
            *self.running.lock() = Some(Running {
                deadline: *self.began.lock() + STATEMENT_TIMEOUT,
                charged_at: Instant::now(),
                cpu_nanos,
                first_cpu_nanos: cpu_nanos,
                thread: Thread::Own,
                is_measured_by_caller: false,
            });
        }
        Paced(Arc::clone(self))
    }

    /// Stops the running step after `time`, because others wait for its thread.
    pub(super) fn borrow_thread(&self, lender: Lender, time: Duration) {
        if let Some(running) = &mut *self.running.lock() {
            running.thread = Thread::BorrowedUntil(running.charged_at + time);
            running.is_measured_by_caller = lender == Lender::Caller;
        }
    }

    /// Lets the running step finish on its caller's thread.
    pub(super) fn keep_thread(&self) {
        if let Some(running) = &mut *self.running.lock() {
            running.thread = Thread::Kept;
        }
    }

    pub(super) fn is_borrowing(&self) -> bool {
        self.thread() != Thread::Own
    }

    /// Returns whether the running step has been stopped to give its thread back.
    pub(super) fn has_overrun(&self) -> bool {
        self.thread() == Thread::Overrun
    }

    fn thread(&self) -> Thread {
        let running = self.running.lock();
        running.as_ref().map_or(Thread::Own, |it| it.thread)
    }

    /// Returns the CPU time of the current request's finished steps.
    pub(super) fn cpu_nanos(&self) -> u64 {
        match &self.virtual_time {
            Some(time) => time.cpu_time().as_nanos() as u64,
            None => self.used_nanos.load(Ordering::Relaxed),
        }
    }

    /// Waits while the client is above its CPU limit. Returns whether the request is canceled or
    /// overdue.
    pub(super) fn should_stop(&self) -> bool {
        if let Some(time) = &self.virtual_time {
            time.count_check();
            return self.cancel.is_cancelled() || time.cpu_time() > STATEMENT_TIMEOUT;
        }
        let mut running = self.running.lock();
        loop {
            if self.cancel.is_cancelled() {
                return true;
            }
            let Some(running) = &mut *running else {
                return false;
            };
            let now = Instant::now();
            if matches!(running.thread, Thread::BorrowedUntil(end) if now >= end) {
                running.thread = Thread::Overrun;
            }
            if now > running.deadline || running.thread == Thread::Overrun {
                return true;
            }
            if now < running.charged_at + CHARGE_INTERVAL {
                return false;
            }
            match self.limit.charge(running.lap()) {
                // Sleep in steps, to notice a cancellation.
                Some(pause) => std::thread::sleep(pause.clamp(CHARGE_INTERVAL, PERIOD)),
                None => return false,
            }
        }
    }

    /// Returns a progress handler for SQLite.
    pub(super) fn handler(self: &Arc<Self>) -> impl FnMut() -> bool + use<> {
        let pace = Arc::clone(self);
        move || pace.should_stop()
    }
}

impl Drop for Paced {
    fn drop(&mut self) {
        if let Some(mut running) = self.0.running.lock().take() {
            self.0.limit.charge(running.lap());
            if !running.is_measured_by_caller {
                let used = running.cpu_nanos.saturating_sub(running.first_cpu_nanos);
                self.0.used_nanos.fetch_add(used, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::{Rng, Timestamp};

    use super::*;

    #[test]
    fn under_virtual_time_each_request_is_overdue_after_the_same_number_of_checks() {
        let time = VirtualTime::new(Rng::seeded(1), || Timestamp::EPOCH);
        let pace = Arc::new(Pace::new(
            CancellationToken::new(),
            Arc::default(),
            Some(time),
        ));
        for _ in 0..2 {
            pace.begin_request();
            assert_eq!((0..400_000).find(|_| pace.should_stop()), Some(300_000));
        }
    }
}
