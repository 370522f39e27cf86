//! The threads that run statements and wait for their confirmations. They have a low priority, so
//! that the kernel prefers consensus and the rest of the member.
//!
//! They are not tokio's ordinary blocking threads, because a thread cannot raise its priority again.

use std::sync::LazyLock;

use coracle_os::thread::lower_priority;
use tokio::runtime::{Builder, Handle, Runtime};

use super::{BUSY_DATABASES_MAX, RUNNING_MAX};

/// A database's writer, and its two lanes of confirmations.
const THREADS_PER_DATABASE: u64 = 3;
/// There is a thread for every slot of the budgets, so work that has a slot never waits for another
/// namespace.
const POOL_SIZE: u64 = RUNNING_MAX + THREADS_PER_DATABASE * BUSY_DATABASES_MAX;

/// The niceness of the threads, relative to the process. A thread gets about a tenth of the CPU
/// share of an ordinary one.
pub(super) const NICENESS: i32 = 10;

/// The threads start on demand, and exit after a few idle seconds.
static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .max_blocking_threads(POOL_SIZE as usize)
        .thread_name("coracle-sql")
        .on_thread_start(|| lower_priority(NICENESS))
        .build()
        .expect("a runtime without drivers needs nothing of the system")
});

/// Where blocking work runs, in the context of a member's runtime.
#[derive(Clone, Debug)]
pub(super) enum Threads {
    LowPriority(Handle),
    /// Under virtual time, work is a task of the runtime, so that its order is repeatable.
    Inline(Handle),
}

impl Threads {
    pub(super) fn spawn(&self, work: impl FnOnce() + Send + 'static) {
        self.spawn_boxed(Box::new(work));
    }

    fn spawn_boxed(&self, work: Box<dyn FnOnce() + Send>) {
        match self {
            Self::LowPriority(runtime) => {
                let runtime = runtime.clone();
                THREADS.spawn_blocking(move || {
                    let _entered = runtime.enter();
                    work();
                })
            }
            Self::Inline(runtime) => runtime.spawn(async move { work() }),
        };
    }
}
