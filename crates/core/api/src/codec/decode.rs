//! Decodes request bodies, given as JSON bytes or as a value, against the schema table in a single
//! pass.
//!
//! The result equals a round trip through a Go server's typed struct. Unknown fields, nulls and the
//! zero values of `omitempty` fields are removed. Non-pointer structs are always present
//! (`resources: {}`), and quantities and times are canonical. Errors and warnings use Kubernetes'
//! wording, because clients and people match on it. Defaulting and validation happen later, in
//! other modules.

use std::borrow::Cow;
use std::fmt;

use serde::Deserializer as _;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use crate::codec::go_json;
use crate::patch::go_kind;
use crate::schema::{Schema, Shape, TypeId};

mod in_place;
mod prune;
mod scalar;
#[cfg(test)]
mod tests;
mod visit;

pub use in_place::decode_owned;
pub use scalar::float;
use visit::{Context, Key, Seed};

/// How to handle unknown and duplicate fields, as set by the `fieldValidation` request parameter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strictness {
    /// Drop such fields silently.
    Ignore,
    /// Drop such fields and return a warning for each.
    #[default]
    Warn,
    /// Unknown and duplicate fields are an error.
    Strict,
}

/// A decoded body.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// The object, with `kind` and `apiVersion` unchanged from the body.
    pub value: Value,
    /// Warnings such as `unknown field "spec.foo"` or `duplicate field "data.a"`, in the order of
    /// the body.
    pub warnings: Vec<String>,
}

/// An error from decoding a body. The messages match those of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// A value has the wrong type, or is not a valid quantity, time or base64 string.
    #[error("{0}")]
    Type(String),
    /// There are unknown or duplicate fields, under [`Strictness::Strict`].
    #[error("strict decoding error: {}", .0.join(", "))]
    Strict(Vec<String>),
}

/// The `apiVersion` and `kind` of a body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TypeMeta {
    /// The API group and version, or empty if the body has none.
    pub api_version: String,
    /// The kind, or empty if the body has none.
    pub kind: String,
}

/// Returns Go's error message if the bytes are not a JSON object.
pub fn json_object_error(bytes: &[u8]) -> Option<String> {
    if let Err(error) = go_json::check(bytes) {
        return Some(error.to_string());
    }
    let found = match serde_json::from_slice::<Value>(bytes) {
        // Go unmarshals `null` into a map without an error.
        Ok(Value::Object(_) | Value::Null) => return None,
        Ok(other) => go_kind(&other),
        Err(error) => return Some(error.to_string()),
    };
    Some(format!(
        "json: cannot unmarshal {found} into Go value of type map[string]interface {{}}"
    ))
}

/// Decodes JSON bytes as an object of a type.
pub fn decode_json(
    schema: &Schema,
    id: TypeId,
    bytes: &[u8],
    strictness: Strictness,
) -> Result<Decoded, DecodeError> {
    let mut context = Context::new(schema, strictness);
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let result = Seed::new(&mut context, &Shape::Object(id))
        .deserialize(&mut deserializer)
        .and_then(|value| deserializer.end().map(|()| value));
    match result {
        Ok(value) => context.finish(value, strictness),
        // Scan the body again only on failure. Go reports a syntax error anywhere in the body in
        // preference to a type error.
        Err(error) => Err(context.fail(&error, go_json::check(bytes))),
    }
}

/// Decodes a value, such as the result of a patch or a YAML document, as an object of a type.
pub fn decode_value(
    schema: &Schema,
    id: TypeId,
    value: &Value,
    strictness: Strictness,
) -> Result<Decoded, DecodeError> {
    let mut context = Context::new(schema, strictness);
    match Seed::new(&mut context, &Shape::Object(id)).deserialize(value) {
        Ok(value) => context.finish(value, strictness),
        Err(error) => Err(context.fail(&error, Ok(()))),
    }
}

/// A field whose value cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidField {
    /// The field's path, such as `spec.containers[0].resources.limits.memory`.
    pub path: String,
    /// The shape that its value must have.
    pub expected: Shape,
}

/// Finds the field for which [`decode_value`] fails. Kubernetes' messages do not name the field if
/// it holds an invalid quantity, time or base64 string.
pub fn find_invalid_field(schema: &Schema, id: TypeId, value: &Value) -> Option<InvalidField> {
    // `Strictness::Ignore` would not track the path.
    let mut context = Context::new(schema, Strictness::Warn);
    Seed::new(&mut context, &Shape::Object(id))
        .deserialize(value)
        .err()?;
    Some(InvalidField {
        path: context.path.trim_start_matches('.').to_owned(),
        expected: context.unmet_shape?,
    })
}

impl TypeMeta {
    /// Reads `apiVersion` and `kind` from a body. The whole body must be valid JSON.
    pub fn of_json(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut failure = None;
        let mut deserializer = serde_json::Deserializer::from_slice(bytes);
        let visitor = TypeMetaVisitor {
            failure: &mut failure,
        };
        let result = deserializer
            .deserialize_any(visitor)
            .and_then(|meta| deserializer.end().map(|()| meta));
        result.map_err(|error| match (go_json::check(bytes), failure) {
            (Err(syntax), _) => DecodeError::Syntax(syntax.to_string()),
            (Ok(()), Some(text)) => DecodeError::Type(text),
            (Ok(()), None) => DecodeError::Syntax(error.to_string()),
        })
    }
}

/// The Go struct into which a server reads `apiVersion` and `kind`, as it appears in errors.
const GO_TYPE_META: &str = r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;

struct TypeMetaVisitor<'f> {
    failure: &'f mut Option<String>,
}

impl TypeMetaVisitor<'_> {
    fn mismatch<T, E: serde::de::Error>(self, found: &str) -> Result<T, E> {
        // serde adds a position to custom errors, so pass Go's exact message out separately.
        *self.failure = Some(format!(
            "json: cannot unmarshal {found} into Go value of type {GO_TYPE_META}"
        ));
        Err(E::custom("not an object"))
    }
}

impl<'de> Visitor<'de> for TypeMetaVisitor<'_> {
    type Value = TypeMeta;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<TypeMeta, E> {
        Ok(TypeMeta::default())
    }

    fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<TypeMeta, E> {
        self.mismatch("bool")
    }

    fn visit_i64<E: serde::de::Error>(self, _: i64) -> Result<TypeMeta, E> {
        self.mismatch("number")
    }

    fn visit_u64<E: serde::de::Error>(self, _: u64) -> Result<TypeMeta, E> {
        self.mismatch("number")
    }

    fn visit_f64<E: serde::de::Error>(self, _: f64) -> Result<TypeMeta, E> {
        self.mismatch("number")
    }

    fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<TypeMeta, E> {
        self.mismatch("string")
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut seq: A) -> Result<TypeMeta, A::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        self.mismatch("array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TypeMeta, A::Error> {
        let mut meta = TypeMeta::default();
        while let Some(Key(key)) = map.next_key::<Key<'de>>()? {
            let target = match &key {
                Cow::Borrowed("kind") => &mut meta.kind,
                Cow::Borrowed("apiVersion") => &mut meta.api_version,
                Cow::Owned(name) if name == "kind" => &mut meta.kind,
                Cow::Owned(name) if name == "apiVersion" => &mut meta.api_version,
                _ => {
                    map.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            match map.next_value::<Value>()? {
                Value::String(text) => *target = text,
                Value::Null => {}
                other => {
                    let found = go_kind(&other);
                    *self.failure = Some(format!(
                        "json: cannot unmarshal {found} into Go struct field .{key} of type string"
                    ));
                    return Err(serde::de::Error::custom("not a string"));
                }
            }
        }
        Ok(meta)
    }
}
