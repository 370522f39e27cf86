//! Types from structural schemas.
//!
//! Source of the rules:
//! <https://kubernetes.io/docs/reference/using-api/cel/#type-system-integration>.

use std::borrow::Cow;
use std::sync::Arc;

use coracle_api::json::texts;
use serde_json::Value;

use super::{Kind, ListOf, Type};
use crate::parse::is_reserved;

/// The maximum size of a request in bytes. Kubernetes derives a size limit from this number if a
/// schema has none.
const REQUEST_MAX: u64 = 3 << 20;
/// The maximum number of bytes between a value's quotes or brackets.
const CONTENT_MAX: u64 = REQUEST_MAX - 2;
const UNBOUNDED_STRING: Type = Type {
    kind: Kind::String,
    size_max: CONTENT_MAX,
    json_min: 2,
};
/// The strings that a rule can read in every resource, and in its `metadata`.
const TYPE_FIELDS: [&str; 2] = ["apiVersion", "kind"];
const NAME_FIELDS: [&str; 2] = ["name", "generateName"];

impl Type {
    /// The type of a structural OpenAPI v3 schema, or `None` if the schema gives CEL no type.
    ///
    /// `is_resource` adds `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`, as
    /// `x-kubernetes-embedded-resource` does. [`Type::property`] and [`Type::element`] return the
    /// types of nested schemas without allocating.
    pub fn of_schema(schema: &Value, is_resource: bool) -> Option<Self> {
        let bound = |name: &str| schema[name].as_i64().map(|bound| bound.max(0) as u64);
        // `maxLength` counts code points of up to four bytes.
        let bytes_max = || bound("maxLength").map(|length| length.saturating_mul(4));
        if schema["x-kubernetes-int-or-string"] == true {
            return Some(Self {
                kind: Kind::Dyn,
                size_max: bytes_max().unwrap_or(CONTENT_MAX),
                json_min: 1,
            });
        }
        let (kind, size_max, json_min) = match (schema["type"].as_str()?, schema["format"].as_str())
        {
            ("boolean", _) => (Kind::Bool, 0, 4),
            ("integer", _) => (Kind::Int, 0, 1),
            ("number", _) => (Kind::Double, 0, 1),
            ("string", Some("byte")) => (Kind::Bytes, bound("maxLength").unwrap_or(CONTENT_MAX), 2),
            ("string", Some("duration")) => (Kind::Duration, 32, 3),
            ("string", Some("date")) => (Kind::Timestamp, 12, 12),
            ("string", Some("date-time")) => (Kind::Timestamp, 32, 21),
            ("string", _) => {
                let longest = || texts(schema, "enum").map(|text| text.len() as u64).max();
                (
                    Kind::String,
                    bytes_max().or_else(longest).unwrap_or(CONTENT_MAX),
                    2,
                )
            }
            ("array", _) => {
                let item = Self::of_schema(&schema["items"], false)?;
                // Without `maxItems`, assume that the smallest items, each with a comma, fill a
                // whole request.
                let size_max = bound("maxItems").unwrap_or(CONTENT_MAX / (item.json_min + 1));
                let keys = matches!(
                    schema["x-kubernetes-list-type"].as_str(),
                    Some("set" | "map")
                )
                .then(|| {
                    texts(schema, "x-kubernetes-list-map-keys")
                        .map(str::to_owned)
                        .collect()
                });
                (Kind::List(Arc::new(ListOf { item, keys })), size_max, 2)
            }
            ("object", _) if schema["additionalProperties"].is_object() => {
                let value = Self::of_schema(&schema["additionalProperties"], false)?;
                let size_max = bound("maxProperties").unwrap_or(CONTENT_MAX / (value.json_min + 6));
                (Kind::Map(Arc::new([Self::STRING, value])), size_max, 2)
            }
            ("object", _) => {
                return Some(object(
                    schema,
                    is_resource || schema["x-kubernetes-embedded-resource"] == true,
                ));
            }
            _ => return None,
        };
        Some(Self {
            kind,
            size_max,
            json_min,
        })
    }

    /// How many values of this type fit into one request. A rule inside an unlimited list or map
    /// may run that many times.
    pub fn cardinality_max(&self) -> u64 {
        REQUEST_MAX / (self.json_min + 1)
    }
}

fn object(schema: &Value, is_resource: bool) -> Type {
    let properties = schema["properties"].as_object().into_iter().flatten();
    let fields = properties
        .filter_map(|(name, property)| Some((name.as_str(), Type::of_schema(property, false)?)));
    let mut object = Type::object("", fields.collect());
    let metadata = object.property("metadata").unwrap_or(Type::UNTYPED);
    let declares_all = declares(&object, TYPE_FIELDS) && declares(metadata, NAME_FIELDS);
    // Kubernetes replaces all four fields if one is missing, which drops their size limits and all
    // other fields of the metadata.
    if is_resource && !declares_all {
        let metadata = with_strings(Type::UNTYPED, NAME_FIELDS);
        object = with_strings(&object, TYPE_FIELDS).with_property("metadata", metadata);
    }
    let mut required: Vec<&str> = texts(schema, "required").collect();
    required.sort_unstable();
    required.dedup();
    // A field with a default can be left out of a request, so it does not add to the minimum size.
    for name in required
        .into_iter()
        .filter(|name| schema["properties"][name]["default"].is_null())
    {
        // Two quotes, a colon and a comma.
        object.json_min += object
            .property(name)
            .map_or(0, |of| name.len() as u64 + of.json_min + 4);
    }
    object
}

fn declares(object: &Type, names: [&str; 2]) -> bool {
    names
        .into_iter()
        .all(|name| object.property(name).is_some())
}

fn with_strings(object: &Type, names: [&str; 2]) -> Type {
    names.into_iter().fold(object.clone(), |object, name| {
        object.with_property(name, UNBOUNDED_STRING)
    })
}

impl Type {
    /// An object type with the properties of this type, and one property added or replaced.
    #[must_use]
    pub fn with_property(&self, name: &str, of: Self) -> Self {
        let mut fields = vec![(name, of)];
        if let Kind::Object(object) = &self.kind {
            let others = object.fields.iter().filter(|(other, _)| **other != *name);
            fields.extend(others.map(|(other, of)| (&**other, of.clone())));
        }
        Self::object("", fields)
    }
}

/// Converts an escaped property name in an expression to its JSON name: `x__dash__y` becomes `x-y`,
/// and `__if__` becomes `if`.
pub(crate) fn unescape(escaped: &str) -> Cow<'_, str> {
    const ESCAPES: [(&str, &str); 4] = [
        ("__underscores__", "__"),
        ("__dot__", "."),
        ("__dash__", "-"),
        ("__slash__", "/"),
    ];
    if !escaped.contains("__") {
        return escaped.into();
    }
    if let Some(word) = escaped
        .strip_prefix("__")
        .and_then(|rest| rest.strip_suffix("__"))
        .filter(|word| is_reserved(word))
    {
        return word.into();
    }
    let mut name = String::new();
    let mut rest = escaped;
    while !rest.is_empty() {
        let first = &rest[..rest.ceil_char_boundary(1)];
        let (from, to) = ESCAPES
            .into_iter()
            .find(|(from, _)| rest.starts_with(from))
            .unwrap_or((first, first));
        name.push_str(to);
        rest = &rest[from.len()..];
    }
    name.into()
}
