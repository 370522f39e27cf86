//! The disk and network I/O for a node's volumes, as requested by the pure
//! [`VolumeDirectories`] and [`VolumeMoves`].

pub mod archive;
pub mod capture;
mod kept;
mod replicated;
mod virtual_time;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::typed::PersistentVolume;
use coracle_api::{ObjectKey, Status};
use coracle_disk::directories::{create_private_dir, remove_dir};
use coracle_disk::remove_durably;
use coracle_engine::member_controller::{
    DirectoryCall, DriverError, Found, MoveCall, VolumeDirectories, VolumeMoves,
};
use coracle_member_handle::reconciler::Reconciler;
use coracle_node::EvictionThresholds;
use coracle_peers::transfer::{self, Chunks, Link, TransferError, blocking};
use coracle_routes::table::{ReadVolume, UploadVolume};
use coracle_routes::types::{TransferParameters, UploadParameters};
use coracle_sandbox::virtual_disk::NodeDisk;
use coracle_volume_driver::VolumeHosts;
use coracle_volume_driver::kept::Kept;
use futures_util::{TryFutureExt as _, stream};
use parking_lot::RwLock;
use serde_json::Value;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

pub use self::archive::{Repacked, repack};
pub use self::kept::Urgency;
use self::kept::{Retention, Staged, stamped};
pub use self::replicated::{keep_restored_archive, save_archive};
use crate::claims::{self, VOLUMES};
use crate::node::{Nodes, PauseError};

/// The subdirectory of a data directory in which files are staged before they become a volume.
const STAGING: &str = "volumes-staging";
/// The subdirectory for the archives that are uploaded for restores.
const UPLOADS: &str = "volumes-uploads";
/// The subdirectory with a marker for each volume that `snapshot restore` created.
const RESTORED: &str = "volumes-restored";

/// How long an abandoned upload is kept. After that, the next upload or start removes it.
const UPLOAD_TTL: Duration = Duration::from_hours(24);

/// Why a volume's files cannot be read, received or moved.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("no running member stores the volumes of node {0:?}")]
    NodeNotRunning(String),
    #[error("it has no such volume")]
    NotFound,
    #[error("the volume's directory is missing")]
    DirectoryMissing,
    #[error("the volume waits for a restore to succeed")]
    Unfinished,
    #[error("the data directory's path is not UTF-8")]
    PathNotUtf8,
    #[error("an upload's id must have 1 to 64 letters and digits")]
    InvalidUploadId,
    #[error("the node has no kept files {0:?}")]
    NotKept(String),
    #[error("an unfinished restore needs the kept files {0:?}")]
    KeptForRestore(String),
    #[error(
        "the claim holds a database, but the files have no SQLite file named database.sqlite; `coracle sql --import` takes a file of any name"
    )]
    NoDatabase,
    #[error("the files of a volume cannot be moved, saved or restored under virtual time")]
    VirtualTime,
    #[error("node {node:?} sends no files: {cause}")]
    Fetch { node: String, cause: Box<Self> },
    #[error("{}", archive::describe(.0))]
    Move(io::Error),
    #[error("the files cannot be read: {}", archive::explain(.0))]
    Snapshot(io::Error),
    #[error("the claim is too small for these files of {0} bytes; raise its size first")]
    TooSmall(u64),
    #[error("the capture of its volumes has ended")]
    NoCapture,
    #[error("it runs an earlier version of Coracle, which cannot take part in this backup")]
    Outdated,
    #[error(transparent)]
    Pause(#[from] PauseError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Api(#[from] Status),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

/// The volume directories of this process's nodes, by node name.
#[derive(Debug, Default)]
pub struct VolumeNodes(RwLock<BTreeMap<String, Arc<Directories>>>);

/// One member's access to the files of the cluster's volumes.
#[derive(Clone, Debug)]
pub struct Volumes {
    pub link: Link,
    pub nodes: Arc<VolumeNodes>,
    pub replicated: Arc<VolumeHosts>,
    /// Pauses the pods that write to the volumes of a backup.
    pub pods: Arc<Nodes>,
}

impl Volumes {
    /// Runs the controllers of this member's node until the member stops, and then removes the
    /// temporary volumes.
    pub async fn run(
        self,
        directories: Directories,
        of_directories: Reconciler,
        of_moves: Reconciler,
        of_retention: Reconciler,
    ) {
        let node = self.link.node.clone();
        let directories = Arc::new(directories);
        self.nodes
            .0
            .write()
            .insert(node.clone(), Arc::clone(&directories));
        let restored = match directories.directory.clone() {
            Some(directory) => blocking(move || Ok(after_start(&directory))).await,
            None => Ok(BTreeSet::new()),
        };
        directories.cleaned_up.cancel();
        let moves = VolumeMoves::new(node.clone(), restored.unwrap_or_default());
        let call = |call| directories.call(call).map_err(DriverError::new);
        tokio::join!(
            of_directories.run(
                VolumeDirectories {
                    node: node.clone(),
                    parent: VOLUMES
                },
                stream::empty(),
                call
            ),
            of_moves.run(moves, stream::empty(), |(name, call)| self
                .call(&directories, name, call)
                .map_err(DriverError::new)),
            self.run_retention(&directories, of_retention),
        );
        self.nodes.0.write().remove(&node);
        if let Some(temporary) = directories.temporary.get()
            && let Err(error) = directories.remove(temporary.path().join(VOLUMES)).await
        {
            tracing::warn!(%error, "cannot remove the temporary volumes");
        }
    }

    async fn call(
        &self,
        directories: &Directories,
        name: String,
        call: MoveCall,
    ) -> Result<String, VolumeError> {
        if directories.virtual_disk.is_some() {
            return virtual_time::move_call(&name, &call);
        }
        let root = directories.root()?;
        let directory = root.join(VOLUMES).join(&name);
        let staging = root.join(STAGING).join(&name);
        let path = directory
            .to_str()
            .ok_or(VolumeError::PathNotUtf8)?
            .to_owned();
        let done = match call {
            MoveCall::CatchUp => {
                self.link.catch_up().await?;
                return Ok(path);
            }
            MoveCall::Copy(from) => {
                let files = self
                    .files(&from, &name)
                    .await
                    .map_err(|cause| VolumeError::Fetch {
                        node: from.clone(),
                        cause: Box::new(cause),
                    })?;
                let room = self.room_on(&self.link.node, directories).await?;
                blocking(move || {
                    let files = room.limit(transfer::reader(files));
                    archive::unpack(files, &staging)?.check_can_replace()
                })
                .await
            }
            MoveCall::Unpack(id) => {
                if self.stage_kept_directory(directories, &name, &id).await? {
                    return Ok(path);
                }
                let files = self.open_upload(directories, &id).await?;
                let room = self.room_on(&self.link.node, directories).await?;
                blocking(move || archive::unpack(room.limit(files), &staging).map(drop)).await
            }
            MoveCall::Install => {
                let replaced = Kept::beside(&directory, self.replaced_files(&name)?);
                let staged = directories.retention.unstage(&name);
                blocking(move || {
                    kept::replace(
                        &directory,
                        &replaced,
                        staged.unwrap_or(Staged::Unpacked(staging)),
                    )
                })
                .await
            }
            MoveCall::CleanUp(id) => {
                directories.retention.unstage(&name);
                directories.retention.wake();
                let files = upload_file(&root, &id)
                    .into_iter()
                    .chain([root.join(RESTORED).join(&name)]);
                let files: Vec<PathBuf> = files.filter(|file| file.exists()).collect();
                blocking(move || {
                    remove_dir(&staging)
                        .and_then(|()| files.iter().try_for_each(|file| remove_durably(file)))
                })
                .await
            }
            MoveCall::Remove => {
                directories
                    .release(directory, self.former_files(&name)?)
                    .await
            }
            MoveCall::Replicated(call) => return self.import_call(directories, &name, call).await,
        };
        done.map(|()| path).map_err(VolumeError::Move)
    }

    fn directories(&self, node: &str) -> Result<Arc<Directories>, VolumeError> {
        let found = self.nodes.0.read().get(node).cloned();
        match found {
            Some(found) if found.virtual_disk.is_some() => Err(VolumeError::VirtualTime),
            Some(found) => Ok(found),
            None => Err(VolumeError::NodeNotRunning(node.to_owned())),
        }
    }

    /// Streams an archive of a volume's files from its node, or from a node with a copy of it.
    pub async fn files(&self, node: &str, name: &str) -> Result<Chunks, VolumeError> {
        if self.link.remote.has(node) {
            let volume = TransferParameters {
                node: node.to_owned(),
                name: name.to_owned(),
                checksum: None,
            };
            let request = self.link.request(node, ReadVolume, &volume, Bytes::new());
            return Ok(request.await?);
        }
        let directories = self.directories(node)?;
        // Catch up first, because this member's view may not have the volume's latest state yet.
        self.link.catch_up().await?;
        if self.is_replicated(name) {
            self.replicated_files(node, name).await
        } else {
            self.local_files(&directories, node, name).await
        }
    }

    /// Whether a volume's files are in copies, and not or not yet in a directory.
    fn is_replicated(&self, name: &str) -> bool {
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
        let volume = self.link.replica.view().typed::<Value>(&key);
        volume.is_some_and(|volume| {
            let volume = PersistentVolume(&volume);
            volume.replicated_handle().is_some() && volume.converting_from().is_none()
        })
    }

    /// Streams an archive of a directory in this process. The member's view must be current.
    async fn local_files(
        &self,
        directories: &Directories,
        node: &str,
        name: &str,
    ) -> Result<Chunks, VolumeError> {
        let directory = self.local_directory(directories, node, name).await?;
        Ok(transfer::written_by(move |out| {
            archive::pack(&directory, out).map(drop)
        }))
    }

    async fn local_directory(
        &self,
        directories: &Directories,
        node: &str,
        name: &str,
    ) -> Result<PathBuf, VolumeError> {
        let controller = VolumeDirectories {
            node: node.to_owned(),
            parent: VOLUMES,
        };
        let find = controller
            .find(&self.link.replica.view(), name)
            .ok_or(VolumeError::NotFound)?;
        let found = directories.call(find).await?;
        found.existing.ok_or(VolumeError::DirectoryMissing)
    }

    /// Writes a chunk of a restore's archive on a node. Chunks must arrive in order.
    pub async fn upload(
        &self,
        node: &str,
        id: &str,
        offset: u64,
        chunk: Bytes,
    ) -> Result<(), VolumeError> {
        if self.link.remote.has(node) {
            let place = UploadParameters {
                node: node.to_owned(),
                upload: id.to_owned(),
                offset: Some(offset),
            };
            return self
                .link
                .request(node, UploadVolume, &place, chunk)
                .await
                .map(drop)
                .map_err(VolumeError::Transfer);
        }
        let directories = self.directories(node)?;
        let root = directories.root()?;
        let path = upload_file(&root, id)?;
        let mut room = self.room_on(node, &directories).await?;
        let written = blocking(move || {
            if offset == 0 {
                create_private_dir(&root.join(UPLOADS))?;
                remove_old_uploads(&root);
            }
            let mut file = fs::OpenOptions::new()
                .write(true)
                .create(offset == 0)
                .truncate(false)
                .open(&path)?;
            if offset > file.metadata()?.len().min(archive::BYTES_MAX) {
                return Err(io::Error::other(
                    "an earlier chunk is missing, or the archive is too large",
                ));
            }
            // The node verifies the whole archive later, so a chunk need not be durable.
            room.take(chunk.len())
                .and_then(|()| file.seek(SeekFrom::Start(offset)))
                .and_then(|_| file.write_all(&chunk))
                .inspect_err(|_| drop(remove_durably(&path)))
        });
        written.await.map_err(VolumeError::Io)
    }

    /// Removes uploads from this member's node. They need not exist.
    pub async fn remove_uploads(&self, ids: Vec<String>) -> Result<(), VolumeError> {
        let root = self.directories(&self.link.node)?.root()?;
        let removed = blocking(move || {
            let files = ids.iter().filter_map(|id| upload_file(&root, id).ok());
            files
                .filter(|file| file.exists())
                .try_for_each(|file| remove_durably(&file))
        });
        removed.await.map_err(VolumeError::Io)
    }
}

fn upload_file(root: &Path, id: &str) -> Result<PathBuf, VolumeError> {
    // The ID becomes a file name, so it must not contain path syntax.
    let is_valid =
        (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_valid
        .then(|| root.join(UPLOADS).join(id))
        .ok_or(VolumeError::InvalidUploadId)
}

/// Removes abandoned uploads. Errors are ignored, because they only waste space.
fn remove_old_uploads(root: &Path) {
    for upload in fs::read_dir(root.join(UPLOADS))
        .into_iter()
        .flatten()
        .flatten()
    {
        let modified = upload.metadata().and_then(|found| found.modified());
        if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > UPLOAD_TTL)) {
            let _ = fs::remove_file(upload.path());
        }
    }
}

/// Unpacks a local volume into a new data directory, and marks it as restored.
pub fn restore_directory(
    root: &Path,
    volume: &str,
    claim: &str,
    files: &mut dyn io::Read,
) -> io::Result<()> {
    let staging = root.join(STAGING).join(volume);
    let directory = root.join(VOLUMES).join(volume);
    archive::unpack(files, &staging)?;
    install(&staging, &directory)?;
    claims::record(&directory, claim);
    mark_restored(root, volume)
}

/// Marks a volume so that the next node to start in this data directory takes it over, whichever
/// node the volume names.
pub fn mark_restored(root: &Path, volume: &str) -> io::Result<()> {
    coracle_disk::write_file(&root.join(RESTORED).join(volume), &[])
}

/// Cleans up after an earlier process's moves, and returns the names of the restored volumes.
fn after_start(root: &Path) -> BTreeSet<String> {
    remove_old_uploads(root);
    if let Err(error) = remove_dir(&root.join(STAGING)) {
        tracing::warn!(%error, "cannot remove the files of an interrupted move or backup");
    }
    let marks = fs::read_dir(root.join(RESTORED))
        .into_iter()
        .flatten()
        .flatten();
    marks
        .filter_map(|mark| mark.file_name().into_string().ok())
        .collect()
}

/// Durably moves the staged files into place as a volume's directory, which must have no files.
pub(crate) fn install(staging: &Path, directory: &Path) -> io::Result<()> {
    directory.parent().map_or(Ok(()), create_private_dir)?;
    coracle_disk::move_into_place(&staging.join(archive::FILES), directory)
}

/// Writes the archive of a directory from which a claim can be restored.
///
/// # Errors
///
/// Fails if `out` does, or if a file cannot be read or changes meanwhile.
pub fn pack_directory(directory: &Path, out: &mut dyn io::Write) -> io::Result<()> {
    let summary = archive::pack(directory, out)?;
    summary.check_is_unchanged()?;
    summary
        .error
        .map_or(Ok(()), |error| Err(io::Error::other(error)))
}

/// Checks that an archive is one that Coracle has written, and that it is complete.
///
/// # Errors
///
/// Fails otherwise.
pub fn check_archive(archive: fs::File) -> io::Result<()> {
    archive::summary(io::BufReader::new(archive)).map(drop)
}

/// The volume directories of one node.
#[derive(Debug)]
pub struct Directories {
    /// The member's data directory.
    directory: Option<PathBuf>,
    /// Replaces the data directory in an in-memory cluster. It is created with the first volume.
    temporary: OnceLock<TempDir>,
    /// Replaces both under virtual time.
    virtual_disk: Option<NodeDisk>,
    /// Fires once the start has emptied the staging directory, which nothing may use before.
    cleaned_up: CancellationToken,
    retention: Retention,
    captures: capture::Sessions,
    #[cfg(feature = "docker")]
    docker: Option<PathBuf>,
}

impl Directories {
    /// `docker` is the socket of the node's Engine.
    pub fn new(
        directory: Option<PathBuf>,
        docker: Option<PathBuf>,
        thresholds: EvictionThresholds,
    ) -> Self {
        let retention = Retention::new(thresholds, docker.as_deref());
        #[cfg(not(feature = "docker"))]
        drop(docker);
        Self {
            directory,
            temporary: OnceLock::new(),
            virtual_disk: None,
            cleaned_up: CancellationToken::new(),
            retention,
            captures: capture::Sessions::default(),
            #[cfg(feature = "docker")]
            docker,
        }
    }

    /// The directories of a node under virtual time, which outlive its member.
    pub fn on_virtual_disk(disk: NodeDisk) -> Self {
        Self {
            virtual_disk: Some(disk),
            ..Self::new(None, None, EvictionThresholds::default())
        }
    }

    async fn call(&self, call: DirectoryCall) -> io::Result<Found> {
        if let Some(disk) = &self.virtual_disk {
            return virtual_time::directory_call(disk, call);
        }
        match call {
            DirectoryCall::Find { tail, recorded } => {
                let own = self.root()?.join(tail);
                let mut candidates = [own.clone()].into_iter().chain(recorded);
                return blocking(move || {
                    Ok(Found {
                        own,
                        existing: candidates.find(|path| path.is_dir()),
                    })
                })
                .await;
            }
            DirectoryCall::Provision {
                directory,
                create: is_new,
                claim,
            } => {
                let made = move |directory: &Path| if is_new { make(directory) } else { Ok(()) };
                blocking(move || made(&directory).map(|()| claims::record(&directory, &claim)))
                    .await?;
            }
            DirectoryCall::Release { directory, files } => {
                let reason = files.reason;
                self.release(directory, stamped(*files, reason)).await?;
            }
        }
        Ok(Found::default())
    }

    async fn remove_volume(&self, directory: PathBuf) -> io::Result<()> {
        self.remove(directory.clone()).await?;
        // The record is in the same directory, so this also makes the volume's removal durable.
        blocking(move || remove_durably(&claims::claim_file(&directory))).await
    }

    fn root(&self) -> io::Result<PathBuf> {
        match (&self.directory, self.temporary.get()) {
            (Some(directory), _) => std::path::absolute(directory),
            (None, Some(temporary)) => Ok(temporary.path().to_owned()),
            (None, None) => {
                let made = TempDir::with_prefix("coracle-volumes-")?;
                Ok(self.temporary.get_or_init(|| made).path().to_owned())
            }
        }
    }

    async fn remove(&self, directory: PathBuf) -> io::Result<()> {
        let path = directory.clone();
        let Err(error) = blocking(move || remove_dir(&path)).await else {
            return Ok(());
        };
        // Containers can write as any user, and then only the Engine can remove their files.
        #[cfg(feature = "docker")]
        if let Some(socket) = self
            .docker
            .clone()
            .filter(|_| error.kind() == io::ErrorKind::PermissionDenied)
        {
            return coracle_runtime_docker::remove_files(socket, directory)
                .await
                .map_err(io::Error::other);
        }
        Err(error)
    }
}

/// Durably creates a volume's directory. Any user in a container may write to it, while its private
/// parent keeps the machine's other users out.
fn make(directory: &Path) -> io::Result<()> {
    directory.parent().map_or(Ok(()), create_private_dir)?;
    create_private_dir(directory)?;
    #[cfg(unix)]
    fs::set_permissions(
        directory,
        std::os::unix::fs::PermissionsExt::from_mode(0o777),
    )?;
    directory
        .ancestors()
        .take(3)
        .try_for_each(coracle_os::disk::sync_directory)
}
