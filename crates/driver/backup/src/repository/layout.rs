//! How a snapshot represents a backup. Later releases must go on reading this.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_node_driver::volumes::archive::attributes::ExtendedAttributes;
use coracle_node_driver::volumes::archive::listing::{Kind, Listed};
use coracle_node_driver::volumes::archive::{EntryType, Facts, Inode};
use rustic_core::jiff;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};
use serde::{Deserialize, Serialize};

use crate::gather::{Image, Volume};
use crate::parts::Part;

/// It follows the format of a backup file, so that no number has two meanings.
pub(super) const FORMAT: u8 = 4;

/// The tag of every snapshot that Coracle saves.
pub(super) const OURS: &str = "coracle";
pub(super) const COMPLETE: &str = "complete";
pub(super) const INCOMPLETE: &str = "incomplete";
/// The tag with which the owner exempts a snapshot from the schedule.
pub(super) const KEEP: &str = "keep";
/// These begin tags with a value. restic keeps tags when it copies or rewrites a snapshot, and drops
/// the fields that only rustic has. Snapshots from before the feature level 6 have neither.
const CLUSTER: &str = "cluster=";
const NUMBER: &str = "number=";

// A snapshot is written in the order of its paths, and the summary must come last.
const CLAIMS: &str = "claims";
const FORMER_CLAIMS: &str = "former-claims";
const IMAGES: &str = "images";
pub(super) const STATE: &str = "state";
pub(super) const SUMMARY: &str = "summary.json";

/// restic stores Go's `fs.FileMode`. These are the bits that differ from Unix's, with Go's second.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const GO_DIRECTORY: u32 = 1 << 31;
const GO_SYMLINK: u32 = 1 << 27;
/// The bit in the device of a file with holes, for which restic has no field.
const DEVICE_WITH_HOLES: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    pub(super) format: u8,
    pub(super) version: String,
    pub(super) cluster: String,
    pub(super) key_file: String,
    /// The contents of that file. With them, a passphrase also opens the repositories of former keys.
    #[serde(default)]
    pub(super) keys: String,
    pub(super) parts: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    pub(super) part: Part,
    pub(super) path: String,
    /// The user of the member that had a volume. Any other member may take over that user's files.
    pub(super) own_user: u32,
    /// Why the snapshot lacks the part, or has only some of its files.
    pub(super) missing: Option<String>,
}

/// Marks a snapshot as the backup with this number. A later backup has a higher one.
pub(super) fn add_tags(snapshot: &mut SnapshotFile, cluster: &str, number: u64) {
    snapshot.tags.add(OURS.to_owned());
    snapshot.tags.add(format!("{CLUSTER}{cluster}"));
    snapshot.tags.add(format!("{NUMBER}{number}"));
}

fn tag<'a>(snapshot: &'a SnapshotFile, start: &str) -> Option<&'a str> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(start))
}

pub(super) fn cluster_tag(snapshot: &SnapshotFile) -> Option<&str> {
    tag(snapshot, CLUSTER)
}

pub(super) fn number_of(snapshot: &SnapshotFile) -> Option<u64> {
    tag(snapshot, NUMBER)?.parse().ok()
}

/// Returns the device of a volume's files. restic takes files with the same device and inode for
/// hard links, and every replicated volume counts its inodes from the same start.
pub(super) fn device_of(volume: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, volume.as_bytes());
    let start = digest
        .as_ref()
        .first_chunk()
        .expect("a digest has 32 bytes");
    // Tools that read JSON keep 53 bits of a number.
    (u64::from_be_bytes(*start) >> 11) & !DEVICE_WITH_HOLES
}

pub(super) fn volume_path(volume: &Volume) -> String {
    if volume.is_bound {
        format!("{CLAIMS}/{}", volume.claim)
    } else {
        format!("{FORMER_CLAIMS}/{}", volume.name)
    }
}

/// The path changes with the image's contents, and with its name, which a container's archive has.
pub(super) fn image_path(image: &Image) -> String {
    let identity = format!("{}@{}", image.canonical_name, image.checksum);
    let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
    format!("{IMAGES}/{}", hex::encode(digest))
}

pub(super) fn to_restic(time: coracle_base::Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_nanosecond(time.as_nanos().into()).unwrap_or_default()
}

/// Returns the node for a file or a directory of Coracle's own.
pub(super) fn own_node(path: &Path, kind: NodeType, size: u64, time: jiff::Timestamp) -> Node {
    let mode = if kind == NodeType::Dir {
        GO_DIRECTORY | 0o700
    } else {
        0o600
    };
    let meta = Metadata {
        mode: Some(mode),
        mtime: Some(time),
        ctime: Some(time),
        size,
        ..Metadata::default()
    };
    Node::new_node(path.file_name().unwrap_or_default(), kind, meta)
}

pub(super) fn node_of(path: &Path, entry: &Listed, device: u64) -> Node {
    let special = SPECIAL_BITS
        .iter()
        .filter(|(unix, _)| entry.mode & unix != 0);
    let mode = special.fold(entry.mode & 0o777, |mode, (_, go)| mode | go);
    let mut meta = Metadata {
        mtime: Some(to_restic(entry.modified)),
        atime: Some(to_restic(entry.modified)),
        ctime: Some(to_restic(entry.changed)),
        uid: Some(entry.user),
        gid: Some(entry.group),
        inode: entry.number,
        device_id: device,
        links: 1,
        ..Metadata::default()
    };
    let (kind, kind_bit) = match &entry.kind {
        Kind::Directory => (NodeType::Dir, GO_DIRECTORY),
        Kind::Symlink(target) => (NodeType::from_link(&target.0), GO_SYMLINK),
        Kind::File {
            length,
            has_holes,
            has_other_names,
            ..
        } => {
            meta.size = *length;
            meta.links += u64::from(*has_other_names);
            meta.device_id |= if *has_holes { DEVICE_WITH_HOLES } else { 0 };
            (NodeType::File, 0)
        }
    };
    meta.mode = Some(mode | kind_bit);
    for (name, value) in &entry.attributes {
        // rustic does not export the type, so only serde can make one.
        let empty = serde_json::from_value(serde_json::json!({"name": name, "value": null}));
        let added = meta
            .extended_attributes
            .push_mut(empty.expect("these are its fields"));
        added.value = Some(value.clone());
    }
    Node::new_node(path.file_name().unwrap_or_default(), kind, meta)
}

pub(super) fn attributes_of(node: &Node) -> ExtendedAttributes {
    let attributes = node.meta.extended_attributes.iter();
    attributes
        .map(|it| (it.name.clone(), it.value.clone().unwrap_or_default()))
        .collect()
}

/// The reverse of [`node_of`].
pub(super) fn facts_of(node: &Node) -> Facts {
    let meta = &node.meta;
    let stored = meta.mode.unwrap_or_default();
    let special = SPECIAL_BITS.iter().filter(|(_, go)| stored & go != 0);
    let modified = SystemTime::from(meta.mtime.unwrap_or_default());
    Facts {
        kind: match node.node_type {
            NodeType::File => Some(EntryType::Regular),
            NodeType::Dir => Some(EntryType::Directory),
            NodeType::Symlink { .. } => Some(EntryType::Symlink),
            _ => None,
        },
        length: meta.size,
        modified,
        changed: modified,
        number: meta.inode,
        mode: special.fold(stored & 0o777, |mode, (unix, _)| mode | unix),
        user: meta.uid.unwrap_or_default(),
        group: meta.gid.unwrap_or_default(),
        inode: (meta.links > 1).then_some(Inode {
            device: 0,
            number: meta.inode,
        }),
        has_holes: meta.device_id & DEVICE_WITH_HOLES != 0,
    }
}

/// Returns the path in a snapshot of one that is relative to a volume.
pub(super) fn below(top: &Path, path: &Path) -> PathBuf {
    top.join(path).components().collect()
}
