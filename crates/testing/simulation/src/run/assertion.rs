//! Catches the failed assertions of closures, and notices those of the tasks that they spawn.
//!
//! Only a panic hook learns where a panic happened. The hook also keeps a closure's panics from
//! being printed, because shrinking repeats them up to hundreds of times before the report.

use std::cell::{Cell, RefCell};
use std::panic::{self, PanicHookInfo};
use std::sync::Once;

use coracle_base::caught;

thread_local! {
    static IS_IN_CHECK: Cell<bool> = const { Cell::new(false) };
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
    /// The first panic at each location outside a closure, or `None` if this thread has no run.
    static IN_TASKS: RefCell<Option<Vec<FailedAssertion>>> = const { RefCell::new(None) };
}

pub(super) struct FailedAssertion {
    pub(super) message: String,
    /// As in `tests/shop.rs:20:9`, or `None` if the program has replaced the hook.
    pub(super) location: Option<String>,
}

/// Starts to record this thread's panics. tokio reports that of a task only to whoever awaits it.
pub(super) fn watch_thread() {
    static HOOK: Once = Once::new();
    HOOK.call_once(install_hook);
    IN_TASKS.set(Some(Vec::new()));
}

/// Ends the recording, and returns the panics that [`catch`] has not seen, in their order.
pub(super) fn take_panics_of_tasks() -> Vec<FailedAssertion> {
    IN_TASKS.take().unwrap_or_default()
}

pub(super) fn catch<T>(check: impl FnOnce() -> T) -> Result<T, FailedAssertion> {
    IS_IN_CHECK.set(true);
    let result = caught(check);
    IS_IN_CHECK.set(false);
    let location = LOCATION.take();
    result.map_err(|panic| FailedAssertion {
        message: panic.message,
        location,
    })
}

fn install_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // If panics abort the process, no report follows.
        if IS_IN_CHECK.get() && cfg!(panic = "unwind") {
            LOCATION.set(panic.location().map(ToString::to_string));
        } else {
            record_panic_of_task(panic);
            previous(panic);
        }
    }));
}

fn record_panic_of_task(panic: &PanicHookInfo<'_>) {
    // A thread that is exiting may have dropped the variable.
    let _ = IN_TASKS.try_with(|recorded| {
        let location = panic.location().map(ToString::to_string);
        if let Some(recorded) = &mut *recorded.borrow_mut()
            && recorded.iter().all(|earlier| earlier.location != location)
        {
            let message = panic.payload_as_str().unwrap_or_default().to_owned();
            recorded.push(FailedAssertion { message, location });
        }
    });
}
