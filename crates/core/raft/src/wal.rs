//! The data that a member persists and restores on its next start.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Membership;
use crate::membership::Step;

/// The sequence number of a batch. When a batch is durable, so are all earlier ones.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PersistId(pub u64);

/// The purpose of an entry.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum EntryKind {
    /// Data for the state machine, or the empty entry with which a leader begins its term.
    #[default]
    Normal,
    /// A membership change.
    Membership,
}

/// One entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The position in the log, starting at 1.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    pub kind: EntryKind,
    /// The payload, which is empty for the entry with which a leader begins its term.
    pub data: Bytes,
}

/// The state that a member must never forget (Raft, section 5.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: u64,
    /// The member that got this member's vote in that term, or zero for none.
    pub vote: u64,
    /// The highest index that the member knows to be committed.
    pub commit: u64,
}

/// The index and term of a snapshot's last entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMark {
    pub index: u64,
    pub term: u64,
}

/// The snapshot that precedes a log, with its membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPointer {
    pub mark: SnapshotMark,
    /// The membership as of the snapshot's last entry.
    pub membership: Membership,
}

/// One atomic write to the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalBatch {
    /// Whether to discard the whole log first. It then restarts after `snapshot`, which came from
    /// another member.
    pub restart: bool,
    /// Entries to append. They replace the log from the first entry's index onward.
    pub entries: Vec<LogEntry>,
    /// The new hard state.
    pub hard_state: Option<HardState>,
    /// A new snapshot, from which the member will restore its state.
    pub snapshot: Option<SnapshotPointer>,
    /// Entries up to this index (inclusive) are no longer needed.
    pub compact_to: Option<u64>,
}

impl WalBatch {
    /// The approximate size of the batch in the log, in bytes.
    pub fn size(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len() + 24).sum()
    }
}

/// A member's durable state from before its restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    pub hard_state: HardState,
    /// The snapshot that the state was loaded from, or the default value if there is none.
    pub snapshot: SnapshotPointer,
    /// The position just before the first of `entries`. This is the snapshot's position, or an
    /// earlier one if the log keeps entries from before the snapshot.
    pub base: SnapshotMark,
    /// The log, without gaps.
    pub entries: Vec<LogEntry>,
}

/// The reason why a member cannot start from a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidLog {
    /// An entry is missing.
    #[error("it has entry {found} where {expected} should be")]
    Gap {
        /// The index that should come next.
        expected: u64,
        /// The actual index.
        found: u64,
    },
    /// The terms decrease along the log, or the last entry's term is newer than the hard state's.
    #[error("the term of entry {0} is inconsistent with the entries around it")]
    Term(u64),
    /// A membership change is unreadable, has a newer format version, or is invalid for the group.
    #[error("entry {0} is not a membership change that this version can apply")]
    Change(u64),
    /// Committed entries are missing.
    #[error("it ends before entry {0}, which was committed")]
    Short(u64),
    /// The snapshot's membership is invalid.
    #[error("its initial membership is invalid")]
    Group,
}

impl Restored {
    /// Checks that a member can start from this state. Call it on data from disk, because Raft
    /// panics on a log with gaps.
    ///
    /// # Errors
    ///
    /// Returns the first defect found.
    pub fn check(&self) -> Result<(), InvalidLog> {
        let mut last = self.base.index;
        let mut term = self.base.term;
        for entry in &self.entries {
            if entry.index != last.saturating_add(1) {
                return Err(InvalidLog::Gap {
                    expected: last.saturating_add(1),
                    found: entry.index,
                });
            }
            if entry.term < term {
                return Err(InvalidLog::Term(entry.index));
            }
            last = entry.index;
            term = entry.term;
        }
        if term > self.hard_state.term {
            return Err(InvalidLog::Term(last));
        }
        let committed = self.hard_state.commit.max(self.snapshot.mark.index);
        if committed > last {
            return Err(InvalidLog::Short(committed));
        }
        // The log must start no later than the snapshot ends, or the entries in between are lost.
        if self.snapshot.mark.index < self.base.index {
            return Err(InvalidLog::Gap {
                expected: self.snapshot.mark.index + 1,
                found: self.base.index + 1,
            });
        }
        // An empty group is valid: the member is waiting to be added.
        if self.snapshot.membership != Membership::default() && !self.snapshot.membership.is_valid()
        {
            return Err(InvalidLog::Group);
        }
        self.check_changes()
    }

    /// Checks that every membership change after the snapshot is valid, because Raft panics on an
    /// invalid one. A leader only begins a change after applying the previous one, so the changes
    /// must fit in sequence unless they are corrupt.
    fn check_changes(&self) -> Result<(), InvalidLog> {
        let behind = self
            .entries
            .iter()
            .filter(|entry| entry.index > self.snapshot.mark.index);
        let mut group = self.snapshot.membership.clone();
        for entry in behind.filter(|entry| entry.kind == EntryKind::Membership) {
            let step = Step::decode(&entry.data).ok();
            group = step
                .and_then(|step| group.after(&step))
                .ok_or(InvalidLog::Change(entry.index))?;
        }
        Ok(())
    }

    /// Applies a batch. This is the reference behavior for a driver's log.
    pub fn write(&mut self, batch: WalBatch) {
        if let Some(pointer) = batch.snapshot {
            if batch.restart {
                self.entries.clear();
                self.base = pointer.mark;
            }
            self.snapshot = pointer;
        }
        if let Some(first) = batch.entries.first() {
            let retained = self
                .entries
                .partition_point(|entry| entry.index < first.index);
            self.entries.truncate(retained);
            self.entries.extend(batch.entries);
        }
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        if let Some(index) = batch.compact_to
            && let Ok(position) = self
                .entries
                .binary_search_by_key(&index, |entry| entry.index)
        {
            self.base = SnapshotMark {
                index,
                term: self.entries[position].term,
            };
            self.entries.drain(..=position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberId;

    fn log(entries: &[(u64, u64)]) -> Restored {
        let entry = |(index, term): &(u64, u64)| LogEntry {
            index: *index,
            term: *term,
            ..LogEntry::default()
        };
        let term = entries.last().map_or(0, |(_, term)| *term);
        Restored {
            hard_state: HardState {
                term,
                ..HardState::default()
            },
            entries: entries.iter().map(entry).collect(),
            ..Restored::default()
        }
    }

    #[test]
    fn the_check_accepts_valid_logs_and_rejects_invalid_ones() {
        log(&[]).check().unwrap();
        log(&[(1, 1), (2, 1), (3, 4)]).check().unwrap();
        assert_eq!(
            log(&[(1, 1), (3, 1)]).check(),
            Err(InvalidLog::Gap {
                expected: 2,
                found: 3
            })
        );
        assert_eq!(log(&[(1, 2), (2, 1)]).check(), Err(InvalidLog::Term(2)));
        let with = |change: fn(&mut Restored)| {
            let mut log = log(&[(1, 1), (2, 1)]);
            change(&mut log);
            log.check()
        };
        assert_eq!(
            with(|log| log.hard_state.term = 0),
            Err(InvalidLog::Term(2))
        );
        assert_eq!(
            with(|log| log.hard_state.commit = 3),
            Err(InvalidLog::Short(3))
        );
        assert_eq!(
            with(|log| log.entries[1].kind = EntryKind::Membership),
            Err(InvalidLog::Change(2))
        );
        assert_eq!(
            with(|log| log.snapshot.membership.learners = vec![MemberId(1)]),
            Err(InvalidLog::Group)
        );
    }
}
