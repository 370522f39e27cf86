//! The restore of one namespace, or of one claim, into a running cluster.
//!
//! A client describes the backup as [`items`], uploads files and asks ([`requests`]). All else
//! follows from the stored [`record`], in [`crate::member_controller::Restores`]. Nothing is written
//! before the [`Plan`] is complete.

pub mod hold;
pub mod items;
pub mod objects;
pub(crate) mod planner;
pub mod record;
pub mod requests;
#[cfg(test)]
mod tests;
pub mod undos;

use std::collections::BTreeSet;

use coracle_api::storage::FEATURE_REPLICATED_VOLUMES;
use coracle_api::typed::{Node, PersistentVolume};
use coracle_api::workload::pod::is_declared;
use coracle_api::{Resource, Uid};
use coracle_runtime::canonical_image_name;
use coracle_volume::ReplicatedVolume;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What the restore of a namespace does with something that exists, and may differ from the backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Existing {
    /// The restore fails before it has written anything, and names what differs.
    #[default]
    Refuse,
    /// The existing data stays as it is, and only what is missing is restored.
    ///
    /// The restore still fails, before it has written anything, if an earlier one has left claims or
    /// workloads half replaced.
    Keep,
    /// The backup's version replaces it. A claim and a bucket go back whole, so their newer files
    /// and keys disappear.
    Replace,
}

#[derive(Clone, Debug)]
pub(crate) struct SavedObject {
    pub(crate) resource: Resource,
    pub(crate) value: Value,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedImage {
    pub name: String,
    pub digest: String,
    /// The digest of the cluster's image of this name.
    pub present: Option<String>,
    pub contents: Contents,
}

impl SavedImage {
    /// Whether a name, in any spelling, is this image's.
    pub fn has_name(&self, name: &str) -> bool {
        canonical_image_name(name).ok() == canonical_image_name(&self.name).ok()
    }
}

/// Where the bytes of an image or a volume are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Contents {
    /// In the part of the backup with this number.
    Part(usize),
    /// The backup lacks them for this reason.
    Missing(String),
}

/// What a restore will do, and what it has to tell the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Plan {
    /// The names of the items whose objects are written.
    pub objects: BTreeSet<String>,
    /// The claims that get files.
    pub claims: Vec<Filling>,
    pub images: Vec<SavedImage>,
    pub(crate) writes_keys: bool,
    pub(crate) needs_undo: bool,
    /// The workloads to stop before anything is replaced.
    pub(crate) stops: BTreeSet<Uid>,
    /// These, and the workloads that they control.
    pub(crate) controllers: BTreeSet<Uid>,
    /// The pods that no stopped workload ends, and that have mounted a claim which gets other files.
    pub(crate) pods: BTreeSet<Uid>,
    /// The sum of the grace periods of all pods that must end.
    pub(crate) grace_seconds: u64,
    /// Whether an earlier restore has left the namespace half replaced.
    pub is_repeated: bool,
    /// Descriptions of what already exists and may differ from the backup. The plan replaces these
    /// only with [`Existing::Replace`].
    pub conflicts: BTreeSet<String>,
    /// The objects and buckets that the backup does not have, and that stay.
    pub newer: Vec<String>,
    /// What is needed, but not in the backup.
    pub missing: BTreeSet<String>,
    pub warnings: Vec<String>,
    /// The pods that are not started again.
    pub finished: Vec<String>,
    /// The workloads that served when the backup was saved, and that the restore writes or stops.
    /// Each has only its `apiVersion`, `kind` and name.
    pub serving: Vec<Value>,
}

/// A claim that gets a new volume with the backup's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Filling {
    pub claim: String,
    /// The node that fills the volume.
    pub node: String,
    /// The number of the backup's part with the files.
    pub part: usize,
    /// The ID of the upload or the kept files on that node.
    pub source: String,
    /// Whether the claim has files today.
    pub(crate) replaces_files: bool,
}

/// Returns the ID under which a restore's client uploads a part of the backup.
pub fn upload_id(restore: &str, part: usize) -> String {
    format!("{restore}x{part}")
}

/// Whether files of this size can be restored into a volume. Only a replicated one has a limit.
pub fn fits(volume: PersistentVolume<'_>, bytes: u64) -> bool {
    volume.replicated_handle().is_none() || bytes <= volume.capacity().units().unsigned_abs()
}

/// Returns the node of a local volume, or a node with a copy of a replicated one.
pub fn current_node(volume: &Value) -> Option<String> {
    let volume = PersistentVolume(volume);
    let Some(ReplicatedVolume { placement, .. }) = ReplicatedVolume::of(volume) else {
        return volume.local_node().map(str::to_owned);
    };
    placement.holders().first().map(|copy| copy.node.clone())
}

/// Whether a node stores files. A fake one does not.
pub fn is_real(node: Node<'_>) -> bool {
    node.runtime_handlers().is_some()
}

/// Says why a node cannot fill a volume of this kind. The node is the sentence's subject.
pub fn why_unfit(node: Node<'_>, volume: PersistentVolume<'_>) -> Option<&'static str> {
    let can_hold = volume.replicated_handle().is_none()
        || is_declared(node.json(), FEATURE_REPLICATED_VOLUMES);
    if !node.is_ready() {
        Some("is not ready")
    } else if !is_real(node) {
        Some("is a fake node, or its Coracle is too old")
    } else if node.spec().unschedulable() {
        Some("is cordoned, so the claim's pods could not start there")
    } else if !can_hold {
        Some("cannot hold a copy of a replicated volume; choose a full member with --to")
    } else {
        None
    }
}
