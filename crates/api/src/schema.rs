//! The schema table: the shape of every type, which drives strict decoding, merging, apply,
//! protobuf and OpenAPI.
//!
//! The table of the built-in kinds is a compact text in `schema/builtin.tsv`, made by the crate's
//! `generate-schema` example out of the published API documents. A CustomResourceDefinition brings
//! a table of its own.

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

/// A type in a [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub u32);

/// The type of a field's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Text.
    String,
    /// Base64 text (`[]byte`).
    Bytes,
    /// A whole number of 32 or 64 bits.
    Integer {
        /// The width in bits.
        bits: u8,
    },
    /// Any number.
    Number,
    /// True or false.
    Boolean,
    /// `resource.Quantity`: a text, or a number that becomes one.
    Quantity,
    /// `intstr.IntOrString`.
    IntOrString,
    /// `metav1.Time`.
    Time,
    /// `metav1.MicroTime`.
    MicroTime,
    /// `metav1.Duration`: a text.
    Duration,
    /// An object of a named type.
    Object(TypeId),
    /// An object of a named type, or a boolean or a list in its place: `JSONSchemaPropsOrBool` and
    /// the like.
    ObjectOr(TypeId),
    /// A list.
    List(Box<Shape>),
    /// A map from text.
    Map(Box<Shape>),
    /// Anything: RawExtension, FieldsV1, JSON.
    Any,
}

/// How a list merges under server-side apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// As a whole.
    #[default]
    Atomic,
    /// As a set of scalars.
    Set,
    /// By these keys of its items.
    Map(Vec<String>),
}

/// How a list merges under strategic merge patch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// `merge`: a list merges by key (or as a set, when it has none); otherwise it is replaced.
    pub merge: bool,
    /// `retainKeys`.
    pub retain_keys: bool,
    /// `replace`: an object is replaced as a whole.
    pub replace: bool,
}

/// One field of a type.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The JSON name.
    pub name: String,
    /// The type of its value.
    pub shape: Shape,
    /// Whether the published schema says it is required.
    pub required: bool,
    /// The schema's default: for the keys of server-side apply only.
    pub default: Option<Value>,
    /// How it merges under apply, for lists.
    pub list_type: ListType,
    /// Whether a map or object is one value under apply.
    pub atomic: bool,
    /// Whether an object of a type that is one value elsewhere merges field by field here.
    pub granular: bool,
    /// How it merges under strategic merge patch.
    pub patch_strategy: PatchStrategy,
    /// The key of a list that merges under strategic merge patch.
    pub merge_key: Option<String>,
    /// The values of an enumeration; empty for other fields.
    pub enumeration: Vec<String>,
    /// The protobuf field number; zero where it has none.
    pub proto_number: u32,
    /// Whether the Go field is a pointer.
    pub pointer: bool,
    /// Whether the Go field has `omitempty`.
    pub omit_empty: bool,
    /// Whether the Go field has `omitzero`: a zero struct or time is left out rather than written.
    pub omit_zero: bool,
    /// Whether the field belongs to a feature that is off by default: a client may send the field,
    /// and its value is dropped.
    pub off: bool,
}

impl Field {
    /// An optional field of this shape with nothing special about it: as Go has it with
    /// `omitempty`, atomic if it is a list.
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

/// One type.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Type {
    /// The full name, as in `io.k8s.api.core.v1.Pod`.
    pub name: String,
    /// The fields by name.
    pub fields: FieldTable,
    /// Whether objects of it are one value under apply wherever they stand.
    pub atomic: bool,
    /// In a custom type, the form of the fields that it does not name. Without it the server prunes
    /// them.
    pub additional: Option<Box<Field>>,
}

impl Type {
    /// The last part of its name: the Go struct's.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or(&self.name)
    }
}

/// The member that a protobuf field number denotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtoMember {
    /// The field of this name.
    Field(String),
    /// A message that JSON does not nest (an embedded Go struct): its own numbers and the names of
    /// this type's fields.
    Nested(BTreeMap<u32, String>),
    /// The same for a message that is a type of the table: all its fields are also this type's.
    Embedded(TypeId),
}

/// A table of types.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    slots: Vec<Slot>,
    by_name: BTreeMap<String, TypeId>,
    /// In the table of a custom resource: the built-in table, and the types from
    /// [`Self::CUSTOM_ROOT`] on.
    custom: Option<(Arc<Self>, Vec<Type>)>,
}

/// A type and its indexes. Each is built at its first use, so a start pays only for the kinds that
/// it writes.
#[derive(Clone, Debug, Default)]
struct Slot {
    /// The type's lines of the built-in table; empty for a type that was given as a value.
    lines: &'static str,
    parsed: OnceLock<Type>,
    written_when_absent: OnceLock<Vec<String>>,
    proto_members: OnceLock<BTreeMap<u32, ProtoMember>>,
}

impl Schema {
    /// The types of the built-in kinds, read once.
    pub fn builtin() -> Arc<Self> {
        static BUILTIN: LazyLock<Arc<Schema>> = LazyLock::new(|| {
            Arc::new(table::index(concat!(
                include_str!("schema/builtin.tsv"),
                include_str!("schema/metrics.tsv")
            )))
        });
        BUILTIN.clone()
    }

    /// A table of these types.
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

    /// The type of an id, which must be one of this table's.
    pub fn get(&self, id: TypeId) -> &Type {
        match &self.custom {
            Some((_, types)) if id.is_custom() => &types[(id.0 - Self::CUSTOM_ROOT.0) as usize],
            _ => self
                .slot(id)
                .parsed
                .get_or_init(|| table::parse_type(self.slot(id).lines, self)),
        }
    }

    /// The id of a full name.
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
    /// Go's `omitempty` leaves out nil, zero scalars and empty lists and maps, but no structs.
    fn written_when_absent(&self) -> bool {
        let is_struct = matches!(
            self.shape,
            Shape::Object(_) | Shape::Time | Shape::MicroTime | Shape::Quantity | Shape::Any
        );
        !self.omit_zero && !self.off && (!self.omit_empty || (!self.pointer && is_struct))
    }
}
