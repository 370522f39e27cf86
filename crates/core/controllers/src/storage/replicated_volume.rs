//! Places the copies of replicated volumes, assigns their writers, and replaces the pods of a lost
//! writer.
//!
//! The rules are in [`coracle_volume::placement`]. This controller collects their input and stores
//! their result. The writer follows the pods: the scheduler chooses a node with a current copy, and
//! that node becomes the writer once no pod on the previous one uses the claim.

pub(crate) mod failover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::resources::{
    NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES,
};
use coracle_api::storage::{self, PLACEMENT, REPLICATED_DRIVER, SELECTED_NODE, attribute};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use coracle_api::well_known::CONTROL_PLANE_ROLE;
use coracle_api::workload::pod::is_terminal;
use coracle_api::{Object, ObjectKey};
use coracle_base::{Instant, Now, OrderBy as _};
use coracle_store::View;
use coracle_volume::placement::{
    COPIES, CopyState, Demand, NodeState, Observed, Outage, Placement,
};
use coracle_volume::{ReplicatedVolume, placement_annotations, report_annotations};
use serde_json::{Value, json};

use self::failover::Timers;
use super::persistent_volume::uses;
use crate::object::{notice, patch, read, warning};
use crate::{Action, Context, Controller, Outcome, Verb, Watch};

/// The controller of the PersistentVolumes of `replicated.coracle.dev`.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedVolumeController {
    volumes: BTreeMap<ObjectKey, Memory>,
    /// When the leader's machine last woke up, or its clock was set.
    clock_jumped_at: Option<Instant>,
}

/// What the controller remembers about one volume. If a change of leader loses it, the only effect
/// is that Events are repeated and waits start over.
#[derive(Debug, Default)]
struct Memory {
    /// The Events of the last reconcile that produced nothing but Events. They are not recorded
    /// again while they stay the same.
    reported: Vec<Action>,
    timers: Timers,
}

/// A volume, with all the state that the controller needs to decide about it.
#[derive(Debug)]
struct Situation<'a> {
    /// The object that gets the volume's Events: its claim, or else the volume itself.
    subject: &'a Object,
    placement: &'a Placement,
    observed: Observed,
    /// The scheduled pods that use the claim and have not terminated, oldest first.
    pods: Vec<&'a Arc<Object>>,
}

impl Controller for ReplicatedVolumeController {
    fn name(&self) -> &'static str {
        "replicated-volume-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of_latest(PERSISTENT_VOLUMES, |_, volume| {
                Vec::from_iter(may_be_replicated(volume).then(|| volume.key().clone()))
            }),
            Watch::of_latest(PERSISTENT_VOLUME_CLAIMS, |view, claim| {
                keys(volumes_of(view, claim.key()))
            }),
            Watch::of_latest(PODS, |view, pod| {
                keys(storage::claims_of(pod).flat_map(|claim| volumes_of(view, &claim)))
            }),
            Watch::of_latest(NODES, |view, _| keys(all_volumes(view))),
            Watch::of_latest(STORAGE_CLASSES, |view, _| keys(all_volumes(view))),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let found = read(context.view, key)
            .filter(|(_, value)| PersistentVolume(value).replicated_handle().is_some());
        let Some((object, value)) = found else {
            self.forget(key);
            return Outcome::default();
        };
        let memory = self.volumes.entry(key.clone()).or_default();
        if let Some(jumped_at) = self.clock_jumped_at {
            memory.timers.nodes_return(jumped_at);
        }
        let volume = PersistentVolume(&value);
        let mut outcome = decide(context, &object, volume, &mut memory.timers);
        let actions = &mut outcome.actions;
        if actions.iter().all(|action| action.verb() == Verb::Event) {
            let before = std::mem::replace(&mut memory.reported, actions.clone());
            actions.retain(|event| !before.contains(event));
        }
        outcome
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.volumes.remove(key);
    }

    fn clock_jumped(&mut self, now: Now) {
        self.clock_jumped_at = Some(now.mono);
    }
}

/// Returns the nodes that may get a new copy of a volume of this class.
pub(super) fn eligible_nodes<'a>(
    view: &'a View,
    class: StorageClass<'a>,
) -> impl Iterator<Item = (&'a str, NodeState)> {
    view.list(&NODES, None)
        // Only full members hold copies. Checking their label first avoids decoding thousands of
        // workers and fake nodes.
        .filter(|node| node.metadata().labels.contains_key(CONTROL_PLANE_ROLE))
        .filter(move |node| class.allows(&node.metadata().labels))
        .filter_map(|node| Some((&*node.key().name, NodeState::stored(node)?)))
        .filter(|(_, state)| state.eligible)
}

/// Rules out local volumes without decoding them: only they have the attribute that names a node.
fn may_be_replicated(volume: &Object) -> bool {
    volume.attribute(attribute::NODE).is_empty()
}

fn all_volumes(view: &View) -> impl Iterator<Item = &Arc<Object>> {
    view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, "")
}

fn volumes_of<'a>(
    view: &'a View,
    claim: &ObjectKey,
) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
    let claim = storage::claim_attribute(claim);
    view.indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, &claim)
        .filter(|volume| may_be_replicated(volume))
}

fn keys<'a>(objects: impl Iterator<Item = &'a Arc<Object>>) -> Vec<ObjectKey> {
    objects.map(|object| object.key().clone()).collect()
}

fn node_of(pod: &Object) -> &str {
    pod.attribute("spec.nodeName")
}

fn decide(
    context: Context<'_>,
    object: &Object,
    volume: PersistentVolume<'_>,
    timers: &mut Timers,
) -> Outcome {
    let view = context.view;
    let Some(replicated) = ReplicatedVolume::of(volume) else {
        let message = format!("The annotation {PLACEMENT} cannot be read, so nothing is changed");
        return vec![warning(object, "InvalidPlacement", message)].into();
    };
    let stored_claim = storage::claim_of(object)
        .and_then(|key| read(view, &key))
        .filter(|(_, claim)| volume.is_reserved_for(PersistentVolumeClaim(claim)));
    let claim_object = stored_claim.as_ref().map(|(claim, _)| &**claim);
    let claim_value = stored_claim.as_ref().map(|(_, claim)| &**claim);
    let claim = PersistentVolumeClaim(claim_value.unwrap_or(&Value::Null));
    let pods = claim_object
        .filter(|_| !claim.is_database())
        .map_or_else(Vec::new, |claim| pods_of(view, claim.key()));
    let mut situation = Situation {
        subject: claim_object.unwrap_or(object),
        placement: &replicated.placement,
        observed: observe(view, volume, &replicated),
        pods,
    };
    situation.observed.demand = situation.demand(volume, claim);
    situation.count_copies(view);

    let next = replicated.placement.reconcile(&situation.observed);
    if next != replicated.placement {
        // The rules are only safe if the placement has not changed since it was read, so the patch
        // is conditional on the volume's revision.
        let mut actions = vec![annotate(object, &placement_annotations(&next))];
        let events = situation.describe_change(&next).into_iter();
        actions.extend(events.map(|event| event.after([object.key().clone()])));
        return actions.into();
    }
    let is_stale = |node: &&String| replicated.placement.copy_on(node).is_none();
    if let Some(node) = replicated.reports.keys().find(is_stale) {
        return vec![annotate(object, &report_annotations(node, None))].into();
    }
    let mut outcome = failover::replace_pods(context, &situation, timers);
    if let Some(claim) = claim_object {
        let deletions = failover::finish_interrupted(view, claim.key());
        outcome.actions.extend(deletions);
    }
    outcome.actions.extend(situation.warnings());
    outcome
}

fn annotate(volume: &Object, annotations: &Value) -> Action {
    patch(
        volume,
        None,
        json!({"metadata": {"annotations": annotations}}),
    )
}

fn pods_of<'a>(view: &'a View, claim: &ObjectKey) -> Vec<&'a Arc<Object>> {
    // A pod that was deleted by force can remain in the API because of its finalizers, but it no
    // longer counts as a user of the claim.
    let is_running = |pod: &Object| {
        !node_of(pod).is_empty()
            && !is_terminal(pod.attribute("status.phase"))
            && pod.metadata().deletion_grace_period_seconds != Some(0)
    };
    let mut pods: Vec<_> = view
        .list(&PODS, Some(&claim.namespace))
        .filter(|pod| uses(pod, claim) && is_running(pod))
        .collect();
    pods.order_by_key(|pod| pod.metadata().creation_timestamp);
    pods
}

/// Collects the nodes that have a copy or may get one.
fn observe(view: &View, volume: PersistentVolume<'_>, replicated: &ReplicatedVolume) -> Observed {
    let mut observed = replicated.observe(|name| {
        let state = NodeState::stored(view.object(&ObjectKey::new(NODES, "", name))?)?;
        Some(NodeState {
            eligible: false,
            ..state
        })
    });
    // The class restricts the nodes only if it is a replicated one. It may have been deleted, or
    // the volume may have been converted from a local one and still name its old class.
    let class = view
        .typed::<Value>(&storage::class_of(volume.json()))
        .filter(|class| StorageClass(class).provisioner() == REPLICATED_DRIVER);
    let class = StorageClass(class.as_deref().unwrap_or(&Value::Null));
    let eligible = eligible_nodes(view, class).map(|(name, state)| (name.to_owned(), state));
    observed.nodes.extend(eligible);
    observed
}

impl Situation<'_> {
    /// Returns the node whose pods may use the volume.
    ///
    /// That is the writer's node for as long as it has any such pod, so that a terminating pod can
    /// finish its writes. Otherwise it is the node of the oldest pod that is not terminating, among
    /// the nodes that have a copy or may get one.
    fn host(&self) -> Option<&str> {
        let is_usable = |node: &&str| self.observed.nodes.contains_key(*node);
        let writer = self
            .placement
            .writer_node()
            .filter(|writer| self.pods.iter().any(|pod| node_of(pod) == *writer));
        let mut staying = self.pods.iter().filter(|pod| !pod.is_terminating());
        writer.or_else(|| staying.find_map(|pod| Some(node_of(pod)).filter(is_usable)))
    }

    /// Returns where the volume needs its writer.
    fn demand(&self, volume: PersistentVolume<'_>, claim: PersistentVolumeClaim<'_>) -> Demand {
        if let Some(host) = self.host() {
            return Demand::Node(host.to_owned());
        }
        // A restore is about to write the volume's files, on the node that its order names.
        if let Some(order) = volume.pending_move() {
            return Demand::Node(order.to);
        }
        if claim.is_database() {
            return Demand::Anywhere;
        }
        // The scheduler has reserved room for the claim's first pod on the selected node, so a new
        // volume needs a copy there.
        match claim.metadata().annotations().get(SELECTED_NODE) {
            Some(node) if self.placement.copies.is_empty() => Demand::Node(node.to_owned()),
            _ => Demand::Nowhere,
        }
    }

    /// Counts each node's copies of all volumes, if the rules have to choose between nodes.
    ///
    /// A pod can only run where all its claims have a copy. The nodes of a pod's other claims
    /// therefore count as empty, so that the claims end up together.
    fn count_copies(&mut self, view: &View) {
        if self.observed.nodes.len() <= COPIES || self.placement.staying().count() >= COPIES {
            return;
        }
        let claim = self.subject.key();
        let neighbors: BTreeSet<ObjectKey> = view
            .list(&PODS, Some(&claim.namespace))
            .filter(|pod| uses(pod, claim))
            .flat_map(|pod| storage::claims_of(pod))
            .collect();
        let mut preferred = BTreeSet::new();
        for object in all_volumes(view) {
            let Some(other) = ReplicatedVolume::stored(object) else {
                continue;
            };
            let is_neighbor = storage::claim_of(object).is_some_and(|it| neighbors.contains(&it));
            for copy in other.placement.staying() {
                if let Some(node) = self.observed.nodes.get_mut(&copy.node) {
                    node.copies += 1;
                }
                preferred.extend(is_neighbor.then(|| copy.node.clone()));
            }
        }
        for (name, node) in &mut self.observed.nodes {
            node.copies = if preferred.contains(name) {
                0
            } else {
                node.copies + 1
            };
        }
    }

    /// Returns the Events for a change of the placement.
    fn describe_change(&self, next: &Placement) -> Vec<Action> {
        let mut events = Vec::new();
        let added: Vec<&str> = next
            .copies
            .iter()
            .filter(|copy| self.placement.copy(copy.id).is_none())
            .map(|copy| copy.node.as_str())
            .collect();
        if !added.is_empty() {
            let message = format!("Creating a copy on {}", added.join(", "));
            events.push(notice(self.subject, "CopyPlaced", message));
        }
        for copy in self.placement.staying() {
            if next.staying().all(|kept| kept.id != copy.id) {
                let message = format!("Giving up the copy on {}", copy.node);
                events.push(notice(self.subject, "CopyRetired", message));
            }
        }
        if let Some(node) = next.writer_node()
            && next.epoch != self.placement.epoch
        {
            let message = format!("Node {node} writes in epoch {}", next.epoch);
            events.push(notice(self.subject, "WriterAssigned", message));
        }
        events
    }

    /// Whether a copy on a ready node has just been created. The leader may report it as a voter
    /// before the copy itself reports that it runs.
    fn has_new_copy(&self) -> bool {
        self.placement.copies.iter().any(|copy| {
            let node = self.observed.nodes.get(&copy.node);
            let report = self.observed.report_of(copy);
            node.is_some_and(|node| node.ready)
                && report.is_some_and(|report| report.state == CopyState::Created)
        })
    }

    /// Returns warnings about the problems that the controller cannot solve itself.
    fn warnings(&self) -> Vec<Action> {
        let mut events = Vec::new();
        match self.placement.outage(&self.observed) {
            None => {}
            Some(Outage::NoMajority { .. }) if self.has_new_copy() => {}
            Some(Outage::NoMajority { healthy, voters }) => {
                let message = format!(
                    "Only {healthy} of {voters} copies are available, so writes wait and then fail"
                );
                events.push(warning(self.subject, "NoMajority", message));
            }
            Some(outage) => {
                let message = format!("The volume cannot commit, because {outage}");
                events.push(warning(self.subject, "CannotCommit", message));
            }
        }
        let host = self.host();
        let claim = &self.subject.key().name;
        for pod in self.pods.iter().filter(|pod| !pod.is_terminating()) {
            let message = match host {
                Some(host) if host == node_of(pod) => continue,
                Some(host) if self.is_being_vacated(host) => continue,
                Some(host) => {
                    format!("The replicated claim {claim:?} is in use on node {host:?}")
                }
                None => format!("The pod's node cannot take a copy of the claim {claim:?}"),
            };
            events.push(warning(pod, "FailedAttachVolume", message));
        }
        events
    }

    /// Whether all of the claim's pods on a node are terminating. That is a normal step when the
    /// claim moves to another node, so the pods that wait for it need no warning.
    fn is_being_vacated(&self, node: &str) -> bool {
        let mut there = self.pods.iter().filter(|pod| node_of(pod) == node);
        there.all(|pod| pod.is_terminating())
    }
}

#[cfg(test)]
mod tests;
