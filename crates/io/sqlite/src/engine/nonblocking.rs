//! Runs a query on a thread that other tasks share, as long as it needs neither the disk nor a lock
//! that another connection holds.
//!
//! SQLite looks at the time only between instructions, so the query also gets little memory and
//! stack. That bounds the size of its values, and with it the time of an instruction.

use std::cell::Cell;
use std::time::Duration;

/// How long the query may run.
pub(super) const TIME_MAX: Duration = Duration::from_micros(250);
/// The sum of its allocations and its rows.
const ALLOCATED_BYTES_MAX: usize = 512 << 10;
/// The stack beyond which its allocations fail. The thread may be the host's.
const STACK_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Blocking,
    Nonblocking { bytes_left: usize },
    Refused,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Blocking) };
}

/// Returns `None` if `work` was refused anything, even if SQLite has done without it.
pub(super) fn run<T>(work: impl FnOnce() -> T) -> Option<T> {
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            MODE.set(Mode::Blocking);
        }
    }

    let _restore = Restore;
    MODE.set(Mode::Nonblocking {
        bytes_left: ALLOCATED_BYTES_MAX,
    });
    let output = work();
    (MODE.get() != Mode::Refused).then_some(output)
}

/// Asks for permission to wait, as for the disk.
pub(super) fn may_block() -> bool {
    if MODE.get() != Mode::Blocking {
        MODE.set(Mode::Refused);
    }
    MODE.get() == Mode::Blocking
}

/// Asks for permission to allocate.
pub(super) fn may_allocate(bytes: usize) -> bool {
    if let Mode::Nonblocking { bytes_left } = MODE.get()
        && let Some(bytes_left) = bytes_left.checked_sub(bytes)
        && super::context::stack_used() <= STACK_BYTES_MAX
    {
        MODE.set(Mode::Nonblocking { bytes_left });
        return true;
    }
    may_block()
}
