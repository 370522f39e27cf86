//! Validation of `spec.versions`: names, subresources, printer columns and selectable fields.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use serde_json::{Value, json};

use super::{check_label, limited_items, schema};
use crate::custom::rule::resolve;
use crate::validation::field::{Causes, FieldPath};

/// Kubernetes' limit on the number of selectable fields per version.
const SELECTABLE_MAX: usize = 8;
/// Kubernetes' limit on the length of a `deprecationWarning`, in bytes.
const WARNING_MAX: usize = 256;
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = [
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];
const NOT_A_PATH: &str = "must be a simple json path starting with .";

/// Checks all versions. `old` is the `spec` before an update, or null on creation.
pub(super) fn check_all(spec: &Value, old: &Value, causes: &mut Causes) {
    let top = FieldPath::new("spec");
    let versions = limited_items(spec, "versions", &top, causes);
    let path = top.child("versions");
    for (index, _) in versions
        .iter()
        .enumerate()
        .filter(|(_, version)| schema::of(version).is_null())
    {
        causes.required(&path.index(index).child("schema.openAPIV3Schema"), "");
    }
    if spec["preserveUnknownFields"] == true && schema::has_defaults(spec) {
        causes.invalid(
            &top.child("preserveUnknownFields"),
            true,
            "must be false in order to use defaults in the schema",
        );
    }
    // Kubernetes hoists a field that is the same in all versions into `spec`, and reports its
    // errors there, only once.
    let is_shared = |field: &str| {
        versions
            .windows(2)
            .all(|pair| pair[0][field] == pair[1][field])
    };
    let has_status = |version: &Value| version["subresources"]["status"].is_object();
    let one_schema = is_shared("schema");
    for (index, version) in versions.iter().enumerate() {
        let own = path.index(index);
        let parent = |field: &str| {
            if is_shared(field) {
                (index == 0).then_some(&top)
            } else {
                Some(&own)
            }
        };
        check_label(&version["name"], &own.child("name"), causes);
        check_deprecation(version, &own.child("deprecationWarning"), causes);
        if !schema::of(version).is_null() && (index == 0 || !one_schema) {
            let at = if one_schema {
                top.child("validation")
            } else {
                own.child("schema")
            }
            .child("openAPIV3Schema");
            if has_status(version) || (one_schema && versions.iter().any(has_status)) {
                schema::check_root_with_status(schema::of(version), &at, causes);
            }
            // A schema that is already stored has been validated before.
            if !items(old, "versions")
                .iter()
                .any(|known| known["schema"] == version["schema"])
            {
                schema::check(schema::of(version), &at, causes);
            }
        }
        if let (Some(scale), Some(parent)) =
            (version["subresources"].get("scale"), parent("subresources"))
        {
            check_scale(scale, &parent.child("subresources.scale"), causes);
        }
        if let Some(parent) = parent("additionalPrinterColumns") {
            for (index, column) in
                limited_items(version, "additionalPrinterColumns", parent, causes)
                    .iter()
                    .enumerate()
            {
                check_column(
                    column,
                    &parent.child("additionalPrinterColumns").index(index),
                    causes,
                );
            }
        }
        if let Some(parent) = if one_schema {
            parent("selectableFields")
        } else {
            Some(&own)
        } {
            check_selectable(version, parent, causes);
        }
    }
    // Kubernetes prints the versions with their full schemas in these errors. This is a shorter
    // form.
    let brief = |version: &Value| json!({"name": version["name"], "storage": version["storage"]});
    let shown = || {
        spec["versions"]
            .as_array()
            .map(|_| versions.iter().map(brief).collect::<Value>())
    };
    if versions
        .iter()
        .map(|version| text(version, "name"))
        .collect::<BTreeSet<_>>()
        .len()
        < versions.len()
    {
        causes.invalid(&path, shown(), "must contain unique version names");
    }
    if items(spec, "versions")
        .iter()
        .filter(|version| version["storage"] == true)
        .count()
        != 1
    {
        causes.invalid(
            &path,
            shown(),
            "must have exactly one version marked as storage version",
        );
    }
    // Kubernetes' internal type repeats the first version's name as `spec.version`, and validates
    // it again.
    if let Some(first) = versions
        .first()
        .filter(|first| !text(first, "name").is_empty())
    {
        check_label(&first["name"], &top.child("version"), causes);
    }
}

fn check_deprecation(version: &Value, path: &FieldPath, causes: &mut Causes) {
    let Some(warning) = version["deprecationWarning"].as_str() else {
        return;
    };
    let detail = match warning.find(char::is_control) {
        _ if version["deprecated"] != true => "can only be set for deprecated versions".to_owned(),
        _ if warning.len() > WARNING_MAX => format!("must be <= {WARNING_MAX} characters long"),
        _ if warning.is_empty() => "must not be an empty string".to_owned(),
        Some(at) => {
            format!(
                "must only contain printable UTF-8 characters; non-printable character found at index {at}"
            )
        }
        None => return,
    };
    causes.invalid(path, warning, detail);
}

fn check_scale(scale: &Value, path: &FieldPath, causes: &mut Causes) {
    for (field, prefixes, place) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "either .spec or .status",
        ),
    ] {
        match (text(scale, field), path.child(field)) {
            ("", _) if field == "labelSelectorPath" => {}
            ("", at) => causes.required(&at, ""),
            (given, at) if !given.starts_with('.') => causes.invalid(&at, given, NOT_A_PATH),
            (given, _) if prefixes.iter().any(|prefix| given.starts_with(prefix)) => {}
            (given, at) => {
                causes.invalid(&at, given, format!("should be a json path under {place}"));
            }
        }
    }
}

fn check_column(column: &Value, path: &FieldPath, causes: &mut Causes) {
    causes.text(column, path, "name").required();
    for (field, known) in [("type", &COLUMN_TYPES[..]), ("format", &COLUMN_FORMATS)] {
        let detail = || format!("must be one of {}", known.join(","));
        match text(column, field) {
            "" if field == "type" => causes.required(&path.child(field), &detail()),
            given if given.is_empty() || known.contains(&given) => {}
            given => causes.invalid(&path.child(field), given, detail()),
        }
    }
    match text(column, "jsonPath") {
        "" => causes.required(&path.child("JSONPath"), ""),
        given if !given.starts_with('.') => {
            causes.invalid(&path.child("JSONPath"), given, NOT_A_PATH);
        }
        _ => {}
    }
}

fn check_selectable(version: &Value, parent: &FieldPath, causes: &mut Causes) {
    let fields = items(version, "selectableFields");
    let path = parent.child("selectableFields");
    if fields.len() > SELECTABLE_MAX {
        return causes.too_many(&path, fields.len(), SELECTABLE_MAX);
    }
    if !fields.is_empty() && schema::of(version).is_null() {
        return causes.invalid(
            &path,
            "",
            "may only be set when `version.schema.openAPIV3Schema` is not included",
        );
    }
    for (index, field) in fields.iter().enumerate() {
        let given = text(field, "jsonPath");
        let at = path.index(index).child("jsonPath");
        match resolve(schema::of(version), given) {
            _ if given.is_empty() => causes.required(&at, ""),
            _ if given.contains('[') => causes.invalid(
                &at,
                given,
                "is an invalid path: array notation is not allowed",
            ),
            Err(error) => causes.invalid(&at, given, format!("is an invalid path: {error}")),
            Ok(_) if given.starts_with(".metadata.") => {
                causes.invalid(&at, given, "must not point to fields in metadata");
            }
            Ok((_, found)) if !matches!(text(found, "type"), "string" | "boolean" | "integer") => {
                let error = "must point to a field of type string, boolean or integer. \
                           Enum string fields and strings with formats are allowed.";
                causes.invalid(&at, given, error);
            }
            Ok(_) if fields[..index].contains(field) => causes.duplicate(&at, given),
            Ok(_) => {}
        }
    }
}
