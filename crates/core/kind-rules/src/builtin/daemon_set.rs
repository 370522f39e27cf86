//! DaemonSets.

use coracle_api::Status;
use coracle_api::json::{object_mut, set, text};
use serde_json::{Value, json};

use super::deployment::{amount, check_at_most_all, check_collisions, check_count_or_percent};
use super::pod::warnings;
use super::workload::{check_long_running, check_selector, check_selects};
use crate::rules::Check::{Change, Code, Fields, ImmutableAs, Nonnegative};
use crate::rules::{Cell, Generation, Rules, default, default_zero, field};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::go_value::shown;
use crate::validation::label::LABEL_SELECTOR;

/// The annotation that counts changes to the pod template.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(super) fn rules() -> Rules {
    let counts = [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
        "collisionCount",
    ];
    let counts = counts.map(|name| field(name, [Nonnegative]));
    let nodes =
        |name, about, path| table::column(name, "integer", about).showing(Cell::Field(path));
    let node_selector = Cell::Computed(|set, _| {
        table::labels(&set["spec"]["template"]["spec"], "nodeSelector").into()
    });
    Rules {
        generation: Generation::SPEC,
        initial_status: Some(json!({
            "currentNumberScheduled": 0, "desiredNumberScheduled": 0, "numberMisscheduled": 0, "numberReady": 0,
        })),
        pod_template: Some("/spec/template"),
        defaults: vec![
            default("spec.revisionHistoryLimit", 10),
            default_zero("spec.updateStrategy.type", "RollingUpdate"),
        ],
        fields: vec![
            field("spec.selector", [ImmutableAs(LABEL_SELECTOR)]),
            field("spec", [Code(check_pods)]),
            field("spec.minReadySeconds", [Nonnegative]),
            field("spec.updateStrategy", [Code(check_strategy)]),
            field("spec.revisionHistoryLimit", [Nonnegative]),
        ],
        status_fields: vec![field(
            "status",
            [Fields(counts.into()), Change(check_collisions)],
        )],
        columns: vec![
            table::NAME,
            nodes(
                "Desired",
                "The nodes that should run the pod.",
                "status.desiredNumberScheduled",
            ),
            nodes(
                "Current",
                "The nodes that should run the pod and have it.",
                "status.currentNumberScheduled",
            ),
            nodes("Ready", "The nodes with a ready pod.", "status.numberReady"),
            nodes(
                "Up-to-date",
                "The nodes with a pod of the current template.",
                "status.updatedNumberScheduled",
            ),
            nodes(
                "Available",
                "The nodes with an available pod.",
                "status.numberAvailable",
            ),
            table::text_column(
                "Node Selector",
                "The labels that a node must have.",
                node_selector,
            ),
            table::AGE,
            table::CONTAINERS,
            table::IMAGES,
            table::wide("Selector", "The label query over the set's pods.")
                .showing(table::SELECTOR),
        ],
        warnings: warn,
        ..Rules::with(DaemonSetStrategy)
    }
}

#[derive(Debug)]
struct DaemonSetStrategy;

impl Strategy for DaemonSetStrategy {
    fn default(&self, object: &mut Value) {
        // Setting the annotation as a default makes the DaemonSet's creator its field manager.
        set_template_generation(object, template_generation(object));
        if object["spec"]["updateStrategy"]["type"] == "RollingUpdate"
            && let Some(rolling) =
                object_mut(&mut object["spec"]["updateStrategy"], "rollingUpdate")
        {
            coracle_api::json::default(rolling, "maxUnavailable", 1);
            coracle_api::json::default(rolling, "maxSurge", 0);
        }
    }

    fn prepare_update(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        let has_changed = !same(&object["spec"]["template"], &old["spec"]["template"]);
        set_template_generation(
            object,
            template_generation(old).saturating_add(has_changed.into()),
        );
        Ok(())
    }
}

fn warn(object: &Value, old: Option<&Value>, subresource: &str) -> Vec<String> {
    if warnings::has_new_spec(object, old, subresource) {
        warnings::of_template(&object["spec"]["template"], "spec.template.")
    } else {
        Vec::new()
    }
}

fn template_generation(object: &Value) -> i64 {
    text(&object["metadata"]["annotations"], TEMPLATE_GENERATION)
        .parse::<i64>()
        .unwrap_or(1)
        .max(1)
}

fn set_template_generation(object: &mut Value, generation: i64) {
    if let Some(annotations) =
        object_mut(object, "metadata").and_then(|metadata| object_mut(metadata, "annotations"))
    {
        set(annotations, TEMPLATE_GENERATION, generation.to_string());
    }
}

fn check_pods(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if check_selector(spec, "daemonset", path, causes) {
        check_selects(spec, path, causes);
    }
    check_long_running(&spec["template"], "DaemonSet", path, causes);
}

fn check_strategy(strategy: &Value, path: &FieldPath, causes: &mut Causes) {
    match text(strategy, "type") {
        "OnDelete" => {}
        "RollingUpdate" => check_rolling(
            &strategy["rollingUpdate"],
            &path.child("rollingUpdate"),
            causes,
        ),
        _ => causes.not_supported(
            path,
            shown("apps.v1.DaemonSetUpdateStrategy", strategy),
            &["RollingUpdate", "OnDelete"],
        ),
    }
}

fn check_rolling(rolling: &Value, path: &FieldPath, causes: &mut Causes) {
    for name in ["maxUnavailable", "maxSurge"] {
        check_count_or_percent(&rolling[name], &path.child(name), causes);
        check_at_most_all(&rolling[name], &path.child(name), causes);
    }
    match (
        amount(&rolling["maxUnavailable"]),
        amount(&rolling["maxSurge"]),
    ) {
        (0, 0) => causes.required(
            &path.child("maxUnavailable"),
            "cannot be 0 when maxSurge is 0",
        ),
        (0, _) | (_, 0) => {}
        _ => causes.invalid(
            &path.child("maxSurge"),
            rolling["maxSurge"].clone(),
            "may not be set when maxUnavailable is non-zero",
        ),
    }
}
