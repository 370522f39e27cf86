//! The visitor for custom resources: it drops unknown fields and keeps every other value as the
//! client sent it.
//!
//! A value of the wrong type is not a decoding error here, because validation rejects it with 422.
//! Only metadata is decoded with Go's types.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::visit::{Context, Key, Seed};
use crate::schema::Shape;

pub(super) struct Pruned<'c, 's, 'p> {
    pub(super) context: &'c mut Context<'s>,
    pub(super) shape: &'p Shape,
}

impl<'de> DeserializeSeed<'de> for Pruned<'_, '_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.shape {
            // Built-in types inside a custom resource, such as its metadata, are decoded strictly.
            Shape::Object(id) if !id.is_custom() => {
                Seed::new(self.context, self.shape).deserialize(deserializer)
            }
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Pruned<'_, '_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        // Kubernetes decodes integers beyond `int64` as floats.
        Ok(i64::try_from(number).map_or_else(|_| Value::from(number as f64), Value::from))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(super::scalar::float(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let shape = if let Shape::List(item) = self.shape {
            item
        } else {
            &Shape::Any
        };
        let length = self.context.path.len();
        let mut items = Vec::new();
        loop {
            self.context.enter_item(items.len());
            let next = seq.next_element_seed(Pruned {
                context: &mut *self.context,
                shape,
            })?;
            self.context.path.truncate(length);
            match next {
                Some(item) => items.push(item),
                None => return Ok(items.into()),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let context = self.context;
        let declared = if let Shape::Object(id) = self.shape {
            Some(context.schema.get(*id))
        } else {
            None
        };
        let length = context.path.len();
        let mut object = Map::new();
        while let Some(Key(key)) = map.next_key::<Key<'de>>()? {
            let shape = match declared.map(|of| of.fields.get(&key).or(of.additional.as_deref())) {
                None => &Shape::Any,
                Some(Some(field)) => &field.shape,
                Some(None) => {
                    context.report("unknown", &key);
                    map.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            if object.contains_key(&*key) {
                context.report("duplicate", &key);
            }
            context.enter(&key);
            let value = map.next_value_seed(Pruned {
                context: &mut *context,
                shape,
            })?;
            context.path.truncate(length);
            object.insert(key.into_owned(), value);
        }
        Ok(object.into())
    }
}
