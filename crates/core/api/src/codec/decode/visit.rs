//! The visitor that reads one value of a known shape.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::{Map, Number, Value};

use super::prune::Pruned;
use super::scalar::ScalarError;
use super::{DecodeError, Decoded, Strictness, scalar};
use crate::codec::go_json::SyntaxError;
use crate::schema::{Field, Schema, Shape, TypeId};

/// The maximum number of unknown and duplicate fields to report, as in Kubernetes.
const PROBLEMS_MAX: usize = 100;
/// The maximum total number of list items in a body. Three bytes of JSON are enough for an item
/// that takes up to a kilobyte once it is decoded.
pub(super) const ITEMS_MAX: usize = 100_000;

/// The state of the decoder while it reads a body.
pub(super) struct Context<'s> {
    pub(super) schema: &'s Schema,
    reports: bool,
    /// The current path, such as `.spec.containers[0]`. It is only tracked if problems are
    /// reported.
    pub(super) path: String,
    /// The field names along the current path, without indexes and map keys, as in Go's errors.
    fields: Vec<&'s str>,
    /// The fields seen so far in all open objects, with those of the innermost object last.
    seen: Vec<&'s Field>,
    /// The struct that the last of `fields` belongs to.
    parent: Option<TypeId>,
    problems: Vec<String>,
    /// The number of list items read so far.
    pub(super) items: usize,
    /// The reason why decoding stopped, unless it was a syntax error.
    failure: Option<String>,
    /// The shape of the value at `path`, if decoding stopped because the value does not have it.
    pub(super) unmet_shape: Option<Shape>,
}

impl<'s> Context<'s> {
    pub(super) fn new(schema: &'s Schema, strictness: Strictness) -> Self {
        Self {
            schema,
            reports: strictness != Strictness::Ignore,
            path: String::with_capacity(128),
            fields: Vec::with_capacity(8),
            seen: Vec::with_capacity(32),
            parent: None,
            problems: Vec::new(),
            items: 0,
            failure: None,
            unmet_shape: None,
        }
    }

    pub(super) fn finish(
        self,
        value: Value,
        strictness: Strictness,
    ) -> Result<Decoded, DecodeError> {
        if strictness == Strictness::Strict && !self.problems.is_empty() {
            return Err(DecodeError::Strict(self.problems));
        }
        Ok(Decoded {
            value,
            warnings: self.problems,
        })
    }

    pub(super) fn fail(
        self,
        error: &serde_json::Error,
        syntax: Result<(), SyntaxError>,
    ) -> DecodeError {
        match (syntax, self.failure) {
            (Err(syntax), _) => DecodeError::Syntax(syntax.to_string()),
            (Ok(()), Some(text)) => DecodeError::Type(text),
            (Ok(()), None) => DecodeError::Syntax(error.to_string()),
        }
    }

    pub(super) fn report(&mut self, what: &str, name: &str) {
        if !self.reports || self.problems.len() >= PROBLEMS_MAX {
            return;
        }
        let path = format!("{}.{name}", self.path);
        let problem = format!("{what} field {:?}", path.trim_start_matches('.'));
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    pub(super) fn enter(&mut self, name: &str) {
        if self.reports {
            self.path.push('.');
            self.path.push_str(name);
        }
    }

    pub(super) fn enter_item(&mut self, index: usize) {
        if self.reports {
            self.path.push('[');
            // Most lists are short, so avoid allocating a string for a single digit.
            if index < 10 {
                self.path.push(char::from(b'0' + index as u8));
            } else {
                self.path.push_str(&index.to_string());
            }
            self.path.push(']');
        }
    }

    fn mismatch(&self, found: &str, expected: &str) -> String {
        match self.parent {
            None => format!("json: cannot unmarshal {found} into Go value of type {expected}"),
            Some(parent) => {
                let name = self.schema.get(parent).short_name();
                let path = self.fields.join(".");
                format!(
                    "json: cannot unmarshal {found} into Go struct field {name}.{path} of type {expected}"
                )
            }
        }
    }

    /// The Go type of the current value, as it appears in Go's errors.
    fn expected(&self, shape: &Shape) -> String {
        let own = self
            .parent
            .zip(self.fields.last())
            .and_then(|(parent, field)| {
                let name = &self.schema.get(parent).name;
                let short = name
                    .strip_prefix("io.k8s.api.")
                    .or_else(|| Some(name.split_once(".pkg.apis.")?.1));
                OWN_TYPES.get(format!("{}.{field}", short?).as_str())
            });
        match (own, shape) {
            (Some(own), Shape::List(_) | Shape::Map(_)) => (*own).to_owned(),
            (Some(own), Shape::String) => own
                .rsplit_once(']')
                .map_or(*own, |(_, item)| item)
                .to_owned(),
            _ => self.go_type(shape),
        }
    }

    /// The Go type of a shape.
    fn go_type(&self, shape: &Shape) -> String {
        match shape {
            // In Go, times and `IntOrString` have custom unmarshalers, so an error names the type
            // that the unmarshaler reads: a string for a time, and `int32` for `IntOrString`.
            Shape::String | Shape::Duration | Shape::Time | Shape::MicroTime => "string".into(),
            Shape::IntOrString => "int32".into(),
            Shape::Bytes => "[]uint8".into(),
            Shape::Integer { bits } => format!("int{bits}"),
            Shape::Number => "float64".into(),
            Shape::Boolean => "bool".into(),
            Shape::Quantity => "resource.Quantity".into(),
            Shape::Object(id) | Shape::ObjectOr(id) => {
                let name = &self.schema.get(*id).name;
                let from = name.rmatch_indices('.').nth(1).map_or(0, |(at, _)| at + 1);
                name[from..].to_owned()
            }
            Shape::List(item) => format!("[]{}", self.go_type(item)),
            Shape::Map(item) if **item == Shape::Quantity => "v1.ResourceList".into(),
            Shape::Map(item) => format!("map[string]{}", self.go_type(item)),
            Shape::Any => "interface {}".into(),
        }
    }
}

/// The named Go types of string fields that have one, keyed by type and field.
static OWN_TYPES: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("go_types.tsv")
        .lines()
        .filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once('\t')).collect()
});

/// An object key, borrowed from the input where possible.
pub(super) struct Key<'de>(pub(super) Cow<'de, str>);

impl<'de> Deserialize<'de> for Key<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(KeyVisitor)
    }
}

struct KeyVisitor;

impl<'de> Visitor<'de> for KeyVisitor {
    type Value = Key<'de>;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_borrowed_str<E>(self, key: &'de str) -> Result<Key<'de>, E> {
        Ok(Key(Cow::Borrowed(key)))
    }

    fn visit_str<E>(self, key: &str) -> Result<Key<'de>, E> {
        Ok(Key(Cow::Owned(key.to_owned())))
    }
}

/// Reads one value of a shape.
pub(super) struct Seed<'c, 's, 'p> {
    context: &'c mut Context<'s>,
    shape: &'p Shape,
}

impl<'c, 's, 'p> Seed<'c, 's, 'p> {
    pub(super) fn new(context: &'c mut Context<'s>, shape: &'p Shape) -> Self {
        Self { context, shape }
    }

    fn mismatch<T, E: serde::de::Error>(self, found: &str) -> Result<T, E> {
        // A quantity has a custom unmarshaler, so any wrong type fails like an invalid string.
        let text = match self.shape {
            Shape::Quantity => crate::quantity::ParseQuantityError.to_string(),
            shape => self.context.mismatch(found, &self.context.expected(shape)),
        };
        self.reject(text)
    }

    fn reject<T, E: serde::de::Error>(self, text: String) -> Result<T, E> {
        self.context.unmet_shape = Some(self.shape.clone());
        self.fail(text)
    }

    fn fail<T, E: serde::de::Error>(self, text: String) -> Result<T, E> {
        // serde adds a position to custom errors, so keep Go's exact message in the context. The
        // returned error only stops the decoder.
        self.context.failure = Some(text);
        Err(E::custom("the value has the wrong type"))
    }

    fn checked<E: serde::de::Error>(self, result: Result<Value, ScalarError>) -> Result<Value, E> {
        result.or_else(|error| self.reject(error.to_string()))
    }

    fn number<E: serde::de::Error>(self, number: Number) -> Result<Value, E> {
        let integer = number.as_i64();
        match self.shape {
            Shape::Number if integer.is_none() => {
                Ok(number.as_f64().map_or(Value::Null, scalar::float))
            }
            Shape::Any | Shape::Number => Ok(Value::Number(number)),
            Shape::Quantity => self.checked(scalar::quantity(&number.to_string())),
            Shape::Integer { bits: 64 } if integer.is_some() => Ok(Value::Number(number)),
            Shape::Integer { .. } | Shape::IntOrString
                if integer.is_some_and(|n| i32::try_from(n).is_ok()) =>
            {
                Ok(Value::Number(number))
            }
            Shape::Integer { .. } | Shape::IntOrString => {
                self.mismatch(&format!("number {number}"))
            }
            _ => self.mismatch("number"),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.shape {
            Shape::Any => Value::deserialize(deserializer),
            Shape::Object(id) if id.is_custom() => Pruned {
                context: self.context,
                shape: self.shape,
            }
            .deserialize(deserializer),
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<Value, E> {
        match self.shape {
            Shape::Boolean | Shape::ObjectOr(_) => Ok(Value::Bool(value)),
            _ => self.mismatch("bool"),
        }
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Value, E> {
        self.number(number.into())
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Value, E> {
        self.number(number.into())
    }

    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Value, E> {
        match Number::from_f64(number) {
            Some(number) => self.number(number),
            None => self.mismatch("number"),
        }
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Value, E> {
        match self.shape {
            Shape::String | Shape::IntOrString | Shape::Duration => {
                Ok(Value::String(text.to_owned()))
            }
            Shape::Bytes => self.checked(scalar::base64(text)),
            Shape::Quantity => self.checked(scalar::quantity(text)),
            Shape::Time => self.checked(scalar::time(text)),
            Shape::MicroTime => self.checked(scalar::micro_time(text)),
            _ => self.mismatch("string"),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let item = match self.shape {
            Shape::List(item) => item,
            Shape::ObjectOr(_) => &Shape::Any,
            _ => return self.mismatch("array"),
        };
        let context = self.context;
        let length = context.path.len();
        let mut items = Vec::new();
        loop {
            context.enter_item(items.len());
            let next = seq.next_element_seed(Seed::new(&mut *context, item))?;
            context.path.truncate(length);
            match next {
                None => return Ok(Value::Array(items)),
                // Go decodes a null item as the zero value, so the list keeps its length.
                Some(Value::Null) => items.push(zero(context.schema, item)),
                Some(value) => items.push(value),
            }
            context.items += 1;
            if context.items > ITEMS_MAX {
                return Seed::new(context, item).fail(format!(
                    "the lists of an object must have at most {ITEMS_MAX} items in all"
                ));
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Value, A::Error> {
        match self.shape {
            Shape::Object(id) => read_object(self.context, *id, map),
            Shape::ObjectOr(id) => {
                // Kubernetes does not report unknown fields inside the schema unions, such as
                // `JSONSchemaPropsOrBool`, and published CRDs rely on that.
                let reports = std::mem::replace(&mut self.context.reports, false);
                let object = read_object(self.context, *id, map);
                self.context.reports = reports;
                object
            }
            Shape::Map(item) => read_map(self.context, item, map),
            _ => self.mismatch("object"),
        }
    }
}

fn read_object<'de, A: MapAccess<'de>>(
    context: &mut Context<'_>,
    id: TypeId,
    mut map: A,
) -> Result<Value, A::Error> {
    let schema = context.schema;
    let fields = &schema.get(id).fields;
    let length = context.path.len();
    let parent = context.parent;
    let outer = context.seen.len();
    let mut object = Map::new();
    while let Some(Key(key)) = map.next_key::<Key<'de>>()? {
        let Some(field) = fields.get(key.as_ref()) else {
            context.report("unknown", &key);
            map.next_value::<IgnoredAny>()?;
            continue;
        };
        // Check `seen` rather than `object`, which lacks the fields that were dropped.
        if context.seen[outer..]
            .iter()
            .any(|other| std::ptr::eq(*other, field))
        {
            context.report("duplicate", &key);
        } else {
            context.seen.push(field);
        }
        context.enter(&field.name);
        context.fields.push(&field.name);
        context.parent = Some(id);
        let value = map.next_value_seed(Seed::new(&mut *context, &field.shape))?;
        context.fields.pop();
        context.path.truncate(length);
        if is_dropped(schema, id, field, &value) {
            // The last duplicate wins, so also remove any earlier value.
            object.remove(&field.name);
        } else {
            object.insert(field.name.clone(), value);
        }
    }
    context.seen.truncate(outer);
    context.parent = parent;
    fill(schema, id, &mut object);
    Ok(Value::Object(object))
}

fn read_map<'de, A: MapAccess<'de>>(
    context: &mut Context<'_>,
    item: &Shape,
    mut map: A,
) -> Result<Value, A::Error> {
    let length = context.path.len();
    let mut object = Map::new();
    while let Some(Key(key)) = map.next_key::<Key<'de>>()? {
        if object.contains_key(key.as_ref()) {
            context.report("duplicate", &key);
        }
        context.enter(&key);
        let value = map.next_value_seed(Seed::new(&mut *context, item))?;
        context.path.truncate(length);
        let value = if value.is_null() {
            zero(context.schema, item)
        } else {
            value
        };
        object.insert(key.into_owned(), value);
    }
    Ok(Value::Object(object))
}

/// Whether a field with this decoded value is removed from its object.
pub(super) fn is_dropped(schema: &Schema, id: TypeId, field: &Field, value: &Value) -> bool {
    value.is_null() || field.off || (is_omitted(field, value) && !stays_empty(schema, id, field))
}

/// Whether Go's `omitempty` omits a value. Pointers are omitted only when nil. Structs are never
/// omitted, except for `IntOrString`, because a zero `targetPort` means that none was given.
fn is_omitted(field: &Field, value: &Value) -> bool {
    if !field.omit_empty || field.pointer {
        return false;
    }
    match (&field.shape, value) {
        (Shape::Object(_) | Shape::Any | Shape::Quantity | Shape::Time | Shape::MicroTime, _) => {
            false
        }
        (_, Value::String(text)) => text.is_empty(),
        (_, Value::Bool(value)) => !value,
        (_, Value::Number(number)) => number.as_f64() == Some(0.0),
        (_, Value::Array(items)) => items.is_empty(),
        (_, Value::Object(map)) => map.is_empty(),
        (_, Value::Null) => true,
    }
}

/// Whether defaulting must distinguish an empty list from an absent one. Validation then rejects
/// the empty list, so it is never stored.
fn stays_empty(schema: &Schema, id: TypeId, field: &Field) -> bool {
    field.name == "policies" && schema.get(id).short_name() == "HPAScalingRules"
}

/// Adds the absent fields that Go always writes.
pub(super) fn fill(schema: &Schema, id: TypeId, object: &mut Map<String, Value>) {
    let fields = &schema.get(id).fields;
    for name in schema.written_when_absent(id) {
        // Equality compares lengths first, which is faster than an ordered search among the few
        // fields of a struct.
        if object.keys().all(|key| key != name) {
            let field = &fields[name.as_str()];
            let nil = field.pointer || matches!(field.shape, Shape::Bytes);
            object.insert(
                name.clone(),
                if nil {
                    Value::Null
                } else {
                    zero(schema, &field.shape)
                },
            );
        }
    }
}

/// The JSON that Go writes for the zero value of a shape.
pub(super) fn zero(schema: &Schema, shape: &Shape) -> Value {
    match shape {
        Shape::String | Shape::Bytes => Value::String(String::new()),
        Shape::Integer { .. } | Shape::Number | Shape::IntOrString => Value::from(0),
        Shape::Boolean => Value::Bool(false),
        Shape::Quantity => Value::from("0"),
        Shape::Duration => Value::from("0s"),
        Shape::Time
        | Shape::MicroTime
        | Shape::List(_)
        | Shape::Map(_)
        | Shape::Any
        | Shape::ObjectOr(_) => Value::Null,
        Shape::Object(id) => {
            let mut object = Map::new();
            fill(schema, *id, &mut object);
            Value::Object(object)
        }
    }
}
