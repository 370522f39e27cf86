//! Runs work that may block: on another thread, or inline if the tokio runtime must be replayable.
//!
//! Another thread finishes at a time that depends on the machine, and so changes the order of a
//! runtime's tasks. Under virtual time, such work is therefore an ordinary task.

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::task::JoinHandle;

/// The runtime of each [`InlineGuard`].
static INLINE: Mutex<Vec<Id>> = Mutex::new(Vec::new());

/// Makes a `current_thread` runtime run its blocking work inline, until the guard is dropped.
#[derive(Debug)]
pub struct InlineGuard(Id);

impl InlineGuard {
    pub fn new(runtime: &Handle) -> Self {
        INLINE.lock().push(runtime.id());
        Self(runtime.id())
    }
}

impl Drop for InlineGuard {
    fn drop(&mut self) {
        let mut runtimes = INLINE.lock();
        if let Some(position) = runtimes.iter().position(|id| *id == self.0) {
            runtimes.swap_remove(position);
        }
    }
}

/// Returns whether the current runtime has an [`InlineGuard`].
pub fn is_inline() -> bool {
    Handle::try_current().is_ok_and(|runtime| has_guard(&runtime))
}

fn has_guard(runtime: &Handle) -> bool {
    // Check the flavor first, so that the threads of a busy node do not contend for the lock.
    runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
        && INLINE.lock().contains(&runtime.id())
}

/// Like [`tokio::task::spawn_blocking`]. The work must not wait for a task of the runtime, because
/// it may run on the runtime's only thread.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn_blocking_on(&Handle::current(), work)
}

/// Like [`spawn_blocking`], on the given runtime.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // tokio's task machinery is compiled once per type, so box the closure to share one copy.
    spawn_boxed(runtime, Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> T + Send>,
) -> JoinHandle<T> {
    if has_guard(runtime) {
        runtime.spawn(async move { work() })
    } else {
        runtime.spawn_blocking(work)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn work_stays_on_the_thread_of_its_runtime_for_as_long_as_any_guard_exists() {
        let stays = async || {
            let used = spawn_blocking(|| thread::current().id()).await.unwrap();
            used == thread::current().id()
        };
        let first = InlineGuard::new(&Handle::current());
        let second = InlineGuard::new(&Handle::current());
        drop(first);
        assert!(stays().await);
        drop(second);
        assert!(!stays().await);
    }
}
