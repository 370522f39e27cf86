use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use coracle_base::Timestamp;
use coracle_volume::{InodeId, MemoryVolume, Name, NewInode, SetAttributes};

use super::*;
use crate::usage::{FileMeter, FileReader, Position};
use crate::volume::{Access, Creation, Directory, Location, Mounts, Opening, Preopen};

/// A volume, mounted at `/v` for one instance.
struct Mounted {
    volume: Arc<MemoryVolume>,
    mounts: Mounts,
    log: Arc<Mutex<Vec<String>>>,
    state: Arc<tempfile::TempDir>,
}

impl Mounted {
    fn new() -> Self {
        let volume = Arc::new(MemoryVolume::with_capacity(1 << 20));
        Self::of(volume, Arc::new(tempfile::tempdir().unwrap()))
    }

    fn of(volume: Arc<MemoryVolume>, state: Arc<tempfile::TempDir>) -> Self {
        let files = Arc::clone(&volume) as Arc<dyn FileSystem>;
        let skeleton = Skeleton::of(&files, state.path()).unwrap();
        let log = Arc::<Mutex<Vec<String>>>::default();
        let lines = Arc::clone(&log);
        let holder = LockHolder::new(move |line| lines.lock().push(line.to_owned()));
        let mut directory = Directory::from(skeleton.root());
        directory.meter = Some(skeleton.meter().held_by(Some(Arc::new(holder))));
        let mut mounts = Mounts::default();
        mounts.preopens.push(Preopen {
            directory,
            guest: "/v".to_owned(),
            read_only: false,
        });
        Self {
            volume,
            mounts,
            log,
            state,
        }
    }

    /// Returns another instance in the same session.
    fn beside(&self) -> Self {
        Self::of(Arc::clone(&self.volume), Arc::clone(&self.state))
    }

    /// Returns an instance of the next writer.
    fn fail_over(&self) -> Self {
        Self::of(Arc::new(self.volume.fail_over()), Arc::clone(&self.state))
    }

    fn at(&self, path: &str) -> Location {
        let path = Path::new("/v").join(path);
        self.mounts.locate(&path, Access::NoFollow).unwrap()
    }

    fn read(&self, path: &str) -> io::Result<String> {
        io::read_to_string(self.at(path).open_file()?)
    }

    fn used(&self) -> u64 {
        self.volume.usage().unwrap().used
    }
}

#[test]
fn the_next_writer_finds_the_names_links_and_times_that_were_synced() {
    let first = Mounted::new();
    first.at("d").create_dir().unwrap();
    first.at("d/file").write(b"synced").unwrap();
    first.at("d/file").hard_link(&first.at("other")).unwrap();
    let directory = first.volume.lookup(Name {
        directory: InodeId::ROOT,
        name: b"d",
    });
    let changes = SetAttributes {
        modified: Some(Timestamp::from_secs(1_000)),
        ..SetAttributes::default()
    };
    let inode = directory.unwrap().inode;
    first.volume.set_attributes(inode, changes).unwrap();
    first.volume.sync().unwrap();
    first.at("unsynced").create_dir().unwrap();

    let next = first.fail_over();
    assert!(next.at("unsynced").metadata().is_err());
    let modified = next.at("d").metadata().unwrap().modified().unwrap();
    assert_eq!(modified.into_std(), UNIX_EPOCH + Duration::from_secs(1_000));
    assert_eq!(next.read("d/file").unwrap(), "synced");
    next.at("other").write(b"through a link").unwrap();
    assert_eq!(next.at("d/file").metadata().unwrap().len(), 14);
    assert_eq!(next.read("d/file").unwrap(), "through a link");
}

/// Returns the next writer of a volume that has the directory `d` with these files.
fn inherited(names: &[&str]) -> Mounted {
    let first = Mounted::new();
    first.at("d").create_dir().unwrap();
    for name in names {
        first.at(&format!("d/{name}")).write(b"data").unwrap();
    }
    first.fail_over()
}

#[test]
fn only_the_names_that_are_used_get_a_file_and_their_directory_keeps_its_time() {
    let mounted = inherited(&["a", "b", "c"]);
    let at = mounted.at("d");
    let on_host = || at.open_dir().unwrap().entries().unwrap().count();
    let modified = || at.metadata().unwrap().modified().unwrap();
    let before = modified();
    assert_eq!(at.names(10).unwrap(), ["a", "b", "c"]);
    assert_eq!(on_host(), 0);
    assert_eq!(mounted.read("d/b").unwrap(), "data");
    assert_eq!(on_host(), 1);

    let skeleton = at.meter.as_ref().unwrap().skeleton().unwrap();
    let directory = at.open_dir().unwrap().into_std_file();
    skeleton.complete(&directory).unwrap();
    assert_eq!(on_host(), 3);
    assert_eq!(modified(), before);
}

#[test]
fn unused_names_occupy_their_directory_and_move_with_it() {
    let mounted = inherited(&["a", "b"]);
    let not_empty = io::ErrorKind::DirectoryNotEmpty;
    assert_eq!(mounted.at("d").remove_dir().unwrap_err().kind(), not_empty);
    mounted.at("e").create_dir().unwrap();
    let replaced = mounted.at("e").rename(&mounted.at("d"));
    assert_eq!(replaced.unwrap_err().kind(), not_empty);

    mounted.at("d").rename(&mounted.at("e")).unwrap();
    assert_eq!(mounted.read("e/a").unwrap(), "data");
    let taken = mounted.at("e/b").create_dir().unwrap_err();
    assert_eq!(taken.kind(), io::ErrorKind::AlreadyExists);
}

#[test]
fn an_unused_hard_link_counts_and_keeps_its_file() {
    let first = inherited(&["a"]);
    first.at("d/a").hard_link(&first.at("b")).unwrap();
    first.volume.sync().unwrap();
    let next = first.fail_over();
    let links = |path| crate::volume::links(&next.at(path).metadata().unwrap());
    assert_eq!(links("b"), 2);
    next.at("b").write(b"changed").unwrap();
    next.at("b").remove_file().unwrap();
    assert_eq!(links("d/a"), 1);
    assert_eq!(next.read("d/a").unwrap(), "changed");
}

#[test]
fn looking_a_name_up_does_not_disturb_a_guest_that_changes_it() {
    let mounted = inherited(&["a"]);
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for _ in 0..300 {
                mounted.at("d/a").rename(&mounted.at("b")).unwrap();
                mounted.at("b").hard_link(&mounted.at("d/a")).unwrap();
                mounted.at("b").remove_file().unwrap();
            }
        });
        while !changes.is_finished() {
            mounted.at("d/a");
            mounted.at("b");
        }
    });
    assert_eq!(mounted.read("d/a").unwrap(), "data");
}

#[test]
fn a_name_that_the_host_takes_for_another_is_refused() {
    let mounted = inherited(&["a"]);
    let at = mounted.at("d/a");
    // A file system that ignores case already has this link.
    let _ = at.dir.hard_link("a", &at.dir, "A");
    let alias = mounted.mounts.locate(Path::new("/v/d/A"), Access::Follow);
    assert_eq!(alias.unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn a_fenced_writer_can_neither_read_nor_change_its_skeleton() {
    let old = Mounted::new();
    old.at("file").write(b"data").unwrap();
    let _next = old.fail_over();
    let fenced = FileError::Fenced.to_string();
    assert_eq!(old.read("file").unwrap_err().to_string(), fenced);
    let removal = old.at("file").remove_file();
    assert_eq!(removal.unwrap_err().to_string(), fenced);
    assert!(old.at("file").metadata().is_ok());
}

#[test]
fn a_write_that_fills_the_volume_midway_leaves_one_length() {
    let mounted = Mounted::new();
    let error = mounted.at("file").write(&vec![b'x'; 2 << 20]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    let length = mounted.at("file").metadata().unwrap().len();
    assert_eq!(mounted.read("file").unwrap().len() as u64, length);
}

#[test]
fn a_removed_file_is_usable_and_counts_until_it_is_closed() {
    let mounted = Mounted::new();
    let at = mounted.at("file");
    let opening = Opening {
        creation: Creation::Always,
        truncates: false,
        reads: true,
    };
    let file = Arc::new(at.open_for_writing(opening).unwrap());
    let meter = FileMeter::new(at.meter.as_ref(), &file).unwrap();
    at.remove_file().unwrap();
    meter.write(&file, Position::End, b"kept").unwrap();
    let mut reader = FileReader::new(file, meter, 0);
    assert_eq!(io::read_to_string(&mut reader).unwrap(), "kept");
    assert!(mounted.used() > 0);
    drop(reader);
    assert_eq!(mounted.used(), 0);
}

#[test]
fn a_file_that_is_replaced_while_it_is_opened_keeps_its_data() {
    let mounted = Mounted::new();
    let at = mounted.at("file");
    at.write(b"old").unwrap();
    mounted.at("next").write(b"new").unwrap();
    let pending = mounted.mounts.begin_open();
    let file: Arc<File> = Arc::new(at.open_on_host().unwrap());
    mounted.at("next").rename(&at).unwrap();
    let meter = FileMeter::new(at.meter.as_ref(), &file).unwrap();
    drop(pending);
    let mut text = String::new();
    let mut reader = FileReader::new(file, meter, 0);
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(text, "old");
}

#[test]
fn a_replicated_file_has_no_path_on_the_host() {
    let mounted = Mounted::new();
    let error = mounted.mounts.host_path(Path::new("/v/file")).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
}

#[test]
fn a_session_has_one_kind_of_frontend_at_a_time() {
    #[derive(Debug)]
    struct Other;
    impl Frontend for Other {
        fn is_usable(&self) -> bool {
            true
        }
    }

    let mounted = Mounted::new();
    let files = Arc::clone(&mounted.volume) as Arc<dyn FileSystem>;
    let refused = attach(&files, || Ok(Other));
    assert!(matches!(refused, Err(MountError::OtherRuntime)));
    drop(mounted);
    attach(&files, || Ok(Other)).unwrap();
}

/// Returns the header of a database that this version of SQLite wrote last.
fn database(version: u32) -> Vec<u8> {
    let mut header = b"SQLite format 3\0".to_vec();
    header.resize(96, 0);
    header.extend(version.to_be_bytes());
    header
}

#[test]
fn the_lock_of_a_database_passes_on_only_when_its_holder_is_gone() {
    let first = Mounted::new();
    let second = first.beside();
    first.at("db").write(&database(3_047_000)).unwrap();
    first.at("db.lock").create_dir().unwrap();
    first.at("db-journal").write(b"pages").unwrap();
    assert!(second.at("db.lock").create_dir().is_err());

    drop(first);
    second.at("db.lock").create_dir().unwrap();
    assert!(second.log.lock()[0].contains("released the SQLite lock db.lock"));
    assert!(second.beside().at("db.lock").create_dir().is_err());
    second.fail_over().at("db.lock").create_dir().unwrap();
}

#[test]
fn a_lock_stays_if_an_old_sqlite_would_not_roll_back_its_transaction() {
    let first = Mounted::new();
    first.at("db").write(&database(3_046_001)).unwrap();
    first.at("db.lock").create_dir().unwrap();
    first.at("db-journal").write(b"pages").unwrap();
    let next = first.fail_over();
    assert!(next.at("db.lock").create_dir().is_err());
    assert!(next.log.lock()[0].contains("SQLite before 3.47"));

    next.at("db-journal").remove_file().unwrap();
    next.at("db.lock").create_dir().unwrap();
}

#[test]
fn other_directories_that_end_in_lock_are_left_alone() {
    let first = Mounted::new();
    for directory in ["alone.lock", "text.lock", "db.lock", "db.lock/inside"] {
        first.at(directory).create_dir().unwrap();
    }
    first.at("text").write(b"no database").unwrap();
    first.at("db").write(&database(3_047_000)).unwrap();
    let next = first.fail_over();
    for directory in ["alone.lock", "text.lock", "db.lock"] {
        let error = next.at(directory).create_dir().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists, "{directory}");
    }
}

#[test]
fn a_guest_can_remove_a_containers_pipe_or_socket_but_not_use_it() {
    for inode in [NewInode::Pipe, NewInode::Socket] {
        let first = Mounted::new();
        let name = Name {
            directory: InodeId::ROOT,
            name: b"control",
        };
        let root = first.volume.attributes(InodeId::ROOT).unwrap();
        first.volume.create(name, inode, root.permissions).unwrap();
        first.volume.sync().unwrap();

        let next = first.fail_over();
        assert!(next.read("control").is_err());
        assert!(next.at("control").write(b"text").is_err());
        next.at("control").remove_file().unwrap();
        assert_eq!(next.volume.list(InodeId::ROOT), Ok(Vec::new()));
    }
}
