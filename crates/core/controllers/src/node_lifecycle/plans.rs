//! Decides which pods of a lost member can be replaced, and caches the result.
//!
//! Pods are evicted one at a time, but their replacements compete for the room on the other nodes.
//! So the decision is made for all pods of a node at once, in a [`Plan`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::resources::PODS;
use coracle_api::{Object, ObjectKey, Revision};
use coracle_base::Instant;

use crate::Context;
use crate::mobility::{Occasion, Stay, forecast_without, reason_to_stay, staying_pods};
use crate::pod::PodEntry;

/// How long a plan remains in use although the cluster has changed. Making a plan reads all pods,
/// which is too expensive to repeat after every change.
const PLAN_LIFETIME: Duration = Duration::from_secs(2);

/// The outcome of replacing all pods of one node, which compete for the room on the others.
#[derive(Debug)]
pub(crate) struct Plan {
    made_at: Instant,
    revision: Revision,
    pods: BTreeSet<ObjectKey>,
    staying: BTreeMap<ObjectKey, Stay>,
}

impl Plan {
    pub(crate) fn new(context: Context<'_>, node: &str) -> Self {
        let view = context.view;
        let pods = view.indexed(&PODS, "spec.nodeName", node);
        let pods: Vec<&Object> = pods
            .filter_map(|pod| context.pods.pod(pod.key()))
            // The stand-in of a pod already takes up room, and no further replacement will come.
            .filter(|entry| entry.is_active() && !entry.has_stand_in())
            .map(|entry| &*entry.object)
            .collect();
        let mut forecast = forecast_without(view, node);
        Self {
            made_at: context.now.mono,
            revision: view.revision(),
            pods: pods.iter().map(|pod| pod.key().clone()).collect(),
            staying: staying_pods(view, &mut forecast, &pods, Occasion::Loss),
        }
    }

    /// Returns what keeps one of the node's pods there.
    pub(crate) fn reason_to_stay(&self, pod: &Object) -> Option<&Stay> {
        self.staying.get(pod.key())
    }

    /// Whether a replacement would take the place of a pod on another node.
    pub(crate) fn preempts(&self) -> bool {
        self.staying.keys().any(|pod| !self.pods.contains(pod))
    }

    fn is_current(&self, context: Context<'_>) -> bool {
        self.revision == context.view.revision() || context.now.mono < self.made_at + PLAN_LIFETIME
    }
}

/// The recent plans, by node.
#[derive(Debug, Default)]
pub(super) struct Plans(BTreeMap<String, Plan>);

impl Plans {
    /// Returns why a pod must stay on its node, or `None` if it may be evicted. The node must
    /// belong to a member that is down.
    pub(super) fn reason_to_stay(&mut self, context: Context<'_>, pod: &Object) -> Option<Stay> {
        // Check the pod by itself first. That needs no plan, and uses the current state, whereas a
        // plan can be slightly out of date.
        if let Some(reason) = reason_to_stay(context.view, pod, Occasion::Loss) {
            return Some(reason);
        }
        let entry = context.pods.pod(pod.key());
        if entry.is_some_and(PodEntry::has_stand_in) {
            return None;
        }
        let node = pod.attribute("spec.nodeName");
        // Drop the plans that have expired, and this node's plan if it was made without this pod.
        self.0.retain(|name, plan| {
            plan.is_current(context) && (name != node || plan.pods.contains(pod.key()))
        });
        let entry = self.0.entry(node.to_owned());
        let plan = entry.or_insert_with(|| Plan::new(context, node));
        plan.reason_to_stay(pod).cloned()
    }
}
