//! Opens and verifies a backup, whether it is a file or in the directory of a schedule.

pub(crate) mod namespace;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::storage::provision_replicated;
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_base::Collect as _;
use coracle_engine::{ClusterRecord, check_level, migrate_backup};
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::volumes::archive;
use coracle_store::{Store, StoreOptions};
use serde_json::Value;

use crate::directory::{Location, ScheduledBackup};
use crate::file::{BackupContents, BackupHead, read_backup};
use crate::key::BackupKey;
use crate::left_out::left_out;
use crate::parts::{Opened, Part, PartError, Parts, unusable};
use crate::repository;
use crate::unserved::Unserved;

/// A summary of a verified backup.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let file = directory.join("monday.backup");
/// Cluster::builder().nodes(0).start().await?.save_backup(&file, Some("correct horse battery")).await?;
/// let summary = coracle::inspect_backup(&file, &coracle::BackupKey::Passphrase("correct horse battery".into()))?;
/// assert!(summary.objects["namespaces"] > 0);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The version of the file format.
    pub format: u8,
    /// When the backup was saved.
    pub saved_at: SystemTime,
    /// The version of Coracle that saved the backup.
    pub version: String,
    /// The original path of the key file that encrypts the backup, or `None` if a passphrase does.
    pub key_file: Option<PathBuf>,
    /// The cluster's identity, which is the UID of its `kube-system` namespace.
    pub cluster: String,
    /// An ID that changes with each restore or recovery. It is empty before the first one.
    pub incarnation: String,
    /// The shared address that the cluster had. A restored cluster does not take it over by itself.
    pub shared_address: Option<std::net::Ipv4Addr>,
    /// The store's revision at the time of the backup.
    pub revision: u64,
    /// The index of the last log entry that the backup includes.
    pub index: u64,
    /// The Raft term of the last log entry that the backup includes.
    pub term: u64,
    /// The time of the last log entry that the backup includes.
    pub time: SystemTime,
    /// The number of objects per resource, keyed by names such as `deployments.apps`.
    pub objects: BTreeMap<String, usize>,
    /// The images and volumes in the backup, such as `image web:v1` and `claim shop/data`.
    pub files: Vec<String>,
    /// The images and volumes that are missing from the backup or could not be restored, each with
    /// the reason.
    pub missing: Vec<String>,
    /// The data that workloads keep outside Coracle, such as in a bind mount, and that no backup has.
    pub left_out: Vec<String>,
    /// The objects that this version would not serve, each with the reason. An earlier version may
    /// still do so. Only [`inspect_backup`] looks for them.
    pub unserved: Vec<String>,
}

/// An open backup, which can be read several times.
#[derive(Debug)]
pub struct Backup {
    /// Its name in messages.
    pub(crate) path: PathBuf,
    key: BackupKey,
    source: Source,
}

#[derive(Debug)]
enum Source {
    File {
        file: File,
        /// The first reading does not seek, so that it works with a pipe.
        was_read: AtomicBool,
    },
    Scheduled(repository::Chosen),
}

/// A backup whose state has been verified and migrated.
pub(crate) struct Loaded {
    /// It has no parts yet.
    pub(crate) summary: BackupSummary,
    pub(crate) contents: BackupContents,
    pub(crate) store: Store,
    pub(crate) parts: Box<dyn Parts>,
}

impl Backup {
    /// Opens a file, the latest backup in the directory of a schedule, or `DIRECTORY/ID`.
    pub fn open(path: &Path, key: &BackupKey) -> Result<Self, Error> {
        let Some(location) = Location::of(path)? else {
            let file = File::open(path).map_err(|source| Error::file("read", path, source))?;
            return Ok(Self::of_file(path.to_owned(), file, key.clone()));
        };
        Ok(Self {
            path: path.to_owned(),
            key: key.clone(),
            source: Source::Scheduled(repository::choose(&location, key)?),
        })
    }

    /// Takes a file that is positioned at its start. Messages call it `path`.
    pub fn of_file(path: PathBuf, file: File, key: BackupKey) -> Self {
        let was_read = AtomicBool::new(false);
        let source = Source::File { file, was_read };
        Self { path, key, source }
    }

    /// Starts to read the backup. A file shares its position with all earlier readings.
    pub(crate) fn begin(&self) -> Result<Opened, Error> {
        let (file, was_read) = match &self.source {
            Source::File { file, was_read } => (file, was_read),
            Source::Scheduled(backup) => return backup.open(),
        };
        let unreadable = |source| Error::file("read", &self.path, source);
        let mut file = file.try_clone().map_err(unreadable)?;
        if was_read.swap(true, Ordering::Relaxed) {
            file.rewind().map_err(unreadable)?;
        }
        open_stream(Box::new(file), &self.path, &self.key)
    }

    pub(crate) fn load(&self) -> Result<Loaded, Error> {
        load(self.begin()?, &self.path)
    }
}

impl Loaded {
    /// Passes the bytes of each part to `take` and records the results in the summary. Returns the
    /// parts that were complete and accepted.
    pub(crate) fn read_parts(
        &mut self,
        file: &Path,
        take: &mut dyn FnMut(&Part, &mut dyn Read) -> io::Result<()>,
    ) -> Result<Vec<Part>, Error> {
        let damaged = |source| unusable(file, source);
        let mut taken = Vec::new();
        while let Some(part) = self.parts.next_part().map_err(damaged)? {
            let unpacked = take(&part, &mut self.parts).map_err(PartError::Unpack);
            match self.parts.outcome().map_err(damaged)?.and(unpacked) {
                Ok(()) => {
                    self.summary.files.push(part.to_string());
                    taken.push(part);
                }
                Err(reason) => self.summary.missing.push(format!("{part}: {reason}")),
            }
        }
        Ok(taken)
    }

    fn verify(mut self, file: &Path) -> Result<BackupSummary, Error> {
        let mut unserved = Unserved::of(&self.store.view());
        self.read_parts(file, &mut |part, bytes| match part {
            Part::Image { .. } => io::copy(bytes, &mut io::sink()).map(drop),
            Part::Volume { claim, .. } => {
                archive::visit_files(bytes, &mut |path| unserved.add_file(claim, path))
            }
        })?;
        self.summary.unserved = unserved.into_reasons();
        Ok(self.summary)
    }
}

/// Verifies a whole backup and summarizes it.
///
/// `file` may also be the directory of a schedule, or a restic repository with copies of its backups.
/// That stands for the complete backup that was saved last, and `DIRECTORY/ID` for another.
/// Both need the feature `scheduled-backups`.
///
/// # Errors
///
/// Fails if the file is unreadable, not a backup, too new, corrupt or truncated, or if the key does
/// not decrypt it.
pub fn inspect_backup(file: &Path, key: &BackupKey) -> Result<BackupSummary, Error> {
    Backup::open(file, key)?.load()?.verify(file)
}

/// Like [`inspect_backup`] for a stream, which errors call `file`.
pub fn inspect_stream(
    stream: Box<dyn Read + Send>,
    file: &Path,
    key: &BackupKey,
) -> Result<BackupSummary, Error> {
    load(open_stream(stream, file, key)?, file)?.verify(file)
}

/// Lists the backups that a key opens in the directory of a schedule, in the order in which they
/// were saved. Any other path has none.
pub fn list_backups(path: &Path, key: &BackupKey) -> Result<Vec<ScheduledBackup>, Error> {
    match Location::of(path)? {
        Some(location) if location.id.is_none() => repository::list(&location, key),
        _ => Ok(Vec::new()),
    }
}

/// Returns the claim `NAMESPACE/NAME` from a backup, and a reader for the archive of its files.
/// Every read from the archive is verified.
///
/// # Errors
///
/// Fails in the same cases as [`inspect_backup`], and if the backup does not contain the claim.
pub fn claim_in_backup(
    file: &Path,
    key: &BackupKey,
    claim: &str,
) -> Result<(Value, impl Read + use<>), Error> {
    let Loaded {
        store, mut parts, ..
    } = Backup::open(file, key)?.load()?;
    let lacks = |what: &str| {
        Error::new(
            ErrorKind::Invalid,
            format!("{} has no {what} {claim}", file.display()),
        )
    };
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let object = store
        .view()
        .object(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name))
        .cloned();
    let mut object = object.ok_or_else(|| lacks("claim"))?.value(None);
    let volume = PersistentVolumeClaim(&object).volume_key();
    let volume = volume.and_then(|key| store.view().typed::<Value>(&key));
    // A converted claim still names its first class, but must be replicated if it is recreated.
    if volume.is_some_and(|volume| PersistentVolume(&volume).was_converted()) {
        provision_replicated(&mut object);
    }
    let damaged = |source| unusable(file, source);
    while let Some(part) = parts.next_part().map_err(damaged)? {
        // Match by volume name, because a released volume may refer to an earlier claim with the
        // same name.
        if matches!(&part, Part::Volume { name, .. } if object["spec"]["volumeName"] == *name) {
            // Peek at one byte. An empty part means that the backup could not get the files.
            let mut first = Vec::new();
            if (&mut parts)
                .take(1)
                .read_to_end(&mut first)
                .map_err(damaged)?
                == 0
            {
                let reason = parts.outcome().map_err(damaged)?.err();
                let reason = reason.map_or_default(|error| error.to_string());
                return Err(lacks("files of the claim").because(io::Error::other(reason)));
            }
            return Ok((object, io::Cursor::new(first).chain(parts)));
        }
        // Only the wanted part must be complete.
        let _ = parts.outcome().map_err(damaged)?;
    }
    Err(lacks("files of the claim"))
}

fn open_stream(
    stream: Box<dyn Read + Send>,
    file: &Path,
    key: &BackupKey,
) -> Result<Opened, Error> {
    let (head, contents, sections) = read_backup(stream, file, key)?;
    Ok(Opened {
        format: BackupHead::FORMAT,
        saved_at: head.saved_at,
        key_file: head.key_file().map(Path::to_owned),
        version: head.version,
        cluster: head.cluster,
        contents,
        parts: Box::new(sections),
    })
}

fn load(opened: Opened, file: &Path) -> Result<Loaded, Error> {
    let Opened {
        contents, parts, ..
    } = opened;
    let refusal = || {
        let message = format!("{} cannot be used", file.display());
        Error::new(ErrorKind::Corrupt, message)
    };
    // The state is authenticated, so it is not damaged.
    let mut store = Store::restore(StoreOptions::default(), &contents.state)
        .map_err(|source| refusal().because(coracle_disk::Remedy::OtherVersion.after(source)))?;
    let view = store.view();
    check_level(&view).map_err(|source| refusal().because(source))?;
    migrate_backup(&mut store, contents.term);
    let objects = view
        .resources()
        .iter()
        .map(|resource| (resource.to_string(), view.count(resource, None)))
        .collect_map();
    let summary = BackupSummary {
        format: opened.format,
        saved_at: opened.saved_at.into(),
        key_file: opened.key_file,
        version: opened.version,
        cluster: opened.cluster,
        incarnation: ClusterRecord::of(&view).incarnation,
        shared_address: view.settings().shared_address(),
        revision: view.revision().0,
        index: contents.index,
        term: contents.term,
        time: view.time().into(),
        objects,
        files: Vec::new(),
        missing: Vec::new(),
        left_out: left_out(&view, None),
        unserved: Vec::new(),
    };
    Ok(Loaded {
        summary,
        contents,
        store,
        parts,
    })
}
