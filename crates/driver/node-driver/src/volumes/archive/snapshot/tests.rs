//! A snapshot has the files as they were in its last round, whatever happens before or after.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};

use super::super::{FILES, unpack};
use super::*;

const PLENTY: Reserve = Reserve {
    bytes: 0,
    inodes: 0,
};
const NO_ROOM: Reserve = Reserve {
    bytes: u64::MAX,
    inodes: 0,
};

struct Node(TempDir);

impl Node {
    fn with(files: &[&str]) -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        for name in files {
            fs::create_dir_all(node.file(name).parent().unwrap()).unwrap();
            fs::write(node.file(name), "monday").unwrap();
        }
        node
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join("volume").join(name)
    }

    fn begin(&self, settled_after: Duration) -> Snapshot {
        self.until_next_tick();
        let staging = self.0.path().join("staging");
        let memory = BackupMemory::default();
        Snapshot::begin_with(self.file(""), &staging, &memory, settled_after).unwrap()
    }

    /// Waits until a write would give a file a later time than all files have.
    fn until_next_tick(&self) {
        let clock = self.0.path().join("clock");
        let now = || {
            fs::write(&clock, "tick").unwrap();
            fs::metadata(&clock).unwrap().modified().unwrap()
        };
        let before = now();
        assert!((0..1_000_000).any(|_| now() > before));
    }

    fn restore(&self, snapshot: &Snapshot) -> PathBuf {
        let mut archive = Vec::new();
        assert_eq!(snapshot.pack(&mut archive).unwrap().error, None);
        let restored = self.0.path().join("restored");
        unpack(archive.as_slice(), &restored).unwrap();
        restored.join(FILES)
    }
}

fn round(snapshot: &mut Snapshot, reserve: Reserve) -> io::Result<()> {
    snapshot.list()?;
    snapshot.copy(Files::Changing, reserve, &CancellationToken::new())?;
    snapshot.copy(Files::Settled, reserve, &CancellationToken::new())
}

fn text(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

#[test]
fn a_snapshot_has_every_change_before_its_last_round_and_none_after_it() {
    for settled_after in [Duration::ZERO, SETTLED_AFTER] {
        let node = Node::with(&["same", "rewritten", "removed", "old/inner", "old.txt"]);
        let mut snapshot = node.begin(settled_after);
        round(&mut snapshot, PLENTY).unwrap();

        let modified = fs::metadata(node.file("rewritten")).unwrap().modified();
        let rewritten = File::create(node.file("rewritten")).unwrap();
        rewritten.write_all_at(b"friday", 0).unwrap();
        rewritten.set_modified(modified.unwrap()).unwrap();
        assert!(!snapshot.is_current().unwrap());
        fs::remove_file(node.file("removed")).unwrap();
        fs::rename(node.file("old"), node.file("new")).unwrap();
        symlink("same", node.file("link")).unwrap();
        round(&mut snapshot, PLENTY).unwrap();
        assert!(snapshot.is_current().unwrap());

        fs::write(node.file("same"), "sunday").unwrap();
        fs::remove_dir_all(node.file("")).unwrap();
        let restored = node.restore(&snapshot);
        assert_eq!(text(restored.join("rewritten")), "friday");
        for name in ["same", "link", "new/inner", "old.txt"] {
            assert_eq!(text(restored.join(name)), "monday");
        }
        assert_eq!(fs::read_dir(restored).unwrap().count(), 5);
    }
}

#[test]
fn a_large_file_that_changes_and_gets_holes_is_corrected() {
    const LENGTH: u64 = 3 * PIECE_BYTES + 5;
    let node = Node::with(&["large"]);
    fs::write(node.file("large"), vec![1; LENGTH as usize]).unwrap();
    let mut snapshot = node.begin(SETTLED_AFTER);
    round(&mut snapshot, PLENTY).unwrap();

    let file = File::options().write(true).open(node.file("large"));
    let file = file.unwrap();
    file.set_len(PIECE_BYTES + 1).unwrap();
    for offset in [0, PIECE_BYTES - 1, LENGTH] {
        file.write_all_at(b"new", offset).unwrap();
    }
    round(&mut snapshot, PLENTY).unwrap();

    let restored = node.restore(&snapshot).join("large");
    assert!(fs::read(&restored).unwrap() == fs::read(node.file("large")).unwrap());
    assert!(fs::metadata(restored).unwrap().blocks() * 512 < 2 * PIECE_BYTES);
}

#[test]
fn without_room_a_settled_file_is_read_in_place_and_a_change_to_it_fails_the_archive() {
    let node = Node::with(&["photo"]);
    let mut snapshot = node.begin(Duration::ZERO);
    if !make_writes_set_times(&node.file("")) {
        assert!(round(&mut snapshot, NO_ROOM).is_err());
        return;
    }
    round(&mut snapshot, NO_ROOM).unwrap();
    assert_eq!(text(node.restore(&snapshot).join("photo")), "monday");

    fs::write(node.file("photo"), "friday").unwrap();
    let error = snapshot.pack(&mut io::sink()).unwrap().error.unwrap();
    assert!(error.contains("had no room for a copy"), "{error}");
    let error = round(&mut snapshot, NO_ROOM).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_file_that_the_last_backup_has_is_not_copied_but_a_later_write_is() {
    let node = Node::with(&["photo", "notes"]);
    let mut snapshot = node.begin(Duration::ZERO);
    snapshot.saved_until = Some(SystemTime::now());
    fs::write(node.file("notes"), "friday").unwrap();
    round(&mut snapshot, PLENTY).unwrap();

    let is_copied = |name: &str| {
        let entry = snapshot.entry(&Path::new(".").join(name)).unwrap();
        entry.copy.is_some() || entry.spooled_at.is_some()
    };
    assert!(is_copied("notes") && !snapshot.is_settled(Path::new("./notes")));
    assert_eq!(is_copied("photo"), !make_writes_set_times(&node.file("")));
}

#[test]
fn a_listing_borrows_its_memory_and_fails_with_the_amounts() {
    let node = Node::with(&["a", "b/c"]);
    let spare = coracle_runtime::budget::SpareMemory::default();
    let memory = BackupMemory::new(&spare);
    let begin = || Snapshot::begin(node.file(""), &node.0.path().join("staging"), &memory);
    let snapshot = begin().unwrap();
    assert!(spare.lent() >= 4 * ENTRY_BYTES as u64);
    drop(snapshot);
    assert_eq!(spare.lent(), 0);

    spare.set_limit(0);
    let _guaranteed = memory.borrow(32 << 20).unwrap();
    let error = begin().err().unwrap().to_string();
    assert!(error.contains("needs over 32.0 MiB of memory"), "{error}");
}
