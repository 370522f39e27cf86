//! Cuts the power at every operation of a data directory's first start, restore, key rotation,
//! recovery and deletion.

use std::path::{Path, PathBuf};

use coracle_raft::{HardState, MemberId, Membership, SnapshotMark, SnapshotPointer, WalBatch};

use super::member::{HOME, ID, KEYS, line};
use super::{Fault, FaultyDisk, seeds};
use crate::data_directory::{
    DataDirectory, MARK, create_atomically_on, delete_data_on, rotate_keys_on,
};
use crate::wal::{lock, open, prepare, reset_to_snapshot};
use crate::{Error, ErrorKind, Sealer, durable, files};

#[test]
fn a_write_to_a_full_disk_leaves_no_temporary_file() {
    let disk = FaultyDisk::new(1);
    let directory = directory(&disk).unwrap();
    directory.write("snapshots/1", b"there").unwrap();
    disk.fail_at(2, Fault::NoSpace);
    directory
        .write("snapshots/2", &vec![7; 100_000])
        .unwrap_err();
    assert_eq!(
        disk.files()
            .list(&directory.path().join("snapshots"))
            .unwrap(),
        ["1"]
    );
}

#[test]
fn a_replaced_file_is_the_old_one_or_the_new_one_and_the_new_one_once_the_call_has_returned() {
    let path = Path::new("/home/.kube/config");
    let old = vec![1; 3_000];
    let new = vec![2; 2_000];
    for (seed, operation) in
        seeds(20).flat_map(|seed| (1..=8).map(move |operation| (seed, operation)))
    {
        for before in [None, Some(&old)] {
            let disk = FaultyDisk::new(seed << 16 | operation);
            if let Some(before) = before {
                durable::replace(&disk, path, before).unwrap();
            }
            disk.fail_at(
                operation + seed % 3,
                [Fault::End, Fault::Sync, Fault::Full, Fault::End][(seed % 4) as usize],
            );
            let returned = durable::replace(&disk, path, &new).is_ok();
            disk.cut_power();
            let found = files::read(&disk, path).unwrap();
            let is_atomic = found.as_ref() == Some(&new) || !returned && found.as_ref() == before;
            assert!(is_atomic, "seed {seed}, operation {operation}");
        }
    }
}

/// The certificates and private keys that a new cluster generates.
const PAIRS: [(&str, &str); 2] = [("peer-ca.crt", "peer-ca.key"), ("ca.crt", MARK)];

fn directory(disk: &FaultyDisk) -> Result<DataDirectory, Error> {
    DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS)))
}

/// Interrupts `work` at each of its operations in turn, and calls `after` on what is left.
fn at_every_operation(
    prepared: impl Fn(&FaultyDisk),
    work: impl Fn(&FaultyDisk) -> Result<(), Error>,
    after: impl Fn(&FaultyDisk, u64),
) {
    for seed in seeds(3) {
        let faultless = FaultyDisk::new(seed);
        prepared(&faultless);
        let before = faultless.operations();
        work(&faultless).unwrap();
        let operations = faultless.operations() - before;
        assert!(operations > 5, "it does something: {operations}");
        for operation in 1..=operations {
            let disk = FaultyDisk::new(seed << 16 | operation);
            prepared(&disk);
            disk.fail_at(operation, Fault::End);
            let _ = work(&disk);
            if operation % 4 == 0 {
                disk.begin_process();
            } else {
                disk.cut_power();
            }
            after(&disk, operation);
        }
    }
}

/// Starts up as the driver does. A new directory gets a log, certificates and keys, and `MARK` is
/// written last.
fn start(disk: &FaultyDisk) -> Result<Vec<String>, Error> {
    let directory = directory(disk)?;
    prepare(&directory, ID, directory.life())?;
    let mut texts = Vec::new();
    for (certificate, key) in PAIRS {
        let text = directory.read_or_initialize(key, || {
            let text = format!("{certificate} {}", disk.operations());
            directory.write_plain(certificate, text.as_bytes())?;
            Ok::<_, Error>(text)
        })?;
        assert_eq!(
            disk.bytes(&directory.path().join(certificate)),
            text.as_bytes(),
            "the certificate of the key"
        );
        texts.push(text);
    }
    let mut log = open(&directory, Some(ID))?.log;
    let hard_state = Some(HardState {
        term: 1,
        ..HardState::default()
    });
    log.commit(
        directory.sealer(),
        &[WalBatch {
            hard_state,
            ..WalBatch::default()
        }],
    )
    .map_err(|error| Error::file("write", &directory.log_path(), std::io::Error::other(error)))?;
    Ok(texts)
}

#[test]
fn an_interrupted_first_start_can_be_retried() {
    at_every_operation(
        |_| {},
        |disk| start(disk).map(|_| ()),
        |disk, operation| {
            let texts = start(disk)
                .unwrap_or_else(|error| panic!("operation {operation}: {}", line(error)));
            disk.cut_power();
            assert_eq!(start(disk).unwrap(), texts, "operation {operation}");
        },
    );
}

fn texts(directory: &DataDirectory) -> Vec<Option<Vec<u8>>> {
    PAIRS
        .iter()
        .map(|(_, key)| directory.read(key).unwrap())
        .collect()
}

#[test]
fn an_interrupted_key_rotation_leaves_everything_readable() {
    at_every_operation(
        |disk| drop(start(disk).unwrap()),
        |disk| rotate_keys_on(disk.files(), Path::new(HOME)),
        |disk, operation| {
            let before = directory(disk).unwrap();
            let found = texts(&before);
            assert!(found.iter().all(Option::is_some), "operation {operation}");
            open(&before, Some(ID)).unwrap().found.unwrap();
            rotate_keys_on(disk.files(), Path::new(HOME)).unwrap();
            disk.cut_power();
            let after = directory(disk).unwrap();
            assert_eq!(texts(&after), found, "operation {operation}");
            before.read(MARK).unwrap_err();
            let for_copies = Sealer::open_file(disk, before.sealer().path(), false).unwrap();
            assert!(for_copies.has_keys_of(before.sealer()));
        },
    );
}

#[test]
fn restoring_a_directory_is_atomic() {
    let restore = |disk: &FaultyDisk| {
        create_atomically_on(
            &disk.files(),
            Path::new(HOME),
            Some(Path::new(KEYS)),
            |new| {
                begin(new, &mut lock(new)?, ID)?;
                new.write(MARK, b"key")
                    .map_err(|error| Error::file("write", new.path(), error))
            },
        )
    };
    at_every_operation(
        |_| {},
        restore,
        |disk, operation| {
            if let Err(error) = restore(disk) {
                assert_eq!(
                    error.kind(),
                    ErrorKind::Invalid,
                    "operation {operation}: {}",
                    line(error)
                );
                // The directory exists, although the call never reported success. A member that
                // starts with it relies on it.
                directory(disk).unwrap();
            }
            disk.cut_power();
            let directory = directory(disk).unwrap();
            assert_eq!(directory.read(MARK).unwrap().unwrap(), b"key");
            assert_eq!(
                open(&directory, Some(ID))
                    .unwrap()
                    .found
                    .unwrap()
                    .state
                    .unwrap(),
                b"state".as_slice()
            );
            let keys = disk.files().list(Path::new(KEYS)).unwrap();
            assert_eq!(
                keys.len(),
                1,
                "operation {operation}: no key is left behind"
            );
        },
    );
}

/// Starts a new log that follows a snapshot.
fn begin(
    directory: &DataDirectory,
    log: &mut crate::LogFile,
    member: MemberId,
) -> Result<(), Error> {
    let mark = SnapshotMark { index: 9, term: 3 };
    reset_to_snapshot(
        directory,
        log,
        SnapshotPointer {
            mark,
            membership: Membership::of_voters(&[member]),
        },
        b"state",
    )
}

#[test]
fn a_directory_that_is_deleted_can_be_deleted_again_until_it_is_gone() {
    at_every_operation(
        |disk| drop(start(disk).unwrap()),
        |disk| delete_data_on(&*disk.files(), Path::new(HOME)),
        |disk, operation| {
            if let Err(error) = delete_data_on(&*disk.files(), Path::new(HOME)) {
                let left = disk.files().list(Path::new(HOME)).unwrap_or_default();
                assert_eq!(left, [""; 0], "operation {operation}: {}", line(error));
            }
            assert_eq!(
                disk.files().list(Path::new(KEYS)).unwrap().len(),
                1,
                "operation {operation}: a copy may need the key"
            );
        },
    );
}

#[test]
fn an_interrupted_recovery_can_be_retried() {
    let several = |disk: &FaultyDisk| {
        let directory = directory(disk).unwrap();
        directory.write(MARK, b"key").unwrap();
        for member in 1..=3 {
            let own = directory.of_member(MemberId(member), 3);
            begin(&own, &mut lock(&own).unwrap(), MemberId(member)).unwrap();
            own.write("nodes/a/checkpoint", b"pods").unwrap();
        }
    };
    let survive = |disk: &FaultyDisk| {
        let directory = directory(disk)?;
        if directory.member_directories()? == [""] {
            return Ok(());
        }
        open(&directory.directory("member-2"), None)?.found.unwrap();
        begin(&directory, &mut lock(&directory)?, ID)?;
        directory.move_up("member-2", "aside").map(|_| ())
    };
    at_every_operation(several, survive, |disk, operation| {
        survive(disk).unwrap_or_else(|error| panic!("operation {operation}: {}", line(error)));
        disk.cut_power();
        let directory = directory(disk).unwrap();
        assert_eq!(directory.member_directories().unwrap(), [""]);
        assert_eq!(
            open(&directory, Some(ID))
                .unwrap()
                .found
                .unwrap()
                .state
                .unwrap(),
            b"state".as_slice()
        );
        assert_eq!(
            directory.read("nodes/a/checkpoint").unwrap().unwrap(),
            b"pods"
        );
        let aside: PathBuf = directory.path().join("aside");
        assert_eq!(disk.files().list(&aside).unwrap(), ["member-1", "member-3"]);
    });
}
