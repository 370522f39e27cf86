//! Converts HorizontalPodAutoscalers between `autoscaling/v1` and the stored `autoscaling/v2`.
//!
//! Version 1 only has fields for CPU utilization. Kubernetes' annotations carry the rest, so an
//! update from an old client loses nothing.

use serde_json::{Map, Value, json};

use crate::Registry;
use crate::codec::decode::{Strictness, decode_value};
use crate::json::list;
use crate::resources::HORIZONTAL_POD_AUTOSCALERS;

const PREFIX: &str = "autoscaling.alpha.kubernetes.io/";
/// The fields that are carried in annotations, as parent, field and annotation suffix.
const ANNOTATED_FIELDS: [(&str, &str, &str); 4] = [
    ("spec", "metrics", "metrics"),
    ("spec", "behavior", "behavior"),
    ("status", "currentMetrics", "current-metrics"),
    ("status", "conditions", "conditions"),
];
/// The two lists of metrics, as parent, field and the name of the field that holds each metric's
/// value.
const METRICS: [(&str, &str, &str); 2] = [
    ("spec", "metrics", "target"),
    ("status", "currentMetrics", "current"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetVersion {
    V1,
    V2,
}

pub(super) fn to_v1(object: &mut Value) {
    if !object["spec"].is_object() {
        return;
    }
    for (parent, field, side) in METRICS {
        let Some(metrics) = object
            .get_mut(parent)
            .and_then(|parent| parent.get_mut(field)?.as_array_mut())
        else {
            continue;
        };
        let is_cpu = |metric: &Value| {
            metric["resource"]["name"] == "cpu"
                && metric["resource"][side]["averageUtilization"].is_number()
        };
        let Some(index) = metrics.iter().position(is_cpu) else {
            continue;
        };
        let percent = metrics[index]["resource"][side]["averageUtilization"].clone();
        // The status keeps the metric in its annotation as well, because the metric also has an
        // average value.
        if parent == "spec" {
            metrics.remove(index);
        }
        object[parent][format!("{side}CPUUtilizationPercentage")] = percent;
    }
    for (parent, field, name) in ANNOTATED_FIELDS {
        // Discard any stored annotation, so that it always reflects the field.
        take_annotation(object, name);
        let value = take(object, parent, field);
        if value.is_object() || !list(&value).is_empty() {
            object["metadata"]["annotations"][format!("{PREFIX}{name}")] =
                convert(field, value, TargetVersion::V1).to_string().into();
        }
    }
    if object["status"]["currentReplicas"].is_null() {
        object["status"]["currentReplicas"] = 0.into();
    }
}

pub(super) fn to_v2(object: &mut Value) {
    if !object["spec"].is_object() {
        return;
    }
    for (parent, field, name) in ANNOTATED_FIELDS {
        if let Some(value) =
            take_annotation(object, name).and_then(|text| read(parent, field, text.as_str()?))
        {
            object[parent][field] = value;
        }
    }
    for (parent, field, side) in METRICS {
        let percent = take(object, parent, &format!("{side}CPUUtilizationPercentage"));
        let mut metrics = list(&object[parent][field]).to_vec();
        // A status annotation already includes the CPU metric. The spec annotation does not.
        if !percent.is_null() && (parent == "spec" || metrics.is_empty()) {
            let cpu = json!({"type": "Resource", "resource": {"name": "cpu", format!("{side}AverageUtilization"): percent}});
            metrics.push(convert_metric(&cpu, side, TargetVersion::V2));
            object[parent][field] = metrics.into();
        }
    }
    if object["status"]["currentReplicas"] == 0 {
        take(object, "status", "currentReplicas");
    }
}

/// Parses an annotation. It can hold any string, so it is decoded against the schema like a
/// request. Kubernetes drops an annotation that fails to decode.
fn read(parent: &str, field: &str, text: &str) -> Option<Value> {
    let value = convert(field, serde_json::from_str(text).ok()?, TargetVersion::V2);
    let registry = Registry::builtin();
    let type_id = registry
        .by_group_resource(&HORIZONTAL_POD_AUTOSCALERS)?
        .type_id;
    let mut decoded = decode_value(
        registry.schema(),
        type_id,
        &json!({parent: {field: value}}),
        Strictness::Ignore,
    )
    .ok()?;
    Some(take(&mut decoded.value, parent, field)).filter(|value| !value.is_null())
}

fn take(object: &mut Value, parent: &str, field: &str) -> Value {
    object
        .get_mut(parent)
        .and_then(|parent| parent.as_object_mut()?.remove(field))
        .unwrap_or_default()
}

fn take_annotation(object: &mut Value, name: &str) -> Option<Value> {
    let annotations = object
        .pointer_mut("/metadata/annotations")?
        .as_object_mut()?;
    let taken = annotations.remove(&format!("{PREFIX}{name}"))?;
    if annotations.is_empty() {
        take(object, "metadata", "annotations");
    }
    Some(taken)
}

fn convert(field: &str, value: Value, to: TargetVersion) -> Value {
    match METRICS.iter().find(|(_, list, _)| *list == field) {
        Some((.., side)) => list(&value)
            .iter()
            .map(|metric| convert_metric(metric, side, to))
            .collect(),
        None if field == "behavior" => convert_case(value, to),
        None => value,
    }
}

/// Converts the case of field names. The behavior annotation uses Go's field names, which are
/// capitalized.
fn convert_case(value: Value, to: TargetVersion) -> Value {
    let field = |(mut name, value): (String, Value)| {
        match (name.get_mut(..1), to) {
            (Some(first), TargetVersion::V1) => first.make_ascii_uppercase(),
            (Some(first), TargetVersion::V2) => first.make_ascii_lowercase(),
            (None, _) => {}
        }
        (name, convert_case(value, to))
    };
    match value {
        Value::Array(list) => list
            .into_iter()
            .map(|item| convert_case(item, to))
            .collect(),
        Value::Object(fields) => fields.into_iter().map(field).collect::<Map<_, _>>().into(),
        other => other,
    }
}

fn convert_metric(metric: &Value, side: &str, to: TargetVersion) -> Value {
    let mut converted = json!({"type": metric["type"]});
    for source in [
        "resource",
        "containerResource",
        "pods",
        "object",
        "external",
    ] {
        let Some(from) = metric.get(source).filter(|from| from.is_object()) else {
            continue;
        };
        let average = if source == "object" {
            "averageValue".to_owned()
        } else {
            format!("{side}AverageValue")
        };
        // Each pair is a path in version 2 and the flat field name in version 1.
        let names: [(&[&str], &str); 8] = [
            (&["name"], "name"),
            (&["container"], "container"),
            (&["describedObject"], "target"),
            (&["metric", "name"], "metricName"),
            (
                &["metric", "selector"],
                if source == "external" {
                    "metricSelector"
                } else {
                    "selector"
                },
            ),
            (&[side, "value"], &format!("{side}Value")),
            (&[side, "averageValue"], &average),
            (
                &[side, "averageUtilization"],
                &format!("{side}AverageUtilization"),
            ),
        ];
        let into = &mut converted[source];
        for (v2, v1) in names {
            let v1: &[&str] = &[v1];
            let (read, write) = if to == TargetVersion::V1 {
                (v2, v1)
            } else {
                (v1, v2)
            };
            if let Some(value) = read.iter().try_fold(from, |value, name| value.get(name)) {
                *write
                    .iter()
                    .fold(&mut *into, |value, name| &mut value[name]) = value.clone();
            }
        }
        // Version 1 has no target type, so infer it from the value that is set.
        if to == TargetVersion::V2 && side == "target" {
            let types = [
                ("averageUtilization", "Utilization"),
                ("averageValue", "AverageValue"),
            ];
            let stated = types
                .into_iter()
                .find(|(field, _)| !into[side][field].is_null());
            into[side]["type"] = stated.map_or("Value", |(_, name)| name).into();
        }
    }
    converted
}
