//! ReplicaSets.

use serde_json::{Value, json};

use super::deployment::{check_counts, check_selector_and_template};
use super::pod::warnings;
use crate::rules::Check::{Code, ImmutableAs, Nonnegative};
use crate::rules::{Cell, Column, Generation, Rules, default, field};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::label::LABEL_SELECTOR;
use crate::{descriptions, table};

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Desired", "integer", descriptions::REPLICA_SET_DESIRED)
        .showing(Cell::Field("spec.replicas")),
    table::column("Current", "integer", descriptions::REPLICA_SET_CURRENT)
        .showing(Cell::Field("status.replicas")),
    table::column("Ready", "integer", descriptions::REPLICA_SET_READY)
        .showing(Cell::Field("status.readyReplicas")),
    table::AGE,
    table::CONTAINERS,
    table::IMAGES,
    table::wide("Selector", descriptions::REPLICA_SET_SELECTOR).showing(table::SELECTOR),
];

fn check_status(status: &Value, path: &FieldPath, causes: &mut Causes) {
    let parts = ["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
    let counts = [
        &["replicas"][..],
        &parts,
        &["observedGeneration", "terminatingReplicas"],
    ]
    .concat();
    check_counts(status, path, &counts, &parts, causes);
}

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        initial_status: Some(json!({"replicas": 0})),
        pod_template: Some("/spec/template"),
        defaults: vec![
            default("spec", json!({})),
            default("spec.replicas", 1),
            default("spec.template", json!({})),
            default("status", json!({})),
            default("status.replicas", 0),
        ],
        fields: vec![
            field("spec.replicas", [Nonnegative]),
            field("spec.minReadySeconds", [Nonnegative]),
            field("spec", [Code(check_selector_and_template)]),
            field("spec.selector", [ImmutableAs(LABEL_SELECTOR)]),
        ],
        status_fields: vec![field("status", [Code(check_status)])],
        columns: COLUMNS.to_vec(),
        warnings: warnings::of_owner,
        ..Rules::plain()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};
    use coracle_api::json::set;

    fn replica_set() -> Value {
        json!({"metadata": {"name": "r"}, "spec": {"selector": {"matchLabels": {"app": "r"}}, "template": {
            "metadata": {"labels": {"app": "r"}}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}}}})
    }

    #[test]
    fn a_new_replica_set_defaults_to_one_replica_and_an_empty_status() {
        let mut object = replica_set();
        TestCluster::new().create(&rules(), &mut object).unwrap();
        assert_eq!(
            (&object["spec"]["replicas"], &object["status"]),
            (&json!(1), &json!({"replicas": 0}))
        );
        assert!(rules().validate(&object, None, "").is_empty());
        assert_eq!(
            cells(&rules(), &object),
            json!(["r", 1, 0, 0, "<unknown>", "c", "i:1", "app=r"])
        );
    }

    #[test]
    fn it_needs_a_selector() {
        let mut object = replica_set();
        set(&mut object["spec"], "selector", Value::Null);
        rules().default(&mut object);
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "spec.selector: Required value",
                "spec.template.metadata.labels: Invalid value: {\"app\":\"r\"}: `selector` does not match template `labels`",
            ]
        );
    }
}
