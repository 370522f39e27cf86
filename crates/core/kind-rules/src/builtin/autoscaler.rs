//! HorizontalPodAutoscalers. The rules only see `autoscaling/v2`, because the registry converts
//! `v1` requests first.

use coracle_api::Quantity;
use coracle_api::json::{items, set, text};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::rules::Check::{
    Code, Fields, Format, Maximum, Minimum, Nonnegative, Required, RequiredBecause,
};
use crate::rules::{Cell, FieldRule, Rules, default, field, one_of};
use crate::strategy::Strategy;
use crate::table::{AGE, NAME, number, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_label, path_segment_name};
use crate::validation::resources::check_name;

/// Each type of metric, with the field that describes it.
const SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

pub(super) fn rules() -> Rules {
    let policy =
        |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
    let least =
        Cell::Computed(|autoscaler, _| autoscaler["spec"]["minReplicas"].to_string().into());
    let current = Cell::Computed(|autoscaler, _| number(&autoscaler["status"]["currentReplicas"]));
    Rules {
        initial_status: Some(json!({"currentMetrics": null, "desiredReplicas": 0})),
        defaults: vec![
            default("spec.minReplicas", 1),
            default("spec.behavior.scaleUp", json!({})),
            default("spec.behavior.scaleUp.stabilizationWindowSeconds", 0),
            default("spec.behavior.scaleUp.selectPolicy", "Max"),
            default(
                "spec.behavior.scaleUp.policies",
                [policy("Pods", 4), policy("Percent", 100)],
            ),
            default("spec.behavior.scaleDown", json!({})),
            default("spec.behavior.scaleDown.selectPolicy", "Max"),
            default("spec.behavior.scaleDown.policies", [policy("Percent", 100)]),
        ],
        fields: vec![
            field(
                "spec.minReplicas",
                [Minimum(1, "must be greater than or equal to 1")],
            ),
            field("spec", [Code(check_maximum)]),
            field(
                "spec.scaleTargetRef",
                [Fields(reference_rules()), Code(check_group)],
            ),
            field(
                "spec.metrics[]",
                [
                    Code(check_type),
                    Fields(metric_rules()),
                    Code(check_sources),
                ],
            ),
            field("spec", [Code(check_zero)]),
            field("spec.behavior.scaleUp", [Fields(scaling_rules())]),
            field("spec.behavior.scaleDown", [Fields(scaling_rules())]),
        ],
        status_fields: vec![
            field("status.currentReplicas", [Nonnegative]),
            field("status.desiredReplicas", [Nonnegative]),
        ],
        columns: vec![
            NAME,
            text_column(
                "Reference",
                "The object that is scaled.",
                Cell::Computed(reference),
            ),
            text_column(
                "Targets",
                "The current and the target value of each metric.",
                Cell::Computed(targets),
            ),
            text_column("MinPods", "The fewest replicas.", least),
            text_column(
                "MaxPods",
                "The most replicas.",
                Cell::Field("spec.maxReplicas"),
            ),
            text_column("Replicas", "The current replicas.", current),
            AGE,
        ],
        ..Rules::with(AutoscalerStrategy)
    }
}

#[derive(Debug)]
struct AutoscalerStrategy;

impl Strategy for AutoscalerStrategy {
    fn default(&self, object: &mut Value) {
        if items(&object["spec"], "metrics").is_empty() {
            let cpu =
                json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}});
            set(
                &mut object["spec"],
                "metrics",
                json!([{"type": "Resource", "resource": cpu}]),
            );
        }
    }
}

fn reference_rules() -> Vec<FieldRule> {
    ["kind", "name"]
        .map(|name| field(name, [Required, Format(path_segment_name)]))
        .into()
}

fn metric_rules() -> Vec<FieldRule> {
    let named = [
        RequiredBecause("must specify a metric name"),
        Format(path_segment_name),
    ];
    let of_containers =
        Code(|name, path, causes| check_name(name.as_str().unwrap_or_default(), path, causes));
    let mut rules = vec![
        field("object.describedObject", [Fields(reference_rules())]),
        field(
            "resource.name",
            [RequiredBecause("must specify a resource name")],
        ),
        field(
            "containerResource.name",
            [
                RequiredBecause("must specify a resource name"),
                of_containers,
            ],
        ),
        field(
            "containerResource.container",
            [
                RequiredBecause("must specify a container"),
                Format(dns_label),
            ],
        ),
    ];
    for (_, source) in SOURCES {
        rules.push(field(format!("{source}.metric.name"), named.clone()));
        rules.push(field(format!("{source}.target"), [Code(check_target)]));
    }
    rules
}

fn scaling_rules() -> Vec<FieldRule> {
    let policy = vec![
        field("type", [one_of(&["Percent", "Pods"])]),
        field("value", [Minimum(1, "must be greater than zero")]),
        field(
            "periodSeconds",
            [
                Minimum(1, "must be greater than zero"),
                Maximum(1800, "must be less than or equal to 1800"),
            ],
        ),
    ];
    let window = [
        Minimum(0, "must be greater than or equal to zero"),
        Maximum(3600, "must be less than or equal to 3600"),
    ];
    vec![
        field("stabilizationWindowSeconds", window),
        field("selectPolicy", [one_of(&["Disabled", "Max", "Min"])]),
        field(
            "policies",
            [RequiredBecause("must specify at least one Policy")],
        ),
        field("policies[]", [Fields(policy)]),
        field(
            "tolerance",
            [Code(|amount, path, causes| {
                crate::validation::resources::check_amount("", amount, path, causes);
            })],
        ),
    ]
}

fn check_maximum(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let most = spec["maxReplicas"].as_i64().unwrap_or(0);
    let path = path.child("maxReplicas");
    match most {
        0 => causes.required(&path, "must be set and greater than 0"),
        ..0 => causes.invalid(&path, most, "must be greater than or equal to 1"),
        _ => {}
    }
    if Some(most) < spec["minReplicas"].as_i64() {
        causes.invalid(
            &path,
            most,
            "must be greater than or equal to `minReplicas`",
        );
    }
}

fn check_group(target: &Value, path: &FieldPath, causes: &mut Causes) {
    let version = text(target, "apiVersion");
    // ReplicationController is the only scalable kind in the core group, whose name is empty.
    if target["kind"] != "ReplicationController"
        && version
            .split_once('/')
            .is_none_or(|(group, _)| group.is_empty())
    {
        causes.invalid(
            &path.child("apiVersion"),
            version,
            "apiVersion must specify API group",
        );
    }
}

fn check_zero(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let works_without_pods = |metric: &Value| matches!(text(metric, "type"), "Object" | "External");
    if spec["minReplicas"] == 0 && !items(spec, "metrics").iter().any(works_without_pods) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        causes.forbidden(&path.child("metrics"), detail);
    }
}

fn source_of(metric: &Value) -> Option<&'static str> {
    SOURCES
        .into_iter()
        .find_map(|(kind, source)| (metric["type"] == kind).then_some(source))
}

fn check_type(metric: &Value, path: &FieldPath, causes: &mut Causes) {
    if text(metric, "type").is_empty() {
        causes.required(&path.child("type"), "must specify a metric source type");
    }
    if source_of(metric).is_none() {
        // Kubernetes reports this error twice.
        for _ in 0..2 {
            causes.not_supported(
                &path.child("type"),
                text(metric, "type"),
                &SOURCES.map(|(kind, _)| kind),
            );
        }
    }
}

fn check_target(target: &Value, path: &FieldPath, causes: &mut Causes) {
    let kind = text(target, "type");
    if kind.is_empty() {
        causes.required(&path.child("type"), "must specify a metric target type");
    }
    if !matches!(kind, "Utilization" | "Value" | "AverageValue") {
        causes.invalid(
            &path.child("type"),
            kind,
            "must be either Utilization, Value, or AverageValue",
        );
    }
    for (name, detail) in [
        ("value", "must be positive"),
        ("averageValue", "must be positive"),
        ("averageUtilization", "must be greater than 0"),
    ] {
        if Quantity::of(&target[name]).is_some_and(|amount| amount <= Quantity::ZERO) {
            causes.invalid(&path.child(name), target[name].clone(), detail);
        }
    }
}

fn check_sources(metric: &Value, path: &FieldPath, causes: &mut Causes) {
    let present: Vec<&str> = SOURCES
        .into_iter()
        .map(|(_, source)| source)
        .filter(|source| metric[source].is_object())
        .collect();
    for source in &present {
        let at = |name: &str| path.children(&[source, "target", name]);
        match (
            *source,
            ["value", "averageValue", "averageUtilization"]
                .map(|name| !metric[source]["target"][name].is_null()),
        ) {
            ("resource" | "containerResource", [_, false, false]) => {
                causes.required(
                    &at("averageUtilization"),
                    "must set either a target raw value or a target utilization",
                );
            }
            ("resource" | "containerResource", [_, true, true]) => {
                causes.forbidden(
                    &at("averageValue"),
                    "may not set both a target raw value and a target utilization",
                );
            }
            ("pods", [_, false, _]) => {
                causes.required(
                    &at("averageValue"),
                    "must specify a positive target averageValue",
                );
            }
            ("object", [false, false, _]) => {
                causes.required(
                    &at("averageValue"),
                    "must set either a target value or averageValue",
                );
            }
            ("external", [false, false, _]) => {
                causes.required(
                    &at("averageValue"),
                    "must set either a target value for metric or a per-pod target",
                );
            }
            ("external", [true, true, _]) => {
                causes.forbidden(
                    &at("value"),
                    "may not set both a target value for metric and a per-pod target",
                );
            }
            _ => {}
        }
    }
    let expected = source_of(metric);
    if let Some(source) = expected.filter(|source| !present.contains(source)) {
        causes.required(
            &path.child(source),
            "must populate information for the given metric source",
        );
    }
    for other in present
        .iter()
        .filter(|source| present.len() > 1 && expected != Some(**source))
    {
        causes.forbidden(
            &path.child(other),
            "must populate the given metric source only",
        );
    }
}

fn reference(autoscaler: &Value, _now: Now) -> Value {
    let target = &autoscaler["spec"]["scaleTargetRef"];
    format!("{}/{}", text(target, "kind"), text(target, "name")).into()
}

fn targets(autoscaler: &Value, _now: Now) -> Value {
    const SHOWN: usize = 2;
    let one = |(index, metric): (usize, &Value)| {
        let source = source_of(metric).unwrap_or_default();
        let target = &metric[source]["target"];
        let current = &autoscaler["status"]["currentMetrics"][index][source]["current"];
        let field = ["averageValue", "averageUtilization"]
            .into_iter()
            .find(|name| !target[name].is_null())
            .unwrap_or("value");
        let [current, target] = [current, target].map(|side| match &side[field] {
            Value::Number(percent) => format!("{percent}%"),
            amount => amount.as_str().unwrap_or("<unknown>").to_owned(),
        });
        match (source, field) {
            ("resource" | "containerResource", _) => {
                format!("{}: {current}/{target}", text(&metric[source], "name"))
            }
            ("object" | "external", "averageValue") => format!("{current}/{target} (avg)"),
            _ => format!("{current}/{target}"),
        }
    };
    let metrics = items(&autoscaler["spec"], "metrics");
    let shown = metrics
        .iter()
        .enumerate()
        .take(SHOWN)
        .map(one)
        .collect::<Vec<_>>()
        .join(", ");
    Value::from(if metrics.len() > SHOWN {
        format!("{shown} + {} more...", metrics.len() - SHOWN)
    } else {
        shown
    })
}
