//! Tests for a record torn at any byte of any sector, a truncated file, and a full disk.

use std::cell::RefCell;
use std::path::Path;

use coracle_raft::LogEntry;

use super::*;
use crate::faults::{Fault, FaultyDisk, HOME, ID, KEYS};
use crate::wal::frame::SECTOR;

fn batch(index: u64, bytes: usize) -> WalBatch {
    let entries = vec![LogEntry {
        index,
        term: 1,
        data: vec![7; bytes].into(),
        ..LogEntry::default()
    }];
    let hard_state = Some(HardState {
        term: 1,
        vote: 1,
        commit: index,
    });
    WalBatch {
        entries,
        hard_state,
        ..WalBatch::default()
    }
}

/// Returns a batch that references a snapshot at the second entry and compacts the log up to
/// `index`.
fn shorter(index: u64) -> WalBatch {
    let mark = SnapshotMark { index: 2, term: 1 };
    let pointer = SnapshotPointer {
        mark,
        membership: Membership::of_voters(&[ID]),
    };
    WalBatch {
        snapshot: Some(pointer),
        compact_to: Some(index),
        ..WalBatch::default()
    }
}

/// A log with one acknowledged record, captured before and after writing a second, unacknowledged
/// one.
struct Case {
    disk: FaultyDisk,
    directory: DataDirectory,
    before: Vec<u8>,
    after: Vec<u8>,
}

impl Case {
    fn of(bytes: usize) -> Self {
        let disk = FaultyDisk::new(1);
        let directory =
            DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS))).unwrap();
        prepare(&directory, ID, Life::New).unwrap();
        let mut log = open(&directory, None).unwrap().log;
        log.commit(directory.sealer(), &[batch(1, 100)]).unwrap();
        let before = disk.bytes(&directory.log_path());
        log.commit(directory.sealer(), &[batch(2, bytes)]).unwrap();
        let after = disk.bytes(&directory.log_path());
        assert_eq!(before.len(), after.len(), "the room was there before");
        Self {
            disk,
            directory,
            before,
            after,
        }
    }

    /// The bytes of the second record.
    fn record(&self) -> std::ops::Range<usize> {
        let differs = |index: &usize| self.before[*index] != self.after[*index];
        let first = (0..self.before.len()).find(differs).unwrap();
        first..(0..self.before.len()).rfind(differs).unwrap() + 1
    }

    /// Returns the number of entries read from a log file with these bytes.
    fn entries(&self, log: &[u8]) -> usize {
        self.disk.put(&self.directory.log_path(), log);
        contents(&mut lock(&self.directory).unwrap(), &self.directory)
            .unwrap()
            .unwrap()
            .log
            .entries
            .len()
    }

    /// Returns the number of entries that a member finds at startup.
    fn found(&self) -> usize {
        open(&self.directory, Some(ID))
            .unwrap()
            .found
            .unwrap()
            .raft
            .entries
            .len()
    }
}

#[test]
fn a_record_torn_at_any_byte_is_skipped() {
    // Cover records of one sector, with an almost empty last sector, and of several sectors.
    for bytes in [0, 350, 370, 380, 390, 400, 1_500] {
        let case = Case::of(bytes);
        let record = case.record();
        // Keep one sector of zeros after the record.
        let before = &case.before[..record.end + SECTOR];
        let after = &case.after[..record.end + SECTOR];
        for end in record.clone() {
            let log = [&after[..end], &before[end..]].concat();
            assert_eq!(
                case.entries(&log),
                1,
                "{bytes} bytes of which {} were written",
                end - record.start
            );
        }
        assert_eq!(case.entries(&case.after), 2);
    }
}

#[test]
fn a_record_with_missing_sectors_is_skipped() {
    let case = Case::of(3_000);
    let record = case.record();
    let sectors = record.len().div_ceil(SECTOR);
    assert!(
        (6..8).contains(&sectors),
        "{sectors} sectors are few enough for all that can be"
    );
    for there in 0..1_u32 << sectors {
        let mut log = case.before.clone();
        for sector in (0..sectors).filter(|sector| there & 1 << sector != 0) {
            let at = record.start + sector * SECTOR..record.start + (sector + 1) * SECTOR;
            log[at.clone()].copy_from_slice(&case.after[at]);
        }
        let whole = there == (1 << sectors) - 1;
        assert_eq!(
            case.entries(&log),
            if whole { 2 } else { 1 },
            "sectors {there:b} are there"
        );
        // The next record overwrites the torn one.
        let mut log = open(&case.directory, Some(ID)).unwrap().log;
        log.commit(case.directory.sealer(), &[batch(2, 10), batch(3, 10)])
            .unwrap();
        drop(log);
        assert_eq!(case.found(), 3, "sectors {there:b} were there");
    }
}

#[test]
fn an_acknowledged_record_with_a_lost_sector_is_corruption() {
    let case = Case::of(3_000);
    let mut log = open(&case.directory, Some(ID)).unwrap().log;
    log.commit(case.directory.sealer(), &[batch(3, 10)])
        .unwrap();
    drop(log);
    let later = case.disk.bytes(&case.directory.log_path());
    for sector in case.record().step_by(SECTOR) {
        let mut log = later.clone();
        log[sector..sector + SECTOR].fill(0);
        case.disk.put(&case.directory.log_path(), &log);
        let error = open(&case.directory, Some(ID)).unwrap_err();
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(
            cause.contains("is incomplete, and another follows at byte"),
            "{error}: {cause}"
        );
    }
}

#[test]
fn a_log_that_cannot_be_compacted_on_a_full_disk_continues() {
    let case = Case::of(100);
    let sealer = case.directory.sealer();
    for first in [3, 6] {
        let mut log = open(&case.directory, Some(ID)).unwrap().log;
        case.directory.write(&snapshot_file(2), b"state").unwrap();
        // In the second round, the log was compacted just before.
        if first == 6 {
            log.commit(sealer, &[shorter(1)]).unwrap();
        }
        case.disk.fail_at(1, Fault::NoSpace);
        log.commit(sealer, &[batch(first, 100)]).unwrap();
        log.commit(sealer, &[shorter(2)]).unwrap();
        log.commit(sealer, &[batch(first + 1, 100), batch(first + 2, 100)])
            .unwrap();
        case.disk.cut_power();
        let raft = open(&case.directory, Some(ID)).unwrap().found.unwrap().raft;
        assert_eq!((raft.base.index, raft.hard_state.commit), (2, first + 2));
        assert_eq!(raft.entries.len() as u64, first);
    }
}

#[test]
fn writes_after_a_kill_during_compaction_are_durable() {
    for operation in 1..=60 {
        let disk = FaultyDisk::new(operation);
        let directory = || {
            let whole =
                DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS)))
                    .unwrap();
            whole.of_member(ID, 3)
        };
        let first = directory();
        prepare(&first, ID, Life::New).unwrap();
        let mut log = open(&first, None).unwrap().log;
        log.commit(first.sealer(), &[batch(1, 100), batch(2, 100)])
            .unwrap();
        first.write(&snapshot_file(2), b"state").unwrap();
        disk.fail_at(operation % 12, Fault::End);
        let _ = log.commit(first.sealer(), &[shorter(1)]);
        disk.begin_process();
        let next = directory();
        open(&next, None)
            .unwrap()
            .log
            .commit(next.sealer(), &[batch(3, 100)])
            .unwrap();
        disk.cut_power();
        let raft = open(&directory(), None).unwrap().found.unwrap().raft;
        assert_eq!(raft.hard_state.commit, 3, "operation {operation}");
    }
}

#[test]
fn a_log_opens_on_a_full_disk_uses_its_reserve_and_then_waits_for_space() {
    let case = Case::of(3_000);
    // The power cut that precedes the start has torn the last record.
    let torn = case.record().end - SECTOR;
    case.disk.put(
        &case.directory.log_path(),
        &[&case.after[..torn], &case.before[torn..]].concat(),
    );
    case.disk.fail_at(1, Fault::NoSpace);
    let mut log = open(&case.directory, Some(ID)).unwrap().log;
    let (sender, queue) = channel();
    let send = move |index| {
        sender
            .send((PersistId(index), batch(index, 10_000)))
            .unwrap();
    };
    send(2);
    let send = RefCell::new(Some(send));
    let events = RefCell::new(Vec::new());
    run(&case.directory, &mut log, &queue, &drop, &|event| {
        let has_waited = events.borrow().contains(&Event::Reserve(0));
        match event {
            Event::Reserve(0) => case.disk.free_space(),
            Event::Persisted(_) if has_waited => drop(send.take()),
            Event::Persisted(PersistId(index)) => send.borrow().as_ref().unwrap()(index + 1),
            _ => {}
        }
        events.borrow_mut().push(event);
    });
    let events = events.into_inner();
    let [
        ..,
        Event::Reserve(0),
        Event::Reserve(100),
        Event::Persisted(last),
    ] = events[..]
    else {
        panic!("{events:?}")
    };
    let on_reserve = events
        .iter()
        .skip_while(|event| !matches!(event, Event::Reserve(_)));
    assert!(
        on_reserve
            .filter(|event| matches!(event, Event::Persisted(_)))
            .count()
            > 5,
        "{events:?}"
    );
    case.disk.cut_power();
    assert_eq!(case.found() as u64, last.0);
}

#[test]
fn a_log_that_was_truncated_anywhere_in_its_records_is_refused() {
    let case = Case::of(1_500);
    let path = case.directory.log_path();
    let end = case.record().end;
    for length in 0..end + SECTOR {
        case.disk.put(&path, &case.after[..length]);
        let Err(error) = open(&case.directory, Some(ID)) else {
            panic!("{length} of {end} bytes are accepted")
        };
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{length} bytes: {error}");
        assert_eq!(
            case.disk.bytes(&path).len(),
            length,
            "a refused log stays as it is"
        );
    }
    // A file that has lost only its reserve still has every record.
    case.disk.put(&path, &case.after[..end + SECTOR]);
    assert_eq!(case.found(), 2);
}

#[test]
fn a_log_that_used_up_its_reserve_is_not_taken_for_a_truncated_one() {
    let case = Case::of(0);
    case.disk.fail_at(1, Fault::NoSpace);
    let mut log = open(&case.directory, Some(ID)).unwrap().log;
    // Each record takes one sector, so none of the space is left over.
    let is_full = |index: &u64| {
        log.commit(case.directory.sealer(), &[batch(*index, 0)])
            .is_err()
    };
    let refused = (3..10_000).find(is_full).unwrap();
    case.disk.cut_power();
    assert_eq!(case.found() as u64, refused - 1);
}
