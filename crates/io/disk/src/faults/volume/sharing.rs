//! Tests the pages that the log and the blocks share, and the files that grow in increments.

use coracle_volume::PAGE_BYTES;

use super::*;
use crate::DataDirectory;

/// Something that a copy is asked to do.
#[derive(Clone, Copy)]
enum Step {
    Write {
        offset: usize,
        length: usize,
    },
    Truncate(usize),
    /// Logs a large write that never commits, so that the next entry replaces it.
    Propose,
    /// Takes a checkpoint, and keeps this many entries before it.
    Checkpoint(u64),
    /// Makes the later checkpoints close every gap.
    GiveBackSlack,
}

/// Pages are shared, replaced, freed, used again and moved, and the index gains and loses parts.
const STEPS: [Step; 13] = [
    Step::Write {
        offset: 100,
        length: 2 * BLOCK_BYTES,
    },
    Step::Checkpoint(1),
    Step::Propose,
    Step::Write {
        offset: PAGE_BYTES,
        length: 2 * PAGE_BYTES,
    },
    Step::Write {
        offset: 38 * PAGE_BYTES,
        length: 10,
    },
    Step::Checkpoint(0),
    Step::Write {
        offset: 0,
        length: 7 * PAGE_BYTES,
    },
    Step::Truncate(8 * PAGE_BYTES),
    Step::Checkpoint(2),
    Step::GiveBackSlack,
    Step::Write {
        offset: 5,
        length: 3 * PAGE_BYTES,
    },
    Step::Checkpoint(0),
    Step::Write {
        offset: 0,
        length: 2 * PAGE_BYTES,
    },
];

impl Running {
    /// Takes a step, and applies it to the model even if it fails.
    fn take(&mut self, step: Step, model: &mut Vec<u8>) -> Result<(), WriteFailed> {
        let committed = match step {
            Step::Write { offset, length } => {
                let bytes = pattern(self.tree.version(), length);
                model.resize(model.len().max(offset + length), 0);
                model[offset..offset + length].copy_from_slice(&bytes);
                self.commit(write(offset as u64, bytes))
            }
            Step::Truncate(length) => {
                model.truncate(length);
                self.commit(truncate(length as u64))
            }
            Step::Propose => {
                let mut batch = self.batch_of(write(0, pattern(0, 2 * PAGE_BYTES)));
                batch.hard_state = None;
                self.log.commit(&[batch])
            }
            Step::GiveBackSlack => {
                self.store.set_slack(Slack::GiveBack);
                Ok(())
            }
            Step::Checkpoint(tail) => return self.checkpoint_with_tail(tail),
        };
        committed.map_err(|_| WriteFailed)
    }

    #[track_caller]
    fn check_that_all_space_can_be_freed(&mut self, disk: &FaultyDisk) {
        self.commit(truncate(0)).unwrap();
        self.checkpoint().unwrap();
        assert_eq!(disk.bytes(&file("blocks")).len(), 0);
        for parts in ["index-parts", "mirror-parts", "snapshot-parts"] {
            assert_eq!(names_in(disk, parts), [""; 0], "{parts}");
        }
    }
}

/// Returns bytes whose pages differ, because the period is odd.
fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let mut rng = Rng::seeded(seed);
    let period: Vec<u8> = (0..251).map(|_| rng.next_u64() as u8).collect();
    period.repeat(length.div_ceil(period.len()))[..length].to_vec()
}

fn names_in(disk: &FaultyDisk, directory: &str) -> Vec<String> {
    disk.files().list(&file(directory)).unwrap_or_default()
}

fn flip_a_bit(disk: &FaultyDisk, name: &str) {
    let mut bytes = disk.bytes(&file(name));
    bytes[40] ^= 1;
    disk.put(&file(name), &bytes);
}

/// Calls `check` with a new copy for each call to the disk that the steps make.
fn with_fault_at_each_call(fault: Fault, check: impl Fn(&FaultyDisk, Running, &str)) {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    let before = disk.operations();
    for step in STEPS {
        copy.take(step, &mut Vec::new()).unwrap();
    }
    let calls = disk.operations() - before;
    for seed in seeds(1) {
        for call in 1..=calls {
            let disk = FaultyDisk::new(seed * calls + call);
            let copy = Running::create(&disk);
            disk.fail_at(call, fault);
            check(
                &disk,
                copy,
                &format!("seed {seed}, {fault:?} at call {call}"),
            );
        }
    }
}

fn check_restarts_after(fault: Fault, restart: fn(&FaultyDisk)) {
    with_fault_at_each_call(fault, |disk, mut copy, context| {
        let mut durable = Vec::new();
        let mut requested = Vec::new();
        for step in STEPS {
            if copy.take(step, &mut requested).is_err() || disk.condition() == Some(Fault::End) {
                break;
            }
            durable.clone_from(&requested);
        }
        restart(disk);
        let mut copy = Running::open(disk).expect(context);
        let mut found = copy.contents().expect(context);
        assert!(found == durable || found == requested, "{context}");

        // What the restart has found is durable, and it takes none of that for free space.
        let append = Step::Write {
            offset: found.len(),
            length: 4 * PAGE_BYTES,
        };
        copy.take(append, &mut found).expect(context);
        disk.cut_power();
        let mut copy = Running::open(disk).expect(context);
        assert!(copy.contents().expect(context) == found, "{context}");
        copy.checkpoint().expect(context);
        copy.check_that_all_space_can_be_freed(disk);
    });
}

#[test]
fn a_power_failure_at_any_call_loses_neither_a_write_nor_space() {
    check_restarts_after(Fault::End, FaultyDisk::cut_power);
}

#[test]
fn a_kill_at_any_call_loses_neither_a_write_nor_space() {
    check_restarts_after(Fault::End, FaultyDisk::begin_process);
}

#[test]
fn a_failure_of_any_sync_loses_neither_a_write_nor_space() {
    check_restarts_after(Fault::Sync, FaultyDisk::begin_process);
}

#[test]
fn a_disk_that_is_full_at_any_call_only_delays_the_copy() {
    with_fault_at_each_call(Fault::NoSpace, |disk, mut copy, context| {
        let mut model = Vec::new();
        for step in STEPS {
            if copy.take(step, &mut model).is_err() {
                copy.collect();
                disk.free_space();
                copy.take(step, &mut model).expect(context);
            }
        }
        disk.free_space();
        copy.checkpoint().expect(context);
        assert!(copy.contents().expect(context) == model, "{context}");
        assert!(!copy.store.has_failed(), "{context}");
        copy.check_that_all_space_can_be_freed(disk);
    });
}

#[test]
fn a_checkpoint_writes_no_page_that_the_log_or_an_earlier_block_has_and_no_hole() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    let mut model = Vec::new();
    let pages = || disk.bytes(&file("blocks")).len() / PAGE_BYTES;
    let large = Step::Write {
        offset: 0,
        length: BLOCK_BYTES,
    };
    copy.take(large, &mut model).unwrap();
    assert_eq!(pages(), 16);
    disk.cut_power();
    let mut copy = Running::open(&disk).unwrap();
    copy.checkpoint().unwrap();
    assert_eq!(pages(), 16);

    for offset in [3 * PAGE_BYTES, 30 * PAGE_BYTES] {
        let length = PAGE_BYTES;
        copy.take(Step::Write { offset, length }, &mut model)
            .unwrap();
    }
    copy.checkpoint().unwrap();
    assert_eq!(pages(), 18);
    assert!(copy.contents().unwrap() == model);
}

#[test]
fn a_damaged_page_of_an_entry_after_the_checkpoint_is_a_damaged_log() {
    let disk = FaultyDisk::new(0);
    Running::create(&disk)
        .commit(write(0, pattern(1, BLOCK_BYTES)))
        .unwrap();
    flip_a_bit(&disk, "blocks");
    assert_eq!(Running::open(&disk).unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn a_damaged_page_of_an_entry_before_the_checkpoint_is_only_a_damaged_block() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.commit(write(0, pattern(1, BLOCK_BYTES))).unwrap();
    copy.checkpoint_with_tail(1).unwrap();
    drop(copy);
    flip_a_bit(&disk, "blocks");
    let log = open_on(&disk.files(), Path::new(PATH), ID)
        .unwrap()
        .raft
        .unwrap();
    assert_eq!(log.check(), Ok(()));
    assert_eq!(log.entries, []);
    let contents = Running::open(&disk).unwrap().contents();
    assert!(matches!(contents, Err(StoreError::Damaged(_))));
}

#[test]
fn a_log_that_restarts_from_a_snapshot_frees_its_pages() {
    let disk = FaultyDisk::new(0);
    let mut copy = Running::create(&disk);
    copy.take(Step::Propose, &mut Vec::new()).unwrap();
    let batch = WalBatch {
        restart: true,
        ..pointer_to(copy.mark())
    };
    copy.log.commit(&[batch]).unwrap();
    assert_eq!(disk.bytes(&file("blocks")).len(), 0);
}

#[test]
fn a_snapshot_has_exactly_its_increments_after_a_fault_at_any_call() {
    // The third snapshot is saved whole, which frees the part of the second.
    let increment = |index| pattern(index, 200);
    let expected = |index| {
        let first = if index < 3 { 1 } else { 3 };
        (first..=index).flat_map(increment).collect::<Vec<u8>>()
    };
    let mark = |index| SnapshotMark { index, term: 1 };
    let save = |copy: &mut Running, index| {
        let mut storage = &*copy.store;
        let saved = match index {
            1 | 3 => storage.save_snapshot(mark(index), &increment(index)),
            _ => storage.extend_snapshot(mark(index - 1), mark(index), &increment(index))?,
        };
        saved.ok()?;
        copy.log.commit(&[pointer_to(mark(index))]).ok()?;
        storage.retain(&[], mark(index));
        Some(index)
    };
    for fault in [Fault::End, Fault::Full] {
        for call in 1.. {
            let disk = FaultyDisk::new(call);
            let mut copy = Running::create(&disk);
            for _ in 0..5 {
                copy.commit(truncate(0)).unwrap();
            }
            disk.fail_at(call, fault);
            let last = (1..=6).map_while(|index| save(&mut copy, index)).last();
            let has_faulted = disk.condition().is_some();
            let parts = names_in(&disk, "snapshot-parts").len();
            disk.cut_power();
            let opened = open_on(&disk.files(), Path::new(PATH), ID).unwrap();
            let named = opened.raft.unwrap().snapshot.mark.index;
            assert!(
                opened.checkpoint.unwrap_or_default() == expected(named),
                "{call}"
            );
            // A process that dies in its last sync seems to succeed.
            assert!(
                named + u64::from(has_faulted) >= last.unwrap_or(0),
                "{call}"
            );
            if !has_faulted {
                assert_eq!((named, parts), (6, 2));
                break;
            }
        }
    }
}

#[test]
fn a_damaged_or_missing_part_of_the_index_or_the_checkpoint_is_reported() {
    for parts in ["index-parts", "snapshot-parts"] {
        let disk = FaultyDisk::new(0);
        Running::create(&disk).fill(1..10);
        let part = format!("{parts}/{}", names_in(&disk, parts)[0]);
        flip_a_bit(&disk, &part);
        assert_eq!(Running::open(&disk).unwrap_err().kind(), ErrorKind::Corrupt);
        disk.files().remove(&file(&part)).unwrap();
        assert_eq!(Running::open(&disk).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}

#[test]
fn a_start_replaces_a_damaged_mirror() {
    let disk = FaultyDisk::new(0);
    Running::create(&disk).fill(1..2);
    flip_a_bit(&disk, "mirror");
    Running::open(&disk).unwrap();
    let directory = DataDirectory::of_volume(&disk.files(), Path::new(PATH));
    assert_eq!(
        directory.read("mirror").unwrap(),
        directory.read("index").unwrap()
    );
}

#[test]
fn a_copy_of_an_unknown_format_is_refused_and_does_not_count_as_damaged() {
    let disk = FaultyDisk::new(0);
    Running::create(&disk);
    let directory = DataDirectory::of_volume(&disk.files(), Path::new(PATH));
    directory.write("index", &[3, 0]).unwrap();
    let error = Running::open(&disk).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unusable);
    assert!(error.to_string().contains("another version"), "{error}");
}
