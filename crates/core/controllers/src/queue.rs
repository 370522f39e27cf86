//! The work queue shared by all controllers. It holds each key at most once, in the order first
//! added, with timers and backoff.
//!
//! The queue knows nothing about controllers or objects, only slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coracle_api::ObjectKey;
use coracle_base::{Backoff, DelayQueue, Instant, LookupMap};

/// The maximum number of one controller's keys in the shared queue. Deleting an owner queues all
/// its pods, which must not delay other controllers.
const SHARE_MAX: usize = 256;

/// A controller's index and one of its keys.
pub(crate) type Slot = (usize, ObjectKey);

/// A queue of slots that are ready, delayed or paused.
///
/// Each part holds a slot at most once, so its size is limited to the number of objects times the
/// number of controllers.
#[derive(Debug, Default)]
pub struct Queue {
    ready: VecDeque<Slot>,
    /// Each controller's share, by controller index.
    shares: BTreeMap<usize, Share>,
    /// The slots in `ready` and in every backlog.
    queued: BTreeSet<Slot>,
    delayed: DelayQueue<Slot>,
    resting: DelayQueue<Slot>,
    /// The slots that were added while paused.
    woken: BTreeSet<Slot>,
    backoffs: LookupMap<Slot, Backoff>,
}

/// One controller's share of the slots that are due.
#[derive(Debug, Default)]
struct Share {
    in_queue: usize,
    backlog: VecDeque<Slot>,
    adds: u64,
    retries: u64,
}

/// The statistics of one controller's keys, as client-go's work queue counts them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStatistics {
    /// The keys that are due and wait for a reconcile.
    pub depth: usize,
    /// How often a key became due.
    pub adds: u64,
    /// How often a key was delayed after a failure.
    pub retries: u64,
}

impl Queue {
    /// Adds a slot, unless it is already queued.
    pub fn add(&mut self, slot: Slot) {
        if self.resting.due(&slot).is_some() {
            self.woken.insert(slot);
        } else if self.queued.insert(slot.clone()) {
            let share = self.shares.entry(slot.0).or_default();
            share.adds += 1;
            if share.in_queue < SHARE_MAX {
                share.in_queue += 1;
                self.ready.push_back(slot);
            } else {
                share.backlog.push_back(slot);
            }
        }
    }

    /// Adds a slot at the given time, unless it is already scheduled for an earlier one.
    pub fn add_at(&mut self, slot: Slot, instant: Instant) {
        self.delayed.set_earlier(slot, instant);
    }

    /// Adds a slot after its next backoff delay. `backoff` is the initial state for a slot that has
    /// not failed before.
    pub fn add_after_failure(&mut self, slot: Slot, backoff: Backoff, now: Instant) {
        let wait = self
            .backoffs
            .entry(slot.clone())
            .or_insert(backoff)
            .next_wait();
        self.shares.entry(slot.0).or_default().retries += 1;
        self.add_at(slot, now + wait);
    }

    /// Resets a slot's backoff after a success.
    pub fn forget_failures(&mut self, slot: &Slot) {
        self.backoffs.remove(slot);
    }

    /// Pauses a slot until the given time, even if it is added again.
    pub fn rest(&mut self, slot: Slot, until: Instant) {
        self.resting.set(slot, until);
    }

    /// Takes the next slot that is ready.
    pub fn pop(&mut self, now: Instant) -> Option<Slot> {
        while let Some(slot) = self.resting.pop(now) {
            if self.woken.remove(&slot) {
                self.add(slot);
            }
        }
        while let Some(slot) = self.delayed.pop(now) {
            self.add(slot);
        }
        let slot = self.ready.pop_front()?;
        self.queued.remove(&slot);
        let share = self.shares.entry(slot.0).or_default();
        // The controller's next slot joins the back of the queue, so controllers take turns.
        if let Some(next) = share.backlog.pop_front() {
            self.ready.push_back(next);
        } else {
            share.in_queue -= 1;
            // Free the memory that the backlog needed during a burst.
            share.backlog.shrink_to(SHARE_MAX);
        }
        // The reconcile will request the delayed wake-up again if it still needs it.
        self.delayed.remove(&slot);
        Some(slot)
    }

    /// Returns when [`Self::pop`] will next yield a slot: [`Instant::ZERO`] for immediately, or
    /// `None` for never.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if !self.ready.is_empty() {
            return Some(Instant::ZERO);
        }
        let rested = if self.woken.is_empty() {
            None
        } else {
            self.resting.next()
        };
        [self.delayed.next(), rested].into_iter().flatten().min()
    }

    /// Returns the statistics of the controller with this index.
    pub fn statistics(&self, controller: usize) -> QueueStatistics {
        let Some(Share {
            in_queue,
            backlog,
            adds,
            retries,
        }) = self.shares.get(&controller)
        else {
            return QueueStatistics::default();
        };
        QueueStatistics {
            depth: in_queue + backlog.len(),
            adds: *adds,
            retries: *retries,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::key_of;

    #[test]
    fn a_flood_of_one_controller_keeps_its_order_and_delays_another_by_one_share() {
        let mut queue = Queue::default();
        let mut slots: Vec<Slot> = (0..1000)
            .map(|n| (0, key_of(&format!("pod/p{n}"))))
            .collect();
        for slot in &slots {
            queue.add(slot.clone());
        }
        queue.add((1, key_of("node/a")));
        slots.insert(SHARE_MAX, (1, key_of("node/a")));
        assert_eq!(queue.queued.len(), slots.len());
        assert_eq!(
            queue.statistics(0),
            QueueStatistics {
                depth: 1000,
                adds: 1000,
                retries: 0
            }
        );
        assert_eq!(
            std::iter::from_fn(|| queue.pop(Instant::ZERO)).collect::<Vec<_>>(),
            slots
        );
    }
}
