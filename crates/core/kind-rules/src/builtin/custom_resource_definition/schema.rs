//! Validation of an `openAPIV3Schema`: its keywords, Kubernetes' extensions, its defaults and its
//! CEL rules.

use std::collections::BTreeSet;

use coracle_api::json::{entries, items, text};
use serde_json::Value;

use super::{ITEMS_MAX, defaults, structural};
use crate::custom::formats;
use crate::custom::node::{LazyPath, TYPES};
use crate::custom::rule::{self, Compiler, VALIDATIONS};
use crate::custom::validate::CAUSES_MAX;
use crate::validation::field::{Causes, FieldPath};

pub(super) const EMBEDDED: &str = "x-kubernetes-embedded-resource";
pub(super) const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub(super) const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];
/// The maximum length of a property name, in bytes. The path in each error repeats the names of all
/// enclosing properties.
const NAME_BYTES_MAX: usize = 1024;

/// Returns the schema of an entry in `spec.versions`, or null if it has none.
pub(super) fn of(version: &Value) -> &Value {
    &version["schema"]["openAPIV3Schema"]
}

type Visit<'f, 's> = dyn FnMut(&'s Value, &LazyPath<'_>) + 'f;

/// Visits the schemas of a value's properties and items.
pub(super) fn each_child<'s>(schema: &'s Value, at: &LazyPath<'_>, visit: &mut Visit<'_, 's>) {
    for keyword in ["additionalProperties", "items"]
        .into_iter()
        .filter(|keyword| schema[keyword].is_object())
    {
        visit(&schema[keyword], &LazyPath::Field(at, keyword));
    }
    for (name, property) in entries(schema, "properties") {
        visit(
            property,
            &LazyPath::Key(&LazyPath::Field(at, "properties"), name),
        );
    }
}

/// Visits the branches of `allOf`, `anyOf`, `oneOf` and `not`, which all constrain the same value.
pub(super) fn each_branch<'s>(schema: &'s Value, at: &LazyPath<'_>, visit: &mut Visit<'_, 's>) {
    for keyword in ["allOf", "anyOf", "oneOf"] {
        for (index, branch) in items(schema, keyword).iter().enumerate() {
            visit(
                branch,
                &LazyPath::Index(&LazyPath::Field(at, keyword), index),
            );
        }
    }
    if let Some(branch) = schema.get("not") {
        visit(branch, &LazyPath::Field(at, "not"));
    }
}

fn each_node<'s>(schema: &'s Value, at: &LazyPath<'_>, visit: &mut Visit<'_, 's>) {
    visit(schema, at);
    each_child(schema, at, &mut |child, at| each_node(child, at, visit));
    each_branch(schema, at, &mut |branch, at| each_node(branch, at, visit));
}

pub(super) fn has_defaults(spec: &Value) -> bool {
    let mut found = false;
    for version in items(spec, "versions") {
        each_node(of(version), &LazyPath::Root, &mut |node, _| {
            found |= node.get("default").is_some();
        });
    }
    found
}

/// Returns the formats, across all versions, that the server does not validate.
pub(super) fn unknown_formats(spec: &Value) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for version in items(spec, "versions") {
        each_node(of(version), &LazyPath::Root, &mut |node, _| match (
            text(node, "type"),
            text(node, "format"),
        ) {
            (_, "") | ("integer", "int32" | "int64") | ("number", "float" | "double") => {}
            ("" | "string", name) if formats::named(name).is_some() => {}
            (_, name) => found.extend([name]),
        });
    }
    found
}

/// Collects a limited number of errors in one schema.
pub(super) struct Report<'a> {
    root: &'a FieldPath,
    causes: &'a mut Causes,
}

impl Report<'_> {
    /// Adds an error unless the limit is reached. `error` receives the path of `at` and the path of
    /// the schema's root.
    pub(super) fn add(
        &mut self,
        at: &LazyPath<'_>,
        error: &dyn Fn(&mut Causes, &FieldPath, &FieldPath),
    ) {
        if self.causes.len() < CAUSES_MAX {
            error(self.causes, &at.below(self.root), self.root);
        }
    }

    pub(super) fn forbidden(&mut self, at: &LazyPath<'_>, keyword: &str, detail: &str) {
        self.add(&LazyPath::Field(at, keyword), &|causes, path, _| {
            causes.forbidden(path, detail);
        });
    }

    /// Reports `Invalid value` if the keyword is present, and `Required value` if it is absent.
    pub(super) fn invalid_or_required(
        &mut self,
        schema: &Value,
        at: &LazyPath<'_>,
        keyword: &str,
        detail: &str,
    ) {
        self.add(
            &LazyPath::Field(at, keyword),
            &|causes, path, _| match schema.get(keyword) {
                Some(value) => causes.invalid(path, value.clone(), detail),
                None => causes.required(path, detail),
            },
        );
    }

    fn one_of(&mut self, schema: &Value, at: &LazyPath<'_>, keyword: &str, known: &[&str]) {
        if let Some(given) = schema[keyword]
            .as_str()
            .filter(|given| !known.contains(given))
        {
            self.add(&LazyPath::Field(at, keyword), &|causes, path, _| {
                causes.not_supported(path, given, known);
            });
        }
    }
}

/// Checks the schema's root when the status subresource is enabled. The server validates `/status`
/// on its own, so the root may not relate the status to other fields.
pub(super) fn check_root_with_status(schema: &Value, root: &FieldPath, causes: &mut Causes) {
    const WHERE: &str = "at the root of the schema if the status subresource is enabled";
    if let Some(kind) = schema["type"].as_str().filter(|kind| *kind != "object") {
        causes.invalid(
            &root.child("type"),
            kind,
            format!("only \"object\" is allowed as the type {WHERE}"),
        );
    }
    let keywords = [
        "allOf",
        "anyOf",
        "oneOf",
        "not",
        "enum",
        "default",
        "maxProperties",
        "minProperties",
        EMBEDDED,
        MAP_TYPE,
    ];
    if let Some(keyword) = keywords
        .into_iter()
        .find(|keyword| schema.get(keyword).is_some())
    {
        causes.invalid(root, keyword, format!("the field is not allowed {WHERE}"));
    }
}

pub(super) fn check(schema: &Value, root: &FieldPath, causes: &mut Causes) {
    let before = causes.len();
    let mut report = Report { root, causes };
    if schema["nullable"] == true {
        report.forbidden(
            &LazyPath::Root,
            "nullable",
            "nullable cannot be true at the root",
        );
    }
    structural::check(schema, &LazyPath::Root, &mut report);
    let mut computes = false;
    each_node(schema, &LazyPath::Root, &mut |node, at| {
        check_keywords(node, at, &mut report);
        computes |= node.get("default").is_some() || node.get(VALIDATIONS).is_some();
    });
    for name in ["apiVersion", "kind", "metadata"] {
        let at = LazyPath::Key(&LazyPath::Field(&LazyPath::Root, "properties"), name);
        each_node(&schema["properties"][name], &at, &mut |node, at| {
            if node.get("default").is_some() {
                report.forbidden(
                    at,
                    "default",
                    &format!("must not be set in top-level {name}"),
                );
            }
        });
    }
    // CEL rules and defaults are only meaningful in a valid schema. If the error limit was already
    // reached, errors went unrecorded and the schema may be invalid.
    if !computes || report.causes.len() > before || before >= CAUSES_MAX {
        return;
    }
    let mut compiler = Compiler::default();
    let node = compiler.root(schema, root);
    if compiler.causes.is_empty() {
        defaults::check(&node, schema, &mut report);
    }
    causes.extend(compiler.causes);
}

fn check_keywords(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        match keyword.as_str() {
            "type" => report.one_of(schema, at, keyword, &TYPES),
            "$ref" | "$schema" | "additionalItems" | "definitions" | "dependencies" | "id"
            | "patternProperties" => {
                report.forbidden(at, keyword, &format!("{keyword} is not supported"));
            }
            "items" if !value.is_object() => {
                report.forbidden(
                    at,
                    keyword,
                    "items must be a schema object and not an array",
                );
            }
            "uniqueItems" => {
                let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
                report.forbidden(at, keyword, detail);
            }
            "additionalProperties" if value.is_array() => {
                report.invalid_or_required(schema, at, keyword, "boolean or JSON schema expected");
            }
            "additionalProperties" if *value != true && schema.get("properties").is_some() => {
                report.forbidden(
                    at,
                    keyword,
                    "additionalProperties and properties are mutual exclusive",
                );
            }
            "properties"
                if entries(schema, keyword).any(|(name, _)| name.len() > NAME_BYTES_MAX) =>
            {
                report.forbidden(
                    at,
                    keyword,
                    &format!("a name may not be more than {NAME_BYTES_MAX} bytes"),
                );
            }
            PRESERVE if *value == false => {
                report.invalid_or_required(schema, at, keyword, "must be true or undefined");
            }
            MAP_TYPE => {
                if schema["type"] != "object" {
                    report.invalid_or_required(
                        schema,
                        at,
                        "type",
                        "must be object if x-kubernetes-map-type is specified",
                    );
                }
                report.one_of(schema, at, keyword, &["atomic", "granular"]);
            }
            LIST_TYPE => check_list_type(schema, at, report),
            LIST_KEYS if schema[LIST_TYPE] != "map" => {
                report.invalid_or_required(
                    schema,
                    at,
                    LIST_TYPE,
                    "must be map if x-kubernetes-list-map-keys is non-empty",
                );
            }
            VALIDATIONS => {
                for (index, rule) in items(schema, keyword).iter().enumerate() {
                    check_rule(
                        rule,
                        schema,
                        &LazyPath::Index(&LazyPath::Field(at, keyword), index),
                        report,
                    );
                }
            }
            _ => {}
        }
    }
}

fn check_list_type(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    const ATOMIC: &str = "must be atomic as item of a list with x-kubernetes-list-type=set";
    if schema["type"] != "array" {
        report.invalid_or_required(
            schema,
            at,
            "type",
            "must be array if x-kubernetes-list-type is specified",
        );
    }
    report.one_of(schema, at, LIST_TYPE, &["atomic", "set", "map"]);
    let list_type = text(schema, LIST_TYPE);
    let item = &schema["items"];
    let item_at = &LazyPath::Field(at, "items");
    match (list_type, text(item, "type")) {
        ("set", "array") if !matches!(text(item, LIST_TYPE), "" | "atomic") => {
            report.invalid_or_required(item, item_at, LIST_TYPE, ATOMIC);
        }
        ("set", "object") if item[MAP_TYPE] != "atomic" => {
            report.invalid_or_required(item, item_at, MAP_TYPE, ATOMIC);
        }
        ("map", "object") => check_list_keys(schema, at, report),
        ("map", _) => {
            report.invalid_or_required(
                item,
                item_at,
                "type",
                "must be object if parent array's x-kubernetes-list-type is map",
            );
        }
        _ => {}
    }
    if list_type != "atomic" && item["nullable"] == true {
        report.forbidden(
            item_at,
            "nullable",
            &format!("cannot be nullable when {LIST_TYPE} is {list_type}"),
        );
    }
}

fn check_list_keys(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    let keys = items(schema, LIST_KEYS);
    let item = &schema["items"];
    if keys.is_empty() {
        report.invalid_or_required(
            schema,
            at,
            LIST_KEYS,
            "must not be empty if x-kubernetes-list-type is map",
        );
    } else if keys.len() > ITEMS_MAX {
        return report.forbidden(
            at,
            LIST_KEYS,
            &format!("must have at most {ITEMS_MAX} items"),
        );
    }
    for (index, key) in keys.iter().enumerate() {
        if keys[..index].contains(key) {
            report.invalid_or_required(schema, at, LIST_KEYS, "must not contain duplicate entries");
        }
        let name = key.as_str().unwrap_or_default();
        let Some(property) = item["properties"].get(name) else {
            report.invalid_or_required(
                schema,
                at,
                LIST_KEYS,
                "entries must all be names of item properties",
            );
            continue;
        };
        let properties = LazyPath::Field(at, "items.properties");
        let at = &LazyPath::Key(&properties, name);
        if matches!(text(property, "type"), "array" | "object") {
            report.invalid_or_required(
                property,
                at,
                "type",
                "must be a scalar type if parent array's x-kubernetes-list-type is map",
            );
        }
        // Every item needs a value for each key, or it could not be identified in a merge.
        if property.get("default").is_none() && !items(item, "required").contains(key) {
            let detail = format!(
                "this property is in {LIST_KEYS}, so it must have a default or be a required property"
            );
            report.invalid_or_required(property, at, "default", &detail);
        }
        if property["nullable"] == true {
            report.forbidden(
                at,
                "nullable",
                &format!("this property is in {LIST_KEYS}, so it cannot be nullable"),
            );
        }
    }
}

fn check_rule(rule: &Value, schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    let is_blank = |field: &str| {
        rule[field]
            .as_str()
            .is_some_and(|text| text.trim().is_empty())
    };
    let has_lines = |field: &str| text(rule, field).trim().contains(['\n', '\r']);
    if is_blank("rule") {
        report.invalid_or_required(&Value::Null, at, "rule", "rule is not specified");
    } else if is_blank("message") {
        report.invalid_or_required(rule, at, "message", "must be non-empty if specified");
    } else if has_lines("message") {
        report.invalid_or_required(rule, at, "message", "must not contain line breaks");
    } else if has_lines("rule") && rule.get("message").is_none() {
        report.invalid_or_required(
            rule,
            at,
            "message",
            "message must be specified if rule contains line breaks",
        );
    }
    if is_blank("messageExpression") {
        report.invalid_or_required(
            &Value::Null,
            at,
            "messageExpression",
            "messageExpression must be non-empty if specified",
        );
    }
    report.one_of(rule, at, "reason", &REASONS);
    if rule::resolve(schema, text(rule, "fieldPath")).is_err() {
        report.invalid_or_required(rule, at, "fieldPath", "must be a valid path");
    }
}
