//! How the schema structures a value for apply: which parts are atomic, which merge, and which keys
//! identify list items.

use serde_json::Value;

use super::field_set::FieldSet;
use super::path::{PathElement, Scalar};
use crate::schema::{Field, ListType, Schema, Shape, Type};

/// The reason why a list item has no key. The messages match those of Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(super) enum ElementError {
    #[error("associative list without keys has an element that's a map type")]
    MapInSet,
    #[error("not supported: associative list with lists as elements")]
    ListInSet,
    #[error("associative list without keys has an element that's an explicit null")]
    NullInSet,
    #[error("associative list with keys may not have a null element")]
    NullInKeyedList,
    #[error("associative list with keys may not have non-map elements")]
    NonMapInKeyedList,
    #[error("the key {0} is not a scalar")]
    KeyNotScalar(String),
    #[error("associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)", quote_all(.0))]
    MissingKeys(Vec<String>),
}

fn quote_all(keys: &[String]) -> String {
    let quoted: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
    quoted.join(" ")
}

/// The shape of a value, together with the merge options of its field.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spec<'s> {
    pub(super) shape: &'s Shape,
    atomic: bool,
    granular: bool,
    list_type: &'s ListType,
}

/// The structure of a value under apply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Parts<'s> {
    /// One value: a scalar, or an atomic list or map.
    Leaf,
    /// The fields of a type.
    Fields(&'s Type),
    /// The entries of a map.
    Entries(Spec<'s>),
    /// The members of a set.
    Members,
    /// The items of a keyed list.
    Items(&'s [String], Spec<'s>),
}

/// One part of an object or a map.
pub(super) struct Child<'s> {
    pub(super) spec: Spec<'s>,
    /// The declaration, for the fields of a type.
    pub(super) field: Option<&'s Field>,
}

impl<'s> Spec<'s> {
    fn plain(shape: &'s Shape) -> Self {
        Self {
            shape,
            atomic: false,
            granular: false,
            list_type: &ListType::Atomic,
        }
    }

    pub(super) fn of_type(shape: &'s Shape) -> Self {
        Self::plain(shape)
    }

    fn of_field(field: &'s Field) -> Self {
        Self {
            shape: &field.shape,
            atomic: field.atomic,
            granular: field.granular,
            list_type: &field.list_type,
        }
    }

    /// The structure of a value. Without a schema, objects have entries and any other value is a
    /// leaf.
    pub(super) fn parts(self, schema: &'s Schema, value: &Value) -> Parts<'s> {
        const ANY: Spec<'static> = Spec {
            shape: &Shape::Any,
            atomic: false,
            granular: false,
            list_type: &ListType::Atomic,
        };
        match self.shape {
            _ if self.atomic => Parts::Leaf,
            Shape::Object(id) => match schema.get(*id) {
                t if t.atomic && !self.granular => Parts::Leaf,
                t if t.fields.is_empty() && t.additional.is_none() => Parts::Entries(ANY),
                t => Parts::Fields(t),
            },
            Shape::Map(values) => Parts::Entries(Self::plain(values)),
            Shape::List(items) => match self.list_type {
                ListType::Atomic => Parts::Leaf,
                ListType::Set => Parts::Members,
                ListType::Map(keys) => Parts::Items(keys, Self::plain(items)),
            },
            Shape::Any if value.is_object() => Parts::Entries(ANY),
            _ => Parts::Leaf,
        }
    }
}

impl<'s> Parts<'s> {
    /// Looks up a field or map entry by name.
    pub(super) fn child(self, name: &str) -> Child<'s> {
        match self {
            Parts::Fields(t) => match t.fields.get(name) {
                Some(field) => Child {
                    spec: Spec::of_field(field),
                    field: Some(field),
                },
                None => Child {
                    spec: t
                        .additional
                        .as_deref()
                        .map_or(Spec::plain(&Shape::Any), Spec::of_field),
                    field: None,
                },
            },
            Parts::Entries(values) => Child {
                spec: values,
                field: None,
            },
            Parts::Leaf | Parts::Members | Parts::Items(..) => Child {
                spec: Spec::plain(&Shape::Any),
                field: None,
            },
        }
    }

    /// Returns the key of an item in a set or keyed list.
    pub(super) fn element(
        self,
        schema: &Schema,
        item: &Value,
    ) -> Result<PathElement, ElementError> {
        match self {
            Parts::Items(keys, spec) => keyed_element(schema, keys, spec, item),
            _ => match item {
                Value::Object(_) => Err(ElementError::MapInSet),
                Value::Array(_) => Err(ElementError::ListInSet),
                Value::Null => Err(ElementError::NullInSet),
                scalar => Ok(PathElement::Value(
                    Scalar::of(scalar).unwrap_or(Scalar::Null),
                )),
            },
        }
    }
}

/// Builds the key of a list item. An absent key field takes the schema's default, or is omitted if
/// there is none.
fn keyed_element(
    schema: &Schema,
    keys: &[String],
    spec: Spec<'_>,
    item: &Value,
) -> Result<PathElement, ElementError> {
    let map = match item {
        Value::Object(map) => map,
        Value::Null => return Err(ElementError::NullInKeyedList),
        _ => return Err(ElementError::NonMapInKeyedList),
    };
    let default = |key: &str| match spec.shape {
        Shape::Object(id) => schema
            .get(*id)
            .fields
            .get(key)
            .and_then(|field| field.default.as_ref()),
        _ => None,
    };
    let mut found = Vec::with_capacity(keys.len());
    for key in keys {
        if let Some(value) = map.get(key).or_else(|| default(key)) {
            let scalar =
                Scalar::of(value).ok_or_else(|| ElementError::KeyNotScalar(key.clone()))?;
            found.push((key.clone(), scalar));
        }
    }
    if found.is_empty() {
        return Err(ElementError::MissingKeys(keys.to_vec()));
    }
    found.sort();
    Ok(PathElement::Key(found))
}

/// The items of a list, sorted by key; `None` if an item has no key.
pub(super) fn elements<'v>(
    schema: &Schema,
    parts: Parts<'_>,
    list: Option<&'v Vec<Value>>,
) -> Option<Vec<(PathElement, &'v Value)>> {
    let items = list.map_or(&[][..], Vec::as_slice);
    let mut out = Vec::with_capacity(items.len());
    for item in items {
        out.push((parts.element(schema, item).ok()?, item));
    }
    out.sort_by(|left, right| left.0.cmp(&right.0));
    Some(out)
}

/// Returns the paths that a manager owns after applying `value`.
pub(super) fn field_set(schema: &Schema, spec: Spec<'_>, value: &Value) -> FieldSet {
    owned(schema, spec, value).1
}

/// Returns whether the value itself is owned, and the owned paths below it.
fn owned(schema: &Schema, spec: Spec<'_>, value: &Value) -> (bool, FieldSet) {
    let parts = spec.parts(schema, value);
    let mut set = FieldSet::new();
    match (parts, value) {
        (Parts::Leaf, _) => return (true, set),
        (Parts::Fields(_) | Parts::Entries(_), Value::Object(map)) => {
            for (name, value) in map {
                let child = parts.child(name);
                let (member, children) = owned(schema, child.spec, value);
                let empty =
                    value.is_null() || value.as_object().is_some_and(serde_json::Map::is_empty);
                // A declared, nonempty struct is owned only through its children. Empty values and
                // map entries are owned in their own right.
                set.add(
                    PathElement::Field(name.clone()),
                    member || empty || child.field.is_none(),
                    children,
                );
            }
        }
        (Parts::Members | Parts::Items(..), Value::Array(list)) => {
            for group in elements(schema, parts, Some(list))
                .unwrap_or_default()
                .chunk_by(|a, b| a.0 == b.0)
            {
                let children = match (parts, group) {
                    (Parts::Items(_, spec), [(_, item)]) => field_set(schema, spec, item),
                    // A duplicate item can only be owned as a whole.
                    _ => FieldSet::new(),
                };
                set.add(group[0].0.clone(), true, children);
            }
        }
        _ => {}
    }
    (false, set)
}

/// Extends the set with every declared field that leads to a member.
pub(super) fn with_named_fields(schema: &Schema, spec: Spec<'_>, set: &FieldSet) -> FieldSet {
    // There is no value to inspect, so treat undeclared parts as objects. That lets paths continue
    // through them.
    let object = Value::Object(serde_json::Map::new());
    set.with_inner_members(spec, &|spec: Spec<'_>, element: &PathElement| match (
        spec.parts(schema, &object),
        element,
    ) {
        (Parts::Items(_, item), PathElement::Key(_)) => (false, item),
        (parts, PathElement::Field(name)) => {
            let child = parts.child(name);
            (child.field.is_some(), child.spec)
        }
        _ => (false, Spec::plain(&Shape::Any)),
    })
}

/// Returns `value` without the paths in `gone`. An object or list that loses its last part remains
/// as an empty value, unless its own path is in the set.
pub(super) fn without(schema: &Schema, spec: Spec<'_>, value: &Value, gone: &FieldSet) -> Value {
    let parts = spec.parts(schema, value);
    match (parts, value) {
        (Parts::Fields(_) | Parts::Entries(_), Value::Object(map)) => {
            let retained = map.iter().filter_map(|(name, value)| {
                match gone.under(&PathElement::Field(name.clone())) {
                    (true, _) => None,
                    (false, Some(inner)) => Some((
                        name.clone(),
                        without(schema, parts.child(name).spec, value, inner),
                    )),
                    (false, None) => Some((name.clone(), value.clone())),
                }
            });
            Value::Object(retained.collect())
        }
        (Parts::Members | Parts::Items(..), Value::Array(list)) => {
            let retained = list.iter().filter_map(|item| {
                let found = parts
                    .element(schema, item)
                    .map_or((false, None), |element| gone.under(&element));
                match (found, parts) {
                    ((true, _), _) => None,
                    ((false, Some(inner)), Parts::Items(_, spec)) => {
                        Some(without(schema, spec, item, inner))
                    }
                    _ => Some(item.clone()),
                }
            });
            Value::Array(retained.collect())
        }
        _ => value.clone(),
    }
}
