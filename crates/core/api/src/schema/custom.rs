//! Builds the schema table of a custom resource from its structural OpenAPI schema.
//!
//! The table says which fields exist and how they merge. The API server checks the values against
//! the OpenAPI schema itself.

use serde_json::Value;

use super::{Field, ListType, Schema, Shape, Type, TypeId};

impl Schema {
    /// The root type of a custom object. This ID and all higher ones are custom.
    pub const CUSTOM_ROOT: TypeId = TypeId(1 << 24);

    /// Creates a table with the built-in types and those of one `openAPIV3Schema`, whose IDs start
    /// at [`Self::CUSTOM_ROOT`].
    pub fn of_custom(root: &Value) -> Self {
        let builtin = Self::builtin();
        let metadata = builtin
            .find("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
            .map_or(Shape::Any, Shape::Object);
        let mut builder = Builder {
            types: Vec::new(),
            metadata,
        };
        builder.object(
            root,
            root["x-kubernetes-preserve-unknown-fields"] == true,
            true,
        );
        // Managers own parts of the metadata, so the root object is never atomic.
        builder.types[0].atomic = false;
        Self {
            custom: Some((builtin, builder.types)),
            ..Self::default()
        }
    }
}

impl TypeId {
    /// Whether the type comes from a CustomResourceDefinition.
    pub fn is_custom(self) -> bool {
        self >= Schema::CUSTOM_ROOT
    }
}

struct Builder {
    types: Vec<Type>,
    metadata: Shape,
}

impl Builder {
    fn object(&mut self, node: &Value, preserves: bool, is_resource: bool) -> Shape {
        // Reserve the slot before visiting nested objects, so that the root gets the first ID.
        let index = self.types.len();
        self.types.push(Type::default());
        let mut object_type = Type {
            atomic: node["x-kubernetes-map-type"] == "atomic",
            ..Type::default()
        };
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            object_type.fields.insert(self.field(name, property));
        }
        if is_resource {
            let metadata = self.metadata.clone();
            for (name, shape) in [
                ("apiVersion", Shape::String),
                ("kind", Shape::String),
                ("metadata", metadata),
            ] {
                object_type.fields.insert(optional(name, shape));
            }
        }
        object_type.additional = match &node["additionalProperties"] {
            values @ Value::Object(_) => Some(Box::new(self.field("", values))),
            // Keep undeclared fields even if `additionalProperties` is `false`, so that validation
            // can reject them.
            values if preserves || values.is_boolean() => Some(Box::new(optional("", Shape::Any))),
            _ => None,
        };
        self.types[index] = object_type;
        Shape::Object(TypeId(Schema::CUSTOM_ROOT.0 + index as u32))
    }

    fn field(&mut self, name: &str, node: &Value) -> Field {
        let list_type = ListType::of(node);
        // Only the defaults of list keys matter here, and keys are scalars.
        let default = node
            .get("default")
            .filter(|default| !default.is_object() && !default.is_array())
            .cloned();
        Field {
            default,
            list_type,
            ..optional(name, self.shape(node, false))
        }
    }

    /// A list that preserves unknown fields passes this on to its items.
    fn shape(&mut self, node: &Value, preserves: bool) -> Shape {
        let preserves = preserves || node["x-kubernetes-preserve-unknown-fields"] == true;
        match node["type"].as_str().unwrap_or_default() {
            _ if node["x-kubernetes-int-or-string"] == true => Shape::IntOrString,
            "object" => self.object(
                node,
                preserves,
                node["x-kubernetes-embedded-resource"] == true,
            ),
            "array" => Shape::List(Box::new(self.shape(&node["items"], preserves))),
            "string" => Shape::String,
            "integer" => Shape::Integer { bits: 64 },
            "number" => Shape::Number,
            "boolean" => Shape::Boolean,
            _ if node["properties"].is_object() => self.object(node, preserves, false),
            _ => Shape::Any,
        }
    }
}

impl ListType {
    /// The `x-kubernetes-list-type` of an OpenAPI schema, with its keys.
    pub fn of(node: &Value) -> Self {
        match node["x-kubernetes-list-type"].as_str() {
            Some("set") => Self::Set,
            Some("map") => {
                let keys = node["x-kubernetes-list-map-keys"]
                    .as_array()
                    .into_iter()
                    .flatten();
                Self::Map(keys.filter_map(Value::as_str).map(str::to_owned).collect())
            }
            _ => Self::Atomic,
        }
    }
}

/// A custom field has no zero value: like a Go pointer, it is present or absent.
fn optional(name: &str, shape: Shape) -> Field {
    Field {
        pointer: true,
        ..Field::new(name, shape)
    }
}
