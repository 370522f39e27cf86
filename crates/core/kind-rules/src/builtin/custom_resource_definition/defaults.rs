//! Validation of the defaults in a schema.

use coracle_api::Cause;
use serde_json::Value;

use super::schema::{EMBEDDED, PRESERVE, Report};
use crate::custom::node::{LazyPath, Node, element_of};
use crate::custom::{rule, validate};

/// Checks every default in a valid schema. `node` is the compiled form of `schema`.
pub(super) fn check(node: &Node, schema: &Value, report: &mut Report<'_>) {
    let mut checker = Checker {
        budget: coracle_cel::BUDGET,
        report,
    };
    checker.walk(node, schema, &LazyPath::Root, None);
}

struct Checker<'a, 'r> {
    /// The remaining cost for the CEL rules of all defaults.
    budget: u64,
    report: &'a mut Report<'r>,
}

impl Checker<'_, '_> {
    /// Checks the defaults at and below one node of the schema.
    ///
    /// `implicit` is set only within an [implicit field](is_implicit), such as the `metadata` of an
    /// embedded resource. It is then the path of the value from the root of that resource.
    fn walk(
        &mut self,
        node: &Node,
        schema: &Value,
        at: &LazyPath<'_>,
        implicit: Option<LazyPath<'_>>,
    ) {
        if let Some(default) = schema.get("default") {
            let problem = match &implicit {
                Some(path) => metadata_problem(path, default),
                None => has_unknown_fields(schema, default, false)
                    .then(|| "must not have unknown fields".to_owned()),
            };
            if let Some(detail) = problem {
                self.report
                    .invalid_or_required(schema, at, "default", &detail);
            }
            self.check_value(node, default, at);
        }
        let properties = LazyPath::Field(at, "properties");
        for (name, child) in &node.properties {
            let parent = if is_implicit(schema, name) {
                Some(&LazyPath::Root)
            } else {
                implicit.as_ref()
            };
            self.walk(
                child,
                &schema["properties"][name],
                &LazyPath::Key(&properties, name),
                parent.map(|parent| LazyPath::Field(parent, name)),
            );
        }
        // Kubernetes does not check the defaults below `additionalProperties`.
        if let (Some(child), Some(("items", element))) = (&node.element, element_of(schema)) {
            let item = implicit.as_ref().map(|list| LazyPath::Index(list, 0));
            self.walk(child, element, &LazyPath::Field(at, "items"), item);
        }
    }

    fn check_value(&mut self, node: &Node, default: &Value, at: &LazyPath<'_>) {
        let mut errors = validate::default_value(node, default);
        // CEL rules assume that the value has the schema's types, so run them only if it does.
        // They must allow both an update that keeps the default and a creation.
        for old in [Some(default), None] {
            if errors.is_empty() {
                errors = rule::evaluate(node, default, old, &mut self.budget);
            }
        }
        let at = LazyPath::Field(at, "default");
        for error in errors {
            self.report.add(&at, &|causes, path, _| {
                let path = if error.field == "<nil>" {
                    path.clone()
                } else {
                    path.child(&error.field)
                };
                causes.add(Cause {
                    field: path.to_string(),
                    ..error.clone()
                });
            });
        }
    }
}

/// Returns whether this is a field that every embedded resource has, whatever its schema declares.
fn is_implicit(schema: &Value, name: &str) -> bool {
    schema[EMBEDDED] == true && matches!(name, "apiVersion" | "kind" | "metadata")
}

/// Returns what would be wrong with an embedded resource that has only this default, at this path.
fn metadata_problem(path: &LazyPath<'_>, default: &Value) -> Option<String> {
    let mut resource = nest(path, default.clone());
    for (name, valid) in [("apiVersion", "v1"), ("kind", "Valid")] {
        if resource.get(name).is_none() {
            resource[name] = valid.into();
        }
    }
    let causes = validate::embedded_default(&resource);
    let errors = Cause::join(&causes);
    (!causes.is_empty()).then(|| format!("must result in valid metadata: {errors}"))
}

/// Wraps a value in the objects and lists that its path leads through.
fn nest(path: &LazyPath<'_>, value: Value) -> Value {
    match *path {
        LazyPath::Root => value,
        LazyPath::Field(parent, name) | LazyPath::Key(parent, name) => {
            nest(parent, [(name, value)].into_iter().collect())
        }
        LazyPath::Index(parent, _) => nest(parent, Value::Array(vec![value])),
    }
}

/// Returns whether a value has fields that its schema does not declare.
/// `additionalProperties: true` allows any key, but declares no fields for the values.
fn has_unknown_fields(schema: &Value, value: &Value, preserves: bool) -> bool {
    let preserves = preserves || schema[PRESERVE] == true;
    match value {
        Value::Array(list) => list
            .iter()
            .any(|item| has_unknown_fields(&schema["items"], item, preserves)),
        Value::Object(map) => map.iter().any(|(name, value)| {
            let declared = schema["properties"]
                .get(name)
                .or(schema.get("additionalProperties"));
            !is_implicit(schema, name)
                && declared.map_or(!preserves, |child| has_unknown_fields(child, value, false))
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    //! kube-apiserver 1.34.3 has given each of these verdicts.

    use serde_json::json;

    use super::*;
    use crate::builtin::custom_resource_definition::schema;
    use crate::validation::field::{Causes, FieldPath};

    /// Returns the errors in a schema that has one property.
    fn errors(property: &Value) -> String {
        let root = json!({"type": "object", "properties": {"x": property}});
        let mut causes = Causes::new();
        schema::check(&root, &FieldPath::new("schema"), &mut causes);
        let causes = causes.into_vec();
        causes.into_iter().map(|cause| cause.message).collect()
    }

    #[track_caller]
    fn check_accepted(property: &Value) {
        assert_eq!(errors(property), "", "{property}");
    }

    #[track_caller]
    fn check_refused(property: &Value, reason: &str) {
        let errors = errors(property);
        assert!(errors.contains(reason), "{property}: {errors:?}");
    }

    fn embedded(properties: &Value) -> Value {
        json!({"type": "object", EMBEDDED: true, PRESERVE: true, "properties": properties})
    }

    #[test]
    fn the_default_of_an_integer_may_be_a_whole_float_that_is_exact() {
        let integer = json!({"type": "integer"});
        check_accepted(&json!({"type": "integer", "enum": [1], "default": 1.0}));
        check_accepted(&json!({"type": "array", "items": integer, "default": [1.0]}));
        for default in [1.5, 1e18] {
            let property = json!({"type": "integer", "default": default});
            check_refused(&property, "must be of type integer");
        }
    }

    #[test]
    fn a_default_in_embedded_metadata_must_be_valid_but_need_not_be_declared() {
        let with_default =
            |default: Value| embedded(&json!({"metadata": {"type": "object", "default": default}}));
        check_accepted(&with_default(json!({"labels": {"a": "b"}})));
        check_accepted(&with_default(json!({"foo": 1})));

        let finalizers = json!({"type": "array", "items": {"type": "string", "default": "a b"}});
        let metadata = json!({"type": "object", "properties": {"finalizers": finalizers}});
        for property in [
            with_default(json!({"labels": {"a b": "b"}})),
            with_default(json!({"labels": {"a": 1}})),
            embedded(&json!({"metadata": metadata})),
            embedded(&json!({"kind": {"type": "string", "default": "a b"}})),
        ] {
            check_refused(&property, "must result in valid metadata");
        }
    }

    #[test]
    fn the_values_in_the_default_of_an_open_object_may_have_no_fields() {
        let open = |default: Value| json!({"type": "object", "additionalProperties": true, "default": default});
        check_accepted(&open(json!({"a": [1, {}]})));
        for default in [json!({"a": {"b": 1}}), json!({"a": [{"b": 1}]})] {
            check_accepted(&json!({"type": "object", PRESERVE: true, "default": default}));
            check_refused(&open(default), "must not have unknown fields");
        }
    }
}
