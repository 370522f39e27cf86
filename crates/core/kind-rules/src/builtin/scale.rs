//! The bodies of subresources: Scale (`/scale`) and Binding (`/binding`).

use coracle_api::annotations;
use coracle_api::json::text;
use serde_json::{Value, json};

use crate::rules::Check::Nonnegative;
use crate::rules::{Cell, Column, Rules, default, field};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::label::check_labels;
use crate::validation::meta::check_annotations;
use crate::{descriptions, table};

const SCALE_COLUMNS: &[Column] = &[
    table::column("Name", "string", descriptions::NAME).showing(Cell::Field("metadata.name")),
    table::column("Desired", "integer", descriptions::SCALE_DESIRED)
        .showing(Cell::Field("spec.replicas")),
    table::column("Available", "integer", descriptions::SCALE_AVAILABLE)
        .showing(Cell::Field("status.replicas")),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        defaults: vec![
            default("spec", json!({})),
            default("status", json!({})),
            default("status.replicas", 0),
        ],
        fields: vec![field("spec.replicas", [Nonnegative])],
        columns: SCALE_COLUMNS.to_vec(),
        ..Rules::plain()
    }
}

#[derive(Debug)]
struct BindingStrategy;

pub(super) fn binding_rules() -> Rules {
    Rules {
        columns: vec![table::NAME, table::AGE],
        ..Rules::with(BindingStrategy)
    }
}

impl Strategy for BindingStrategy {
    fn validate(
        &self,
        object: &Value,
        _old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        let target = &object["target"];
        let path = FieldPath::new("target");
        let kind = text(target, "kind");
        if !matches!(kind, "" | "Node") {
            causes.not_supported(&path.child("kind"), kind, &["Node", "<empty>"]);
        }
        causes.text(target, &path, "name").required();
        let metadata = &object["metadata"];
        let at = FieldPath::new("metadata");
        check_labels(&metadata["labels"], &at.child("labels"), causes);
        check_annotations(&metadata["annotations"], &at.child("annotations"), causes);
        // A binding's annotations are copied to the pod, so it must not carry any of those that
        // cannot change after the pod is created.
        for name in annotations::immutable().filter(|name| !metadata["annotations"][name].is_null())
        {
            causes.forbidden(
                &at.child("annotations").key(name),
                "may not be set by a binding",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn a_scale_shows_desired_and_available_replicas() {
        let scale = json!({"metadata": {"name": "d1", "creationTimestamp": "2026-11-22T10:31:34Z"},
            "spec": {"replicas": 3}, "status": {"replicas": 2}});
        assert_eq!(cells(&rules(), &scale), json!(["d1", 3, 2, "0s"]));
        assert_eq!(
            texts(rules().validate(&json!({"spec": {"replicas": -1}}), None, "")),
            ["spec.replicas: Invalid value: -1: must be greater than or equal to 0"]
        );
    }

    #[test]
    fn a_binding_names_a_node() {
        assert_eq!(
            texts(binding_rules().validate(&json!({"target": {"kind": "Pod"}}), None, "")),
            [
                "target.kind: Unsupported value: \"Pod\": supported values: \"Node\", \"<empty>\"",
                "target.name: Required value",
            ]
        );
    }
}
