//! Translates the machine's inodes into those of the model.
//!
//! The machine reuses the number of a removed file, and when it does so differs between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use cap_std::fs::Metadata;
use coracle_base::Collect as _;

use super::unsynced::{Entry, Inode, Unsynced};
use crate::volume::{Identity, Location, identity};

/// The number of inodes at which the unused ones are first forgotten.
const SWEEP_THRESHOLD_MIN: usize = 256;

/// The inodes of one volume that have been seen recently.
#[derive(Debug, Default)]
pub(super) struct Inodes {
    by_identity: BTreeMap<Identity, Inode>,
    count: u64,
    /// The size of the map at which the next sweep happens.
    sweep_at: usize,
}

impl Inodes {
    pub(super) fn of(&mut self, found: &Metadata) -> Inode {
        *self.by_identity.entry(identity(found)).or_insert_with(|| {
            self.count += 1;
            Inode(self.count)
        })
    }

    pub(super) fn entry(&mut self, at: &Location) -> io::Result<Entry> {
        Ok(Entry {
            directory: self.of(&at.dir.dir_metadata()?),
            name: at.name.clone(),
        })
    }

    /// Forgets a file that has lost its last name, so that a new file cannot be taken for it.
    pub(super) fn forget(&mut self, found: &Metadata) {
        self.by_identity.remove(&identity(found));
    }

    /// Forgets the inodes that no change refers to, once their number has doubled.
    pub(super) fn sweep(&mut self, unsynced: &Unsynced) {
        if self.by_identity.len() >= self.sweep_at.max(SWEEP_THRESHOLD_MIN) {
            let used: BTreeSet<Inode> = unsynced.inodes().collect_set();
            self.by_identity.retain(|_, inode| used.contains(inode));
            self.sweep_at = 2 * self.by_identity.len();
        }
    }
}
