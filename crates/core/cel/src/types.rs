//! CEL's types. A type that comes from a schema also carries the size limits that cost estimates
//! need.

use std::fmt;
use std::sync::Arc;

mod schema;
mod table;

pub(crate) use schema::unescape;

/// The type of a variable or an expression. Cloning is cheap because the parts are shared.
///
/// Two types are equal if the type checker cannot tell them apart. Size limits are ignored.
#[derive(Clone, Debug)]
pub struct Type {
    pub(crate) kind: Kind,
    /// The schema's limit on the bytes of a string, or on the entries of a list or map.
    pub(crate) size_max: u64,
    /// The length in bytes of the shortest JSON value of this type.
    json_min: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Kind {
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    Type,
    /// A named type from Kubernetes' libraries.
    Opaque(&'static str),
    List(Arc<ListOf>),
    /// The key and the value.
    Map(Arc<[Type; 2]>),
    Optional(Arc<Type>),
    Object(Arc<Object>),
    /// A type that the checker has yet to infer.
    Parameter(usize),
    /// The type of an expression with a reported error. It is compatible with every type, so that
    /// each error is reported only once.
    Error,
}

#[derive(Debug)]
pub(crate) struct ListOf {
    pub(crate) item: Type,
    /// The fields that identify an item of a `map` list. It is empty for a `set`, and `None` if
    /// order matters.
    pub(crate) keys: Option<Vec<String>>,
}

#[derive(Debug)]
pub(crate) struct Object {
    /// Empty for an object of a structural schema.
    pub(crate) name: Box<str>,
    /// Sorted by JSON name.
    pub(crate) fields: Box<[(Box<str>, Type)]>,
    /// Whether every field exists, with the type `dyn`.
    pub(crate) is_open: bool,
}

impl PartialEq for Type {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind
    }
}

impl PartialEq for ListOf {
    fn eq(&self, other: &Self) -> bool {
        self.item == other.item
    }
}

/// Each node of a schema is a distinct type, even if another node has the same fields.
impl PartialEq for Object {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || (!self.name.is_empty() && self.name == other.name)
    }
}

impl Object {
    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.fields
            .binary_search_by(|(field, _)| (**field).cmp(name))
            .ok()
    }

    pub(crate) fn name(&self) -> &str {
        if self.name.is_empty() {
            "object"
        } else {
            &self.name
        }
    }
}

impl Type {
    /// Any value.
    pub const DYN: Self = Self::new(Kind::Dyn);
    /// `bool`.
    pub const BOOL: Self = Self::new(Kind::Bool);
    /// `int`.
    pub const INT: Self = Self::new(Kind::Int);
    /// `string`.
    pub const STRING: Self = Self::new(Kind::String);
    /// `kubernetes.Quantity`.
    pub const QUANTITY: Self = Self::new(Kind::Opaque(QUANTITY));
    pub(crate) const ERROR: Self = Self::new(Kind::Error);
    /// The type of a value without a schema.
    pub(crate) const UNTYPED: &'static Self = &Self::DYN;

    pub(crate) const fn new(kind: Kind) -> Self {
        Self {
            kind,
            size_max: 0,
            json_min: 2,
        }
    }

    /// `list(self)`.
    #[must_use]
    pub fn list(self) -> Self {
        Self::new(Kind::List(Arc::new(ListOf {
            item: self,
            keys: None,
        })))
    }

    /// `map(key, value)`.
    pub fn map(key: Self, value: Self) -> Self {
        Self::new(Kind::Map(Arc::new([key, value])))
    }

    /// `optional_type(self)`, the type of `oldSelf` under `optionalOldSelf`.
    #[must_use]
    pub fn optional(self) -> Self {
        Self::new(Kind::Optional(Arc::new(self)))
    }

    /// Creates an object type from fields with their JSON names.
    pub fn object(name: &str, mut fields: Vec<(&str, Self)>) -> Self {
        fields.sort_by_key(|(name, _)| *name);
        let fields = fields
            .into_iter()
            .map(|(name, of)| (name.into(), of))
            .collect();
        Self::new(Kind::Object(Arc::new(Object {
            name: name.into(),
            fields,
            is_open: false,
        })))
    }

    /// The type of an object's property, by its name in JSON.
    pub fn property(&self, name: &str) -> Option<&Self> {
        let Kind::Object(object) = &self.kind else {
            return None;
        };
        Some(&object.fields[object.position(name)?].1)
    }

    /// The type of a list's items or of a map's values.
    pub fn element(&self) -> Option<&Self> {
        match &self.kind {
            Kind::List(list) => Some(&list.item),
            Kind::Map(pair) => Some(&pair[1]),
            _ => None,
        }
    }

    /// Whether the type is exactly `bool`.
    pub fn is_bool(&self) -> bool {
        matches!(self.kind, Kind::Bool)
    }

    /// Whether the type is exactly `string`.
    pub fn is_string(&self) -> bool {
        matches!(self.kind, Kind::String)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.kind, Kind::String | Kind::Bytes)
    }

    /// The type's arguments, such as `K` and `V` in `map(K, V)`.
    pub(crate) fn arguments(&self) -> &[Self] {
        match &self.kind {
            Kind::List(list) => std::slice::from_ref(&list.item),
            Kind::Map(pair) => &pair[..],
            Kind::Optional(inner) => std::slice::from_ref(inner),
            _ => &[],
        }
    }

    /// This type with each of its arguments replaced.
    pub(crate) fn with_arguments(&self, replace: &mut dyn FnMut(&Self) -> Self) -> Self {
        match &self.kind {
            Kind::List(list) => replace(&list.item).list(),
            Kind::Map(pair) => Self::map(replace(&pair[0]), replace(&pair[1])),
            Kind::Optional(inner) => replace(inner).optional(),
            _ => self.clone(),
        }
    }

    /// The name in the checker's messages, which differs from `Display` for three types.
    pub(crate) fn short_name(&self) -> String {
        let name = self.to_string().replace("null_type", "null");
        name.replace(DURATION, "duration")
            .replace(TIMESTAMP, "timestamp")
    }
}

pub(crate) const DURATION: &str = "google.protobuf.Duration";
pub(crate) const TIMESTAMP: &str = "google.protobuf.Timestamp";
pub(crate) const URL: &str = "kubernetes.URL";
pub(crate) const QUANTITY: &str = "kubernetes.Quantity";
pub(crate) const SEMVER: &str = "kubernetes.Semver";
pub(crate) const FORMAT: &str = "kubernetes.NamedFormat";
pub(crate) const IP: &str = "net.IP";
pub(crate) const CIDR: &str = "net.CIDR";
pub(crate) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
pub(crate) const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
pub(crate) const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
pub(crate) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
pub(crate) const DECISION: &str = "kubernetes.authorization.Decision";
pub(crate) const OPAQUE: [&str; 11] = [
    URL,
    QUANTITY,
    SEMVER,
    FORMAT,
    IP,
    CIDR,
    AUTHORIZER,
    PATH_CHECK,
    GROUP_CHECK,
    RESOURCE_CHECK,
    DECISION,
];

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.kind {
            Kind::Dyn | Kind::Parameter(_) => "dyn",
            Kind::Null => "null_type",
            Kind::Bool => "bool",
            Kind::Int => "int",
            Kind::Uint => "uint",
            Kind::Double => "double",
            Kind::String => "string",
            Kind::Bytes => "bytes",
            Kind::Duration => DURATION,
            Kind::Timestamp => TIMESTAMP,
            Kind::Type => "type",
            Kind::Opaque(name) => name,
            Kind::Object(object) => object.name(),
            Kind::Error => "!error!",
            Kind::List(list) => return write!(f, "list({})", list.item),
            Kind::Map(pair) => return write!(f, "map({}, {})", pair[0], pair[1]),
            Kind::Optional(inner) => return write!(f, "optional_type({inner})"),
        })
    }
}
