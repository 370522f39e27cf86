//! Work on a copy's blocks and snapshots. It waits for the disk or takes much CPU time, so the
//! driver runs it outside the copy's lock.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_raft::SnapshotMark;

use super::state::{Header, State};
use crate::placement::CopyId;
use crate::tree::Increment;
use crate::{Block, BlockStore, Checkpoint, Digest, Piece, Tree};

/// Limits the growth of data that is saved in increments.
///
/// Once the saved form has this many times the records that the data needs, it is saved whole
/// again. The cost of doing so is then proportional to the changes since the last whole save.
pub const SAVED_RECORDS_FACTOR: usize = 2;

/// A write failed, for example because the disk is full. The driver logs the cause, and the copy
/// tries again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the disk did not take a write")]
pub struct WriteFailed;

/// The blocks and snapshots of one copy.
pub trait Storage {
    /// Returns a whole block, or `None` if it is absent or unreadable. The caller checks the digest.
    fn read_block(&self, block: Block) -> Option<Bytes>;

    /// Stores a block. If the store already has a block with this digest, the stored one is damaged
    /// and must be replaced.
    ///
    /// If `sources` is not empty, `bytes` is the concatenation of those pieces, and the stored
    /// blocks among them have just been verified. The store may reuse what it already has of them
    /// instead of writing it again.
    fn write_block(
        &mut self,
        block: Block,
        bytes: Bytes,
        sources: &[Piece],
    ) -> Result<(), WriteFailed>;

    /// Makes every readable block durable, also those from before a restart.
    fn sync_blocks(&mut self) -> Result<(), WriteFailed>;

    /// Saves a snapshot atomically and durably. Earlier ones must stay, because the log may still
    /// point to them.
    fn save_snapshot(&mut self, mark: SnapshotMark, bytes: &[u8]) -> Result<(), WriteFailed>;

    /// Like [`Self::save_snapshot`], for the bytes of the snapshot `base` followed by `increment`.
    /// Returns `None` if `base` is gone or unreadable.
    fn extend_snapshot(
        &mut self,
        base: SnapshotMark,
        mark: SnapshotMark,
        increment: &[u8],
    ) -> Option<Result<(), WriteFailed>>;

    /// Deletes all blocks except those of these trees, and all snapshots except this one. See
    /// [`NeededBlocks`](crate::NeededBlocks).
    fn retain(&mut self, trees: &[Tree], snapshot: SnapshotMark);
}

/// A piece of work for [`Storage`].
#[derive(Debug)]
pub struct Task(pub(super) Box<Work>);

/// The result of a [`Task`].
#[derive(Debug)]
pub struct TaskOutcome(pub(super) Box<Outcome>);

/// A state whose contents are all in blocks, at a position of the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    pub(super) mark: SnapshotMark,
    pub(super) state: State,
}

/// A saved checkpoint, which the next checkpoint can extend with an increment.
#[derive(Clone, Debug)]
pub(super) struct Base {
    mark: SnapshotMark,
    tree: Tree,
    /// The number of records that the checkpoint has on disk, including those that its increments
    /// have replaced.
    records: usize,
}

#[derive(Debug)]
pub(super) enum Work {
    Checkpoint {
        mark: SnapshotMark,
        state: State,
        base: Option<Base>,
    },
    /// Deletes the blocks that none of the trees needs.
    Collect {
        trees: Vec<Tree>,
        snapshot: SnapshotMark,
    },
    Encode(Snapshot),
    /// Decodes a received snapshot, and finds the blocks to fetch.
    Inspect {
        transfer: u64,
        bytes: Bytes,
        own: Tree,
        damaged: BTreeSet<Block>,
    },
    /// Stores a block of a snapshot, or replaces a damaged one.
    Store {
        block: Block,
        bytes: Bytes,
        is_repair: bool,
    },
    Save {
        transfer: u64,
        mark: SnapshotMark,
        bytes: Bytes,
    },
    Read {
        to: CopyId,
        blocks: Vec<Block>,
    },
    Verify(Vec<Block>),
}

#[derive(Debug)]
pub(super) enum Outcome {
    Checkpointed(Result<Checkpointed, CheckpointError>),
    Collected,
    Encoded {
        mark: SnapshotMark,
        encoded: Option<Encoded>,
    },
    /// The result is `None` if the snapshot is invalid.
    Inspected {
        transfer: u64,
        result: Option<Inspection>,
    },
    Stored {
        block: Block,
        is_repair: bool,
        result: Result<(), WriteFailed>,
    },
    Saved {
        transfer: u64,
        result: Result<(), WriteFailed>,
    },
    Read {
        to: CopyId,
        found: Vec<Bytes>,
        missing: Vec<Block>,
    },
    Verified {
        damaged: Vec<Block>,
    },
}

#[derive(Debug)]
pub(super) struct Checkpointed {
    pub(super) snapshot: Snapshot,
    pub(super) checkpoint: Checkpoint,
    pub(super) base: Box<Base>,
}

#[derive(Debug)]
pub(super) enum CheckpointError {
    Damaged(Block),
    Write,
}

impl From<WriteFailed> for CheckpointError {
    fn from(WriteFailed: WriteFailed) -> Self {
        Self::Write
    }
}

#[derive(Clone, Debug)]
pub(super) struct Encoded {
    pub(super) bytes: Bytes,
    pub(super) digest: Digest,
}

#[derive(Debug)]
pub(super) struct Inspection {
    pub(super) state: State,
    pub(super) missing: BTreeSet<Block>,
}

impl Task {
    /// Does the work. Its failures are part of the outcome.
    pub fn run(self, storage: &mut impl Storage) -> TaskOutcome {
        let mut storage = Checked(storage);
        let outcome = match *self.0 {
            Work::Checkpoint { mark, state, base } => {
                Outcome::Checkpointed(storage.checkpoint(mark, state, base))
            }
            Work::Collect { trees, snapshot } => {
                storage.0.retain(&trees, snapshot);
                Outcome::Collected
            }
            Work::Encode(Snapshot { mark, state }) => {
                // The tree has no changed blocks, so this does not touch the disk.
                let checkpoint = state.tree.checkpoint(&mut storage).ok();
                let encoded = checkpoint.map(|checkpoint| {
                    let bytes = State::encode(&state.header, &checkpoint);
                    let digest = Digest::of(&bytes);
                    Encoded { bytes, digest }
                });
                Outcome::Encoded { mark, encoded }
            }
            Work::Inspect {
                transfer,
                bytes,
                own,
                damaged,
            } => {
                let result = storage.inspect(&bytes, &own, &damaged);
                Outcome::Inspected { transfer, result }
            }
            Work::Store {
                block,
                bytes,
                is_repair,
            } => {
                let mut result = storage.store(block, bytes, &[]);
                if is_repair {
                    result = result.and_then(|()| storage.0.sync_blocks());
                }
                Outcome::Stored {
                    block,
                    is_repair,
                    result,
                }
            }
            Work::Save {
                transfer,
                mark,
                bytes,
            } => {
                let result = storage.save(mark, &bytes);
                Outcome::Saved { transfer, result }
            }
            Work::Read { to, blocks } => {
                let mut found = Vec::new();
                let mut missing = Vec::new();
                for block in blocks {
                    match storage.intact(block) {
                        Some(bytes) => found.push(bytes),
                        None => missing.push(block),
                    }
                }
                Outcome::Read { to, found, missing }
            }
            Work::Verify(mut blocks) => {
                blocks.retain(|block| storage.intact(*block).is_none());
                Outcome::Verified { damaged: blocks }
            }
        };
        TaskOutcome(Box::new(outcome))
    }
}

/// Wraps a [`Storage`] and checks the digest of every block that is read, so that damage never
/// spreads to a new block or to another copy.
struct Checked<'a, S>(&'a mut S);

impl<S: Storage> Checked<'_, S> {
    fn intact(&self, block: Block) -> Option<Bytes> {
        let bytes = self.0.read_block(block)?;
        (Block::of(&bytes) == block).then_some(bytes)
    }

    /// Stores a block, unless it is already there and intact. Several copies may supply the same
    /// block, and a power cut during a needless rewrite could tear it.
    fn store(&mut self, block: Block, bytes: Bytes, sources: &[Piece]) -> Result<(), WriteFailed> {
        if self
            .0
            .read_block(block)
            .is_some_and(|stored| stored == bytes)
        {
            return Ok(());
        }
        self.0.write_block(block, bytes, sources)
    }

    fn checkpoint(
        &mut self,
        mark: SnapshotMark,
        mut state: State,
        base: Option<Base>,
    ) -> Result<Checkpointed, CheckpointError> {
        let checkpoint = state.tree.checkpoint(self)?;
        self.0.sync_blocks()?;
        let records = self.save_checkpoint(mark, &state.header, &checkpoint, base)?;
        let tree = checkpoint.tree().clone();
        state.tree = tree.clone();
        Ok(Checkpointed {
            snapshot: Snapshot { mark, state },
            checkpoint,
            base: Box::new(Base {
                mark,
                tree,
                records,
            }),
        })
    }

    /// Saves an increment or the whole state, and returns the records that the result has on disk.
    fn save_checkpoint(
        &mut self,
        mark: SnapshotMark,
        header: &Header,
        checkpoint: &Checkpoint,
        base: Option<Base>,
    ) -> Result<usize, WriteFailed> {
        let tree = checkpoint.tree();
        if let Some(base) = base {
            let increment = Increment::between(&base.tree, tree);
            let records = base.records + increment.records();
            if records <= SAVED_RECORDS_FACTOR * tree.records() {
                let bytes = State::encode_increment(header, &increment);
                if let Some(saved) = self.0.extend_snapshot(base.mark, mark, &bytes) {
                    return saved.map(|()| records);
                }
            }
        }
        self.0
            .save_snapshot(mark, &State::encode(header, checkpoint))?;
        Ok(tree.records())
    }

    fn save(&mut self, mark: SnapshotMark, bytes: &[u8]) -> Result<(), WriteFailed> {
        self.0.sync_blocks()?;
        self.0.save_snapshot(mark, bytes)
    }

    /// Decodes a received snapshot, and finds the blocks that this copy lacks.
    ///
    /// The blocks of the copy's own checkpoint are trusted. Any other stored block may be left over
    /// from an interrupted write, so it is read and checked.
    fn inspect(&self, bytes: &[u8], own: &Tree, damaged: &BTreeSet<Block>) -> Option<Inspection> {
        let state = State::decode(bytes).ok()?;
        let own = own.blocks();
        let is_trusted = |block: &Block| own.contains(block) && !damaged.contains(block);
        let mut missing = state.tree.blocks();
        missing.retain(|block| !is_trusted(block) && self.intact(*block).is_none());
        Some(Inspection { state, missing })
    }
}

impl<S: Storage> BlockStore for Checked<'_, S> {
    type Error = CheckpointError;

    fn read(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), CheckpointError> {
        let bytes = self.intact(block).ok_or(CheckpointError::Damaged(block))?;
        buffer.copy_from_slice(&bytes[offset..offset + buffer.len()]);
        Ok(())
    }

    fn write(
        &mut self,
        block: Block,
        bytes: Bytes,
        sources: &[Piece],
    ) -> Result<(), CheckpointError> {
        Ok(self.store(block, bytes, sources)?)
    }
}
