//! Deletes pods that do not tolerate a `NoExecute` taint of their node, or whose toleration has
//! expired.
//!
//! On a member that is down, a pod with only the default toleration is an exception: it is deleted
//! within seconds if it can be [replaced](super::replacement), and otherwise not at all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::{FAST_TOLERATION, KUBERNETES_TOLERATION};
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::{self, attribute};
use coracle_api::typed::{Node, PersistentVolume, Workload, seconds};
use coracle_api::workload::taint::{NOT_READY, Taint, UNREACHABLE, tolerations_of};
use coracle_api::{Object, ObjectKey, Uid};
use coracle_base::{Collect as _, Instant, LookupMap, Now, Timestamp};
use coracle_store::View;
use serde_json::json;

use super::replacement::{Plans, has_started};
use crate::node::NodeHealth;
use crate::object::{
    conditions_of, delete, notice, patch_status, read, set_condition, value_of, warning,
};
use crate::storage::replicated_volume::failover::{RECHECK_INTERVAL, RETURN_GRACE};
use crate::{Action, Context, Controller, Outcome, Watch};

#[derive(Debug, Default)]
pub(crate) struct TaintEvictionController {
    /// The pods with a pending eviction, kept so that a cancellation can be reported.
    waiting: LookupMap<ObjectKey, Waiting>,
    plans: Plans,
    /// No failover starts before this time, because the leader's machine has just woken up.
    not_before: Instant,
}

/// A pod whose tolerations will expire.
#[derive(Debug)]
struct Waiting {
    uid: Option<Uid>,
    /// When each `NoExecute` taint of its node was first seen, by key. This stands in for a missing
    /// `timeAdded`. As in Kubernetes, a new leader starts counting again.
    first_seen: BTreeMap<String, Timestamp>,
    hold: Hold,
}

/// What delays the failover of a pod.
#[derive(Debug, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    Nothing,
    /// Only one node is ready, so it may be the one that is cut off.
    Isolation,
    /// The pod would get no working replacement.
    Tie,
    /// One of these has ended, perhaps because machines are coming back. The pod's own has until
    /// this time.
    Until(Instant),
}

impl TaintEvictionController {
    /// Returns how long until a pod on a member that is down needs another look. Zero means that it
    /// is evicted now.
    fn time_to_failover(
        &mut self,
        context: Context<'_>,
        pod: &Object,
        taint: &Taint,
        waiting: &mut Waiting,
        events: &mut Vec<Action>,
    ) -> Duration {
        let Context { view, now, .. } = context;
        // The taint outlasts the node's return by a moment.
        if NodeHealth::under(view, pod).is_some_and(|node| node.ready == "True") {
            return RECHECK_INTERVAL;
        }
        let settings = view.settings();
        let first_seen = waiting.first_seen[&taint.key];
        let expiry = tainted_since(pod, taint, first_seen) + settings.pod_toleration();
        let mut left = expiry.saturating_since(now.wall);
        // A replicated claim replaces its pods itself, and all of them or none.
        let is_early = !left.is_zero()
            && settings.pod_toleration_seconds.is_none()
            && taint.key == UNREACHABLE
            && !mounts_replicated_claim(view, pod);
        if is_early {
            // The leader's clock may have been set back since it first saw the taint.
            let since = first_seen.min(now.wall);
            waiting.first_seen.insert(taint.key.clone(), since);
            left = (since + FAST_TOLERATION).saturating_since(now.wall);
        }
        left = left.max(self.not_before.saturating_since(now.mono));
        if !left.is_zero() {
            // The setting may change meanwhile.
            return left.min(RECHECK_INTERVAL);
        }
        if is_early && has_started(pod) && !has_two_ready_nodes(view) {
            waiting.hold = Hold::Isolation;
            return RECHECK_INTERVAL;
        }
        if let Some(tie) = self.plans.tie(context, pod) {
            if std::mem::replace(&mut waiting.hold, Hold::Tie) != Hold::Tie {
                let node = pod.attribute("spec.nodeName");
                let message = format!("Node {node} is down, but the pod is not evicted. {tie}");
                events.push(warning(pod, "FailoverBlocked", message));
            }
            return RECHECK_INTERVAL;
        }
        match waiting.hold {
            Hold::Nothing => Duration::ZERO,
            Hold::Until(end) => end.saturating_since(now.mono),
            Hold::Isolation | Hold::Tie => {
                waiting.hold = Hold::Until(now.mono + RETURN_GRACE);
                RETURN_GRACE
            }
        }
    }
}

/// Whether a taint means that a member is down, and the pod has only the default toleration for it.
fn is_left_to_cluster(view: &View, pod: &Object, taint: &Taint) -> bool {
    let is_member = NodeHealth::under(view, pod).is_some_and(|node| node.has_fast_failover);
    if !is_member || !matches!(taint.key.as_str(), UNREACHABLE | NOT_READY) {
        return false;
    }
    let defaults = [KUBERNETES_TOLERATION, view.settings().pod_toleration()];
    let toleration = taint.toleration_seconds(&tolerations_of(pod)).map(seconds);
    let owner = pod.metadata().controller();
    let owner = owner.and_then(|owner| value_of(view, view.by_uid(&owner.uid)?));
    let is_in_template = owner.is_some_and(|owner| {
        let mut tolerations = Workload(&owner).spec().template().spec().tolerations();
        tolerations.any(|toleration| toleration.tolerates(taint))
    });
    toleration.is_some_and(|time| defaults.contains(&time)) && !is_in_template
}

fn has_two_ready_nodes(view: &View) -> bool {
    let nodes = view.list(&NODES, None);
    let health = nodes.filter_map(|node| view.typed::<NodeHealth>(node.key()));
    health.filter(|node| node.ready == "True").nth(1).is_some()
}

fn mounts_replicated_claim(view: &View, pod: &Object) -> bool {
    storage::claims_of(pod).any(|claim| {
        let claim = storage::claim_attribute(&claim);
        view.indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, &claim)
            .filter_map(|volume| value_of(view, volume))
            .any(|volume| PersistentVolume(&volume).replicated_handle().is_some())
    })
}

/// Returns the time from which a pod's toleration counts.
fn tainted_since(pod: &Object, taint: &Taint, first_seen: Timestamp) -> Timestamp {
    let added = taint.time_added.unwrap_or(first_seen);
    // Otherwise a workload that names a lost node would have each new pod evicted at once, and
    // would create pods without end.
    let created = pod.metadata().creation_timestamp;
    created.map_or(added, |created| created.max(added))
}

impl Controller for TaintEvictionController {
    fn name(&self) -> &'static str {
        "taint-eviction-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of_latest(PODS, bound_pod),
            Watch::of(NODES, pods_of_node),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(entry) = context.pods.pod(key) else {
            self.waiting.remove(key);
            return Outcome::default();
        };
        if entry.is_terminating() || entry.pod.is_terminal() {
            self.waiting.remove(key);
            return Outcome::default();
        }
        let node = read(
            context.view,
            &ObjectKey::new(NODES, "", &entry.pod.spec.node_name),
        );
        let now = context.now.wall;
        let uid = entry.object.metadata().uid.clone();
        let before = self.waiting.remove(key).filter(|before| before.uid == uid);
        let taints: Vec<Taint> = node
            .iter()
            .flat_map(|(_, value)| Node(value).spec().taints())
            .filter(|taint| taint.effect == "NoExecute")
            .collect();
        let first_seen = first_seen(&taints, before.as_ref(), now);
        let pod = &entry.object;
        let (outages, others): (Vec<Taint>, Vec<Taint>) = taints
            .into_iter()
            .partition(|taint| is_left_to_cluster(context.view, pod, taint));
        let mut wait = deadline(pod, &others, &first_seen, now).map(|at| at.saturating_since(now));
        let was_waiting = before.is_some();
        let hold = before
            .map(|before| before.hold)
            .filter(|_| !outages.is_empty());
        let mut waiting = Waiting {
            uid,
            first_seen,
            hold: hold.unwrap_or_default(),
        };
        let mut actions = Vec::new();
        if let Some(taint) = outages.first() {
            let left = self.time_to_failover(context, pod, taint, &mut waiting, &mut actions);
            wait = Some(wait.map_or(left, |wait| wait.min(left)));
        }
        match wait {
            None if was_waiting => vec![event(pod, "Cancelling deletion of Pod")].into(),
            None => Outcome::default(),
            Some(Duration::ZERO) => evict(context, pod).into(),
            Some(_) => {
                self.waiting.insert(key.clone(), waiting);
                Outcome {
                    actions,
                    requeue_after: wait,
                    ..Outcome::default()
                }
            }
        }
    }

    fn clock_jumped(&mut self, now: Now) {
        self.not_before = now.mono + RETURN_GRACE;
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.waiting.remove(key);
    }
}

/// Returns the pod's key if its node has a `NoExecute` taint.
fn bound_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let is_evicting = NodeHealth::under(view, pod).is_some_and(|node| node.evicts);
    if is_evicting {
        vec![pod.key().clone()]
    } else {
        Vec::new()
    }
}

/// Returns the pods of a node with a `NoExecute` taint. This is called for both the old and the new
/// state, so pods are reconciled when a taint is added and when it is removed.
fn pods_of_node(view: &View, node: &Object) -> Vec<ObjectKey> {
    // Search the body instead of decoding it, because the old state is not in any cache.
    let mentions = node
        .body()
        .windows(NO_EXECUTE.len())
        .any(|window| window == NO_EXECUTE);
    if !mentions {
        return Vec::new();
    }
    let pods = view.by_attribute(&PODS, "spec.nodeName", &node.key().name);
    pods.into_iter()
        .flatten()
        .map(|pod| pod.key().clone())
        .collect()
}

const NO_EXECUTE: &[u8] = br#""effect":"NoExecute""#;

/// The next value of [`Waiting::first_seen`]. A taint that was removed is forgotten.
fn first_seen(
    taints: &[Taint],
    before: Option<&Waiting>,
    now: Timestamp,
) -> BTreeMap<String, Timestamp> {
    taints
        .iter()
        .map(|taint| {
            let seen = before.and_then(|before| before.first_seen.get(&taint.key));
            (taint.key.clone(), seen.copied().unwrap_or(now))
        })
        .collect_map()
}

/// Returns the time at which to evict a pod. `None` means never, as for a toleration without
/// `tolerationSeconds`.
fn deadline(
    pod: &Object,
    no_execute: &[Taint],
    first_seen: &BTreeMap<String, Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let tolerations = &tolerations_of(pod);
    let mut earliest: Option<Timestamp> = None;
    for taint in no_execute {
        let since = tainted_since(pod, taint, first_seen[&taint.key]);
        let at = if taint.is_tolerated(tolerations) {
            taint
                .toleration_seconds(tolerations)
                .map(|least| since + seconds(least))
        } else {
            Some(now)
        };
        earliest = [earliest, at].into_iter().flatten().min();
    }
    earliest
}

fn event(pod: &Object, what: &str) -> Action {
    let message = format!("{what} {}/{}", pod.key().namespace, pod.key().name);
    notice(pod, "TaintManagerEviction", message)
}

fn evict(context: Context<'_>, pod: &Arc<Object>) -> Vec<Action> {
    let mut actions = vec![event(pod, "Marking for deletion Pod")];
    if let Some(value) = value_of(context.view, pod) {
        let mut conditions = conditions_of(&value);
        let message = "Taint manager: deleting due to NoExecute taint";
        set_condition(
            &mut conditions,
            "DisruptionTarget",
            "True",
            "DeletionByTaintManager",
            message,
            context.now.wall,
        );
        actions.extend(patch_status(
            pod,
            &value,
            json!({ "conditions": conditions }),
        ));
    }
    // Delete only after the condition is written, because a Job's failure policy reads it from the
    // deleted pod.
    actions.push(delete(pod, None).after([pod.key().clone()]));
    actions
}

#[cfg(test)]
mod tests;
