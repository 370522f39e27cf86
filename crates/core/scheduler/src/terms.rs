//! Selector terms of pods: affinities to other pods, and spread constraints.

use std::collections::BTreeMap;

use coracle_api::LabelSelector;
use coracle_api::typed::{List, PodAffinityTerm, TopologySpreadConstraint};

use coracle_api::selector::{Operator, Requirement};
use serde_json::Value;

pub(crate) type Labels = BTreeMap<String, String>;

/// A pod affinity or anti-affinity term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodTerm {
    selector: LabelSelector,
    namespaces: Vec<String>,
    namespace_selector: Option<LabelSelector>,
    pub(crate) topology_key: String,
}

impl PodTerm {
    /// Reads a term of a pod in `namespace` with these labels.
    pub(crate) fn of(term: PodAffinityTerm<'_>, namespace: &str, labels: &Labels) -> Self {
        let mut namespaces: Vec<String> = term.namespaces().map(str::to_owned).collect();
        let selects = !term.namespace_selector().is_null();
        // A term that specifies no namespaces applies to the pod's own.
        if namespaces.is_empty() && !selects {
            namespaces.push(namespace.to_owned());
        }
        let mut selector = selector(term.label_selector());
        same_labels(&mut selector, term.match_label_keys(), Operator::In, labels);
        same_labels(
            &mut selector,
            term.mismatch_label_keys(),
            Operator::NotIn,
            labels,
        );
        Self {
            selector,
            namespaces,
            namespace_selector: selects.then(|| self::selector(term.namespace_selector())),
            topology_key: term.topology_key().to_owned(),
        }
    }

    /// Returns whether the term matches a pod in `namespace` with these labels.
    pub(crate) fn matches<'a>(
        &self,
        namespace: &str,
        namespace_labels: impl Fn(&str) -> Option<&'a Labels>,
        labels: &Labels,
    ) -> bool {
        let none = Labels::new();
        let by_selector = || {
            self.namespace_selector.as_ref().is_some_and(|selector| {
                selector.matches(namespace_labels(namespace).unwrap_or(&none))
            })
        };
        (self.namespaces.iter().any(|own| own == namespace) || by_selector())
            && self.selector.matches(labels)
    }
}

/// A topology spread constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Spread {
    pub(crate) max_skew: i64,
    pub(crate) min_domains: usize,
    pub(crate) topology_key: String,
    /// `true` for `DoNotSchedule`, and `false` for `ScheduleAnyway`.
    pub(crate) required: bool,
    pub(crate) selector: LabelSelector,
    /// Whether nodes that the pod's node affinity excludes are left out of the count.
    pub(crate) honors_affinity: bool,
    /// Whether nodes with taints that the pod does not tolerate are left out.
    pub(crate) honors_taints: bool,
}

impl Spread {
    pub(crate) fn of(constraint: TopologySpreadConstraint<'_>, labels: &Labels) -> Self {
        let mut selector = selector(constraint.label_selector());
        same_labels(
            &mut selector,
            constraint.match_label_keys(),
            Operator::In,
            labels,
        );
        Self {
            max_skew: constraint.max_skew().max(1),
            min_domains: constraint.min_domains().map_or(1, |n| n as usize),
            topology_key: constraint.topology_key().to_owned(),
            required: constraint.when_unsatisfiable() != "ScheduleAnyway",
            selector,
            honors_affinity: constraint.node_affinity_policy() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy() == Some("Honor"),
        }
    }
}

fn selector(value: &Value) -> LabelSelector {
    LabelSelector::from_value(value).unwrap_or_else(|_| LabelSelector::nothing())
}

/// Implements `matchLabelKeys` by adding the pod's own values of these labels to the selector.
fn same_labels(
    selector: &mut LabelSelector,
    keys: List<'_, &str>,
    operator: Operator,
    labels: &Labels,
) {
    for key in keys {
        if let Some(value) = labels.get(key) {
            selector.requirements.push(Requirement {
                key: key.to_owned(),
                operator,
                values: vec![value.clone()],
            });
        }
    }
}
