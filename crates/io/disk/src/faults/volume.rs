//! Tests a copy of a replicated volume under faults and damage.

mod sharing;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::{Rng, Timestamp, wire};
use coracle_raft::{HardState, LogEntry, Membership, SnapshotMark, SnapshotPointer, WalBatch};
use coracle_volume::copy::{Storage as _, WriteFailed};
use coracle_volume::{
    BLOCK_BYTES, Block, BlockStore, Change, InodeId, NewInode, Operation, OwnedName, Permissions,
    Piece, SetAttributes, Tree, WRITE_BYTES_MAX,
};

use super::{Fault, FaultyDisk, ID, seeds};
use crate::volume::{CopyLog, CopyStore, Slack, StoreError, create_on, open_on, remove_on};
use crate::wal::snapshot_file;
use crate::{Error, ErrorKind};

const PATH: &str = "/copies/copy";
/// The volume's only file.
const FILE: InodeId = InodeId(2);
/// The start of an entry that holds changes: the format, the command, its session and its number.
const BATCH: [u8; 4] = [1, 1, 0, 0];

/// A copy that is its group's only voter. Each entry of its log is one change.
#[derive(Debug)]
struct Running {
    log: CopyLog,
    store: Arc<CopyStore>,
    tree: Tree,
    /// The tree of the checkpoint that the log names.
    stable: Tree,
}

impl Running {
    fn create(disk: &FaultyDisk) -> Self {
        create_on(&disk.files(), Path::new(PATH), ID).unwrap();
        let mut copy = Self::open(disk).unwrap();
        let create = Operation::Create {
            name: OwnedName {
                directory: InodeId::ROOT,
                name: "file".into(),
            },
            inode: NewInode::File,
            permissions: Permissions {
                mode: 0o600,
                uid: 0,
                gid: 0,
            },
        };
        copy.commit(create).unwrap();
        copy
    }

    fn open(disk: &FaultyDisk) -> Result<Self, Error> {
        let opened = open_on(&disk.files(), Path::new(PATH), ID)?;
        let mut tree = opened
            .checkpoint
            .map_or_else(Tree::new, |state| Tree::decode(&state).unwrap());
        let stable = tree.clone();
        let raft = opened.raft.unwrap_or_default();
        for entry in &raft.entries {
            if (tree.version() + 1..=raft.hard_state.commit).contains(&entry.index) {
                apply(&mut tree, entry);
            }
        }
        Ok(Self {
            log: opened.log,
            store: opened.store,
            tree,
            stable,
        })
    }

    fn commit(&mut self, operation: Operation) -> Result<(), StoreError> {
        let batches = [self.batch_of(operation)];
        self.log.commit(&batches)?;
        apply(&mut self.tree, &batches[0].entries[0]);
        Ok(())
    }

    fn batch_of(&self, operation: Operation) -> WalBatch {
        let change = self.tree.prepare(operation, Timestamp::EPOCH, u64::MAX);
        let change = change.unwrap();
        let index = self.tree.version() + 1;
        WalBatch {
            entries: vec![LogEntry {
                index,
                term: 1,
                data: wire::encode(&(BATCH, change)).into(),
                ..LogEntry::default()
            }],
            hard_state: Some(HardState {
                term: 1,
                vote: ID.0,
                commit: index,
            }),
            ..WalBatch::default()
        }
    }

    fn checkpoint(&mut self) -> Result<(), WriteFailed> {
        self.checkpoint_with_tail(0)
    }

    fn checkpoint_with_tail(&mut self, tail: u64) -> Result<(), WriteFailed> {
        let mark = self.mark();
        let mut storage = &*self.store;
        let checkpoint = self.tree.checkpoint(&mut Merging(storage))?;
        storage.sync_blocks()?;
        storage.save_snapshot(mark, &checkpoint.encode())?;
        let batch = WalBatch {
            compact_to: Some(mark.index - tail),
            ..pointer_to(mark)
        };
        self.log.commit(&[batch]).map_err(|_| WriteFailed)?;
        self.tree.rebase(&checkpoint);
        self.stable = self.tree.clone();
        self.collect();
        Ok(())
    }

    fn collect(&self) {
        let mut storage = &*self.store;
        let index = self.stable.version();
        storage.retain(
            std::slice::from_ref(&self.stable),
            SnapshotMark { index, term: 1 },
        );
    }

    fn mark(&self) -> SnapshotMark {
        SnapshotMark {
            index: self.tree.version(),
            term: 1,
        }
    }

    /// Writes whole blocks of distinct contents, and takes a checkpoint.
    fn fill(&mut self, blocks: std::ops::Range<u8>) {
        for (index, byte) in blocks.enumerate() {
            let offset = (index * BLOCK_BYTES) as u64;
            self.commit(write(offset, vec![byte; BLOCK_BYTES])).unwrap();
        }
        self.checkpoint().unwrap();
    }

    fn contents(&self) -> Result<Vec<u8>, StoreError> {
        let mut bytes = vec![0; self.tree.attributes(FILE).unwrap().length as usize];
        let pieces = self.tree.read(FILE, 0, bytes.len()).unwrap();
        Piece::assemble(&pieces, &mut bytes, |block, offset, part| {
            self.store.read(block, offset, part)
        })?;
        Ok(bytes)
    }
}

/// A copy's blocks, as a checkpoint uses them.
struct Merging<'a>(&'a CopyStore);

impl BlockStore for Merging<'_> {
    type Error = WriteFailed;

    fn read(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), WriteFailed> {
        self.0.read(block, offset, buffer).map_err(|_| WriteFailed)
    }

    fn write(&mut self, block: Block, bytes: Bytes, sources: &[Piece]) -> Result<(), WriteFailed> {
        self.0.write_block(block, bytes, sources)
    }
}

fn apply(tree: &mut Tree, entry: &LogEntry) {
    let change = Change::take(&mut entry.data.slice(BATCH.len()..));
    tree.apply(&change.unwrap()).unwrap();
}

fn pointer_to(mark: SnapshotMark) -> WalBatch {
    WalBatch {
        snapshot: Some(SnapshotPointer {
            mark,
            membership: Membership::of_voters(&[ID]),
        }),
        ..WalBatch::default()
    }
}

fn write(offset: u64, bytes: Vec<u8>) -> Operation {
    Operation::Write {
        inode: FILE,
        offset,
        bytes: Bytes::from(bytes),
    }
}

fn truncate(length: u64) -> Operation {
    let changes = SetAttributes {
        length: Some(length),
        ..SetAttributes::default()
    };
    Operation::SetAttributes {
        inode: FILE,
        changes,
    }
}

/// Returns a random operation, and applies it to the model.
fn draw(rng: &mut Rng, model: &mut Vec<u8>) -> Operation {
    let start = rng.below(3 * BLOCK_BYTES as u64) as usize;
    if rng.below(5) == 0 {
        model.resize(start, 0);
        return truncate(start as u64);
    }
    // The longest write goes to the file of pages.
    let length = match rng.below(12) {
        0 => WRITE_BYTES_MAX,
        _ => 1 + rng.below(5_000) as usize,
    };
    let bytes = vec![rng.next_u64() as u8; length];
    model.resize(model.len().max(start + length), 0);
    model[start..start + length].copy_from_slice(&bytes);
    write(start as u64, bytes)
}

fn file(name: &str) -> std::path::PathBuf {
    Path::new(PATH).join(name)
}

#[test]
fn a_copy_restarts_with_all_committed_writes_after_any_fault() {
    for seed in seeds(12) {
        let mut rng = Rng::seeded(seed);
        let disk = FaultyDisk::new(seed);
        let mut copy = Running::create(&disk);
        let mut durable = Vec::new();
        for restart in 0..6 {
            let faults = [Fault::End, Fault::End, Fault::Sync, Fault::Full];
            let fault = faults[rng.below(4) as usize];
            disk.fail_at(1 + rng.below(80), fault);
            let mut requested = durable.clone();
            for _ in 0..12 {
                if copy.commit(draw(&mut rng, &mut requested)).is_err() {
                    break;
                }
                durable.clone_from(&requested);
                if rng.below(3) == 0 && copy.checkpoint().is_err() {
                    break;
                }
            }
            if rng.below(2) == 0 {
                disk.cut_power();
            } else {
                disk.begin_process();
            }
            copy = Running::open(&disk).unwrap();
            let context = format!("seed {seed}, restart {restart}, after {fault:?}");
            let found = copy.contents().expect(&context);
            assert!(found == durable || found == requested, "{context}");
            durable = found;
        }
    }
}

#[test]
fn a_record_that_is_too_long_for_zeros_ahead_of_it_is_complete_or_absent_in_a_power_failure() {
    for operation in 1..10 {
        let disk = FaultyDisk::new(operation);
        let mut copy = Running::create(&disk);
        let mut batch = copy.batch_of(truncate(0));
        batch.entries[0].data = vec![7; 2 * WRITE_BYTES_MAX].into();
        disk.fail_at(operation, Fault::End);
        let _ = copy.log.commit(std::slice::from_ref(&batch));
        let is_committed = disk.condition().is_none();
        disk.cut_power();
        let opened = open_on(&disk.files(), Path::new(PATH), ID).unwrap();
        let found = &opened.raft.unwrap().entries[1..];
        assert!(found == batch.entries || (found.is_empty() && !is_committed));
    }
}

#[test]
fn a_copy_that_is_created_or_removed_in_a_power_failure_is_complete_or_absent() {
    for operation in 1..60 {
        let disk = FaultyDisk::new(operation);
        let files = disk.files();
        disk.fail_at(operation, Fault::End);
        let _ = create_on(&files, Path::new(PATH), ID)
            .and_then(|()| remove_on(&*files, Path::new(PATH)));
        disk.cut_power();
        if !files.exists(Path::new(PATH)) {
            create_on(&files, Path::new(PATH), ID).unwrap();
        }
        Running::open(&disk).unwrap();
    }
}

#[test]
fn a_damaged_block_is_found_and_can_be_replaced() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.fill(1..4);
    let mut stored = disk.bytes(&file("blocks"));
    stored[BLOCK_BYTES + 20_000] ^= 1;
    disk.put(&file("blocks"), &stored);

    let Err(StoreError::Damaged(block)) = copy.contents() else {
        panic!("the damage went unnoticed");
    };
    let mut storage = &*copy.store;
    assert_eq!(storage.read_block(block), None);
    assert!(!storage.has_failed());
    let intact = vec![2; BLOCK_BYTES].into();
    storage.write_block(block, intact, &[]).unwrap();
    storage.sync_blocks().unwrap();
    disk.cut_power();
    Running::open(&disk).unwrap().contents().unwrap();
}

#[test]
fn blocks_never_count_as_durable_after_a_failed_sync() {
    let disk = FaultyDisk::new(0);
    let copy = Running::create(&disk);
    let mut storage = &*copy.store;
    let block = Block::of(b"text");
    storage.write_block(block, "text".into(), &[]).unwrap();
    disk.fail_at(1, Fault::Sync);
    assert_eq!(storage.sync_blocks(), Err(WriteFailed));
    assert_eq!(storage.sync_blocks(), Err(WriteFailed));
    assert!(storage.has_failed());

    disk.begin_process();
    let restarted = Running::open(&disk).unwrap();
    assert_eq!((&*restarted.store).read_block(block), None);
}

#[test]
fn a_damaged_or_truncated_log_checkpoint_or_index_is_reported() {
    for name in ["raft.log", "index", snapshot_file(2).as_str()] {
        for truncates in [false, true] {
            let disk = FaultyDisk::new(0);
            Running::create(&disk).fill(1..2);
            let mut bytes = disk.bytes(&file(name));
            // In the log, this is within the head record.
            let position = (bytes.len() / 2).min(540);
            if truncates {
                bytes.truncate(position);
            } else {
                bytes[position] ^= 1;
            }
            disk.put(&file(name), &bytes);
            let error = Running::open(&disk).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt, "{name}: {error}");
        }
    }
}

#[test]
fn the_file_shrinks_when_its_first_blocks_are_freed() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.fill(1..9);
    copy.commit(truncate(0)).unwrap();
    copy.fill(20..21);
    assert_eq!(disk.bytes(&file("blocks")).len(), BLOCK_BYTES);
    assert!(copy.contents().unwrap() == vec![20; BLOCK_BYTES]);
}

#[test]
fn a_small_gap_is_closed_only_for_a_nearly_full_disk() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.fill(1..9);
    copy.fill(20..21);
    let contents = copy.contents().unwrap();
    assert_eq!(disk.bytes(&file("blocks")).len(), 9 * BLOCK_BYTES);
    copy.store.set_slack(Slack::GiveBack);
    copy.collect();
    assert_eq!(disk.bytes(&file("blocks")).len(), 8 * BLOCK_BYTES);
    disk.cut_power();
    assert!(Running::open(&disk).unwrap().contents().unwrap() == contents);
}

#[test]
fn a_checkpoint_that_meets_a_full_disk_succeeds_once_there_is_space() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.commit(write(0, vec![1; BLOCK_BYTES])).unwrap();
    disk.fail_at(1, Fault::NoSpace);
    assert_eq!(copy.checkpoint(), Err(WriteFailed));
    assert!(!copy.store.has_failed());
    disk.free_space();
    copy.checkpoint().unwrap();
    disk.cut_power();
    assert!(Running::open(&disk).unwrap().contents().unwrap() == vec![1; BLOCK_BYTES]);
}

#[test]
fn the_upkeep_of_an_idle_copy_writes_nothing() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.fill(1..3);
    let before = disk.operations();
    copy.contents().unwrap();
    copy.collect();
    (&*copy.store).sync_blocks().unwrap();
    assert_eq!(disk.operations(), before);
}

#[test]
fn a_log_that_is_mostly_needed_is_compacted_without_being_rewritten() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.checkpoint().unwrap();
    copy.commit(write(0, vec![1])).unwrap();
    let mark = copy.mark();
    let mut storage = &*copy.store;
    let checkpoint = copy.tree.checkpoint(&mut Merging(storage)).unwrap();
    storage.sync_blocks().unwrap();
    storage.save_snapshot(mark, &checkpoint.encode()).unwrap();
    // This is small enough to stay in its record.
    copy.commit(write(0, vec![2; 8_000])).unwrap();
    let head = disk.bytes(&file("raft.log"))[..1024].to_vec();
    let batch = WalBatch {
        compact_to: Some(mark.index),
        ..pointer_to(mark)
    };
    copy.log.commit(&[batch]).unwrap();
    assert!(disk.bytes(&file("raft.log")).starts_with(&head));
    disk.cut_power();
    assert!(Running::open(&disk).unwrap().contents().unwrap() == vec![2; 8_000]);
}
