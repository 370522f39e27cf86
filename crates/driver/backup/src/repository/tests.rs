//! What the backend must not take for granted, the key files, and the locks.

use std::time::Duration;

use rustic_core::jiff::SignedDuration;
use rustic_core::{FileType, Id, ReadBackend as _, WriteBackend as _};

use super::backend::Limits;
use super::files::add_file;
use super::keys::{Cipher, master_for, passphrase_file, write_passphrase_file};
use super::lock::{Access, LOCKS, LockError, Record};
use super::store::{Repacking, Store};
use crate::key::Key;

fn key() -> Key {
    Key::all_in(&"ab".repeat(32)).swap_remove(0)
}

#[test]
fn a_repository_whose_disk_has_vanished_is_neither_empty_nor_created_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("nas/repository");
    assert!(Store::create(&path, &key(), &path).is_err());
    std::fs::create_dir(directory.path().join("nas")).unwrap();
    Store::create(&path, &key(), &path).unwrap();
    let store = Store::open(&path, &key().master(), Limits::default()).unwrap();

    std::fs::remove_dir_all(directory.path().join("nas")).unwrap();
    assert!(store.backend.list(FileType::Snapshot).is_err());
    assert!(store.prune(Repacking::Allowed).is_err());
    let pack = vec![1].into();
    assert!(
        store
            .backend
            .write_bytes(FileType::Pack, &Id::default(), false, pack)
            .is_err()
    );
    assert!(!directory.path().join("nas").exists());
}

#[test]
fn nothing_is_written_after_a_failure() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("repository");
    Store::create(&path, &key(), &path).unwrap();
    let backend = Store::open(&path, &key().master(), Limits::default())
        .unwrap()
        .backend;
    let write = || backend.write_bytes(FileType::Pack, &Id::default(), false, vec![1].into());

    let obstacle = path.join("data/00");
    std::fs::write(&obstacle, "").unwrap();
    assert!(write().is_err());
    std::fs::remove_file(&obstacle).unwrap();
    assert!(write().is_err());
    assert!(backend.list(FileType::Pack).unwrap().is_empty());
}

#[test]
fn a_cancellation_fails_no_read_of_a_tree() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("repository");
    Store::create(&path, &key(), &path).unwrap();
    let limits = Limits::default();
    let backend = Store::open(&path, &key().master(), limits.clone())
        .unwrap()
        .backend;
    let id = Id::default();
    let written = backend.write_bytes(FileType::Pack, &id, true, vec![1].into());
    written.unwrap();

    limits.canceled.cancel();
    let read = |is_tree| backend.read_partial(FileType::Pack, &id, is_tree, 0, 1);
    assert!(read(true).is_ok());
    assert!(read(false).is_err());
}

fn new_store() -> (tempfile::TempDir, Store) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("repository");
    Store::create(&path, &key(), &path).unwrap();
    let store = Store::open(&path, &key().master(), Limits::default());
    (directory, store.unwrap())
}

#[test]
fn the_line_of_the_key_file_and_the_last_passphrase_are_the_passwords() {
    let (_directory, store) = new_store();
    let path = &store.backend.path;
    for passphrase in ["the first one", "the second one "] {
        write_passphrase_file(path, &passphrase_file(&key(), passphrase).unwrap()).unwrap();
    }
    let opens = |password: &str| {
        let master = master_for(path, &[password]).unwrap();
        master.is_some_and(|it| it.encrypt == key().master().encrypt)
    };
    assert!(opens(&"ab".repeat(32)));
    assert!(opens("the second one"));
    assert!(!opens("the first one"));
}

#[test]
fn only_shared_locks_go_together() {
    let (_directory, store) = new_store();
    let is_free = |access| match store.lock(access, Duration::ZERO) {
        Err(LockError::Held { .. }) => false,
        locked => locked.map(|_| true).unwrap(),
    };
    let shared = store.lock(Access::Shared, Duration::ZERO).unwrap();
    assert!(is_free(Access::Shared) && !is_free(Access::Exclusive));
    drop(shared);
    let _exclusive = store.lock(Access::Exclusive, Duration::ZERO).unwrap();
    assert!(!is_free(Access::Shared));
}

#[test]
fn a_lock_is_stale_if_it_is_old_or_its_process_has_ended() {
    let (_directory, store) = new_store();
    let locks = store.backend.path.join(LOCKS);
    let own = || Record::own(Access::Exclusive);
    let remote = |minutes| Record {
        hostname: "another machine".into(),
        time: own().time - SignedDuration::from_mins(minutes),
        ..own()
    };
    let ended = Record {
        pid: i32::MAX as u32,
        ..own()
    };
    for (record, is_stale) in [
        (remote(31), true),
        (ended, true),
        (own(), true),
        (remote(29), false),
    ] {
        let cipher = Cipher::of(&key().master()).unwrap();
        let sealed = cipher.seal(&serde_json::to_vec(&record).unwrap()).unwrap();
        let file = locks.join(add_file(&locks, sealed).unwrap());
        let locked = store.lock(Access::Shared, Duration::ZERO);
        assert_eq!(
            (locked.is_ok(), !file.exists()),
            (is_stale, is_stale),
            "{record:?}"
        );
    }
}

#[test]
fn nothing_changes_after_the_lock_has_been_removed() {
    let (_directory, store) = new_store();
    let _lock = store.lock(Access::Exclusive, Duration::ZERO).unwrap();
    let backend = &store.backend;
    let id = Id::default();
    let written = backend.write_bytes(FileType::Pack, &id, false, vec![1].into());
    written.unwrap();

    std::fs::remove_dir_all(backend.path.join(LOCKS)).unwrap();
    assert!(backend.remove(FileType::Pack, &id, false).is_err());
    assert_eq!(backend.list(FileType::Pack).unwrap(), [id]);
}
