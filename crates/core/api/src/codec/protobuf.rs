//! Decodes Kubernetes' protobuf encoding. No encoder is needed, because typed clients that send
//! protobuf also accept JSON responses.
//!
//! A body consists of the four bytes `k8s\0` and a `runtime.Unknown`, which holds the kind and the
//! object's message. The schema table maps each field number to a JSON name, and the field's shape
//! determines its wire format. Embedded Go structs are nested in protobuf but inlined in JSON.
//! Quantities, times and `IntOrString` are small messages.
//!
//! No input causes a panic. The result goes through [`decode_value`], so a body means the same in
//! both encodings.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use serde_json::{Map, Number, Value};

use crate::codec::decode::{DecodeError, Strictness, TypeMeta, decode_value};
use crate::schema::{ProtoMember, Schema, Shape, TypeId};

#[cfg(test)]
mod tests;
mod wire;

use wire::{Payload, Reader};

/// The first bytes of every protobuf body.
pub const PREFIX: [u8; 4] = *b"k8s\0";

/// The maximum nesting depth of messages. Built-in types nest fewer than 20 levels deep, but the
/// JSON schemas in CRDs are recursive.
const DEPTH_MAX: u32 = 64;

/// An error from decoding a protobuf body. The messages match those of Kubernetes' decoder where it
/// has an equivalent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtobufError {
    /// The body does not start with [`PREFIX`].
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    NoPrefix,
    /// A message ends in the middle of a field.
    #[error("unexpected EOF")]
    UnexpectedEnd,
    /// A varint is longer than ten bytes.
    #[error("proto: integer overflow")]
    Overflow,
    /// A field number is zero or too large.
    #[error("proto: illegal tag {0}")]
    IllegalTag(u64),
    /// A wire type that does not exist or is not used.
    #[error("proto: illegal wireType {0}")]
    IllegalWireType(u8),
    /// A field's wire type does not match its declared type.
    #[error("proto: wrong wireType = {found} for field {field}")]
    WrongWireType {
        /// The wire type.
        found: u8,
        /// The JSON name of the field.
        field: String,
    },
    /// A string is not valid UTF-8.
    #[error("proto: field {field} contains invalid UTF-8")]
    Utf8 {
        /// The JSON name of the field.
        field: String,
    },
    /// The embedded JSON is invalid.
    #[error("proto: field {field} contains invalid JSON")]
    Json {
        /// The JSON name of the field.
        field: String,
    },
    /// The raw object is compressed or has another media type.
    #[error("unsupported content encoding or type {0:?}")]
    Content(String),
    /// Messages are nested too deeply.
    #[error("proto: messages nest more than {DEPTH_MAX} deep")]
    TooDeep,
    /// The values do not fit the type.
    #[error(transparent)]
    Value(#[from] DecodeError),
}

/// The outer layer of a body, which holds the object's kind and its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// `apiVersion` and `kind`.
    pub type_meta: TypeMeta,
    /// The object's encoded message.
    pub raw: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Parses the envelope of a body without decoding the object.
    pub fn open(body: &'a [u8]) -> Result<Self, ProtobufError> {
        let unknown = body.strip_prefix(&PREFIX).ok_or(ProtobufError::NoPrefix)?;
        let mut envelope = Envelope {
            type_meta: TypeMeta::default(),
            raw: &[],
        };
        let mut reader = Reader::new(unknown);
        while let Some((number, payload)) = reader.next()? {
            match number {
                1 => envelope.type_meta = type_meta(payload.message("typeMeta")?)?,
                2 => envelope.raw = payload.bytes("raw")?,
                // These fields are `contentEncoding` and `contentType`.
                3 | 4 => {
                    let text = payload.text("contentType")?;
                    if !text.is_empty() && text != "application/vnd.kubernetes.protobuf" {
                        return Err(ProtobufError::Content(text.to_owned()));
                    }
                }
                _ => {}
            }
        }
        Ok(envelope)
    }

    /// Decodes the object, normalizes it with [`decode_value`] and adds its kind and version.
    pub fn decode(&self, schema: &Schema, id: TypeId) -> Result<Value, ProtobufError> {
        let value = Value::Object(object(schema, id, self.raw, 0)?);
        let mut decoded = decode_value(schema, id, &value, Strictness::Ignore)?.value;
        if let Some(object) = decoded.as_object_mut() {
            for (name, text) in [
                ("apiVersion", &self.type_meta.api_version),
                ("kind", &self.type_meta.kind),
            ] {
                if !text.is_empty() {
                    object.insert(name.to_owned(), Value::String(text.clone()));
                }
            }
        }
        Ok(decoded)
    }
}

fn type_meta(message: &[u8]) -> Result<TypeMeta, ProtobufError> {
    let mut meta = TypeMeta::default();
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        match number {
            1 => payload
                .text("apiVersion")?
                .clone_into(&mut meta.api_version),
            2 => payload.text("kind")?.clone_into(&mut meta.kind),
            _ => {}
        }
    }
    Ok(meta)
}

fn object(
    schema: &Schema,
    id: TypeId,
    message: &[u8],
    depth: u32,
) -> Result<Map<String, Value>, ProtobufError> {
    let mut object = Map::new();
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        match schema.proto_member(id, number) {
            Some(ProtoMember::Field(name)) => {
                field(schema, id, name, &payload, &mut object, depth)?;
            }
            Some(ProtoMember::Nested(members)) => {
                nested(schema, id, members, &payload, &mut object, depth)?;
            }
            Some(ProtoMember::Embedded(inner)) => {
                object.extend(self::object(
                    schema,
                    *inner,
                    payload.message("an embedded struct")?,
                    depth,
                )?);
            }
            // Skip unknown fields, which a newer client may send.
            None => {}
        }
    }
    Ok(object)
}

fn nested(
    schema: &Schema,
    id: TypeId,
    members: &BTreeMap<u32, String>,
    payload: &Payload<'_>,
    object: &mut Map<String, Value>,
    depth: u32,
) -> Result<(), ProtobufError> {
    let mut reader = Reader::new(payload.message("an embedded struct")?);
    while let Some((number, payload)) = reader.next()? {
        if let Some(name) = members.get(&number) {
            field(schema, id, name, &payload, object, depth)?;
        }
    }
    Ok(())
}

/// Reads one occurrence of a field: an item of a list, an entry of a map, or the value.
fn field(
    schema: &Schema,
    id: TypeId,
    name: &str,
    payload: &Payload<'_>,
    object: &mut Map<String, Value>,
    depth: u32,
) -> Result<(), ProtobufError> {
    let Some(field) = schema.get(id).fields.get(name) else {
        return Ok(());
    };
    match &field.shape {
        Shape::List(item) => {
            let list = object
                .entry(name)
                .or_insert_with(|| Value::Array(Vec::new()));
            if let Value::Array(items) = list {
                push_items(schema, name, item, payload, items, depth)?;
            }
        }
        Shape::Map(item) => {
            let map = object
                .entry(name)
                .or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(entries) = map {
                let (key, value) = entry(schema, name, item, payload, depth)?;
                entries.insert(key, value);
            }
        }
        shape => {
            object.insert(name.to_owned(), value(schema, name, shape, payload, depth)?);
        }
    }
    Ok(())
}

fn push_items(
    schema: &Schema,
    name: &str,
    item: &Shape,
    payload: &Payload<'_>,
    items: &mut Vec<Value>,
    depth: u32,
) -> Result<(), ProtobufError> {
    // Numbers may be packed, with many values in one field.
    if let (Shape::Integer { .. } | Shape::Boolean, Payload::Bytes(packed)) = (item, payload) {
        let mut reader = Reader::new(packed);
        while !reader.is_empty() {
            let number = Payload::Varint(reader.varint()?);
            items.push(value(schema, name, item, &number, depth)?);
        }
        return Ok(());
    }
    items.push(value(schema, name, item, payload, depth)?);
    Ok(())
}

fn entry(
    schema: &Schema,
    name: &str,
    item: &Shape,
    payload: &Payload<'_>,
    depth: u32,
) -> Result<(String, Value), ProtobufError> {
    let mut key = String::new();
    let mut found = None;
    let mut reader = Reader::new(payload.message(name)?);
    while let Some((number, payload)) = reader.next()? {
        match number {
            1 => payload.text(name)?.clone_into(&mut key),
            2 => found = Some(map_value(schema, name, item, &payload, depth)?),
            _ => {}
        }
    }
    // An omitted value means the zero value, which `decode_value` substitutes for null.
    Ok((key, found.unwrap_or(Value::Null)))
}

/// Reads a map's value. A list value is wrapped in a message (`ExtraValue`).
fn map_value(
    schema: &Schema,
    name: &str,
    item: &Shape,
    payload: &Payload<'_>,
    depth: u32,
) -> Result<Value, ProtobufError> {
    let Shape::List(inner) = item else {
        return value(schema, name, item, payload, depth);
    };
    let mut items = Vec::new();
    let mut reader = Reader::new(payload.message(name)?);
    while let Some((number, payload)) = reader.next()? {
        if number == 1 {
            push_items(schema, name, inner, &payload, &mut items, depth)?;
        }
    }
    Ok(Value::Array(items))
}

fn value(
    schema: &Schema,
    name: &str,
    shape: &Shape,
    payload: &Payload<'_>,
    depth: u32,
) -> Result<Value, ProtobufError> {
    Ok(match shape {
        Shape::String => Value::from(payload.text(name)?),
        Shape::Bytes => Value::String(BASE64_STANDARD.encode(payload.bytes(name)?)),
        // Negative numbers always take 64 bits on the wire. Truncate to 32 bits as Go does.
        Shape::Integer { bits: 32 } => Value::from(payload.varint(name)? as i32),
        Shape::Integer { .. } => Value::from(payload.varint(name)?.cast_signed()),
        Shape::Boolean => Value::Bool(payload.varint(name)? != 0),
        Shape::Number => Number::from_f64(payload.double(name)?).map_or(Value::Null, Value::Number),
        Shape::Quantity => Value::from(quantity(payload.message(name)?)?),
        Shape::IntOrString => int_or_string(payload.message(name)?)?,
        Shape::Time => time(payload.message(name)?, 0)?,
        Shape::MicroTime => time(payload.message(name)?, 6)?,
        Shape::Any => embedded_json(name, payload.message(name)?)?,
        Shape::Object(_) | Shape::ObjectOr(_) if depth >= DEPTH_MAX => {
            return Err(ProtobufError::TooDeep);
        }
        Shape::Object(id) => Value::Object(object(schema, *id, payload.message(name)?, depth + 1)?),
        Shape::ObjectOr(id) => object_or(schema, *id, name, payload.message(name)?, depth)?,
        // No built-in field has a list in a list, a map in a map, or a duration.
        Shape::List(_) | Shape::Map(_) | Shape::Duration => Value::Null,
    })
}

/// Reads one of the `JSONSchemaPropsOr*` unions. `JSONSchemaPropsOrBool` has a boolean (1) and a
/// schema (2). The other two have a schema (1) or a list (2).
fn object_or(
    schema: &Schema,
    id: TypeId,
    name: &str,
    message: &[u8],
    depth: u32,
) -> Result<Value, ProtobufError> {
    let mut found = Value::Null;
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        found = match (number, &payload) {
            (1, Payload::Varint(allows)) => Value::Bool(*allows != 0),
            // Validation rejects a list in place of this schema whatever it contains, so its items
            // need not be decoded.
            (2, _) if !name.starts_with("additional") => Value::Array(Vec::new()),
            (1 | 2, _) => Value::Object(object(schema, id, payload.message(name)?, depth + 1)?),
            _ => continue,
        };
    }
    Ok(found)
}

fn quantity(message: &[u8]) -> Result<String, ProtobufError> {
    let mut text = "0";
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        if number == 1 {
            text = payload.text("quantity")?;
        }
    }
    // An empty string is the zero quantity.
    Ok(if text.is_empty() {
        "0".to_owned()
    } else {
        text.to_owned()
    })
}

fn int_or_string(message: &[u8]) -> Result<Value, ProtobufError> {
    let mut is_text = false;
    let mut number = 0;
    let mut text = "";
    let mut reader = Reader::new(message);
    while let Some((field, payload)) = reader.next()? {
        match field {
            1 => is_text = payload.varint("type")? == 1,
            2 => number = payload.varint("intVal")? as i32,
            3 => text = payload.text("strVal")?,
            _ => {}
        }
    }
    Ok(if is_text {
        Value::from(text)
    } else {
        Value::from(number)
    })
}

/// Reads a time and formats it with `digits` fractional digits. An empty message is null.
fn time(message: &[u8], digits: usize) -> Result<Value, ProtobufError> {
    if message.is_empty() {
        return Ok(Value::Null);
    }
    let mut seconds = 0_i64;
    let mut nanos = 0_i64;
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        match number {
            1 => seconds = payload.varint("seconds")?.cast_signed(),
            2 => nanos = i64::from(payload.varint("nanos")? as i32),
            _ => {}
        }
    }
    // A `Timestamp` only spans the years 1678 to 2262, but clients send the years 1 and 9999.
    let since =
        SignedDuration::from_secs(seconds).saturating_add(SignedDuration::from_nanos(nanos));
    let time = DateTime::from(date(1970, 1, 1)).saturating_add(since);
    Ok(Value::String(format!("{time:.digits$}Z")))
}

/// Reads a `RawExtension` or `FieldsV1`, both of which wrap JSON bytes in a message.
fn embedded_json(name: &str, message: &[u8]) -> Result<Value, ProtobufError> {
    let mut raw: &[u8] = &[];
    let mut reader = Reader::new(message);
    while let Some((number, payload)) = reader.next()? {
        if number == 1 {
            raw = payload.bytes(name)?;
        }
    }
    if raw.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(raw).map_err(|_| ProtobufError::Json {
        field: name.to_owned(),
    })
}
