use super::*;

/// Enough seeds to reach every state of a few changes.
const SEEDS: u64 = 1_000;
const TOP: Inode = Inode(0);
const SECTOR: usize = SECTOR_BYTES as usize;

/// A single directory in memory, which reports its changes to the model.
#[derive(Default)]
struct Disk {
    unsynced: Unsynced,
    seconds: u64,
    weaknesses: Weaknesses,
    names: BTreeMap<OsString, Inode>,
    files: BTreeMap<Inode, Vec<u8>>,
}

fn entry(name: &str) -> Entry {
    Entry {
        directory: TOP,
        name: name.into(),
    }
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    file.resize(file.len().max(end), 0);
    file[offset..end].copy_from_slice(bytes);
}

impl Disk {
    fn now(&self) -> Instant {
        Instant::ZERO + Duration::from_secs(self.seconds)
    }

    fn record(&mut self, change: Change) {
        let now = self.now();
        self.unsynced.record(now, change);
    }

    fn inode(&self, name: &str) -> Inode {
        self.names[&OsString::from(name)]
    }

    fn contents(&self, name: &str) -> &[u8] {
        &self.files[&self.inode(name)]
    }

    fn create(&mut self, name: &str) {
        let inode = Inode(self.files.len() as u64 + 1);
        self.files.insert(inode, Vec::new());
        self.names.insert(name.into(), inode);
        let entry = entry(name);
        self.record(Change::Add { entry, inode });
    }

    /// Creates a durable file that is filled with `o`.
    fn create_old(&mut self, name: &str, length: usize) {
        self.create(name);
        self.write(name, 0..length, b'o');
        self.sync(name);
    }

    fn write(&mut self, name: &str, range: Range<usize>, byte: u8) {
        let file = self.inode(name);
        let contents = self.files.get_mut(&file).unwrap();
        let old = range.start.min(contents.len())..range.end.min(contents.len());
        let write = Write {
            file,
            range: range.start as u64..range.end as u64,
            old_length: contents.len() as u64,
            overwritten: contents[old].to_vec(),
        };
        put(contents, range.start, &vec![byte; range.len()]);
        self.record(Change::Write(write));
    }

    fn resize(&mut self, name: &str, length: usize) {
        let file = self.inode(name);
        let contents = self.files.get_mut(&file).unwrap();
        let change = Change::Resize {
            file,
            old_length: contents.len() as u64,
            truncated: contents.get(length..).unwrap_or_default().to_vec(),
        };
        contents.resize(length, 0);
        self.record(change);
    }

    fn take(&mut self, name: &str) -> Option<Removed> {
        let inode = self.names.remove(&OsString::from(name))?;
        let contents = Contents::File(self.files[&inode].clone());
        Some(Removed { inode, contents })
    }

    fn rename(&mut self, from: &str, to: &str) {
        let replaced = self.take(to);
        let inode = self.take(from).unwrap().inode;
        self.names.insert(to.into(), inode);
        self.record(Change::Rename {
            from: entry(from),
            to: entry(to),
            inode,
            replaced,
        });
    }

    fn remove(&mut self, name: &str) {
        let removed = self.take(name).unwrap();
        let entry = entry(name);
        self.record(Change::Remove { entry, removed });
    }

    fn sync(&mut self, name: &str) {
        let now = self.now();
        let file = self.inode(name);
        self.unsynced.sync_file(now, file);
    }

    fn crash(&mut self, seed: u64) {
        let unsynced = std::mem::take(&mut self.unsynced);
        for step in unsynced.crash(self.now(), self.weaknesses, &mut Rng::seeded(seed)) {
            match step {
                Undo::Write {
                    file,
                    offset,
                    bytes,
                }
                | Undo::Garbage {
                    file,
                    offset,
                    bytes,
                } => put(self.files.get_mut(&file).unwrap(), offset as usize, &bytes),
                Undo::SetLength { file, length } => {
                    let contents = self.files.get_mut(&file).unwrap();
                    contents.resize(length as usize, 0);
                }
                Undo::Remove { entry, inode } => {
                    assert_eq!(self.names.remove(&entry.name), Some(inode));
                }
                Undo::Rename { from, to, inode } => {
                    assert_eq!(self.names.remove(&from.name), Some(inode));
                    assert_eq!(self.names.insert(to.name, inode), None);
                }
                Undo::Restore { entry, removed } => {
                    assert_eq!(self.names.insert(entry.name, removed.inode), None);
                }
            }
        }
    }

    /// Lists the files with the runs of their bytes, such as `log=o512n3`.
    fn describe(&self) -> String {
        let file = |(name, inode): (&OsString, &Inode)| {
            let runs = self.files[inode].chunk_by(|one, next| one == next);
            let runs: Vec<String> = runs
                .map(|run| format!("{}{}", char::from(run[0]), run.len()))
                .collect();
            format!("{}={}", name.display(), runs.concat())
        };
        self.names.iter().map(file).collect::<Vec<_>>().join(" ")
    }
}

/// Checks that a crash after `program` can leave exactly these states.
#[track_caller]
fn check(program: impl Fn(&mut Disk), expected: &[&str]) {
    let outcome = |seed| {
        let mut disk = Disk::default();
        program(&mut disk);
        disk.crash(seed);
        disk.describe()
    };
    let found: BTreeSet<String> = (0..SEEDS).map(outcome).collect();
    let found: BTreeSet<&str> = found.iter().map(String::as_str).collect();
    assert_eq!(found, expected.iter().copied().collect::<BTreeSet<_>>());
}

/// Writes the file that is going to replace `state`.
fn write_replacement(disk: &mut Disk) {
    disk.create_old("state", 3);
    disk.create("new");
    disk.write("new", 0..3, b'n');
}

#[test]
fn a_file_is_replaced_for_good_by_a_sync_a_rename_and_a_sync_of_its_directory() {
    let program = |disk: &mut Disk| {
        write_replacement(disk);
        disk.sync("new");
        disk.rename("new", "state");
        disk.unsynced.commit_journal();
    };
    check(program, &["state=n3"]);
}

#[test]
fn a_rename_can_be_lost_until_its_directory_is_synced() {
    let program = |disk: &mut Disk| {
        write_replacement(disk);
        disk.sync("new");
        disk.rename("new", "state");
    };
    check(program, &["new=n3 state=o3", "state=n3"]);
}

#[test]
fn a_sync_of_a_directory_does_not_save_the_data_of_its_files() {
    let program = |disk: &mut Disk| {
        write_replacement(disk);
        disk.rename("new", "state");
        disk.unsynced.commit_journal();
    };
    check(program, &["state=", "state=n3"]);
}

#[test]
fn names_change_in_order() {
    let program = |disk: &mut Disk| {
        disk.create_old("a", 1);
        disk.create("b");
        disk.remove("a");
    };
    check(program, &["a=o1", "a=o1 b=", "b="]);
}

#[test]
fn an_overwrite_is_torn_at_sector_boundaries_in_any_order() {
    let program = |disk: &mut Disk| {
        disk.create_old("f", 1_024);
        disk.write("f", 500..600, b'n');
    };
    let expected = [
        "f=o1024",
        "f=o500n12o512",
        "f=o512n88o424",
        "f=o500n100o424",
    ];
    check(program, &expected);
}

#[test]
fn appends_survive_as_a_prefix() {
    let program = |disk: &mut Disk| {
        disk.create_old("f", 100);
        disk.write("f", 100..800, b'a');
        disk.write("f", 800..900, b'b');
    };
    let expected = ["f=o100", "f=o100a412", "f=o100a700", "f=o100a700b100"];
    check(program, &expected);
}

/// A database's header can then describe pages beyond the end of its file.
#[test]
fn an_overwrite_can_survive_without_an_earlier_growth_unless_that_was_synced() {
    let grow = |disk: &mut Disk| {
        disk.create_old("f", 1_024);
        disk.resize("f", 2_048);
    };
    let unsynced = |disk: &mut Disk| {
        grow(disk);
        disk.write("f", 0..512, b'n');
    };
    let grown = ["f=o1024\u{0}1024", "f=n512o512\u{0}1024"];
    check(unsynced, &[["f=o1024", "f=n512o512"], grown].concat());
    let synced = |disk: &mut Disk| {
        grow(disk);
        disk.sync("f");
        disk.write("f", 0..512, b'n');
    };
    check(synced, &grown);
}

#[test]
fn a_file_that_is_rewritten_in_place_can_be_empty() {
    let program = |disk: &mut Disk| {
        disk.create_old("f", 5);
        disk.resize("f", 0);
        disk.write("f", 0..3, b'n');
    };
    check(program, &["f=o5", "f=", "f=n3"]);
}

#[test]
fn a_sync_saves_the_data_of_only_its_own_file() {
    let program = |disk: &mut Disk| {
        disk.create("a");
        disk.write("a", 0..1, b'n');
        disk.create("b");
        disk.write("b", 0..1, b'n');
        disk.sync("b");
    };
    check(program, &["a= b=n1", "a=n1 b=n1"]);
}

#[test]
fn a_sync_of_an_unchanged_file_saves_nothing() {
    let program = |disk: &mut Disk| {
        disk.create_old("a", 1);
        disk.create("b");
        disk.sync("a");
    };
    check(program, &["a=o1", "a=o1 b="]);
}

/// SQLite commits like this by default.
#[test]
fn a_rollback_journal_is_complete_whenever_its_database_is_torn() {
    let begin = |disk: &mut Disk| {
        disk.create_old("db", 1_024);
        disk.create_old("journal", 1_024);
        disk.write("db", 0..1_024, b'n');
    };
    let torn = [
        "db=o1024 journal=o1024",
        "db=n512o512 journal=o1024",
        "db=o512n512 journal=o1024",
        "db=n1024 journal=o1024",
    ];
    check(begin, &torn);
    let commit = |disk: &mut Disk| {
        begin(disk);
        disk.sync("db");
        disk.remove("journal");
    };
    check(commit, &["db=n1024", "db=n1024 journal=o1024"]);
}

#[test]
fn the_kernel_writes_a_change_back_after_thirty_seconds() {
    let program = |disk: &mut Disk| {
        disk.create("f");
        disk.write("f", 0..1, b'a');
        disk.seconds = 1;
        disk.write("f", 1..2, b'b');
        disk.seconds = 30;
    };
    check(program, &["f=a1", "f=a1b1"]);
}

#[test]
fn the_oldest_changes_count_as_written_back_beyond_a_limit() {
    let mut disk = Disk::default();
    disk.create("f");
    for offset in 0..CHANGES_MAX {
        disk.write("f", offset..offset + 1, b'a');
    }
    assert_eq!(disk.unsynced.changes.len(), CHANGES_MAX);
    assert!(matches!(disk.unsynced.changes[0].change, Change::Write(_)));

    let truncation = |bytes: usize| Change::Resize {
        file: Inode(1),
        old_length: bytes as u64,
        truncated: vec![0; bytes],
    };
    disk.record(truncation(OLD_BYTES_MAX));
    disk.record(truncation(1));
    assert_eq!(disk.unsynced.changes.len(), 1);
    assert_eq!(disk.unsynced.old_bytes, 1);
    disk.record(truncation(OLD_BYTES_MAX + 1));
    assert!(disk.unsynced.changes.is_empty());
    assert_eq!(disk.unsynced.old_bytes, 0);
}

#[test]
fn after_any_changes_each_sector_and_each_length_is_one_from_since_the_last_sync() {
    const NAMES: [&str; 2] = ["a", "b"];
    for seed in 0..SEEDS {
        let mut rng = Rng::seeded(seed);
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        let mut disk = Disk::default();
        let mut versions = NAMES.map(|name| {
            disk.create_old(name, 2 * SECTOR);
            vec![disk.contents(name).to_vec()]
        });
        for byte in b'A'..b'M' {
            let number = below(NAMES.len());
            let name = NAMES[number];
            let offset = below(4 * SECTOR);
            match below(10) {
                0 => {
                    disk.sync(name);
                    versions[number].clear();
                }
                1 => disk.unsynced.commit_journal(),
                2 => disk.resize(name, offset),
                _ => disk.write(name, offset..offset + 1 + below(2 * SECTOR), byte),
            }
            versions[number].push(disk.contents(name).to_vec());
        }
        let before = disk.describe();
        disk.crash(seed);
        for (name, versions) in NAMES.iter().zip(&versions) {
            let found = disk.contents(name);
            let context = format!("seed {seed}: {before:?} became {:?}", disk.describe());
            let lengths = || versions.iter().map(Vec::len);
            let is_whole = lengths().any(|length| length == found.len());
            let is_torn = found.len().is_multiple_of(SECTOR) && lengths().min() < Some(found.len());
            assert!(is_whole || is_torn, "the length of {name}, {context}");
            for (number, sector) in found.chunks(SECTOR).enumerate() {
                let range = number * SECTOR..number * SECTOR + sector.len();
                let has_it = |version: &Vec<u8>| version.get(range.clone()) == Some(sector);
                assert!(
                    versions.iter().any(has_it),
                    "sector {number} of {name}, {context}"
                );
            }
        }
    }
}

#[test]
fn a_file_system_that_loses_names_needs_a_sync_of_the_directory() {
    let checkpoint = |disk: &mut Disk| {
        disk.weaknesses.loses_names = true;
        disk.create_old("log", 3);
        disk.unsynced.commit_journal();
        disk.create_old("state", 3);
        disk.resize("log", 0);
        disk.sync("log");
    };
    check(checkpoint, &["log=", "log= state=o3"]);
    let correct = |disk: &mut Disk| {
        checkpoint(disk);
        disk.unsynced.commit_journal();
    };
    check(correct, &["log= state=o3"]);
}

#[test]
fn a_torn_append_ends_anywhere_or_in_garbage_but_spares_what_was_synced() {
    let mut tails = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut disk = Disk::default();
        disk.weaknesses.tears_appends = true;
        disk.create_old("f", 2);
        disk.write("f", 2..4, b'n');
        disk.crash(seed);
        tails.insert(disk.contents("f").strip_prefix(b"oo").unwrap().to_vec());
    }
    for tail in ["", "n", "nn", "n\0", "\0\0"] {
        assert!(tails.contains(tail.as_bytes()), "{tail:?}");
    }
    assert!(tails.iter().any(|tail| !tail.is_ascii()));
}
