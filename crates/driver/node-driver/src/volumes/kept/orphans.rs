//! The directories that no volume has any more.
//!
//! They become kept files only when a restore or a purge names them. Until then they must not
//! expire, because a restored cluster may merely have forgotten their volumes.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use coracle_api::storage::kept::KeptFiles;
use coracle_base::Timestamp;
use coracle_disk::{remove_durably, rename_durably};
use coracle_engine::member_controller::is_orphaned;
use coracle_member_handle::clock::Clock;
use coracle_peers::transfer::blocking;
use coracle_volume_driver::kept::{self, ID_CHARS, Kept};
use ring::digest::{SHA256, digest};

use super::{Directories, VolumeError, Volumes, has_files};
use crate::claims::{VOLUMES, claim_file, claim_of};

impl Volumes {
    pub(super) async fn orphans_on(
        &self,
        node: &str,
        directories: &Directories,
    ) -> Result<Vec<KeptFiles>, VolumeError> {
        let Some(parent) = directories.local_parent().filter(|it| it.exists()) else {
            return Ok(Vec::new());
        };
        let name = node.to_owned();
        let mut found = blocking(move || volume_directories(&name, &parent)).await?;
        let view = self.link.replica.view();
        found.retain(|files| is_orphaned(&view, node, files));
        if !found.is_empty() {
            self.link.catch_up().await?;
            let view = self.link.replica.view();
            found.retain(|files| is_orphaned(&view, node, files));
        }
        Ok(found)
    }

    /// Turns the orphaned directory with this ID into kept files, if there is one.
    pub(super) async fn keep_orphan(
        &self,
        node: &str,
        directories: &Directories,
        id: &str,
    ) -> Result<Option<Kept>, VolumeError> {
        let orphans = self.orphans_on(node, directories).await?;
        let Some(mut files) = orphans.into_iter().find(|files| files.id == id) else {
            return Ok(None);
        };
        files.since = Clock::system().now().wall.rfc3339_micro();
        let directory = directories.root()?.join(VOLUMES).join(&files.volume);
        let kept = Kept::beside(&directory, files);
        let keeping = blocking(move || {
            kept.record(|path| rename_durably(&directory, path))?;
            remove_durably(&claim_file(&directory))?;
            Ok(kept)
        });
        Ok(Some(keeping.await?))
    }
}

/// Describes the directories in `parent` that have files and are not kept.
fn volume_directories(node: &str, parent: &Path) -> io::Result<Vec<KeptFiles>> {
    let entries = fs::read_dir(parent)?.map(|entry| Ok(entry?.path()));
    let paths = entries.collect::<io::Result<Vec<PathBuf>>>()?;
    // This comes second, because files get their record before their new name.
    let kept = kept::list(parent)?;
    let described = paths
        .iter()
        .filter(|path| path.is_dir() && !path.ends_with("lost+found"))
        .filter(|path| kept.iter().all(|kept| kept.path != **path) && has_files(path))
        .filter_map(|path| describe(node, path));
    Ok(described.collect())
}

fn describe(node: &str, directory: &Path) -> Option<KeptFiles> {
    let volume = directory.file_name()?.to_str()?.to_owned();
    let changed = modified(directory).max(modified(&claim_file(directory)))?;
    let since = changed.rfc3339_micro();
    // With the time, a later directory of the same volume gets another ID.
    let mut id = hex::encode(digest(
        &SHA256,
        format!("{node}/{volume}/{since}").as_bytes(),
    ));
    id.truncate(ID_CHARS);
    Some(KeptFiles {
        id,
        volume,
        claim: claim_of(directory).unwrap_or_default(),
        since,
        ..KeptFiles::default()
    })
}

fn modified(path: &Path) -> Option<Timestamp> {
    let time = path.metadata().ok()?.modified().ok()?;
    Some(
        Timestamp::EPOCH
            + time
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default(),
    )
}
