//! Validation of a custom resource against its OpenAPI schema, with the error messages of
//! `k8s.io/kube-openapi`.
//!
//! Updates use validation ratcheting: the validator skips each value that equals its counterpart in
//! the old object.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use coracle_api::codec::decode::{self, Strictness};
use coracle_api::json::{default_zero, text};
use coracle_api::schema::{ListType, Schema};
use coracle_api::{Cause, GroupVersion};
use serde_json::{Number, Value, json};

use super::node::{INT_OR_STRING, Keyword, LazyPath, Node};
use crate::validation::field::{field_cause, invalid_cause, not_supported_cause, required_cause};
use crate::validation::meta::{self, Finalizers, Scope};
use crate::validation::name::{NameRule, dns_1035_label};

/// The validator stops after this many errors.
pub(crate) const CAUSES_MAX: usize = 100;
/// The work limit for one object. Each node, keyword and listed value costs one unit, as do every
/// four bytes that a check reads or writes. Without a limit, `allOf` over a long list would be
/// quadratic.
const WORK_MAX: usize = 20_000_000;
/// The largest float that Kubernetes accepts as an integer: 2^53 - 1.
const LARGEST_EXACT_FLOAT: f64 = 9_007_199_254_740_991.0;

/// Validates the value at the path `at`. `old` is the value before an update.
pub(crate) fn value(
    node: &Node,
    value: &Value,
    old: Option<&Value>,
    at: &LazyPath<'_>,
) -> Vec<Cause> {
    Validator::default().run(node, value, old, at)
}

/// Validates a schema's `default`. Kubernetes checks it with plain OpenAPI, which knows neither
/// list types nor `x-kubernetes-int-or-string`.
pub(crate) fn default_value(node: &Node, default: &Value) -> Vec<Cause> {
    let validator = Validator {
        is_plain_openapi: true,
        ..Validator::default()
    };
    validator.run(node, default, None, &LazyPath::Root)
}

/// Validates the `apiVersion`, `kind` and `metadata` of an embedded resource that is built from a
/// schema's `default`.
pub(crate) fn embedded_default(resource: &Value) -> Vec<Cause> {
    let mut node = Node::default();
    node.keywords.push(Keyword::EmbeddedResource);
    default_value(&node, resource)
}

#[derive(Default)]
struct Validator {
    causes: Vec<Cause>,
    work: usize,
    is_plain_openapi: bool,
}

impl Validator {
    fn run(
        mut self,
        node: &Node,
        value: &Value,
        old: Option<&Value>,
        at: &LazyPath<'_>,
    ) -> Vec<Cause> {
        self.check(node, value, old, at);
        if self.work > WORK_MAX {
            return vec![field_cause(
                "FieldValueTooMany",
                "<nil>",
                "Too many: the schema needs too many checks for this object".into(),
            )];
        }
        self.causes
    }

    fn is_done(&self) -> bool {
        self.causes.len() >= CAUSES_MAX || self.work > WORK_MAX
    }

    fn push(&mut self, mut cause: Cause) {
        if cause.field.is_empty() {
            "<nil>".clone_into(&mut cause.field);
        }
        self.work += (cause.field.len() + cause.message.len()) / 4;
        if !self.is_done() {
            self.causes.push(cause);
        }
    }

    fn invalid(&mut self, at: &LazyPath<'_>, value: &Value, detail: &str) {
        let path = at.dotted();
        self.push(invalid_cause(
            &path,
            value,
            &format!("{path} in body {detail}"),
        ));
    }

    /// Adds an error that Kubernetes reports without a field path.
    fn invalid_without_path(&mut self, detail: &str) {
        self.push(invalid_cause("", &"".into(), detail));
    }

    fn mistyped(&mut self, at: &LazyPath<'_>, expected: &str, found: &str) {
        let path = at.dotted();
        let message = format!(
            "Invalid value: {found:?}: {path} in body must be of type {expected}: {found:?}"
        );
        self.push(field_cause("FieldValueTypeInvalid", &path, message));
    }

    /// Converts a whole float in a default, such as `1.0`. In an object, the decoder has done that.
    fn as_integer(&self, value: &Value) -> Option<Value> {
        let number = value.as_f64()?;
        let is_exact = self.is_plain_openapi && number.abs() <= LARGEST_EXACT_FLOAT;
        Some(decode::float(number)).filter(|converted| is_exact && converted.is_i64())
    }

    fn check(&mut self, node: &Node, value: &Value, old: Option<&Value>, at: &LazyPath<'_>) {
        let children = value
            .as_array()
            .map(Vec::len)
            .or(value.as_object().map(serde_json::Map::len));
        self.work += 1
            + children.unwrap_or(0)
            + node.keywords.len() * (1 + value.as_str().map_or(0, str::len) / 4);
        if self.is_done() || old == Some(value) {
            return;
        }
        let found = match value {
            // Only `enum` applies to an allowed null.
            Value::Null if node.nullable || node.kind.is_empty() => {
                let enumeration = node
                    .keywords
                    .iter()
                    .filter(|keyword| matches!(keyword, Keyword::Enum(_)));
                return enumeration.for_each(|keyword| self.keyword(keyword, value, at));
            }
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_i64() => "integer",
            Value::Number(_) if node.kind == "integer" && self.as_integer(value).is_some() => {
                "integer"
            }
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let is_untyped = self.is_plain_openapi && node.kind == INT_OR_STRING;
        if node.kind != found
            && !is_untyped
            && !matches!(
                (node.kind, found),
                ("", _) | ("number", "integer") | (INT_OR_STRING, "integer" | "string")
            )
        {
            self.mistyped(at, node.kind, found);
            if (node.kind, found) == ("integer", "number") {
                self.invalid_without_path(&format!(
                    "Checked value must be of type integer (default format) in {}",
                    at.dotted()
                ));
            }
            return;
        }
        node.each_child(value, old, at, &mut |child, value, old, at| {
            self.check(child, value, old, at);
        });
        for keyword in &node.keywords {
            if let Keyword::MultipleOf(bound)
            | Keyword::Minimum(bound, _)
            | Keyword::Maximum(bound, _) = keyword
                && node.kind == "integer"
                && bound.as_f64().is_some_and(|bound| bound.fract() != 0.0)
            {
                self.invalid_without_path(&format!(
                    "boundary value must be of type integer (default format) in {}",
                    at.dotted()
                ));
            }
            self.keyword(keyword, value, at);
        }
        if self.is_plain_openapi {
            return;
        }
        let repeated = duplicates(node, value);
        // A list that had duplicates before its type was declared may keep them.
        if !repeated.is_empty() && old.is_none_or(|old| duplicates(node, old).is_empty()) {
            for (index, item) in repeated {
                let shown = match &node.list_type {
                    ListType::Map(keys) => keys
                        .iter()
                        .filter_map(|key| Some((key, item.get(key)?.clone())))
                        .collect(),
                    _ => item.clone(),
                };
                let path = at.path().index(index).to_string();
                self.push(field_cause(
                    "FieldValueDuplicate",
                    &path,
                    format!("Duplicate value: {shown}"),
                ));
            }
        }
    }

    fn keyword(&mut self, keyword: &Keyword, value: &Value, at: &LazyPath<'_>) {
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let too_many = |count: usize, most: usize| {
            let message = format!(
                "Too many: {count}: must have at most {most} item{}",
                plural(most)
            );
            field_cause("FieldValueTooMany", &at.dotted(), message)
        };
        match (keyword, value) {
            (Keyword::AnyOf(nodes) | Keyword::OneOf(nodes) | Keyword::AllOf(nodes), _) => {
                self.junctor(keyword, nodes, value, at);
            }
            (Keyword::Not(node), _) => self.junctor(keyword, std::slice::from_ref(node), value, at),
            (Keyword::MaxLength(most), Value::String(text)) if text.chars().count() > *most => {
                let message = format!(
                    "Too long: may not be more than {most} byte{}",
                    plural(*most)
                );
                self.push(field_cause("FieldValueTooLong", &at.dotted(), message));
            }
            (Keyword::MinLength(least), Value::String(text)) if text.chars().count() < *least => {
                self.invalid(at, value, &format!("should be at least {least} chars long"));
            }
            (Keyword::Pattern(source, pattern), Value::String(text)) if !pattern.is_match(text) => {
                self.invalid(at, value, &format!("should match '{source}'"));
            }
            (Keyword::Format(name, is_valid), Value::String(text)) if !is_valid(text) => {
                self.mistyped(at, name, text);
            }
            (Keyword::Int32, _)
                if value
                    .as_i64()
                    .is_some_and(|number| i32::try_from(number).is_err()) =>
            {
                self.invalid_without_path(&format!(
                    "Checked value must be of type integer with format int32 in {}",
                    at.dotted()
                ));
            }
            (Keyword::Float, _)
                if value
                    .as_f64()
                    .is_some_and(|number| (number as f32).is_infinite()) =>
            {
                self.invalid_without_path(&format!(
                    "Checked value must be of type number with format float in {}",
                    at.dotted()
                ));
            }
            (Keyword::MultipleOf(factor), Value::Number(number)) => {
                let factor = coerce_limit(number, factor);
                if factor.as_f64() <= Some(0.0) {
                    let detail = format!(
                        "factor MultipleOf declared for {} must be positive: {factor}",
                        at.dotted()
                    );
                    self.push(invalid_cause(&at.dotted(), &factor.into(), &detail));
                } else if !is_multiple(number, &factor) {
                    self.invalid(at, value, &format!("should be a multiple of {factor}"));
                }
            }
            (
                Keyword::Minimum(bound, exclusive) | Keyword::Maximum(bound, exclusive),
                Value::Number(number),
            ) => {
                let bound = &coerce_limit(number, bound);
                let (order, word) = match keyword {
                    Keyword::Minimum(..) => (compare(number, bound), "greater"),
                    _ => (compare(bound, number), "less"),
                };
                if order.is_lt() || (*exclusive && order.is_eq()) {
                    let equal = if *exclusive { "" } else { " or equal to" };
                    self.invalid(at, value, &format!("should be {word} than{equal} {bound}"));
                }
            }
            (Keyword::MinItems(least), Value::Array(list)) if list.len() < *least => {
                self.invalid(
                    at,
                    &list.len().into(),
                    &format!("should have at least {least} items"),
                );
            }
            (Keyword::MaxItems(most), Value::Array(list)) if list.len() > *most => {
                self.push(too_many(list.len(), *most));
            }
            (Keyword::MinProperties(least), Value::Object(map)) if map.len() < *least => {
                self.invalid(
                    at,
                    &map.len().into(),
                    &format!("should have at least {least} properties"),
                );
            }
            (Keyword::MaxProperties(most), Value::Object(map)) if map.len() > *most => {
                self.push(too_many(map.len(), *most));
            }
            (Keyword::Enum(values), _) => self.enumeration(values, value, at),
            (Keyword::NoProperties, Value::Object(map)) => {
                for name in map.keys().take(CAUSES_MAX) {
                    let detail = format!("{}.{name} in body is a forbidden property", at.dotted());
                    self.push(invalid_cause(&at.dotted(), &name.as_str().into(), &detail));
                }
            }
            (Keyword::Required(names), Value::Object(map)) => {
                self.work += names.len();
                for name in names
                    .iter()
                    .filter(|name| !map.contains_key(*name))
                    .take(CAUSES_MAX)
                {
                    self.push(required_cause(&LazyPath::Field(at, name).dotted(), ""));
                }
            }
            (Keyword::EmbeddedResource, Value::Object(_)) => self.embedded_resource(value, at),
            _ => {}
        }
    }

    fn enumeration(&mut self, values: &[Value], value: &Value, at: &LazyPath<'_>) {
        self.work += values.len();
        let integer = self.as_integer(value);
        // A null never matches, because Kubernetes compares Go types and a null has none.
        if !value.is_null() && values.contains(integer.as_ref().unwrap_or(value)) {
            return;
        }
        let shown = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        let texts: Vec<String> = values.iter().map(shown).collect();
        let mut cause = not_supported_cause(
            &at.dotted(),
            "",
            &texts.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        cause.message = cause.message.replacen("\"\"", &value.to_string(), 1);
        self.push(cause);
    }

    /// Checks `anyOf`, `oneOf`, `allOf` or `not`. Within their branches, a value is validated even
    /// if an update has not changed it.
    fn junctor(&mut self, keyword: &Keyword, nodes: &[Node], value: &Value, at: &LazyPath<'_>) {
        // Set the earlier errors aside, so that each branch is judged on its own. Only the errors
        // of the branch that came closest are reported.
        let before = std::mem::take(&mut self.causes);
        let mut valid = 0;
        let mut nearest = Vec::new();
        for node in nodes {
            self.check(node, value, None, at);
            let causes = std::mem::take(&mut self.causes);
            if causes.is_empty() {
                valid += 1;
            } else if nearest.is_empty() || causes.len() < nearest.len() {
                nearest = causes;
            }
        }
        self.causes = before;
        let detail = match (keyword, valid) {
            (Keyword::AnyOf(_), 0) => "validate at least one schema (anyOf)".to_owned(),
            (Keyword::OneOf(_), 0) => {
                "validate one and only one schema (oneOf). Found none valid".to_owned()
            }
            (Keyword::OneOf(_), 2..) => {
                nearest.clear();
                format!(
                    "validate one and only one schema (oneOf). Found {valid} valid alternatives"
                )
            }
            (Keyword::AllOf(_), 0) => "validate all the schemas (allOf). None validated".to_owned(),
            (Keyword::AllOf(_), _) if valid < nodes.len() => {
                "validate all the schemas (allOf)".to_owned()
            }
            (Keyword::Not(_), 1) => "not validate the schema (not)".to_owned(),
            _ => return,
        };
        self.invalid_without_path(&format!("{:?} must {detail}", at.dotted()));
        for cause in nearest {
            self.push(cause);
        }
    }

    fn embedded_resource(&mut self, object: &Value, at: &LazyPath<'_>) {
        let path = |field: &str| at.path().child(field).to_string();
        for field in ["apiVersion", "kind"] {
            let Some(value) = object.get(field) else {
                self.push(required_cause(&path(field), ""));
                continue;
            };
            let detail = match (field, value.as_str()) {
                (_, None) => Some("must be a string".to_owned()),
                (_, Some("")) => Some("must not be empty".to_owned()),
                ("kind", Some(kind)) => kind_error(kind),
                (_, Some(version)) => GroupVersion::parse(version)
                    .is_none()
                    .then(|| format!("unexpected GroupVersion string: {version}")),
            };
            if let Some(detail) = detail {
                self.push(invalid_cause(&path(field), value, &detail));
            }
        }
        let Some(metadata) = object
            .get("metadata")
            .filter(|metadata| metadata.is_object())
        else {
            return;
        };
        // Only a schema's default needs this check. In a client's object, the decoder has already
        // checked the types of the metadata.
        if self.is_plain_openapi
            && let Some(error) = metadata_type_error(metadata)
        {
            let detail = error.to_string();
            return self.push(invalid_cause(&path("metadata"), metadata, &detail));
        }
        let scope = if text(metadata, "namespace").is_empty() {
            Scope::Cluster
        } else {
            Scope::Namespaced
        };
        // An embedded object needs no name, so give it a placeholder that passes the check.
        let mut named = json!({"metadata": metadata});
        default_zero(&mut named["metadata"], "name", "embedded");
        for cause in meta::check_new(&named, scope, NameRule::PathSegment, Finalizers::Any)
            .into_iter()
            .take(CAUSES_MAX)
        {
            self.push(Cause {
                field: path(&cause.field),
                ..cause
            });
        }
    }
}

fn metadata_type_error(metadata: &Value) -> Option<decode::DecodeError> {
    let table = Schema::builtin();
    let id = table.find("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")?;
    decode::decode_value(&table, id, metadata, Strictness::Ignore).err()
}

/// Returns the reason why a string is not a valid kind name, if any.
pub(crate) fn kind_error(kind: &str) -> Option<String> {
    let errors = dns_1035_label(&kind.to_ascii_lowercase());
    (!errors.is_empty()).then(|| {
        format!(
            "may have mixed case, but should otherwise match: {}",
            errors.join(",")
        )
    })
}

/// Returns the items of a set or map list that duplicate an earlier item.
fn duplicates<'a>(node: &Node, list: &'a Value) -> Vec<(usize, &'a Value)> {
    let (Value::Array(list), ListType::Set | ListType::Map(_)) = (list, &node.list_type) else {
        return Vec::new();
    };
    let mut seen = BTreeSet::new();
    list.iter()
        .enumerate()
        .filter(|(_, item)| !seen.insert(node.identity(item)))
        .take(CAUSES_MAX)
        .collect()
}

/// Truncates a schema's limit or factor if `number` is an integer, as Kubernetes does. As a result,
/// `multipleOf: 0.5` rejects every integer.
fn coerce_limit(number: &Number, bound: &Number) -> Number {
    let fraction = bound.as_f64().filter(|_| number.is_i64() && bound.is_f64());
    fraction.map_or_else(|| bound.clone(), |bound| (bound as i64).into())
}

fn compare(left: &Number, right: &Number) -> Ordering {
    match (left.as_i64(), right.as_i64()) {
        (Some(left), Some(right)) => left.cmp(&right),
        _ => left
            .as_f64()
            .partial_cmp(&right.as_f64())
            .unwrap_or(Ordering::Equal),
    }
}

fn is_multiple(number: &Number, factor: &Number) -> bool {
    if let (Some(number), Some(factor)) = (number.as_i64(), factor.as_i64()) {
        return number % factor == 0;
    }
    // Allow for rounding error: 0.3 must count as a multiple of 0.1, although neither is exact in
    // binary.
    let quotient = number.as_f64().unwrap_or(0.0) / factor.as_f64().unwrap_or(0.0);
    (quotient - quotient.round()).abs() <= 1e-9 * quotient.abs()
}
