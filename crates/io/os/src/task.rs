//! Spawns tasks and blocking work.
//!
//! tokio compiles about 4,000 lines of LLVM IR for each type of future, closure or output. These
//! functions box them, so that tasks share that code at the cost of an allocation or two.
//!
//! Blocking work runs on another thread, or inline if the tokio runtime must be replayable.
//! Another thread finishes at a time that depends on the machine, and so changes the order of a
//! runtime's tasks. Under virtual time, such work is therefore an ordinary task.
//!
//! This module also has the runtime for programs that have none of their own.

use std::any::Any;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Id, Runtime, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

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

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    tokio::spawn(task)
}

/// Like [`tokio::task::spawn_blocking`]. The work must not wait for a task of the runtime, because
/// it may run on the runtime's only thread.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    spawn_blocking_on(&Handle::current(), work)
}

/// Like [`spawn_blocking`], on the given runtime.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Blocking<T> {
    Blocking(spawn_erased(runtime, erase(work)), PhantomData)
}

/// Like [`spawn_blocking`], but never inline, so the work may wait for a task.
pub fn spawn_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Blocking<T> {
    Blocking(tokio::task::spawn_blocking(erase(work)), PhantomData)
}

type AnyOutput = Box<dyn Any + Send>;
type AnyWork = Box<dyn FnOnce() -> AnyOutput + Send>;

fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> AnyWork {
    Box::new(move || Box::new(work()))
}

fn spawn_erased(runtime: &Handle, work: AnyWork) -> JoinHandle<AnyOutput> {
    if has_guard(runtime) {
        runtime.spawn(async move { work() })
    } else {
        runtime.spawn_blocking(work)
    }
}

/// The future output of blocking work. The work continues if this is dropped.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<AnyOutput>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.0).poll(cx))?;
        Poll::Ready(Ok(*output.downcast().expect("the work returns a `T`")))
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
