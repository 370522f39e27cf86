//! A channel that holds only its latest value, with the interface of `tokio::sync::watch`.
//!
//! tokio's channel wakes its receivers in a random order, from a generator that stable tokio does
//! not let a program seed. This one wakes them in the order in which they began to wait, so that a
//! run under virtual time can be replayed. Those in [`Receiver::wake_when`] come after the others.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, oneshot};
use tokio::task::coop::cooperative;

/// A reference to the value. Senders wait until it is dropped.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// All senders have been dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("channel closed")]
pub struct Closed;

#[derive(Debug)]
struct Shared<T> {
    value: RwLock<T>,
    /// The number of changes. It only grows while the value is locked for writing.
    version: AtomicU64,
    senders: AtomicUsize,
    /// Notified after each change, and when the last sender is dropped.
    wakes: Notify,
    /// Whoever needs both locks takes that of the value first.
    waiters: Mutex<Waiters<T>>,
}

/// The pending calls of [`Receiver::wake_when`].
struct Waiters<T> {
    /// Sorted by ID. Every change visits them all anyway, and a B-tree would be compiled for each
    /// `T`.
    by_id: Vec<Waiter<T>>,
    next_id: u64,
}

struct Waiter<T> {
    id: u64,
    condition: Condition<T>,
    satisfied: oneshot::Sender<()>,
}

type Condition<T> = Box<dyn Fn(&T) -> bool + Send>;

impl<T> fmt::Debug for Waiters<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} waiters", self.by_id.len())
    }
}

/// Removes a [`Waiter`] when its future is dropped.
struct WaiterGuard<'a, T> {
    shared: &'a Shared<T>,
    id: u64,
}

impl<T> Drop for WaiterGuard<'_, T> {
    fn drop(&mut self) {
        let by_id = &mut self.shared.waiters.lock().by_id;
        if let Ok(index) = by_id.binary_search_by_key(&self.id, |waiter| waiter.id) {
            by_id.remove(index);
        }
    }
}

impl<T> Shared<T> {
    fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    fn is_closed(&self) -> bool {
        self.senders.load(Ordering::SeqCst) == 0
    }

    fn add_waiter(
        &self,
        condition: Condition<T>,
        satisfied: oneshot::Sender<()>,
    ) -> Result<WaiterGuard<'_, T>, Closed> {
        let mut waiters = self.waiters.lock();
        // The last sender takes this lock after it has closed the channel, so no waiter is left.
        if self.is_closed() {
            return Err(Closed);
        }
        let id = waiters.next_id;
        waiters.next_id += 1;
        waiters.by_id.push(Waiter {
            id,
            condition,
            satisfied,
        });
        Ok(WaiterGuard { shared: self, id })
    }

    fn take_satisfied_waiters(&self, value: &T) -> Vec<Waiter<T>> {
        let by_id = &mut self.waiters.lock().by_id;
        let satisfied = by_id.extract_if(.., |waiter| (waiter.condition)(value));
        satisfied.collect()
    }

    /// Waits until the version differs from `seen`.
    async fn changed_since(&self, seen: u64) -> Result<(), Closed> {
        loop {
            // This future receives every notification from its creation on, so none is missed.
            let woken = self.wakes.notified();
            // Read this before the version, because a sender may change the value and then close.
            let is_closed = self.is_closed();
            if self.version() != seen {
                return Ok(());
            }
            if is_closed {
                return Err(Closed);
            }
            woken.await;
        }
    }
}

/// Creates a channel with its first value, which the receiver counts as seen.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// Changes the value. The channel closes when its last sender is dropped.
#[derive(Debug)]
pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            wakes: Notify::new(),
            waiters: Mutex::new(Waiters {
                by_id: Vec::new(),
                next_id: 0,
            }),
        }))
    }

    /// Creates a receiver that counts the current value as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver {
            shared: Arc::clone(&self.0),
            seen: self.0.version(),
        }
    }

    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.value.read())
    }

    /// Modifies the value, and wakes the receivers if `modify` returns true.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::SeqCst);
        let value = RwLockWriteGuard::downgrade(value);
        let waiters = self.0.take_satisfied_waiters(&value);
        drop(value);
        self.0.wakes.notify_waiters();
        for waiter in waiters {
            // The receiver may have just stopped waiting.
            let _ = waiter.satisfied.send(());
        }
        true
    }

    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            modify(value);
            true
        });
    }

    /// Sets the value, and returns the previous one.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|current| std::mem::swap(current, &mut value));
        value
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.wakes.notify_waiters();
            let waiters = std::mem::take(&mut self.0.waiters.lock().by_id);
            drop(waiters);
        }
    }
}

/// Reads the value and waits for changes. A clone has seen what the original has.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Receiver<T> {
    /// Returns the value, without marking it as seen.
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.value.read())
    }

    /// Returns the value, and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version();
        Ref(value)
    }

    /// Returns whether the value is unseen. Fails once the channel has closed, even if it is.
    pub fn has_changed(&self) -> Result<bool, Closed> {
        if self.shared.is_closed() {
            return Err(Closed);
        }
        Ok(self.shared.version() != self.seen)
    }

    pub fn mark_changed(&mut self) {
        self.seen = self.seen.wrapping_sub(1);
    }

    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.version();
    }

    /// Waits for an unseen value, and marks it as seen. Fails if the channel closes without one.
    /// Dropping the future loses no change.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        cooperative(self.shared.changed_since(self.seen)).await?;
        self.mark_unchanged();
        Ok(())
    }

    /// Waits for a value that satisfies the condition, beginning with the current one. Fails if the
    /// channel closes without one.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        let Self { shared, seen } = self;
        let shared: &Shared<T> = shared;
        cooperative(async move {
            loop {
                // The block releases the lock before the wait.
                {
                    let value = shared.value.read();
                    *seen = shared.version();
                    if condition(&value) {
                        return Ok::<_, Closed>(Ref(value));
                    }
                }
                shared.changed_since(*seen).await?;
            }
        })
        .await
    }

    /// Like [`Self::wait_for`], but the sender checks the condition, so that other values do not
    /// wake the task. The condition must be quick and must not use this channel. The value is not
    /// marked as seen.
    pub async fn wake_when(
        &self,
        condition: impl Fn(&T) -> bool + Send + 'static,
    ) -> Result<(), Closed> {
        cooperative(async {
            let (satisfied, woken) = oneshot::channel();
            // The value stays locked until the waiter is added, so that no change is missed.
            let _guard = {
                let value = self.shared.value.read();
                if condition(&value) {
                    return Ok(());
                }
                self.shared.add_waiter(Box::new(condition), satisfied)?
            };
            woken.await.map_err(|_| Closed)
        })
        .await
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            seen: self.seen,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake, Waker};

    use tokio::sync::mpsc;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn only_a_matching_value_or_the_close_wakes_a_receiver_with_a_condition() {
        let (sender, receiver) = channel(0);
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        let [matching, abandoned, unmatched] = [2, 3, 4].map(|wanted| {
            let mut wait = Box::pin(receiver.wake_when(move |value| *value == wanted));
            let polled = wait.as_mut().poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
            wait
        });
        sender.send_replace(1);
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        sender.send_replace(2);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(matching.await, Ok(()));
        drop(abandoned);
        assert_eq!(sender.0.waiters.lock().by_id.len(), 1);
        drop(sender);
        assert_eq!(unmatched.await, Err(Closed));
        assert_eq!(receiver.wake_when(|value| *value == 2).await, Ok(()));
        assert_eq!(receiver.wake_when(|value| *value == 3).await, Err(Closed));
    }

    #[tokio::test]
    async fn receivers_wake_in_the_order_in_which_they_began_to_wait() {
        let sender = Sender::new(false);
        let (woken, mut order) = mpsc::unbounded_channel();
        for number in 0..20 {
            let mut receiver = sender.subscribe();
            let woken = woken.clone();
            tokio::spawn(async move {
                receiver.changed().await.unwrap();
                woken.send(number).unwrap();
            });
        }
        // This task runs after the others, which are all waiting by then.
        tokio::spawn(async move { sender.send_replace(true) });
        for number in 0..20 {
            assert_eq!(order.recv().await, Some(number));
        }
    }

    #[tokio::test]
    async fn a_receiver_sees_the_last_change_before_it_learns_of_the_close() {
        let (sender, mut receiver) = channel(1);
        assert!(!sender.send_if_modified(|_| false));
        assert_eq!(receiver.has_changed(), Ok(false));
        drop(sender.clone());
        assert_eq!(sender.send_replace(2), 1);
        assert_eq!(receiver.has_changed(), Ok(true));
        drop(sender);
        assert_eq!(receiver.changed().await, Ok(()));
        assert_eq!(receiver.changed().await, Err(Closed));
        assert!(receiver.wait_for(|value| *value == 2).await.is_ok());
        assert!(receiver.wait_for(|value| *value == 3).await.is_err());
    }
}
