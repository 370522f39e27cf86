//! Node selectors, on which the scheduler, the node and the DaemonSet controller must agree.

use std::collections::BTreeMap;

use super::{LabelSelector, Operator, Requirement};
use crate::typed::{List, NodeSelectorRequirement, NodeSelectorTerm, PodSpec};

/// The nodes that a pod's `nodeSelector` and required node affinity allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredNodes {
    selector: LabelSelector,
    /// At least one term must match. `None` if the pod has no required affinity.
    terms: Option<Vec<NodeTerm>>,
}

impl RequiredNodes {
    /// Reads a pod's spec.
    pub fn of(spec: PodSpec<'_>) -> Self {
        let required = spec.affinity().node_affinity().required().present();
        let terms =
            required.map(|required| required.node_selector_terms().map(NodeTerm::of).collect());
        Self {
            selector: LabelSelector::from_map(spec.node_selector().json()),
            terms,
        }
    }

    /// Whether the pod may run on a node with this name and these labels.
    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.selector.matches(labels)
            && self
                .terms
                .as_ref()
                .is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }
}

/// One `nodeSelectorTerm`. All of its requirements must hold, and an empty term matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeTerm {
    labels: Vec<Requirement>,
    /// Requirements on `metadata.name`.
    fields: Vec<Requirement>,
}

impl NodeTerm {
    /// Reads a `v1.NodeSelectorTerm`.
    pub fn of(term: NodeSelectorTerm<'_>) -> Self {
        Self {
            labels: requirements(term.match_expressions()),
            fields: requirements(term.match_fields()),
        }
    }

    /// Whether the term selects a node with this name and these labels.
    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        if self.labels.is_empty() && self.fields.is_empty() {
            return false;
        }
        let names = || BTreeMap::from([("metadata.name".to_owned(), name.to_owned())]);
        self.labels
            .iter()
            .all(|requirement| requirement.matches(labels))
            && (self.fields.is_empty()
                || self
                    .fields
                    .iter()
                    .all(|requirement| requirement.matches(&names())))
    }
}

fn requirements(expressions: List<'_, NodeSelectorRequirement<'_>>) -> Vec<Requirement> {
    let one = |expression: NodeSelectorRequirement<'_>| {
        let operator = match expression.operator() {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            "Gt" => Operator::GreaterThan,
            "Lt" => Operator::LessThan,
            _ => return None,
        };
        let values = expression.values().map(str::to_owned).collect();
        Some(Requirement {
            key: expression.key().to_owned(),
            operator,
            values,
        })
    };
    expressions.filter_map(one).collect()
}
