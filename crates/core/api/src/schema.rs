//! The schema table: the shape of every type, which drives strict decoding, merging, apply,
//! protobuf and OpenAPI.
//!
//! The table of built-in kinds is stored compactly in `schema/builtin.tsv`. The crate's
//! `generate-schema` example generates it from the published API documents. Each CRD has its own
//! table.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use serde_json::Value;

mod custom;
mod field_table;
mod table;
#[cfg(test)]
mod tests;

pub use field_table::FieldTable;
pub use table::full_name;

/// The ID of a type in a [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub u32);

/// The type of a field's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A string.
    String,
    /// A base64-encoded string (`[]byte`).
    Bytes,
    /// An integer of 32 or 64 bits.
    Integer {
        /// The width in bits.
        bits: u8,
    },
    /// Any number.
    Number,
    /// A boolean.
    Boolean,
    /// `resource.Quantity`: a string, or a number that is converted to one.
    Quantity,
    /// `intstr.IntOrString`.
    IntOrString,
    /// `metav1.Time`.
    Time,
    /// `metav1.MicroTime`.
    MicroTime,
    /// `metav1.Duration`, encoded as a string.
    Duration,
    /// An object of a named type.
    Object(TypeId),
    /// An object of a named type, or a boolean or list instead, as in `JSONSchemaPropsOrBool`.
    ObjectOr(TypeId),
    /// A list.
    List(Box<Shape>),
    /// A map with string keys.
    Map(Box<Shape>),
    /// Any JSON value, as in `RawExtension`, `FieldsV1` and `JSON`.
    Any,
}

/// How a list merges under server-side apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// The list is replaced as a whole.
    #[default]
    Atomic,
    /// The list is a set of scalars.
    Set,
    /// The list's items are identified by these keys.
    Map(Vec<String>),
}

/// How a list merges under strategic merge patch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// `merge`: the list merges by key, or as a set if it has no key. Otherwise, it is replaced.
    pub merge: bool,
    /// `retainKeys`: a patch may list the keys to keep, which deletes all others.
    pub retain_keys: bool,
    /// `replace`: an object is replaced as a whole.
    pub replace: bool,
}

/// One field of a type.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The JSON name.
    pub name: String,
    /// The type of the field's value.
    pub shape: Shape,
    /// Whether the published schema marks the field as required.
    pub required: bool,
    /// The schema's default. It is used for list keys in server-side apply, not for defaulting
    /// objects.
    pub default: Option<Value>,
    /// How a list merges under server-side apply.
    pub list_type: ListType,
    /// Whether a map or object is one value under apply.
    pub atomic: bool,
    /// Whether the object merges field by field here, although its type is atomic elsewhere.
    pub granular: bool,
    /// How the field merges under strategic merge patch.
    pub patch_strategy: PatchStrategy,
    /// The key of a list that merges under strategic merge patch.
    pub merge_key: Option<String>,
    /// The allowed values of an enumeration, or empty for other fields.
    pub enumeration: Vec<String>,
    /// The protobuf field number, or zero if there is none.
    pub proto_number: u32,
    /// Whether the Go field is a pointer.
    pub pointer: bool,
    /// Whether the Go field has `omitempty`.
    pub omit_empty: bool,
    /// Whether the Go field has `omitzero`: a zero struct or time is left out rather than written.
    pub omit_zero: bool,
    /// Whether the field belongs to a feature that is off by default. A client may send the field,
    /// but its value is dropped.
    pub off: bool,
}

impl Field {
    /// Creates a plain optional field. It behaves like a Go field with `omitempty`, and is atomic
    /// if it is a list.
    pub fn new(name: &str, shape: Shape) -> Self {
        Self {
            name: name.to_owned(),
            shape,
            required: false,
            default: None,
            list_type: ListType::Atomic,
            atomic: false,
            granular: false,
            patch_strategy: PatchStrategy::default(),
            merge_key: None,
            enumeration: Vec::new(),
            proto_number: 0,
            pointer: false,
            omit_empty: true,
            omit_zero: false,
            off: false,
        }
    }
}

/// A named object type and its fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Type {
    /// The full name, as in `io.k8s.api.core.v1.Pod`.
    pub name: String,
    /// The fields by name.
    pub fields: FieldTable,
    /// Whether server-side apply treats objects of this type as one value wherever they appear.
    pub atomic: bool,
    /// For a custom type, the schema of undeclared fields. If this is `None`, the server prunes
    /// them.
    pub additional: Option<Box<Field>>,
}

impl Type {
    /// The last segment of the full name, which is the name of the Go struct.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or(&self.name)
    }
}

/// The member that a protobuf field number denotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtoMember {
    /// The field of this name.
    Field(String),
    /// An embedded Go struct, which is a nested message in protobuf but inlined in JSON. Maps the
    /// message's field numbers to the names of this type's fields.
    Nested(BTreeMap<u32, String>),
    /// Like `Nested`, for a message that has its own type in the table. All of its fields are also
    /// fields of this type.
    Embedded(TypeId),
}

/// A table of types.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    slots: Vec<Slot>,
    by_name: BTreeMap<String, TypeId>,
    /// For a custom resource, the built-in table and the custom types, whose IDs start at
    /// [`Self::CUSTOM_ROOT`].
    custom: Option<(Arc<Self>, Vec<Type>)>,
}

/// A type and its indexes. Each is built on first use, so startup pays only for the kinds that it
/// writes.
#[derive(Clone, Debug, Default)]
struct Slot {
    /// The type's lines in the built-in table, or empty for a type that was passed in as a value.
    lines: &'static str,
    parsed: OnceLock<Type>,
    written_when_absent: OnceLock<Vec<String>>,
    proto_members: OnceLock<BTreeMap<u32, ProtoMember>>,
}

impl Schema {
    /// Returns the shared table of built-in types.
    pub fn builtin() -> Arc<Self> {
        static BUILTIN: LazyLock<Arc<Schema>> = LazyLock::new(|| {
            Arc::new(table::index(concat!(
                include_str!("schema/builtin.tsv"),
                include_str!("schema/metrics.tsv")
            )))
        });
        BUILTIN.clone()
    }

    /// Creates a table from a list of types.
    pub fn new(types: Vec<Type>) -> Self {
        let by_name = types
            .iter()
            .enumerate()
            .map(|(index, t)| (t.name.clone(), TypeId(index as u32)))
            .collect();
        let slots = types
            .into_iter()
            .map(|t| Slot {
                parsed: t.into(),
                ..Slot::default()
            })
            .collect();
        Self {
            slots,
            by_name,
            custom: None,
        }
    }

    fn slot(&self, id: TypeId) -> &Slot {
        &self.base().slots[id.0 as usize]
    }

    fn base(&self) -> &Self {
        self.custom.as_ref().map_or(self, |(builtin, _)| builtin)
    }

    /// Returns the type with this ID, which must belong to this table.
    pub fn get(&self, id: TypeId) -> &Type {
        match &self.custom {
            Some((_, types)) if id.is_custom() => &types[(id.0 - Self::CUSTOM_ROOT.0) as usize],
            _ => self
                .slot(id)
                .parsed
                .get_or_init(|| table::parse_type(self.slot(id).lines, self)),
        }
    }

    /// Looks up a type's ID by its full name.
    pub fn find(&self, name: &str) -> Option<TypeId> {
        self.base().by_name.get(name).copied()
    }

    /// Every type that has a name.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        (0..self.base().slots.len() as u32).map(|index| (TypeId(index), self.get(TypeId(index))))
    }

    /// The member of a type with this protobuf field number.
    pub fn proto_member(&self, id: TypeId, number: u32) -> Option<&ProtoMember> {
        self.proto_members(id).get(&number)
    }

    /// Every protobuf field number of a type.
    pub fn proto_members(&self, id: TypeId) -> &BTreeMap<u32, ProtoMember> {
        self.slot(id).proto_members.get_or_init(|| {
            let numbered = self
                .get(id)
                .fields
                .values()
                .filter(|field| field.proto_number != 0);
            let fields =
                numbered.map(|field| (field.proto_number, ProtoMember::Field(field.name.clone())));
            fields
                .chain(table::nested(self.slot(id).lines, self))
                .collect()
        })
    }

    /// The fields that Go writes even when nothing was given for them.
    pub(crate) fn written_when_absent(&self, id: TypeId) -> &[String] {
        self.slot(id).written_when_absent.get_or_init(|| {
            self.get(id)
                .fields
                .values()
                .filter(|f| f.written_when_absent())
                .map(|f| f.name.clone())
                .collect()
        })
    }
}

impl Field {
    /// Go's `omitempty` omits nil, zero scalars, and empty lists and maps, but never structs.
    fn written_when_absent(&self) -> bool {
        let is_struct = matches!(
            self.shape,
            Shape::Object(_) | Shape::Time | Shape::MicroTime | Shape::Quantity | Shape::Any
        );
        !self.omit_zero && !self.off && (!self.omit_empty || (!self.pointer && is_struct))
    }
}
