//! Whether a schema is structural: every value has one type, and `allOf`, `anyOf`, `oneOf` and
//! `not` only restrict values.
//!
//! Source: "Specifying a structural schema" in Kubernetes' documentation.

use coracle_api::json::{entries, text};
use coracle_cel::Pattern;
use serde_json::{Value, json};

use super::schema::{EMBEDDED, INT_OR_STRING, PRESERVE, Report, each_branch, each_child};
use crate::custom::node::LazyPath;

/// The keywords that a branch may not have, each with the word that completes the error message
/// `must be ... to be structural`.
const NOT_IN_BRANCHES: [(&str, &str); 13] = [
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("description", "empty"),
    ("nullable", "false"),
    ("title", "empty"),
    ("type", "empty"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    (PRESERVE, "false"),
    ("x-kubernetes-validations", "empty"),
];

pub(super) fn check(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    let kind = text(schema, "type");
    let is_root = matches!(at, LazyPath::Root);
    let [embedded, int_or_string, preserves] =
        [EMBEDDED, INT_OR_STRING, PRESERVE].map(|name| schema[name] == true);
    if schema.get("additionalProperties").is_some() {
        if is_root {
            report.forbidden(at, "additionalProperties", "must not be used at the root");
        } else if embedded {
            report.forbidden(
                at,
                "additionalProperties",
                "must not be used if x-kubernetes-embedded-resource is set",
            );
        }
    }
    if kind == "array" && schema.get("items").is_none() {
        report.invalid_or_required(schema, at, "items", "must be specified");
    }
    check_restrictions(schema, at, report);
    each_child(schema, at, &mut |child, at| check(child, at, report));
    if is_root || embedded {
        check_resource(schema, at, report);
    }
    if embedded && !preserves && schema.get("properties").is_none() {
        report.invalid_or_required(
            schema,
            at,
            "properties",
            &format!("must not be empty if {EMBEDDED} is true without {PRESERVE}"),
        );
    }
    let wrong_type = match (kind, at) {
        ("object", _) => None,
        _ if embedded => Some("must be object if x-kubernetes-embedded-resource is true"),
        ("", _) if int_or_string || preserves => None,
        ("", LazyPath::Root) => Some("must not be empty at the root"),
        ("", LazyPath::Field(_, "items")) => Some("must not be empty for specified array items"),
        ("", _) => Some("must not be empty for specified object fields"),
        _ => is_root.then_some("must be object at the root"),
    };
    if let Some(detail) = wrong_type {
        report.invalid_or_required(schema, at, "type", detail);
    }
    for name in [EMBEDDED, PRESERVE]
        .into_iter()
        .filter(|name| int_or_string && schema[name] == true)
    {
        report.invalid_or_required(
            schema,
            at,
            name,
            "must be false if x-kubernetes-int-or-string is true",
        );
    }
    // A field that a branch restricts must be declared outside the branches. Kubernetes checks this
    // only for the root's branches, and published CRDs rely on that.
    if is_root {
        each_branch(schema, at, &mut |branch, place| {
            check_declared(branch, place, schema, at, report);
        });
    }
}

/// Checks the schemas of `apiVersion`, `kind` and `metadata`, whose types the server defines.
fn check_resource(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    let properties = LazyPath::Field(at, "properties");
    for (name, expected) in [
        ("apiVersion", "string"),
        ("kind", "string"),
        ("metadata", "object"),
    ] {
        if let Some(property) = schema["properties"]
            .get(name)
            .filter(|property| property["type"] != expected)
        {
            report.invalid_or_required(
                property,
                &LazyPath::Key(&properties, name),
                "type",
                &format!("must be {expected}"),
            );
        }
    }
    let metadata = &schema["properties"]["metadata"];
    let mut keywords =
        entries(&schema["properties"], "metadata").map(|(keyword, _)| keyword.as_str());
    let has_other_keywords = keywords.any(|keyword| {
        !matches!(
            keyword,
            "type" | "properties" | "default" | "example" | "externalDocs"
        )
    }) || entries(metadata, "properties")
        .any(|(name, _)| name != "name" && name != "generateName");
    if has_other_keywords && matches!(at, LazyPath::Root) {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        report.forbidden(at, "properties[metadata]", detail);
    }
}

fn check_restrictions(schema: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    // The int-or-string pattern is the only `anyOf` whose branches may specify a type.
    let is_int_or_string = schema
        .get("anyOf")
        .is_some_and(|branches| *branches == json!([{"type": "integer"}, {"type": "string"}]));
    each_branch(schema, at, &mut |branch, at| {
        if !(is_int_or_string && matches!(at, LazyPath::Index(LazyPath::Field(_, "anyOf"), _))) {
            check_branch(branch, at, report);
        }
    });
    if let Some(Err(error)) = schema["pattern"].as_str().map(Pattern::new) {
        report.invalid_or_required(
            schema,
            at,
            "pattern",
            &format!("must be a valid regular expression, but isn't: {error}"),
        );
    }
}

fn check_branch(branch: &Value, at: &LazyPath<'_>, report: &mut Report<'_>) {
    for (keyword, absent) in NOT_IN_BRANCHES {
        // `additionalProperties: false` only restricts the value, so Kubernetes allows it.
        let is_allowed = keyword == "additionalProperties" && branch[keyword] == false;
        if branch.get(keyword).is_some() && !is_allowed {
            report.forbidden(at, keyword, &format!("must be {absent} to be structural"));
        }
    }
    if branch["properties"].get("metadata").is_some() {
        report.forbidden(
            at,
            "properties[metadata]",
            "must not be specified in a nested context",
        );
    }
    check_restrictions(branch, at, report);
    each_child(branch, at, &mut |child, at| check_branch(child, at, report));
}

/// Checks that each field that a branch restricts is also declared outside the branches.
fn check_declared(
    branch: &Value,
    place: &LazyPath<'_>,
    schema: &Value,
    at: &LazyPath<'_>,
    report: &mut Report<'_>,
) {
    if schema.is_null() {
        return report.add(at, &|causes, path, root| {
            causes.required(
                path,
                &format!("because it is defined in {}", place.below(root)),
            );
        });
    }
    each_branch(branch, place, &mut |inner, place| {
        check_declared(inner, place, schema, at, report);
    });
    let properties = LazyPath::Field(at, "properties");
    each_child(branch, place, &mut |child, place| match place {
        LazyPath::Key(_, name) => {
            check_declared(
                child,
                place,
                &schema["properties"][name],
                &LazyPath::Key(&properties, name),
                report,
            );
        }
        LazyPath::Field(_, keyword) => {
            check_declared(
                child,
                place,
                &schema[keyword],
                &LazyPath::Field(at, keyword),
                report,
            );
        }
        _ => {}
    });
}
