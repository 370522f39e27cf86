//! The rules of a kind, as data: defaults, checks of fields, selectable fields, columns, and how
//! the verbs treat it.
//!
//! A built-in kind fills a [`Rules`] in its file of `kinds/`; a CustomResourceDefinition fills one
//! at run time. The verbs see no difference. The parts that a kind has to compute are hooks of its
//! [`Strategy`], which run after the data.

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
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::meta::Finalizers;
use crate::validation::name::NameRule;

/// A text of the program, or one that was read at run time.
pub type Text = Cow<'static, str>;

/// Which changes raise `metadata.generation`.
#[derive(Clone, Copy, Debug)]
pub enum Generation {
    /// The objects have no generation.
    None,
    /// A change at one of these paths.
    Of(&'static [&'static str]),
    /// A change outside `metadata`, as for custom resources.
    Content,
    /// The function decides from the new and the old object.
    Computed(fn(&Value, &Value) -> bool),
}

impl Generation {
    /// A change of `spec`.
    pub const SPEC: Self = Self::Of(&["spec"]);
}

/// The value of a field that the client left out.
#[derive(Clone, Debug)]
pub struct FieldDefault {
    /// Names parted by dots; `[]` after a name stands for each item. An absent parent gets no
    /// default.
    pub path: Text,
    /// The value.
    pub value: Value,
    /// Whether an empty text or a zero also counts as absent, as for a Go field that is no pointer.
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

/// A default for a field that is absent, null, an empty text or zero.
pub fn default_zero(path: impl Into<Text>, value: impl Into<Value>) -> FieldDefault {
    FieldDefault {
        replaces_zero: true,
        ..default(path, value)
    }
}

/// A field that field selectors may name.
#[derive(Clone, Debug)]
pub struct Selectable {
    /// The name in a selector.
    pub name: Text,
    /// The place of the value: names parted by dots.
    pub path: Text,
    /// The value where the field is absent.
    pub absent: &'static str,
}

/// A selectable field that is named by its path, and empty where it is absent.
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
    /// The form of `metadata.name`.
    pub name_rule: NameRule,
    /// The form of finalizers.
    pub finalizers: Finalizers,
    /// Which changes raise `metadata.generation`, which starts at 1.
    pub generation: Generation,
    /// Whether a PUT without `metadata.resourceVersion` overwrites the object; otherwise the server
    /// refuses it.
    pub unconditional_update: bool,
    /// Whether DELETE answers with the object even when it is gone; otherwise with a `Status`.
    pub returns_deleted: bool,
    /// Whether dependents stay when a deletion names no propagation policy.
    pub orphans_by_default: bool,
    /// The JSON pointer of the pod template, for its defaults and for Pod Security. It is empty for
    /// a pod itself.
    pub pod_template: Option<&'static str>,
    /// Texts for `Warning` headers about valid but probably unintended fields. It gets the new
    /// object, the old one and the subresource.
    pub warnings: fn(&Value, Option<&Value>, &str) -> Vec<String>,
    /// The warning that every answer about a deprecated kind carries.
    pub deprecation: Option<Text>,
    /// The `status` of a new object (null for none), if only subresources may write it. `/status`
    /// then leaves `spec` alone.
    pub initial_status: Option<Value>,
    /// Defaults, applied in this order on every write.
    pub defaults: Vec<FieldDefault>,
    /// Checks of a write to the object itself, in the order of their causes.
    pub fields: Vec<FieldRule>,
    /// Checks of a write to `/status`.
    pub status_fields: Vec<FieldRule>,
    /// The selectable fields beyond `metadata.name` and `metadata.namespace`.
    pub selectable: Vec<Selectable>,
    /// The message about a field selector on any other field, for which `{}` stands.
    pub not_selectable: &'static str,
    /// The columns of a Table.
    pub columns: Vec<Column>,
    /// The fields that the cells read: a Table of many objects decodes no others.
    pub row_fields: Fields,
    /// The code of the kind.
    pub strategy: Box<dyn Strategy>,
}

#[derive(Debug)]
struct NoCode;

impl Strategy for NoCode {}

impl Rules {
    /// The rules of a kind that adds nothing, with the columns of Kubernetes' default convertor.
    pub fn plain() -> Self {
        Self::with(NoCode)
    }

    /// The same with hooks.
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

    /// The same after a server-side apply. A custom object keeps its nulls then, so that validation
    /// refuses them as in Kubernetes.
    pub fn default_applied(&self, object: &mut Value) {
        self.fill(object);
        self.strategy.default_applied(object);
    }

    fn fill(&self, object: &mut Value) {
        for default in &self.defaults {
            path::fill(object, &default.path, default);
        }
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

    /// Makes a new object ready for validation.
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

    /// Puts back the fields that this (sub)resource may not change.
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

    /// The errors of a new object (without `old`) or of an update. [`crate::validation::meta`]
    /// checks the metadata.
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

    /// The warnings about a new object (without `old`) or an update.
    pub fn warnings(&self, object: &Value, old: Option<&Value>, subresource: &str) -> Vec<String> {
        (self.warnings)(object, old, subresource)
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

    /// Whether the change from `old` to `new` raises `metadata.generation`.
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

    /// Whether a field selector may name this field, beside name and namespace.
    pub fn is_selectable(&self, name: &str) -> bool {
        self.selectable.iter().any(|field| field.name == name)
    }

    /// The value of every selectable field, empty ones too.
    pub fn attributes(&self, object: &Value) -> Attributes {
        self.attributes_under(object, "")
    }

    /// The attributes whose names begin with `prefix`.
    pub fn attributes_under(&self, object: &Value, prefix: &str) -> Attributes {
        let is_wanted = |name: &str| prefix.is_empty() || name.starts_with(prefix);
        let mut attributes = self.strategy.attributes(object);
        attributes.retain(|name, _| is_wanted(name));
        for field in self
            .selectable
            .iter()
            .filter(|field| is_wanted(&field.name))
        {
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
