//! Threads for guests that spin. They start with their low priority, so the kernel runs a service
//! as soon as a request arrives. A thread that lowered its priority temporarily would need
//! privilege to restore it.
//!
//! This module does not decide which guest spins or runs next.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, panic};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use crate::cpu::priority;

/// The spinning threads. They start on demand, and exit after a few idle seconds.
#[derive(Debug)]
pub(crate) struct Threads {
    /// One pool per niceness, created on first use.
    pools: Mutex<BTreeMap<i32, Runtime>>,
    at_once: usize,
}

impl Threads {
    /// Creates pools that each run at most `at_once` guests at a time.
    pub(crate) fn new(at_once: usize) -> Self {
        Self {
            pools: Mutex::default(),
            at_once,
        }
    }

    fn pool(&self, niceness: i32) -> io::Result<Handle> {
        let mut pools = self.pools.lock();
        let pool = match pools.entry(niceness) {
            Entry::Occupied(pool) => pool.into_mut(),
            Entry::Vacant(vacant) => {
                let mut pool = Builder::new_current_thread();
                pool.max_blocking_threads(self.at_once)
                    .thread_name("coracle-busy");
                vacant.insert(
                    pool.on_thread_start(move || priority::for_spinning(niceness))
                        .build()?,
                )
            }
        };
        Ok(pool.handle().clone())
    }

    /// Runs `work` on a thread with this niceness, in the context of the caller's tokio runtime.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        niceness: i32,
        work: impl FnOnce(&Cancellation) -> T + Send + 'static,
    ) -> ThreadTask<T> {
        let here = Handle::current();
        let cancellation = Arc::<Cancellation>::default();
        let shared = Arc::clone(&cancellation);
        // If the pool cannot be created, fall back to the caller's blocking threads.
        let pool = self.pool(niceness).unwrap_or_else(|_| here.clone());
        let work = pool.spawn_blocking(move || {
            let _here = here.enter();
            work(&shared)
        });
        ThreadTask { work, cancellation }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Dropping a runtime normally waits for its threads, and panics in an async context.
        let pools = std::mem::take(self.pools.get_mut());
        pools.into_values().for_each(Runtime::shutdown_background);
    }
}

/// Whether the caller has stopped waiting for a thread's work.
#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    is_canceled: Mutex<bool>,
    changed: Condvar,
}

impl Cancellation {
    pub(crate) fn is_canceled(&self) -> bool {
        *self.is_canceled.lock()
    }

    /// Sleeps for `time`. Returns false early if the caller stops waiting.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        let mut is_canceled = self.is_canceled.lock();
        self.changed
            .wait_while_for(&mut is_canceled, |is_canceled| !*is_canceled, time);
        !*is_canceled
    }

    fn cancel(&self) {
        *self.is_canceled.lock() = true;
        self.changed.notify_all();
    }
}

/// A handle to a thread's work. Dropping it notifies the thread.
pub(crate) struct ThreadTask<T> {
    work: JoinHandle<T>,
    cancellation: Arc<Cancellation>,
}

impl<T> ThreadTask<T> {
    /// Polls for the result, and propagates a panic. Stays pending forever if the pool shuts down
    /// first.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<T> {
        match ready!(std::pin::Pin::new(&mut self.work).poll(cx)) {
            Ok(done) => Poll::Ready(done),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => panic::resume_unwind(panic),
                Err(_) => Poll::Pending,
            },
        }
    }
}

impl<T> Drop for ThreadTask<T> {
    fn drop(&mut self) {
        self.cancellation.cancel();
        self.work.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn cancellation_wakes_a_sleeping_thread() {
        let (begins, begun) = mpsc::channel();
        let (ends, ended) = mpsc::channel();
        let threads = Threads::new(1);
        let thread_task = threads.run(priority::while_spinning(0), move |cancellation| {
            begins.send(()).unwrap();
            ends.send(cancellation.sleep(Duration::from_hours(1)))
                .unwrap();
        });
        begun.recv().unwrap();
        drop(thread_task);
        assert!(!ended.recv().unwrap());
    }
}
