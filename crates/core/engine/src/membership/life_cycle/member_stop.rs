//! The steps that prepare one member, or one process, for its stop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::majority;
use coracle_node::ShutdownScope;
use coracle_raft::MemberId;
use coracle_store::View;

use crate::membership::handover::Handover;

/// How long a stopping leader waits for another member to take over. If none has, the others hold
/// an ordinary election.
pub const LEADERSHIP_WAIT: Duration = Duration::from_secs(1);
/// How long the holder of the shared address waits until the cluster has recorded its withdrawal.
/// If it has not, the lease expires.
pub const ADDRESS_WAIT: Duration = Duration::from_secs(4);
/// How long a member waits until a majority has the last changes of a volume. After that they are
/// reported as [`Unsaved::Changes`].
pub const FLUSH_WAIT: Duration = Duration::from_secs(5);
/// How long it waits for other nodes to take over from its copies. If they have not, they notice
/// the silence a few seconds later.
pub const COPIES_WAIT: Duration = Duration::from_secs(1);
/// How long it waits for primaries to take over its votes. Their volumes stop if they have not.
pub const DEMOTION_WAIT: Duration = Duration::from_secs(10);

/// What happens before a member's tasks end. It depends on what outlives the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preparation {
    /// Other members keep running, and take over this one's leadership, pods and volumes.
    HandOver,
    /// All members stop, so nothing moves. The pods of the whole process save to their claims.
    SaveClaims,
    /// A cluster in memory ends, and its claims with it. Only the pods with data elsewhere, such as
    /// a bind mount, get time to save.
    SaveDataOutsideCluster,
}

/// Something that a driver does for a stop. A step with nothing to do finishes at once, such as
/// [`Self::PassLeadership`] on a follower.
///
/// What the steps could not save is reported in the order of these variants, so the report does not
/// depend on which of them finished first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopStep {
    /// Warn the user if this stop [ends the majority](ends_majority).
    WarnIfMajorityEnds,
    /// Pass the leadership to another voter, within [`LEADERSHIP_WAIT`].
    PassLeadership,
    /// Give up the cluster's shared address, within [`ADDRESS_WAIT`].
    ReleaseAddress,
    /// Terminate the node's pods with data, and wait for them to exit.
    StopPodsWithData,
    /// Flush the volumes that the node writes, within [`FLUSH_WAIT`], and give them up.
    StopWriting,
    /// Announce the stop to the node's copies, and wait for the pods on other nodes that
    /// [need their votes](crate::membership::dependents) to save.
    AwaitDependents,
    /// Announce the stop in the Node, and wait while the leader
    /// [moves its pods](crate::membership::handover).
    MovePods,
    /// Terminate the pods that are still on the node.
    StopRemainingPods,
    /// Tell the cluster to go on without the node's copies, and wait for [`COPIES_WAIT`] and then
    /// [`DEMOTION_WAIT`] at most.
    HandOverCopies,
    /// Like [`Self::PassLeadership`]. Another stopping member may have passed the leadership back.
    PassLeadershipAgain,
    /// Terminate these pods on all nodes of the process, and wait for them to exit.
    StopPodsOfProcess(ShutdownScope),
    /// Flush all volumes of the process, within [`FLUSH_WAIT`].
    FlushVolumes,
}

/// Data that a stop could not save. A claim is named as `NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsaved {
    #[error(
        "the last changes to the claim {claim} have not reached a majority of its copies, and may be lost"
    )]
    Changes { claim: String },
    #[error(
        "the claim {claim} has lost its majority before its pods on {writer} had saved; start this machine again before you stop that one"
    )]
    OtherPods { claim: String, writer: String },
    #[error(
        "the pod {}/{} has not exited within its grace period and was killed, so it may not have saved its data",
        pod.namespace,
        pod.name
    )]
    Killed { pod: ObjectKey },
    #[error("the node {node} does not respond, so its pods may not have saved their data")]
    OwnPods { node: String },
}

/// Orders the steps of a [`Preparation`].
///
/// The driver begins every step that it gets, runs them at the same time, and reports each one to
/// [`Self::finish`]. The member is prepared when no step is left. A handover goes like this:
///
/// ```text
/// WarnIfMajorityEnds
/// PassLeadership
/// ReleaseAddress
/// MovePods    StopPodsWithData    AwaitDependents
///             StopWriting
/// StopRemainingPods
/// HandOverCopies
/// PassLeadershipAgain
/// ```
#[derive(Debug)]
pub struct MemberStop {
    /// The name of the member's node.
    node: String,
    running: BTreeSet<StopStep>,
    /// Whether the pods with data keep running until the others have moved.
    moves_first: bool,
    unsaved: BTreeMap<StopStep, Vec<Unsaved>>,
}

impl MemberStop {
    /// Returns the machine and its first step.
    pub fn start(preparation: Preparation, node: &str) -> (Self, StopStep) {
        let first = match preparation {
            Preparation::HandOver => StopStep::WarnIfMajorityEnds,
            Preparation::SaveClaims => StopStep::StopPodsOfProcess(ShutdownScope::Data),
            Preparation::SaveDataOutsideCluster => {
                StopStep::StopPodsOfProcess(ShutdownScope::DataOutsideCluster)
            }
        };
        let stop = Self {
            node: node.to_owned(),
            running: BTreeSet::from([first]),
            moves_first: false,
            unsaved: BTreeMap::new(),
        };
        (stop, first)
    }

    /// Records that a step has finished or has run out of time, and returns the steps that begin
    /// now. `view` is the member's newest view.
    pub fn finish(&mut self, step: StopStep, unsaved: Vec<Unsaved>, view: &View) -> Vec<StopStep> {
        let was_running = self.running.remove(&step);
        assert!(was_running, "{step:?} has finished without having begun");
        // The last pods report again those with data that were killed, and add none.
        if step != StopStep::StopRemainingPods {
            self.unsaved.insert(step, unsaved);
        }
        if step == StopStep::ReleaseAddress {
            self.moves_first = Handover::must_move_first(&self.node, view);
        }
        let next = self.steps_after(step);
        self.running.extend(&next);
        next
    }

    /// Returns what the steps could not save.
    pub fn into_unsaved(self) -> Vec<Unsaved> {
        self.unsaved.into_values().flatten().collect()
    }

    fn steps_after(&self, step: StopStep) -> Vec<StopStep> {
        use StopStep::{
            AwaitDependents, FlushVolumes, HandOverCopies, MovePods, PassLeadership,
            PassLeadershipAgain, ReleaseAddress, StopPodsOfProcess, StopPodsWithData,
            StopRemainingPods, StopWriting, WarnIfMajorityEnds,
        };
        match step {
            // The leadership goes first, so that one leader sees the handover through.
            WarnIfMajorityEnds => vec![PassLeadership],
            // The clients of the shared address must finish before pods with data stop.
            PassLeadership => vec![ReleaseAddress],
            ReleaseAddress if self.moves_first => vec![MovePods],
            MovePods if self.moves_first => vec![StopPodsWithData, AwaitDependents],
            // Saving begins at once, because the machine may be about to switch off.
            ReleaseAddress => vec![MovePods, StopPodsWithData, AwaitDependents],
            // This must not wait for the dependents, or two members that stop at once would wait
            // for each other.
            StopPodsWithData => vec![StopWriting],
            MovePods | StopWriting | AwaitDependents if self.running.is_empty() => {
                vec![StopRemainingPods]
            }
            StopRemainingPods => vec![HandOverCopies],
            HandOverCopies => vec![PassLeadershipAgain],
            // Many programs write their data only when they exit.
            StopPodsOfProcess(ShutdownScope::Data) => vec![FlushVolumes],
            MovePods | StopWriting | AwaitDependents | PassLeadershipAgain
            | StopPodsOfProcess(_) | FlushVolumes => Vec::new(),
        }
    }
}

/// Returns whether the members that respond, `others`, have a majority now, and would keep running
/// without one if the member `own` stopped.
pub fn ends_majority(own: MemberId, voters: &[MemberId], others: &[MemberId]) -> bool {
    let votes_left = others.iter().filter(|id| voters.contains(id)).count();
    voters.contains(&own) && !others.is_empty() && votes_left + 1 == majority(voters.len())
}
