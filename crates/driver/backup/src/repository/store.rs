//! One open repository.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{OrderBy as _, Timestamp};
use coracle_disk::write_pieces;
use coracle_member_handle::{Error, ErrorKind};
use rustic_core::repofile::{BlobType, IndexFile, MasterKey, SnapshotFile, SnapshotId};
use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, IndexedFullStatus, KeyOptions, LimitOption,
    OpenStatus, PruneOptions, ReadBackend as _, Repository, RepositoryBackends, RepositoryOptions,
    RusticError, RusticResult, WriteBackend as _,
};

use super::backend::{Backend, Limits};
use super::layout::{COMPLETE, OURS, number_of};
use super::lock::{Access, Lock, LockError};
use crate::directory::{KEY_PATH, ScheduledBackup, has_config};
use crate::key::Key;

/// How many directories a pruning holds at once. rustic has four threads and a queue for them.
const PRUNED_TREES: usize = 9;
/// The size of a pack in a small repository. A backup holds several in memory.
const PACK_SIZE: &str = "4MiB";

pub(super) type Indexed = Repository<IndexedFullStatus>;

pub(super) struct Store {
    pub(super) backend: Arc<Backend>,
    pub(super) repository: Repository<OpenStatus>,
}

/// What decides how much memory the work on a repository takes.
#[derive(Default)]
pub(super) struct IndexSize {
    pub(super) blobs: u64,
    /// The bytes of the largest directories.
    pub(super) largest_trees: [u64; PRUNED_TREES],
}

/// Whether a pruning rewrites the packs that are partly used, for which it needs free space.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repacking {
    Allowed,
    Never,
}

fn unopened(backend: &Arc<Backend>) -> RusticResult<Repository<()>> {
    // A cache would be a second place on the member's disk that grows.
    let options = RepositoryOptions::default().no_cache(true);
    Repository::new(
        &options,
        &RepositoryBackends::new(Arc::<Backend>::clone(backend), None),
    )
}

/// Returns a rustic error on one line.
pub(super) fn to_io(error: &RusticError) -> io::Error {
    let text = error.display_log();
    let words: Vec<&str> = text
        .trim_start_matches("Error: ")
        .split_whitespace()
        .collect();
    io::Error::other(words.join(" "))
}

/// Refuses a further backup, which would rely on data that the repository has lost.
pub(super) fn damaged(loss: &str) -> io::Error {
    io::Error::other(format!(
        "it is damaged, because {loss}; put its files back from a copy, or move it out of the schedule's directory so that a new repository begins"
    ))
}

/// Prefers the backend's error, because rustic often reports only a consequence.
fn failed(backend: &Backend, error: &RusticError) -> Error {
    if let Some(cause) = backend.failure() {
        return Error::file("use", &backend.path, cause);
    }
    let message = format!("{} cannot be used", backend.path.display());
    Error::new(ErrorKind::Corrupt, message).because(to_io(error))
}

pub(super) fn check_has_config(path: &Path) -> Result<(), Error> {
    if !has_config(path).map_err(|source| Error::file("use", path, source))? {
        let message = format!(
            "{} lacks its file `config`; put that back from a copy, or name another repository in its place",
            path.display()
        );
        return Err(Error::new(ErrorKind::Corrupt, message));
    }
    Ok(())
}

impl Store {
    pub(super) fn open(path: &Path, master: &MasterKey, limits: Limits) -> Result<Self, Error> {
        check_has_config(path)?;
        let backend = Arc::new(Backend::new(path, limits));
        let credentials = Credentials::Masterkey(master.clone());
        let repository = unopened(&backend).and_then(|it| it.open(&credentials));
        let repository = repository.map_err(|error| failed(&backend, &error))?;
        Ok(Self {
            backend,
            repository,
        })
    }

    /// Creates a repository, or finishes one whose creation was interrupted. `key_file` has the key.
    pub(super) fn create(path: &Path, key: &Key, key_file: &Path) -> Result<(), Error> {
        let backend = Arc::new(Backend::new(path, Limits::default()));
        backend.create().map_err(|error| failed(&backend, &error))?;
        let place = key_file.display().to_string();
        write_pieces(&path.join(KEY_PATH), &mut [Ok(place.into())].into_iter())
            .and_then(|()| key.write_restic_file(path))
            .map_err(|source| Error::file("write", path, source))?;
        // The configuration comes last, and makes the directory a repository.
        let mut options = ConfigOptions::default();
        options.set_datapack_size = Some(PACK_SIZE.parse().expect("it is a size"));
        let credentials = Credentials::Masterkey(key.master());
        let created = unopened(&backend)
            .and_then(|it| it.init(&credentials, &KeyOptions::default(), &options));
        created.map(drop).map_err(|error| failed(&backend, &error))
    }

    /// Opens the repository again, without the failures and the lock so far.
    pub(super) fn reopen(&self) -> Result<Self, Error> {
        let limits = self.backend.limits.clone();
        Self::open(&self.backend.path, &self.repository.key(), limits)
    }

    /// Takes one of restic's locks. From then on, this value changes nothing without it.
    pub(super) fn lock(&self, access: Access, patience: Duration) -> Result<Lock, LockError> {
        let backend = &self.backend;
        let master = self.repository.key();
        let canceled = &backend.limits.canceled;
        let lock = Lock::take(&backend.path, &master, access, patience, canceled)?;
        *backend.lock.lock() = Some(lock.file());
        Ok(lock)
    }

    pub(super) fn unlockable(&self, error: LockError) -> Error {
        Error::file("lock", &self.backend.path, io::Error::other(error))
    }

    pub(super) fn check<T>(&self, result: RusticResult<T>) -> Result<T, Error> {
        result.map_err(|error| failed(&self.backend, &error))
    }

    pub(super) fn indexed(&self) -> Result<Arc<Indexed>, Error> {
        // rustic gives up the open repository for the indexed one.
        let credentials = Credentials::Masterkey(self.repository.key());
        let opened = unopened(&self.backend).and_then(|it| it.open(&credentials));
        self.check(opened.and_then(Repository::to_indexed))
            .map(Arc::new)
    }

    /// Checks that the packs in the index exist, because a backup stores none of their data again.
    pub(super) fn check_packs(&self) -> Result<IndexSize, Error> {
        let mut size = IndexSize::default();
        let present = self.check(self.backend.list_with_size(FileType::Pack))?;
        let present: BTreeMap<Id, u32> = present.into_iter().collect();
        for index in self.check(self.repository.stream_files::<IndexFile>())? {
            for pack in self.check(index)?.1.packs {
                if present.get(&*pack.id) != Some(&pack.pack_size()) {
                    let loss = format!("the pack {} is missing or cut short", pack.id);
                    return Err(Error::file("use", &self.backend.path, damaged(&loss)));
                }
                size.blobs += pack.blobs.len() as u64;
                for tree in pack.blobs.iter().filter(|it| it.tpe == BlobType::Tree) {
                    let smallest = size.largest_trees.iter_mut().min().expect("there are some");
                    *smallest = u64::from(tree.location.data_length()).max(*smallest);
                }
            }
        }
        Ok(size)
    }

    /// Returns the snapshots that Coracle has saved, in that order. Only the times order those from
    /// before the numbers.
    pub(super) fn snapshots(&self) -> Result<Vec<SnapshotFile>, Error> {
        let ours = |it: &SnapshotFile| it.tags.contains(OURS);
        let snapshots = self.check(self.repository.get_matching_snapshots(ours));
        let mut snapshots = snapshots.map_err(|error| self.damaged_snapshot().unwrap_or(error))?;
        snapshots.order_by_key(|it| (number_of(it), time_of(it)));
        Ok(snapshots)
    }

    /// Names a snapshot whose file can be read but not decrypted. It may be the latest backup, so
    /// only the owner may do without it.
    fn damaged_snapshot(&self) -> Option<Error> {
        let mut ids = self.snapshot_ids().ok()?.into_iter();
        let id = ids.find(|id| self.repository.get_snapshots(&[id]).is_err())?;
        let file = self.backend.path.join("snapshots").join(id);
        let message = format!(
            "the backup {} is damaged; put that file back from a copy, or delete it to use the other backups",
            file.display()
        );
        let is_readable = self.backend.failure().is_none();
        is_readable.then(|| Error::new(ErrorKind::Corrupt, message))
    }

    /// Returns the snapshots whose IDs begin with `start`.
    pub(super) fn snapshots_named(&self, start: &str) -> Result<Vec<SnapshotFile>, Error> {
        let mut ids = self.snapshot_ids()?;
        ids.retain(|id| id.starts_with(start));
        self.check(self.repository.get_snapshots(&ids))
    }

    pub(super) fn snapshot_ids(&self) -> Result<Vec<String>, Error> {
        let ids = self.check(self.repository.list::<SnapshotId>())?;
        Ok(ids.map(|id| id.to_hex().to_string()).collect())
    }

    pub(super) fn describe(&self, snapshot: &SnapshotFile) -> ScheduledBackup {
        ScheduledBackup {
            id: snapshot.id.to_hex().to_string(),
            saved_at: time_of(snapshot).into(),
            is_complete: snapshot.tags.contains(COMPLETE),
            repository: self.backend.path.clone(),
        }
    }

    /// Frees the data that no snapshot needs. The caller must have the exclusive lock.
    pub(super) fn prune(&self, repacking: Repacking) -> Result<(), Error> {
        let mut options = PruneOptions::default();
        options.instant_delete = true;
        if repacking == Repacking::Never {
            options.max_repack = LimitOption::Percentage(0);
        }
        let plan = self.check(self.repository.prune_plan(&options))?;
        self.check(self.repository.prune(&options, plan))
    }
}

pub(super) fn time_of(snapshot: &SnapshotFile) -> Timestamp {
    std::time::SystemTime::from(snapshot.time.timestamp()).into()
}
