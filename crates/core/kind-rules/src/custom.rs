//! The [`Rules`] of one version of a CustomResourceDefinition.

pub(crate) mod formats;
mod json_path;
pub(crate) mod node;
pub(crate) mod rule;
mod scale;
pub(crate) mod validate;

use coracle_api::json::{items, restore, text};
use coracle_api::{Attributes, Status};
use coracle_base::Now;
use serde_json::Value;

use self::json_path::JsonPath;
use self::node::{LazyPath, Node};
use self::rule::Compiler;
pub use self::scale::ScalePaths;
use crate::rules::{Cell, Column, Generation, Row, Rules, selectable};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::field::{Causes, FieldPath, invalid_cause};
use crate::validation::meta::Finalizers;
use crate::validation::meta::is_standard_or_qualified_finalizer;

/// The attribute that records the version in which an object is stored. Field selectors cannot use
/// it.
pub const STORED_VERSION: &str = "$version";

/// The attribute that records a hash of the version's schema as of the object's last write.
pub const STAMP: &str = "$stamp";
/// The error reasons that prevent CEL rules from running, because the rules' types and cost
/// estimates assume that the schema holds.
const BLOCKING: [&str; 5] = [
    "FieldValueNotSupported",
    "FieldValueRequired",
    "FieldValueTooLong",
    "FieldValueTooMany",
    "FieldValueTypeInvalid",
];

/// Builds the rules for an entry of `spec.versions`. They set the [`STAMP`] attribute of each
/// written object to `stamp`.
pub fn rules(version: &Value, stamp: &str) -> Rules {
    let mut columns = vec![table::NAME];
    let mut cells = Vec::new();
    for column in items(version, "additionalPrinterColumns") {
        let path = text(column, "jsonPath");
        let own = |field| text(column, field).to_owned();
        let described = format!("Custom resource definition column (in JSONPath format): {path}");
        cells.push((JsonPath::parse(path), own("type")));
        columns.push(Column {
            name: own("name").into(),
            kind: own("type").into(),
            format: own("format").into(),
            description: column["description"]
                .as_str()
                .map_or(described, str::to_owned)
                .into(),
            priority: column["priority"].as_i64().unwrap_or(0) as i32,
            cell: Cell::Row,
        });
    }
    // As in Kubernetes, the Age column only appears if the CRD has no columns of its own.
    if cells.is_empty() {
        cells.push((
            JsonPath::parse(".metadata.creationTimestamp"),
            "date".to_owned(),
        ));
        columns.push(Column {
            kind: "date".into(),
            ..table::AGE
        });
    }
    let strategy = CustomStrategy {
        root: Compiler::default()
            .root(&version["schema"]["openAPIV3Schema"], &FieldPath::default()),
        scale: ScalePaths::of(version),
        cells,
        marks: [(STORED_VERSION, text(version, "name")), (STAMP, stamp)]
            .map(|(key, value)| (key.into(), value.into()))
            .into(),
    };
    let fields = items(version, "selectableFields")
        .iter()
        .map(|field| text(field, "jsonPath").trim_start_matches('.'));
    Rules {
        finalizers: Finalizers::Any,
        generation: Generation::Content,
        unconditional_update: false,
        initial_status: version["subresources"]["status"]
            .is_object()
            .then_some(Value::Null),
        selectable: fields.map(|path| selectable(path.to_owned())).collect(),
        columns,
        warnings: warn,
        ..Rules::with(strategy)
    }
}

#[derive(Debug)]
struct CustomStrategy {
    root: Node,
    scale: Option<ScalePaths>,
    /// The path and type of each column after the name. The path is `None` if it does not parse,
    /// which Kubernetes accepts.
    cells: Vec<(Option<JsonPath>, String)>,
    /// The attributes that record the version and schema under which an object was written.
    marks: Attributes,
}

impl Strategy for CustomStrategy {
    fn default(&self, object: &mut Value) {
        self.root.apply_defaults(object);
    }

    fn default_applied(&self, object: &mut Value) {
        self.root.apply_only_defaults(object);
    }

    fn prepare_create(
        &self,
        _: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // The client's status has been dropped by now, but the schema may have a default for it.
        if self.root.defaulted.iter().any(|name| name == "status") {
            self.root.apply_only_defaults(object);
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if context.subresource == "status" {
            // A custom resource may have any top-level fields, so start from the old object instead
            // of restoring only `spec`.
            let sent = std::mem::replace(object, old.clone());
            restore(object, &sent, "status");
            restore(&mut object["metadata"], &sent["metadata"], "managedFields");
        }
        Ok(())
    }

    fn validate(&self, object: &Value, old: Option<&Value>, subresource: &str, all: &mut Causes) {
        let mut causes = match (
            subresource,
            self.root.properties.get("status").zip(object.get("status")),
        ) {
            ("status", Some((node, status))) => {
                let old = old.and_then(|old| old.get("status"));
                validate::value(
                    node,
                    status,
                    old,
                    &LazyPath::Field(&LazyPath::Root, "status"),
                )
            }
            ("status", None) => Vec::new(),
            _ => validate::value(&self.root, object, old, &LazyPath::Root),
        };
        if let Some(scale) = &self.scale {
            causes.extend(scale.validate(object, subresource));
        }
        if self.root.has_rules
            && causes
                .iter()
                .any(|cause| BLOCKING.contains(&cause.reason.as_str()))
        {
            let detail = "some validation rules were not checked because the object was invalid; \
                       correct the existing errors to complete validation";
            causes.push(invalid_cause("<nil>", &Value::Null, detail));
        } else {
            causes.extend(rule::evaluate(&self.root, object, old, &mut {
                coracle_cel::BUDGET
            }));
        }

        for cause in causes {
            all.add(cause);
        }
    }

    fn attributes(&self, _: &Value) -> Attributes {
        self.marks.clone()
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let cell = |(path, kind): &(Option<JsonPath>, String)| match (
            kind.as_str(),
            path.as_ref()
                .and_then(|path| path.first(object))
                .unwrap_or(&Value::Null),
        ) {
            ("string", found @ Value::String(_))
            | ("number", found @ Value::Number(_))
            | ("boolean", found @ Value::Bool(_)) => found.clone(),
            ("string", found) if !found.is_null() => found.to_string().into(),
            ("integer", found) => found
                .as_i64()
                .or(found.as_f64().map(|number| number as i64))
                .into(),
            ("date", found @ Value::String(_)) => table::since(found, now).into(),
            _ => Value::Null,
        };
        Row {
            cells: [table::name(object)]
                .into_iter()
                .chain(self.cells.iter().map(cell))
                .collect(),
            ..Row::default()
        }
    }
}

fn warn(object: &Value, old: Option<&Value>, _: &str) -> Vec<String> {
    /// The maximum number of finalizers to warn about. Each warning becomes a response header.
    const FINALIZERS_MAX: usize = 16;
    let known = old.map_or(&[][..], |old| items(&old["metadata"], "finalizers"));
    let finalizers = items(&object["metadata"], "finalizers")
        .iter()
        .take(FINALIZERS_MAX);
    finalizers
        .filter(|name| !known.contains(name))
        .filter_map(Value::as_str)
        .filter(|name| !is_standard_or_qualified_finalizer(name))
        .map(|name| {
            let path = if name.contains('.') {
                " including a path (/)"
            } else {
                ""
            };
            format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} \
                 to avoid accidental conflicts with other finalizer writers"
            )
        })
        .collect()
}
