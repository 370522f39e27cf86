//! A structural schema as a tree of checks, and the defaulting of objects according to it.

use std::collections::BTreeMap;

use coracle_api::json::{entries, items, text};
use coracle_api::schema::ListType;
use coracle_api::write_canonical_json;
use coracle_base::Collect as _;
use coracle_cel::Pattern;
use serde_json::{Number, Value};

use super::formats;
use super::formats::Format;
use super::rule::Rule;
use crate::validation::field::FieldPath;

/// Defaulting stops after adding this many bytes. By then the object is too large to be stored
/// anyway.
const DEFAULTS_BYTES_MAX: usize = 4 << 20;

/// The maximum number of bytes of a map key that an error path shows. Every error below the key
/// repeats it.
const KEY_BYTES_MAX: usize = 512;

/// The values of `type`.
pub(crate) const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The name of the `x-kubernetes-int-or-string` type in error messages.
pub(super) const INT_OR_STRING: &str = "integer,string";

/// The schema of one value.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// One of [`TYPES`], or [`INT_OR_STRING`]; empty for any type.
    pub(super) kind: &'static str,
    pub(super) nullable: bool,
    /// The default value and its size as JSON, in bytes.
    default: Option<(Value, usize)>,
    pub(crate) properties: BTreeMap<String, Node>,
    /// The names of the properties that have a default.
    pub(super) defaulted: Vec<String>,
    /// `items` of a list, or `additionalProperties` of a map.
    pub(crate) element: Option<Box<Node>>,
    pub(super) list_type: ListType,
    pub(super) keywords: Vec<Keyword>,
    pub(super) rules: Vec<Rule>,
    /// Whether this node or one below it has CEL rules.
    pub(super) has_rules: bool,
}

/// A keyword that constrains a value. It does not apply to values of other types.
#[derive(Debug)]
pub(super) enum Keyword {
    AnyOf(Vec<Node>),
    OneOf(Vec<Node>),
    AllOf(Vec<Node>),
    Not(Box<Node>),
    MaxLength(usize),
    MinLength(usize),
    Pattern(String, Box<Pattern>),
    Format(String, Format),
    Int32,
    Float,
    MultipleOf(Number),
    /// The minimum, and whether it is exclusive.
    Minimum(Number, bool),
    Maximum(Number, bool),
    MinItems(usize),
    MaxItems(usize),
    Enum(Vec<Value>),
    MinProperties(usize),
    MaxProperties(usize),
    /// `additionalProperties: false`.
    NoProperties,
    Required(Vec<String>),
    EmbeddedResource,
}

/// The keywords, in the order in which Kubernetes reports their errors.
const KEYWORDS: [&str; 19] = [
    "anyOf",
    "oneOf",
    "allOf",
    "not",
    "maxLength",
    "minLength",
    "pattern",
    "format",
    "multipleOf",
    "minimum",
    "maximum",
    "minItems",
    "maxItems",
    "enum",
    "minProperties",
    "maxProperties",
    "additionalProperties",
    "required",
    "x-kubernetes-embedded-resource",
];

impl Keyword {
    fn of(schema: &Value, name: &str) -> Option<Self> {
        let value = schema.get(name)?;
        let nodes = || items(schema, name).iter().map(Node::of).collect();
        let size = usize::try_from(value.as_u64().unwrap_or(0)).unwrap_or(usize::MAX);
        Some(match name {
            "anyOf" => Self::AnyOf(nodes()),
            "oneOf" => Self::OneOf(nodes()),
            "allOf" => Self::AllOf(nodes()),
            "not" => Self::Not(Box::new(Node::of(value))),
            "maxLength" => Self::MaxLength(size),
            "minLength" => Self::MinLength(size),
            "pattern" => Self::Pattern(
                value.as_str()?.to_owned(),
                Box::new(Pattern::new(value.as_str()?).ok()?),
            ),
            "format" => match (text(schema, "type"), value.as_str()?) {
                ("integer", "int32") => Self::Int32,
                ("number", "float") => Self::Float,
                (_, format) => Self::Format(format.to_owned(), formats::named(format)?),
            },
            "multipleOf" => Self::MultipleOf(value.as_number()?.clone()),
            "minimum" => Self::Minimum(
                value.as_number()?.clone(),
                schema["exclusiveMinimum"] == true,
            ),
            "maximum" => Self::Maximum(
                value.as_number()?.clone(),
                schema["exclusiveMaximum"] == true,
            ),
            "minItems" => Self::MinItems(size),
            "maxItems" => Self::MaxItems(size),
            "enum" => Self::Enum(value.as_array()?.iter().map(as_decoded).collect()),
            "minProperties" => Self::MinProperties(size),
            "maxProperties" => Self::MaxProperties(size),
            "additionalProperties" if *value == false => Self::NoProperties,
            "required" => Self::Required(
                value
                    .as_array()?
                    .iter()
                    .filter_map(Value::as_str)
                    .map(str::to_owned)
                    .collect(),
            ),
            "x-kubernetes-embedded-resource" => Self::EmbeddedResource,
            _ => return None,
        })
    }
}

/// Normalizes a value from a schema the way the decoder normalizes objects, so that `1.0` becomes
/// the integer 1.
fn as_decoded(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => number
            .as_f64()
            .map_or(Value::Null, coracle_api::codec::decode::float),
        Value::Array(list) => list.iter().map(as_decoded).collect(),
        Value::Object(map) => map
            .iter()
            .map(|(name, value)| (name, as_decoded(value)))
            .collect(),
        other => other.clone(),
    }
}

/// Returns the keyword and schema for a list's items or a map's values.
pub(crate) fn element_of(schema: &Value) -> Option<(&'static str, &Value)> {
    let is_list =
        schema["type"] == "array" || (schema["type"] != "object" && schema.get("items").is_some());
    let keyword = if is_list {
        "items"
    } else {
        "additionalProperties"
    };
    schema
        .get(keyword)
        .filter(|element| element.is_object())
        .map(|element| (keyword, element))
}

impl Node {
    /// Reads a schema without its CEL rules; [`super::rule::Compiler`] adds them.
    pub(super) fn of(schema: &Value) -> Self {
        let properties: BTreeMap<String, Self> = entries(schema, "properties")
            .map(|(name, property)| (name.clone(), Self::of(property)))
            .collect_map();
        let kind = text(schema, "type");
        let kind = TYPES
            .into_iter()
            .find(|known| *known == kind)
            .unwrap_or_default();
        Self {
            kind: if schema["x-kubernetes-int-or-string"] == true {
                INT_OR_STRING
            } else {
                kind
            },
            nullable: schema["nullable"] == true,
            default: schema
                .get("default")
                .map(|default| (as_decoded(default), default.to_string().len())),
            defaulted: properties
                .iter()
                .filter(|(_, node)| node.default.is_some())
                .map(|(name, _)| name.clone())
                .collect(),
            properties,
            element: element_of(schema).map(|(_, element)| Box::new(Self::of(element))),
            list_type: ListType::of(schema),
            keywords: KEYWORDS
                .into_iter()
                .filter_map(|name| Keyword::of(schema, name))
                .collect(),
            ..Self::default()
        }
    }

    /// The schema of an object's field or of a map's entry.
    pub(super) fn child(&self, name: &str) -> Option<&Self> {
        self.properties.get(name).or(self.element.as_deref())
    }

    /// Drops the nulls that the schema does not allow and fills in the defaults, from the top down.
    pub(super) fn apply_defaults(&self, value: &mut Value) {
        self.fill(value, true, &mut 0);
    }

    /// Fills in the defaults, but keeps a null without a default so that validation can reject it.
    pub(super) fn apply_only_defaults(&self, value: &mut Value) {
        self.fill(value, false, &mut 0);
    }

    fn fill(&self, value: &mut Value, drops_nulls: bool, added: &mut usize) {
        if *added > DEFAULTS_BYTES_MAX {
            return;
        }
        if let (Value::Null, false, Some((default, bytes))) =
            (&*value, self.nullable, &self.default)
        {
            value.clone_from(default);
            *added += bytes.saturating_sub("null".len());
        }
        match (value, &self.element) {
            (Value::Array(list), Some(element)) => {
                for item in list {
                    element.fill(item, drops_nulls, added);
                }
            }
            (Value::Object(map), _) => {
                for name in &self.defaulted {
                    if let (false, Some((default, bytes))) =
                        (map.contains_key(name), &self.properties[name].default)
                    {
                        map.insert(name.clone(), default.clone());
                        *added += name.len() + bytes;
                    }
                }
                map.retain(|name, value| {
                    let Some(child) = self.child(name) else {
                        return true;
                    };
                    child.fill(value, drops_nulls, added);
                    // A null in a field whose schema has no type is always dropped. Validation
                    // would accept it, and Kubernetes drops it on every read.
                    !(drops_nulls || child.kind.is_empty()) || child.nullable || !value.is_null()
                });
            }
            _ => {}
        }
    }

    /// Returns the bytes that identify an item of a set or map list.
    pub(super) fn identity(&self, item: &Value) -> Vec<u8> {
        let mut out = Vec::new();
        match &self.list_type {
            ListType::Map(keys) => {
                for key in keys {
                    write_canonical_json(&item[key], &mut out);
                    out.push(b',');
                }
            }
            _ => write_canonical_json(item, &mut out),
        }
        out
    }

    /// Visits each child of a value that has a schema, with its counterpart in the old value.
    ///
    /// Only the items of a map list have counterparts: Kubernetes does not correlate the items of
    /// other lists.
    pub(super) fn each_child(
        &self,
        value: &Value,
        old: Option<&Value>,
        at: &LazyPath<'_>,
        visit: &mut Visit<'_>,
    ) {
        match (value, &self.element) {
            (Value::Object(map), _) => {
                for (name, value) in map {
                    let (child, at) = match (self.properties.get(name), &self.element) {
                        (Some(property), _) => (property, LazyPath::Field(at, name)),
                        (None, Some(element)) => (
                            &**element,
                            LazyPath::Key(at, &name[..name.floor_char_boundary(KEY_BYTES_MAX)]),
                        ),
                        (None, None) => continue,
                    };
                    visit(child, value, old.and_then(|old| old.get(name)), &at);
                }
            }
            (Value::Array(list), Some(element)) => {
                let old = old
                    .and_then(Value::as_array)
                    .filter(|_| matches!(self.list_type, ListType::Map(_)));
                // Pair each old item with at most one new item. Otherwise every duplicate of its
                // key would process it again.
                let mut unpaired: BTreeMap<Vec<u8>, Vec<&Value>> = BTreeMap::new();
                for item in old.into_iter().flatten().rev() {
                    unpaired.entry(self.identity(item)).or_default().push(item);
                }
                for (index, item) in list.iter().enumerate() {
                    let old = old.and_then(|_| unpaired.get_mut(&self.identity(item))?.pop());
                    visit(element, item, old, &LazyPath::Index(at, index));
                }
            }
            _ => {}
        }
    }
}

/// A visitor that receives a schema, a value, the old value and their path.
pub(super) type Visit<'a> = dyn FnMut(&Node, &Value, Option<&Value>, &LazyPath<'_>) + 'a;

/// The path of a value, as a linked list on the stack. It is only formatted when there is an error.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LazyPath<'a> {
    Root,
    Field(&'a LazyPath<'a>, &'a str),
    Key(&'a LazyPath<'a>, &'a str),
    Index(&'a LazyPath<'a>, usize),
}

impl LazyPath<'_> {
    /// Returns the path below `root`, with map keys in brackets.
    pub(crate) fn below(&self, root: &FieldPath) -> FieldPath {
        match self {
            Self::Root => root.clone(),
            Self::Field(parent, name) => parent.below(root).child(name),
            Self::Key(parent, key) => parent.below(root).key(key),
            Self::Index(parent, index) => parent.below(root).index(*index),
        }
    }

    pub(crate) fn path(&self) -> FieldPath {
        self.below(&FieldPath::default())
    }

    /// Formats the path as OpenAPI validation does: map keys follow a dot, and the root is empty.
    pub(super) fn dotted(&self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Field(Self::Root, name) | Self::Key(Self::Root, name) => (*name).to_owned(),
            Self::Field(parent, name) | Self::Key(parent, name) => {
                format!("{}.{name}", parent.dotted())
            }
            Self::Index(parent, index) => format!("{}[{index}]", parent.dotted()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_old_item_correlates_with_one_new_item() {
        let node = Node::of(&json!({
            "type": "array", "items": {"type": "object"},
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
        }));
        let old = json!([{"k": "a", "v": 1}, {"k": "a", "v": 2}]);
        let new = json!([{"k": "a"}, {"k": "a"}, {"k": "a"}]);
        let mut found = Vec::new();
        node.each_child(&new, Some(&old), &LazyPath::Root, &mut |_, _, old, _| {
            found.push(old.and_then(|old| old["v"].as_i64()));
        });
        assert_eq!(found, [Some(1), Some(2), None]);
    }
}
