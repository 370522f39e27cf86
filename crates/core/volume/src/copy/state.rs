//! The replicated state of a volume, and the log entries that change it.

use bytes::Bytes;
use coracle_base::wire::{self, WireError};
use serde::{Deserialize, Serialize};

use super::EntryError;
use crate::placement::Roster;
use crate::tree::{Increment, SavedTree};
use crate::{Change, Checkpoint, Operation, PAGE_BYTES, Tree};

/// The format version of entries and snapshots.
const FORMAT: u8 = 1;

/// The start of an entry. The order of the variants is part of the format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Command {
    /// Starts a session and ends the previous one. It has no effect if the previous session has a
    /// later epoch.
    Attach {
        epoch: u64,
    },
    /// A batch of changes, which fill the rest of the entry. They are applied only if this is the
    /// next batch of the current session, so proposing a batch twice or too late has no effect.
    Batch {
        session: u64,
        sequence: u64,
    },
    Roster(Roster),
}

impl Command {
    /// Reads the start of an entry, which may not be committed yet.
    pub(super) fn decode(data: &[u8]) -> Result<Self, WireError> {
        wire::take(&mut wire::strip_version(FORMAT, data)?)
    }

    pub(super) fn encode(&self, changes: &[Change]) -> Bytes {
        self.encode_in(Vec::new(), changes)
    }

    /// Like [`Self::encode`], but writes into `bytes`, which must be empty.
    pub(super) fn encode_in(&self, mut bytes: Vec<u8>, changes: &[Change]) -> Bytes {
        wire::append(&mut bytes, &(FORMAT, self));
        bytes.reserve(changes.iter().map(Change::size).sum());
        for change in changes {
            wire::append(&mut bytes, change);
        }
        bytes.into()
    }
}

/// Returns the offsets, in ascending order, at which a log entry contains a whole page of a file.
/// The entry may be malformed.
///
/// Later checkpoints pass the same memory to [`Storage::write_block`](super::Storage::write_block).
/// A disk that knows these offsets can therefore store each page once, for both the log and the
/// block.
pub fn page_offsets(entry: &Bytes) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut rest = wire::strip_version(FORMAT, entry).unwrap_or_default();
    let Ok(Command::Batch { .. }) = wire::take(&mut rest) else {
        return offsets;
    };
    let mut changes = entry.slice_ref(rest);
    while let Ok(change) = Change::take(&mut changes) {
        if let Operation::Write { offset, bytes, .. } = change.operation {
            // The data is the last field of a change.
            let end = entry.len() - changes.len();
            let unaligned = (offset.wrapping_neg() % PAGE_BYTES as u64) as usize;
            let starts = (end - bytes.len() + unaligned..end).step_by(PAGE_BYTES);
            offsets.extend(starts.filter(|start| start + PAGE_BYTES <= end));
        }
    }
    offsets
}

/// What the log has established apart from the files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) incarnation: u64,
    /// The epoch of the current session.
    pub(super) epoch: u64,
    /// The index of the entry that started the current session, or zero if there is none.
    pub(super) session: u64,
    /// The number of batches that the current session has committed.
    pub(super) batches: u64,
    pub(super) roster: Roster,
}

/// The result of applying a prefix of the log. A clone is cheap.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) header: Header,
    pub(super) tree: Tree,
}

impl State {
    /// Applies a committed entry. After an error, the state must not be used.
    pub(super) fn apply(&mut self, index: u64, data: &Bytes) -> Result<(), EntryError> {
        if data.is_empty() {
            return Ok(());
        }
        let mut rest = wire::strip_version(FORMAT, data)?;
        let header = &mut self.header;
        match wire::take(&mut rest)? {
            Command::Attach { epoch } if epoch >= header.epoch => {
                header.epoch = epoch;
                header.session = index;
                header.batches = 0;
                self.tree.release_orphans();
            }
            Command::Batch { session, sequence }
                if session == header.session && sequence == header.batches =>
            {
                header.batches = sequence.saturating_add(1);
                let mut changes = data.slice(data.len() - rest.len()..);
                while !changes.is_empty() {
                    self.tree.apply(&Change::take(&mut changes)?)?;
                }
            }
            Command::Roster(roster) => header.roster = roster,
            // This is the fencing. A replaced writer can still get entries into the log, but every
            // copy ignores them, so they are never acknowledged.
            Command::Attach { .. } | Command::Batch { .. } => {}
        }
        Ok(())
    }

    pub(super) fn encode(header: &Header, checkpoint: &Checkpoint) -> Bytes {
        let mut bytes = wire::encode(&(FORMAT, header));
        bytes.extend(checkpoint.encode());
        bytes.into()
    }

    /// Returns the bytes to append to the encoding of an earlier state.
    pub(super) fn encode_increment(header: &Header, increment: &Increment) -> Vec<u8> {
        wire::encode(&(header, increment))
    }

    /// Decodes a whole state, and applies the increments that follow it.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut rest = wire::strip_version(FORMAT, bytes)?;
        let mut header = wire::take(&mut rest)?;
        let mut saved = SavedTree::take(&mut rest)?;
        while !rest.is_empty() {
            header = wire::take(&mut rest)?;
            saved.apply(wire::take(&mut rest)?);
        }
        let tree = saved.into_tree()?;
        Ok(Self { header, tree })
    }
}
