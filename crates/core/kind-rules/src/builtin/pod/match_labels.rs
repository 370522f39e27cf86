//! `matchLabelKeys` and `mismatchLabelKeys`, which merge a pod's own labels into the selectors of
//! its affinity terms and topology spread constraints.

use coracle_api::json::{items, items_mut, present_mut, push};
use serde_json::{Value, json};

/// Writes the values of a new pod's labels into the selectors that name their keys.
pub(super) fn resolve(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    let Some(spec) = present_mut(pod, "spec") else {
        return;
    };
    for constraint in items_mut(spec, "topologySpreadConstraints") {
        extend(constraint, &labels);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(affinity) =
            present_mut(spec, "affinity").and_then(|affinity| present_mut(affinity, kind))
        else {
            continue;
        };
        for term in items_mut(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            extend(term, &labels);
        }
        for term in items_mut(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = present_mut(term, "podAffinityTerm") {
                extend(term, &labels);
            }
        }
    }
}

/// Adds the pod's labels to a term's selector. A term without a selector is skipped, because it
/// selects nothing regardless of its keys.
fn extend(term: &mut Value, labels: &Value) {
    if term["labelSelector"].is_null() {
        return;
    }
    let mut added = Vec::new();
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in items(term, list).iter().filter_map(Value::as_str) {
            // Validation rejects a longer value later. Skip it here, or it would be copied once per
            // key.
            if let Some(value) = labels
                .get(key)
                .and_then(Value::as_str)
                .filter(|value| value.len() <= 63)
            {
                added.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    for expression in added {
        push(&mut term["labelSelector"], "matchExpressions", expression);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_the_pod_complete_its_selectors() {
        let term = json!({"labelSelector": {}, "matchLabelKeys": ["app", "absent"], "mismatchLabelKeys": ["tier"]});
        let mut pod = json!({"metadata": {"labels": {"app": "web", "tier": "a"}}, "spec": {
            "topologySpreadConstraints": [{"matchLabelKeys": ["app"], "labelSelector": {}}, {"matchLabelKeys": ["app"]}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}});
        resolve(&mut pod);
        let app = json!({"key": "app", "operator": "In", "values": ["web"]});
        let tier = json!({"key": "tier", "operator": "NotIn", "values": ["a"]});
        let constraints = &pod["spec"]["topologySpreadConstraints"];
        assert_eq!(
            constraints[0]["labelSelector"],
            json!({"matchExpressions": [app]})
        );
        assert_eq!(constraints[1].get("labelSelector"), None);
        let term = &pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
            [0];
        assert_eq!(
            term["labelSelector"]["matchExpressions"],
            json!([app, tier])
        );
    }
}
