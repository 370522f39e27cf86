//! Backups of a cluster's state, imported images and volumes: saving, inspecting and restoring.
//!
//! `coracle_disk` implements the file format.

pub mod namespace;
pub mod parts;
mod report;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{DIRECTORY, REPLICATED_CLASS};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Object, ObjectKey};
use coracle_base::{Collect as _, Timestamp};
use coracle_credentials::identity::Identity;
use coracle_credentials::tls::random_token;
use coracle_disk::{
    BackupContents, BackupHead, BackupKey, BackupPieces, BackupSections, BackupSource,
    DataDirectory, NewFile, check_vacant, create_atomically, read_backup, reset_to_snapshot,
};
use coracle_engine::recovery::{self, NewCluster};
use coracle_engine::{ClusterRecord, check_level, migrate_backup};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::{Error, ErrorKind};
use coracle_raft::SnapshotMark;
use coracle_store::{Entry, Store, StoreOptions, Transaction, View, Write};
use coracle_volume::await_import;
use serde_json::Value;

use self::parts::Part;
pub use self::report::{BackupReport, BackupStream, left_out};
use crate::claims::{self, VOLUMES};
use crate::images::{IMAGE_BYTES_MAX, ImageDirectory};
use crate::volumes::{self, archive};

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
}

/// Encodes a view as the pieces of a backup. `index` and `term` identify the last entry that it
/// includes.
pub fn save(
    source: &BackupSource,
    view: &View,
    index: u64,
    term: u64,
    saved_at: Timestamp,
    passphrase: Option<&str>,
) -> Result<BackupPieces, Error> {
    let kube_system = view.object(&ObjectKey::new(NAMESPACES, "", "kube-system"));
    let uid = kube_system.and_then(|it| it.metadata().uid.clone());
    let cluster = uid.map(|uid| uid.0.to_string()).unwrap_or_default();
    Ok(source.save(
        view.snapshot().into(),
        index,
        term,
        cluster,
        saved_at,
        passphrase,
    )?)
}

/// Verifies a whole backup and summarizes it.
///
/// # Errors
///
/// Fails if the file is unreadable, not a backup, too new, corrupt or truncated, or if the key does
/// not decrypt it.
pub fn inspect_backup(file: &Path, key: &BackupKey) -> Result<BackupSummary, Error> {
    inspect_stream(open(file)?, file, key)
}

/// Like [`inspect_backup`] for a stream, which errors call `file`.
pub fn inspect_stream(
    stream: Box<dyn Read + Send>,
    file: &Path,
    key: &BackupKey,
) -> Result<BackupSummary, Error> {
    let (mut summary, _, _, mut sections) = read_stream(stream, file, key)?;
    read_parts(
        file,
        &mut sections,
        &mut summary,
        |part, bytes| match part {
            Part::Image { .. } => Ok(()),
            Part::Volume { .. } => archive::summary(bytes).map(drop),
        },
    )?;
    Ok(summary)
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
    let (_, _, store, mut sections) = read(file, key)?;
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
        object["spec"]["storageClassName"] = REPLICATED_CLASS.into();
    }
    while let Some(part) = parts::next(&mut sections).map_err(|source| unusable(file, source))? {
        // Match by volume name, because a released volume may refer to an earlier claim with the
        // same name.
        if matches!(&part, Part::Volume { name, .. } if object["spec"]["volumeName"] == *name) {
            // Peek at one byte. An empty section means that the backup could not get the files.
            let mut first = Vec::new();
            if (&mut sections)
                .take(1)
                .read_to_end(&mut first)
                .map_err(|source| unusable(file, source))?
                == 0
            {
                let reason = parts::outcome(&mut sections)
                    .map_err(|source| unusable(file, source))?
                    .err()
                    .map(|error| error.to_string());
                return Err(lacks("files of the claim")
                    .because(io::Error::other(reason.unwrap_or_default())));
            }
            return Ok((object, io::Cursor::new(first).chain(sections)));
        }
        // Only the wanted part must be complete.
        let _ = parts::outcome(&mut sections).map_err(|source| unusable(file, source))?;
    }
    Err(lacks("files of the claim"))
}

fn unusable(file: &Path, source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(
        ErrorKind::Corrupt,
        format!("{} cannot be used", file.display()),
    )
    .because(coracle_disk::Remedy::OtherBackup.after(source))
}

/// Passes the bytes of each part to `take` and records the results in the summary. Returns the
/// parts that were complete and accepted.
fn read_parts(
    file: &Path,
    sections: &mut BackupSections,
    summary: &mut BackupSummary,
    mut take: impl FnMut(&Part, &mut BackupSections) -> io::Result<()>,
) -> Result<Vec<Part>, Error> {
    let mut taken = Vec::new();
    while let Some(part) = parts::next(sections).map_err(|source| unusable(file, source))? {
        let unpacked = take(&part, sections).map_err(parts::PartError::Unpack);
        match parts::outcome(sections)
            .map_err(|source| unusable(file, source))?
            .and(unpacked)
        {
            Ok(()) => {
                summary.files.push(part.to_string());
                taken.push(part);
            }
            Err(reason) => summary.missing.push(format!("{part}: {reason}")),
        }
    }
    Ok(taken)
}

/// Restores a backup into a new data directory, as a one-member cluster.
///
/// The cluster keeps its CA, tokens and objects. It gets a new incarnation and a revision that no
/// client has seen. The directory is created atomically and gets its own key, which is stored in
/// `key_directory` or next to the data. The member receives all images and volumes in the backup,
/// whichever node had them.
///
/// All earlier members count as removed, so the first start deletes their Nodes and replaces their
/// pods. The original may still run, so the restored cluster answers neither at its shared address
/// nor to its name under `.local` until the setting `address` is set again.
///
/// # Errors
///
/// Fails in the same cases as [`inspect_backup`], and if the directory is not empty or cannot be
/// written.
pub fn restore_backup(
    file: &Path,
    key: &BackupKey,
    directory: &Path,
    key_directory: Option<&Path>,
) -> Result<BackupSummary, Error> {
    check_vacant(directory)?;
    let (mut summary, contents, mut store, mut sections) = read(file, key)?;
    let place =
        std::path::absolute(directory).map_err(|source| Error::file("find", directory, source))?;
    create_atomically(directory, key_directory, |new| {
        let mut images = None;
        let view = store.view();
        let taken = read_parts(file, &mut sections, &mut summary, |part, bytes| {
            restore_part(new, &view, &mut images, part, bytes)
        })?;
        point_volumes(&mut store, contents.term, &taken, &place);
        volumes::cancel_deletions(&mut store, contents.term);
        build(new, &contents, store)
    })?;
    Ok(summary)
}

/// Writes an image or a volume into a data directory. `images` keeps the directory's store open
/// from the first image on, because opening it reads the whole index.
fn restore_part(
    new: &DataDirectory,
    view: &View,
    images: &mut Option<ImageDirectory>,
    part: &Part,
    bytes: &mut BackupSections,
) -> io::Result<()> {
    let root = new.path();
    match part {
        Part::Image {
            name,
            checksum,
            is_container: false,
        } => {
            let mut file = Vec::new();
            bytes.take(IMAGE_BYTES_MAX as u64).read_to_end(&mut file)?;
            if checksum.strip_prefix("sha256:")
                != Some(&hex::encode(ring::digest::digest(
                    &ring::digest::SHA256,
                    &file,
                )))
            {
                return Err(io::Error::other(format!(
                    "it does not have the digest {checksum}"
                )));
            }
            let store = match images {
                Some(store) => store,
                None => images.insert(ImageDirectory::with_keys(new).map_err(io::Error::other)?),
            };
            store.restore(name, &file).map_err(io::Error::other)?;
        }
        Part::Image { checksum, .. } => {
            let path = crate::image_copies::restored_file(root, checksum);
            let mut file = NewFile::begin(&path)?;
            io::copy(bytes, file.file())?;
            file.finish()?;
        }
        Part::Volume { name, claim } => {
            // The name becomes a path, so it must not be able to escape the data directory.
            if !coracle_api::name::dns_subdomain(name).is_empty() {
                return Err(io::Error::other("its name is invalid"));
            }
            let volume = view.typed::<Value>(&ObjectKey::new(PERSISTENT_VOLUMES, "", name));
            if volume.is_some_and(|volume| PersistentVolume(&volume).replicated_handle().is_some())
            {
                return keep_archive(root, name, bytes);
            }
            let staging = root.join(volumes::STAGING).join(name);
            let directory = root.join(VOLUMES).join(name);
            archive::unpack(bytes, &staging)?;
            volumes::install(&staging, &directory)?;
            claims::record(&directory, claim);
            volumes::mark_restored(root, name)?;
        }
    }
    Ok(())
}

/// Stores the archive of a replicated volume, which only a running node can import.
fn keep_archive(root: &Path, name: &str, bytes: &mut BackupSections) -> io::Result<()> {
    let path = volumes::replicated::restored_archive(root, name);
    let mut file = NewFile::begin(&path)?;
    io::copy(bytes, file.file())?;
    file.finish()?;
    let summary = archive::summary(io::BufReader::new(std::fs::File::open(&path)?));
    summary.inspect_err(|_| drop(coracle_disk::remove_durably(&path)))?;
    Ok(())
}

/// Points the restored volumes at their new files. The old directories may still exist on this
/// machine, and no pod must start with them.
fn point_volumes(store: &mut Store, term: u64, restored: &[Part], directory: &Path) {
    let view = store.view();
    let writes = restored.iter().filter_map(|part| {
        let Part::Volume { name, .. } = part else {
            return None;
        };
        let volume = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", name))?;
        let mut value = volume.value(None);
        if PersistentVolume(&value).replicated_handle().is_some() {
            await_import(&mut value);
        } else {
            value["metadata"]["annotations"][DIRECTORY] =
                directory.join(VOLUMES).join(name).to_string_lossy().into();
        }
        let key = volume.key().clone();
        let attributes = volume.attributes().clone();
        Some(Write::Put {
            key,
            body: Object::body_of(&mut value),
            attributes,
        })
    });
    let transactions = writes
        .map(|write| Transaction {
            writes: vec![write],
            ..Transaction::default()
        })
        .collect();
    for result in store.apply(
        term,
        &Entry {
            transactions,
            ..Entry::at(view.time())
        },
    ) {
        result.expect("a transaction without preconditions and deferred operations is applied");
    }
}

fn build(directory: &DataDirectory, contents: &BackupContents, store: Store) -> Result<(), Error> {
    let mut log = coracle_disk::lock(directory)?;
    let saved_at = SnapshotMark {
        index: contents.index,
        term: contents.term,
    };
    let now = Clock::system().now().wall;
    let NewCluster { store, pointer } = recovery::restore(store, saved_at, &random_token()?, now);
    reset_to_snapshot(directory, &mut log, pointer, &store.view().snapshot())?;
    Identity::restore(directory, &contents.identity)?;
    // A member cannot start with keys that it cannot load.
    Identity::load_or_create(directory, None).map(drop)
}

/// Reads and verifies a backup's state, and returns it with a reader for the remaining parts.
fn read(
    file: &Path,
    key: &BackupKey,
) -> Result<(BackupSummary, BackupContents, Store, BackupSections), Error> {
    read_stream(open(file)?, file, key)
}

fn open(file: &Path) -> Result<Box<dyn Read + Send>, Error> {
    let opened = std::fs::File::open(file).map_err(|source| Error::file("read", file, source))?;
    Ok(Box::new(opened))
}

fn read_stream(
    stream: Box<dyn Read + Send>,
    file: &Path,
    key: &BackupKey,
) -> Result<(BackupSummary, BackupContents, Store, BackupSections), Error> {
    let (head, contents, sections) = read_backup(stream, file, key)?;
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
        format: BackupHead::FORMAT,
        saved_at: head.saved_at.into(),
        key_file: head.key_file().map(Path::to_owned),
        version: head.version,
        cluster: head.cluster,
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
    };
    Ok((summary, contents, store, sections))
}
