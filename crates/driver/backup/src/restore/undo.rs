//! The backups of what the restore of a namespace replaces.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use coracle_credentials::tls::random_token;
use coracle_disk::directories::create_private_dir;
use coracle_disk::remove_durably;
use coracle_engine::recovery::namespace::record::{Phase, Restore};
use coracle_engine::recovery::namespace::undos::{self, StoredUndo};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_peers::transfer::blocking;
use coracle_routes::types::SnapshotRequest;
use futures_util::future::BoxFuture;
use tempfile::TempDir;

use super::UploadedImage;
use crate::gather::Saver;
use crate::key::BackupKey;
use crate::read::Backup;

/// The subdirectory of a data directory in which a member keeps them.
const DIRECTORY: &str = "replaced-namespaces";
/// How often a member that keeps some looks at their age.
const POLL: Duration = Duration::from_mins(1);
/// How long the file of a save stays that a crash has ended.
const LEFTOVER_TTL: Duration = Duration::from_hours(24);

fn namespace_of(name: &str) -> Option<&str> {
    let (namespace, millis) = name.strip_suffix(".backup")?.split_once(".replaced-")?;
    let is_valid =
        millis.parse::<u64>().is_ok() && coracle_api::name::dns_subdomain(namespace).is_empty();
    is_valid.then_some(namespace)
}

/// What takes the place of the data directory and the key file in a cluster in memory.
#[derive(Default)]
pub struct KeptUndos(OnceLock<(TempDir, String)>);

impl std::fmt::Debug for KeptUndos {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeptUndos").finish_non_exhaustive()
    }
}

/// The undos that a member keeps. The images that are uploaded for a restore lie beside them.
#[derive(Debug)]
pub struct MemberUndo {
    saver: Saver,
    directory: PathBuf,
    key: BackupKey,
}

impl MemberUndo {
    pub fn new(saver: Saver, kept: &KeptUndos) -> ClusterResult<Self> {
        if let Some(data_dir) = &saver.data_dir {
            return Ok(Self {
                directory: data_dir.join(DIRECTORY),
                key: BackupKey::Known(vec![saver.keyring.identity().backup_key_file()]),
                saver,
            });
        }
        let new = TempDir::with_prefix("coracle-undo-");
        let new = new.map_err(|source| Error::file("write", &std::env::temp_dir(), source))?;
        let token = random_token()?;
        let (directory, passphrase) = kept.0.get_or_init(|| (new, token));
        Ok(Self {
            saver,
            directory: directory.path().to_owned(),
            key: BackupKey::Passphrase(passphrase.clone()),
        })
    }

    /// Returns the file of a namespace's undo that a report has named.
    pub fn path(&self, namespace: &str, name: &str) -> ClusterResult<PathBuf> {
        let path = self.directory.join(name);
        if namespace_of(name) != Some(namespace) || !path.is_file() {
            let message =
                format!("this member keeps no undo {name:?} of the namespace {namespace}");
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        Ok(path)
    }

    pub fn open(&self, namespace: &str, name: &str) -> ClusterResult<Backup> {
        Backup::open(&self.path(namespace, name)?, &self.key)
    }

    pub fn uploaded_image(self, id: String) -> UploadedImage {
        UploadedImage {
            saver: self.saver,
            directory: self.directory,
            id,
        }
    }

    /// Removes a member's undos from its data directory as they expire.
    pub fn expire(saver: Saver, data_dir: &Path) -> BoxFuture<'static, ()> {
        let directory = data_dir.join(DIRECTORY);
        Box::pin(async move {
            loop {
                if directory.exists() {
                    remove_expired(&saver, directory.clone()).await;
                }
                tokio::time::sleep(POLL).await;
            }
        })
    }

    /// Saves the backup that `request` describes, and returns what it lacks, each with the reason.
    pub fn save<'a>(
        &'a self,
        name: &'a str,
        mut request: SnapshotRequest,
    ) -> BoxFuture<'a, ClusterResult<Vec<String>>> {
        Box::pin(async move {
            if let BackupKey::Passphrase(passphrase) = &self.key {
                request.passphrase = Some(passphrase.clone());
            }
            let failed = |source| Error::file("write", &self.directory, source);
            let directory = self.directory.clone();
            blocking(move || create_private_dir(&directory))
                .await
                .map_err(failed)?;
            let path = self.directory.join(name);
            let missing = self.saver.save_to(&path, request).await?.missing;
            remove_expired(&self.saver, self.directory.clone()).await;
            Ok(missing)
        })
    }
}

/// A failure only delays the removal.
async fn remove_expired(saver: &Saver, directory: PathBuf) {
    // An outdated view may have a shorter retention than the owner has set.
    if saver.replica().read().await.is_err() {
        return;
    }
    let view = saver.replica().view();
    let retention = view.settings().volume_retention();
    let removed = blocking(move || {
        let mut stored = list(&directory)?;
        // The client of a restore fetches its undo at the end.
        stored.retain(|undo| {
            let restore = Restore::find(&view, &undo.namespace);
            restore
                .is_none_or(|it| it.phase == Phase::Ended || it.undo.as_ref() != Some(&undo.name))
        });
        let expired = undos::expired(stored, retention, SystemTime::now().into());
        let mut names = expired.iter();
        names.try_for_each(|name| remove_durably(&directory.join(name)))
    });
    if let Err(error) = removed.await {
        tracing::warn!(%error, "cannot remove the old undos of restores");
    }
}

/// It also removes what a crash has left.
fn list(directory: &Path) -> io::Result<Vec<StoredUndo>> {
    let mut undos = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let modified = entry.metadata()?.modified()?;
        if let Some(namespace) = namespace_of(&name) {
            undos.push(StoredUndo {
                namespace: namespace.to_owned(),
                name,
                time: modified.into(),
            });
        } else if modified.elapsed().is_ok_and(|age| age > LEFTOVER_TTL) {
            remove_durably(&entry.path())?;
        }
    }
    Ok(undos)
}
