//! Threads for guests that spin. They start with their low priority, so the kernel runs a service
//! as soon as a request arrives. A thread that lowered its priority temporarily would need
//! privilege to restore it.
//!
//! This module does not decide which guest spins or runs next.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, panic};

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
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = match pools.entry(niceness) {
            Entry::Occupied(pool) => pool.into_mut(),
            Entry::Vacant(vacant) => {
                let mut pool = Builder::new_current_thread();
                pool.max_blocking_threads(self.at_once)
                    .thread_name("coracle-spins");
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
        work: impl FnOnce(&Left) -> T + Send + 'static,
    ) -> Away<T> {
        let here = Handle::current();
        let left = Arc::<Left>::default();
        let told = Arc::clone(&left);
        // If the pool cannot be created, fall back to the caller's blocking threads.
        let pool = self.pool(niceness).unwrap_or_else(|_| here.clone());
        let work = pool.spawn_blocking(move || {
            let _here = here.enter();
            work(&told)
        });
        Away { work, left }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Dropping a runtime normally waits for its threads, and panics in an async context.
        let pools = std::mem::take(self.pools.get_mut().unwrap_or_else(PoisonError::into_inner));
        pools.into_values().for_each(Runtime::shutdown_background);
    }
}

/// Whether the caller has stopped waiting for a thread's work.
#[derive(Debug, Default)]
pub(crate) struct Left {
    left: Mutex<bool>,
    told: Condvar,
}

impl Left {
    fn lock(&self) -> MutexGuard<'_, bool> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_so(&self) -> bool {
        *self.lock()
    }

    /// Sleeps for `time`. Returns false early if the caller stops waiting.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        let slept = self
            .told
            .wait_timeout_while(self.lock(), time, |left| !*left);
        !*slept.unwrap_or_else(PoisonError::into_inner).0
    }

    fn say(&self) {
        *self.lock() = true;
        self.told.notify_all();
    }
}

/// A handle to a thread's work. Dropping it notifies the thread.
pub(crate) struct Away<T> {
    work: JoinHandle<T>,
    left: Arc<Left>,
}

impl<T> Away<T> {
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

impl<T> Drop for Away<T> {
    fn drop(&mut self) {
        self.left.say();
        self.work.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_thread_that_sleeps_is_woken_when_nobody_waits_for_it_any_more() {
        let (begins, begun) = mpsc::channel();
        let (ends, ended) = mpsc::channel();
        let threads = Threads::new(1);
        let away = threads.run(priority::while_spinning(0), move |left| {
            begins.send(()).unwrap();
            ends.send(left.sleep(Duration::from_hours(1))).unwrap();
        });
        begun.recv().unwrap();
        drop(away);
        assert!(!ended.recv().unwrap());
    }
}
