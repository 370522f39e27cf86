//! Tells SQLite's allocator and VFS for whom the current thread works.
//!
//! The VFS finds files only here, and never by their path. A statement therefore cannot open
//! another database, whatever name it uses.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::files::Files;
use super::memory::ClientMemory;
use super::pace::Pace;
use super::temporary::TemporaryFiles;

thread_local! {
    static CURRENT: RefCell<Option<Context>> = const { RefCell::new(None) };
    /// Where the stack was when the thread entered its context.
    static STACK_START: Cell<usize> = const { Cell::new(0) };
}

/// The database, the memory, the pace and the temporary files of one session.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) files: Arc<Files>,
    pub(super) budget: Arc<ClientMemory>,
    pub(super) pace: Arc<Pace>,
    pub(super) temporary: Arc<TemporaryFiles>,
}

/// Restores the previous context when it is dropped.
#[derive(Debug)]
pub(super) struct Entered(Option<Context>);

impl Context {
    /// Makes this the thread's context until the result is dropped.
    pub(super) fn enter(&self) -> Entered {
        STACK_START.set(stack_position());
        Entered(CURRENT.replace(Some(self.clone())))
    }

    /// Reads the thread's context, if it has one.
    pub(super) fn with_current<T>(read: impl FnOnce(&Self) -> T) -> Option<T> {
        // A host program may call SQLite from the destructor of another thread-local value.
        CURRENT
            .try_with(|current| current.borrow().as_ref().map(read))
            .ok()
            .flatten()
    }
}

/// Returns the bytes by which the stack has grown since the thread entered its context.
pub(super) fn stack_used() -> usize {
    STACK_START.get().abs_diff(stack_position())
}

fn stack_position() -> usize {
    let local = 0_u8;
    std::hint::black_box(&raw const local).addr()
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}
