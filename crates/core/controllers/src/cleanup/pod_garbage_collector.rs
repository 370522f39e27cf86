//! Deletes leftover pods: pods of a deleted node, terminating pods that have no node or have ended
//! on a lost one, and terminated pods beyond a limit.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::Node;
use coracle_api::workload::pod::is_terminal;
use coracle_api::{Object, ObjectKey, Uid};
use coracle_base::{Instant, LookupMap, Timestamp};
use coracle_store::View;
use serde_json::{Value, json};

use crate::node::node_key;
use crate::object::{conditions_of, patch, patch_status, set_condition, value_of};
use crate::pod::PodEntry;
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

/// The maximum number of terminated pods to keep (Kubernetes' `--terminated-pod-gc-threshold`).
const TERMINATED_MAX: usize = 12_500;
/// How long a node must be missing before its pods are deleted. It may just be registering again.
const QUARANTINE: Duration = Duration::from_secs(40);

#[derive(Debug)]
pub(crate) struct PodGarbageCollector {
    terminated_max: usize,
    /// The terminated pods, oldest first.
    terminated: BTreeMap<(Option<Timestamp>, ObjectKey), Option<Uid>>,
    created: LookupMap<ObjectKey, Option<Timestamp>>,
    /// For each missing node that pods refer to, the time when it was first found missing.
    missing: LookupMap<String, Instant>,
}

impl Default for PodGarbageCollector {
    fn default() -> Self {
        Self::keeping(TERMINATED_MAX)
    }
}

impl PodGarbageCollector {
    /// Creates a collector that keeps this many terminated pods.
    pub(crate) fn keeping(terminated_max: usize) -> Self {
        Self {
            terminated_max,
            terminated: BTreeMap::new(),
            created: LookupMap::default(),
            missing: LookupMap::default(),
        }
    }

    fn forget_terminated(&mut self, key: &ObjectKey) {
        if let Some(created) = self.created.remove(key) {
            self.terminated.remove(&(created, key.clone()));
        }
    }

    fn note_terminated(&mut self, pod: &Object) {
        let key = pod.key().clone();
        let created = pod.metadata().creation_timestamp;
        self.forget_terminated(&key);
        self.created.insert(key.clone(), created);
        self.terminated
            .insert((created, key), pod.metadata().uid.clone());
    }

    fn surplus(&self) -> Vec<Action> {
        let surplus = self.terminated.len().saturating_sub(self.terminated_max);
        self.terminated
            .iter()
            .take(surplus)
            .map(|((_, key), uid)| force(key, uid.clone()))
            .collect()
    }
}

impl Controller for PodGarbageCollector {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of_latest(PODS, leftover),
            Watch::of(NODES, pods_of_gone_node),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        if key.resource == NODES {
            self.missing.remove(&*key.name);
            return Outcome::default();
        }
        let Some(entry) = context.pods.pod(key) else {
            self.forget_terminated(key);
            return Outcome::default();
        };
        if entry.pod.is_terminal() && !entry.is_terminating() {
            self.note_terminated(&entry.object);
        } else {
            self.forget_terminated(key);
        }
        let node = &entry.pod.spec.node_name;
        if node.is_empty() {
            if !entry.is_terminating() {
                return self.surplus().into();
            }
            // No node will terminate this pod, and a finalizer's owner may be waiting for a
            // terminal phase.
            if !entry.pod.is_terminal() && !entry.object.metadata().finalizers.is_empty() {
                return vec![patch(
                    &entry.object,
                    Some("status"),
                    json!({"status": {"phase": "Failed"}}),
                )]
                .into();
            }
            return vec![force(key, entry.object.metadata().uid.clone())].into();
        }
        if context
            .view
            .object(&ObjectKey::new(NODES, "", node))
            .is_some()
        {
            self.missing.remove(node);
            let pod = &entry.object;
            if awaits_only_removal(pod) && is_lost(context.view, &ObjectKey::new(NODES, "", node)) {
                return vec![force(key, pod.metadata().uid.clone())].into();
            }
            return self.surplus().into();
        }
        let since = *self.missing.entry(node.clone()).or_insert(context.now.mono);
        let missing = context.now.mono.saturating_since(since);
        if missing < QUARANTINE {
            return Outcome {
                actions: self.surplus(),
                requeue_after: Some(QUARANTINE.saturating_sub(missing)),
                ..Outcome::default()
            };
        }
        let message = "PodGC: node no longer exists";
        fail_and_force(context, entry, "DeletionByPodGC", message).into()
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        // A failure to delete a surplus pod is unrelated to the pod being reconciled, so it gets no
        // Event.
        failure
            .warning(object)
            .filter(|_| failure.target == *object.key())
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.forget_terminated(key);
    }
}

/// Returns the pod's key if it has terminated, has lost its node, or is terminating without one.
fn leftover(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let is_terminating = pod.is_terminating();
    let is_leftover = is_terminal(pod.attribute("status.phase"))
        || node_key(pod).map_or(is_terminating, |node| view.object(&node).is_none());
    if is_leftover {
        vec![pod.key().clone()]
    } else {
        Vec::new()
    }
}

/// Returns the pods of a deleted node. For an existing node it returns the node's own key, which
/// ends its quarantine, and the pods that a lost one can no longer remove.
fn pods_of_gone_node(view: &View, node: &Object) -> Vec<ObjectKey> {
    let exists = view.object(node.key()).is_some();
    let mut keys = Vec::from_iter(exists.then(|| node.key().clone()));
    if !exists || is_lost(view, node.key()) {
        let pods = view.by_attribute(&PODS, "spec.nodeName", &node.key().name);
        let pods = pods.into_iter().flatten();
        let left = pods.filter(|pod| !exists || awaits_only_removal(pod));
        keys.extend(left.map(|pod| pod.key().clone()));
    }
    keys
}

/// Whether a deleted pod has ended, and its node has yet to remove the object. A StatefulSet creates
/// no replacement until then.
fn awaits_only_removal(pod: &Object) -> bool {
    pod.is_terminating()
        && pod.metadata().deletion_grace_period_seconds != Some(0)
        && is_terminal(pod.attribute("status.phase"))
}

fn is_lost(view: &View, node: &ObjectKey) -> bool {
    let node = view.typed::<Value>(node);
    node.is_some_and(|node| Node(&node).is_lost())
}

/// Deletes a pod immediately, since there is no node agent to stop it gracefully.
pub(crate) fn force(key: &ObjectKey, uid: Option<Uid>) -> Action {
    Action::Delete {
        key: key.clone(),
        uid,
        revision: None,
        propagation: None,
        grace_period: Some(0),
    }
}

/// Marks a pod as failed through no fault of its own, and deletes it without its node's help.
pub(crate) fn fail_and_force(
    context: Context<'_>,
    entry: &PodEntry,
    reason: &str,
    message: &str,
) -> Vec<Action> {
    let mut actions = Vec::new();
    if !entry.pod.is_terminal()
        && let Some(value) = value_of(context.view, &entry.object)
    {
        let mut conditions = conditions_of(&value);
        set_condition(
            &mut conditions,
            "DisruptionTarget",
            "True",
            reason,
            message,
            context.now.wall,
        );
        actions.extend(patch_status(
            &entry.object,
            &value,
            json!({"phase": "Failed", "conditions": conditions}),
        ));
    }
    let key = entry.object.key();
    actions.push(force(key, entry.object.metadata().uid.clone()).after([key.clone()]));
    actions
}

#[cfg(test)]
mod tests;
