//! The contents of a member's data directory besides the log: volume directories and the image
//! store.
//!
//! Contents are lists of records. Every record is a number that no other write has used.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_api::cluster::images::ImageVersion;
use coracle_base::Timestamp;
use sha2::{Digest as _, Sha256};

/// The directory below a data directory that holds the volumes.
pub(crate) const VOLUMES: &str = "volumes";

/// The data directories of all members, by the names of their nodes.
pub(crate) type DataDirectories = BTreeMap<String, DataDirectory>;

/// The files of one member.
#[derive(Debug, Default)]
pub(crate) struct DataDirectory {
    /// The volume directories by absolute path.
    pub(crate) volumes: BTreeMap<PathBuf, Directory>,
    /// The staged files by volume name.
    pub(crate) staging: BTreeMap<String, Vec<u64>>,
    /// The images by canonical name.
    pub(crate) images: BTreeMap<String, StoredImage>,
    /// The checksums of the fetched images that may not be listed yet, by canonical name.
    pub(crate) fetch_notes: BTreeMap<String, String>,
    /// The disk was destroyed once, so the invariants expect nothing of it.
    pub(crate) is_lost: bool,
}

/// The directory of a volume.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    /// A container keeps the directory that it opened, even if another one takes its path.
    pub(crate) inode: u64,
    pub(crate) records: Vec<u64>,
    /// How many of the records survive a loss of power.
    pub(crate) synced: usize,
}

/// An image in a node's store.
#[derive(Clone, Debug)]
pub(crate) struct StoredImage {
    pub(crate) version: ImageVersion,
    pub(crate) contents: Vec<u64>,
    /// Whether it survives a loss of power.
    pub(crate) is_synced: bool,
}

impl DataDirectory {
    /// The absolute path of a node's data directory.
    pub(crate) fn root(node: &str) -> PathBuf {
        Path::new("/data").join(node)
    }

    /// The path at which a node creates the directory of a volume.
    pub(crate) fn volume_path(node: &str, volume: &str) -> PathBuf {
        Self::root(node).join(VOLUMES).join(volume)
    }

    /// Discards everything that was not synced, and returns the lost volume records. Staged files
    /// are discarded too, because a starting member removes them.
    pub(crate) fn lose_power(&mut self) -> Vec<u64> {
        self.staging.clear();
        self.images.retain(|_, image| image.is_synced);
        self.volumes
            .values_mut()
            .flat_map(|directory| directory.records.split_off(directory.synced))
            .collect()
    }
}

impl StoredImage {
    /// A WebAssembly image as a store keeps it. As in production, a fetched copy has the time of
    /// its fetch.
    pub(crate) fn new(name: &str, contents: Vec<u64>, created: Timestamp) -> Self {
        let checksum = checksum(&contents);
        let version = ImageVersion {
            name: name.to_owned(),
            digest: checksum.clone(),
            checksum,
            size: size_of_val(contents.as_slice()) as u64,
            created,
            architecture: None,
        };
        Self {
            version,
            contents,
            is_synced: true,
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        checksum(&self.contents) != self.version.checksum
    }
}

/// The checksum of an image's contents.
pub(crate) fn checksum(contents: &[u64]) -> String {
    let bytes: Vec<u8> = contents.iter().flat_map(|r| r.to_be_bytes()).collect();
    let digest = Sha256::digest(bytes);
    let (prefix, _) = digest.split_first_chunk().expect("a digest has 32 bytes");
    format!("sha256:{:016x}", u64::from_be_bytes(*prefix))
}
