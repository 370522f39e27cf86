//! The in-memory log, which implements the `raft` crate's `Storage`.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use crate::{MemberId, MemberKind, SnapshotMark, SnapshotPointer};

/// The entries after `base`, together with the hard state and the latest snapshot.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The position just before the first entry.
    base: SnapshotMark,
    entries: VecDeque<Entry>,
    /// The payload bytes of `entries`.
    bytes: usize,
    hard_state: HardState,
    /// The latest snapshot, which can be sent to peers. The raft crate starts from its membership.
    snapshot: SnapshotPointer,
    /// Whether a peer needed a snapshot that the latest one could not provide.
    snapshot_requested: Cell<bool>,
}

impl Log {
    pub(crate) fn new(
        base: SnapshotMark,
        snapshot: SnapshotPointer,
        hard_state: HardState,
    ) -> Self {
        Self {
            base,
            entries: VecDeque::new(),
            bytes: 0,
            hard_state,
            snapshot,
            snapshot_requested: Cell::new(false),
        }
    }

    /// Appends entries, replacing all existing ones from the first new index onward.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let next = self.base.index + 1 + self.entries.len() as u64;
        assert!(
            first.index > self.base.index && first.index <= next,
            "entry {} does not follow the log, which ends before {next}",
            first.index
        );
        let retained = self.position(first.index);
        self.bytes -= self
            .entries
            .drain(retained..)
            .map(|entry| entry.data.len())
            .sum::<usize>();
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Records a snapshot that has become durable.
    pub(crate) fn set_snapshot(&mut self, snapshot: SnapshotPointer) {
        self.snapshot = snapshot;
    }

    /// Restarts the log after a snapshot from another member.
    pub(crate) fn restart(&mut self, snapshot: SnapshotPointer) {
        self.entries.clear();
        self.bytes = 0;
        self.base = snapshot.mark;
        self.snapshot = snapshot;
    }

    /// Returns whether a new snapshot is needed for a peer, and clears that flag.
    pub(crate) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }

    pub(crate) fn snapshot(&self) -> &SnapshotPointer {
        &self.snapshot
    }

    /// Returns the index just before the longest run of entries that ends at `end` and stays within
    /// both limits.
    pub(crate) fn before_tail(&self, end: u64, entries_max: u64, bytes_max: usize) -> u64 {
        let lowest = end.saturating_sub(entries_max);
        let mut bytes = 0;
        let tail = self
            .entries
            .iter()
            .rev()
            .skip_while(|entry| entry.index > end);
        let too_large = tail.take_while(|entry| entry.index > lowest).find(|entry| {
            bytes += entry.data.len();
            bytes > bytes_max
        });
        too_large.map_or(lowest, |entry| entry.index)
    }

    /// Discards entries up to `index`, which a snapshot must cover.
    pub(crate) fn compact(&mut self, index: u64) {
        while self.base.index < index {
            let Some(entry) = self.entries.pop_front() else {
                break;
            };
            self.bytes -= entry.data.len();
            self.base = SnapshotMark {
                index: entry.index,
                term: entry.term,
            };
        }
    }

    /// Frees the memory that discarded entries have left.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn first(&self) -> u64 {
        self.base.index + 1
    }

    pub(crate) fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    fn position(&self, index: u64) -> usize {
        (index - self.base.index - 1) as usize
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.snapshot.membership.to_raft(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} were asked for, the log ends at {}",
            self.last()
        );
        let mut entries: Vec<Entry> = self
            .entries
            .range(self.position(low)..self.position(low) + (high - low) as usize)
            .cloned()
            .collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base.index {
            return Ok(self.base.term);
        }
        if index < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        self.entries
            .get(self.position(index))
            .map(|entry| entry.term)
            .ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot> {
        let SnapshotPointer { mark, membership } = &self.snapshot;
        // A member rejects a snapshot whose membership does not include it.
        let knows = membership.kind_of(MemberId(to)) != MemberKind::Outside;
        if mark.index == 0 || mark.index < request_index || !knows {
            self.snapshot_requested.set(true);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        // This is only a descriptor. The state itself is transferred separately.
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = mark.index;
        metadata.term = mark.term;
        metadata.set_conf_state(membership.to_raft());
        Ok(snapshot)
    }
}
