//! The work of a schedule on its repositories.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_base::{OrderBy as _, Timestamp};
use coracle_disk::directories::remove_dir;
use coracle_disk::remove_durably;
use coracle_engine::member_controller::{
    BackupOutcome, DriverError, Listing, Series, StoredBackup,
};
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::volumes::Urgency;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::backend::Limits;
use super::files::is_full;
use super::keys::write_passphrase_file;
use super::layout::{COMPLETE, KEEP, number_of};
use super::lock::{Access, LockError};
use super::save::{self, Request};
use super::store::{Repacking, Store, time_of};
use crate::directory::{Name, has_config, repositories_in};
use crate::disks::share_a_disk;
use crate::gather::{Saver, cluster_of};
use crate::key::{Key, keep_backup_keys};
use crate::room::Room;
use crate::with_causes;

/// How long a backup waits for a command of restic that excludes all others. `restic check` may
/// read the whole repository.
const SAVE_PATIENCE: Duration = Duration::from_hours(1);
/// How long a removal waits for readers. After that, the next backup's removal does its work.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(5);
/// The memory of a blob during a pruning, which has it in the index, the plan and a set.
const PRUNED_BLOB_BYTES: u64 = 256;

pub(crate) struct Job {
    pub(crate) saver: Saver,
    pub(crate) series: Series,
    pub(crate) tasks: Handle,
    pub(crate) canceled: CancellationToken,
}

impl Job {
    pub(crate) fn open(&self) -> Result<Listing, Error> {
        let present = Key::current(&self.saver.keyring.identity()).id();
        let mut has_present_key = false;
        let mut snapshots = Vec::new();
        for (store, key) in self.stores()? {
            self.add_passphrase(&store.backend.path, &key)?;
            let own = store.snapshots()?;
            // One without a number lacks the former keys, which a passphrase must lead to.
            let suffices = |it| number_of(it).is_some() || self.series.passphrase.is_none();
            has_present_key |= key.id() == present && own.iter().any(suffices);
            snapshots.extend(own);
        }
        snapshots.retain(|it| !it.tags.contains(KEEP));
        snapshots.order_by_key(|it| (number_of(it), time_of(it)));
        let backups = snapshots.iter().rev().map(|snapshot| StoredBackup {
            id: snapshot.id.to_hex().to_string(),
            time: time_of(snapshot),
            is_complete: snapshot.tags.contains(COMPLETE),
        });
        let data_dir = self.saver.data_dir.as_deref();
        Ok(Listing {
            backups: backups.collect(),
            has_present_key,
            is_on_data_disk: data_dir.is_some_and(|it| share_a_disk(it, &self.series.directory)),
        })
    }

    pub(crate) fn save(&self, time: Timestamp) -> Result<BackupOutcome, Error> {
        let stopped = || Error::new(ErrorKind::Stopped, "the backup was canceled");
        let state = self.canceled.run_until_cancelled(self.saver.state());
        let state = self.tasks.block_on(state).ok_or_else(stopped)??;
        let text = state.identity.backup_key_file();
        let no_keys = || Error::new(ErrorKind::Invalid, "this member has no directory for keys");
        let key_directory = self.saver.key_directory.as_deref().ok_or_else(no_keys)?;
        let key_file = keep_backup_keys(key_directory, &text)?.path().to_owned();
        let key = Key::current(&state.identity);

        let path = self.path_for(&key);
        let unusable = |source| Error::file("use", &path, source);
        if has_config(&path).map_err(unusable)? {
            key.write_restic_file(&path).map_err(unusable)?;
        } else {
            Store::create(&path, &key, &key_file)?;
        }
        self.add_passphrase(&path, &key)?;
        let store = Store::open(&path, &key.master(), self.limits()?)?;
        let no_room = |error: &Error| BackupOutcome::NoRoom(DriverError::new(with_causes(error)));
        let _lock = match store.lock(Access::Shared, SAVE_PATIENCE) {
            Err(LockError::Unwritable(error)) if is_full(&error) => {
                return Ok(no_room(&unusable(error)));
            }
            locked => locked.map_err(|error| store.unlockable(error))?,
        };
        store.backend.remove_leftovers().map_err(unusable)?;
        let earlier = store.snapshot_ids()?;
        let request = Request {
            number: self.next_number(&store, state.view.revision().0)?,
            state,
            key_file: &key_file,
            time,
        };
        match save::save(self, &store, request) {
            // After any other failure, the next backup can use what this one has written.
            Err(error)
                if store.backend.is_full()
                    && store.snapshot_ids()?.iter().all(|id| earlier.contains(id)) =>
            {
                store.backend.take_back().map_err(unusable)?;
                Ok(no_room(&error))
            }
            saved => saved.map(BackupOutcome::Saved),
        }
    }

    /// Returns a number above those of all earlier backups of the cluster.
    ///
    /// The revision alone would not do: files change without it, and it jumps with the clock in a
    /// restore or a recovery. But it orders the backups that this directory does not show, and that
    /// the owner may copy into one repository with these.
    fn next_number(&self, store: &Store, revision: u64) -> Result<u64, Error> {
        let directory = &self.series.directory;
        let places = repositories_in(directory).map_err(|it| Error::file("use", directory, it))?;
        let cluster = cluster_of(&self.saver.replica().view());
        let keys = self.keys();
        let mut snapshots = store.snapshots()?;
        for place in places.iter().filter(|it| it.path != store.backend.path) {
            let name = place
                .name
                .as_ref()
                .filter(|it| cluster.starts_with(&it.cluster));
            let key = name.and_then(|name| keys.iter().find(|it| it.id().starts_with(&name.key)));
            let Some(key) = key else { continue };
            // The damage of another incarnation's repository must not stop this one's backups.
            match Store::open(&place.path, &key.master(), self.limits()?)
                .and_then(|it| it.snapshots())
            {
                Ok(others) => snapshots.extend(others),
                Err(error) => tracing::warn!(%error, "cannot list earlier backups"),
            }
        }
        let last = snapshots.iter().filter_map(number_of).max();
        Ok(last.map_or(revision, |last| revision.max(last.saturating_add(1))))
    }

    pub(crate) fn remove(&self, ids: &[String]) -> Result<(), Error> {
        let current = Key::current(&self.saver.keyring.identity()).id();
        for (store, key) in self.stores()? {
            let snapshots = store.snapshots()?.into_iter().map(|snapshot| snapshot.id);
            let expired: Vec<_> = snapshots
                .filter(|id| ids.contains(&id.to_hex().to_string()))
                .collect();
            let mut lock = store.lock(Access::Exclusive, REMOVAL_PATIENCE);
            if matches!(&lock, Err(LockError::Unwritable(error)) if is_full(error)) {
                // Nobody has a lock or can take one, and these files make room for it.
                store.check(store.repository.delete_snapshots(&expired))?;
                lock = store.lock(Access::Exclusive, REMOVAL_PATIENCE);
            }
            let lock = match lock {
                Err(error @ LockError::Held { .. }) => {
                    tracing::info!(%error, "expired backups stay until the next one is saved");
                    continue;
                }
                lock => lock.map_err(|error| store.unlockable(error))?,
            };
            store.check(store.repository.delete_snapshots(&expired))?;
            let path = &store.backend.path;
            if key.id() != current && store.snapshot_ids()?.is_empty() {
                remove_repository(path).map_err(|source| Error::file("remove", path, source))?;
                continue;
            }
            // It also finishes an earlier pruning, so it runs even if nothing has expired.
            let size = store.check_packs()?;
            let trees: u64 = size.largest_trees.iter().sum();
            let memory = self.saver.volumes.backup_memory();
            let _borrowed = memory
                .borrow(size.blobs * PRUNED_BLOB_BYTES + 2 * trees)
                .map_err(|source| Error::file("prune", path, source))?;
            match store.prune(Repacking::Allowed) {
                Err(_) if store.backend.is_full() => {
                    let taken_back = store.backend.take_back();
                    taken_back.map_err(|source| Error::file("use", path, source))?;
                    let store = store.reopen()?;
                    *store.backend.lock.lock() = Some(lock.file());
                    store.prune(Repacking::Never)?;
                }
                pruned => pruned?,
            }
        }
        Ok(())
    }

    fn add_passphrase(&self, repository: &Path, key: &Key) -> Result<(), Error> {
        let passphrase = self.series.passphrase.as_ref();
        let Some(passphrase) = passphrase.filter(|it| it.key_id == key.id()) else {
            return Ok(());
        };
        write_passphrase_file(repository, &passphrase.file)
            .map_err(|source| Error::file("add the passphrase to", repository, source))
    }

    /// Returns the current key, and then the former ones.
    fn keys(&self) -> Vec<Key> {
        Key::all_in(&self.saver.keyring.identity().backup_key_file())
    }

    fn path_for(&self, key: &Key) -> PathBuf {
        let cluster = cluster_of(&self.saver.replica().view());
        let name = Name::new(&cluster, &key.id(), &self.series.incarnation);
        self.series.directory.join(name.to_string())
    }

    fn limits(&self) -> Result<Limits, Error> {
        let directory = &self.series.directory;
        let reserve = self.saver.reserve(Urgency::Repeated);
        let reserve = reserve.map_err(|source| Error::file("use", directory, source))?;
        Ok(Limits {
            room: Room::at(directory, reserve),
            canceled: self.canceled.clone(),
        })
    }

    /// Opens the repositories of the series, each with its key.
    fn stores(&self) -> Result<Vec<(Store, Key)>, Error> {
        let directory = &self.series.directory;
        let present = repositories_in(directory).map_err(|it| Error::file("use", directory, it))?;
        let mut stores = Vec::new();
        for key in self.keys() {
            let path = self.path_for(&key);
            let is_present = present.iter().any(|it| it.path == path);
            if is_present && has_config(&path).map_err(|it| Error::file("use", &path, it))? {
                stores.push((Store::open(&path, &key.master(), self.limits()?)?, key));
            }
        }
        Ok(stores)
    }
}

/// Removes a repository without snapshots. Until its configuration is gone it still opens, so the
/// next pruning finishes an interrupted removal.
fn remove_repository(path: &Path) -> std::io::Result<()> {
    for name in ["index", "data"] {
        for entry in fs::read_dir(path.join(name))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                remove_dir(&entry.path())?;
            } else {
                remove_durably(&entry.path())?;
            }
        }
    }
    remove_durably(&path.join("config"))?;
    remove_dir(path)
}
