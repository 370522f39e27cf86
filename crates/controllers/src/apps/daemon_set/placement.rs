//! Which nodes a DaemonSet's template fits, and how a pod is pinned to its node.

use std::sync::Arc;

use coracle_api::Object;
use coracle_api::selector::RequiredNodes;
use coracle_api::typed::{FromJson, NodeSelectorTerm, NodeSpec, Pod, PodSpec};
use coracle_api::workload::taint::Toleration;
use coracle_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::object::value_of;
use crate::pod::PodEntry;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// The taints below `node.kubernetes.io/` that every daemon tolerates: a node may need its daemons
/// to recover.
const TOLERATED: [(&str, &str); 6] = [
    ("not-ready", "NoExecute"),
    ("unreachable", "NoExecute"),
    ("disk-pressure", "NoSchedule"),
    ("memory-pressure", "NoSchedule"),
    ("pid-pressure", "NoSchedule"),
    ("unschedulable", "NoSchedule"),
];

/// How a template fits a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// The node should have a pod.
    Runs,
    /// The node gets no pod, but keeps the one that it has.
    Stays,
    /// The node loses its pod.
    Leaves,
}

/// A node without its status, which is most of its size.
#[derive(Deserialize)]
struct Node {
    #[serde(default)]
    spec: Value,
}

/// The demands of a pod template on nodes.
pub(super) struct Placement<'a> {
    node_name: &'a str,
    required: RequiredNodes,
    /// The template's tolerations with those of every daemon: as a pod gets them, and parsed.
    tolerations: (Vec<Value>, Vec<Toleration>),
}

impl<'a> Placement<'a> {
    pub(super) fn of(spec: PodSpec<'a>) -> Self {
        let mut values = spec.tolerations().json().to_vec();
        let network = (spec.host_network()).then_some(("network-unavailable", "NoSchedule"));
        for (name, effect) in TOLERATED.into_iter().chain(network) {
            let added = json!({"key": format!("node.kubernetes.io/{name}"), "operator": "Exists", "effect": effect});
            values.retain(|own| {
                ["key", "operator", "effect"]
                    .into_iter()
                    .any(|field| own[field] != added[field])
            });
            values.push(added);
        }
        let parsed = values.iter().map(Toleration::from_json).collect();
        Self {
            node_name: spec.node_name(),
            required: RequiredNodes::of(spec),
            tolerations: (values, parsed),
        }
    }

    pub(super) fn fit(&self, view: &View, node: &Arc<Object>) -> Fit {
        let name = &*node.key().name;
        let labels = &node.metadata().labels;
        let is_selected =
            ["", name].contains(&self.node_name) && self.required.matches(name, labels);
        let Some(node) = view.decode::<Node>(node) else {
            return Fit::Stays;
        };
        let repels = |effect: &str| {
            NodeSpec(&node.spec)
                .taints()
                .any(|taint| taint.effect == effect && !taint.is_tolerated(&self.tolerations.1))
        };
        if !is_selected || repels("NoExecute") {
            Fit::Leaves
        } else if repels("NoSchedule") {
            Fit::Stays
        } else {
            Fit::Runs
        }
    }

    /// Completes the spec of the pod for a node.
    pub(super) fn pin(&self, spec: &mut Value, node: &str) {
        let term =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        spec["affinity"]["nodeAffinity"][REQUIRED] = json!({"nodeSelectorTerms": [term]});
        spec["tolerations"] = self.tolerations.0.clone().into();
    }
}

/// The node that a pod is bound to or waits for; empty if it names none.
pub(super) fn node_of(view: &View, entry: &PodEntry) -> String {
    if !entry.pod.spec.node_name.is_empty() {
        return entry.pod.spec.node_name.clone();
    }
    let pod = value_of(view, &entry.object).unwrap_or_default();
    let terms = Pod(&pod)
        .spec()
        .affinity()
        .node_affinity()
        .required()
        .node_selector_terms();
    let field = terms
        .flat_map(NodeSelectorTerm::match_fields)
        .find(|field| field.operator() == "In");
    field
        .and_then(|field| field.values().next())
        .unwrap_or_default()
        .to_owned()
}
