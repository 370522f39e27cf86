//! Labels and label selectors.

use coracle_api::json::{items, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};
use super::name::{label_value, qualified_name};

/// The Go type name of a label selector, for error messages that print one.
pub(crate) const LABEL_SELECTOR: &str = "meta.v1.LabelSelector";

/// Checks a label map. As in Kubernetes, errors have the path of the map rather than of the entry.
pub fn check_labels(labels: &Value, path: &FieldPath, causes: &mut Causes) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        causes.invalid_each(path, key.as_str(), qualified_name(key));
        let value = value.as_str().unwrap_or_default();
        causes.invalid_each(path, value, label_value(value));
    }
}

/// Checks a `metav1.LabelSelector`.
pub(crate) fn check_selector(selector: &Value, path: &FieldPath, causes: &mut Causes) {
    check_labels(&selector["matchLabels"], &path.child("matchLabels"), causes);
    for (expression, path) in path.items(selector, "matchExpressions") {
        check_requirement(expression, &[], &path, causes);
    }
}

/// Checks an entry of `matchExpressions`. `comparisons` lists the additional operators that a node
/// selector allows.
pub(super) fn check_requirement(
    requirement: &Value,
    comparisons: &[&str],
    path: &FieldPath,
    causes: &mut Causes,
) {
    let key = text(requirement, "key");
    let operator = text(requirement, "operator");
    let values = items(requirement, "values");
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            causes.required(
                &path.child("values"),
                "must be specified when `operator` is 'In' or 'NotIn'",
            );
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            causes.forbidden(&path.child("values"), detail);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ if comparisons.contains(&operator) && values.len() == 1 => {}
        _ if comparisons.contains(&operator) => {
            causes.required(
                &path.child("values"),
                "must be specified single value when `operator` is 'Lt' or 'Gt'",
            );
        }
        _ => causes.invalid(
            &path.child("operator"),
            operator,
            "not a valid selector operator",
        ),
    }
    causes.invalid_each(&path.child("key"), key, qualified_name(key));
    for (index, value) in values.iter().enumerate() {
        let value = value.as_str().unwrap_or_default();
        causes.invalid_each(
            &path.child("values").index(index),
            value,
            label_value(value),
        );
    }
}

/// Returns whether a selector has no requirements.
pub(crate) fn is_empty_selector(selector: &Value) -> bool {
    let empty = |field: &str| {
        selector[field]
            .as_object()
            .is_none_or(serde_json::Map::is_empty)
    };
    empty("matchLabels")
        && selector["matchExpressions"]
            .as_array()
            .is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_selector_is_checked_term_by_term() {
        let mut causes = Causes::new();
        let selector = json!({"matchLabels": {"a": "-"}, "matchExpressions": [
            {"key": "a", "operator": "In"}, {"key": "a", "operator": "Exists", "values": ["b"]}, {"key": "", "operator": "x"}]});
        check_selector(
            &selector,
            &FieldPath::new("spec").child("selector"),
            &mut causes,
        );
        let texts: Vec<String> = causes
            .into_vec()
            .iter()
            .map(|c| format!("{}: {}", c.field, c.message))
            .collect();
        assert!(
            texts[0].starts_with(
                "spec.selector.matchLabels: Invalid value: \"-\": a valid label must be"
            )
        );
        assert_eq!(
            texts[1],
            "spec.selector.matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'"
        );
        assert!(texts[2].starts_with(
            "spec.selector.matchExpressions[1].values: Forbidden: may not be specified"
        ));
        assert_eq!(
            texts[3],
            "spec.selector.matchExpressions[2].operator: Invalid value: \"x\": not a valid selector operator"
        );
        assert_eq!(
            texts[4],
            "spec.selector.matchExpressions[2].key: Invalid value: \"\": name part must be non-empty"
        );
    }
}
