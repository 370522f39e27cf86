//! Tests that a log reads back as written, and rejects data that is damaged, mixed up or from
//! another version.

use std::fs;
use std::path::Path;

use coracle_raft::{EntryKind, LogEntry, Membership};

use super::*;
use crate::faults::{FaultyDisk, HOME, KEYS};

mod torn;

fn directory() -> (tempfile::TempDir, DataDirectory) {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(temp_dir.path(), None).unwrap();
    (temp_dir, directory)
}

fn entry(index: u64, data: &'static str) -> LogEntry {
    LogEntry {
        index,
        term: 1,
        data: Bytes::from_static(data.as_bytes()),
        ..LogEntry::default()
    }
}

fn batch(entries: Vec<LogEntry>) -> WalBatch {
    let commit = entries.last().map_or(0, |entry| entry.index);
    WalBatch {
        entries,
        hard_state: Some(HardState {
            term: 1,
            vote: 1,
            commit,
        }),
        ..WalBatch::default()
    }
}

#[test]
fn what_was_committed_is_found_again() {
    let (_directory, directory) = directory();
    let mut opened = open(&directory, None).unwrap();
    assert!(opened.found.is_none());
    let batches = [
        batch(vec![entry(1, "a"), entry(2, "b")]),
        batch(vec![entry(2, "c"), entry(3, "d")]),
    ];
    opened.log.commit(directory.sealer(), &batches).unwrap();
    drop(opened);
    let opened = open(&directory, None).unwrap();
    assert_eq!(
        opened.found.unwrap().raft.entries,
        [entry(1, "a"), entry(2, "c"), entry(3, "d")]
    );
}

#[test]
fn replaying_the_log_applies_its_batches() {
    let (_directory, directory) = directory();
    let opened = open(&directory, None).unwrap();
    let mark = SnapshotMark { index: 7, term: 1 };
    let membership = Membership {
        learners: vec![MemberId(4)],
        ..Membership::of_voters(&[MemberId(1)])
    };
    let change = LogEntry {
        kind: EntryKind::Membership,
        ..entry(4, "\x01\0\x01\x01\0")
    };
    let batches = [
        batch(vec![entry(1, "a"), entry(2, "b")]),
        batch(vec![entry(2, "c"), entry(3, "d"), change]),
        WalBatch {
            compact_to: Some(2),
            snapshot: Some(SnapshotPointer {
                mark: SnapshotMark { index: 2, term: 1 },
                membership: membership.clone(),
            }),
            ..batch(Vec::new())
        },
        WalBatch {
            restart: true,
            snapshot: Some(SnapshotPointer { mark, membership }),
            ..batch(vec![entry(8, "e"), entry(9, "f")])
        },
    ];
    let mut expected = Restored::default();
    let mut log = opened.log;
    for batch in batches {
        if let Some(pointer) = &batch.snapshot {
            directory
                .write(&snapshot_file(pointer.mark.index), b"state")
                .unwrap();
        }
        log.commit(directory.sealer(), std::slice::from_ref(&batch))
            .unwrap();
        expected.write(batch);
        expected.hard_state.commit = expected.hard_state.commit.max(expected.snapshot.mark.index);
        drop(log);
        let opened = open(&directory, None).unwrap();
        let mut raft = opened.found.unwrap().raft;
        raft.hard_state.commit = raft.hard_state.commit.max(raft.snapshot.mark.index);
        assert_eq!(raft, expected);
        log = opened.log;
    }
}

#[test]
fn compaction_drops_only_obsolete_records() {
    let (_directory, directory) = directory();
    let mut log = open(&directory, None).unwrap().log;
    directory.write(&snapshot_file(992), b"state").unwrap();
    let mut expected = Restored::default();
    let mut write = |log: &mut LogFile, batch: WalBatch| {
        log.commit(directory.sealer(), std::slice::from_ref(&batch))
            .unwrap();
        expected.write(batch);
        expected.clone()
    };
    for index in (1..=1000).step_by(4) {
        write(
            &mut log,
            batch(
                (index..index + 4)
                    .map(|index| entry(index, "something to keep"))
                    .collect(),
            ),
        );
    }
    let used = || {
        fs::read(directory.log_path())
            .unwrap()
            .iter()
            .rposition(|byte| *byte != 0)
            .unwrap()
    };
    let before = used();
    let mark = SnapshotMark {
        index: 992,
        term: 1,
    };
    let membership = Membership::of_voters(&[MemberId(1)]);
    let saved = WalBatch {
        snapshot: Some(SnapshotPointer { mark, membership }),
        compact_to: Some(990),
        ..WalBatch::default()
    };
    write(&mut log, saved);
    assert!(used() < before / 10, "a tenth of it is left");
    // A new leader replaces the uncommitted entries, both before and after the log's current start.
    let state = HardState {
        term: 2,
        vote: 0,
        commit: 992,
    };
    let later = |index| LogEntry {
        term: 2,
        ..entry(index, "of another leader")
    };
    let expected = write(
        &mut log,
        WalBatch {
            hard_state: Some(state),
            ..batch(vec![later(995), later(996)])
        },
    );
    assert_eq!(expected.entries.len(), 6);
    for _ in 0..2 {
        drop(log);
        let opened = open(&directory, None).unwrap();
        let raft = opened.found.unwrap().raft;
        assert_eq!(
            (raft.base, &raft.entries, &raft.snapshot),
            (expected.base, &expected.entries, &expected.snapshot)
        );
        log = opened.log;
    }
}

#[test]
fn truncated_entries_do_not_reappear_after_compaction() {
    let (_directory, directory) = directory();
    let mut log = open(&directory, None).unwrap().log;
    let older = (1..=10).map(|index| entry(index, "old")).collect();
    let newer = vec![
        LogEntry {
            term: 2,
            ..entry(8, "new")
        },
        LogEntry {
            term: 2,
            ..entry(9, "new")
        },
    ];
    for batch in [
        batch(older),
        WalBatch {
            entries: newer,
            ..WalBatch::default()
        },
    ] {
        log.commit(directory.sealer(), &[batch]).unwrap();
    }
    let state = HardState {
        term: 2,
        vote: 0,
        commit: 9,
    };
    let compacted = WalBatch {
        compact_to: Some(9),
        hard_state: Some(state),
        ..WalBatch::default()
    };
    log.commit(directory.sealer(), &[compacted]).unwrap();
    drop(log);
    let mut log = lock(&directory).unwrap();
    let raft = contents(&mut log, &directory).unwrap().unwrap().log;
    assert_eq!(
        (raft.base, raft.entries),
        (SnapshotMark { index: 9, term: 2 }, Vec::new())
    );
}

/// Any change to these bytes requires a new format number.
#[test]
fn the_format_of_records_stays_as_it_is() {
    let ids = |id| vec![MemberId(id)];
    let membership = coracle_raft::Membership {
        voters: ids(1),
        learners: ids(2),
        outgoing: ids(3),
        learners_next: ids(4),
    };
    let snapshot = SnapshotPointer {
        mark: SnapshotMark { index: 5, term: 6 },
        membership,
    };
    let hard_state = Some(HardState {
        term: 7,
        vote: 8,
        commit: 9,
    });
    let head = Head {
        member: Some(MemberId(10)),
        hard_state,
        snapshot,
        base: SnapshotMark {
            index: 11,
            term: 12,
        },
    };
    assert_eq!(
        coracle_base::wire::encode(&head),
        [1, 10, 1, 7, 8, 9, 5, 6, 1, 1, 1, 2, 1, 3, 1, 4, 11, 12]
    );
    let entries = vec![LogEntry {
        index: 2,
        term: 3,
        kind: coracle_raft::EntryKind::Membership,
        data: "a".into(),
    }];
    let batch = WalBatch {
        restart: true,
        entries,
        hard_state,
        snapshot: None,
        compact_to: Some(4),
    };
    assert_eq!(
        coracle_base::wire::encode(&batch),
        [1, 1, 2, 3, 1, 1, b'a', 1, 7, 8, 9, 0, 1, 4]
    );
}

#[test]
fn a_log_of_another_format_is_refused_with_a_clear_error() {
    for (format, words) in [
        (1_u8, "an unreleased version"),
        (6, "an unreleased version"),
        (8, "a newer version"),
    ] {
        let (_directory, directory) = directory();
        let mut opened = open(&directory, None).unwrap();
        opened
            .log
            .commit(directory.sealer(), &[batch(vec![entry(1, "a")])])
            .unwrap();
        drop(opened);
        let path = directory.log_path();
        let mut bytes = fs::read(&path).unwrap();
        bytes[7] = format;
        fs::write(&path, bytes).unwrap();
        let error = open(&directory, None).unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
}

#[cfg(unix)]
#[test]
fn only_the_user_may_read_what_may_hold_secrets() {
    use std::os::unix::fs::PermissionsExt as _;
    let (_directory, directory) = directory();
    let mut opened = open(&directory, None).unwrap();
    opened
        .log
        .commit(directory.sealer(), &[batch(vec![entry(1, "a")])])
        .unwrap();
    directory.write(&snapshot_file(2), b"state").unwrap();
    for path in [
        directory.path().join("raft.log"),
        directory.snapshot_path(2),
    ] {
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600,
            "{}",
            path.display()
        );
    }
}

#[test]
fn after_a_rotation_everything_is_read_with_the_new_key_alone() {
    let (temp_dir, directory) = directory();
    let mut opened = open(&directory, None).unwrap();
    let pointer = SnapshotPointer {
        mark: SnapshotMark { index: 1, term: 1 },
        ..SnapshotPointer::default()
    };
    directory.write(&snapshot_file(1), b"state").unwrap();
    let named = WalBatch {
        snapshot: Some(pointer),
        ..batch(vec![entry(1, "a"), entry(2, "b")])
    };
    opened.log.commit(directory.sealer(), &[named]).unwrap();
    directory
        .read_or_create("ca.key", || Ok::<_, Error>("secret".into()))
        .unwrap();
    let in_use = crate::rotate_keys(temp_dir.path()).unwrap_err();
    assert!(
        in_use.to_string().ends_with("is in use by another process"),
        "{in_use}"
    );
    drop(opened);
    crate::rotate_keys(temp_dir.path()).unwrap();
    let rotated = DataDirectory::open(temp_dir.path(), None).unwrap();
    let Found { state, raft } = open(&rotated, None).unwrap().found.unwrap();
    assert_eq!(
        (state.unwrap(), raft.entries),
        ("state".into(), vec![entry(1, "a"), entry(2, "b")])
    );
    assert_eq!(rotated.read("ca.key").unwrap().unwrap(), b"secret");
    assert!(
        directory.read("ca.key").is_err(),
        "the old key opens nothing any more"
    );
}

#[test]
fn a_locked_directory_is_reported_as_in_use() {
    let (_directory, directory) = directory();
    let _opened = open(&directory, None).unwrap();
    let error = open(&directory, None).unwrap_err();
    assert!(
        error.to_string().ends_with("is in use by another process"),
        "{error}"
    );
}

#[test]
fn a_snapshot_replaces_the_log_before_it() {
    let (_directory, directory) = directory();
    directory.write(&snapshot_file(2), b"state").unwrap();
    let mut opened = open(&directory, None).unwrap();
    opened
        .log
        .commit(
            directory.sealer(),
            &[batch(vec![entry(1, "a"), entry(2, "b"), entry(3, "c")])],
        )
        .unwrap();
    let mark = SnapshotMark { index: 2, term: 1 };
    let pointer = SnapshotPointer {
        mark,
        membership: Membership::of_voters(&[MemberId(1)]),
    };
    let compacted = WalBatch {
        snapshot: Some(pointer.clone()),
        compact_to: Some(2),
        ..WalBatch::default()
    };
    opened.log.commit(directory.sealer(), &[compacted]).unwrap();
    drop(opened);
    // The same snapshot was being saved again when the process exited.
    let unfinished = crate::durable::temporary(&directory.snapshot_path(2));
    let foreign = unfinished.with_file_name("0-monday.backup");
    fs::write(&foreign, b"mine").unwrap();
    fs::write(&unfinished, b"sta").unwrap();
    let opened = open(&directory, None).unwrap();
    assert!(!unfinished.exists() && foreign.exists());
    let Found { state, raft } = opened.found.unwrap();
    assert_eq!(state.unwrap(), b"state".as_slice());
    assert_eq!(
        (raft.base, raft.snapshot, raft.entries),
        (mark, pointer, vec![entry(3, "c")])
    );
    let path = directory.snapshot_path(2);
    fs::write(&path, b"short").unwrap();
    let error = load_snapshot(&directory, 2).unwrap_err();
    assert_eq!(error.to_string(), format!("cannot open {}", path.display()));
}

#[test]
fn the_log_is_encrypted_and_tampering_is_detected() {
    let (_directory, directory) = directory();
    let mut opened = open(&directory, None).unwrap();
    opened
        .log
        .commit(directory.sealer(), &[batch(vec![entry(1, "a Secret")])])
        .unwrap();
    drop(opened);
    let path = directory.log_path();
    let mut bytes = fs::read(&path).unwrap();
    assert!(!bytes.windows(8).any(|window| window == b"a Secret"));
    // The record's sector follows those of the preamble and the head.
    bytes[2 * frame::SECTOR + 60] ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = open(&directory, None).unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(
        cause.contains("record 2 cannot be opened: it is damaged"),
        "{cause}"
    );
}

/// Flags the meaningful bytes of a log: its format and number, and each record's length and
/// ciphertext. Sector markers and padding are excluded.
fn meaningful(log: &[u8]) -> Vec<bool> {
    const BODY: usize = frame::SECTOR - 1;
    let mut is_meaningful = vec![false; log.len()];
    is_meaningful[..16].fill(true);
    let mut record = frame::SECTOR;
    while log[record + 4..record + 8] != [0; 4] {
        let length = 8 + u32::from_le_bytes(log[record..record + 4].try_into().unwrap()) as usize;
        for byte in 0..length {
            is_meaningful[record + byte / BODY * frame::SECTOR + byte % BODY] = true;
        }
        record += length.div_ceil(BODY) * frame::SECTOR;
    }
    is_meaningful
}

#[test]
fn every_bit_flip_is_detected_or_harmless() {
    let disk = FaultyDisk::new(1);
    let directory =
        DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS))).unwrap();
    prepare(&directory, MemberId(1), Life::New).unwrap();
    let mut file = open(&directory, None).unwrap().log;
    // One record in one sector, and one in several.
    for entries in [
        vec![entry(1, "a")],
        (2..40)
            .map(|index| entry(index, "something to keep"))
            .collect(),
    ] {
        file.commit(directory.sealer(), &[batch(entries)]).unwrap();
    }
    drop(file);
    let path = directory.log_path();
    let read = || contents(&mut lock(&directory).unwrap(), &directory);
    let expected = read().unwrap().unwrap().log;
    assert_eq!(expected.entries.len(), 39);
    let mut log = disk.bytes(&path);
    // One sector of the zeros after the records is enough.
    log.truncate(log.iter().rposition(|byte| *byte != 0).unwrap() + 1 + frame::SECTOR);
    for (byte, is_meaningful) in meaningful(&log).into_iter().enumerate() {
        for bit in 0..8 {
            log[byte] ^= 1 << bit;
            disk.put(&path, &log);
            match read() {
                Ok(found) => assert!(
                    !is_meaningful && found.unwrap().log == expected,
                    "bit {bit} of byte {byte}"
                ),
                Err(error) => assert!(
                    is_meaningful && error.to_string().contains("raft.log"),
                    "bit {bit} of {byte}: {error}"
                ),
            }
            log[byte] ^= 1 << bit;
        }
    }
}

#[test]
fn a_log_that_is_missing_empty_or_without_its_keys_is_not_recreated() {
    let (_directory, directory) = directory();
    let path = directory.log_path();
    let known = |life| prepare(&directory, MemberId(1), life).map_err(|error| error.to_string());
    assert_eq!(
        known(Life::Known),
        Err(format!("{} is missing", path.display()))
    );
    known(Life::New).unwrap();
    known(Life::Known).unwrap();
    known(Life::New).unwrap();
    let mut opened = open(&directory, Some(MemberId(1))).unwrap();
    opened
        .log
        .commit(directory.sealer(), &[batch(vec![entry(1, "a")])])
        .unwrap();
    drop(opened);
    let keys = known(Life::New).unwrap_err();
    assert!(keys.ends_with("ca.key back from its copy"), "{keys}");
    fs::write(&path, b"").unwrap();
    assert_eq!(
        known(Life::Known),
        Err(format!("cannot read {}", path.display()))
    );
}

#[test]
fn the_log_of_another_member_is_refused() {
    let (_directory, directory) = directory();
    prepare(&directory, MemberId(2), Life::New).unwrap();
    let error = open(&directory, Some(MemberId(1))).unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("is the log of member 2, not of member 1: directories were mixed up"),
        "{error}"
    );
    assert_eq!(open(&directory, None).unwrap().member, Some(MemberId(2)));
}
