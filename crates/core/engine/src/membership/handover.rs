//! Decides how long a stopping member waits for its pods to move.
//!
//! 1. The member's node reports that it is stopping, and gets no new pods.
//! 2. The leader moves the pods, and reports the progress in a condition of the Node.
//! 3. The member stays until that condition is true, or until waiting has become pointless.

use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::annotations::compose::{PROJECT_LABEL, ServiceName};
use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::{Node, Pod};
use coracle_api::well_known::PODS_MOVED;
use coracle_store::View;
use serde_json::Value;

use crate::{MemberRecord, Wants};

/// How long a member waits for its pods to move. Those with data usually save meanwhile.
pub const MOVE_WAIT: Duration = Duration::from_secs(30);
/// How long it waits for the leader's first report.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// A member that stops while the others keep running.
#[derive(Clone, Copy, Debug)]
pub struct Handover<'a> {
    /// The name of its node.
    pub node: &'a str,
    /// Whether it knows that it cannot reach a majority.
    pub has_lost_quorum: bool,
    /// The time since the handover began.
    pub waited: Duration,
}

/// What a stopping member does next. Each variant may have a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoverStep {
    /// It keeps running. The message names what is still moving.
    Wait(Option<String>),
    /// It stops. The message is about pods that had nowhere to go.
    Stop(Option<String>),
    /// It stops, although pods that should have moved have not. The stop counts as failed.
    GiveUp(String),
}

impl Handover<'_> {
    /// Decides from the member's newest view.
    pub fn next_step(&self, view: &View) -> HandoverStep {
        let read = |name: &str| view.typed::<Value>(&ObjectKey::new(NODES, "", name));
        let takes_over = |member: &MemberRecord| {
            member.name != self.node
                && member.wants != Wants::Removed
                && read(&member.name)
                    .is_some_and(|node| Node(&node).is_ready() && !Node(&node).is_stopping())
        };
        let has_successor = MemberRecord::all(view).iter().any(takes_over);
        let Some(own) = read(self.node).filter(|own| has_successor && Node(own).is_ready()) else {
            return HandoverStep::Stop(None);
        };
        let own = Node(&own);
        let moved = own.status().conditions().of_type(PODS_MOVED);
        // Until the node is marked, the condition can only be that of an earlier stop.
        let report = moved.present().filter(|_| own.is_stopping());
        let message = report
            .map(|it| it.message().to_owned())
            .filter(|it| !it.is_empty());
        let warn = |message: &str| HandoverStep::Stop(Some(message.to_owned()));
        match report {
            Some(report) if report.is_true() => HandoverStep::Stop(message),
            Some(report) if self.has_lost_quorum => HandoverStep::GiveUp(format!(
                "the majority was lost while still {}",
                report.message()
            )),
            Some(report) if self.waited >= MOVE_WAIT => HandoverStep::GiveUp(format!(
                "stopping after {} s, while still {}",
                MOVE_WAIT.as_secs(),
                report.message()
            )),
            None if self.has_lost_quorum => warn("cannot move pods without a majority"),
            None if self.waited >= LEADER_WAIT => {
                let message = "no leader has begun to move the pods";
                if self.runs_replicas(view) {
                    HandoverStep::GiveUp(message.to_owned())
                } else {
                    warn(message)
                }
            }
            _ => HandoverStep::Wait(message),
        }
    }

    /// Whether the pods with data must keep running until the others have moved. A Compose service
    /// stops after those that depend on it, and these serve until their replacements are available.
    pub(crate) fn must_move_first(node: &str, view: &View) -> bool {
        let mut pods = view.indexed(&PODS, "spec.nodeName", node);
        pods.any(|pod| {
            pod.metadata().labels.contains_key(PROJECT_LABEL)
                && !ServiceName::dependencies_of(Pod(&pod.value(None))).is_empty()
        })
    }

    fn runs_replicas(&self, view: &View) -> bool {
        view.indexed(&PODS, "spec.nodeName", self.node)
            .filter(|pod| pod.attribute("status.phase") == "Running")
            .filter_map(|pod| pod.metadata().controller())
            .any(|owner| !matches!(owner.kind.as_str(), "Job" | "DaemonSet"))
    }
}
