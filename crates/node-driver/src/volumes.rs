//! The disk and network I/O for a node's local volumes, as requested by the pure [`VolumeFolders`]
//! and [`VolumeMoves`].

pub(crate) mod archive;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_disk::folders::{create_private_dir, remove_dir};
use coracle_disk::remove_durably;
use coracle_engine::member_controller::{FolderCall, Found, MoveCall, VolumeFolders, VolumeMoves};
use coracle_peers::transfer::{self, Chunks, Link, blocking};
use coracle_replica::reconciler::Reconciler;
use coracle_routes::table::{ReadVolume, UploadVolume};
use coracle_routes::types::{TransferParameters, UploadParameters};
use futures_util::{TryFutureExt as _, stream};
use tempfile::TempDir;

use crate::claims::{self, VOLUMES};

/// The subdirectory of a data directory in which files are staged before they become a volume.
pub(crate) const STAGING: &str = "volumes-staging";
/// The subdirectory for the archives that are uploaded for restores.
const UPLOADS: &str = "volumes-uploads";
/// The subdirectory with a marker for each volume that `snapshot restore` created.
const RESTORED: &str = "volumes-restored";

/// How long an abandoned upload is kept. After that, the next upload or start removes it.
const UPLOAD_KEPT: Duration = Duration::from_hours(24);

/// The volume directories of this process's nodes, by node name.
#[derive(Debug, Default)]
pub struct VolumeNodes(RwLock<BTreeMap<String, Arc<Folders>>>);

/// One member's access to the files of the cluster's local volumes. Errors are human-readable
/// reasons.
#[derive(Clone, Debug)]
pub struct Volumes {
    pub link: Link,
    pub nodes: Arc<VolumeNodes>,
}

impl Volumes {
    /// Runs the controllers of this member's node until the member stops, and then removes the
    /// temporary volumes.
    pub async fn run(self, folders: Folders, (of_folders, of_moves): (Reconciler, Reconciler)) {
        let node = self.link.node.clone();
        let folders = Arc::new(folders);
        self.nodes
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(node.clone(), Arc::clone(&folders));
        let directory = folders.directory.clone();
        let restored =
            blocking(move || Ok(directory.as_deref().map(after_start).unwrap_or_default())).await;
        let moves = VolumeMoves::new(node.clone(), restored.unwrap_or_default());
        let call = |call| folders.call(call).map_err(|error| error.to_string());
        tokio::join!(
            of_folders.run(
                VolumeFolders {
                    node: node.clone(),
                    parent: VOLUMES
                },
                stream::empty(),
                call
            ),
            of_moves.run(moves, stream::empty(), |(name, call)| self
                .call(&folders, name, call)),
        );
        self.nodes
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&node);
        if let Some(temporary) = folders.temporary.get()
            && let Err(error) = folders.remove(temporary.path().join(VOLUMES)).await
        {
            tracing::warn!(%error, "cannot remove the temporary volumes");
        }
    }

    async fn call(
        &self,
        folders: &Folders,
        name: String,
        call: MoveCall,
    ) -> Result<String, String> {
        let root = folders.root().map_err(|error| error.to_string())?;
        let folder = root.join(VOLUMES).join(&name);
        let staging = root.join(STAGING).join(&name);
        let path = folder
            .to_str()
            .ok_or("the data directory's path is not UTF-8")?
            .to_owned();
        let done = match call {
            MoveCall::CatchUp => return self.link.catch_up().await.map(|()| path),
            MoveCall::Copy(from) => {
                let files = self
                    .files(&from, &name)
                    .await
                    .map_err(|why| format!("node {from:?} sends no files: {why}"))?;
                blocking(
                    move || match archive::unpack(transfer::reader(files), &staging)? {
                        summary if summary.has_changed => {
                            Err(io::Error::other("the files changed during the copy"))
                        }
                        _ => Ok(()),
                    },
                )
                .await
            }
            MoveCall::Unpack(id) => {
                let upload = upload_file(&root, &id)?;
                blocking(move || {
                    archive::unpack(io::BufReader::new(fs::File::open(upload)?), &staging).map(drop)
                })
                .await
            }
            MoveCall::Install => blocking(move || install(&staging, &folder)).await,
            MoveCall::Tidy(id) => {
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
            MoveCall::Remove => folders.call(FolderCall::Remove(folder)).await.map(drop),
        };
        done.map(|()| path)
            .map_err(|error| archive::sentence(&error))
    }

    fn folders(&self, node: &str) -> Result<Arc<Folders>, String> {
        let found = self
            .nodes
            .0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(node)
            .cloned();
        found.ok_or_else(|| format!("no running member keeps the volumes of node {node:?}"))
    }

    /// Streams an archive of a volume's files from its node.
    pub async fn files(&self, node: &str, name: &str) -> Result<Chunks, String> {
        if self.link.remote.has(node) {
            let volume = TransferParameters {
                node: node.to_owned(),
                name: name.to_owned(),
                checksum: None,
            };
            return self.link.ask(node, ReadVolume, &volume, Bytes::new()).await;
        }
        let folders = self.folders(node)?;
        // Catch up first, because this member's view may not have the volume's latest state yet.
        self.link.catch_up().await?;
        let controller = VolumeFolders {
            node: node.to_owned(),
            parent: VOLUMES,
        };
        let find = controller
            .find(&self.link.replica.view(), name)
            .ok_or("it has no such volume")?;
        let found = folders
            .call(find)
            .await
            .map_err(|error| error.to_string())?;
        let folder = found.existing.ok_or("the volume's folder is missing")?;
        Ok(transfer::written_by(move |out| {
            archive::pack(&folder, out).map(drop)
        }))
    }

    /// Writes a chunk of a restore's archive on a node. Chunks must arrive in order.
    pub async fn upload(
        &self,
        node: &str,
        id: &str,
        offset: u64,
        piece: Bytes,
    ) -> Result<(), String> {
        if self.link.remote.has(node) {
            let place = UploadParameters {
                node: node.to_owned(),
                upload: id.to_owned(),
                offset: Some(offset),
            };
            return self
                .link
                .ask(node, UploadVolume, &place, piece)
                .await
                .map(drop);
        }
        let root = self
            .folders(node)?
            .root()
            .map_err(|error| error.to_string())?;
        let path = upload_file(&root, id)?;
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
                    "an earlier piece is missing, or the archive is too large",
                ));
            }
            // The node verifies the whole archive later, so a chunk need not be durable.
            file.seek(SeekFrom::Start(offset))
                .and_then(|_| file.write_all(&piece))
                .inspect_err(|_| drop(remove_durably(&path)))
        });
        written.await.map_err(|error| error.to_string())
    }
}

fn upload_file(root: &Path, id: &str) -> Result<PathBuf, String> {
    // The ID becomes a file name, so it must not contain path syntax.
    let is_valid =
        (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_valid
        .then(|| root.join(UPLOADS).join(id))
        .ok_or_else(|| "an upload's id has 1 to 64 letters and digits".into())
}

/// Removes abandoned uploads. Errors are ignored, because they only waste space.
fn remove_old_uploads(root: &Path) {
    for upload in fs::read_dir(root.join(UPLOADS))
        .into_iter()
        .flatten()
        .flatten()
    {
        let modified = upload.metadata().and_then(|found| found.modified());
        if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > UPLOAD_KEPT)) {
            let _ = fs::remove_file(upload.path());
        }
    }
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
        tracing::warn!(%error, "cannot remove the files of an interrupted move");
    }
    let marks = fs::read_dir(root.join(RESTORED))
        .into_iter()
        .flatten()
        .flatten();
    marks
        .filter_map(|mark| mark.file_name().into_string().ok())
        .collect()
}

/// Durably moves the staged files into place as a volume's directory. Existing files may be the
/// only copy of something, so their directory is renamed instead of deleted.
pub(crate) fn install(staging: &Path, folder: &Path) -> io::Result<()> {
    folder.parent().map_or(Ok(()), create_private_dir)?;
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis();
    let is_empty = fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none());
    let aside = (folder.exists() && !is_empty)
        .then(|| folder.with_added_extension(format!("replaced-{now}")));
    if let Some(aside) = &aside {
        fs::rename(folder, aside)?;
        claims::record(
            aside,
            &fs::read_to_string(claims::claim_file(folder)).unwrap_or_default(),
        );
    }
    let moved = coracle_disk::move_into_place(&staging.join(archive::FILES), folder);
    if let (Err(_), Some(aside)) = (&moved, &aside) {
        fs::rename(aside, folder)?;
    }
    moved
}

/// The volume directories of one node.
#[derive(Debug)]
pub struct Folders {
    /// The member's data directory.
    directory: Option<PathBuf>,
    /// Replaces the data directory in an in-memory cluster. It is created with the first volume.
    temporary: OnceLock<TempDir>,
    #[cfg(feature = "docker")]
    docker: Option<PathBuf>,
}

impl Folders {
    /// `docker` is the socket of the node's Engine.
    pub fn new(directory: Option<PathBuf>, docker: Option<PathBuf>) -> Self {
        #[cfg(not(feature = "docker"))]
        drop(docker);
        Self {
            directory,
            temporary: OnceLock::new(),
            #[cfg(feature = "docker")]
            docker,
        }
    }

    async fn call(&self, call: FolderCall) -> io::Result<Found> {
        match call {
            FolderCall::Find { tail, recorded } => {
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
            FolderCall::Keep {
                folder,
                make: is_new,
                claim,
            } => {
                let made = move |folder: &Path| if is_new { make(folder) } else { Ok(()) };
                blocking(move || made(&folder).map(|()| claims::record(&folder, &claim))).await?;
            }
            FolderCall::Remove(folder) => {
                self.remove(folder.clone()).await?;
                // The record is in the same directory, so this also makes the volume's removal
                // durable.
                blocking(move || remove_durably(&claims::claim_file(&folder))).await?;
            }
        }
        Ok(Found::default())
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

    async fn remove(&self, folder: PathBuf) -> io::Result<()> {
        let path = folder.clone();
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
            return coracle_runtime_docker::remove_files(socket, folder)
                .await
                .map_err(io::Error::other);
        }
        Err(error)
    }
}

/// Durably creates a volume's directory. Any user in a container may write to it, while its private
/// parent keeps the machine's other users out.
fn make(folder: &Path) -> io::Result<()> {
    folder.parent().map_or(Ok(()), create_private_dir)?;
    create_private_dir(folder)?;
    #[cfg(unix)]
    fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
    folder
        .ancestors()
        .take(3)
        .try_for_each(coracle_os::disk::sync_folder)
}
