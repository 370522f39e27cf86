//! LimitRange objects. Admission control enforces them.

use std::collections::BTreeSet;

use coracle_api::Quantity;
use coracle_api::json::{default, entries, items_mut, object_mut, text};
use serde_json::Value;

use crate::rules::Check::{Code, Format, UniqueField};
use crate::rules::{Rules, field};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::qualified_name;
use crate::validation::resources::{check_name, check_resource_name, is_native};

const RATIO: &str = "maxLimitRequestRatio";
/// Pairs of amounts that must be in ascending order. Each entry has the lower list, the higher
/// list, the list that the error names, and the list whose value the error shows.
const ORDER: [[&str; 4]; 6] = [
    ["min", "max", "min", "min"],
    ["min", "defaultRequest", "defaultRequest", "defaultRequest"],
    ["defaultRequest", "max", "defaultRequest", "defaultRequest"],
    [
        "defaultRequest",
        "default",
        "defaultRequest",
        "defaultRequest",
    ],
    ["min", "default", "default", "min"],
    ["default", "max", "default", "max"],
];

pub(super) fn rules() -> Rules {
    Rules {
        fields: vec![
            field("spec.limits[].type", [Format(limit_type)]),
            field("spec.limits", [UniqueField("type")]),
            field("spec.limits[]", [Code(check_item)]),
        ],
        ..Rules::with(LimitRangeStrategy)
    }
}

#[derive(Debug)]
struct LimitRangeStrategy;

impl Strategy for LimitRangeStrategy {
    fn default(&self, object: &mut Value) {
        for item in items_mut(&mut object["spec"], "limits")
            .iter_mut()
            .filter(|item| item["type"] == "Container")
        {
            // The order matters: a `default` taken from `max` goes on to become the
            // `defaultRequest`, and `min` is only the last resort.
            for (from, to) in [
                ("max", "default"),
                ("default", "defaultRequest"),
                ("min", "defaultRequest"),
            ] {
                for (name, amount) in item[from].as_object().cloned().unwrap_or_default() {
                    if let Some(list) = object_mut(item, to) {
                        default(list, &name, amount);
                    }
                }
            }
        }
    }
}

fn limit_type(name: &str) -> Vec<String> {
    let mut errors = qualified_name(name);
    if errors.is_empty()
        && !name.contains('/')
        && !matches!(name, "Container" | "Pod" | "PersistentVolumeClaim")
    {
        errors.push("must be a standard limit type or fully qualified".into());
    }
    errors
}

fn check_item(item: &Value, path: &FieldPath, causes: &mut Causes) {
    let kind = text(item, "type");
    let mut names = BTreeSet::new();
    let check = if matches!(kind, "Container" | "Pod") {
        check_name
    } else {
        check_resource_name
    };
    for list in ["max", "min", "default", "defaultRequest", RATIO] {
        for (name, _) in entries(item, list) {
            if kind == "Pod" && list.starts_with("default") {
                causes.forbidden(
                    &path.child(list),
                    "may not be specified when `type` is 'Pod'",
                );
                break;
            }
            check(name, &path.child(list).key(name), causes);
            names.insert(name);
        }
    }
    if kind == "PersistentVolumeClaim"
        && item["min"]["storage"].is_null()
        && item["max"]["storage"].is_null()
    {
        causes.required(
            &path.child("limits"),
            "either minimum or maximum storage value is required, but neither was provided",
        );
    }
    for name in names {
        check_order(item, name, path, causes);
    }
}

fn check_order(item: &Value, name: &str, path: &FieldPath, causes: &mut Causes) {
    let amount = |list: &str| Quantity::of(&item[list][name]);
    let written = |list: &str| text(&item[list], name);
    let mut refuse = |at: &str, shown: &str, detail: String| {
        causes.invalid(&path.child(at).key(name), written(shown), detail);
    };
    for [low, high, at, shown] in ORDER {
        let phrase = |list: &str| match list {
            "defaultRequest" => format!("default request value {}", written(list)),
            "default" if low == "defaultRequest" => {
                format!("default limit value {}", written(list))
            }
            _ => format!("{list} value {}", written(list)),
        };
        if amount(low)
            .zip(amount(high))
            .is_some_and(|(low, high)| low > high)
        {
            refuse(
                at,
                shown,
                format!("{} is greater than {}", phrase(low), phrase(high)),
            );
        }
    }
    if let Some(ratio) = amount(RATIO).map(Quantity::as_f64) {
        if ratio < 1.0 {
            refuse(
                RATIO,
                RATIO,
                format!("ratio {} is less than 1", written(RATIO)),
            );
        }
        let widest = amount("max")
            .zip(amount("min"))
            .map(|(max, min)| max.as_f64() / min.as_f64());
        if let Some(widest) = widest.filter(|widest| ratio > *widest) {
            refuse(
                RATIO,
                RATIO,
                format!(
                    "ratio {} is greater than max/min = {widest:.6}",
                    written(RATIO)
                ),
            );
        }
    }
    let may_overcommit = is_native(name) && !name.starts_with("hugepages-");
    if !may_overcommit
        && amount("default")
            .zip(amount("defaultRequest"))
            .is_some_and(|(limit, request)| limit != request)
    {
        let detail = format!(
            "default value {} must equal to defaultRequest value {} in {name}",
            written("default"),
            written("defaultRequest")
        );
        refuse("defaultRequest", "defaultRequest", detail);
    }
}
