//! Moves the pods of a stopping node, and reports the progress in its condition [`PODS_MOVED`].
//!
//! This controller does not move pods with data. The node stops those itself, so that they can save
//! their data even if the cluster has no leader. A replicated claim then fails over, and replaces
//! its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::resources::{NODES, PODS};
use coracle_api::storage::data::Place;
use coracle_api::typed::Node;
use coracle_api::well_known::PODS_MOVED;
use coracle_api::workload::taint::UNSCHEDULABLE;
use coracle_api::{Object, ObjectKey};
use coracle_base::Instant;
use coracle_store::View;
use serde_json::json;

use super::{allowed_surge, begin_move, controller_of, count_pods, replicas_of};
use crate::mobility::{
    Occasion, data_of, forecast_without, has_quota_for_another, reason_to_stay, staying_pods,
};
use crate::node::is_member_node;
use crate::object::{
    conditions_of, delete, notice, patch_status, remove_condition, set_condition, uncached_value_of,
};
use crate::pod::{Move, PodEntry};
use crate::workload::REST_PER_POD;
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

/// How often a handover is checked. The controller polls because a watch on pods would cost time
/// even while no node is stopping.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A long handover is checked less often: the time that it has taken so far, divided by this
/// number, is added to the interval.
const SLOWDOWN: u32 = 10;
/// The longest grace period of a pod that is being moved. The node must confirm the pod's exit
/// before it shuts down, because a StatefulSet does not replace the pod until then.
const GRACE_SECONDS_MAX: i64 = coracle_api::workload::shutdown::GRACE_WITHOUT_DATA_MAX
    .as_secs()
    .cast_signed();
/// The most workloads that a message names.
const NAMES_MAX: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct HandoverController {
    nodes: BTreeMap<ObjectKey, Handover>,
}

/// What the controller remembers about a stopping node. This is not stored, so a new leader makes
/// these decisions again.
#[derive(Debug, Default)]
struct Handover {
    began: Option<Instant>,
    fates: BTreeMap<ObjectKey, Fate>,
    /// How many ready pods each controller had before the handover deleted the first of its pods.
    /// The handover is not complete until as many are ready again.
    ready_before: BTreeMap<ObjectKey, usize>,
}

/// What becomes of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// This controller moves it.
    Moves,
    /// The pod is replaced when its replicated claim fails over.
    FailsOver,
    Stays,
}

/// The result of one check of a handover: the next writes, the workloads that are still moving, and
/// those that cannot move.
#[derive(Debug, Default)]
struct Progress<'a> {
    actions: Vec<Action>,
    awaited: BTreeSet<&'a ObjectKey>,
    staying: BTreeSet<&'a ObjectKey>,
}

impl Controller for HandoverController {
    fn name(&self) -> &'static str {
        "handover-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::of_metadata(NODES, |_, node| {
            Vec::from_iter(is_member_node(node).then(|| node.key().clone()))
        })]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(object) = context.view.object(key) else {
            self.forget(key);
            return Outcome::default();
        };
        let value = uncached_value_of(object);
        let node = Node(&value);
        let reported = node.status().conditions().of_type(PODS_MOVED);
        let mut conditions = conditions_of(&value);
        if !node.is_stopping() {
            self.forget(key);
            remove_condition(&mut conditions, PODS_MOVED);
            let removal = patch_status(object, &value, json!({"conditions": conditions}));
            return Vec::from_iter(removal.filter(|_| reported.exists())).into();
        }
        // Wait until the node has the taint that keeps new pods away. Otherwise the scheduler could
        // place a replacement on the same node.
        let is_tainted = node.spec().taints().any(|it| it.key == UNSCHEDULABLE);
        if reported.is_true() || !is_tainted {
            return Outcome::default();
        }
        // The decision whether a pod can move is made only once. A node that has just returned
        // keeps its taint for a moment, and would seem to have no room, so wait for it.
        if !self.nodes.contains_key(key) && is_any_node_returning(context.view) {
            return Outcome {
                requeue_after: Some(CHECK_INTERVAL),
                ..Outcome::default()
            };
        }
        let handover = self.nodes.entry(key.clone()).or_default();
        let progress = handover.advance(context, &key.name);
        let (status, reason) = if !progress.awaited.is_empty() {
            ("False", "Moving")
        } else if progress.staying.is_empty() {
            ("True", "Moved")
        } else {
            ("True", "SomeStay")
        };
        let message = progress.message();
        set_condition(
            &mut conditions,
            PODS_MOVED,
            status,
            reason,
            &message,
            context.now.wall,
        );
        let report = patch_status(object, &value, json!({"conditions": conditions}));
        let now = context.now.mono;
        let elapsed = now.saturating_since(*handover.began.get_or_insert(now));
        // Each check repeats the writes that the API server has refused. If it will keep refusing
        // them, back off faster.
        let backoff = if context.refusals.last().iter().any(Failure::is_persistent) {
            elapsed
        } else {
            elapsed / SLOWDOWN
        };
        let cost = REST_PER_POD * handover.fates.len() as u32;
        Outcome {
            actions: report.into_iter().chain(progress.actions).collect(),
            requeue_after: Some(CHECK_INTERVAL + cost + backoff),
            ..Outcome::default()
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.nodes.remove(key);
    }
}

impl Handover {
    fn advance<'a>(&mut self, context: Context<'a>, node: &str) -> Progress<'a> {
        let view = context.view;
        let mut progress = Progress::default();
        let mut leaving: BTreeMap<&ObjectKey, Vec<&PodEntry>> = BTreeMap::new();
        let pods = view.indexed(&PODS, "spec.nodeName", node);
        let pods: Vec<&PodEntry> = pods
            .filter(|pod| {
                !is_daemon(pod) && pod.metadata().deletion_grace_period_seconds != Some(0)
            })
            .filter_map(|pod| context.pods.pod(pod.key()))
            .collect();
        self.decide(view, node, &pods);
        for entry in pods {
            let pod: &Object = &entry.object;
            let workload = view.workload_of(pod).key();
            if entry.is_terminating() {
                // The node itself waits for a pod with data, and gives it its whole grace period.
                if !data_of(view, pod).needs_orderly_exit() {
                    progress.awaited.insert(workload);
                    if pod.metadata().deletion_grace_period_seconds > Some(GRACE_SECONDS_MAX) {
                        progress.actions.extend(shorten_grace(pod));
                    }
                }
                continue;
            }
            if entry.pod.is_terminal() {
                continue;
            }
            let fate = self.fates[pod.key()];
            match controller_of(view, pod) {
                _ if fate == Fate::FailsOver => {}
                Some(owner) if fate == Fate::Moves || entry.is_moving() => {
                    progress.awaited.insert(workload);
                    leaving.entry(owner.key()).or_default().push(entry);
                }
                _ => _ = progress.staying.insert(workload),
            }
        }
        for (owner, pods) in leaving {
            let owner = view.object(owner).expect("the key is from this view");
            progress
                .actions
                .extend(self.replace(context, node, owner, &pods));
        }
        // Wait until the replacements of the deleted pods are ready. The cluster may lose its
        // majority when this member stops, and a pod that becomes ready after that gets no
        // endpoint.
        for (owner, before) in &self.ready_before {
            if let Some(owner) = view.object(owner)
                && count_pods(context, owner, |it| it.ready) < replicas_of(owner).min(*before)
            {
                progress.awaited.insert(view.workload_of(owner).key());
            }
        }
        progress
    }

    /// Decides, for each active pod that is not in `fates` yet, whether it moves, fails over or
    /// stays.
    fn decide(&mut self, view: &View, node: &str, pods: &[&PodEntry]) {
        let mut undecided = Vec::new();
        for entry in pods {
            let pod: &Object = &entry.object;
            if !entry.is_active() || self.fates.contains_key(pod.key()) {
                continue;
            }
            // Leave this pod out of the forecast. Its claim's failover checks for room itself, once
            // the claim's copies have noticed that the node is stopping.
            if data_of(view, pod).place() == Place::Replicated
                && reason_to_stay(view, pod, Occasion::Stop).is_none()
            {
                self.fates.insert(pod.key().clone(), Fate::FailsOver);
            } else {
                undecided.push(pod);
            }
        }
        if undecided.is_empty() {
            return;
        }
        let mut forecast = forecast_without(view, node);
        let staying = staying_pods(view, &mut forecast, &undecided, Occasion::Stop);
        for pod in undecided {
            let fate = if staying.contains_key(pod.key()) {
                Fate::Stays
            } else {
                Fate::Moves
            };
            self.fates.insert(pod.key().clone(), fate);
        }
    }

    /// Begins to replace pods of one controller, as many as its strategy allows.
    fn replace(
        &mut self,
        context: Context<'_>,
        node: &str,
        owner: &Object,
        pods: &[&PodEntry],
    ) -> Vec<Action> {
        let cause = format!("node {node} is stopping");
        let surge = if is_at_quota(context, owner, &pods[0].object) {
            0
        } else {
            allowed_surge(context.view, owner)
        };
        let mut moving = count_pods(context, owner, |it| it.moving);
        let mut actions = Vec::new();
        for entry in pods {
            let pod = &entry.object;
            // A ready pod keeps serving until its replacement is available, which takes an extra
            // pod. If none is allowed, or the pod serves nobody, delete it first.
            if surge == 0 || !entry.pod.is_ready() {
                let ready = count_pods(context, owner, |it| it.ready);
                self.ready_before
                    .entry(owner.key().clone())
                    .or_insert(ready);
                let event = notice(pod, "Moving", format!("Deleting the pod, because {cause}"));
                actions.extend(delete(pod, None).then(event));
            } else if !entry.is_moving() && moving < surge {
                moving += 1;
                actions.extend(begin_move(pod, Move::Replacement, &cause));
            }
        }
        actions
    }
}

impl Progress<'_> {
    /// Returns the text for the user, which is empty once everything has moved.
    fn message(&self) -> String {
        let parts = [("moving", &self.awaited), ("cannot move", &self.staying)];
        let parts = parts.iter().filter(|(_, workloads)| !workloads.is_empty());
        let parts = parts.map(|(verb, workloads)| format!("{verb} {}", names(workloads)));
        parts.collect::<Vec<_>>().join("; ")
    }
}

/// Whether a member's node is about to take pods again, but still has a taint that keeps them away.
fn is_any_node_returning(view: &View) -> bool {
    view.list(&NODES, None)
        .any(|node| is_member_node(node) && Node(&uncached_value_of(node)).has_outdated_taint())
}

fn names(workloads: &BTreeSet<&ObjectKey>) -> String {
    let named = workloads.iter().take(NAMES_MAX);
    let named: Vec<_> = named
        .map(|key| format!("{}/{}", key.namespace, key.name))
        .collect();
    match workloads.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn is_daemon(pod: &Object) -> bool {
    let owner = pod.metadata().controller();
    owner.is_some_and(|owner| owner.kind == "DaemonSet")
}

/// Whether a ResourceQuota keeps a set from creating the replacement that it needs next.
fn is_at_quota(context: Context<'_>, set: &Object, pod: &Object) -> bool {
    let moving = count_pods(context, set, |it| it.moving);
    let active = count_pods(context, set, |it| it.active);
    // A full quota is no obstacle if the set has already created its replacements. They may be what
    // has filled it.
    let lacks_replacement = moving == 0 || active < replicas_of(set) + moving;
    // A pod that is exiting is about to make room.
    let is_any_exiting = count_pods(context, set, |it| it.terminating) > 0;
    lacks_replacement && !is_any_exiting && !has_quota_for_another(context.view, pod)
}

fn shorten_grace(pod: &Object) -> [Action; 2] {
    let message =
        format!("The pod has {GRACE_SECONDS_MAX} s to exit, because its node is stopping");
    let deletion = Action::Delete {
        key: pod.key().clone(),
        uid: pod.metadata().uid.clone(),
        revision: None,
        propagation: None,
        grace_period: Some(GRACE_SECONDS_MAX),
    };
    deletion.then(notice(pod, "GracePeriodShortened", message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[test]
    fn a_pod_moves_to_a_node_that_still_had_the_taint_of_its_cordon() {
        let tainted_member = r#"label=node-role.kubernetes.io/control-plane: status.allocatable={"pods":"9"} spec.taints=[{"key":"node.kubernetes.io/unschedulable","effect":"NoSchedule"}]"#;
        let fixture = format!(
            r#"node/a {tainted_member} status.conditions=[{{"type":"Ready","status":"True","reason":"NodeStopping"}}]
               node/b {tainted_member} Ready=True
               rs/web replicas=1
               pod/p owner=rs/web node=a ready=true"#
        );
        let mut h = Harness::new(vec![Box::new(HandoverController::default())], &fixture);
        h.run_until_idle();
        h.apply("node/b spec.taints=null");
        h.advance(CHECK_INTERVAL);
        let log = &h.world.log;
        assert!(log.contains("Starting a replacement"), "{log}");
    }
}
