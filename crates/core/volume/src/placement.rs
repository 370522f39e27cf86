//! Where a volume's copies are, and which of them writes.
//!
//! The controller owns the [`Placement`], and each node owns a [`Report`]. The controller stores the
//! result of [`Placement::reconcile`] on the condition that the placement has not changed, so
//! placements form one sequence. Nodes may see that sequence late, and the controller may see
//! reports late. Every step that could lose data therefore rests on a fact that stays true once it
//! is true.

mod demotion;
mod rules;

use std::collections::BTreeMap;
use std::fmt;

use coracle_base::{OrderBy as _, Timestamp, majority};
use serde::{Deserialize, Serialize};

pub use self::demotion::Demotion;

/// The number of copies that a volume has if there are enough nodes.
pub const COPIES: usize = 3;

/// A copy's ID in its volume's Raft group. It is never zero and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CopyId(pub u64);

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number that a node draws whenever it creates a copy's files.
///
/// A copy runs only on the files whose number the placement records. A node that has lost them
/// therefore cannot vote or found the group again under the same [`CopyId`], however old its view
/// of the placement is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoreId(pub u64);

/// Identifies the files of one copy. It must be stored so that it is lost whenever they are, for
/// example as the name of their directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Identity {
    pub copy: CopyId,
    pub store: StoreId,
}

/// What the controller wants. The default value is a new volume without copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// Increases with every change of the copies or their votes. A new copy takes its ID from it.
    pub generation: u64,
    /// Increases when the volume is revived. Copies of different incarnations ignore each other.
    pub incarnation: u64,
    /// The copy that starts this incarnation as its only voter.
    pub founder: Option<CopyId>,
    /// The copies, by ascending ID. A node has two only while its lost one is leaving.
    pub copies: Vec<PlacedCopy>,
    /// The epoch of the latest writer, or zero if there has never been one.
    pub epoch: u64,
    /// The copy that writes in `epoch`.
    pub writer: Option<CopyId>,
    /// The one copy that always votes if there are fewer than [`COPIES`] nodes, or `None` if all
    /// copies vote.
    ///
    /// A majority of two voters needs both, so two voters would be unavailable more often than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary: Option<CopyId>,
    /// The latest roster that any node has reported. It is stored here so that it survives the loss
    /// of that node's files.
    #[serde(default)]
    pub roster: Roster,
}

/// One copy in a placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlacedCopy {
    pub id: CopyId,
    pub node: String,
    /// The incarnation in which the copy was planned.
    pub incarnation: u64,
    /// The copy's files, once its node has created them. It is set only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreId>,
    /// The generation in which the copy was told to leave the group, if it was. Its files stay
    /// until it has left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving: Option<u64>,
}

/// What a node says about its copy. Ordinary writes do not change it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub identity: Identity,
    pub state: CopyState,
    /// The latest roster that the copy has applied.
    #[serde(default)]
    pub roster: Roster,
    /// The epoch of the latest session that the copy has applied.
    #[serde(default)]
    pub epoch: u64,
    /// The copies whose nodes have been unreachable for several seconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<CopyId>,
    /// Whether the copy has a damaged block that no other copy has supplied so far.
    #[serde(default)]
    pub damaged: bool,
    /// Whether the copy has known no leader for several seconds.
    #[serde(default)]
    pub leaderless: bool,
    /// Whether the copy is the writer, and has been unable to commit for as long as a call may block.
    #[serde(default)]
    pub blocked: bool,
    /// Whether the copy is stalled because its disk is full.
    #[serde(default)]
    pub full: bool,
    /// Whether the copy is stalled because its namespace has used up the node's file descriptors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_descriptors: bool,
    /// Whether the copy's node has begun to shut down. See [`Pause`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stops_soon: bool,
}

impl Report {
    /// The report of a copy that is not running.
    pub fn new(identity: Identity, state: CopyState) -> Self {
        Self {
            identity,
            state,
            roster: Roster::default(),
            epoch: 0,
            unreachable: Vec::new(),
            damaged: false,
            leaderless: false,
            blocked: false,
            full: false,
            lacks_descriptors: false,
            stops_soon: false,
        }
    }
}

/// The condition of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The files exist, and the copy waits for the placement to name them.
    Created,
    /// The copy has not got its place in the group yet, or is receiving a snapshot.
    CatchingUp,
    /// The copy follows the log. It votes, unless the volume has a [`Placement::primary`].
    Current,
    /// The copy's disk is full, fails or hangs. Its files may be intact.
    Stalled,
    /// The copy's node is shutting down on purpose, so nobody needs to wait for a timeout.
    Stopping,
    /// The copy's files are gone or were put back to an earlier state, or its log or its checkpoint
    /// is damaged.
    Lost,
}

/// The members of the group, as its leader recorded them in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Roster {
    /// The incarnation of the group, or zero if nothing has been recorded.
    pub incarnation: u64,
    /// Counts the rosters of the volume.
    pub version: u64,
    /// The generation of the placement that the leader was following. From this roster on, no
    /// leader acts on an older one.
    pub generation: u64,
    pub voters: Vec<CopyId>,
    pub learners: Vec<CopyId>,
}

/// What the controller knows about a volume apart from its placement.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The cluster's full members, by name. A node that is missing has been removed for good, so an
    /// absent or cordoned node must be listed.
    pub nodes: BTreeMap<String, NodeState>,
    /// The latest report of each node, by its name.
    pub reports: BTreeMap<String, Report>,
    pub demand: Demand,
}

/// What the rules need to know about a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    pub ready: bool,
    /// Whether the node has missed a few heartbeats. That may well be a false alarm.
    pub suspect: bool,
    /// Whether the node takes new copies. It keeps its existing ones either way.
    pub eligible: bool,
    /// Whether the node is about to be removed, so that its copies must move while it still runs.
    pub leaving: bool,
    /// The number of copies of all volumes on the node. New copies go where it is lowest.
    pub copies: usize,
    /// When the Node was created.
    pub joined: Option<Timestamp>,
}

/// Where a writer is needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Demand {
    /// No pod uses the volume. The last writer stays, so that it can finish its writes, unless
    /// another copy is the primary.
    #[default]
    Nowhere,
    /// Pods on this node use the volume. If the node has no copy, one moves there first.
    Node(String),
    /// The volume needs a writer on any node, as a database does.
    Anywhere,
}

/// Whether a volume can be written, and what it survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Availability {
    /// The number of voting copies. It is zero until the group has started.
    pub voters: usize,
    /// How many of those are reachable and have a working disk.
    pub healthy: usize,
    /// Whether any healthy voter knows a leader.
    ///
    /// The counts alone can mislead, because the roster lags behind a change of the group. If a
    /// node is lost at that moment, a majority of the roster may be healthy and still unable to
    /// elect a leader.
    pub has_leader: bool,
}

impl Availability {
    /// Whether a majority of the copies is healthy, and has a leader.
    pub fn is_available(self) -> bool {
        self.has_leader && self.healthy >= majority(self.voters)
    }

    /// Whether the volume stays available if one more node fails.
    pub fn survives_a_loss(self) -> bool {
        self.has_leader && self.healthy > majority(self.voters)
    }
}

/// Why a volume cannot commit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Outage {
    #[error("only {healthy} of {voters} voting copies are available")]
    NoMajority { healthy: usize, voters: usize },
    #[error("its copies cannot elect a leader")]
    NoLeader,
    #[error("its writer on {node} makes no progress")]
    Blocked { node: String },
}

/// A time in which a volume lacks its majority because a node was shut down on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// The node that is shutting down still votes, and waits for the volume's pods to save their
    /// data and exit.
    Imminent,
    /// The majority is gone, so no new pod starts. A pod that still runs is not stopped, because it
    /// could not save what it has in memory.
    InEffect,
}

/// What a node must do about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Run no copy, and withdraw the report.
    Nothing,
    /// Durably create empty files for this copy under a new [`StoreId`], then ask again.
    Create(CopyId),
    /// Run no copy, and publish [`Report::new`] with these values.
    Report(Identity, CopyState),
    /// Run the copy on these files. If they cannot be opened, report [`CopyState::Lost`] for damage
    /// and [`CopyState::Stalled`] for any other error, and keep them.
    Run(Identity),
}

/// Why a volume cannot be revived from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReviveError {
    #[error("a majority of the volume's copies is available, so it does not need to be revived")]
    Available,
    #[error("the node has no copy of the volume")]
    NoCopy,
    #[error("the node is not ready")]
    NotReady,
    #[error("the node's copy is lost, or has never received the volume's data")]
    NoData,
}

impl Placement {
    pub fn copy(&self, id: CopyId) -> Option<&PlacedCopy> {
        self.copies.iter().find(|copy| copy.id == id)
    }

    /// The copy that a node runs, which is its newest.
    pub fn copy_on(&self, node: &str) -> Option<&PlacedCopy> {
        self.copies.iter().rfind(|copy| copy.node == node)
    }

    /// The node that writes in [`Self::epoch`].
    pub fn writer_node(&self) -> Option<&str> {
        Some(&self.copy(self.writer?)?.node)
    }

    /// The copies that are not leaving.
    pub fn staying(&self) -> impl Iterator<Item = &PlacedCopy> {
        self.copies.iter().filter(|copy| copy.leaving.is_none())
    }

    /// The copies that can be asked for the volume's files, with the writer first.
    ///
    /// These include a leaving copy that still writes or votes. Until its replacement has caught up,
    /// it may be the only one with the files.
    pub fn holders(&self) -> Vec<&PlacedCopy> {
        let is_writer = |copy: &PlacedCopy| self.writer == Some(copy.id);
        // A revival has given up the voters of an earlier incarnation.
        let votes = |copy: &PlacedCopy| {
            self.roster.incarnation == self.incarnation && self.roster.voters.contains(&copy.id)
        };
        let mut holders: Vec<&PlacedCopy> = self.copies.iter().collect();
        holders.retain(|copy| self.copy_on(&copy.node) == Some(*copy));
        holders.retain(|copy| copy.leaving.is_none() || is_writer(copy) || votes(copy));
        holders.order_by_key(|copy| (!is_writer(copy), copy.leaving.is_some()));
        holders
    }

    /// Whether a staying copy is meant to vote. The writer always is, because it has to lead.
    pub fn should_vote(&self, id: CopyId) -> bool {
        self.primary.is_none_or(|primary| primary == id) || self.writer == Some(id)
    }

    /// Returns the writer if it is not the primary. Such a copy votes only for as long as it
    /// writes.
    fn secondary_writer(&self) -> Option<CopyId> {
        let primary = self.primary?;
        self.writer.filter(|writer| *writer != primary)
    }

    /// Returns what a node must do, given all the files that it has of this volume.
    pub fn duty(&self, node: &str, stores: &[Identity]) -> Duty {
        // A copy's ID is the generation that added it. Files with a higher ID therefore prove that
        // this placement is outdated.
        if stores.iter().any(|files| files.copy.0 > self.generation) {
            return Duty::Nothing;
        }
        let Some(copy) = self.copy_on(node) else {
            return Duty::Nothing;
        };
        let Some(store) = copy.store else {
            return match stores.iter().find(|files| files.copy == copy.id) {
                Some(files) => Duty::Report(*files, CopyState::Created),
                None => Duty::Create(copy.id),
            };
        };
        let identity = Identity {
            copy: copy.id,
            store,
        };
        if stores.contains(&identity) {
            Duty::Run(identity)
        } else {
            Duty::Report(identity, CopyState::Lost)
        }
    }

    /// Whether a node may delete these files, because no later placement can name them.
    pub fn is_obsolete(&self, files: Identity) -> bool {
        match self.copy(files.copy) {
            Some(copy) => copy.store.is_some_and(|store| store != files.store),
            None => files.copy.0 <= self.generation,
        }
    }
}

#[cfg(test)]
mod tests;
