//! The directory of a [store](super), with one file for each key.
//!
//! The runtime executes these files without validating them, so the directory must be private to
//! this user. A file gets its final name only once it is complete, and is never changed in place.
//! It is not synced, because readers verify its checksum.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use cap_std::fs::{Dir, OpenOptions};
use coracle_base::Collect as _;
use coracle_disk::directories;
use parking_lot::Mutex;

use crate::compiler::machine_code::SUFFIX;

/// How long to wait for another compilation of the same image. The wait is limited because the
/// other process may be suspended.
const LOCK_WAIT: Duration = Duration::from_mins(5);
const LOCK_POLL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) enum Directory {
    /// In the runtime's state directory, which no other process uses, and whose path is trusted.
    Own {
        path: PathBuf,
        /// The size of each file by its key, so that finding an image's files needs no listing.
        sizes: Mutex<BTreeMap<String, u64>>,
    },
    /// Anywhere else, shared with other runtimes and processes. Every access goes through the
    /// handle that was checked, so another user cannot swap the directory.
    Shared(Dir),
}

/// A file of the store. What a killed process has left behind counts as one too, and so it is
/// evicted like any other.
#[derive(Debug)]
pub(super) struct StoredFile {
    pub(super) key: String,
    pub(super) size: u64,
    pub(super) used_at: SystemTime,
}

impl Directory {
    pub(super) fn own(path: PathBuf) -> Self {
        for entry in std::fs::read_dir(&path).into_iter().flatten().flatten() {
            // Nothing would ever evict a file that an earlier version has named differently.
            if !entry.file_name().to_string_lossy().ends_with(SUFFIX) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
        let directory = Self::Own {
            path,
            sizes: Mutex::default(),
        };
        directory.measure();
        directory
    }

    /// Opens the directory, creating it if needed. Fails if another user owns it or can access it.
    pub(super) fn shared(path: &Path) -> io::Result<Self> {
        open_private(path).map(Self::Shared)
    }

    /// Returns the directory's path, if files may be reached through it.
    pub(super) fn trusted_path(&self) -> Option<&Path> {
        match self {
            Self::Own { path, .. } => Some(path),
            Self::Shared(_) => None,
        }
    }

    /// The same for the file with this key.
    pub(super) fn path_of(&self, key: &str) -> Option<PathBuf> {
        Some(self.trusted_path()?.join(file_name(key)))
    }

    /// Marks a file as recently used, and returns whether it exists.
    pub(super) fn touch(&self, key: &str) -> bool {
        let Ok(dir) = self.handle() else {
            return false;
        };
        let name = file_name(key);
        // Windows changes the time only through a handle that may write.
        if let Ok(file) = dir.open_with(&name, OpenOptions::new().write(true)) {
            let _ = file.into_std().set_modified(SystemTime::now());
        }
        dir.exists(&name)
    }

    pub(super) fn read(&self, key: &str) -> io::Result<Vec<u8>> {
        self.handle()?.read(file_name(key))
    }

    /// Stores a file whole, or leaves nothing behind.
    pub(super) fn write(&self, key: &str, contents: &[u8]) -> io::Result<()> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        // Someone may have deleted the directory to free disk space.
        if let Some(path) = self.trusted_path() {
            directories::create_private_dir(path)?;
        }
        let dir = self.handle()?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let unfinished = file_name(&format!("unfinished-{key}-{}-{number}", std::process::id()));
        let mut file = dir.open_with(&unfinished, new_private_file().create_new(true))?;
        let written = file.write_all(contents);
        drop(file);
        let renamed = written.and_then(|()| dir.rename(&unfinished, &dir, file_name(key)));
        if renamed.is_err() {
            let _ = dir.remove_file(&unfinished);
        } else if let Self::Own { sizes, .. } = self {
            sizes.lock().insert(key.to_owned(), contents.len() as u64);
        }
        renamed
    }

    /// Removes a file, unless someone else has done so. Code that is loaded from it keeps working.
    pub(super) fn remove(&self, key: &str) {
        if let Self::Own { sizes, .. } = self {
            sizes.lock().remove(key);
        }
        let _ = self.handle().and_then(|it| it.remove_file(file_name(key)));
    }

    /// Lists the files with the wanted keys. A file with another suffix is not the store's.
    pub(super) fn list(&self, is_wanted: &dyn Fn(&str) -> bool) -> Vec<StoredFile> {
        let describe = |entry: cap_std::fs::DirEntry| {
            let name = entry.file_name();
            let key = name.to_str()?.strip_suffix(SUFFIX)?;
            if !is_wanted(key) {
                return None;
            }
            let metadata = entry.metadata().ok()?;
            Some(StoredFile {
                key: key.to_owned(),
                size: metadata.len(),
                used_at: metadata.modified().ok()?.into_std(),
            })
        };
        let entries = self.handle().and_then(|dir| dir.entries());
        let entries = entries.into_iter().flatten().flatten();
        entries.filter_map(describe).collect()
    }

    /// Updates the sizes of the runtime's own files, which someone may have deleted.
    pub(super) fn measure(&self) {
        if let Self::Own { sizes, .. } = self {
            let mut sizes = sizes.lock();
            let files = self.list(&|_| true).into_iter();
            *sizes = files.map(|file| (file.key, file.size)).collect_map();
        }
    }

    /// Returns the sizes of the runtime's own files in a range of keys. Shared files are nobody's.
    pub(super) fn own_sizes(&self, keys: Range<String>) -> BTreeMap<String, u64> {
        let Self::Own { sizes, .. } = self else {
            return BTreeMap::new();
        };
        let sizes = sizes.lock();
        let found = sizes.range(keys).map(|(key, size)| (key.clone(), *size));
        found.collect_map()
    }

    /// Waits for other runtimes that compile this key. The lock only avoids duplicate work: writers
    /// are safe without it.
    pub(super) fn lock(&self, key: &str) -> Option<Lock<'_>> {
        let Self::Shared(dir) = self else {
            return None;
        };
        let name = file_name(&format!("lock-{key}"));
        let file = dir.open_with(&name, new_private_file().create(true)).ok()?;
        let file = file.into_std();
        let began = Instant::now();
        while matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock))
            && began.elapsed() < LOCK_WAIT
        {
            std::thread::sleep(LOCK_POLL);
        }
        Some(Lock {
            dir,
            name,
            _file: file,
        })
    }

    fn handle(&self) -> io::Result<Dir> {
        match self {
            Self::Own { path, .. } => Dir::open_ambient_dir(path, cap_std::ambient_authority()),
            Self::Shared(dir) => dir.try_clone(),
        }
    }
}

/// The lock on compiling one key. It is also released if the process exits.
pub(super) struct Lock<'a> {
    dir: &'a Dir,
    name: String,
    _file: std::fs::File,
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        let _ = self.dir.remove_file(&self.name);
    }
}

fn file_name(key: &str) -> String {
    format!("{key}{SUFFIX}")
}

fn new_private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    #[cfg(unix)]
    cap_std::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

#[cfg(unix)]
fn open_private(path: &Path) -> io::Result<Dir> {
    use std::os::unix::fs::DirBuilderExt as _;

    use cap_std::fs::MetadataExt as _;

    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)?;
    let dir = Dir::open_ambient_dir(path, cap_std::ambient_authority())?;
    // Check the open handle rather than the path, which could be swapped after the check.
    let metadata = dir.dir_metadata()?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the directory must belong to this user, with mode 700",
        ));
    }
    Ok(dir)
}

#[cfg(not(unix))]
fn open_private(_path: &Path) -> io::Result<Dir> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "only Unix can tell whether a directory is private",
    ))
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_directory_that_other_users_can_access_is_refused() {
        let place = tempfile::tempdir().unwrap();
        fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(
            Directory::shared(place.path()).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
    }

    #[test]
    fn a_directory_that_is_swapped_after_the_check_is_never_read() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("code");
        let directory = Directory::shared(&path).unwrap();
        fs::rename(&path, place.path().join("away")).unwrap();
        let swapped = Directory::shared(&path).unwrap();
        swapped.write("a", b"planted").unwrap();
        assert!(directory.read("a").is_err() && directory.path_of("a").is_none());
    }

    #[test]
    fn a_write_that_fails_leaves_nothing_behind() {
        let place = tempfile::tempdir().unwrap();
        let directory = Directory::own(place.path().to_owned());
        fs::create_dir(place.path().join(file_name("a"))).unwrap();
        assert!(directory.write("a", b"code").is_err());
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1);
        assert!(directory.own_sizes("a".into().."b".into()).is_empty());
    }

    #[test]
    fn only_one_of_several_writers_compiles() {
        let place = tempfile::tempdir().unwrap();
        let compiled = AtomicU64::new(0);
        let write = || {
            let directory = Directory::shared(&place.path().join("code")).unwrap();
            let _lock = directory.lock("a").unwrap();
            if !directory.touch("a") {
                compiled.fetch_add(1, Ordering::Relaxed);
                directory.write("a", &vec![7; 1 << 20]).unwrap();
            }
            assert_eq!(directory.read("a").unwrap().len(), 1 << 20);
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(write);
            }
        });
        assert_eq!(compiled.into_inner(), 1);
        assert_eq!(fs::read_dir(place.path().join("code")).unwrap().count(), 1);
    }
}
