//! Backups of a cluster's state, imported images and local volumes: saving, inspecting and
//! restoring.
//!
//! The file itself is `coracle_disk`'s.

pub mod parts;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::FOLDER;
use coracle_api::{Object, ObjectKey};
use coracle_base::Timestamp;
use coracle_credentials::identity::Identity;
use coracle_credentials::tls::random_token;
use coracle_disk::{
    BackupContents, BackupHead, BackupKey, BackupPieces, BackupSections, BackupSource,
    DataDirectory, NewFile, begin_anew, check_vacant, create_whole, read_backup,
};
use coracle_engine::ClusterRecord;
use coracle_engine::recovery::{self, NewCluster};
use coracle_raft::SnapshotMark;
use coracle_replica::{Error, ErrorKind};
use coracle_store::{Entry, Store, StoreOptions, Transaction, View, Write};
use serde_json::Value;

use self::parts::Part;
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
/// # let folder = temporary.path();
/// let file = folder.join("monday.backup");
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
    /// When it was saved, RFC 3339.
    pub saved_at: String,
    /// The version of Coracle that saved it.
    pub version: String,
    /// The original path of the key file that encrypts the backup; `None` for a passphrase.
    pub key_file: Option<PathBuf>,
    /// The cluster's identity: the uid of its namespace `kube-system`.
    pub cluster: String,
    /// An id that changes with each restore or recovery; empty before the first one.
    pub incarnation: String,
    /// The store's revision at the time of the backup.
    pub revision: u64,
    /// The index of the last entry of the log that is in the state.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The time of that entry, RFC 3339.
    pub time: String,
    /// How many objects there are, by resource (`deployments.apps`).
    pub objects: BTreeMap<String, usize>,
    /// The images and the volumes whose files it holds, as in `image web:v1` and `claim shop/data`.
    pub files: Vec<String>,
    /// Those volumes whose files changed while they were read. Such a copy may mix the states of
    /// several moments.
    pub changed: Vec<String>,
    /// The images and volumes that it lacks, or that a restore could not write, each with the
    /// reason.
    pub missing: Vec<String>,
}

/// A backup of a state, in pieces. `index` and `term` are those of the last entry in it.
pub fn save(
    source: &BackupSource,
    view: &View,
    (index, term): (u64, u64),
    saved_at: Timestamp,
    passphrase: Option<&str>,
) -> Result<BackupPieces, Error> {
    let kube_system = view.object(&ObjectKey::new(NAMESPACES, "", "kube-system"));
    let uid = kube_system.and_then(|it| it.metadata().uid.clone());
    let cluster = uid.map(|uid| uid.0.to_string()).unwrap_or_default();
    Ok(source.save(
        view.snapshot().into(),
        (index, term),
        cluster,
        saved_at,
        passphrase,
    )?)
}

/// Verifies a whole backup and summarizes it.
///
/// # Errors
///
/// When the file is unreadable, not a backup, too new, damaged or truncated, or the key does not
/// open it.
pub fn inspect_backup(file: &Path, key: &BackupKey) -> Result<BackupSummary, Error> {
    let (mut summary, _, _, mut sections) = read(file, key)?;
    read_parts(
        file,
        &mut sections,
        &mut summary,
        |part, bytes| match part {
            Part::Image { .. } => Ok(false),
            Part::Volume { .. } => archive::summary(bytes).map(|summary| summary.has_changed),
        },
    )?;
    Ok(summary)
}

/// The claim `NAMESPACE/NAME` as a backup has it, and the archive of its files. Each read of the
/// archive is verified.
///
/// # Errors
///
/// As [`inspect_backup`], and when the backup lacks the claim.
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
    let object = object.ok_or_else(|| lacks("claim"))?.value(None);
    while let Some(part) = parts::next(&mut sections).map_err(|source| unusable(file, source))? {
        // A released volume may name an earlier claim of the same name.
        if matches!(&part, Part::Volume { name, .. } if object["spec"]["volumeName"] == *name) {
            let mut first = Vec::new();
            if (&mut sections)
                .take(1)
                .read_to_end(&mut first)
                .map_err(|source| unusable(file, source))?
                == 0
            {
                let why = parts::outcome(&mut sections)
                    .map_err(|source| unusable(file, source))?
                    .err();
                return Err(
                    lacks("files of the claim").because(io::Error::other(why.unwrap_or_default()))
                );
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

/// Gives `take` the bytes of each part, and notes the results in the summary. `take` says whether
/// the files had changed. Returns the parts that are complete and taken.
fn read_parts(
    file: &Path,
    sections: &mut BackupSections,
    summary: &mut BackupSummary,
    mut take: impl FnMut(&Part, &mut BackupSections) -> io::Result<bool>,
) -> Result<Vec<Part>, Error> {
    let mut taken = Vec::new();
    while let Some(part) = parts::next(sections).map_err(|source| unusable(file, source))? {
        let has_changed = take(&part, sections).map_err(|error| archive::sentence(&error));
        match parts::outcome(sections)
            .map_err(|source| unusable(file, source))?
            .and(has_changed)
        {
            Ok(has_changed) => {
                summary
                    .changed
                    .extend(has_changed.then(|| part.to_string()));
                summary.files.push(part.to_string());
                taken.push(part);
            }
            Err(why) => summary.missing.push(format!("{part}: {why}")),
        }
    }
    Ok(taken)
}

/// Creates a data directory with a one-member cluster from a backup. The cluster keeps its
/// authority, tokens and objects. It gets a new incarnation and a revision that no client has seen.
/// The directory appears atomically and gets its own key, in `key_directory` or beside the data.
/// The member gets all images and volumes of the backup, whichever node had them.
///
/// All earlier members count as removed, so the first start deletes their Nodes and replaces their
/// pods.
///
/// # Errors
///
/// As [`inspect_backup`], and when the directory exists and is not empty, or cannot be written.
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
    create_whole(directory, key_directory, |new| {
        let taken = read_parts(file, &mut sections, &mut summary, |part, bytes| {
            restore_part(new.path(), part, bytes)
        })?;
        point_volumes(&mut store, contents.term, &taken, &place);
        build(new, &contents, store)
    })?;
    Ok(summary)
}

/// Writes an image or a volume into a data directory. Returns whether the volume's files had
/// changed.
fn restore_part(root: &Path, part: &Part, bytes: &mut BackupSections) -> io::Result<bool> {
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
            ImageDirectory::open(root)
                .and_then(|store| store.import(name, &file))
                .map_err(io::Error::other)?;
        }
        Part::Image { checksum, .. } => {
            let path = crate::image_copies::restored_file(root, checksum);
            let mut file = NewFile::begin(&path)?;
            io::copy(bytes, file.file())?;
            file.finish()?;
        }
        Part::Volume { name, claim } => {
            if !coracle_api::name::dns_subdomain(name).is_empty() {
                return Err(io::Error::other("its name is invalid"));
            }
            let staging = root.join(volumes::STAGING).join(name);
            let folder = root.join(VOLUMES).join(name);
            let summary = archive::unpack(bytes, &staging)?;
            volumes::install(&staging, &folder)?;
            claims::record(&folder, claim);
            volumes::mark_restored(root, name)?;
            return Ok(summary.has_changed);
        }
    }
    Ok(false)
}

/// Records the new folders of the restored volumes. The old ones may still exist on this machine,
/// and no pod may start with them.
fn point_volumes(store: &mut Store, term: u64, restored: &[Part], directory: &Path) {
    let view = store.view();
    let writes = restored.iter().filter_map(|part| {
        let Part::Volume { name, .. } = part else {
            return None;
        };
        let volume = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", name))?;
        let mut value = volume.value(None);
        value["metadata"]["annotations"][FOLDER] =
            directory.join(VOLUMES).join(name).to_string_lossy().into();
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
    let NewCluster { store, pointer } = recovery::restore(store, saved_at, &random_token()?);
    begin_anew(directory, &mut log, pointer, &store.view().snapshot())?;
    Identity::restore(directory, &contents.identity)
}

/// The state of a backup, checked, and the reader of its parts.
fn read(
    file: &Path,
    key: &BackupKey,
) -> Result<(BackupSummary, BackupContents, Store, BackupSections), Error> {
    let (head, contents, sections) = read_backup(file, key)?;
    let store = Store::restore(StoreOptions::default(), &contents.state)
        .map_err(|source| unusable(file, source))?;
    let view = store.view();
    let objects = view
        .resources()
        .iter()
        .map(|resource| (resource.to_string(), view.count(resource, None)))
        .collect();
    let summary = BackupSummary {
        format: BackupHead::FORMAT,
        saved_at: head.saved_at.rfc3339(),
        key_file: head.key_file().map(Path::to_owned),
        version: head.version,
        cluster: head.cluster,
        incarnation: ClusterRecord::of(&view).incarnation,
        revision: view.revision().0,
        index: contents.index,
        term: contents.term,
        time: view.time().rfc3339(),
        objects,
        files: Vec::new(),
        changed: Vec::new(),
        missing: Vec::new(),
    };
    Ok((summary, contents, store, sections))
}
