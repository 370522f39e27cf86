//! The live state of replicated volumes, and what is left of deleted claims.

use coracle_api::storage::kept::KeptFiles;
pub use coracle_engine::member_controller::{HeldFiles, KeptInventory, KeptVersion};
pub use coracle_why::{CopyRecord, CopyState, VolumeRecord};
use serde::{Deserialize, Serialize};

/// The replicated volumes of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeList {
    /// The volumes, in the order of their names.
    pub volumes: Vec<VolumeRecord>,
}

/// Names a claim.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimParameters {
    /// The claim's namespace. It is required.
    pub namespace: String,
    /// The claim's name. It is required.
    pub name: String,
}

/// Names the node that keeps files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptListParameters {
    /// The node's name. It is required.
    pub node: String,
}

/// Names kept files on a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptParameters {
    /// The node's name. It is required.
    pub node: String,
    /// The ID of the files. It is required.
    pub id: String,
}

/// What can be written to a node before it would purge the only copy of some kept files.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RoomForWork {
    /// The number of bytes. It is absent if the node has no such files.
    pub bytes: Option<u64>,
}

/// The files that a node keeps of deleted and replaced claims.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeptList {
    /// The files that can be restored, in no particular order.
    pub kept: Vec<KeptFiles>,
    /// The directories that no volume has any more. They have no `spec`, and do not expire.
    #[serde(default)]
    pub orphaned: Vec<KeptFiles>,
}
