//! Detects unresponsive nodes, and applies the effects of a node's conditions to its pods.
//!
//! Heartbeats are not objects: the engine calls [`Controller::heartbeat`], and only transitions are
//! written. A new leader has not received any heartbeats yet, so every node gets a full grace
//! period, as it does after a clock jump. A node that comes back reports its own conditions; this
//! controller never marks a node as ready.
//!
//! A member's node is tainted as soon as it is [suspect](Node::is_suspect), so that it gets no new
//! pods. Everything else that reacts early to a silent machine reads that taint.

pub(crate) mod plans;
mod suspicion;
pub(crate) mod taint_eviction;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::{
    FAST_NODE_GRACE, FAST_WORKER_GRACE, FEATURE_FAST_FAILOVER, NODE_SUSPICION, SETTINGS,
    WORKER_SUSPICION,
};
use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::{Condition, FromJson, Node, READY};
use coracle_api::well_known::{ARCH_LABEL, BETA_ARCH_LABEL, BETA_OS_LABEL, OS_LABEL, WORKER_ROLE};
use coracle_api::workload::pod::is_declared;
use coracle_api::workload::taint::MEMORY_PRESSURE;
use coracle_api::workload::taint::{NOT_READY, Taint, UNREACHABLE, UNSCHEDULABLE};
use coracle_api::{Fields, Object, ObjectKey, Revision, Uid};
use coracle_base::{Instant, LookupMap, Now};
use coracle_store::{Change, View};
use serde_json::{Value, json};

use self::suspicion::Silences;
use crate::cursor::Cursor;
use crate::node::{NodeHealth, node_key};
use crate::object::{conditions_of, notice, patch, patch_status, value_of, warning};
use crate::{Action, Context, Controller, Outcome, Watch};

/// How long a new node may take to report for the first time.
const STARTUP_GRACE: Duration = Duration::from_mins(1);
/// A check that runs this late indicates a busy leader, which may not have processed its heartbeats
/// either.
const LATE: Duration = Duration::from_secs(2);
/// How often a node that is suspect, or about to be, is checked. The controller has to poll,
/// because a heartbeat does not trigger a reconcile.
const SUSPECT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// If the user has configured a grace period, a node must be silent for at least that period
/// divided by this number before it becomes suspect.
const SUSPICIONS_PER_GRACE: u32 = 4;
/// The interval between node evictions (0.1 nodes per second). A large cluster with more than half
/// of its nodes unhealthy uses the longer interval (0.01).
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
const EVICTION_INTERVAL_UNHEALTHY: Duration = Duration::from_secs(100);
/// A cluster is unhealthy if more than two nodes, and at least this percentage of all nodes, are
/// not ready. A small unhealthy cluster evicts nothing.
const UNHEALTHY_PERCENT: usize = 55;
const SMALL_CLUSTER: usize = 50;
/// The maximum number of pods marked not ready at once. With one Event each, they fit within the
/// manager's limit.
const PODS_MAX: usize = 40;

/// The node conditions that prevent scheduling when true, each with its taint.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", MEMORY_PRESSURE),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
];

/// Labels paired with their names from before Kubernetes 1.14. Every node still has the old ones,
/// because old manifests select nodes by them.
const OLD_LABELS: [(&str, &str); 2] = [(OS_LABEL, BETA_OS_LABEL), (ARCH_LABEL, BETA_ARCH_LABEL)];

/// The fields of a Node that this controller reads.
const FIELDS: Fields = Fields::Only(&[
    ("spec", Fields::All),
    (
        "status",
        Fields::Only(&[
            ("conditions", Fields::All),
            ("declaredFeatures", Fields::All),
        ]),
    ),
]);

#[derive(Debug, Default)]
pub(crate) struct NodeLifecycleController {
    /// The time of each node's last heartbeat, or of its first appearance.
    last_heartbeat: BTreeMap<String, Instant>,
    /// The default grace period of each node that declares [`FEATURE_FAST_FAILOVER`].
    fast: BTreeMap<String, Duration>,
    /// How long each node in `fast` has been silent.
    silences: Silences,
    /// Each node's Ready condition at the last reconcile.
    ready: BTreeMap<String, String>,
    /// The revision at which each node was last found ready and in need of no action. While the
    /// node keeps that revision, only its heartbeats have to be checked.
    healthy: LookupMap<Arc<str>, Revision>,
    /// The nodes for which the Event `RegisteredNode` has been recorded, with their UIDs.
    registered: LookupMap<String, Option<Uid>>,
    /// The earliest time at which another node may get a `NoExecute` taint.
    next_eviction: Instant,
    /// When each node should next be checked for missed heartbeats.
    due: LookupMap<Arc<str>, Instant>,
    /// The nodes that are not ready or are unreachable, as of `cursor`.
    unhealthy: BTreeSet<Arc<str>>,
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
        // Record only known nodes, so that unknown senders cannot fill up memory.
        if let Some(last_heartbeat) = self.last_heartbeat.get_mut(node) {
            *last_heartbeat = now.mono;
            self.silences.heard(node, now.mono);
        }
    }

    fn clock_jumped(&mut self, now: Now) {
        self.last_heartbeat
            .values_mut()
            .for_each(|last_heartbeat| *last_heartbeat = now.mono);
        self.next_eviction = self.next_eviction.max(now.mono + EVICTION_INTERVAL);
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let name: &str = &key.name;
        let Some(object) = context.view.object(key) else {
            self.forget(key);
            return Outcome::default();
        };
        let suspect_in = self.time_to_suspicion(context, object);
        if suspect_in != Some(Duration::ZERO)
            && let Some(deadline) = self.healthy_until(context, object)
        {
            self.due.insert(Arc::clone(&key.name), deadline);
            let lost_in = deadline.saturating_since(context.now.mono);
            return Outcome {
                requeue_after: next_check(suspect_in).into_iter().chain([lost_in]).min(),
                ..Outcome::default()
            };
        }
        // Bypass the view's cache, where thousands of decoded nodes would evict everything else.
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
        let has_become_fast = self.note_features(object, &value);
        if has_become_fast {
            self.silences
                .follow(name, node.is_suspect(), context.now.mono);
        }
        let has_reported = before.is_some_and(|before| before != ready) && ready != "Unknown";
        if has_reported {
            self.silences.heard(name, context.now.mono);
        }
        if has_become_fast && self.fast.len() == 2 {
            // A cluster's only node sends few heartbeats. It learns only now that it has a peer and
            // must send more, so restart its grace period.
            for other in self.fast.keys() {
                self.last_heartbeat.insert(other.clone(), context.now.mono);
            }
        }
        let never_reported = !node.ready().exists();
        let grace = if never_reported {
            STARTUP_GRACE
        } else {
            self.grace(context, name)
        };
        let last_heartbeat = self
            .last_heartbeat
            .entry(name.to_owned())
            .or_insert(context.now.mono);
        if has_become_fast || has_reported {
            // Only the node itself declares features and sets `Ready` to true or false, so these
            // changes count as heartbeats.
            *last_heartbeat = context.now.mono;
        }
        let is_late = self
            .due
            .remove(name)
            .is_some_and(|due| context.now.mono > due + LATE);
        let deadline = *last_heartbeat + grace;
        if deadline > context.now.mono {
            self.due.insert(Arc::clone(&key.name), deadline);
        } else if is_late {
            // Give the node time for one more heartbeat. The next check has no entry in `due` and
            // so cannot be late, which means that a busy leader still detects dead nodes.
            *last_heartbeat = *last_heartbeat
                + context.now.mono.saturating_since(deadline)
                + context.view.settings().heartbeat_interval().min(grace / 2);
        }
        let silence = context.now.mono.saturating_since(*last_heartbeat);
        if silence >= grace
            && let Some(action) = mark_unknown(context, object, &value, never_reported)
        {
            let message = format!("Node {name} status is now: NodeNotReady");
            actions.extend(action.then(notice(object, "NodeNotReady", message)));
            // The taints follow in the next reconcile, once the condition is stored.
            return actions.into();
        }
        let (evict, wait) = self.may_evict(context, node);
        let suspect_in = self.time_to_suspicion(context, object);
        // Suspicion only applies to a ready node. Any other node is already tainted because of its
        // `Ready` condition.
        let suspect_in = suspect_in.filter(|_| ready == "True");
        // A node that has announced its sleep need not fall silent first.
        let suspect_in = suspect_in.map(|left| {
            if node.is_sleeping() {
                Duration::ZERO
            } else {
                left
            }
        });
        let is_suspect = suspect_in == Some(Duration::ZERO);
        let mut changes = json!({});
        if let Some(taints) = taints(context, node, is_suspect, evict) {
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
        if ready == "True" && !is_suspect && actions.is_empty() {
            self.healthy
                .insert(Arc::clone(&key.name), object.revision());
        }
        let silent_at = grace.checked_sub(silence).filter(|left| !left.is_zero());
        Outcome {
            actions,
            requeue_after: [silent_at, wait, next_check(suspect_in)]
                .into_iter()
                .flatten()
                .min(),
            rest: Duration::ZERO,
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        let name: &str = &key.name;
        self.last_heartbeat.remove(name);
        self.fast.remove(name);
        self.silences.forget(name);
        self.due.remove(name);
        self.ready.remove(name);
        self.healthy.remove(name);
        self.registered.remove(name);
    }
}

/// Returns how long to wait before checking a node that becomes suspect in `suspect_in`.
fn next_check(suspect_in: Option<Duration>) -> Option<Duration> {
    suspect_in.map(|left| left.max(SUSPECT_CHECK_INTERVAL))
}

/// Returns all nodes, because the settings affect every one.
fn all_nodes(view: &View, _settings: &Object) -> Vec<ObjectKey> {
    view.list(&NODES, None)
        .map(|node| node.key().clone())
        .collect()
}

/// Returns a pod's node if that node is not ready. The pod may have been bound, or become ready,
/// after the node's pods were marked.
fn silent_node_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let silent = NodeHealth::under(view, pod)
        .is_some_and(|node| !node.ready.is_empty() && node.ready != "True");
    if silent {
        Vec::from_iter(node_key(pod))
    } else {
        Vec::new()
    }
}

/// Sets the conditions of an unresponsive node to `Unknown`. Returns `None` if they already are.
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
    /// Records in [`Self::fast`] whether the node declares fast failover. Returns `true` if it does
    /// and was not recorded before.
    fn note_features(&mut self, node: &Object, value: &Value) -> bool {
        let name: &str = &node.key().name;
        if !is_declared(value, FEATURE_FAST_FAILOVER) {
            self.fast.remove(name);
            self.silences.forget(name);
            return false;
        }
        let grace = if node.metadata().labels.contains_key(WORKER_ROLE) {
            FAST_WORKER_GRACE
        } else {
            FAST_NODE_GRACE
        };
        self.fast.insert(name.to_owned(), grace).is_none()
    }

    /// Returns how much longer a node may be silent before it becomes suspect. The result is zero
    /// if the node is already suspect, and `None` if it cannot become so.
    fn time_to_suspicion(&self, context: Context<'_>, node: &Object) -> Option<Duration> {
        let silence = self.silences.of(&node.key().name, context.now.mono)?;
        // A cluster's only node sends few heartbeats, and nothing could take over from it.
        if context.view.count(&NODES, None) < 2 {
            return None;
        }
        let default = if node.metadata().labels.contains_key(WORKER_ROLE) {
            WORKER_SUSPICION
        } else {
            NODE_SUSPICION
        };
        let grace = context.view.settings().node_grace_seconds;
        let configured = Duration::from_secs(grace.unwrap_or(0)) / SUSPICIONS_PER_GRACE;
        Some(default.max(configured).saturating_sub(silence))
    }

    /// Returns how long a node may be silent before its conditions are set to `Unknown`.
    ///
    /// A node with fast failover gets a short period, unless the user has configured one. But
    /// silence can also mean that the leader is the one with the problem, so the period depends on
    /// how many such nodes the leader has heard from recently.
    fn grace(&self, context: Context<'_>, name: &str) -> Duration {
        let settings = context.view.settings();
        let (Some(&short), None) = (self.fast.get(name), settings.node_grace_seconds) else {
            return settings.node_grace();
        };
        let silence = |node: &str| {
            let last = self.last_heartbeat.get(node);
            last.map_or(Duration::ZERO, |last| {
                context.now.mono.saturating_since(*last)
            })
        };
        let heard = self.fast.keys().filter(|node| silence(node) <= LATE);
        match heard.take(2).count() {
            // The leader hears no node, not even its own. Either the node is alone, or the leader's
            // machine is overloaded. Keep extending the period, up to that of an ordinary node.
            0 => settings.node_grace().min(silence(name) + short),
            // The leader hears only one node, so it may be cut off from all others. Give them all
            // the longest period. Otherwise a full member would be lost first, and its pods would
            // move to a worker that is just as unreachable.
            1 => self.fast.values().copied().max().unwrap_or(short),
            _ => short,
        }
    }

    /// Returns when the grace period of an unchanged, healthy node expires, unless it already has.
    /// Such a node does not need to be decoded.
    fn healthy_until(&self, context: Context<'_>, node: &Object) -> Option<Instant> {
        let name: &str = &node.key().name;
        let last_heartbeat = self
            .last_heartbeat
            .get(name)
            .filter(|_| self.healthy.get(name) == Some(&node.revision()))?;
        let deadline = *last_heartbeat + self.grace(context, name);
        (deadline > context.now.mono).then_some(deadline)
    }

    /// Counts the nodes that are not ready or are unreachable, reading only those that changed
    /// since the last count.
    fn count_unhealthy(&mut self, view: &View) -> usize {
        let changes = self.cursor.advance(view, &NODES);
        let nodes: Vec<&Arc<Object>> = if let Some(changes) = &changes {
            changes.iter().filter_map(Change::object).collect()
        } else {
            self.unhealthy.clear();
            view.list(&NODES, None).collect()
        };
        for node in nodes {
            let key = node.key();
            if view
                .typed::<NodeHealth>(key)
                .is_some_and(|health| matches!(health.ready.as_str(), "False" | "Unknown"))
            {
                self.unhealthy.insert(Arc::clone(&key.name));
            } else {
                self.unhealthy.remove(&key.name);
            }
        }
        self.unhealthy.len()
    }

    /// Returns whether pods may be evicted from this node now and, if not, when to check again.
    fn may_evict(&mut self, context: Context<'_>, node: Node<'_>) -> (bool, Option<Duration>) {
        let Some(key) = silence_taint(node) else {
            return (false, None);
        };
        // The rate limit applies only to adding the taint. A node that already has it keeps it.
        if has_taint(node, key, "NoExecute") {
            return (true, None);
        }
        let total = context.view.count(&NODES, None);
        let unhealthy = self.count_unhealthy(context.view);
        let mostly_unhealthy = unhealthy > 2 && unhealthy * 100 >= UNHEALTHY_PERCENT * total;
        if unhealthy == total || (mostly_unhealthy && total <= SMALL_CLUSTER) {
            // If all or most nodes are down, the fault is probably on the leader's side, so leave
            // the pods where they are.
            return (false, Some(EVICTION_INTERVAL));
        }
        let now = context.now.mono;
        if now < self.next_eviction {
            return (false, Some(self.next_eviction.saturating_since(now)));
        }
        self.next_eviction = now
            + if mostly_unhealthy {
                EVICTION_INTERVAL_UNHEALTHY
            } else {
                EVICTION_INTERVAL
            };
        (true, None)
    }
}

/// Returns the taint key for a node that is not ready or is unreachable.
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

/// Returns the legacy labels that a node lacks, or whose values differ from their current
/// equivalents.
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

/// Returns a node's taints, updated to match its conditions; other taints are preserved. Returns
/// `None` if nothing changes.
fn taints(context: Context<'_>, node: Node<'_>, is_suspect: bool, evict: bool) -> Option<Value> {
    // A node keeps the taint that it registered with until it first reports its status.
    node.ready().present()?;
    let mut desired: Vec<(&str, &str)> = Vec::new();
    if let Some(key) = silence_taint(node) {
        desired.push((key, "NoSchedule"));
        if evict {
            desired.push((key, "NoExecute"));
        }
    } else if is_suspect {
        desired.push((UNREACHABLE, "NoSchedule"));
    }
    let pressures = PRESSURES
        .iter()
        .filter(|(pressure, _)| node.status().conditions().of_type(pressure).is_true());
    desired.extend(pressures.map(|(_, key)| (*key, "NoSchedule")));
    if node.spec().unschedulable() || node.is_stopping() {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let ours = |key: &str, effect: &str| match key {
        NOT_READY | UNREACHABLE => matches!(effect, "NoSchedule" | "NoExecute"),
        _ => {
            effect == "NoSchedule"
                && (key == UNSCHEDULABLE || PRESSURES.iter().any(|(_, own)| *own == key))
        }
    };
    let stays =
        |Taint { key, effect, .. }| !ours(&key, &effect) || desired.contains(&(&key, &effect));
    let before = node.spec().taints().json();
    let mut after: Vec<Value> = before
        .iter()
        .filter(|taint| stays(Taint::from_json(taint)))
        .cloned()
        .collect();
    for (key, effect) in desired {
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

/// Marks the pods of a node that is not ready as not ready too, so that Services stop routing to
/// them.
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
