//! The restores of namespaces and claims, which a member completes.

use coracle_engine::recovery::namespace::Plan;
use coracle_engine::recovery::namespace::record::Restore;
use serde::{Deserialize, Serialize};

use crate::parameters::number;

/// Names a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreStateParameters {
    /// The namespace.
    pub namespace: String,
    /// The ID of the restore. Without one, it is the namespace's latest.
    pub id: String,
    /// The `progress` that the client knows. The response waits a few seconds for another one, or
    /// until it is the client's turn.
    pub seen: Option<String>,
}

/// How far a restore has got.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreState {
    pub restore: Restore,
    pub plan: Plan,
    /// What the restore is waiting for, or nothing.
    pub progress: String,
}

/// Names a piece of an image that a restore needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoredImageParameters {
    /// The namespace.
    pub namespace: String,
    /// The ID of the restore. It is required.
    pub id: String,
    /// The number of the image's part in the backup. It is required.
    #[serde(deserialize_with = "number")]
    pub part: Option<u64>,
    /// The number of bytes before this piece. It is required.
    #[serde(deserialize_with = "number")]
    pub offset: Option<u64>,
}

/// Names the backup of what a restore has replaced.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UndoParameters {
    /// The namespace.
    pub namespace: String,
    /// The `undo` of the restore's report.
    pub name: String,
}
