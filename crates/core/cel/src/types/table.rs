//! Types from the schema table of the built-in kinds, for type-checking policies.

use std::collections::BTreeMap;

use coracle_api::schema::{Schema, Shape, TypeId};

use super::{Kind, Type};

impl Type {
    /// Converts a type from a schema table. It has no size limits, so cost estimates for it are
    /// meaningless.
    pub fn of_table(schema: &Schema, id: TypeId) -> Self {
        of_shape(schema, &Shape::Object(id), &mut BTreeMap::new())
    }
}

fn of_shape(schema: &Schema, shape: &Shape, known: &mut BTreeMap<TypeId, Type>) -> Type {
    match shape {
        Shape::String | Shape::Duration => Type::STRING,
        Shape::Bytes => Type::new(Kind::Bytes),
        Shape::Integer { .. } => Type::INT,
        Shape::Number => Type::new(Kind::Double),
        Shape::Boolean => Type::BOOL,
        Shape::Time | Shape::MicroTime => Type::new(Kind::Timestamp),
        Shape::List(item) => of_shape(schema, item, known).list(),
        Shape::Map(value) => Type::map(Type::STRING, of_shape(schema, value, known)),
        Shape::Object(id) => {
            if !known.contains_key(id) {
                // Insert a placeholder first, so that a recursive type becomes `dyn` at its second
                // level.
                known.insert(*id, Type::DYN);
                let row = schema.get(*id);
                let fields = row
                    .fields
                    .values()
                    .map(|field| (field.name.as_str(), of_shape(schema, &field.shape, known)));
                let object = Type::object(row.short_name(), fields.collect());
                known.insert(*id, object);
            }
            known[id].clone()
        }
        _ => Type::DYN,
    }
}
