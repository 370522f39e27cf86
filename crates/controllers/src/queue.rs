//! The work queue of all controllers: each key at most once, in the order of first need, with
//! timers and back-off.
//!
//! It knows no controller and no object: only slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coracle_api::ObjectKey;
use coracle_base::{Backoff, DelayQueue, Instant};

/// How many keys of one controller stand in the common line. A deleted owner wakes all its pods,
/// which must not delay other controllers.
const SHARE_MAX: usize = 256;

/// A controller's number and a key of it.
pub(crate) type Slot = (usize, ObjectKey);

/// Slots that are ready, that wait for an instant, and that must rest.
///
/// It holds a slot at most once in each part, so objects times controllers bound it.
#[derive(Debug, Default)]
pub struct Queue {
    ready: VecDeque<Slot>,
    /// By the controller's number.
    shares: BTreeMap<usize, Share>,
    /// The slots in `ready` and in every backlog.
    queued: BTreeSet<Slot>,
    delayed: DelayQueue<Slot>,
    resting: DelayQueue<Slot>,
    /// Slots that were asked for while they rest.
    woken: BTreeSet<Slot>,
    backoffs: BTreeMap<Slot, Backoff>,
}

/// One controller's part of the slots that are due.
#[derive(Debug, Default)]
struct Share {
    in_line: usize,
    backlog: VecDeque<Slot>,
    adds: u64,
    retries: u64,
}

/// The figures of one controller's keys, as client-go's work queue counts them.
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
    /// Asks for a slot; nothing happens when it is asked for already.
    pub fn add(&mut self, slot: Slot) {
        if self.resting.due(&slot).is_some() {
            self.woken.insert(slot);
        } else if self.queued.insert(slot.clone()) {
            let share = self.shares.entry(slot.0).or_default();
            share.adds += 1;
            if share.in_line < SHARE_MAX {
                share.in_line += 1;
                self.ready.push_back(slot);
            } else {
                share.backlog.push_back(slot);
            }
        }
    }

    /// Asks for a slot at an instant, or earlier when it is asked for earlier.
    pub fn add_at(&mut self, slot: Slot, instant: Instant) {
        self.delayed.set_earlier(slot, instant);
    }

    /// Asks for a slot after its next wait. `backoff` gives the waits of a slot that has not failed
    /// before.
    pub fn add_after_failure(&mut self, slot: Slot, backoff: Backoff, now: Instant) {
        let wait = self
            .backoffs
            .entry(slot.clone())
            .or_insert(backoff)
            .next_wait();
        self.shares.entry(slot.0).or_default().retries += 1;
        self.add_at(slot, now + wait);
    }

    /// A slot succeeded: its next failure waits the shortest time again.
    pub fn forget_failures(&mut self, slot: &Slot) {
        self.backoffs.remove(slot);
    }

    /// Holds a slot back until an instant, even if it is added again.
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
        match share.backlog.pop_front() {
            Some(next) => self.ready.push_back(next),
            None => share.in_line -= 1,
        }
        // This reconcile asks for the delayed wake-up again if it still needs it.
        self.delayed.remove(&slot);
        Some(slot)
    }

    /// When [`Self::pop`] has something: at once (the origin), at an instant, or never.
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

    /// The figures of the controller with this number.
    pub fn statistics(&self, controller: usize) -> QueueStatistics {
        let Some(Share {
            in_line,
            backlog,
            adds,
            retries,
        }) = self.shares.get(&controller)
        else {
            return QueueStatistics::default();
        };
        QueueStatistics {
            depth: in_line + backlog.len(),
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
