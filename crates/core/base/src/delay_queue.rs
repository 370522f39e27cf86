//! Timers as plain data: a queue of keys with deadlines.

use std::collections::BTreeSet;
use std::hash::Hash;

use crate::{Instant, LookupMap};

/// Keys and the instants at which they are due. Each key has at most one deadline, and ties are
/// broken by key order.
#[derive(Clone, Debug)]
pub struct DelayQueue<K> {
    by_instant: BTreeSet<(Instant, K)>,
    by_key: LookupMap<K, Instant>,
}

impl<K> Default for DelayQueue<K> {
    fn default() -> Self {
        Self {
            by_instant: BTreeSet::new(),
            by_key: LookupMap::default(),
        }
    }
}

impl<K: Ord + Hash + Clone> DelayQueue<K> {
    /// Makes `key` due at `instant`, replacing any previous deadline.
    pub fn set(&mut self, key: K, instant: Instant) {
        self.remove(&key);
        self.by_key.insert(key.clone(), instant);
        self.by_instant.insert((instant, key));
    }

    /// Makes `key` due at `instant`, unless it is already due earlier.
    pub fn set_earlier(&mut self, key: K, instant: Instant) {
        if self.by_key.get(&key).is_none_or(|due| *due > instant) {
            self.set(key, instant);
        }
    }

    /// Cancels the deadline of `key`.
    pub fn remove(&mut self, key: &K) {
        if let Some(instant) = self.by_key.remove(key) {
            self.by_instant.remove(&(instant, key.clone()));
        }
    }

    /// When `key` is due.
    pub fn due(&self, key: &K) -> Option<Instant> {
        self.by_key.get(key).copied()
    }

    /// The earliest deadline.
    pub fn next(&self) -> Option<Instant> {
        self.by_instant.first().map(|(instant, _)| *instant)
    }

    /// Removes and returns the earliest key that is due at `now`.
    pub fn pop(&mut self, now: Instant) -> Option<K> {
        if self.next()? > now {
            return None;
        }
        let (_, key) = self.by_instant.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_out_in_the_order_they_are_due() {
        let mut queue = DelayQueue::default();
        queue.set("late", Instant::from_nanos(20));
        queue.set("soon", Instant::from_nanos(30));
        queue.set("soon", Instant::from_nanos(10));
        queue.set_earlier("late", Instant::from_nanos(40));
        assert_eq!(queue.pop(Instant::from_nanos(5)), None);
        assert_eq!(queue.pop(Instant::from_nanos(20)), Some("soon"));
        assert_eq!(queue.pop(Instant::from_nanos(20)), Some("late"));
        assert!(queue.by_key.is_empty());
    }
}
