//! Checks an applied configuration against the schema. The messages match those of Kubernetes'
//! structured-merge-diff.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Map, Value};

use super::path::PathElement;
use super::typed::{Parts, Spec};
use crate::patch::{go_print, go_type};
use crate::schema::{Schema, Shape};

/// A mismatch with the schema, and its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaMismatch {
    /// The path as it appears in messages.
    path: String,
    message: String,
}

impl SchemaMismatch {
    /// The path of the field, such as `.spec.replicas`; empty for the whole object.
    pub fn path(&self) -> &str {
        &self.path
    }
}

impl fmt::Display for SchemaMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.path.is_empty() { "" } else { ": " };
        write!(f, "{}{colon}{}", self.path, self.message)
    }
}

/// Returns all mismatches with the schema. Checking a map stops at an undeclared field, and
/// checking a list stops at an item without keys.
pub(super) fn check(schema: &Schema, spec: Spec<'_>, value: &Value) -> Vec<SchemaMismatch> {
    let mut checker = Checker {
        schema,
        path: Vec::new(),
        mismatches: Vec::new(),
        bytes: 0,
    };
    checker.check(spec, value);
    checker.mismatches
}

struct Checker<'s> {
    schema: &'s Schema,
    path: Vec<PathElement>,
    mismatches: Vec<SchemaMismatch>,
    /// The total size of the strings in `mismatches`.
    bytes: usize,
}

impl<'s> Checker<'s> {
    fn report(&mut self, message: String) {
        if self.bytes >= super::LISTED_BYTES_MAX {
            return;
        }
        let path: String = self.path.iter().map(ToString::to_string).collect();
        self.bytes += path.len() + message.len();
        self.mismatches.push(SchemaMismatch { path, message });
    }

    fn within(&mut self, element: PathElement, check: impl FnOnce(&mut Self)) {
        self.path.push(element);
        check(self);
        self.path.pop();
    }

    fn check(&mut self, spec: Spec<'s>, value: &Value) {
        match (spec.shape, value) {
            (_, Value::Null) | (Shape::Any, _) => {}
            (Shape::Object(id), Value::Object(map)) => {
                let t = self.schema.get(*id);
                // A type that declares no fields at all accepts any content.
                if !t.fields.is_empty() || t.additional.is_some() {
                    self.fields(Parts::Fields(t), map);
                }
            }
            (Shape::Map(values), Value::Object(map)) => {
                for (name, value) in map {
                    self.within(PathElement::Field(name.clone()), |this| {
                        this.check(Spec::of_type(values), value);
                    });
                }
            }
            (Shape::List(items), Value::Array(list)) => self.list(spec, items, list),
            (Shape::Object(_) | Shape::Map(_), other) => {
                self.report(format!("expected map, got {}", go_value(other)));
            }
            (Shape::List(_), other) => {
                self.report(format!("expected list, got {}", go_value(other)));
            }
            (shape, scalar) => self.scalar(shape, scalar),
        }
    }

    fn fields(&mut self, parts: Parts<'s>, map: &Map<String, Value>) {
        for (name, value) in map {
            let child = parts.child(name);
            let declared = child.field.is_some()
                || matches!(parts, Parts::Fields(of) if of.additional.is_some());
            self.within(PathElement::Field(name.clone()), |this| {
                if declared {
                    this.check(child.spec, value);
                } else {
                    this.report("field not declared in schema".to_owned());
                }
            });
            if !declared {
                return;
            }
        }
    }

    fn list(&mut self, spec: Spec<'s>, items: &'s Shape, list: &[Value]) {
        let parts = spec.parts(self.schema, &Value::Null);
        let mut seen = BTreeSet::new();
        for (index, item) in list.iter().enumerate() {
            let element = match parts {
                Parts::Members | Parts::Items(..) => match parts.element(self.schema, item) {
                    Ok(element) => element,
                    Err(error) => return self.report(format!("element {index}: {error}")),
                },
                _ => PathElement::Index(index),
            };
            if !seen.insert(element.clone()) {
                self.report(format!("duplicate entries for key {element}"));
            }
            self.within(element, |this| this.check(Spec::of_type(items), item));
        }
    }

    fn scalar(&mut self, shape: &Shape, value: &Value) {
        let is_scalar = !value.is_array() && !value.is_object();
        let message = match shape {
            Shape::Integer { .. } | Shape::Number if !value.is_number() => {
                format!("expected numeric (int or float), got {}", go_type(value))
            }
            Shape::Boolean if !value.is_boolean() => {
                format!("expected boolean, got {}", go_value(value))
            }
            Shape::Quantity | Shape::IntOrString if !is_scalar => {
                format!("expected any scalar, got {}", go_value(value))
            }
            Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Duration
                if !value.is_string() =>
            {
                format!("expected string, got {}", go_value(value))
            }
            _ => return,
        };
        self.report(message);
    }
}

/// Formats a value as Go prints structured-merge-diff's wrapper around it.
fn go_value(value: &Value) -> String {
    format!("&{{{}}}", go_print(value))
}
