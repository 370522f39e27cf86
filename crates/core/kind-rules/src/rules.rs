//! The rules of a kind, as data: defaults, field checks, selectable fields, columns, and how the
//! API verbs treat it.
//!
//! Each built-in kind defines its [`Rules`] in a module of `builtin`, and a
//! CustomResourceDefinition's are built at run time. The request handlers treat both alike. Logic
//! that cannot be expressed as data goes into the hooks of a [`Strategy`], which run after the
//! declarative rules.

mod check;
mod column;
mod path;

use std::borrow::Cow;

use coracle_api::json::{restore, set};
use coracle_api::{Attributes, Cause, Fields, Status, json};
use coracle_base::Now;
use coracle_store::DeferredOp;
use serde_json::Value;

pub use self::check::{Check, FieldRule, check, field, one_of};
pub use self::column::{Cell, Column, Row};
use crate::pod_defaults::default_template;
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::annotations;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::meta::Finalizers;
use crate::validation::name::NameRule;

/// A string that is either static or read at run time.
pub type Text = Cow<'static, str>;

/// The changes that increment `metadata.generation`.
#[derive(Clone, Copy, Debug)]
pub enum Generation {
    /// The objects have no generation.
    None,
    /// A change at one of these paths.
    Of(&'static [&'static str]),
    /// A change outside `metadata`, as for custom resources.
    Content,
    /// A function that compares the new object with the old one.
    Computed(fn(&Value, &Value) -> bool),
}

impl Generation {
    /// A change of `spec`.
    pub const SPEC: Self = Self::Of(&["spec"]);
}

/// The default value of a field that the client omitted.
#[derive(Clone, Debug)]
pub struct FieldDefault {
    /// A dot-separated path, where `[]` after a name means each item of the list. The default is
    /// not applied if the parent is absent.
    pub path: Text,
    pub value: Value,
    /// Whether an empty string or zero also counts as absent, as for a non-pointer field in Go.
    pub replaces_zero: bool,
}

/// A default for a field that is absent or null.
pub fn default(path: impl Into<Text>, value: impl Into<Value>) -> FieldDefault {
    FieldDefault {
        path: path.into(),
        value: value.into(),
        replaces_zero: false,
    }
}

/// A default for a field that is absent, null, an empty string or zero.
pub fn default_zero(path: impl Into<Text>, value: impl Into<Value>) -> FieldDefault {
    FieldDefault {
        replaces_zero: true,
        ..default(path, value)
    }
}

/// A field that can be used in field selectors.
#[derive(Clone, Debug)]
pub struct Selectable {
    /// The name in a selector.
    pub name: Text,
    /// The dot-separated path of the value.
    pub path: Text,
    /// The value to use if the field is absent.
    pub absent: &'static str,
}

/// A selectable field whose name is its path, and whose value is empty if the field is absent.
pub fn selectable(path: impl Into<Text>) -> Selectable {
    let path = path.into();
    Selectable {
        name: path.clone(),
        path,
        absent: "",
    }
}

/// The rules of a kind. Values are whole objects with `kind` and `apiVersion`.
#[derive(Debug)]
pub struct Rules {
    /// The required format of `metadata.name`.
    pub name_rule: NameRule,
    /// The required format of finalizers.
    pub finalizers: Finalizers,
    /// The changes that increment `metadata.generation`, which starts at 1.
    pub generation: Generation,
    /// Whether a PUT without `metadata.resourceVersion` overwrites the object. If not, the server
    /// rejects it.
    pub unconditional_update: bool,
    /// Whether DELETE returns the deleted object rather than a `Status`.
    pub returns_deleted: bool,
    /// Whether dependents are orphaned when a deletion specifies no propagation policy.
    pub orphans_by_default: bool,
    /// The JSON pointer of the pod template, for its defaults and for Pod Security. It is empty for
    /// a pod itself.
    pub pod_template: Option<&'static str>,
    /// Returns `Warning` headers about valid but probably unintended fields, given the new object,
    /// the old one and the subresource.
    pub warnings: fn(&Value, Option<&Value>, &str) -> Vec<String>,
    /// The warning to add to every response for a deprecated kind.
    pub deprecation: Option<Text>,
    /// The `status` of a new object (null for none). If this is `Some`, only subresources may write
    /// the status, and `/status` cannot change the `spec`.
    pub initial_status: Option<Value>,
    /// Defaults, applied in this order on every write.
    pub defaults: Vec<FieldDefault>,
    /// Checks for a write to the object itself, in the order in which their errors are reported.
    pub fields: Vec<FieldRule>,
    /// Checks of a write to `/status`.
    pub status_fields: Vec<FieldRule>,
    /// The selectable fields beyond `metadata.name` and `metadata.namespace`.
    pub selectable: Vec<Selectable>,
    /// The error message for a field selector on any other field. `{}` is replaced by the field's
    /// name.
    pub not_selectable: &'static str,
    /// The columns of a Table.
    pub columns: Vec<Column>,
    /// The fields that the columns read. Only these are decoded for a Table of many objects.
    pub row_fields: Fields,
    /// The kind's custom logic.
    pub strategy: Box<dyn Strategy>,
}

#[derive(Debug)]
struct NoCode;

impl Strategy for NoCode {}

impl Rules {
    /// Returns the rules of a kind without special behavior, with the columns of Kubernetes'
    /// default table converter.
    pub fn plain() -> Self {
        Self::with(NoCode)
    }

    /// Like [`Self::plain`], but with a strategy.
    pub fn with(strategy: impl Strategy + 'static) -> Self {
        Self::with_boxed(Box::new(strategy))
    }

    fn with_boxed(strategy: Box<dyn Strategy>) -> Self {
        Self {
            name_rule: NameRule::Subdomain,
            finalizers: Finalizers::Qualified,
            generation: Generation::None,
            unconditional_update: true,
            returns_deleted: false,
            orphans_by_default: false,
            pod_template: None,
            warnings: |_, _, _| Vec::new(),
            deprecation: None,
            initial_status: None,
            defaults: Vec::new(),
            fields: Vec::new(),
            status_fields: Vec::new(),
            selectable: Vec::new(),
            not_selectable: "field label not supported: {}",
            columns: vec![table::NAME, table::CREATED_AT],
            row_fields: Fields::Except(&[(
                "metadata",
                Fields::Except(&[("managedFields", Fields::Nothing)]),
            )]),
            strategy,
        }
    }

    /// Fills in the fields that the client left out.
    pub fn default(&self, object: &mut Value) {
        self.fill(object);
        self.strategy.default(object);
    }

    /// Fills in defaults after a server-side apply. A custom resource keeps its nulls in that case,
    /// so that validation rejects them as in Kubernetes.
    pub fn default_applied(&self, object: &mut Value) {
        self.fill(object);
        self.strategy.default_applied(object);
    }

    fn fill(&self, object: &mut Value) {
        for default in &self.defaults {
            path::fill(object, &default.path, default);
        }
        // The empty pointer means a pod itself, whose strategy sets its own defaults.
        if let Some(template) = self
            .pod_template
            .filter(|at| !at.is_empty())
            .and_then(|at| object.pointer_mut(at))
        {
            default_template(template);
        }
    }

    /// Runs Kubernetes' own mutating admission over a new object.
    pub fn admit(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        self.strategy.admit(context, object)
    }

    /// Prepares a new object for validation.
    pub fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        if let Some(status) = &self.initial_status {
            set(object, "status", status.clone());
        }
        self.admit(context, object)?;
        self.strategy.prepare_create(context, object)
    }

    /// Restores the fields that this resource or subresource may not change.
    pub fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if self.initial_status.is_some() {
            match context.subresource {
                "status" => restore(object, old, "spec"),
                "" | "scale" => restore(object, old, "status"),
                _ => {}
            }
        }
        self.strategy.prepare_update(context, object, old)
    }

    /// Validates a new object (`old` is `None`) or an update. [`crate::validation::meta`] checks
    /// the metadata separately.
    pub fn validate(&self, object: &Value, old: Option<&Value>, subresource: &str) -> Vec<Cause> {
        let rules = if subresource == "status" {
            &self.status_fields
        } else {
            &self.fields
        };
        let mut causes = Causes::new();
        check(rules, object, old, &FieldPath::default(), &mut causes);
        self.strategy
            .validate(object, old, subresource, &mut causes);
        causes.into_vec()
    }

    /// See [`Strategy::validate_delete`].
    pub fn validate_delete(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        self.strategy.validate_delete(context, object)
    }

    /// Returns the warnings for a new object (`old` is `None`) or an update.
    pub fn warnings(&self, object: &Value, old: Option<&Value>, subresource: &str) -> Vec<String> {
        let mut warnings = (self.warnings)(object, old, subresource);
        warnings.extend(annotations::of_object(object, old));
        warnings
    }

    /// See [`Strategy::deferred_ops`].
    pub fn deferred_ops(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<DeferredOp> {
        self.strategy.deferred_ops(context, object, old)
    }

    /// Whether a new object gets a `metadata.generation`.
    pub fn has_generation(&self) -> bool {
        !matches!(self.generation, Generation::None)
    }

    /// Returns whether the change from `old` to `new` increments `metadata.generation`.
    pub fn generation_changed(&self, new: &Value, old: &Value) -> bool {
        match self.generation {
            Generation::None => false,
            Generation::Of(paths) => paths
                .iter()
                .any(|at| !same(json::at(new, at), json::at(old, at))),
            Generation::Content => {
                let mut names = [new, old]
                    .into_iter()
                    .filter_map(Value::as_object)
                    .flat_map(serde_json::Map::keys);
                names.any(|name| name != "metadata" && new.get(name) != old.get(name))
            }
            Generation::Computed(changed) => changed(new, old),
        }
    }

    /// Returns whether this is one of the kind's own selectable fields, which exclude the name and
    /// namespace.
    pub fn is_selectable(&self, name: &str) -> bool {
        self.selectable.iter().any(|field| field.name == name)
    }

    /// Returns the value of every selectable field, including empty ones.
    pub fn attributes(&self, object: &Value) -> Attributes {
        self.attributes_under(object, "")
    }

    /// The attributes whose names begin with `prefix`.
    pub fn attributes_under(&self, object: &Value, prefix: &str) -> Attributes {
        let has_prefix = |name: &str| prefix.is_empty() || name.starts_with(prefix);
        let mut attributes = self.strategy.attributes(object);
        attributes.retain(|name, _| has_prefix(name));
        for field in self
            .selectable
            .iter()
            .filter(|field| has_prefix(&field.name))
        {
            // A value that the strategy computed takes precedence over the one at the field's path.
            attributes.entry(field.name.to_string()).or_insert_with(|| {
                match json::at(object, &field.path) {
                    Value::Null => field.absent.to_owned(),
                    Value::String(text) => text.clone(),
                    other => other.to_string(),
                }
            });
        }
        attributes
    }

    /// The object's row of a Table.
    pub fn row(&self, object: &Value, now: Now) -> Row {
        let mut row = self.strategy.row(object, now);
        if row.cells.is_empty() {
            row.cells = self
                .columns
                .iter()
                .map(|column| column.cell_of(object, now))
                .collect();
        }
        row
    }
}
