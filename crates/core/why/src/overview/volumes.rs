//! The live state of replicated volumes, which the driver gets from their nodes.

use serde::{Deserialize, Serialize};

/// A replicated volume and its copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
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
#[non_exhaustive]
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
#[non_exhaustive]
pub enum CopyState {
    /// The copy votes, and leads the volume's Raft group.
    Leader,
    /// The copy votes, and counts toward the majority.
    Follower,
    /// The copy is being built, and does not count toward the majority yet.
    Learner,
    /// The copy follows without a vote, because the volume has fewer than three current copies.
    Standby,
    /// The copy runs, but its disk is full or hangs, or it cannot apply an entry.
    Stalled,
    /// The copy is not running. Either its node was shut down, or the node responds but is still
    /// starting or has a failing disk.
    Stopped,
    /// The copy's files are gone or damaged.
    Lost,
    /// The copy's node does not respond.
    #[default]
    Unreachable,
}

impl VolumeRecord {
    /// Returns whether the volume's claim is in `namespace`. An empty string stands for all
    /// namespaces.
    pub(super) fn is_in(&self, namespace: &str) -> bool {
        let own = self.claim.split_once('/').map(|(own, _)| own);
        namespace.is_empty() || own == Some(namespace)
    }

    /// Says what is wrong, if the volume cannot commit or a copy does not work.
    pub(super) fn problem(&self) -> Option<String> {
        let subject = match self.claim.as_str() {
            "" => format!("volume {}", self.name),
            claim => format!("claim {claim}"),
        };
        if let Some(outage) = &self.outage {
            return Some(format!("The {subject} cannot commit: {outage}."));
        }
        self.copies.iter().find_map(|copy| {
            let state = match copy.state {
                CopyState::Leader
                | CopyState::Follower
                | CopyState::Learner
                | CopyState::Standby => return None,
                CopyState::Stalled => "stalled",
                CopyState::Stopped => "stopped",
                CopyState::Lost => "lost or damaged",
                CopyState::Unreachable => "unreachable",
            };
            let node = &copy.node;
            Some(format!("The copy of the {subject} on {node} is {state}."))
        })
    }
}
