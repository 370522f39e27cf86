//! Decides what a member that shuts down must wait for, so that pods on other nodes can save.
//!
//! 1. The member's copies report that they stop soon, and keep voting.
//! 2. If that leaves a volume no majority, the agent on its writer's node stops the pods.
//! 3. The member stays until they have exited, and the writer has committed their changes.
//!
//! The reports pass through the cluster's log. Of two members that stop at once, the later one
//! therefore sees both reports when it sees its own.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::{claim_attribute, claim_of, claims_of};
use coracle_api::typed::Pod;
use coracle_api::workload::shutdown::grace_with_data;
use coracle_api::{Object, ObjectKey};
use coracle_runtime::Exit;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::{CopyState, Pause};

/// How long a member waits for its own report, if the volume seems not to need it.
const REPORT_WAIT: Duration = Duration::from_secs(5);
/// How long it waits for a volume's pods on another node, unless their grace period needs more.
pub const SAVE_WAIT: Duration = Duration::from_secs(40);
/// How long it waits beyond that grace period, for the pods' last changes to commit.
const COMMIT_WAIT: Duration = Duration::from_secs(10);

/// A volume whose pods on another node may need the stopping member's vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependent {
    /// The name of the PersistentVolume.
    pub volume: String,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// The node of the pods.
    pub writer: String,
    pub awaited: Awaited,
    /// The pods that are saving, with [`Awaited::Pods`].
    pub saving: Vec<ObjectKey>,
    /// How long after its announcement the member gives up on this volume.
    pub wait_max: Duration,
}

/// What a [`Dependent`] makes the member wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The member's own report.
    Report,
    /// The exit of the pods.
    Pods,
    /// The commit of their last changes. The driver asks the writer whether any are pending.
    Commit,
}

/// A node that has announced its stop to its copies.
#[derive(Debug)]
pub struct StoppingNode<'a> {
    pub name: &'a str,
    /// The nodes to which its copies have no link.
    pub unreachable: BTreeSet<String>,
    /// The time since the announcement.
    pub waited: Duration,
}

impl StoppingNode<'_> {
    /// Returns the volumes that keep the node from stopping, each for a limited time.
    pub fn dependents(&self, view: &View) -> Vec<Dependent> {
        let volumes = view.list(&PERSISTENT_VOLUMES, None);
        volumes.filter_map(|it| self.dependent(view, it)).collect()
    }

    fn dependent(&self, view: &View, object: &Object) -> Option<Dependent> {
        let mut volume = ReplicatedVolume::stored(object)?;
        let writer = volume.placement.writer_node()?.to_owned();
        // A writer that stops has already let its pods save.
        let has_stopped = volume.reports.get(&writer)?.state == CopyState::Stopping;
        if has_stopped || writer == self.name || self.unreachable.contains(&writer) {
            return None;
        }
        let claim = claim_of(object)?;
        let pods: Vec<&Object> = view
            .indexed(&PODS, "spec.nodeName", &writer)
            .filter(|pod| claims_of(pod).any(|key| key == claim))
            .map(AsRef::as_ref)
            .collect();
        // A database has no pods, and has committed everything that it acknowledged.
        let longest_grace = pods.iter().map(|pod| grace_of(pod)).max()?;
        let own = volume.reports.get_mut(self.name)?;
        let is_reported = std::mem::replace(&mut own.stops_soon, true);
        let pause = volume.pause(&self.unreachable);
        let saving: Vec<ObjectKey> = pods
            .iter()
            .filter(|pod| pause == Some(Pause::Imminent) && is_running(pod))
            .map(|pod| pod.key().clone())
            .collect();
        let awaited = match pause {
            _ if !saving.is_empty() => Awaited::Pods,
            None | Some(Pause::Imminent) if !is_reported && self.waited < REPORT_WAIT => {
                Awaited::Report
            }
            Some(Pause::Imminent) => Awaited::Commit,
            None | Some(Pause::InEffect) => return None,
        };
        Some(Dependent {
            volume: object.key().name.to_string(),
            claim: claim_attribute(&claim),
            writer,
            awaited,
            saving,
            wait_max: SAVE_WAIT.max(longest_grace + COMMIT_WAIT),
        })
    }
}

/// Whether a pod that was [saving](Dependent::saving) has been killed before it had finished.
pub fn was_killed(view: &View, key: &ObjectKey) -> bool {
    // With a grace period of zero, the owner has asked for the kill.
    let Some(pod) = view.object(key).filter(|pod| !grace_of(pod).is_zero()) else {
        return false;
    };
    let pod = pod.value(None);
    let mut statuses = Pod(&pod).status().init_and_main_statuses();
    statuses.any(|status| {
        let state = if status.state().waiting().exists() {
            status.last_state()
        } else {
            status.state()
        };
        state.terminated().exit_code() == i64::from(Exit::KILLED)
    })
}

fn grace_of(pod: &Object) -> Duration {
    grace_with_data(Pod(&pod.value(None)))
}

fn is_running(pod: &Object) -> bool {
    let pod = pod.value(None);
    let mut statuses = Pod(&pod).status().init_and_main_statuses();
    statuses.any(|status| status.state().running().exists())
}
