//! The files of one copy.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_base::Rng;
use coracle_raft::{Restored, SnapshotMark};
use coracle_volume::copy::{Saved, Storage, WriteFailed};
use coracle_volume::{Block, NeededBlocks, Piece, Tree};

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub log: Restored,
    pub blocks: BTreeMap<Block, Bytes>,
    pub(crate) snapshots: BTreeMap<u64, Bytes>,
    needed: NeededBlocks,
    unsynced: BTreeSet<Block>,
    /// The blocks that a fault has damaged, until they are replaced or freed.
    pub(crate) damaged: BTreeSet<Block>,
    /// How many more writes succeed, if the disk is nearly full or the node about to crash.
    pub(crate) writes_left: Option<u64>,
    /// The blocks that were written since the world last took them.
    pub(crate) written: Vec<(Block, Bytes)>,
}

impl Disk {
    pub fn saved(&self) -> Saved {
        Saved {
            log: self.log.clone(),
            snapshot: self.snapshots.get(&self.log.snapshot.mark.index).cloned(),
        }
    }

    /// Keeps, loses or tears each block that was not synced.
    pub fn cut_power(&mut self, rng: &mut Rng) {
        for block in std::mem::take(&mut self.unsynced) {
            match rng.below(3) {
                0 => drop(self.blocks.remove(&block)),
                1 => self.corrupt(block),
                _ => {}
            }
        }
    }

    pub(crate) fn damage(&mut self, block: Block) {
        self.corrupt(block);
        self.damaged.insert(block);
        // Otherwise the next sync would count as its replacement.
        self.unsynced.remove(&block);
    }

    fn corrupt(&mut self, block: Block) {
        if let Some(bytes) = self.blocks.get_mut(&block) {
            let mut changed = bytes.to_vec();
            changed[0] = changed[0].wrapping_add(1);
            *bytes = changed.into();
        }
    }

    fn write(&mut self) -> Result<(), WriteFailed> {
        if let Some(left) = &mut self.writes_left {
            *left = left.checked_sub(1).ok_or(WriteFailed)?;
        }
        Ok(())
    }
}

impl Storage for Disk {
    fn read_block(&self, block: Block) -> Option<Bytes> {
        self.blocks.get(&block).cloned()
    }

    fn write_block(&mut self, block: Block, bytes: Bytes, _: &[Piece]) -> Result<(), WriteFailed> {
        self.write()?;
        self.written.push((block, bytes.clone()));
        self.blocks.insert(block, bytes);
        self.unsynced.insert(block);
        Ok(())
    }

    fn sync_blocks(&mut self) -> Result<(), WriteFailed> {
        self.write()?;
        for block in std::mem::take(&mut self.unsynced) {
            self.damaged.remove(&block);
        }
        Ok(())
    }

    fn save_snapshot(&mut self, mark: SnapshotMark, bytes: &[u8]) -> Result<(), WriteFailed> {
        self.write()?;
        self.snapshots
            .insert(mark.index, Bytes::copy_from_slice(bytes));
        Ok(())
    }

    fn extend_snapshot(
        &mut self,
        base: SnapshotMark,
        mark: SnapshotMark,
        increment: &[u8],
    ) -> Option<Result<(), WriteFailed>> {
        let bytes = [&self.snapshots.get(&base.index)?[..], increment].concat();
        Some(self.save_snapshot(mark, &bytes))
    }

    fn retain(&mut self, trees: &[Tree], snapshot: SnapshotMark) {
        self.needed.update(trees);
        self.blocks.retain(|block, _| self.needed.contains(*block));
        self.unsynced.retain(|block| self.needed.contains(*block));
        self.damaged.retain(|block| self.needed.contains(*block));
        self.snapshots.retain(|index, _| *index == snapshot.index);
    }
}
