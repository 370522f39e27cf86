//! The images and volumes in a backup. Each takes three sections: its `Part`, its bytes, and an
//! error message that is empty if the bytes are complete.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use bytes::Bytes;
use coracle_api::ObjectKey;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{DIRECTORY, RESTORE_PENDING, attribute};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_base::{OrderBy as _, wire};
use coracle_disk::{BackupPieces, BackupSections};
use coracle_peers::transfer::{self, CHUNKS_MAX};
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::{BackupReport, BackupStream};
use crate::image_copies::{ImageReplicator, ReplicationError};
use crate::volumes::snapshot::{Archives, users_on};
use crate::volumes::{VolumeError, Volumes};

/// The maximum size of a part's description or error message.
const TEXT_BYTES_MAX: u64 = 64 << 10;

/// Why a part is missing from a backup, or cannot be restored.
#[derive(Debug, thiserror::Error)]
pub(super) enum PartError {
    #[error("node {node:?}: {cause}")]
    Volume { node: String, cause: VolumeError },
    #[error("node {node:?}: {cause}")]
    Image {
        node: String,
        cause: ReplicationError,
    },
    #[error("no node has it")]
    NoHolder,
    #[error("it was waiting for a restore itself")]
    AwaitsRestore,
    #[error("its pod has another claim, which was saved before that pod came to this node")]
    NotAtOneInstant,
    /// The message that the backup file has for this part.
    #[error("{0}")]
    Recorded(String),
    #[error("{}", crate::volumes::archive::describe(.0))]
    Unpack(io::Error),
}

/// Describes the bytes of a part. The order of the fields and variants is part of the file format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Part {
    /// The imported file of a WebAssembly image, or the archive of a container image.
    Image {
        name: String,
        checksum: String,
        is_container: bool,
    },
    /// The archive of a volume. `claim` is `NAMESPACE/NAME`, or empty.
    Volume { name: String, claim: String },
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Image { name, .. } => write!(f, "image {name}"),
            Self::Volume { name, claim } if claim.is_empty() => write!(f, "volume {name}"),
            Self::Volume { claim, .. } => write!(f, "claim {claim}"),
        }
    }
}

/// Streams a whole backup: the state, followed by the images and volumes of a view. A part that no
/// node sends is recorded as missing, in the backup and in the report. If `claims_of` names a
/// namespace, the volumes of all others are left out.
pub fn stream(
    pieces: BackupPieces,
    report: BackupReport,
    files: Option<(ImageReplicator, Volumes, View)>,
    claims_of: Option<String>,
) -> BackupStream {
    let (finished, final_report) = oneshot::channel();
    let (out, chunks) = mpsc::channel(CHUNKS_MAX);
    let task = coracle_os::task::spawn(async move {
        let mut writer = Writer {
            pieces,
            report,
            claims_of,
            out,
        };
        writer.flush().await?;
        if let Some((copies, volumes, view)) = files {
            let shutdown = copies.link.replica.shutdown.clone();
            let added = shutdown
                .run_until_cancelled(writer.add_all(&copies, &volumes, view))
                .await;
            added.unwrap_or_else(|| Err(io::Error::other("the member stops")))?;
        }
        for chunk in writer.pieces.finish() {
            writer.out.send(chunk).await.map_err(io::Error::other)?;
        }
        // A client of the API reads the backup's own record instead.
        let _ = finished.send(writer.report);
        Ok(())
    });
    BackupStream {
        chunks: transfer::sent_by(task, chunks),
        report: final_report,
    }
}

struct Writer {
    pieces: BackupPieces,
    report: BackupReport,
    claims_of: Option<String>,
    out: mpsc::Sender<Bytes>,
}

impl Writer {
    async fn add_all(
        &mut self,
        copies: &ImageReplicator,
        volumes: &Volumes,
        view: View,
    ) -> io::Result<()> {
        let namespace = self.claims_of.as_deref();
        let mut stored: Vec<_> = view.list(&PERSISTENT_VOLUMES, None).cloned().collect();
        if let Some(namespace) = namespace {
            stored.retain(|volume| {
                let claim = coracle_api::storage::claim_of(volume);
                claim.is_some_and(|claim| &*claim.namespace == namespace)
            });
        }
        let unbound = unbound_parts(&view, namespace);
        drop(view);
        for part in unbound {
            self.add(&part, Err(PartError::AwaitsRestore)).await?;
        }
        let mut wanted = BTreeMap::new();
        for volume in stored {
            let value = volume.value(None);
            let name = volume.key().name.to_string();
            let claim = volume.attribute(attribute::CLAIM).to_owned();
            if volume_lacks_files(PersistentVolume(&value)) {
                let part = Part::Volume { name, claim };
                self.add(&part, Err(PartError::AwaitsRestore)).await?;
                continue;
            }
            if let Some(holders) = holders_of(&value) {
                wanted.insert(name, Wanted { claim, holders });
            }
        }
        self.add_volumes(volumes, wanted).await?;
        for (canonical, version, mut holders) in copies.for_backup().await {
            // Try the nodes of this process first.
            holders.order_by_key(|node| copies.link.remote.has(node));
            let mut contents = Err(PartError::NoHolder);
            for node in holders {
                let sent = copies.contents(&node, &canonical, &version.checksum).await;
                contents = sent.map_err(|cause| PartError::Image { node, cause });
                if contents.is_ok() {
                    break;
                }
            }
            let is_container = version.architecture.is_some();
            self.add(
                &Part::Image {
                    name: version.name,
                    checksum: version.checksum,
                    is_container,
                },
                contents,
            )
            .await?;
        }
        Ok(())
    }

    /// Adds volumes, by name. Those that belong together come from one instant.
    async fn add_volumes(
        &mut self,
        volumes: &Volumes,
        mut wanted: BTreeMap<String, Wanted>,
    ) -> io::Result<()> {
        let mut saved = BTreeSet::new();
        while let Some((first, Wanted { holders, .. })) = wanted.first_key_value() {
            // A backup takes long, so pods and writers may have moved since it began.
            let view = volumes.link.replica.view();
            let holders = current_holders(&view, first).unwrap_or_else(|| holders.clone());
            let group = match holders.first().filter(|node| !volumes.is_down(node)) {
                Some(node) => group_of(&view, node, first),
                None => BTreeSet::from([first.clone()]),
            };
            drop(view);
            let is_late = !group.is_disjoint(&saved);
            let mut names = Vec::from_iter(group);
            names.retain(|name| wanted.contains_key(name));
            let mut archives = if is_late {
                Err(PartError::NotAtOneInstant)
            } else {
                fetch(volumes, holders, &names).await
            };
            for name in names {
                let claim = wanted.remove(&name).map(|it| it.claim).unwrap_or_default();
                saved.insert(name.clone());
                let contents = match &mut archives {
                    Ok(archives) => Ok(archives.next_archive()),
                    Err(reason) => Err(PartError::Recorded(reason.to_string())),
                };
                self.add(&Part::Volume { name, claim }, contents).await?;
            }
        }
        Ok(())
    }

    async fn add(
        &mut self,
        part: &Part,
        contents: Result<BoxStream<'_, io::Result<Bytes>>, PartError>,
    ) -> io::Result<()> {
        self.end_with(&wire::encode(part)).await?;
        // A part that could not be fetched still gets its three sections, so the backup records
        // why.
        let mut chunks = contents.unwrap_or_else(|reason| {
            futures_util::stream::iter([Err(io::Error::other(reason))]).boxed()
        });
        let failure = loop {
            match chunks.next().await {
                Some(Ok(chunk)) => self.pieces.add(&chunk),
                // An empty reason would mark the part as complete, and a worker can send any text.
                Some(Err(error)) if error.to_string().is_empty() => break "it failed".to_owned(),
                Some(Err(error)) => break error.to_string(),
                None => break String::new(),
            }
            self.flush().await?;
        };
        if !failure.is_empty() {
            tracing::warn!(%part, reason = failure, "a part is missing from the backup");
            self.report.missing.push(format!("{part}: {failure}"));
        }
        self.end_with(&[]).await?;
        self.end_with(failure.as_bytes()).await
    }

    async fn end_with(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.pieces.add(bytes);
        self.pieces.end_section();
        self.flush().await
    }

    async fn flush(&mut self) -> io::Result<()> {
        for chunk in self.pieces.by_ref() {
            self.out.send(chunk).await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// A volume that a backup has yet to save.
struct Wanted {
    claim: String,
    holders: Vec<String>,
}

/// Asks the holders of a group's first volume for the group's archives.
async fn fetch(
    volumes: &Volumes,
    mut holders: Vec<String>,
    names: &[String],
) -> Result<Archives, PartError> {
    if names.len() > 1 {
        // Only the node of the pods can pause them.
        holders.truncate(1);
    }
    let mut archives = Err(PartError::NoHolder);
    for node in holders {
        let sent = volumes.archives(&node, names.to_vec()).await;
        archives = sent.map_err(|cause| PartError::Volume { node, cause });
        if archives.is_ok() {
            break;
        }
    }
    archives
}

/// Returns the volumes of a node that must be saved at the same instant as `volume`, including it.
/// Those are the other volumes of its pods, the volumes of their other pods, and so on.
fn group_of(view: &View, node: &str, volume: &str) -> BTreeSet<String> {
    let is_here = |name: &String| {
        let holders = current_holders(view, name).unwrap_or_default();
        holders.first().is_some_and(|first| first == node)
    };
    let mut users = users_on(view, node);
    let mut group = BTreeSet::from([volume.to_owned()]);
    while let Some(index) = users
        .iter()
        .position(|user| user.volumes.keys().any(|name| group.contains(name)))
    {
        let names = users.swap_remove(index).volumes.into_keys();
        group.extend(names.filter(is_here));
    }
    group
}

fn current_holders(view: &View, volume: &str) -> Option<Vec<String>> {
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", volume);
    holders_of(&view.object(&key)?.value(None))
}

/// Whether a volume is empty only because its files have not been restored yet.
pub(super) fn volume_lacks_files(volume: PersistentVolume<'_>) -> bool {
    volume.awaits_restore() && volume.converting_from().is_none()
}

/// Like [`volume_lacks_files`], for a claim that has no volume yet.
pub(super) fn unbound_claim_lacks_files(claim: PersistentVolumeClaim<'_>) -> bool {
    claim.volume_key().is_none()
        && claim
            .metadata()
            .annotations()
            .get(RESTORE_PENDING)
            .is_some()
}

/// Returns a part for each unbound claim that lacks its files. The claim's UID stands in for the
/// name of a volume.
fn unbound_parts(view: &View, namespace: Option<&str>) -> Vec<Part> {
    let mut parts = Vec::new();
    for object in view.list(&PERSISTENT_VOLUME_CLAIMS, namespace) {
        let value = object.value(None);
        let claim = PersistentVolumeClaim(&value);
        if unbound_claim_lacks_files(claim) {
            let metadata = claim.metadata();
            parts.push(Part::Volume {
                name: metadata.uid().to_owned(),
                claim: format!("{}/{}", metadata.namespace(), metadata.name()),
            });
        }
    }
    parts
}

/// Whether a complete backup has a part for this volume.
pub(super) fn has_files(volume: &Value) -> bool {
    holders_of(volume).is_some()
}

/// Returns the nodes to ask for a volume's files, in order, or `None` if Coracle stores no files
/// for it.
fn holders_of(value: &Value) -> Option<Vec<String>> {
    let volume = PersistentVolume(value);
    if let Some(node) = volume.local_node().or_else(|| volume.converting_from()) {
        // A fake node's volume has no directory, and a new volume has none yet.
        let has_directory = value["metadata"]["annotations"][DIRECTORY].is_string();
        return has_directory.then(|| vec![node.to_owned()]);
    }
    volume.replicated_handle()?;
    let Some(ReplicatedVolume { placement, .. }) = ReplicatedVolume::of(volume) else {
        return Some(Vec::new());
    };
    let holders = placement.holders();
    let nodes = holders.iter().map(|copy| copy.node.clone()).collect();
    // A volume that has never had a writer is empty.
    (placement.epoch > 0).then_some(nodes)
}

/// Reads the next part's description, and positions the reader at its bytes. The caller must then
/// call [`outcome`].
pub(super) fn next(sections: &mut BackupSections) -> io::Result<Option<Part>> {
    let Some(text) = short_section(sections)? else {
        return Ok(None);
    };
    let part = wire::decode(&text).map_err(io::Error::other)?;
    sections.next_section().map(|_| Some(part))
}

/// Skips the rest of a part's bytes, and returns whether they were complete.
pub(super) fn outcome(sections: &mut BackupSections) -> io::Result<Result<(), PartError>> {
    let reason = short_section(sections)?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(if reason.is_empty() {
        Ok(())
    } else {
        Err(PartError::Recorded(
            String::from_utf8_lossy(&reason).into_owned(),
        ))
    })
}

fn short_section(sections: &mut BackupSections) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    let exists = sections.next_section()?;
    sections.take(TEXT_BYTES_MAX).read_to_end(&mut text)?;
    Ok(exists.then_some(text))
}
