//! Silent nodes, and the effects of a node's conditions on its pods.
//!
//! Heartbeats are not objects: the engine calls [`Controller::heartbeat`], and only a transition is
//! written. A new leader has no heartbeats yet, so every node gets a whole grace period from then,
//! and again after the clock jumped. A node that is heard of again reports its own conditions; this
//! controller never writes that one is ready.

pub(crate) mod taint_eviction;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::SETTINGS;
use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::{Condition, FromJson, Node, READY};
use coracle_api::well_known::{ARCH_LABEL, BETA_ARCH_LABEL, BETA_OS_LABEL, OS_LABEL};
use coracle_api::workload::taint::MEMORY_PRESSURE;
use coracle_api::workload::taint::{NOT_READY, Taint, UNREACHABLE, UNSCHEDULABLE};
use coracle_api::{Fields, Object, ObjectKey, Revision, Uid};
use coracle_base::{Instant, Now};
use coracle_store::{Change, View};
use serde_json::{Value, json};

use crate::cursor::Cursor;
use crate::node::{NodeHealth, node_key};
use crate::object::{conditions_of, notice, patch, patch_status, value_of, warning};
use crate::{Action, Context, Controller, Outcome, Watch};

/// How long a new node may take to report for the first time.
const STARTUP_GRACE: Duration = Duration::from_mins(1);
/// A check that comes this late shows a busy leader, which may not have taken its heartbeats
/// either.
const LATE: Duration = Duration::from_secs(2);
/// How far apart evictions of nodes are (0.1 nodes a second), and in a large cluster of which more
/// than half is ill (0.01).
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
const EVICTION_INTERVAL_ILL: Duration = Duration::from_secs(100);
/// A cluster is unhealthy when more than two nodes, and this share of all, are not ready. A small
/// unhealthy cluster evicts nothing.
const ILL_PERCENT: usize = 55;
const SMALL_CLUSTER: usize = 50;
/// How many pods are marked at once, with an event each: this fits the manager's bound.
const PODS_MAX: usize = 40;

/// Conditions that keep pods away, the status in which they do, and the taint that says so.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", MEMORY_PRESSURE),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
];

/// Labels with their names from before Kubernetes 1.14, which every node still has: old manifests
/// choose nodes by them.
const OLD_LABELS: [(&str, &str); 2] = [(OS_LABEL, BETA_OS_LABEL), (ARCH_LABEL, BETA_ARCH_LABEL)];

/// The fields to read of a node.
const FIELDS: Fields = Fields::Only(&[
    ("spec", Fields::All),
    ("status", Fields::Only(&[("conditions", Fields::All)])),
]);

/// The node lifecycle controller.
#[derive(Debug, Default)]
pub(crate) struct NodeLifecycleController {
    /// The time of each node's last heartbeat, or of its first appearance.
    heard: BTreeMap<String, Instant>,
    /// Each node's Ready condition at the last reconcile.
    ready: BTreeMap<String, String>,
    /// The revision at which each node was ready and needed no action.
    healthy: BTreeMap<Arc<str>, Revision>,
    /// Nodes whose registration was reported.
    registered: BTreeMap<String, Option<Uid>>,
    /// When the next node may be evicted.
    next_eviction: Instant,
    /// When each node's silence should be checked next.
    due: BTreeMap<Arc<str>, Instant>,
    /// The nodes that are not ready or silent, as of `cursor`.
    ill: BTreeSet<Arc<str>>,
    cursor: Cursor,
}

impl Controller for NodeLifecycleController {
    fn name(&self) -> &'static str {
        "node-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(NODES),
            Watch::of_latest(PODS, silent_node_of_pod),
            Watch::of(SETTINGS, all_nodes),
        ]
    }

    fn heartbeat(&mut self, node: &str, now: Now) {
        // Only nodes that exist are remembered: a stranger's heartbeat must not fill the memory.
        if let Some(heard) = self.heard.get_mut(node) {
            *heard = now.mono;
        }
    }

    fn clock_jumped(&mut self, now: Now) {
        self.heard.values_mut().for_each(|heard| *heard = now.mono);
        self.next_eviction = self.next_eviction.max(now.mono + EVICTION_INTERVAL);
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let name: &str = &key.name;
        let Some(object) = context.view.object(key) else {
            self.forget(key);
            return Outcome::default();
        };
        if let Some(deadline) = self.healthy_until(context, object) {
            self.due.insert(Arc::clone(&key.name), deadline);
            return Outcome {
                requeue_after: Some(deadline.saturating_since(context.now.mono)),
                ..Outcome::default()
            };
        }
        // The values of thousands of nodes would displace all others in the view's cache.
        let value = object.fields(FIELDS);
        let node = Node(&value);
        let mut actions = Vec::new();
        if self
            .registered
            .insert(name.to_owned(), object.metadata().uid.clone())
            != Some(object.metadata().uid.clone())
        {
            let message = format!("Node {name} event: Registered Node {name} in Controller");
            actions.push(notice(object, "RegisteredNode", message));
        }
        let ready = node.ready().status();
        let before = self.ready.insert(name.to_owned(), ready.to_owned());
        let heard = self
            .heard
            .entry(name.to_owned())
            .or_insert(context.now.mono);
        if before.is_some_and(|before| before != ready) && ready != "Unknown" {
            // Only the node itself says whether it is ready: that is a sign of life, though its
            // next heartbeat is still to come.
            *heard = context.now.mono;
        }
        let never_reported = !node.ready().exists();
        let grace = if never_reported {
            STARTUP_GRACE
        } else {
            context.view.settings().node_grace()
        };
        let is_late = self
            .due
            .remove(name)
            .is_some_and(|due| context.now.mono > due + LATE);
        let deadline = *heard + grace;
        if deadline > context.now.mono {
            self.due.insert(Arc::clone(&key.name), deadline);
        } else if is_late {
            // The node gets the time for one more heartbeat. That check has no entry in `due`, so a
            // busy leader still finds dead nodes.
            *heard = *heard
                + context.now.mono.saturating_since(deadline)
                + context.view.settings().heartbeat_interval();
        }
        let silence = context.now.mono.saturating_since(*heard);
        if silence >= grace
            && let Some(action) = mark_unknown(context, object, &value, never_reported)
        {
            let message = format!("Node {name} status is now: NodeNotReady");
            actions.extend(action.then(notice(object, "NodeNotReady", message)));
            // Taints follow the condition, at the next look.
            return actions.into();
        }
        let (evict, wait) = self.may_evict(context, node);
        let mut changes = json!({});
        if let Some(taints) = taints(context, node, evict) {
            changes["spec"]["taints"] = taints;
        }
        if let Some(labels) = old_labels(object) {
            changes["metadata"]["labels"] = labels;
        }
        if changes != json!({}) {
            actions.push(patch(object, None, changes));
        }
        if !never_reported && ready != "True" {
            actions.extend(mark_pods(context, name));
        }
        if ready == "True" && actions.is_empty() {
            self.healthy
                .insert(Arc::clone(&key.name), object.revision());
        }
        let silent_at = grace.checked_sub(silence).filter(|left| !left.is_zero());
        Outcome {
            actions,
            requeue_after: [silent_at, wait].into_iter().flatten().min(),
            rest: Duration::ZERO,
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        let name: &str = &key.name;
        self.heard.remove(name);
        self.due.remove(name);
        self.ready.remove(name);
        self.healthy.remove(name);
        self.registered.remove(name);
    }
}

/// The settings concern every node.
fn all_nodes(view: &View, _settings: &Object) -> Vec<ObjectKey> {
    view.list(&NODES, None)
        .map(|node| node.key().clone())
        .collect()
}

/// A pod of a node that is not ready: it may have come to the node after that, or turned ready.
fn silent_node_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let silent = NodeHealth::under(view, pod)
        .is_some_and(|node| !node.ready.is_empty() && node.ready != "True");
    if silent {
        Vec::from_iter(node_key(pod))
    } else {
        Vec::new()
    }
}

/// The conditions of a silent node; `None` when they are unknown already.
fn mark_unknown(
    context: Context<'_>,
    node: &Object,
    value: &Value,
    never_reported: bool,
) -> Option<Action> {
    let now = context.now.wall.rfc3339();
    let (reason, message) = if never_reported {
        (
            "NodeStatusNeverUpdated",
            "Kubelet never posted node status.",
        )
    } else {
        ("NodeStatusUnknown", "Kubelet stopped posting node status.")
    };
    let mut conditions = conditions_of(value);
    for r#type in [READY, "MemoryPressure", "DiskPressure", "PIDPressure"] {
        let unknown = json!({
            "type": r#type, "status": "Unknown", "reason": reason, "message": message,
            "lastHeartbeatTime": now, "lastTransitionTime": now,
        });
        match conditions
            .iter_mut()
            .find(|condition| condition["type"] == r#type)
        {
            Some(old) if old["status"] == "Unknown" => {}
            Some(old) => {
                let heartbeat = old["lastHeartbeatTime"].clone();
                *old = unknown;
                old["lastHeartbeatTime"] = heartbeat;
            }
            None => conditions.push(unknown),
        }
    }
    patch_status(node, value, json!({ "conditions": conditions }))
}

impl NodeLifecycleController {
    /// The end of the grace of an unchanged, healthy node, unless it has passed. Such a node needs
    /// no decoding.
    fn healthy_until(&self, context: Context<'_>, node: &Object) -> Option<Instant> {
        let name: &str = &node.key().name;
        let heard = self
            .heard
            .get(name)
            .filter(|_| self.healthy.get(name) == Some(&node.revision()))?;
        let deadline = *heard + context.view.settings().node_grace();
        (deadline > context.now.mono).then_some(deadline)
    }

    /// How many nodes are not ready or silent. It reads only the nodes that changed since the last
    /// count.
    fn count_ill(&mut self, view: &View) -> usize {
        let changes = self.cursor.advance(view, &NODES);
        let nodes: Vec<&Arc<Object>> = if let Some(changes) = &changes {
            changes.iter().filter_map(Change::object).collect()
        } else {
            self.ill.clear();
            view.list(&NODES, None).collect()
        };
        for node in nodes {
            let key = node.key();
            if view
                .typed::<NodeHealth>(key)
                .is_some_and(|health| matches!(health.ready.as_str(), "False" | "Unknown"))
            {
                self.ill.insert(Arc::clone(&key.name));
            } else {
                self.ill.remove(&key.name);
            }
        }
        self.ill.len()
    }

    /// Whether pods may be driven off this node now, and when to ask again.
    fn may_evict(&mut self, context: Context<'_>, node: Node<'_>) -> (bool, Option<Duration>) {
        let Some(key) = silence_taint(node) else {
            return (false, None);
        };
        if has_taint(node, key, "NoExecute") {
            return (true, None);
        }
        let total = context.view.count(&NODES, None);
        let ill = self.count_ill(context.view);
        let mostly_ill = ill > 2 && ill * 100 >= ILL_PERCENT * total;
        if ill == total || (mostly_ill && total <= SMALL_CLUSTER) {
            // If no node is ready, the fault is probably the leader's: pods stay where they are.
            return (false, Some(EVICTION_INTERVAL));
        }
        let now = context.now.mono;
        if now < self.next_eviction {
            return (false, Some(self.next_eviction.saturating_since(now)));
        }
        self.next_eviction = now
            + if mostly_ill {
                EVICTION_INTERVAL_ILL
            } else {
                EVICTION_INTERVAL
            };
        (true, None)
    }
}

/// The taint of a node that is not ready, or silent.
fn silence_taint(node: Node<'_>) -> Option<&'static str> {
    match node.ready().status() {
        "False" => Some(NOT_READY),
        "Unknown" => Some(UNREACHABLE),
        _ => None,
    }
}

fn has_taint(node: Node<'_>, key: &str, effect: &str) -> bool {
    node.spec()
        .taints()
        .any(|taint| taint.key == key && taint.effect == effect)
}

/// The labels of old names that a node lacks, or that say something else than the new ones.
fn old_labels(node: &Object) -> Option<Value> {
    let labels = &node.metadata().labels;
    let wrong = OLD_LABELS
        .iter()
        .filter(|(name, old)| labels.contains_key(*name) && labels.get(*name) != labels.get(*old));
    let missing: serde_json::Map<String, Value> = wrong
        .map(|(name, old)| ((*old).to_owned(), labels[*name].as_str().into()))
        .collect();
    (!missing.is_empty()).then(|| missing.into())
}

/// The taints of a node with those that its conditions stand for; all others stay. `None` when it
/// has just these.
fn taints(context: Context<'_>, node: Node<'_>, evict: bool) -> Option<Value> {
    // Until it reports it keeps the taint that it registered with.
    node.ready().present()?;
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    if let Some(key) = silence_taint(node) {
        wanted.push((key, "NoSchedule"));
        if evict {
            wanted.push((key, "NoExecute"));
        }
    }
    let pressures = PRESSURES
        .iter()
        .filter(|(pressure, _)| node.status().conditions().of_type(pressure).is_true());
    wanted.extend(pressures.map(|(_, key)| (*key, "NoSchedule")));
    if node.spec().unschedulable() {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let ours = |key: &str, effect: &str| match key {
        NOT_READY | UNREACHABLE => matches!(effect, "NoSchedule" | "NoExecute"),
        _ => {
            effect == "NoSchedule"
                && (key == UNSCHEDULABLE || PRESSURES.iter().any(|(_, own)| *own == key))
        }
    };
    let stays =
        |Taint { key, effect, .. }| !ours(&key, &effect) || wanted.contains(&(&key, &effect));
    let before = node.spec().taints().json();
    let mut after: Vec<Value> = before
        .iter()
        .filter(|taint| stays(Taint::from_json(taint)))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !has_taint(node, key, effect) {
            after.push(
                json!({"key": key, "effect": effect, "timeAdded": context.now.wall.rfc3339()}),
            );
        }
    }
    if before == after.as_slice() {
        return None;
    }
    Some(if after.is_empty() {
        Value::Null
    } else {
        after.into()
    })
}

/// Pods of a silent node count as not ready, so that services leave them out.
fn mark_pods(context: Context<'_>, node: &str) -> Vec<Action> {
    let pods = context
        .view
        .by_attribute(&PODS, "spec.nodeName", node)
        .into_iter()
        .flatten();
    let mut actions = Vec::new();
    for object in context.refusals.pick(
        pods.filter(|object| is_ready(context, object)),
        PODS_MAX,
        |pod| pod.key(),
    ) {
        let Some(value) = value_of(context.view, object) else {
            continue;
        };
        let mut conditions = conditions_of(&value);
        for ready in conditions
            .iter_mut()
            .filter(|condition| Condition(condition).r#type() == READY)
        {
            ready["status"] = "False".into();
            ready["lastTransitionTime"] = context.now.wall.rfc3339().into();
        }

        actions.extend(patch_status(
            object,
            &value,
            json!({ "conditions": conditions }),
        ));
        actions.push(
            warning(object, "NodeNotReady", "Node is not ready").after([object.key().clone()]),
        );
    }
    actions
}

fn is_ready(context: Context<'_>, pod: &Object) -> bool {
    context
        .pods
        .pod(pod.key())
        .is_some_and(|entry| entry.pod.is_ready())
}

#[cfg(test)]
mod tests;
