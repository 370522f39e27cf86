//! A guest's time: its used instructions, their virtual duration, and its current wait.

use std::task::Poll;

use coracle_base::{Instant, Now};
use coracle_guest_contract::virtual_core::core_time;
use coracle_runtime::LogStream;

/// The reason why a guest yields its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The turn after this one, as soon as it comes.
    Turn(u64),
    /// A time.
    Until(Instant),
}

/// The state that a guest's host functions share with its scheduler.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// Which turn this is.
    turn: u64,
    /// When it began.
    begun: Now,
    /// The fuel used by then.
    begun_used: u64,
    /// Instructions since its start, as of the last look.
    used: u64,
    /// The initial fuel.
    tank: u64,
    /// Instructions of a turn.
    slice: u64,
    /// The fuel used when wasmtime last began to count a slice.
    slice_begun: u64,
    wait: Option<Wait>,
    /// The output that the driver has not taken yet.
    pub(crate) output: Vec<(LogStream, Vec<u8>)>,
}

impl Ledger {
    pub(crate) fn new(now: Now, tank: u64, slice: u64) -> Self {
        Self {
            turn: 0,
            begun: now,
            begun_used: 0,
            used: 0,
            tank,
            slice,
            slice_begun: 0,
            wait: None,
            output: Vec::new(),
        }
    }

    /// A turn begins.
    pub(crate) fn begin(&mut self, now: Now) {
        self.turn += 1;
        self.begun = now;
        self.begun_used = self.used;
    }

    /// Records the remaining fuel: exact when the guest is not running.
    pub(crate) fn left(&mut self, fuel: u64) {
        self.used = self.used.max(self.tank.saturating_sub(fuel));
    }

    /// Charges a full slice to an interrupted guest. The next reading shows any overrun of its last block.
    pub(crate) fn interrupted(&mut self) {
        self.slice_begun += self.slice;
        self.used = self.used.max(self.slice_begun);
    }

    /// Instructions of this turn.
    pub(crate) fn spent(&self) -> u64 {
        self.used - self.begun_used
    }

    /// Instructions since its start.
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// The time as the guest sees it: its turn's beginning and its instructions since.
    pub(crate) fn now(&self) -> Now {
        self.begun.after(core_time(self.spent()))
    }

    /// The guest gives its turn away until a time, or for one turn.
    pub(crate) fn wait(&mut self, until: Option<Instant>) {
        self.wait = Some(until.map_or(Wait::Turn(self.turn), Wait::Until));
    }

    /// The guest's current wait.
    pub(crate) fn waits(&self) -> Option<Wait> {
        self.wait
    }

    /// Whether the wait is over; asked at the beginning of a turn, and after the wait began.
    pub(crate) fn poll(&mut self) -> Poll<()> {
        match self.wait {
            Some(Wait::Until(due)) if self.begun.mono < due => Poll::Pending,
            Some(Wait::Turn(turn)) if self.turn <= turn => Poll::Pending,
            _ => {
                self.wait = None;
                Poll::Ready(())
            }
        }
    }
}
