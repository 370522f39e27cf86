//! ReplicationControllers. They work like ReplicaSets, but their selector is a plain label map and
//! is mutable.

use serde_json::Value;

use super::replica_set;
use super::workload::{check_long_running, check_selects, inherit_labels};
use crate::rules::Check::{Code, Nonnegative, Required};
use crate::rules::{Cell, Rules, default, field, selectable};
use crate::strategy::Strategy;
use crate::table;
use crate::validation::field::{Causes, FieldPath};

pub(super) fn rules() -> Rules {
    let mut shared = replica_set::rules();
    for column in shared
        .columns
        .iter_mut()
        .filter(|column| column.name == "Selector")
    {
        column.cell = Cell::Computed(|object, _| table::labels(&object["spec"], "selector").into());
    }
    Rules {
        orphans_by_default: true,
        defaults: vec![default("spec.replicas", 1)],
        fields: vec![
            field("spec.minReadySeconds", [Nonnegative]),
            field("spec.selector", [Required]),
            field("spec.replicas", [Nonnegative]),
            field("spec.template", [Required]),
            field("spec", [Code(check_pods)]),
        ],
        selectable: vec![selectable("status.replicas")],
        strategy: Box::new(ReplicationControllerStrategy),
        ..shared
    }
}

#[derive(Debug)]
struct ReplicationControllerStrategy;

impl Strategy for ReplicationControllerStrategy {
    fn default(&self, object: &mut Value) {
        inherit_labels(object, "spec", "selector");
        inherit_labels(object, "metadata", "labels");
    }
}

fn check_pods(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if spec["template"].is_null() {
        return;
    }
    if !spec["selector"].is_null() {
        check_selects(spec, path, causes);
    }
    check_long_running(&spec["template"], "ReplicationController", path, causes);
}
