//! Tells a connection that is aborted from one that is merely dropped.
//!
//! The traits for streams have no method for an abort, so it cannot pass through their adapters.
//! A connection's destructor asks instead, as it would with [`std::thread::panicking`].

use std::cell::Cell;

thread_local! {
    static IS_ABORTING: Cell<bool> = const { Cell::new(false) };
}

/// Drops a value, and aborts the connections inside it.
pub fn abort<T>(streams: T) {
    let _scope = Scope {
        was_aborting: IS_ABORTING.replace(true),
    };
    drop(streams);
}

/// Returns whether this thread is inside [`abort`].
pub fn is_aborting() -> bool {
    IS_ABORTING.get()
}

/// Ends an abort, even if a destructor panics.
struct Scope {
    was_aborting: bool,
}

impl Drop for Scope {
    fn drop(&mut self) {
        IS_ABORTING.set(self.was_aborting);
    }
}
