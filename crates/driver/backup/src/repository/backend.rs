//! The files of a repository.
//!
//! rustic's own local backend would not be safe on a NAS. It takes a directory that it cannot read
//! for an empty one, after which a pruning would remove the data of the snapshots that it has not
//! seen. It also creates missing directories, which fills the disk below a mount point, and it
//! syncs none.

use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_disk::{is_unfinished, remove_durably, write_pieces};
use parking_lot::Mutex;
use rustic_core::{
    ALL_FILE_TYPES, BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult,
    WriteBackend,
};
use tokio_util::sync::CancellationToken;

use super::files::{create_directory, is_full};
use super::lock::{LOCKS, LockFile};
use crate::room::Room;

/// What ends the work on a repository early.
#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    pub(super) room: Room,
    pub(super) canceled: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Backend {
    pub(super) path: PathBuf,
    pub(super) limits: Limits,
    /// rustic saves a snapshot even if it has left out files. So that one is discarded, and the
    /// caller saves it after its own checks.
    pub(super) discards_snapshots: AtomicBool,
    /// The lock that protects the changes, once there has been one.
    pub(super) lock: Mutex<Option<Weak<LockFile>>>,
    /// The packs and indexes that this value has written.
    written: Mutex<Vec<(FileType, Id)>>,
    /// The first error, which rustic may only have logged.
    failure: Mutex<Option<io::Error>>,
}

impl Backend {
    pub(super) fn new(path: &Path, limits: Limits) -> Self {
        Self {
            path: path.to_owned(),
            limits,
            discards_snapshots: AtomicBool::new(false),
            lock: Mutex::default(),
            written: Mutex::default(),
            failure: Mutex::default(),
        }
    }

    pub(super) fn failure(&self) -> Option<io::Error> {
        let failure = self.failure.lock();
        failure
            .as_ref()
            .map(|it| io::Error::new(it.kind(), it.to_string()))
    }

    pub(super) fn is_full(&self) -> bool {
        self.failure.lock().as_ref().is_some_and(is_full)
    }

    /// Fails if another program may be changing the repository. A machine that has slept finds its
    /// lock removed as stale.
    fn check_lock(&self) -> io::Result<()> {
        match self.lock.lock().as_ref().map(Weak::upgrade) {
            None => Ok(()),
            Some(Some(lock)) => lock.check(),
            Some(None) => Err(io::Error::other("the work has ended")),
        }
    }

    /// Removes what a backup has written that has saved no snapshot, or a pruning that has removed
    /// no index yet.
    pub(super) fn take_back(&self) -> io::Result<()> {
        self.check_lock()?;
        let written = std::mem::take(&mut *self.written.lock());
        // No index may name a pack that is gone.
        for wanted in [FileType::Index, FileType::Pack] {
            for (kind, id) in written.iter().filter(|(kind, _)| *kind == wanted) {
                remove_durably(&self.file(*kind, id))?;
            }
        }
        Ok(())
    }

    /// Removes the files that a crash has left unfinished.
    pub(super) fn remove_leftovers(&self) -> io::Result<()> {
        for kind in ALL_FILE_TYPES {
            for entry in self.entries(kind)? {
                if is_unfinished(&entry.file_name().to_string_lossy()) {
                    remove_durably(&entry.path())?;
                }
            }
        }
        Ok(())
    }

    fn file(&self, kind: FileType, id: &Id) -> PathBuf {
        let top = self.path.join(kind.dirname());
        let name = id.to_hex();
        match kind {
            FileType::Config => top,
            FileType::Pack => top.join(&name[..2]).join(name.as_str()),
            _ => top.join(name.as_str()),
        }
    }

    fn entries(&self, kind: FileType) -> io::Result<Vec<fs::DirEntry>> {
        let list = |path: PathBuf| fs::read_dir(path)?.collect::<io::Result<Vec<_>>>();
        let entries = list(self.path.join(kind.dirname()))?;
        if kind != FileType::Pack {
            return Ok(entries);
        }
        let mut packs = Vec::new();
        // A file manager may leave its own files anywhere.
        for directory in entries.iter().filter(|it| it.file_name().len() == 2) {
            packs.extend(list(directory.path())?);
        }
        Ok(packs)
    }

    fn work<T>(&self, path: &Path, work: impl FnOnce() -> io::Result<T>) -> RusticResult<T> {
        let done = if self.limits.canceled.is_cancelled() {
            Err(io::Error::other("the work was canceled"))
        } else {
            work()
        };
        self.record(path, done)
    }

    fn record<T>(&self, path: &Path, done: io::Result<T>) -> RusticResult<T> {
        done.map_err(|error| {
            let inside = path.strip_prefix(&self.path).unwrap_or(path);
            let message = format!("{}: {error}", inside.display());
            let first = io::Error::new(error.kind(), message.clone());
            self.failure.lock().get_or_insert(first);
            RusticError::new(ErrorKind::Backend, message)
        })
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let top = self.path.join(kind.dirname());
        self.work(&top, || {
            let size = |found: fs::Metadata| u32::try_from(found.len()).map_err(io::Error::other);
            if kind == FileType::Config {
                return match fs::metadata(&top) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                    found => Ok(vec![(Id::default(), size(found?)?)]),
                };
            }
            let mut files = Vec::new();
            for entry in self.entries(kind)? {
                if let Ok(id) = entry.file_name().to_string_lossy().parse() {
                    files.push((id, size(entry.metadata()?)?));
                }
            }
            Ok(files)
        })
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let path = self.file(kind, id);
        self.work(&path, || fs::read(&path).map(Bytes::from))
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        is_tree: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let path = self.file(kind, id);
        let read = || {
            let mut file = fs::File::open(&path)?;
            file.seek(SeekFrom::Start(offset.into()))?;
            let mut bytes = vec![0; length as usize];
            file.read_exact(&mut bytes).map(|()| bytes.into())
        };
        // rustic's threads panic if a walk of the trees fails, so a cancellation waits for its end.
        if is_tree {
            self.record(&path, read())
        } else {
            self.work(&path, read)
        }
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.file(kind, id).display().to_string()
    }
}

impl WriteBackend for Backend {
    fn create(&self) -> RusticResult<()> {
        self.work(&self.path, || {
            create_directory(&self.path)?;
            let names = ALL_FILE_TYPES.map(FileType::dirname).into_iter();
            let mut names = names.chain([LOCKS]);
            names.try_for_each(|name| create_directory(&self.path.join(name)))
        })
    }

    fn write_bytes(
        &self,
        kind: FileType,
        id: &Id,
        _cacheable: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        if kind == FileType::Snapshot && self.discards_snapshots.load(Ordering::Relaxed) {
            return Ok(());
        }
        let path = self.file(kind, id);
        self.work(&path, || {
            // rustic's threads outlive a failure, and must add nothing after `take_back`.
            let mut written = self.written.lock();
            self.failure().map_or(Ok(()), Err)?;
            self.check_lock()?;
            // The other files are small, and a pruning needs them to make room.
            if kind == FileType::Pack {
                self.limits.room.check(content.size())?;
                path.parent().map_or(Ok(()), create_directory)?;
            }
            write_pieces(&path, &mut content.into_vec().into_iter().map(Ok))?;
            written.push((kind, *id));
            Ok(())
        })
    }

    fn remove(&self, kind: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        let path = self.file(kind, id);
        self.work(&path, || {
            self.check_lock()?;
            remove_durably(&path)?;
            // A file that has vanished with its disk is not removed.
            fs::metadata(self.path.join("config")).map(drop)
        })
    }
}
