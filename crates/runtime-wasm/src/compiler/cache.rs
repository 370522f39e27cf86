//! A directory of machine code that is shared, even across processes, by runtimes that have no
//! state directory.
//!
//! The runtime executes these files without validating them, so the directory must be private to
//! this user. Every access goes through the handle that was checked, so another user cannot swap
//! the directory. A file gets its final name only once it is complete. It is not synced, because
//! readers verify its checksum.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use cap_std::fs::{Dir, OpenOptions};

/// The limits on the number of files and their total size. When either is exceeded, a writer
/// removes the least recently used files.
const CACHE_FILES_MAX: usize = 256;
const CACHE_BYTES_MAX: u64 = 1 << 30;
/// How long to wait for another compilation of the same image. The wait is limited because the
/// other process may be suspended.
const LOCK_WAIT: Duration = Duration::from_mins(5);
const LOCK_POLL: Duration = Duration::from_millis(10);
/// The suffix of the cache's files. The cache never removes any other file.
const SUFFIX: &str = ".coracle-code";

/// An open cache directory.
#[derive(Debug)]
pub(crate) struct CodeCache {
    dir: Dir,
    files_max: usize,
    bytes_max: u64,
}

impl CodeCache {
    /// Opens the directory, creating it if needed. Fails if another user owns it or can access it.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            dir: open_private(path)?,
            files_max: CACHE_FILES_MAX,
            bytes_max: CACHE_BYTES_MAX,
        })
    }

    /// Reads the code stored under a key.
    pub(super) fn read(&self, key: &str) -> Option<Vec<u8>> {
        let mut file = self.dir.open(format!("{key}{SUFFIX}")).ok()?.into_std();
        // `trim` evicts by modification time, so mark the file as recently used.
        let _ = file.set_modified(SystemTime::now());
        let mut code = Vec::new();
        file.read_to_end(&mut code).ok().map(|_| code)
    }

    /// Waits for other compilations with this key. The lock only avoids duplicate work: writers are
    /// safe without it.
    pub(super) fn lock(&self, key: &str) -> Option<Lock<'_>> {
        let name = format!("{key}.lock{SUFFIX}");
        let file = self
            .dir
            .open_with(&name, OpenOptions::new().create(true).write(true))
            .ok()?
            .into_std();
        let began = Instant::now();
        while matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock))
            && began.elapsed() < LOCK_WAIT
        {
            std::thread::sleep(LOCK_POLL);
        }
        Some(Lock {
            dir: &self.dir,
            name,
            _file: file,
        })
    }

    /// Stores code under a key, evicting old files to make room.
    pub(super) fn write(&self, key: &str, code: &[u8]) -> io::Result<()> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        // Code that is larger than the whole cache is simply not cached.
        let Some(remaining_bytes) = self.bytes_max.checked_sub(code.len() as u64) else {
            return Ok(());
        };
        self.trim(self.files_max - 1, remaining_bytes)?;
        let unfinished = format!(
            "{key}.{}-{}{SUFFIX}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let mut file = self
            .dir
            .open_with(&unfinished, OpenOptions::new().create_new(true).write(true))?;
        file.write_all(code)
            .and_then(|()| {
                self.dir
                    .rename(&unfinished, &self.dir, format!("{key}{SUFFIX}"))
            })
            .inspect_err(|_| {
                let _ = self.dir.remove_file(&unfinished);
            })
    }

    /// Removes the oldest files until the cache is within the limits. Files left behind by killed
    /// processes age out like any other.
    fn trim(&self, files_max: usize, bytes_max: u64) -> io::Result<()> {
        let mut files: Vec<_> = (self.dir.entries()?.flatten())
            .filter(|entry| entry.file_name().to_string_lossy().ends_with(SUFFIX))
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some((metadata.modified().ok()?, metadata.len(), entry.file_name()))
            })
            .collect();
        files.sort();
        let mut bytes = 0;
        for (newer, (_, size, name)) in files.into_iter().rev().enumerate() {
            bytes += size;
            if newer >= files_max || bytes > bytes_max {
                // Another process may have removed it already.
                let _ = self.dir.remove_file(name);
            }
        }
        Ok(())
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

#[cfg(all(test, unix))]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_directory_that_other_users_can_access_is_refused() {
        let place = tempfile::tempdir().unwrap();
        fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(
            CodeCache::open(place.path()).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
    }

    #[test]
    fn a_directory_that_is_swapped_after_the_check_is_never_read() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("cache");
        let cache = CodeCache::open(&path).unwrap();
        fs::rename(&path, place.path().join("away")).unwrap();
        CodeCache::open(&path)
            .unwrap()
            .write("a", b"planted")
            .unwrap();
        assert_eq!(cache.read("a"), None);
    }

    #[test]
    fn the_least_recently_used_code_is_evicted_and_foreign_files_stay() {
        for (files_max, bytes_max) in [(2, 100), (100, 8)] {
            let place = tempfile::tempdir().unwrap();
            let cache = CodeCache {
                files_max,
                bytes_max,
                ..CodeCache::open(&place.path().join("cache")).unwrap()
            };
            cache.dir.write("notes", "mine").unwrap();
            for (age, key) in [(20, "used"), (10, "unused")] {
                cache.write(key, b"code").unwrap();
                let file = cache.dir.open(format!("{key}{SUFFIX}")).unwrap().into_std();
                file.set_modified(SystemTime::now() - Duration::from_secs(age))
                    .unwrap();
            }
            cache.read("used").unwrap();
            cache.write("new", b"code").unwrap();
            cache.write("huge", &[0; 101]).unwrap();
            let is_cached = ["used", "unused", "new", "huge"].map(|key| cache.read(key).is_some());
            assert_eq!(is_cached, [true, false, true, false]);
            assert!(cache.dir.exists("notes"));
        }
    }

    #[test]
    fn only_one_of_several_writers_compiles() {
        let place = tempfile::tempdir().unwrap();
        let compiled = AtomicU64::new(0);
        let write = || {
            let cache = CodeCache::open(&place.path().join("cache")).unwrap();
            let _lock = cache.lock("a").unwrap();
            if cache.read("a").is_none() {
                compiled.fetch_add(1, Ordering::Relaxed);
                cache.write("a", &vec![7; 1 << 20]).unwrap();
            }
            assert_eq!(cache.read("a").unwrap().len(), 1 << 20);
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(write);
            }
        });
        assert_eq!(compiled.into_inner(), 1);
        assert_eq!(fs::read_dir(place.path().join("cache")).unwrap().count(), 1);
    }
}
