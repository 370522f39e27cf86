//! Generates `builtin.rs`, and tests how accessors read missing and mistyped values.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::json;

use super::*;
use crate::schema::{Field, Schema, Shape};

const HEADER: &str =
    "//! Generated from `types.txt` and the schema table by a test in `tests.rs`. Do not edit.

use super::{FromJson, List, Quantity, ResourceList, StringMap, Timestamp, Value};

accessors! {
";

/// Each Kubernetes type of `types.txt` with its accessor type, in the order of the file.
fn listed() -> Vec<(&'static str, &'static str)> {
    let lines = include_str!("types.txt")
        .lines()
        .filter(|line| !line.starts_with('#'));
    let pairs = lines.flat_map(|line| {
        let (union, sources) = line
            .split_once(" = ")
            .map_or((None, line), |(name, sources)| (Some(name), sources));
        sources
            .split_whitespace()
            .map(move |source| (source, union.unwrap_or(source)))
    });
    pairs.collect()
}

/// Formats a shape for the `shape!` macro. Returns `None` for an unlisted type.
fn shape_name(schema: &Schema, shape: &Shape, is_pointer: bool) -> Option<String> {
    let scalar = |name: &str| format!("{}{name}", if is_pointer { "opt_" } else { "" });
    Some(match shape {
        Shape::String | Shape::Bytes => scalar("str"),
        Shape::Integer { .. } => scalar("int"),
        Shape::Boolean => scalar("bool"),
        Shape::Time | Shape::MicroTime => "time".into(),
        Shape::Quantity => "quantity".into(),
        Shape::Map(item) if matches!(**item, Shape::String | Shape::Bytes) => "StringMap".into(),
        Shape::Map(item) if **item == Shape::Quantity => "ResourceList".into(),
        Shape::List(item) => format!("[{}]", shape_name(schema, item, false)?),
        Shape::Object(id) => match schema.get(*id).short_name() {
            owned @ ("Taint" | "Toleration") => owned.into(),
            name => listed()
                .into_iter()
                .find(|(source, _)| *source == name)?
                .1
                .into(),
        },
        _ => "json".into(),
    })
}

/// Formats a field as `pod_ip "podIP"`, or as a single name if both are equal.
fn field_name(json: &str) -> String {
    let mut name = String::from(if json == "type" { "r#" } else { "" });
    let short = json.trim_end_matches("DuringSchedulingIgnoredDuringExecution");
    for (before, letter) in std::iter::once('_').chain(short.chars()).zip(short.chars()) {
        if letter.is_uppercase() && before.is_lowercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    if name == json {
        name
    } else {
        format!("{name} {json:?}")
    }
}

fn table(schema: &Schema) -> String {
    let mut types: BTreeMap<&str, BTreeMap<&str, &Field>> = BTreeMap::new();
    for (source, name) in listed().into_iter().filter(|(_, name)| *name != "json") {
        let all = schema
            .types()
            .map(|(_, one)| one)
            .filter(|one| !one.name.contains(".autoscaling.v1."));
        let found: Vec<_> = all
            .filter(|one| one.short_name() == source && !one.name.contains(".events."))
            .collect();
        assert!(!found.is_empty(), "the schema has no type {source}");
        for one in found {
            // A stored body has neither of these two fields.
            let is_stored = |name: &str| {
                one.fields.get("metadata").is_none() || !["kind", "apiVersion"].contains(&name)
            };
            for field in one
                .fields
                .values()
                .filter(|field| !field.off && is_stored(&field.name))
            {
                types
                    .entry(name)
                    .or_default()
                    .entry(&field.name)
                    .or_insert(field);
            }
        }
    }
    let mut out = String::from(HEADER);
    for (name, fields) in types {
        let mut line = format!("    {name} {{");
        for field in fields.into_values() {
            let Some(shape) = shape_name(schema, &field.shape, field.pointer) else {
                continue;
            };
            let entry = format!(" {}: {shape},", field_name(&field.name));
            if line.len() + entry.len() > 118 {
                writeln!(out, "{}", std::mem::replace(&mut line, " ".repeat(7))).unwrap();
            }
            line.push_str(&entry);
        }
        writeln!(out, "{line} }}").unwrap();
    }
    out + "}\n"
}

#[test]
fn the_generated_accessors_are_current() {
    expect_test::expect_file!["builtin.rs"].assert_eq(&table(&Schema::builtin()));
}

#[test]
fn absent_null_and_mistyped_fields_read_as_in_go() {
    let null =
        json!({"spec": {"nodeName": null, "containers": null, "priority": null, "affinity": null}});
    let mistyped =
        json!({"spec": {"nodeName": 1, "containers": {}, "priority": "high", "affinity": []}});
    for pod in [json!(null), json!({}), null, mistyped] {
        let spec = Pod(&pod).spec();
        assert_eq!(
            (spec.node_name(), spec.containers().len(), spec.priority()),
            ("", 0, None),
            "{pod}"
        );
        assert!(
            !spec.affinity().exists() && spec.node_selector().is_empty() && !Pod(&pod).is_ready(),
            "{pod}"
        );
    }
}

#[test]
fn accessors_read_fields_under_their_json_names() {
    let pod = json!({
        "spec": {
            "initContainers": [{"name": "setup"}, {"name": "proxy", "restartPolicy": "Always"}],
            "containers": [{"name": "web", "resources": {"limits": {"cpu": "500m"}}}],
        },
        "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Initialized"}, {"type": "Ready", "status": "True"}]},
    });
    let pod = Pod(&pod);
    assert_eq!(
        pod.spec()
            .main_and_sidecar_containers()
            .map(Container::name)
            .collect::<Vec<_>>(),
        ["web", "proxy"]
    );
    let limits = pod.spec().containers().next().unwrap().resources().limits();
    assert_eq!(limits.get("cpu"), Some(Quantity::from_millis(500)));
    assert_eq!((pod.status().pod_ip(), pod.is_ready()), ("10.0.0.1", true));
}
