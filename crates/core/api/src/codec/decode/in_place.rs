//! Strict decoding of an owned value. Maps and strings are reused in place, and less common shapes
//! fall back to the visitor.

use serde::de::DeserializeSeed as _;
use serde_json::Value;

use super::Strictness;
use super::visit::{Context, ITEMS_MAX, Seed, fill, is_dropped, zero};
use crate::schema::{Schema, Shape, TypeId};

/// Like [`super::decode_value`] with [`Strictness::Strict`], but without copying. If this returns
/// `None`, call that function to get the error.
pub fn decode_owned(schema: &Schema, id: TypeId, mut value: Value) -> Option<Value> {
    let mut context = Context::new(schema, Strictness::Strict);
    decode(&mut context, &Shape::Object(id), &mut value)?;
    context
        .finish(value, Strictness::Strict)
        .ok()
        .map(|decoded| decoded.value)
}

fn decode(context: &mut Context<'_>, shape: &Shape, value: &mut Value) -> Option<()> {
    let schema = context.schema;
    match (shape, value) {
        (Shape::String, Value::String(_)) | (Shape::Boolean, Value::Bool(_)) => Some(()),
        (Shape::Object(id), Value::Object(object)) if !id.is_custom() => {
            let fields = &schema.get(*id).fields;
            // `retain` cannot stop early, so remember a failure and skip the remaining fields.
            let mut valid = true;
            object.retain(|name, child| {
                let field = fields
                    .get(name)
                    .filter(|field| valid && decode(context, &field.shape, child).is_some());
                valid = field.is_some();
                field.is_some_and(|field| !is_dropped(schema, *id, field, child))
            });
            fill(schema, *id, object);
            valid.then_some(())
        }
        (Shape::List(inner), Value::Array(items)) => {
            context.items += items.len();
            if context.items > ITEMS_MAX {
                return None;
            }
            for item in items {
                decode(context, inner, item)?;
                if item.is_null() {
                    *item = zero(schema, inner);
                }
            }
            Some(())
        }
        (_, other) => {
            *other = Seed::new(context, shape).deserialize(&*other).ok()?;
            Some(())
        }
    }
}
