//! Deletes pods that do not tolerate a `NoExecute` taint of their node, or whose toleration has
//! expired.
//!
//! The pods of a member that is down are an exception. Kubernetes' default toleration would leave
//! them there for five minutes, and then delete them even if they cannot run anywhere else.
//! Instead, a pod with only the default toleration is deleted after the cluster's patience if it
//! [may move](crate::mobility), and otherwise not at all. A pod that would leave its data behind on
//! such a member stays even after its own toleration has expired.
//!
//! A pod that somebody else has deleted on such a member is marked as evicted after the same time,
//! which gives it up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{NODES, PODS};
use coracle_api::storage::data::Place;
use coracle_api::typed::{Node, seconds};
use coracle_api::workload::end::{PodEnd, TAINT_EVICTION};
use coracle_api::workload::taint::{NOT_READY, Taint, UNREACHABLE, tolerations_of};
use coracle_api::{Object, ObjectKey, Uid};
use coracle_base::{Collect as _, Instant, LookupMap, Now, Timestamp};
use coracle_store::View;
use serde_json::json;

use super::plans::Plans;
use crate::mobility::{
    Stay, Toleration, data_of, is_bound_to_data, is_given_up, is_isolated, may_be_given_up,
};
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
    /// No failover starts before this time. It is set when the leader's machine wakes up, because
    /// the other machines may be waking up too.
    not_before: Instant,
}

/// A pod whose tolerations will expire.
#[derive(Debug)]
struct Waiting {
    uid: Option<Uid>,
    /// When each `NoExecute` taint of its node was first seen, by key. This stands in for a missing
    /// `timeAdded`. As in Kubernetes, a new leader starts counting again.
    first_seen: BTreeMap<String, Timestamp>,
    delay: Delay,
}

/// What delays the failover of a pod.
#[derive(Debug, Default)]
struct Delay {
    /// Why the pod could not be evicted at the last reconcile.
    reason: Option<Stay>,
    /// The pod is not evicted before this time, which is set when `reason` stops applying. That may
    /// happen because machines are coming back. They often return together, so the pod's node gets
    /// some time to return too.
    until: Instant,
}

impl TaintEvictionController {
    /// Decides about the eviction of a pod on a member that is down. Returns zero if the pod should
    /// be evicted now, and otherwise the time after which to ask again.
    fn time_to_failover(
        &mut self,
        context: Context<'_>,
        pod: &Object,
        taint: &Taint,
        waiting: &mut Waiting,
        events: &mut Vec<Action>,
    ) -> Duration {
        let Context { view, now, .. } = context;
        // The node is back, and is about to lose its taint.
        if NodeHealth::under(view, pod).is_some_and(|node| node.ready == "True") {
            return RECHECK_INTERVAL;
        }
        // The failover of a replicated claim deletes the claim's pods, so leave this pod to it.
        if data_of(view, pod).place() == Place::Replicated {
            return RECHECK_INTERVAL;
        }
        let settings = view.settings();
        let first_seen = waiting.first_seen[&taint.key];
        let expiry = tainted_since(pod, taint, first_seen) + settings.pod_toleration();
        let mut left = expiry.saturating_since(now.wall);
        // Unless the user has configured a toleration, the pods of an unreachable member are
        // evicted before the default one expires. A node that reports that it is not ready gets the
        // whole time.
        let is_early = !left.is_zero()
            && settings.pod_toleration_seconds.is_none()
            && taint.key == UNREACHABLE;
        if is_early {
            // The leader's clock may have been set back since it first saw the taint.
            let since = first_seen.min(now.wall);
            waiting.first_seen.insert(taint.key.clone(), since);
            left = (since + settings.member_toleration()).saturating_since(now.wall);
        }
        left = left.max(self.not_before.saturating_since(now.mono));
        if !left.is_zero() {
            // Check again soon, because the user may shorten the toleration in the meantime.
            return left.min(RECHECK_INTERVAL);
        }
        // The deletion was somebody else's decision.
        if pod.is_terminating() {
            return Duration::ZERO;
        }
        let node = pod.attribute("spec.nodeName");
        let has_served = pod.attribute("status.phase") != "Pending";
        let reason = if is_early && has_served && is_isolated(view, node) {
            Some(Stay::Isolation)
        } else {
            self.plans.reason_to_stay(context, pod)
        };
        let delay = &mut waiting.delay;
        let before = std::mem::replace(&mut delay.reason, reason);
        let Some(reason) = &delay.reason else {
            if before.is_some() {
                delay.until = now.mono + RETURN_GRACE;
            }
            return delay.until.saturating_since(now.mono);
        };
        // Warn only once that the eviction is blocked. Isolation needs no warning, because it ends
        // at the latest when the toleration expires.
        let was_reported = before.is_some_and(|before| before != Stay::Isolation);
        if !was_reported && *reason != Stay::Isolation {
            let message = format!("Node {node} is down, but the pod is not evicted. {reason}");
            events.push(warning(pod, "FailoverBlocked", message));
        }
        RECHECK_INTERVAL
    }
}

/// Whether this taint is handled by the rules for a member that is down, instead of by the pod's
/// toleration.
///
/// That is the case if the pod has only the default toleration, or if an eviction after its own
/// toleration would separate it from its data.
fn is_left_to_cluster(view: &View, pod: &Object, taint: &Taint) -> bool {
    let is_member = NodeHealth::under(view, pod).is_some_and(|node| node.has_fast_failover);
    if !is_member || !matches!(taint.key.as_str(), UNREACHABLE | NOT_READY) {
        return false;
    }
    match Toleration::of(view, pod, taint) {
        Toleration::Default => true,
        Toleration::Own(_) => is_bound_to_data(view, pod),
        Toleration::Unlimited => false,
    }
}

/// Returns the time from which a pod's toleration counts.
fn tainted_since(pod: &Object, taint: &Taint, first_seen: Timestamp) -> Timestamp {
    let added = taint.time_added.unwrap_or(first_seen);
    // Count from the pod's creation at the earliest. Otherwise, if a workload's template names a
    // lost node, each new pod would be evicted at once and replaced, in an endless loop.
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
        let awaits_giving_up = || {
            may_be_given_up(context.view, &entry.object)
                && context.view.end_of(&entry.object) == PodEnd::Unknown
        };
        if entry.pod.is_terminal() || (entry.is_terminating() && !awaits_giving_up()) {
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
        // `outages` follow the rules for a member that is down, and `others` those of Kubernetes.
        // The earlier of the two times applies.
        let (outages, others): (Vec<Taint>, Vec<Taint>) = taints
            .into_iter()
            .partition(|taint| is_left_to_cluster(context.view, pod, taint));
        let mut wait = deadline(pod, &others, &first_seen, now).map(|at| at.saturating_since(now));
        let was_waiting = before.is_some();
        let delay = before
            .map(|before| before.delay)
            .filter(|_| !outages.is_empty());
        let mut waiting = Waiting {
            uid,
            first_seen,
            delay: delay.unwrap_or_default(),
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

/// Returns the pods of a node that are [given up](is_given_up).
///
/// A pod can be deleted first and its node lost later, in which case the pod is given up without
/// changing. A controller that waits for deleted pods therefore watches the nodes with this
/// function.
pub(crate) fn given_up_pods<'a>(view: &'a View, node: &Object) -> Vec<&'a Arc<Object>> {
    let keys = pods_of_node(view, node);
    let pods = keys.iter().filter_map(|key| view.object(key));
    pods.filter(|pod| is_given_up(view, pod)).collect()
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
            TAINT_EVICTION,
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
