//! Follows an object's schema, to tell in which of its lists the order has no meaning.

use std::sync::Arc;

use coracle_api::schema::{ListType, Schema, Shape};
use coracle_api::{Fields, GroupResource, Registry};

/// Lists that the schema declares as maps, although Kubernetes goes through them in order.
const SEQUENCES: [&str; 3] = ["env", "initContainers", "webhooks"];

/// The schema of a resource's stored objects.
pub(super) struct ObjectSchema {
    types: Arc<Schema>,
    root: Shape,
}

impl ObjectSchema {
    pub(super) fn of(registry: &Registry, resource: &GroupResource) -> Self {
        Self::of_custom(registry, resource).unwrap_or_else(|| {
            let known = registry.by_group_resource(resource);
            Self {
                types: Schema::builtin(),
                root: known.map_or(Shape::Any, |known| Shape::Object(known.type_id)),
            }
        })
    }

    fn of_custom(registry: &Registry, resource: &GroupResource) -> Option<Self> {
        let crd = registry.crd(resource)?;
        let stored = crd.versions.iter().position(|version| version.storage)?;
        let fields = crd.object.fields(Fields::Only(&[("spec", Fields::All)]));
        let version = &fields["spec"]["versions"][stored];
        Some(Self {
            types: Arc::new(Schema::of_custom(&version["schema"]["openAPIV3Schema"])),
            root: Shape::Object(Schema::CUSTOM_ROOT),
        })
    }

    pub(super) fn root(&self) -> ValueSchema<'_> {
        ValueSchema {
            types: &self.types,
            shape: &self.root,
            list_type: &ListType::Atomic,
        }
    }
}

/// The schema of a value inside an object.
#[derive(Clone, Copy)]
pub(super) struct ValueSchema<'a> {
    types: &'a Schema,
    shape: &'a Shape,
    /// Only in an atomic list does the order count.
    pub(super) list_type: &'a ListType,
}

impl<'a> ValueSchema<'a> {
    pub(super) fn field(self, name: &str) -> Self {
        let (Shape::Object(id) | Shape::ObjectOr(id)) = self.shape else {
            return self.item();
        };
        let parent = self.types.get(*id);
        match parent.fields.get(name).or(parent.additional.as_deref()) {
            None => self.with_shape(&Shape::Any),
            Some(field) if SEQUENCES.contains(&name) => self.with_shape(&field.shape),
            Some(field) => Self {
                list_type: &field.list_type,
                ..self.with_shape(&field.shape)
            },
        }
    }

    /// The schema of a list's items or of a map's values.
    pub(super) fn item(self) -> Self {
        match self.shape {
            Shape::List(item) | Shape::Map(item) => self.with_shape(item),
            _ => self.with_shape(&Shape::Any),
        }
    }

    fn with_shape(self, shape: &'a Shape) -> Self {
        Self {
            types: self.types,
            shape,
            list_type: &ListType::Atomic,
        }
    }
}
