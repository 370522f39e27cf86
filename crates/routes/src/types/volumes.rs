//! The live state of replicated volumes, and what is left of deleted claims.

use coracle_api::storage::kept::KeptFiles;
use serde::{Deserialize, Serialize};

/// The replicated volumes of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeList {
    /// The volumes, in the order of their names.
    pub volumes: Vec<VolumeRecord>,
}

/// A replicated volume and its copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRecord {
    /// The name of the PersistentVolume.
    pub name: String,
    /// `NAMESPACE/NAME` of its claim; empty if it has none.
    pub claim: String,
    /// The node that is assigned to write; `None` if nothing uses the volume.
    pub writer: Option<String>,
    /// The claim's size in bytes.
    pub capacity: u64,
    /// The bytes that count toward that size; `None` if no copy responds.
    pub used: Option<u64>,
    /// The copies that the control plane has placed.
    pub copies: Vec<CopyRecord>,
    /// Why the volume cannot commit, as a clause in lowercase; `None` if it can.
    pub outage: Option<String>,
}

/// One copy of a replicated volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CopyRecord {
    /// The copy's ID in the volume's Raft group.
    pub id: u64,
    /// The node that stores it.
    pub node: String,
    /// What the copy is doing.
    pub state: CopyState,
    /// How many committed log entries the copy has yet to apply, compared with the most advanced
    /// copy that responds; `None` if it is not running.
    pub lag: Option<u64>,
}

/// What a copy of a replicated volume is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// It votes, and leads the volume's Raft group.
    Leader,
    /// It votes, and counts toward the majority.
    Follower,
    /// It is being built, and does not count toward the majority yet.
    Learner,
    /// It follows without a vote, because the volume has fewer than three current copies.
    Standby,
    /// It runs, but its disk is full or hangs, or it cannot apply an entry.
    Stalled,
    /// Its node was shut down, or responds but does not run it: it is starting, or its disk fails.
    Stopped,
    /// Its files are gone or damaged.
    Lost,
    /// Its node does not respond.
    #[default]
    Unreachable,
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

/// The files that a node keeps of deleted and replaced claims.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeptList {
    /// The files that can be restored, in no particular order.
    pub kept: Vec<KeptFiles>,
    /// The directories that no volume has any more. They have no `spec`, and do not expire.
    #[serde(default)]
    pub orphaned: Vec<KeptFiles>,
}
