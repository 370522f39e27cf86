//! Typed, read-only accessors over the JSON of built-in kinds: `Pod(&value).spec().node_name()`.
//!
//! An accessor type just borrows a [`Value`], so it copies and decodes nothing, and it works on the
//! result of [`crate::Object::fields`]. Accessors never fail. An absent field, a null and a value
//! of the wrong type all read as they would in Go:
//!
//! | field | accessor returns |
//! | --- | --- |
//! | string, integer, boolean | `""`, 0 or `false` if absent; an `Option` where Go has a pointer |
//! | time, quantity | an `Option` |
//! | object | its accessor type, whose fields are all absent; `present` tells the difference |
//! | list, map | an empty [`List`], [`StringMap`] or [`ResourceList`] |
//! | integer or string, label selector, any other | the JSON |
//!
//! Each accessor is named after its field, in snake case. Affinity accessors omit
//! `DuringSchedulingIgnoredDuringExecution`. `typed/types.txt` lists the types. A test generates
//! `typed/builtin.rs` from the schema table, and fails if that file is outdated.

use std::marker::PhantomData;
use std::time::Duration;

use coracle_base::Timestamp;
use serde_json::Value;

use crate::Quantity;

/// The Rust type of a field's shape in the table.
#[rustfmt::skip]
macro_rules! shape {
    ($a:lifetime, str) => { &$a str };
    ($a:lifetime, int) => { i64 };
    ($a:lifetime, bool) => { bool };
    ($a:lifetime, opt_str) => { Option<&$a str> };
    ($a:lifetime, opt_int) => { Option<i64> };
    ($a:lifetime, opt_bool) => { Option<bool> };
    ($a:lifetime, time) => { Option<Timestamp> };
    ($a:lifetime, quantity) => { Option<Quantity> };
    ($a:lifetime, json) => { &$a Value };
    ($a:lifetime, Taint) => { crate::workload::taint::Taint };
    ($a:lifetime, Toleration) => { crate::workload::taint::Toleration };
    ($a:lifetime, [$item:tt]) => { List<$a, shape!($a, $item)> };
    ($a:lifetime, $name:ident) => { $name<$a> };
}

/// The JSON name of a field. The table only spells it out if it differs from the accessor's name.
#[rustfmt::skip]
macro_rules! json_name {
    ($field:ident) => { stringify!($field) };
    ($field:ident $json:literal) => { $json };
}

macro_rules! accessors {
    ($($name:ident { $($field:ident $($json:literal)?: $shape:tt,)* })*) => {$(
        #[doc = concat!("The accessors of `", stringify!($name), "`.")]
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub struct $name<'a>(pub &'a Value);

        impl<'a> FromJson<'a> for $name<'a> {
            #[inline]
            fn from_json(value: &'a Value) -> Self {
                Self(value)
            }
        }

        impl<'a> $name<'a> {
            /// The object's JSON, or null if it is absent.
            #[inline]
            pub fn json(self) -> &'a Value {
                self.0
            }

            /// Whether the object is present.
            #[inline]
            pub fn exists(self) -> bool {
                self.0.is_object()
            }

            /// Returns `None` if the object is absent.
            #[inline]
            pub fn present(self) -> Option<Self> {
                if self.exists() { Some(self) } else { None }
            }
            $(
                #[doc = concat!("The field `", json_name!($field $($json)?), "`.")]
                #[inline]
                pub fn $field(self) -> shape!('a, $shape) {
                    FromJson::from_json(&self.0[json_name!($field $($json)?)])
                }
            )*
        }
    )*};
}

mod builtin;
mod predicates;
#[cfg(test)]
mod tests;

pub use builtin::*;
pub use predicates::{AnyObject, HostPort, ObjectList, PortProtocol, READY, SERVICE_NAME_LABEL};

/// Converts a field such as `minReadySeconds` to a duration. A negative number counts as zero.
pub fn seconds(number: i64) -> Duration {
    Duration::from_secs(u64::try_from(number).unwrap_or(0))
}

/// A type that an accessor can return. Every implementation accepts any JSON.
pub trait FromJson<'a> {
    /// Reads a field's value, which is null for an absent field.
    fn from_json(value: &'a Value) -> Self;
}

macro_rules! from_json {
    ($($type:ty: $read:expr;)*) => {$(
        impl<'a> FromJson<'a> for $type {
            #[inline]
            fn from_json(value: &'a Value) -> Self {
                $read(value)
            }
        }
    )*};
}

from_json! {
    &'a str: |value| Value::as_str(value).unwrap_or_default();
    i64: |value| Value::as_i64(value).unwrap_or_default();
    bool: |value| Value::as_bool(value).unwrap_or_default();
    Option<&'a str>: Value::as_str;
    Option<i64>: Value::as_i64;
    Option<bool>: Value::as_bool;
    Option<Timestamp>: |value| Timestamp::parse(Value::as_str(value)?).ok();
    Option<Quantity>: Quantity::of;
    &'a Value: std::convert::identity;
    StringMap<'a>: StringMap;
    ResourceList<'a>: ResourceList;
}

/// An iterator over the items of a list field.
#[derive(Clone, Debug)]
pub struct List<'a, T>(std::slice::Iter<'a, Value>, PhantomData<T>);

impl<'a, T> List<'a, T> {
    /// Creates a list over a slice of values.
    pub fn of(items: &'a [Value]) -> Self {
        Self(items.iter(), PhantomData)
    }

    /// The JSON of the remaining items.
    pub fn json(&self) -> &'a [Value] {
        self.0.as_slice()
    }

    /// Whether no item remains.
    pub fn is_empty(&self) -> bool {
        self.json().is_empty()
    }
}

impl<'a, T> FromJson<'a> for List<'a, T> {
    fn from_json(value: &'a Value) -> Self {
        Self::of(value.as_array().map_or(&[], Vec::as_slice))
    }
}

impl<'a, T: FromJson<'a>> Iterator for List<'a, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.0.next().map(T::from_json)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<'a, T: FromJson<'a>> ExactSizeIterator for List<'a, T> {}

macro_rules! maps {
    ($($(#[$about:meta])* $name:ident: $item:ty, $read:path;)*) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub struct $name<'a>(pub &'a Value);

        impl<'a> $name<'a> {
            /// The map's JSON, or null if it is absent.
            pub fn json(self) -> &'a Value {
                self.0
            }

            /// The value of a key.
            pub fn get(self, key: &str) -> Option<$item> {
                $read(&self.0[key])
            }

            /// The entries, in the order of their keys.
            pub fn entries(self) -> impl Iterator<Item = (&'a str, $item)> {
                self.0.as_object().into_iter().flatten().filter_map(|(key, value)| Some((&**key, $read(value)?)))
            }

            /// Whether the map has no entry.
            pub fn is_empty(self) -> bool {
                self.entries().next().is_none()
            }
        }
    )*};
}

maps! {
    /// A map of strings, such as labels and annotations.
    StringMap: &'a str, Value::as_str;
    /// Quantities by the name of their resource. An invalid quantity counts as absent.
    ResourceList: Quantity, Quantity::of;
}
