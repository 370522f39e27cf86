//! Deletes pods that do not tolerate a `NoExecute` taint of their node, or whose toleration has
//! expired.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::{Node, seconds};
use coracle_api::workload::taint::{Taint, tolerations_of};
use coracle_api::{Object, ObjectKey, Uid};
use coracle_base::{Collect as _, LookupMap, Timestamp};
use coracle_store::View;
use serde_json::json;

use crate::node::NodeHealth;
use crate::object::{conditions_of, delete, notice, patch_status, read, set_condition, value_of};

use crate::{Action, Context, Controller, Outcome, Watch};

#[derive(Debug, Default)]
pub(crate) struct TaintEvictionController {
    /// The pods with a pending eviction, kept so that a cancellation can be reported.
    waiting: LookupMap<ObjectKey, Waiting>,
}

/// A pod whose tolerations will expire.
#[derive(Debug)]
struct Waiting {
    uid: Option<Uid>,
    /// When each `NoExecute` taint of its node was first seen, by key. This stands in for a missing
    /// `timeAdded`. As in Kubernetes, a new leader starts counting again.
    first_seen: BTreeMap<String, Timestamp>,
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
        match deadline(&entry.object, &taints, &first_seen, now) {
            None if before.is_some() => {
                vec![event(&entry.object, "Cancelling deletion of Pod")].into()
            }
            None => Outcome::default(),
            Some(at) if at <= now => evict(context, &entry.object).into(),
            Some(at) => {
                self.waiting
                    .insert(key.clone(), Waiting { uid, first_seen });
                Outcome {
                    requeue_after: Some(at.saturating_since(now)),
                    ..Outcome::default()
                }
            }
        }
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
    let created = pod.metadata().creation_timestamp;
    let mut earliest: Option<Timestamp> = None;
    for taint in no_execute {
        let added = taint.time_added.unwrap_or(first_seen[&taint.key]);
        // Otherwise a workload that names a lost node would have each new pod evicted at once, and
        // would create pods without end.
        let since = created.map_or(added, |created| created.max(added));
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
