//! Rebuilds the files of a copy from its checkpoint and its log, without a Raft group.

use coracle_base::wire::WireError;
use coracle_raft::{EntryKind, LogEntry};

use super::state::State;
use crate::Tree;

/// The state of a copy that is read on its own. The default is that of a new volume.
#[derive(Debug, Default)]
pub struct Replay {
    state: State,
    applied: u64,
}

impl Replay {
    /// Starts from the checkpoint that was saved for the entry at `index`.
    ///
    /// # Errors
    ///
    /// Fails if the checkpoint is malformed, or has another format version.
    pub fn from_checkpoint(index: u64, saved: &[u8]) -> Result<Self, WireError> {
        Ok(Self {
            state: State::decode(saved)?,
            applied: index,
        })
    }

    /// Applies a log up to its first missing or invalid entry. As in a revival, the entries need not
    /// be known to be committed, because any of them may have been acknowledged.
    pub fn apply(&mut self, entries: &[LogEntry]) {
        for entry in entries {
            if entry.index <= self.applied {
                continue;
            }
            if entry.index != self.applied + 1 {
                return;
            }
            if entry.kind == EntryKind::Normal {
                // Apply the entry to a clone, because a failure would leave it partly applied.
                let mut next = self.state.clone();
                if next.apply(entry.index, &entry.data).is_err() {
                    return;
                }
                self.state = next;
            }
            self.applied = entry.index;
        }
    }

    /// The index of the last entry that the tree includes.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    pub fn tree(&self) -> &Tree {
        &self.state.tree
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_skips_neither_a_missing_entry_nor_an_invalid_one() {
        let entry = |index, data: &'static str| LogEntry {
            index,
            data: data.into(),
            ..LogEntry::default()
        };
        let mut replay = Replay::default();
        replay.apply(&[entry(1, ""), entry(3, "")]);
        assert_eq!(replay.applied(), 1);
        replay.apply(&[entry(1, ""), entry(2, ""), entry(3, "?"), entry(4, "")]);
        assert_eq!(replay.applied(), 2);
    }
}
