//! Field paths, and the causes of an `Invalid` status, worded as in Kubernetes.
//!
//! Source of the messages: `k8s.io/apimachinery/pkg/util/validation/field`.

use std::fmt;
use std::fmt::Display;

use coracle_api::Cause;
use coracle_api::json::{items, member};
use serde_json::Value;

/// Paths up to this many bytes are stored without allocating. Validation builds a path for every
/// field, but prints few of them.
const INLINE_BYTES: usize = 96;

/// The path of a field, as in `spec.containers[0].ports[1].name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldPath(PathText);

#[derive(Clone, Debug, PartialEq, Eq)]
enum PathText {
    Inline(usize, [u8; INLINE_BYTES]),
    Long(Vec<u8>),
}

impl Default for FieldPath {
    fn default() -> Self {
        Self(PathText::Inline(0, [0; INLINE_BYTES]))
    }
}

impl FieldPath {
    /// Returns the path of a top-level field.
    pub fn new(field: &str) -> Self {
        Self::default().with([field])
    }

    /// The path of a field below this one.
    #[must_use]
    pub fn child(&self, field: &str) -> Self {
        if self.is_root() {
            Self::new(field)
        } else {
            self.with([".", field])
        }
    }

    /// Returns the path of a field several levels below this one.
    #[must_use]
    pub fn children(&self, fields: &[&str]) -> Self {
        fields
            .iter()
            .fold(self.clone(), |path, field| path.child(field))
    }

    /// Returns the path of an item in the list at this path.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        // Avoid allocating a string for a single-digit index.
        "0123456789"
            .get(index..=index)
            .map_or_else(|| self.key(&index.to_string()), |digit| self.key(digit))
    }

    /// Returns the path of an entry in the map at this path.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        self.with(["[", key, "]"])
    }

    /// Iterates over the items of `parent[list]` with their paths. `self` is the path of `parent`.
    pub(crate) fn items<'a>(
        &self,
        parent: &'a Value,
        list: &str,
    ) -> impl Iterator<Item = (&'a Value, Self)> {
        items(parent, list)
            .iter()
            .enumerate()
            .map(move |(index, item)| (item, self.child(list).index(index)))
    }

    /// Whether this is the root, before any field.
    pub fn is_root(&self) -> bool {
        self.bytes().is_empty()
    }

    fn bytes(&self) -> &[u8] {
        match &self.0 {
            PathText::Inline(length, bytes) => &bytes[..*length],
            PathText::Long(bytes) => bytes,
        }
    }

    fn with<const N: usize>(&self, parts: [&str; N]) -> Self {
        let added: usize = parts.into_iter().map(str::len).sum();
        match self.0 {
            PathText::Inline(mut length, mut bytes) if length + added <= INLINE_BYTES => {
                for part in parts {
                    bytes[length..length + part.len()].copy_from_slice(part.as_bytes());
                    length += part.len();
                }
                Self(PathText::Inline(length, bytes))
            }
            _ => Self(PathText::Long(
                [self.bytes(), parts.concat().as_bytes()].concat(),
            )),
        }
    }
}

impl Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Kubernetes prints a missing field path as `<nil>`.
        if self.is_root() {
            f.write_str("<nil>")
        } else {
            f.write_str(&String::from_utf8_lossy(self.bytes()))
        }
    }
}

/// A value formatted for an error message. This is its JSON, unless created with [`Shown::text`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown(String);

impl Shown {
    /// Wraps a string that is already formatted.
    pub fn text(text: String) -> Self {
        Self(text)
    }
}

impl<T: Into<Value>> From<T> for Shown {
    fn from(value: T) -> Self {
        Self(value.into().to_string())
    }
}

impl Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The maximum number of causes to keep. Further ones are only counted, because a cause can be
/// fifty times the size of the key that it refers to.
pub const CAUSES_MAX: usize = 2_000;

/// Collects causes in the order in which checks find them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Causes {
    recorded: Vec<Cause>,
    dropped: usize,
}

impl Causes {
    pub fn new() -> Self {
        Self::default()
    }

    /// `Required value`, followed by `: <detail>` unless `detail` is empty.
    pub fn required(&mut self, path: &FieldPath, detail: &str) {
        self.push("FieldValueRequired", "Required value".into(), path, detail);
    }

    /// `Invalid value: <value>: <why>`.
    pub fn invalid(&mut self, path: &FieldPath, value: impl Into<Shown>, detail: impl AsRef<str>) {
        self.push(
            "FieldValueInvalid",
            format!("Invalid value: {}", value.into()),
            path,
            detail.as_ref(),
        );
    }

    /// `Invalid value: <why>`, for when printing the value would not help.
    pub fn invalid_without_value(&mut self, path: &FieldPath, detail: &str) {
        self.push("FieldValueInvalid", "Invalid value".into(), path, detail);
    }

    /// One `Invalid value` for each message in `detail`.
    pub fn invalid_each(&mut self, path: &FieldPath, value: impl Into<Shown>, detail: Vec<String>) {
        if detail.is_empty() {
            return;
        }
        let value = value.into();
        for text in detail {
            self.invalid(path, value.clone(), text);
        }
    }

    /// `Unsupported value: <value>: supported values: "a", "b"`.
    pub fn not_supported(&mut self, path: &FieldPath, value: impl Into<Shown>, supported: &[&str]) {
        let quoted: Vec<String> = supported.iter().map(|value| format!("{value:?}")).collect();
        let detail = if quoted.is_empty() {
            String::new()
        } else {
            format!("supported values: {}", quoted.join(", "))
        };
        self.push(
            "FieldValueNotSupported",
            format!("Unsupported value: {}", value.into()),
            path,
            &detail,
        );
    }

    /// `Duplicate value: <value>`.
    pub fn duplicate(&mut self, path: &FieldPath, value: impl Into<Shown>) {
        self.push(
            "FieldValueDuplicate",
            format!("Duplicate value: {}", value.into()),
            path,
            "",
        );
    }

    /// `Duplicate value: <value>: <why>`.
    pub fn duplicate_because(&mut self, path: &FieldPath, value: impl Into<Shown>, detail: &str) {
        self.push(
            "FieldValueDuplicate",
            format!("Duplicate value: {}", value.into()),
            path,
            detail,
        );
    }

    /// `Forbidden: <why>`.
    pub fn forbidden(&mut self, path: &FieldPath, detail: &str) {
        self.push("FieldValueForbidden", "Forbidden".into(), path, detail);
    }

    /// `Not found: <value>`.
    pub fn not_found(&mut self, path: &FieldPath, value: impl Into<Shown>) {
        self.push(
            "FieldValueNotFound",
            format!("Not found: {}", value.into()),
            path,
            "",
        );
    }

    /// `Too long: may not be more than <limit> bytes`.
    pub fn too_long(&mut self, path: &FieldPath, limit: usize) {
        self.push(
            "FieldValueTooLong",
            "Too long".into(),
            path,
            &format!("may not be more than {limit} bytes"),
        );
    }

    /// `Too many: <actual>: must have at most <limit> items`.
    pub fn too_many(&mut self, path: &FieldPath, actual: usize, limit: usize) {
        let detail = format!(
            "must have at most {limit} item{}",
            if limit == 1 { "" } else { "s" }
        );
        self.push(
            "FieldValueTooMany",
            format!("Too many: {actual}"),
            path,
            &detail,
        );
    }

    /// Reports `Invalid value: <new>: field is immutable` if the value has changed.
    pub fn immutable(&mut self, path: &FieldPath, new: &Value, old: &Value) {
        if !same(new, old) {
            self.invalid(path, new.clone(), "field is immutable");
        }
    }

    /// Like [`Self::immutable`], but prints the value as a Go type such as `meta.v1.LabelSelector`.
    pub(crate) fn immutable_as(
        &mut self,
        path: &FieldPath,
        type_name: &str,
        new: &Value,
        old: &Value,
    ) {
        if !same(new, old) {
            self.invalid(
                path,
                super::go_value::shown(type_name, new),
                "field is immutable",
            );
        }
    }

    /// Checks that a number is not negative.
    pub fn nonnegative(&mut self, path: &FieldPath, value: &Value) {
        if let Some(number) = value.as_i64().filter(|number| *number < 0) {
            self.invalid(path, number, "must be greater than or equal to 0");
        }
    }

    /// Checks that a string is one of the supported values. An empty string is reported as
    /// `Required value`.
    pub fn one_of(&mut self, path: &FieldPath, value: &str, supported: &[&str]) {
        if value.is_empty() {
            self.required(path, "");
        } else {
            self.supported(path, value, supported);
        }
    }

    /// Starts a chain of checks on a string field of `parent`, which is at `path`.
    pub(crate) fn text<'a>(
        &'a mut self,
        parent: &'a Value,
        path: &'a FieldPath,
        field: &'a str,
    ) -> TextCheck<'a> {
        TextCheck {
            causes: self,
            path,
            field,
            text: member(parent, field).as_str(),
        }
    }

    /// Reports `Unsupported value` for a string that is not in the set, even an empty one.
    pub(crate) fn supported(&mut self, path: &FieldPath, value: &str, supported: &[&str]) {
        if !supported.contains(&value) {
            self.not_supported(path, value, supported);
        }
    }

    /// Adds a cause that is already formatted.
    pub fn add(&mut self, cause: Cause) {
        if self.recorded.len() < CAUSES_MAX {
            self.recorded.push(cause);
        } else {
            self.dropped += 1;
        }
    }

    /// Adds the causes of another check.
    pub fn extend(&mut self, other: Self) {
        self.dropped += other.dropped;
        for cause in other.recorded {
            self.add(cause);
        }
    }

    /// Whether no check has failed.
    pub fn is_empty(&self) -> bool {
        self.recorded.is_empty()
    }

    /// The number of causes, including those beyond [`CAUSES_MAX`].
    pub fn len(&self) -> usize {
        self.recorded.len() + self.dropped
    }

    pub fn into_vec(self) -> Vec<Cause> {
        self.recorded
    }

    fn push(&mut self, reason: &str, mut message: String, path: &FieldPath, detail: &str) {
        if !detail.is_empty() {
            message.push_str(": ");
            message.push_str(detail);
        }
        self.add(Cause {
            reason: reason.to_owned(),
            message,
            field: path.to_string(),
        });
    }
}

/// A chain of checks on one string field. An absent field passes all of them except
/// [`Self::required`].
#[derive(Debug)]
pub(crate) struct TextCheck<'a> {
    causes: &'a mut Causes,
    path: &'a FieldPath,
    field: &'a str,
    text: Option<&'a str>,
}

impl TextCheck<'_> {
    /// Reports `Required value` for an absent or empty string. Later checks in the chain then skip
    /// it.
    pub(crate) fn required(self) -> Self {
        if self.text.is_none_or(str::is_empty) {
            self.causes.required(&self.path.child(self.field), "");
        }
        self.unless_empty()
    }

    /// Treats an empty string as absent, as for a non-pointer field in Go.
    pub(crate) fn unless_empty(self) -> Self {
        Self {
            text: self.text.filter(|text| !text.is_empty()),
            ..self
        }
    }

    /// One `Invalid value` for each error that `rule` finds.
    pub(crate) fn format(self, rule: fn(&str) -> Vec<String>) {
        if let Some(text) = self.text {
            self.causes
                .invalid_each(&self.path.child(self.field), text, rule(text));
        }
    }

    /// Reports `Unsupported value` for a string that is not in the set.
    pub(crate) fn one_of(self, supported: &[&str]) {
        if let Some(text) = self.text {
            self.causes
                .supported(&self.path.child(self.field), text, supported);
        }
    }
}

/// Compares two values, treating an absent field, null, an empty list and an empty object as equal.
pub fn same(a: &Value, b: &Value) -> bool {
    a == b || (is_empty(a) && is_empty(b))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

/// Creates a cause for a field. `message` is everything that follows the field's path.
pub fn field_cause(reason: &str, field: &str, message: String) -> Cause {
    Cause {
        reason: reason.into(),
        message,
        field: field.into(),
    }
}

/// `Forbidden: <why>`.
pub fn forbidden_cause(field: &str, detail: &str) -> Cause {
    field_cause("FieldValueForbidden", field, format!("Forbidden: {detail}"))
}

/// `Required value[: <why>]`.
pub fn required_cause(field: &str, detail: &str) -> Cause {
    let message = if detail.is_empty() {
        "Required value".into()
    } else {
        format!("Required value: {detail}")
    };
    field_cause("FieldValueRequired", field, message)
}

/// `Invalid value: <value>: <why>`.
pub fn invalid_cause(field: &str, value: &Value, detail: &str) -> Cause {
    field_cause(
        "FieldValueInvalid",
        field,
        format!("Invalid value: {value}: {detail}"),
    )
}

/// `Unsupported value: "x": supported values: "a", "b"`.
pub fn not_supported_cause(field: &str, value: &str, supported: &[&str]) -> Cause {
    let list: Vec<String> = supported.iter().map(|one| format!("{one:?}")).collect();
    field_cause(
        "FieldValueNotSupported",
        field,
        format!(
            "Unsupported value: {value:?}: supported values: {}",
            list.join(", ")
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_of_any_length_prints_whole() {
        for length in 1..2 * INLINE_BYTES {
            let name = "x".repeat(length);
            assert_eq!(
                FieldPath::new(&name).index(length).child("é").to_string(),
                format!("{name}[{length}].é")
            );
        }
    }

    #[test]
    fn each_cause_has_the_text_and_reason_that_kubernetes_gives() {
        let path = FieldPath::new("spec").child("ports").index(1).child("name");
        let mut causes = Causes::new();
        causes.required(&path, "");
        causes.required(&path, "name or generateName is required");
        causes.invalid(&path, "A b", "must be lower case");
        causes.invalid(&path, 70_000, "must be between 1 and 65535, inclusive");
        causes.invalid(&path, json!({"a": "c"}), "no match");
        causes.not_supported(&path, "x", &["A", "B"]);
        causes.duplicate(&path, "x");
        causes.forbidden(&path, "not now");
        causes.not_found(&path, "x");
        causes.too_long(&path, 63);
        causes.too_many(&path, 9, 8);
        let texts: Vec<String> = causes
            .into_vec()
            .into_iter()
            .map(|c| format!("{} {}", c.reason, c.message))
            .collect();
        assert_eq!(
            texts,
            [
                "FieldValueRequired Required value",
                "FieldValueRequired Required value: name or generateName is required",
                "FieldValueInvalid Invalid value: \"A b\": must be lower case",
                "FieldValueInvalid Invalid value: 70000: must be between 1 and 65535, inclusive",
                "FieldValueInvalid Invalid value: {\"a\":\"c\"}: no match",
                "FieldValueNotSupported Unsupported value: \"x\": supported values: \"A\", \"B\"",
                "FieldValueDuplicate Duplicate value: \"x\"",
                "FieldValueForbidden Forbidden: not now",
                "FieldValueNotFound Not found: \"x\"",
                "FieldValueTooLong Too long: may not be more than 63 bytes",
                "FieldValueTooMany Too many: 9: must have at most 8 items",
            ]
        );
        assert_eq!(path.to_string(), "spec.ports[1].name");
    }

    #[test]
    fn causes_beyond_the_limit_are_only_counted() {
        let mut causes = Causes::new();
        for _ in 0..=CAUSES_MAX {
            causes.required(&FieldPath::new("spec"), "");
        }
        assert_eq!(causes.len(), CAUSES_MAX + 1);
        assert_eq!(causes.into_vec().len(), CAUSES_MAX);
    }

    #[test]
    fn an_absent_map_is_the_same_as_an_empty_one() {
        assert!(
            same(&Value::Null, &json!({}))
                && same(&json!([]), &Value::Null)
                && !same(&json!(0), &Value::Null)
        );
    }
}
