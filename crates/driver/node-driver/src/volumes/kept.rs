//! Keeps, lists, restores and purges the files of deleted and replaced volumes.
//!
//! [`VolumeRetention`] decides when they go, and [`coracle_volume_driver::kept`] has their layout.

mod orphans;
mod reserve;
mod room;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, future};

use bytes::Bytes;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::kept::{KeptFiles, KeptReason};
use coracle_api::typed::PersistentVolume;
use coracle_api::{ObjectKey, Quantity, storage};
use coracle_disk::rename_durably;
use coracle_disk::volume::Salvage;
use coracle_engine::member_controller::{
    DriverError, RetentionCall, StoredFiles, VolumeRetention, is_needed_by_restore, kept_files_of,
};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::reconciler::Reconciler;
use coracle_node::{EvictionThresholds, Signal};
use coracle_os::Amount;
use coracle_peers::transfer::{self, blocking};
use coracle_routes::table::{ListKeptFiles, PurgeKeptFiles};
use coracle_routes::types::{KeptList, KeptListParameters, KeptParameters};
use coracle_sandbox::usage::{Measured, measure};
use coracle_volume::Mount;
use coracle_volume_driver::kept::{self, ID_CHARS, Kept};
use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt as _, stream};
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::Notify;

pub use self::reserve::Urgency;
pub(super) use self::room::Room;
use super::{Directories, VolumeError, VolumeNodes, Volumes, archive, install, upload_file};
use crate::claims::VOLUMES;

/// The largest list of kept files that a member takes from another.
const LIST_BYTES_MAX: usize = 4 << 20;
/// What an inode counts as, because a disk can run out of them too. It is ext4's default ratio.
const BYTES_PER_INODE: u64 = 16 << 10;

/// What a node knows about its kept files while it runs.
#[derive(Debug)]
pub(super) struct Retention {
    thresholds: EvictionThresholds,
    /// Whether a Docker Engine may share the disk, and evict pods at its own threshold.
    has_engine: bool,
    wanted: Notify,
    /// Whether the last listing found any.
    has_files: AtomicBool,
    /// The sizes of those that have been measured. Kept files never change.
    sizes: Mutex<BTreeMap<PathBuf, u64>>,
    /// The kept directories that are about to become volumes, by the volume's name.
    staged: Mutex<BTreeMap<String, Staged>>,
    /// Held while a kept copy is read. A copy admits only one reader, and that of a failed attempt
    /// may not have finished when the next begins.
    export: Arc<Mutex<()>>,
}

/// The files that are about to become a local volume.
#[derive(Debug)]
pub(super) enum Staged {
    /// The staging directory of an archive.
    Unpacked(PathBuf),
    /// A kept directory. Renaming it needs no space, and works whoever owns its files.
    Kept(Box<Kept>),
}

/// Which kept files to measure. That walks each of their directories once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Measure {
    All,
    OnLowDisk,
}

impl Retention {
    pub(super) fn new(thresholds: EvictionThresholds, docker: Option<&Path>) -> Self {
        Self {
            thresholds,
            has_engine: docker.is_some(),
            wanted: Notify::new(),
            has_files: AtomicBool::new(false),
            sizes: Mutex::default(),
            staged: Mutex::default(),
            export: Arc::default(),
        }
    }

    pub(super) fn wake(&self) {
        self.wanted.notify_one();
    }

    pub(super) fn unstage(&self, volume: &str) -> Option<Staged> {
        self.staged.lock().remove(volume)
    }

    async fn describe(&self, found: Vec<Kept>, measure: Measure) -> io::Result<Vec<StoredFiles>> {
        let known = std::mem::take(&mut *self.sizes.lock());
        let mut described = Vec::new();
        for kept in found {
            let mut stored = StoredFiles {
                is_disk_low: kept.path.parent().is_some_and(|it| self.is_disk_low(it)),
                is_complete: kept.is_complete,
                path: kept.path.clone(),
                files: kept.files.clone(),
                bytes: 0,
            };
            let mut bytes = known.get(&kept.path).copied();
            if bytes.is_none() && (stored.is_disk_low || measure == Measure::All) {
                bytes = Some(blocking(move || Ok(charged_bytes(&kept))).await?);
            }
            if let Some(bytes) = bytes {
                stored.bytes = bytes;
                self.sizes.lock().insert(stored.path.clone(), bytes);
            }
            described.push(stored);
        }
        Ok(described)
    }

    fn is_disk_low(&self, directory: &Path) -> bool {
        self.headroom(directory).is_some_and(|bytes| bytes < 0)
    }

    /// Returns how many bytes can be written to the disk of a directory before it is low, or `None`
    /// if that is unknown. The result is negative if the disk is low already.
    fn headroom(&self, directory: &Path) -> Option<i64> {
        let space = coracle_os::disk::space(directory).ok()?;
        let above = |signal, amount: &Amount| {
            let threshold = self.thresholds.of(signal, amount.capacity);
            let difference = amount.available.checked_signed_diff(threshold);
            difference.filter(|_| amount.capacity > 0)
        };
        let of_node = above(Signal::NodeDisk, &space.bytes);
        let of_images = above(Signal::ImageDisk, &space.bytes).filter(|_| self.has_engine);
        // Spare inodes say nothing about the bytes that fit, but missing ones make the disk low.
        let of_inodes = above(Signal::Inodes, &space.inodes)
            .filter(|inodes| *inodes < 0)
            .map(|inodes| inodes.saturating_mul(BYTES_PER_INODE.cast_signed()));
        [of_node, of_images, of_inodes].into_iter().flatten().min()
    }
}

impl VolumeNodes {
    /// Makes a node purge kept files if it has any and the disk of `directory` is low. Returns
    /// whether both are the case.
    pub fn reclaim_disk(&self, node: &str, directory: &Path) -> bool {
        let Some(directories) = self.0.read().get(node).cloned() else {
            return false;
        };
        let retention = &directories.retention;
        let can_reclaim =
            retention.has_files.load(Ordering::Relaxed) && retention.is_disk_low(directory);
        if can_reclaim {
            retention.wake();
        }
        can_reclaim
    }
}

impl Volumes {
    /// Lists the files that a node can restore.
    pub fn list_kept(
        self,
        wanted: KeptListParameters,
    ) -> BoxFuture<'static, Result<KeptList, VolumeError>> {
        Box::pin(async move {
            let node = &wanted.node;
            if self.link.remote.has(node) {
                let response = self
                    .link
                    .request(node, ListKeptFiles, &wanted, Bytes::new());
                let text = transfer::collect(response.await?, LIST_BYTES_MAX).await?;
                return Ok(serde_json::from_slice(&text).map_err(io::Error::from)?);
            }
            let directories = self.directories(node)?;
            let found = self.kept_on(node, &directories).await?;
            let complete = found
                .into_iter()
                .filter(|kept| kept.is_complete && !kept.files.is_temporary());
            Ok(KeptList {
                kept: complete.map(|kept| kept.files).collect(),
                orphaned: self.orphans_on(node, &directories).await?,
            })
        })
    }

    /// Destroys kept files on a node.
    pub fn purge_kept(self, wanted: KeptParameters) -> BoxFuture<'static, Result<(), VolumeError>> {
        Box::pin(async move {
            let KeptParameters { node, id } = &wanted;
            if self.link.remote.has(node) {
                let response = self
                    .link
                    .request(node, PurgeKeptFiles, &wanted, Bytes::new());
                return Ok(response.await.map(drop)?);
            }
            let directories = self.directories(node)?;
            let mut found = self.kept_on(node, &directories).await?;
            found.retain(|kept| kept.files.id == *id);
            if found.is_empty() {
                found.extend(self.keep_orphan(node, &directories, id).await?);
            }
            let first = found
                .first()
                .ok_or_else(|| VolumeError::NotKept(id.clone()))?;
            if is_needed_by_restore(&self.link.replica.view())(&first.files) {
                return Err(VolumeError::KeptForRestore(id.clone()));
            }
            for kept in found {
                directories.purge(kept.path).await?;
            }
            Ok(())
        })
    }

    /// Runs the controller of this member's node until the member stops.
    pub(super) async fn run_retention(&self, directories: &Directories, reconciler: Reconciler) {
        if self.link.replica.clock.is_virtual() {
            return;
        }
        directories.retention.wake();
        let wanted = stream::unfold((), |()| async move {
            let has_kept_copy = async {
                match self.replicated.of(&self.link.node) {
                    Some(host) => host.until_kept().await,
                    None => future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = directories.retention.wanted.notified() => {}
                () = has_kept_copy => {}
            }
            Some((VolumeRetention::key(), ()))
        });
        let controller = VolumeRetention::new(self.link.node.clone());
        let call = |call| {
            self.retention_call(directories, call)
                .map_err(DriverError::new)
        };
        reconciler.run(controller, wanted, call).await;
    }

    async fn retention_call(
        &self,
        directories: &Directories,
        call: RetentionCall,
    ) -> Result<Vec<StoredFiles>, VolumeError> {
        let retention = &directories.retention;
        match call {
            RetentionCall::CatchUp => self.link.catch_up().await?,
            RetentionCall::Purge(path) => directories.purge(path).await?,
            RetentionCall::List => {
                let found = self.kept_on(&self.link.node, directories).await?;
                retention
                    .has_files
                    .store(!found.is_empty(), Ordering::Relaxed);
                return Ok(retention.describe(found, Measure::OnLowDisk).await?);
            }
        }
        Ok(Vec::new())
    }

    async fn kept_on(&self, node: &str, directories: &Directories) -> io::Result<Vec<Kept>> {
        let local = directories.local_parent();
        let mut found = Vec::new();
        for parent in local.into_iter().chain(self.replicated.directory_of(node)) {
            // A node that has never had a volume needs no thread for this.
            if parent.try_exists()? {
                let parent = std::path::absolute(parent)?;
                found.extend(blocking(move || kept::list(&parent)).await?);
            }
        }
        Ok(found)
    }

    /// Looks for kept files on this member's node. It may have two copies of a volume, if it was
    /// replacing a damaged one.
    async fn find_kept(
        &self,
        directories: &Directories,
        id: &str,
    ) -> Result<Option<Kept>, VolumeError> {
        let found = self.kept_on(&self.link.node, directories).await?;
        let named = found.into_iter().filter(|kept| kept.files.id == id);
        match named.max_by_key(|kept| kept.files.copy.as_ref().and_then(|copy| copy.position)) {
            None => self.keep_orphan(&self.link.node, directories, id).await,
            best => Ok(best),
        }
    }

    /// Returns whether the ID names a kept directory, which the volume's next install then takes.
    pub(super) async fn stage_kept_directory(
        &self,
        directories: &Directories,
        volume: &str,
        id: &str,
    ) -> Result<bool, VolumeError> {
        let Some(mut kept) = self.find_kept(directories, id).await? else {
            return Ok(false);
        };
        let is_usable = if kept.is_complete {
            kept.files.copy.is_none() && kept.path.is_dir()
        } else {
            kept.restored_to.as_deref() == Some(volume) && !kept.path.try_exists()?
        };
        if is_usable {
            kept.restored_to = Some(volume.to_owned());
            let mut staged = directories.retention.staged.lock();
            staged.insert(volume.to_owned(), Staged::Kept(Box::new(kept)));
        }
        Ok(is_usable)
    }

    /// Returns the archive of the upload or the kept files with this ID. It must be read on a
    /// blocking thread.
    pub(super) async fn open_upload(
        &self,
        directories: &Directories,
        id: &str,
    ) -> Result<Box<dyn Read + Send>, VolumeError> {
        let path = match self.find_kept(directories, id).await? {
            None => upload_file(&directories.root()?, id)?,
            Some(kept) if !kept.is_complete => return Err(VolumeError::NotKept(id.to_owned())),
            Some(kept) if kept.path.is_file() => kept.path,
            Some(kept) => {
                let export = Arc::clone(&directories.retention.export);
                let chunks = transfer::written_by(move |out| {
                    if kept.files.copy.is_none() {
                        return archive::pack(&kept.path, out).map(drop);
                    }
                    let _turn = export.lock();
                    let copy = Salvage::open_intact(&kept.path).map_err(io::Error::other)?;
                    archive::export(&Mount::new(copy), out).map(drop)
                });
                return Ok(Box::new(transfer::reader(chunks)));
            }
        };
        let file = blocking(move || fs::File::open(path)).await?;
        Ok(Box::new(BufReader::new(file)))
    }

    /// Describes the present files of a volume that is about to get others.
    pub(super) fn replaced_files(&self, volume: &str) -> Result<KeptFiles, VolumeError> {
        let view = self.link.replica.view();
        let volume = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume));
        let volume = volume.ok_or(VolumeError::NotFound)?;
        let claim = storage::claim_of(volume).and_then(|claim| view.object(&claim));
        Ok(stamped(
            kept_files_of(volume, claim.map(AsRef::as_ref)),
            KeptReason::Replaced,
        ))
    }

    /// Describes the files that a volume has left behind on this node.
    pub(super) fn former_files(&self, volume: &str) -> Result<KeptFiles, VolumeError> {
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", volume);
        let value = self.link.replica.view().typed::<Value>(&key);
        let last = value.and_then(|value| PersistentVolume(&value).last_move());
        Ok(KeptFiles {
            was_moved: last.is_some_and(|last| !last.restores),
            ..self.replaced_files(volume)?
        })
    }
}

impl Directories {
    /// Returns the parent of the local volumes, without creating a temporary directory.
    fn local_parent(&self) -> Option<PathBuf> {
        let temporary = self.temporary.get().map(TempDir::path);
        Some(self.directory.as_deref().or(temporary)?.join(VOLUMES))
    }

    /// Keeps the files of a local volume that has left this node, and removes whatever else it has.
    pub(super) async fn release(&self, directory: PathBuf, files: KeptFiles) -> io::Result<()> {
        let own = self.root()?.join(VOLUMES).join(&files.volume);
        if directory != own {
            // A restored cluster found it in another data directory, whose cluster may still run.
            tracing::warn!(directory = %directory.display(), "the directory of a deleted claim stays, because it is outside the data directory");
            return Ok(());
        }
        let kept = Kept::beside(&own, files);
        if blocking(move || Ok(has_files(&own) && kept.keep_if_room(&own)?)).await? {
            self.retention.wake();
        }
        self.remove_volume(directory).await
    }

    async fn purge(&self, path: PathBuf) -> io::Result<()> {
        let marked = path.clone();
        blocking(move || kept::begin_purge(&marked)).await?;
        if path.is_dir() {
            self.remove(path.clone()).await?;
        }
        blocking(move || kept::finish_purge(&path)).await
    }
}

/// Makes staged files a volume's directory, and keeps its present files as `replaced`.
pub(super) fn replace(directory: &Path, replaced: &Kept, staged: Staged) -> io::Result<()> {
    if matches!(&staged, Staged::Kept(kept) if !kept.is_complete) {
        // An earlier process has renamed the directory already.
        return Ok(());
    }
    let had_files = has_files(directory);
    if had_files {
        replaced.record(|path| rename_durably(directory, path))?;
    }
    let installed = match staged {
        Staged::Unpacked(staging) => install(&staging, directory),
        Staged::Kept(kept) => kept.record(|path| rename_durably(path, directory)),
    };
    if installed.is_err() && had_files {
        rename_durably(&replaced.path, directory)?;
    }
    installed
}

/// Measures kept files. Those that this user may not read count as a full claim.
fn charged_bytes(kept: &Kept) -> u64 {
    if kept.path.is_file() {
        return kept.path.metadata().map_or(0, |archive| archive.len());
    }
    let Measured { footprint, error } = measure(&kept.path);
    let bytes = footprint.bytes.max(footprint.inodes * BYTES_PER_INODE);
    match kept.files.spec.size.parse::<Quantity>() {
        Ok(size) if error.is_some() => bytes.max(size.units().unsigned_abs()),
        _ => bytes,
    }
}

/// A directory that this user may not read counts as having files.
fn has_files(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Gives files a new ID and the present time.
pub(super) fn stamped(files: KeptFiles, reason: KeptReason) -> KeptFiles {
    let mut id = format!("{:016x}", RandomState::new().hash_one(()));
    id.truncate(ID_CHARS);
    KeptFiles {
        id,
        reason,
        since: Clock::system().now().wall.rfc3339_micro(),
        ..files
    }
}
