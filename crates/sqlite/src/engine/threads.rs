//! The threads that run statements. They have a low priority, so that the kernel prefers consensus
//! and the rest of the member.
//!
//! They are not tokio's ordinary blocking threads, because a thread cannot raise its priority again.

use std::sync::LazyLock;

use coracle_os::thread::lower_priority;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

/// The niceness of the threads, relative to the process. A thread gets about a tenth of the CPU
/// share of an ordinary one.
pub(super) const NICENESS: i32 = 10;

/// The threads start on demand, and exit after a few idle seconds.
static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .thread_name("coracle-sql")
        .on_thread_start(|| lower_priority(NICENESS))
        .build()
        .expect("a runtime without drivers needs nothing of the system")
});

/// Runs blocking work at the low priority, in the context of a member's runtime.
pub(crate) fn run_statement<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let runtime = runtime.clone();
    THREADS.spawn_blocking(move || {
        let _entered = runtime.enter();
        work()
    })
}
