//! The log and latest snapshot of a member of an in-memory cluster. They survive a restart of the
//! member, but not of the process.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use coracle_raft::WalBatch;

use crate::Found;

/// A stand-in for a disk.
#[derive(Debug, Default)]
pub struct MemoryDisk {
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    written: bool,
    log: coracle_raft::Restored,
    /// Snapshots by last included index: the one that the log references, and any newer ones.
    snapshots: BTreeMap<u64, Bytes>,
}

impl MemoryDisk {
    /// Writes a batch, which counts as durable immediately.
    pub fn write(&self, batch: WalBatch) {
        let mut kept = self.lock();
        kept.written = true;
        kept.log.write(batch);
        let named = kept.log.snapshot.mark.index;
        kept.snapshots.retain(|index, _| *index >= named);
    }

    /// Stores a snapshot. It takes effect once the log references it.
    pub fn save(&self, index: u64, state: Bytes) {
        self.lock().snapshots.insert(index, state);
    }

    /// Returns the snapshot at `index`, unless a newer one has replaced it.
    pub fn snapshot(&self, index: u64) -> Option<Bytes> {
        self.lock().snapshots.get(&index).cloned()
    }

    /// Returns the state to restart from, or `None` if nothing was ever written.
    pub fn found(&self) -> Option<Found> {
        let kept = self.lock();
        if !kept.written {
            return None;
        }
        let state = kept.snapshots.get(&kept.log.snapshot.mark.index).cloned();
        Some(Found {
            state,
            raft: kept.log.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept
            .lock()
            .expect("nothing panics while it holds the lock")
    }
}

#[cfg(test)]
mod tests {
    use coracle_raft::{SnapshotMark, SnapshotPointer};

    use super::*;

    #[test]
    fn the_snapshot_that_the_log_names_stays_until_it_names_another() {
        let disk = MemoryDisk::default();
        let name = |index| {
            let pointer = SnapshotPointer {
                mark: SnapshotMark { index, term: 1 },
                ..SnapshotPointer::default()
            };
            disk.write(WalBatch {
                snapshot: Some(pointer),
                ..WalBatch::default()
            });
        };
        let state = || disk.found().unwrap().state;
        disk.save(3, Bytes::from_static(b"3"));
        name(3);
        // The member's own snapshot, and one that another member sent meanwhile.
        disk.save(5, Bytes::from_static(b"5"));
        disk.save(9, Bytes::from_static(b"9"));
        assert_eq!(state(), Some(Bytes::from_static(b"3")));
        name(9);
        assert_eq!(state(), Some(Bytes::from_static(b"9")));
        assert!(disk.snapshot(5).is_none(), "it is left behind");
    }
}
