//! Selectors of nodes. The scheduler, the node and the DaemonSet controller must agree on them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Operator, Requirement};

/// One `nodeSelectorTerm`: all of its requirements must hold; a term without any matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeTerm {
    labels: Vec<Requirement>,
    /// Requirements on `metadata.name`.
    fields: Vec<Requirement>,
}

impl NodeTerm {
    /// Reads a `v1.NodeSelectorTerm`.
    pub fn of(term: &Value) -> Self {
        Self { labels: requirements(&term["matchExpressions"]), fields: requirements(&term["matchFields"]) }
    }

    /// Whether the term selects the node of this name and these labels.
    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        if self.labels.is_empty() && self.fields.is_empty() {
            return false;
        }
        let names = || BTreeMap::from([("metadata.name".to_owned(), name.to_owned())]);
        self.labels.iter().all(|requirement| requirement.matches(labels))
            && (self.fields.is_empty() || self.fields.iter().all(|requirement| requirement.matches(&names())))
    }
}

fn requirements(expressions: &Value) -> Vec<Requirement> {
    let one = |expression: &Value| {
        let operator = match expression["operator"].as_str()? {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            "Gt" => Operator::GreaterThan,
            "Lt" => Operator::LessThan,
            _ => return None,
        };
        let values = expression["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        Some(Requirement { key: expression["key"].as_str().unwrap_or_default().to_owned(), operator, values })
    };
    expressions.as_array().into_iter().flatten().filter_map(one).collect()
}
