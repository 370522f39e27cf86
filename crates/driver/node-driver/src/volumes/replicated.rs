//! The I/O for backing up, restoring and converting replicated volumes.

use std::fs;
use std::io::{self, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::typed::PersistentVolume;
use coracle_disk::NewFile;
use coracle_engine::member_controller::{ImportCall, ImportSource};
use coracle_peers::transfer::{self, Chunks, blocking};
use coracle_volume::{FileSystem, InodeId};
use coracle_volume_driver::kept::Kept;
use serde_json::Value;

use super::archive::Payload;
use super::kept::Room;
use super::{Directories, RESTORED, VolumeError, Volumes, archive};
use crate::claims::VOLUMES;

impl Volumes {
    /// Streams an archive of a point in time of a node's copy.
    pub(super) async fn replicated_files(
        &self,
        node: &str,
        name: &str,
    ) -> Result<Chunks, VolumeError> {
        let host = self.host(node)?;
        let handle = name.to_owned();
        let files = blocking(move || host.point_in_time(&handle).map_err(io::Error::other)).await?;
        self.check_is_finished(name).await?;
        Ok(transfer::written_by(move |out| {
            archive::export(&*files, out).map(drop)
        }))
    }

    /// Fails if a restore has not filled a volume yet. Call it after pinning the volume, because an
    /// import may have begun at any moment before.
    pub(super) async fn check_is_finished(&self, name: &str) -> Result<(), VolumeError> {
        self.link.catch_up().await?;
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
        let volume = self.link.replica.view().typed::<Value>(&key);
        let volume = volume.ok_or(VolumeError::NotFound)?;
        if PersistentVolume(&volume).awaits_restore() {
            return Err(VolumeError::Unfinished);
        }
        Ok(())
    }

    pub(super) async fn import_call(
        &self,
        directories: &Directories,
        name: &str,
        call: ImportCall,
    ) -> Result<(), VolumeError> {
        let done = match call {
            ImportCall::Check(source) => {
                // A restored cluster gets all that its backup holds.
                let is_chosen = matches!(source, ImportSource::Upload(_));
                // The import itself must not run out of room, because it changes the volume.
                let room = self.room_for_copies(name, directories).await?;
                let files = self.open(directories, name, source).await?;
                match blocking(move || archive::payload(room.limit(files))).await {
                    Ok(payload) if is_chosen => return self.check_payload(name, payload),
                    read => read.map(drop),
                }
            }
            ImportCall::Mount { epoch } => return self.mount(name, epoch).await.map(drop),
            ImportCall::SaveAside { epoch } => {
                let volume = self.mount(name, epoch).await?;
                let directory = directories.root()?.join(VOLUMES).join(name);
                let replaced = Kept::beside(&directory, self.replaced_files(name)?);
                let room = self.room_on(&self.link.node, directories).await?;
                blocking(move || save_aside(&*volume, replaced, room)).await
            }
            ImportCall::Import { epoch, source } => {
                let is_live = source == ImportSource::Directory;
                let volume = self.mount(name, epoch).await?;
                // A conversion has no check, and returns to its directory after a failure.
                let room = if is_live {
                    self.room_for_copies(name, directories).await?
                } else {
                    Room::UNLIMITED
                };
                let files = self.open(directories, name, source).await?;
                blocking(move || {
                    let summary = archive::import(room.limit(files), &*volume)?;
                    if is_live {
                        summary.check_can_replace()?;
                    }
                    Ok(())
                })
                .await
            }
        };
        done.map_err(VolumeError::Move)
    }

    /// Refuses files on which a volume's database would start empty, or not at all.
    fn check_payload(&self, name: &str, payload: Payload) -> Result<(), VolumeError> {
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
        let volume = self.link.replica.view().typed::<Value>(&key);
        let suits_database = match payload {
            Payload::Database => true,
            // A backup may have a claim whose database was never opened.
            Payload::Nothing => volume.is_some_and(|it| PersistentVolume(&it).awaits_restore()),
            Payload::OtherFiles => false,
        };
        if !suits_database && self.replaced_files(name)?.spec.is_database {
            return Err(VolumeError::NoDatabase);
        }
        Ok(())
    }

    pub(super) fn host(&self, node: &str) -> Result<Arc<dyn coracle_volume::Volumes>, VolumeError> {
        match self.replicated.of(node) {
            Some(host) => Ok(host),
            None if self.link.replica.clock.is_virtual() => Err(VolumeError::VirtualTime),
            None => Err(VolumeError::NodeNotRunning(node.to_owned())),
        }
    }

    async fn mount(&self, name: &str, epoch: u64) -> Result<Arc<dyn FileSystem>, VolumeError> {
        let host = self.host(&self.link.node)?;
        let handle = name.to_owned();
        Ok(blocking(move || host.mount(&handle, epoch).map_err(io::Error::other)).await?)
    }

    /// Returns the archive to import. It must be read on a blocking thread.
    async fn open(
        &self,
        directories: &Directories,
        name: &str,
        source: ImportSource,
    ) -> Result<Box<dyn io::Read + Send>, VolumeError> {
        let path = match source {
            ImportSource::Upload(id) => return self.open_upload(directories, &id).await,
            ImportSource::Restored => restored_archive(&directories.root()?, name),
            ImportSource::Directory => {
                let files = self.local_files(directories, &self.link.node, name).await?;
                return Ok(Box::new(transfer::reader(files)));
            }
        };
        let file = blocking(move || fs::File::open(path)).await?;
        Ok(Box::new(BufReader::new(file)))
    }
}

/// Returns where `snapshot restore` puts the archive of a replicated volume. The file also marks
/// the volume as restored, so the first node that starts in the data directory imports it.
pub(crate) fn restored_archive(root: &Path, name: &str) -> PathBuf {
    root.join(RESTORED).join(name)
}

/// Writes a tar archive of a volume, with its files in the directory `files`. If the archive
/// ends before the last of them, the result says why.
///
/// # Errors
///
/// Fails if `out` cannot be written.
pub fn save_archive(
    volume: &dyn FileSystem,
    out: &mut dyn io::Write,
) -> io::Result<Option<String>> {
    Ok(write_archive(volume, out)?.error)
}

fn write_archive(volume: &dyn FileSystem, out: &mut dyn io::Write) -> io::Result<archive::Summary> {
    let mut out = BufWriter::new(out);
    let summary = archive::export(volume, &mut out)?;
    out.flush()?;
    Ok(summary)
}

/// Saves the files that a restore is about to replace, as an archive beside the local volumes.
fn save_aside(volume: &dyn FileSystem, mut replaced: Kept, room: Room) -> io::Result<()> {
    let entries = volume.list(InodeId::ROOT).map_err(io::Error::other)?;
    if entries.is_empty() {
        return Ok(());
    }
    replaced.path.add_extension("tar");
    let path = &replaced.path;
    let mut file = NewFile::begin(path)?;
    let summary = write_archive(volume, &mut room.limit(file.file()))?;
    if let Some(error) = summary.error {
        // Damaged files may be the reason for the restore. Any other failure must stop it.
        if !summary.is_damaged {
            return Err(io::Error::other(format!(
                "the present files cannot be saved: {error}"
            )));
        }
        tracing::warn!(path = %path.display(), error, "the archive of the replaced files is incomplete");
    }
    replaced.record(|_| file.finish())
}
