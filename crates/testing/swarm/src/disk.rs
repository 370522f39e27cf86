//! A simulated disk with latency, which loses unsynced writes on a power failure.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use coracle_base::{Instant, Rng};
use coracle_raft::{LogEntry, PersistId, Restored, WalBatch};
use coracle_store::{Store, StoreOptions};

use crate::Mutation;

/// A range of delays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latency {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Latency {
    /// Draws a random duration in this range.
    pub(crate) fn sample(self, rng: &mut Rng) -> Duration {
        let spread = self.max.saturating_sub(self.min);
        self.min + Duration::from_micros(rng.below(spread.as_micros() as u64))
    }
}

/// The range of write latencies, from a good SSD's to a bad one's.
pub(crate) const LATENCY: Latency = Latency {
    min: Duration::from_micros(100),
    max: Duration::from_millis(4),
};

/// How many batches a disk that fakes fsync keeps in its cache.
const CACHED_MAX: usize = 12;

/// One member's log and snapshots.
pub(crate) struct Disk {
    /// The minimum and maximum write latency.
    latency: Latency,
    /// The current slowdown factor, and when it expires.
    slow: (u32, Instant),
    mutation: Option<Mutation>,
    /// The batches that a disk that fakes fsync has acknowledged but not written.
    cached: VecDeque<WalBatch>,
    /// The term before the log's current one.
    earlier_term: u64,
    log: Option<Restored>,
    /// The snapshots that are complete, by index.
    snapshots: Vec<(u64, Vec<u8>)>,
    /// The batches that are not durable yet, in order.
    pending: VecDeque<(PersistId, WalBatch)>,
    /// When the last pending batch becomes durable.
    busy_until: Instant,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ends = |entry: Option<&LogEntry>| entry.map(|entry| (entry.index, entry.term));
        let log = self.log.as_ref();
        f.debug_struct("Disk")
            .field(
                "entries",
                &log.map(|log| (ends(log.entries.first()), ends(log.entries.last()))),
            )
            .field("hard_state", &log.map(|log| log.hard_state))
            .field("snapshot", &log.map(|log| log.snapshot.mark))
            .field(
                "snapshots",
                &self
                    .snapshots
                    .iter()
                    .map(|(index, _)| *index)
                    .collect::<Vec<_>>(),
            )
            .field("pending", &self.pending.len())
            .finish_non_exhaustive()
    }
}

impl Disk {
    /// Creates an empty disk with this range of write latencies.
    pub(crate) fn new(latency: Latency, mutation: Option<Mutation>) -> Self {
        Self {
            latency,
            slow: (1, Instant::ZERO),
            mutation,
            cached: VecDeque::new(),
            earlier_term: 0,
            log: None,
            snapshots: Vec::new(),
            pending: VecDeque::new(),
            busy_until: Instant::ZERO,
        }
    }

    /// Slows every operation by `factor` until `until`.
    pub(crate) fn slow_down(&mut self, factor: u32, until: Instant) {
        self.slow = (factor, until);
    }

    /// Draws the latency of one write.
    pub(crate) fn latency(&self, now: Instant, rng: &mut Rng) -> Duration {
        let (factor, until) = self.slow;
        self.latency.sample(rng) * if now < until { factor } else { 1 }
    }

    /// Queues a batch and returns the time at which it becomes durable. Batches become durable in
    /// order.
    pub(crate) fn write(
        &mut self,
        id: PersistId,
        batch: WalBatch,
        now: Instant,
        rng: &mut Rng,
    ) -> Instant {
        self.pending.push_back((id, batch));
        self.busy_until = self.busy_until.max(now) + self.latency(now, rng);
        self.busy_until
    }

    /// Makes everything up to this batch durable.
    pub(crate) fn written(&mut self, id: PersistId) {
        while let Some((_, batch)) = self.pending.pop_front_if(|(pending, _)| *pending <= id) {
            self.cached.push_back(batch);
        }
        let lies = if self.mutation == Some(Mutation::SkippedFsync) {
            CACHED_MAX
        } else {
            0
        };
        while self.cached.len() > lies
            && let Some(batch) = self.cached.pop_front()
        {
            self.commit(batch);
        }
    }

    /// Stores a snapshot. The log still decides which one is current. As on a real disk, that one
    /// and all later ones are kept.
    pub(crate) fn keep_snapshot(&mut self, index: u64, bytes: Vec<u8>) {
        let named = self.log.as_ref().map_or(0, |log| log.snapshot.mark.index);
        self.snapshots.retain(|(stored, _)| *stored != index);
        self.snapshots.push((index, bytes));
        self.snapshots.sort_by_key(|(index, _)| *index);
        let newest = self.snapshots.len().saturating_sub(2);
        let mut position = 0;
        self.snapshots.retain(|(index, _)| {
            position += 1;
            *index >= named || position > newest
        });
    }

    /// Whether any batch is not durable yet.
    pub(crate) fn is_writing(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The bytes of a snapshot that is kept.
    pub(crate) fn snapshot(&self, index: u64) -> Option<Vec<u8>> {
        self.snapshots
            .iter()
            .find(|(stored, _)| *stored == index)
            .map(|(_, bytes)| bytes.clone())
    }

    /// Cuts the power. A random prefix of the pending batches survives. The batch being written is
    /// torn and counts as absent, and all later ones are lost. Returns the number of lost batches,
    /// including the torn one.
    pub(crate) fn crash(&mut self, rng: &mut Rng) -> u64 {
        if !self.cached.is_empty() {
            self.pending.clear();
            self.cached.clear();
        }
        if self.mutation == Some(Mutation::VoteForgotten) {
            self.forget_vote();
        }
        let survivors = rng.below(self.pending.len() as u64 + 1);
        for _ in 0..survivors {
            if let Some((_, batch)) = self.pending.pop_front() {
                self.commit(batch);
            }
        }
        let lost = self.pending.len() as u64;
        self.pending.clear();
        self.busy_until = Instant::ZERO;
        lost
    }

    /// The stored state for a start: the state of the last snapshot, and the log.
    pub(crate) fn restored(&self, options: &StoreOptions) -> Option<(Option<Store>, Restored)> {
        let log = self.log.clone()?;
        let index = log.snapshot.mark.index;
        let snapshot = self.snapshots.iter().find(|(saved, _)| *saved == index);
        let store = snapshot.map(|(_, bytes)| {
            Store::restore(options.clone(), bytes).expect("the disk damages nothing")
        });
        assert!(
            index == 0 || store.is_some(),
            "the log names a snapshot that was not kept"
        );
        Some((store, log))
    }

    /// Replaces the log with one that starts after an externally provided snapshot.
    pub(crate) fn replace(&mut self, log: Restored, state: Vec<u8>) {
        self.pending.clear();
        self.cached.clear();
        self.snapshots = vec![(log.snapshot.mark.index, state)];
        self.log = Some(log);
    }

    fn commit(&mut self, batch: WalBatch) {
        let log = self.log.get_or_insert_default();
        let term = log.hard_state.term;
        log.write(batch);
        if log.hard_state.term > term {
            self.earlier_term = term;
        }
    }

    fn forget_vote(&mut self) {
        let Some(log) = &mut self.log else { return };
        log.hard_state.vote = 0;
        let known = log
            .entries
            .last()
            .map_or(log.snapshot.mark.term, |entry| entry.term);
        if known <= self.earlier_term {
            log.hard_state.term = self.earlier_term;
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_raft::HardState;

    use super::*;

    fn batch(index: u64) -> WalBatch {
        let entry = LogEntry {
            index,
            term: 1,
            data: vec![1].into(),
            ..LogEntry::default()
        };
        let hard_state = Some(HardState {
            term: 1,
            vote: 1,
            commit: index,
        });
        WalBatch {
            entries: vec![entry],
            hard_state,
            ..WalBatch::default()
        }
    }

    fn found(disk: &Disk) -> usize {
        disk.restored(&StoreOptions::default())
            .map_or(0, |(_, restored)| restored.entries.len())
    }

    #[test]
    fn a_crash_loses_only_unsynced_writes_and_keeps_the_order() {
        let mut lost = 0;
        for seed in 0..50 {
            let mut disk = Disk::new(LATENCY, None);
            let mut rng = Rng::seeded(seed);
            for index in 1..=4 {
                disk.write(PersistId(index), batch(index), Instant::ZERO, &mut rng);
            }
            disk.written(PersistId(2));
            disk.crash(&mut rng);
            let found = found(&disk);
            assert!((2..=4).contains(&found), "{found} entries");
            let log = disk.log.unwrap_or_default();
            assert!(
                log.entries
                    .iter()
                    .map(|entry| entry.index)
                    .eq(1..=found as u64)
            );
            lost += 4 - found;
        }
        assert!(lost > 0, "no seed lost anything");
    }

    #[test]
    fn a_slow_snapshot_stays_beside_two_later_ones() {
        let mut disk = Disk::new(LATENCY, None);
        for index in [20, 30, 10] {
            disk.keep_snapshot(index, Vec::new());
        }
        assert!(disk.snapshot(10).is_some());
    }

    #[test]
    fn rewritten_entries_replace_the_old_ones() {
        let mut disk = Disk::new(LATENCY, None);
        for index in [1, 2, 3, 2] {
            disk.commit(batch(index));
        }
        assert_eq!(found(&disk), 2);
    }
}
