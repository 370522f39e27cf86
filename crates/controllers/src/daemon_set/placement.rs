//! Which nodes a DaemonSet's template fits, and how a pod is tied to its node.

use std::sync::Arc;

use coracle_api::selector::NodeTerm;
use coracle_api::{LabelSelector, Object};
use coracle_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::object::{list, text, value_of};
use crate::pod::{PodEntry, Toleration};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// The taints below `node.kubernetes.io/` that every daemon tolerates: a node may need its daemons to recover.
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
    selector: LabelSelector,
    terms: Option<Vec<NodeTerm>>,
    /// The template's tolerations with those of every daemon: as a pod gets them, and parsed.
    tolerations: (Vec<Value>, Vec<Toleration>),
}

impl<'a> Placement<'a> {
    pub(super) fn of(spec: &'a Value) -> Self {
        let mut values = list(&spec["tolerations"]).to_vec();
        let network = (spec["hostNetwork"] == true).then_some(("network-unavailable", "NoSchedule"));
        for (name, effect) in TOLERATED.into_iter().chain(network) {
            let added = json!({"key": format!("node.kubernetes.io/{name}"), "operator": "Exists", "effect": effect});
            values.retain(|own| ["key", "operator", "effect"].into_iter().any(|field| own[field] != added[field]));
            values.push(added);
        }
        let parsed = values.iter().filter_map(|value| Toleration::deserialize(value).ok()).collect();
        Self {
            node_name: text(&spec["nodeName"]),
            selector: LabelSelector::from_map(&spec["nodeSelector"]),
            terms: terms(spec).as_array().map(|terms| terms.iter().map(NodeTerm::of).collect()),
            tolerations: (values, parsed),
        }
    }

    pub(super) fn fit(&self, view: &View, node: &Arc<Object>) -> Fit {
        let (name, labels) = (&*node.key().name, &node.metadata().labels);
        let is_selected = ["", name].contains(&self.node_name)
            && self.selector.matches(labels)
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)));
        let Some(node) = view.decode::<Node>(node) else { return Fit::Stays };
        let repels = |effect: &str| {
            list(&node.spec["taints"]).iter().filter(|taint| taint["effect"] == effect).any(|taint| {
                !self.tolerations.1.iter().any(|own| own.tolerates(text(&taint["key"]), text(&taint["value"]), effect))
            })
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
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        spec["affinity"]["nodeAffinity"][REQUIRED] = json!({"nodeSelectorTerms": [term]});
        spec["tolerations"] = self.tolerations.0.clone().into();
    }
}

fn terms(spec: &Value) -> &Value {
    &spec["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
}

/// The node that a pod is bound to or waits for; empty if it names none.
pub(super) fn node_of(view: &View, entry: &PodEntry) -> String {
    if !entry.pod.spec.node_name.is_empty() {
        return entry.pod.spec.node_name.clone();
    }
    let pod = value_of(view, &entry.object).unwrap_or_default();
    let mut fields = list(terms(&pod["spec"])).iter().flat_map(|term| list(&term["matchFields"]));
    fields.find(|field| field["operator"] == "In").map_or("", |field| text(&field["values"][0])).to_owned()
}
