//! Pausing a pod, so that a backup can read its files as they are at one instant.
//!
//! A runtime whose pods run inside this process pauses them with a [`Gate`] for each container.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::RuntimeError;

/// A future that resolves once no code of a pod is running. Dropping it ends the pause.
pub type Pausing = Pin<Box<dyn Future<Output = Result<Paused, RuntimeError>> + Send>>;

/// A paused pod. Dropping this resumes it too, so that no failure leaves a pod paused.
pub struct Paused(Pin<Box<dyn Future<Output = Result<(), RuntimeError>> + Send>>);

impl fmt::Debug for Paused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Paused").finish_non_exhaustive()
    }
}

impl Paused {
    /// Wraps the future that resumes a paused pod. It must resume the pod both when it is awaited
    /// and when it is dropped.
    pub fn new(resuming: impl Future<Output = Result<(), RuntimeError>> + Send + 'static) -> Self {
        Self(Box::pin(resuming))
    }

    /// Resumes the pod.
    ///
    /// # Errors
    ///
    /// Fails if the pod may have run in the meantime.
    pub async fn resume(self) -> Result<(), RuntimeError> {
        self.0.await
    }
}

/// Lets a container's code run unless the container is paused.
///
/// Code that wants to run increments `entered` and then reads `pauses`, and a pause does the
/// opposite. If they race, at least one of them sees the other. Passing an open gate therefore
/// needs no lock.
#[derive(Debug, Default)]
pub struct Gate {
    entered: AtomicUsize,
    pauses: AtomicUsize,
    /// The tasks that wait for the pauses to end.
    entering: Mutex<Vec<Waker>>,
    /// The pauses that wait for the running code to leave.
    pausing: Mutex<Vec<Waker>>,
}

/// The permission to run a container's code. A pause waits until it is dropped.
#[derive(Debug)]
pub struct Entered(Arc<Gate>);

/// Keeps a gate closed.
struct Closed(Arc<Gate>);

impl Gate {
    /// Pauses the containers that have these gates.
    pub fn pause(gates: impl IntoIterator<Item = Arc<Self>>) -> Pausing {
        let closed: Vec<Closed> = gates.into_iter().map(Closed::new).collect();
        Box::pin(async move {
            for Closed(gate) in &closed {
                poll_fn(|cx| gate.poll_empty(cx.waker())).await;
            }
            Ok(Paused::new(async move {
                drop(closed);
                Ok(())
            }))
        })
    }

    /// Returns the permission to run, or wakes the task when the pause is over.
    pub fn poll_enter(self: &Arc<Self>, task: &Waker) -> Poll<Entered> {
        self.entered.fetch_add(1, Ordering::SeqCst);
        let entered = Entered(Arc::clone(self));
        if !self.is_closed() {
            return Poll::Ready(entered);
        }
        drop(entered);
        register(&self.entering, task);
        if !self.is_closed() {
            task.wake_by_ref();
        }
        Poll::Pending
    }

    fn is_closed(&self) -> bool {
        self.pauses.load(Ordering::SeqCst) > 0
    }

    fn poll_empty(&self, task: &Waker) -> Poll<()> {
        register(&self.pausing, task);
        if self.entered.load(Ordering::SeqCst) == 0 {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let was_last = self.0.entered.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last && self.0.is_closed() {
            wake_all(&self.0.pausing);
        }
    }
}

impl Closed {
    fn new(gate: Arc<Gate>) -> Self {
        gate.pauses.fetch_add(1, Ordering::SeqCst);
        Self(gate)
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::SeqCst);
        self.0.pausing.lock().retain(|_| self.0.is_closed());
        wake_all(&self.0.entering);
    }
}

fn register(waiting: &Mutex<Vec<Waker>>, task: &Waker) {
    let mut waiting = waiting.lock();
    if !waiting.iter().any(|known| known.will_wake(task)) {
        waiting.push(task.clone());
    }
}

fn wake_all(waiting: &Mutex<Vec<Waker>>) {
    let tasks = std::mem::take(&mut *waiting.lock());
    tasks.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_pause_waits_for_running_code_and_holds_back_the_rest_until_it_is_dropped() {
        let gate = Arc::new(Gate::default());
        let [backup, guest] = [(); 2].map(|()| Arc::new(Wakes::default()));
        let backup_waker = Waker::from(Arc::clone(&backup));
        let guest_waker = Waker::from(Arc::clone(&guest));
        let mut context = Context::from_waker(&backup_waker);
        let running = gate.poll_enter(&guest_waker);
        assert!(running.is_ready());

        let mut pausing = Gate::pause([Arc::clone(&gate)]);
        assert!(pausing.as_mut().poll(&mut context).is_pending());
        assert!(gate.poll_enter(&guest_waker).is_pending());
        drop(running);
        assert_eq!(backup.0.load(Ordering::SeqCst), 1);
        let paused = pausing.as_mut().poll(&mut context);
        assert!(paused.is_ready());
        assert_eq!(guest.0.load(Ordering::SeqCst), 0);

        drop(paused);
        assert_eq!(guest.0.load(Ordering::SeqCst), 1);
        assert!(gate.poll_enter(&guest_waker).is_ready());
    }
}
