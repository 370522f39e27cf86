//! PodDisruptionBudgets, which limit evictions.

use serde_json::{Value, json};

use super::deployment::{check_at_most_all, check_count_or_percent};
use crate::rules::Check::{Code, Nonnegative};
use crate::rules::{Cell, Generation, Rules, field, one_of};
use crate::table::{AGE, NAME, column, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::check_selector;
use crate::validation::name::NameRule;

const COUNTS: [&str; 4] = [
    "disruptionsAllowed",
    "currentHealthy",
    "desiredHealthy",
    "expectedPods",
];

pub(super) fn rules() -> Rules {
    let least = Cell::Computed(|budget, _| cell(&budget["spec"]["minAvailable"]));
    let most = Cell::Computed(|budget, _| cell(&budget["spec"]["maxUnavailable"]));
    Rules {
        name_rule: NameRule::PathSegment,
        generation: Generation::SPEC,
        unconditional_update: false,
        initial_status: Some(COUNTS.into_iter().map(|name| (name, json!(0))).collect()),
        fields: vec![
            field("spec", [Code(check_exclusive_limits)]),
            field("spec.minAvailable", [Code(check_limit)]),
            field("spec.maxUnavailable", [Code(check_limit)]),
            field("spec.selector", [Code(check_selector)]),
            field(
                "spec.unhealthyPodEvictionPolicy",
                [one_of(&["AlwaysAllow", "IfHealthyBudget"])],
            ),
        ],
        status_fields: COUNTS
            .map(|name| field(format!("status.{name}"), [Nonnegative]))
            .into(),
        columns: vec![
            NAME,
            text_column(
                "Min Available",
                "The fewest pods that must be available.",
                least,
            ),
            text_column(
                "Max Unavailable",
                "The maximum number of unavailable pods.",
                most,
            ),
            column(
                "Allowed Disruptions",
                "integer",
                "The pods that may be evicted now.",
            )
            .showing(Cell::Field("status.disruptionsAllowed")),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn cell(limit: &Value) -> Value {
    match limit {
        Value::Null => "N/A".into(),
        Value::Number(count) => count.to_string().into(),
        percentage => percentage.clone(),
    }
}

fn check_exclusive_limits(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
        causes.invalid(
            path,
            shown("policy.v1.PodDisruptionBudgetSpec", spec),
            "minAvailable and maxUnavailable cannot be both set",
        );
    }
}

fn check_limit(limit: &Value, path: &FieldPath, causes: &mut Causes) {
    check_count_or_percent(limit, path, causes);
    check_at_most_all(limit, path, causes);
}
