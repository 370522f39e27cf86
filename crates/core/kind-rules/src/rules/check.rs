//! Declarative field checks and the function that runs them. The error messages match Kubernetes'.

use std::collections::BTreeSet;

use coracle_api::json::items;
use serde_json::Value;

use super::Text;
use crate::validation::field::{Causes, FieldPath, same};

/// After this many causes, list items are no longer checked. Otherwise a request full of invalid
/// items would get a response a hundred times its size.
const CAUSES_MAX: usize = 1000;

/// The checks of one field.
#[derive(Clone, Debug)]
pub struct FieldRule {
    /// A dot-separated path, where `[]` after a name means each item of the list. The empty path is
    /// the value itself. A field whose parent is absent is not checked.
    pub path: Text,
    pub checks: Vec<Check>,
}

/// A check of a field. An absent field passes, unless the variant says otherwise.
#[derive(Clone, Debug)]
pub enum Check {
    /// The field is present and is not an empty string or list. A failure skips the field's
    /// remaining checks.
    Required,
    /// Like `Required`, with an explanation.
    RequiredBecause(&'static str),
    /// The string is one of these values.
    OneOf(Vec<Text>),
    /// An update does not change, add or remove the field.
    Immutable,
    /// Like `Immutable`, for a struct. The error prints it as this type, such as
    /// `meta.v1.LabelSelector`.
    ImmutableAs(&'static str),
    /// Like `Immutable`, but reported as `Forbidden` with this message.
    Frozen(&'static str),
    /// The number is not negative.
    Nonnegative,
    /// The number is at least this value. The string is the error message.
    Minimum(i64, &'static str),
    /// The number is at most this value. The string is the error message.
    Maximum(i64, &'static str),
    /// The list or map has at most this many items. A failure skips the field's remaining checks.
    MaxItems(usize),
    /// The string is at most this many bytes long.
    MaxBytes(usize),
    /// The function returns no errors for the string.
    Format(fn(&str) -> Vec<String>),
    /// Rules for the fields below this one.
    Fields(Vec<FieldRule>),
    /// Like `Fields`, but only on creation.
    OnCreate(Vec<FieldRule>),
    /// Like `Fields`, but only on an update.
    OnUpdate(Vec<FieldRule>),
    /// No two items of the list have the same string in this field. If the field name is empty, the
    /// items themselves are compared. The error points at the item.
    Unique(&'static str),
    /// Like `Unique`, but the error points at the item's field.
    UniqueField(&'static str),
    /// A custom check of an update, given the new and the old value. Either may be null.
    Change(fn(&Value, &Value, &FieldPath, &mut Causes)),
    /// A custom check.
    Code(fn(&Value, &FieldPath, &mut Causes)),
}

/// Creates a rule that applies `checks` to the field at `path`.
pub fn field(path: impl Into<Text>, checks: impl Into<Vec<Check>>) -> FieldRule {
    FieldRule {
        path: path.into(),
        checks: checks.into(),
    }
}

/// Creates a `OneOf` check. The error lists the values in the given order.
pub fn one_of(values: &[&'static str]) -> Check {
    Check::OneOf(values.iter().copied().map(Text::Borrowed).collect())
}

/// Checks the value at the path `at`. `old` is the value before an update.
pub fn check(
    rules: &[FieldRule],
    value: &Value,
    old: Option<&Value>,
    at: &FieldPath,
    causes: &mut Causes,
) {
    for rule in rules {
        descend(&rule.path, &rule.checks, value, old, at, causes);
    }
}

fn descend(
    path: &str,
    checks: &[Check],
    value: &Value,
    old: Option<&Value>,
    at: &FieldPath,
    causes: &mut Causes,
) {
    if path.is_empty() {
        return check_field(checks, value, old, at, causes);
    }
    if value.is_null() {
        return;
    }
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let Some(list) = name.strip_suffix("[]") else {
        return descend(
            rest,
            checks,
            &value[name],
            old.map(|old| &old[name]),
            &at.child(name),
            causes,
        );
    };
    for (index, item) in items(value, list).iter().enumerate() {
        if causes.len() >= CAUSES_MAX {
            return;
        }
        descend(
            rest,
            checks,
            item,
            old.and_then(|old| old[list].get(index)),
            &at.child(list).index(index),
            causes,
        );
    }
}

fn check_field(
    checks: &[Check],
    value: &Value,
    old: Option<&Value>,
    at: &FieldPath,
    causes: &mut Causes,
) {
    let missing = value.is_null()
        || value.as_str() == Some("")
        || value.as_array().is_some_and(Vec::is_empty);
    let count = value
        .as_array()
        .map(Vec::len)
        .or_else(|| value.as_object().map(serde_json::Map::len))
        .unwrap_or(0);
    // Most arms are guarded by their failure condition, so a check that passes falls through to the
    // last arm.
    for one in checks {
        match (one, value, old) {
            (Check::Required, ..) if missing => return causes.required(at, ""),
            (Check::RequiredBecause(detail), ..) if missing => return causes.required(at, detail),
            (Check::OneOf(values), Value::String(text), _)
                if !values.iter().any(|known| known == text) =>
            {
                let values: Vec<&str> = values.iter().map(AsRef::as_ref).collect();
                causes.not_supported(at, text.as_str(), &values);
            }
            (Check::Immutable, _, Some(old)) => causes.immutable(at, value, old),
            (Check::ImmutableAs(name), _, Some(old)) => causes.immutable_as(at, name, value, old),
            (Check::Frozen(detail), _, Some(old)) if !same(value, old) => {
                causes.forbidden(at, detail);
            }
            (Check::Nonnegative, ..) => causes.nonnegative(at, value),
            (Check::Minimum(least, detail), ..)
                if value.as_i64().is_some_and(|number| number < *least) =>
            {
                causes.invalid(at, value.clone(), detail);
            }
            (Check::Maximum(most, detail), ..)
                if value.as_i64().is_some_and(|number| number > *most) =>
            {
                causes.invalid(at, value.clone(), detail);
            }
            (Check::MaxItems(most), ..) if count > *most => {
                return causes.too_many(at, count, *most);
            }
            (Check::MaxBytes(most), Value::String(text), _) if text.len() > *most => {
                causes.too_long(at, *most);
            }
            (Check::Format(errors), Value::String(text), _) => {
                causes.invalid_each(at, text.as_str(), errors(text));
            }
            (Check::Unique(key) | Check::UniqueField(key), Value::Array(list), _) => {
                let mut seen = BTreeSet::new();
                for (index, item) in list.iter().enumerate() {
                    let text = if key.is_empty() { item } else { &item[*key] }
                        .as_str()
                        .unwrap_or_default();
                    if !seen.insert(text) && causes.len() < CAUSES_MAX {
                        let at = at.index(index);
                        causes.duplicate(
                            &if matches!(one, Check::Unique(_)) {
                                at
                            } else {
                                at.child(key)
                            },
                            text,
                        );
                    }
                }
            }
            (Check::Change(code), _, Some(old)) => code(value, old, at, causes),
            (Check::Fields(rules), ..)
            | (Check::OnCreate(rules), _, None)
            | (Check::OnUpdate(rules), _, Some(_)) => {
                check(rules, value, old, at, causes);
            }
            (Check::Code(code), ..) if !value.is_null() => code(value, at, causes),
            _ => {}
        }
    }
}
