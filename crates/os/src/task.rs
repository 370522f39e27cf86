//! Runs work that may block: on another thread, or inline if the tokio runtime must be replayable.
//!
//! Another thread finishes at a time that depends on the machine, and so changes the order of a
//! runtime's tasks. Under virtual time, such work is therefore an ordinary task.
//!
//! This module also has the runtime for programs that have none of their own.

use std::future::poll_fn;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Id, Runtime, RuntimeFlavor};
use tokio::task::JoinHandle;

/// How long a `current_thread` runtime may take to run a new task before it counts as idle.
const IDLE_AFTER: Duration = Duration::from_secs(5);

static BACKGROUND: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.thread_name("coracle").enable_all();
    builder
        .build()
        .expect("cannot start the background runtime")
});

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

/// Runs a future on this thread and waits for its output. This is for programs without tokio.
///
/// A cluster that starts within this function runs on background threads, so it keeps running
/// after the function has returned. All callers share those threads, which last until the process
/// exits. Any number of threads may call this at once.
///
/// # Panics
///
/// Panics if it is called from async code, or if the process cannot start threads.
pub fn block_on<F: IntoFuture>(future: F) -> F::Output {
    BACKGROUND.block_on(future.into_future())
}

/// Lets a future that needs tokio's timers or tasks run on any executor. Outside tokio, it uses
/// those of [`block_on`]. The future is boxed, so that its caller reserves no space for it.
pub fn on_any_executor<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |cx| {
        let _entered = Handle::try_current().is_err().then(|| BACKGROUND.enter());
        future.as_mut().poll(cx)
    })
}

/// Returns whether a runtime runs its tasks. It does not once it has been dropped, and a
/// `current_thread` runtime does only while a thread is in its `block_on`.
pub async fn is_running(runtime: &Handle) -> bool {
    if Handle::try_current().is_ok_and(|current| current.id() == runtime.id()) {
        return true;
    }
    let probe = runtime.spawn(async {});
    if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
        return probe.await.is_ok();
    }
    let limited = on_any_executor(async { tokio::time::timeout(IDLE_AFTER, probe).await });
    matches!(limited.await, Ok(Ok(())))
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
