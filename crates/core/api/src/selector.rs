//! Label and field selectors.
//!
//! Source of the grammar:
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors>.

use std::collections::BTreeMap;

use serde_json::Value;

pub use self::node::{NodeTerm, RequiredNodes};
use crate::typed::StringMap;

mod node;
mod parse;

/// The labels of an object or of a template.
pub trait Labels {
    /// The value of a label.
    fn value_of(&self, key: &str) -> Option<&str>;

    /// Whether the labels match a selector that is a plain map, such as a Service's. Unlike a
    /// [`LabelSelector`], this allocates nothing.
    fn has_all<T: AsRef<str>>(&self, selector: impl IntoIterator<Item = (T, T)>) -> bool {
        let mut wanted = selector.into_iter();
        wanted.all(|(key, value)| self.value_of(key.as_ref()) == Some(value.as_ref()))
    }
}

impl Labels for BTreeMap<String, String> {
    fn value_of(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl Labels for StringMap<'_> {
    fn value_of(&self, key: &str) -> Option<&str> {
        self.get(key)
    }
}

/// An invalid selector, with the message for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseSelectorError(pub String);

/// How a requirement compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// The label has one of the given values.
    In,
    /// The label is absent or has none of the given values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label's value is an integer greater than the given one.
    GreaterThan,
    /// The label's value is an integer less than the given one.
    LessThan,
}

/// One requirement on labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// How the label is compared with `values`.
    pub operator: Operator,
    /// The values to compare with.
    pub values: Vec<String>,
}

impl Requirement {
    /// Whether the labels meet this requirement.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = labels.get(&self.key);
        let number = |text: &str| text.parse::<i64>().ok();
        let compare = |accept: fn(i64, i64) -> bool| {
            let bound = self.values.first().and_then(|v| number(v));
            value
                .and_then(|v| number(v))
                .zip(bound)
                .is_some_and(|(have, bound)| accept(have, bound))
        };
        match self.operator {
            Operator::In => value.is_some_and(|v| self.values.contains(v)),
            Operator::NotIn => value.is_none_or(|v| !self.values.contains(v)),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => compare(|have, bound| have > bound),
            Operator::LessThan => compare(|have, bound| have < bound),
        }
    }
}

/// A set of requirements that must all hold. A selector without requirements matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    /// The requirements.
    pub requirements: Vec<Requirement>,
    nothing: bool,
}

impl LabelSelector {
    /// Matches everything.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Matches nothing, like an absent `LabelSelector` in most specs.
    pub fn nothing() -> Self {
        Self {
            requirements: Vec::new(),
            nothing: true,
        }
    }

    /// Parses the query string form, such as `app=web,tier in (a,b),!old`.
    pub fn parse(text: &str) -> Result<Self, ParseSelectorError> {
        Ok(Self {
            requirements: parse::labels(text)?,
            nothing: false,
        })
    }

    /// Reads a `metav1.LabelSelector` (`matchLabels`, `matchExpressions`). Null matches nothing.
    pub fn from_value(selector: &Value) -> Result<Self, ParseSelectorError> {
        if selector.is_null() {
            return Ok(Self::nothing());
        }
        let mut requirements = Self::from_map(&selector["matchLabels"]).requirements;
        for expression in selector["matchExpressions"]
            .as_array()
            .into_iter()
            .flatten()
        {
            let operator = match expression["operator"].as_str().unwrap_or_default() {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                other => {
                    return Err(ParseSelectorError(format!(
                        "{other:?} is not a valid label selector operator"
                    )));
                }
            };
            let values = expression["values"].as_array().into_iter().flatten();
            requirements.push(Requirement {
                key: expression["key"].as_str().unwrap_or_default().to_owned(),
                operator,
                values: values
                    .filter_map(|v| v.as_str().map(str::to_owned))
                    .collect(),
            });
        }
        Ok(Self {
            requirements,
            nothing: false,
        })
    }

    /// Reads the `spec.selector` of any workload: a ReplicationController's map of strings, or a
    /// `metav1.LabelSelector`.
    pub fn of_workload(selector: &Value) -> Result<Self, ParseSelectorError> {
        // The fields of a `metav1.LabelSelector` are never strings.
        let is_map = selector
            .as_object()
            .is_some_and(|fields| fields.values().any(Value::is_string));
        if is_map {
            Ok(Self::from_map(selector))
        } else {
            Self::from_value(selector)
        }
    }

    /// Creates a selector that requires every pair in a map of strings, like a Service's
    /// `spec.selector`.
    pub fn from_map(map: &Value) -> Self {
        let requirement = |(key, value): (&String, &Value)| Requirement {
            key: key.clone(),
            operator: Operator::In,
            values: value.as_str().map(str::to_owned).into_iter().collect(),
        };
        Self {
            requirements: map
                .as_object()
                .into_iter()
                .flatten()
                .map(requirement)
                .collect(),
            nothing: false,
        }
    }

    /// Whether labels meet every requirement.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        !self.nothing
            && self
                .requirements
                .iter()
                .all(|requirement| requirement.matches(labels))
    }

    /// Whether the selector matches everything.
    pub fn is_everything(&self) -> bool {
        !self.nothing && self.requirements.is_empty()
    }
}

/// Formats the selector in the query string form, as `/scale` reports it.
impl std::fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            let key = &requirement.key;
            let values = requirement.values.join(",");
            if index > 0 {
                f.write_str(",")?;
            }
            match requirement.operator {
                Operator::In if requirement.values.len() == 1 => write!(f, "{key}={values}")?,
                Operator::In => write!(f, "{key} in ({values})")?,
                Operator::NotIn if requirement.values.len() == 1 => write!(f, "{key}!={values}")?,
                Operator::NotIn => write!(f, "{key} notin ({values})")?,
                Operator::Exists => write!(f, "{key}")?,
                Operator::DoesNotExist => write!(f, "!{key}")?,
                Operator::GreaterThan => write!(f, "{key}>{values}")?,
                Operator::LessThan => write!(f, "{key}<{values}")?,
            }
        }
        Ok(())
    }
}

/// One requirement on a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// The field's path, as in `spec.nodeName`.
    pub field: String,
    /// The value to compare with.
    pub value: String,
    /// Whether the field must differ from `value` instead of being equal to it.
    pub negated: bool,
}

/// A set of requirements on fields that must all hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    /// The requirements.
    pub requirements: Vec<FieldRequirement>,
}

impl FieldSelector {
    /// Parses the query string form, such as `metadata.name=web,status.phase!=Running`. In a value,
    /// `\` escapes a `,`, `=` or `\`.
    pub fn parse(text: &str) -> Result<Self, ParseSelectorError> {
        Ok(Self {
            requirements: parse::fields(text)?,
        })
    }

    /// Whether every requirement holds. `field` returns a field's value, or an empty string if it
    /// is absent.
    pub fn matches<'a>(&self, field: impl Fn(&str) -> &'a str) -> bool {
        self.requirements
            .iter()
            .all(|r| (field(&r.field) == r.value) != r.negated)
    }

    /// Returns the value that the selector requires a field to equal, if any.
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.requirements
            .iter()
            .find(|r| !r.negated && r.field == field)
            .map(|r| r.value.as_str())
    }
}

/// The first problem with a label key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelKeyError {
    #[error("prefix part {}", crate::name::subdomain_rule())]
    InvalidPrefix,
    #[error("name part must be non-empty")]
    EmptyName,
    #[error("name part must be no more than 63 bytes")]
    NameTooLong,
    #[error("name part {}", crate::name::qualified_rule())]
    InvalidName,
}

/// Validates a label key, which has the form `[prefix/]name`.
pub fn check_label_key(key: &str) -> Result<(), LabelKeyError> {
    let (prefix, name) = key
        .split_once('/')
        .map_or((None, key), |(prefix, name)| (Some(prefix), name));
    if prefix
        .is_some_and(|prefix| prefix.is_empty() || prefix.len() > 253 || !is_dns_subdomain(prefix))
    {
        return Err(LabelKeyError::InvalidPrefix);
    }
    if name.is_empty() {
        return Err(LabelKeyError::EmptyName);
    }
    if name.len() > 63 {
        return Err(LabelKeyError::NameTooLong);
    }
    if !is_label_text(name) {
        return Err(LabelKeyError::InvalidName);
    }
    Ok(())
}

/// Whether a string consists of letters, digits, `-`, `_` and `.`, and starts and ends with a
/// letter or digit.
pub fn is_label_text(text: &str) -> bool {
    let bytes = text.as_bytes();
    let ends = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    ends(bytes.first())
        && ends(bytes.last())
        && bytes
            .iter()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

/// Whether a string is a lowercase RFC 1123 subdomain: labels of letters, digits and `-`, joined by
/// dots.
pub fn is_dns_subdomain(text: &str) -> bool {
    text.split('.').all(is_dns_label)
}

/// Whether a string is a lowercase RFC 1123 label.
pub fn is_dns_label(text: &str) -> bool {
    let bytes = text.as_bytes();
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let ends = |byte: Option<&u8>| byte.is_some_and(alphanumeric);
    ends(bytes.first()) && ends(bytes.last()) && bytes.iter().all(|b| alphanumeric(b) || *b == b'-')
}

#[cfg(test)]
mod tests;
