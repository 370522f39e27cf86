//! Runtime values. A value owns nothing: it borrows from the input JSON, the program or the arena.

use std::cmp::Ordering;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use jiff::civil::DateTime;
use serde_json::Value;

use crate::compare::order_of_keys;
use crate::library::authorizer::Stage;
use crate::library::url::Url;
use crate::library::{convert, time};
use crate::meter::{BYTES_PER_STEP, Fault, Meter, Outcome, fault};
use crate::types::{self, Kind, unescape};
use crate::{Check, Pattern, Type};

/// The maximum depth to which functions follow nested values. Stored objects are never this deep.
const DEPTH_MAX: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Str(&'a str),
    Bytes(&'a [u8]),
    /// Nanoseconds.
    Duration(i64),
    /// The time in UTC, and the offset in minutes with which `string()` formats it.
    Timestamp(DateTime, i16),
    Type(&'a str),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<&'a Val<'a>>),
    Pattern(&'a Pattern),
    Quantity(&'a crate::library::quantity::Amount),
    /// The source string of a valid version.
    Semver(&'a str),
    Url(&'a Url<'a>),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    /// A named format.
    Format(&'a str),
    Check(Stage, &'a Check<'a>),
    /// Whether the authorizer allowed the action, and its reason.
    Decision(bool, &'a str),
}

/// A list with the type that its schema gives it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum List<'a> {
    Json(&'a [Value], &'a Type),
    Built(&'a [Val<'a>], &'a Type),
}

/// A map or an object.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Map<'a> {
    Json(&'a serde_json::Map<String, Value>, &'a Type),
    /// Sorted by key.
    Built(&'a [(Val<'a>, Val<'a>)], &'a Type),
}

/// Returns the depth of a value's children, or fails if that exceeds the limit.
pub(crate) fn child_depth(depth: usize) -> Outcome<'static, usize> {
    if depth < DEPTH_MAX {
        Ok(depth + 1)
    } else {
        Err(Fault::Failed("value is nested too deeply"))
    }
}

impl<'a> Val<'a> {
    /// Converts one level of JSON according to its schema.
    pub(crate) fn of_json(m: &Meter<'a>, json: &'a Value, of: &'a Type) -> Outcome<'a> {
        Ok(match (json, &of.kind) {
            (Value::Null, _) => Self::Null,
            (Value::String(text), Kind::String | Kind::Dyn) => Self::Str(text),
            (Value::Object(map), Kind::Object(_) | Kind::Map(_) | Kind::Dyn) => {
                Self::Map(Map::Json(map, of))
            }
            (Value::Array(items), Kind::List(_) | Kind::Dyn) => Self::List(List::Json(items, of)),
            (Value::Bool(value), Kind::Bool | Kind::Dyn) => Self::Bool(*value),
            (Value::Number(number), Kind::Int | Kind::Dyn) if number.is_i64() => {
                Self::Int(number.as_i64().unwrap_or(0))
            }
            (Value::Number(number), Kind::Double | Kind::Dyn) => {
                Self::Double(number.as_f64().unwrap_or(f64::NAN))
            }
            _ => return Self::of_formatted(m, json, of),
        })
    }

    fn of_formatted(m: &Meter<'a>, json: &'a Value, of: &Type) -> Outcome<'a> {
        m.work(json.as_str().map_or(0, str::len) / 4)?;
        match (json, &of.kind) {
            (Value::String(text), Kind::Bytes) => {
                match STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)) {
                    Ok(bytes) => m.alloc_slice(&bytes).map(Self::Bytes),
                    Err(_) => Err(fault!(m, "Invalid byte formatted string {text}")),
                }
            }
            (Value::String(text), Kind::Duration) => time::schema_duration(text)
                .map(Self::Duration)
                .ok_or_else(|| fault!(m, "Invalid duration {text}")),
            (Value::String(text), Kind::Timestamp) => time::schema_timestamp(text)
                .ok_or_else(|| fault!(m, "Invalid date-time formatted string {text}")),
            _ => Err(fault!(
                m,
                "invalid data, expected {of}, got {}",
                Self::of_json(m, json, Type::UNTYPED)?.type_name()
            )),
        }
    }

    pub(crate) fn type_name(self) -> &'a str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Str(_) | Self::Pattern(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => types::DURATION,
            Self::Timestamp(..) => types::TIMESTAMP,
            Self::Type(_) => "type",
            Self::List(_) => "list",
            Self::Map(map) => map.object_name().unwrap_or("map"),
            Self::Optional(_) => "optional_type",
            Self::Quantity(_) => types::QUANTITY,
            Self::Semver(_) => types::SEMVER,
            Self::Url(_) => types::URL,
            Self::Ip(_) => types::IP,
            Self::Cidr(..) => types::CIDR,
            Self::Format(_) => types::FORMAT,
            Self::Check(stage, _) => stage.type_name(),
            Self::Decision(..) => types::DECISION,
        }
    }

    /// The number of code points, bytes or entries, or 1 for a value without a size.
    pub(crate) fn size(self) -> u64 {
        (match self {
            Self::Str(text) => text.chars().count(),
            Self::Pattern(pattern) => pattern.source().chars().count(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            _ => 1,
        }) as u64
    }

    /// The number of steps that it takes to read a scalar once.
    pub(crate) fn steps(self) -> usize {
        match self {
            Self::Str(text) => text.len() / BYTES_PER_STEP,
            Self::Bytes(bytes) => bytes.len() / BYTES_PER_STEP,
            Self::Semver(text) => text.len(),
            Self::Url(url) => url.length,
            _ => 0,
        }
    }

    /// Converts the value to JSON. Inside an `Object` initializer, `path` is the type name that a
    /// nested initializer must have.
    pub(crate) fn to_json(
        self,
        m: &Meter<'a>,
        path: Option<&str>,
        depth: usize,
    ) -> Outcome<'a, Value> {
        /// The size in bytes of the smallest node of a `serde_json::Map`.
        const MAP_BYTES: usize = 640;
        m.reserve(size_of::<Value>() + self.steps() * BYTES_PER_STEP)?;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(value) => value.into(),
            Self::Int(value) => value.into(),
            Self::Uint(value) => value.into(),
            Self::Double(value) if value.is_finite() => value.into(),
            Self::Bytes(bytes) => STANDARD.encode(bytes).into(),
            Self::Optional(Some(value)) => value.to_json(m, path, child_depth(depth)?)?,
            Self::List(list) => {
                let items = list
                    .iter(m)
                    .map(|item| item?.to_json(m, path, child_depth(depth)?));
                Value::Array(items.collect::<Result<_, _>>()?)
            }
            Self::Map(map) => {
                m.reserve(MAP_BYTES)?;
                let name = map.object_name().filter(|name| name.starts_with("Object"));
                if let Some((name, path)) = name.zip(path).filter(|(name, path)| name != path) {
                    let rule = "which matches field name path from root Object type";
                    return Err(fault!(
                        m,
                        "type mismatch: unexpected type name {name:?}, expected {path:?}, {rule}"
                    ));
                }
                let mut object = serde_json::Map::new();
                for (key, value) in map.entries(m)? {
                    let Self::Str(key) = key else {
                        return Err(fault!(
                            m,
                            "map key is of type {}, not string",
                            key.type_name()
                        ));
                    };
                    m.reserve(size_of::<String>() + key.len() + name.map_or(0, str::len))?;
                    let below = name.map(|name| format!("{name}.{key}"));
                    object.insert(
                        key.to_owned(),
                        value.to_json(m, below.as_deref().or(path), child_depth(depth)?)?,
                    );
                }
                Value::Object(object)
            }
            _ => match convert::text(self) {
                Some(text) => text.into(),
                None => {
                    return Err(fault!(
                        m,
                        "type conversion error from '{}' to JSON",
                        self.type_name()
                    ));
                }
            },
        })
    }
}

impl<'a> List<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Json(items, _) => items.len(),
            Self::Built(items, _) => items.len(),
        }
    }

    pub(crate) fn declared(self) -> &'a Type {
        let (Self::Json(_, of) | Self::Built(_, of)) = self;
        of
    }

    /// Returns the item at `index`, which must be less than `len`.
    pub(crate) fn at(self, m: &Meter<'a>, index: usize) -> Outcome<'a> {
        m.work(1)?;
        match self {
            Self::Json(items, of) => {
                Val::of_json(m, &items[index], of.element().unwrap_or(Type::UNTYPED))
            }
            Self::Built(items, _) => Ok(items[index]),
        }
    }

    pub(crate) fn iter(self, m: &Meter<'a>) -> impl DoubleEndedIterator<Item = Outcome<'a>> {
        (0..self.len()).map(move |index| self.at(m, index))
    }
}

impl<'a> Map<'a> {
    /// Builds a map from entries. If two keys are equal, the later entry wins.
    pub(crate) fn build(
        m: &Meter<'a>,
        mut entries: Vec<(Val<'a>, Val<'a>)>,
        of: &'a Type,
    ) -> Outcome<'a, Self> {
        for (key, _) in &entries {
            if !matches!(key, Val::Str(_) | Val::Int(_) | Val::Uint(_) | Val::Bool(_)) {
                return Err(fault!(m, "unsupported key type: {}", key.type_name()));
            }
            m.work((1 + key.steps()) * entries.len().ilog2() as usize)?;
        }
        // The sort is stable and `dedup_by` keeps the first duplicate, so reversing makes the last
        // entry win.
        entries.reverse();
        sort_by_first(&mut entries);
        entries.dedup_by(|a, b| order_of_keys(a.0, b.0) == Ordering::Equal);
        Ok(Self::Built(m.alloc_slice(&entries)?, of))
    }

    pub(crate) fn len(self) -> usize {
        match self {
            Self::Json(map, _) => map.len(),
            Self::Built(entries, _) => entries.len(),
        }
    }

    /// The type name, if the map is the result of an initializer.
    pub(crate) fn object_name(self) -> Option<&'a str> {
        match self {
            Self::Built(
                _,
                Type {
                    kind: Kind::Object(object),
                    ..
                },
            ) => Some(object.name()),
            _ => None,
        }
    }

    /// The value of a field. `hint` is the field's probable position in an object's type.
    pub(crate) fn field(
        self,
        m: &Meter<'a>,
        name: &'a str,
        hint: usize,
    ) -> Outcome<'a, Option<Val<'a>>> {
        let Self::Json(
            map,
            Type {
                kind: Kind::Object(object),
                ..
            },
        ) = self
        else {
            return self.find(m, Val::Str(name));
        };
        let hinted = object
            .fields
            .get(hint)
            .filter(|(field, _)| **field == *name);
        let Some((name, of)) =
            hinted.or_else(|| object.fields.get(object.position(&unescape(name))?))
        else {
            return Ok(None);
        };
        // Kubernetes treats a property that is null as absent.
        map.get(&**name)
            .filter(|value| !value.is_null())
            .map(|value| Val::of_json(m, value, of))
            .transpose()
    }

    pub(crate) fn find(self, m: &Meter<'a>, key: Val<'a>) -> Outcome<'a, Option<Val<'a>>> {
        match (self, key) {
            (
                Self::Json(
                    _,
                    Type {
                        kind: Kind::Object(_),
                        ..
                    },
                ),
                Val::Str(name),
            ) => self.field(m, name, 0),
            (Self::Json(map, of), Val::Str(key)) => map
                .get(key)
                .map(|value| Val::of_json(m, value, of.element().unwrap_or(Type::UNTYPED)))
                .transpose(),
            (Self::Json(..), _) => Ok(None),
            (Self::Built(entries, _), _) => Ok(entries
                .binary_search_by(|entry| order_of_keys(entry.0, key))
                .ok()
                .map(|index| entries[index].1)),
        }
    }

    /// Returns all entries in key order, including unknown fields that the schema preserves.
    pub(crate) fn entries(self, m: &Meter<'a>) -> Outcome<'a, Vec<(Val<'a>, Val<'a>)>> {
        m.work(2 * self.len())?;
        match self {
            Self::Built(entries, _) => Ok(entries.to_vec()),
            Self::Json(map, of) => {
                let mut entries = Vec::with_capacity(map.len());
                for (key, value) in map {
                    let of = of
                        .element()
                        .or_else(|| of.property(key))
                        .unwrap_or(Type::UNTYPED);
                    entries.push((Val::Str(key), Val::of_json(m, value, of)?));
                }
                // Sort explicitly, because an embedding program may enable serde_json's
                // `preserve_order`.
                sort_by_first(&mut entries);
                Ok(entries)
            }
        }
    }
}

/// Sorts pairs stably by their first value.
pub(crate) fn sort_by_first(pairs: &mut [(Val<'_>, Val<'_>)]) {
    pairs.sort_by(|a, b| order_of_keys(a.0, b.0));
}
