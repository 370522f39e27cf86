//! Small, pure decisions that are made in log order when a transaction is applied. They work on
//! replicated integers and sets, so the store needs no knowledge of kinds.

use std::net::Ipv4Addr;

use coracle_api::{ObjectKey, Quantity};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A named set of integers that owners hold exclusively, such as service addresses, node ports or
/// the pod ranges of nodes. The values are `low..=high`. A pool is created by its first deferred
/// operation. Each operation states the range, and values outside a narrowed range stay allocated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The name, such as `service-addresses`.
    pub name: String,
    pub low: u64,
    /// The highest value, inclusive.
    pub high: u64,
}

/// The value to allocate from a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// Any free value.
    Any,
    /// Exactly this value, or the transaction is rejected. An owner that already holds it keeps it.
    Exactly(u64),
}

/// How a chosen value is written into the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Render {
    /// As a JSON number.
    Number,
    /// As a dotted IPv4 address.
    Ipv4,
    /// As the IPv4 range with this prefix length that starts at the value, such as `10.42.0.0/24`.
    /// The pool then advances in steps of the range's size.
    Ipv4Range(u8),
}

/// An operation that the store executes when it applies a transaction, because its result depends
/// on the log's order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeferredOp {
    /// Requires that an object, usually a Namespace, exists and is not being deleted before the
    /// transaction's own writes.
    NotTerminating(ObjectKey),
    /// Allocates a value from a pool for an owner and writes it into one of the transaction's
    /// objects.
    Allocate {
        pool: Pool,
        /// The value's owner. A `Release` or the deletion of this object frees the value.
        owner: ObjectKey,
        want: Want,
        /// The index of the `Put` in the transaction whose body gets the value.
        write: usize,
        /// JSON pointers (RFC 6901) to the places in the body that get the value. `/-` appends to
        /// an array. Missing parents are created as objects, or as an array for `/-`.
        pointers: Vec<String>,
        render: Render,
        /// An attribute of the object that also gets the rendered value.
        attribute: Option<String>,
    },
    /// Adds amounts to `status.used` of an object that the transaction does not write. If a sum
    /// would exceed `status.hard`, or either figure is missing, the transaction is rejected with
    /// [`crate::Refused::Modified`].
    Charge {
        /// The ResourceQuota to charge.
        key: ObjectKey,
        /// Pairs of a resource name in those two maps and a quantity.
        amounts: Vec<(String, String)>,
    },
    /// Releases a value if the owner holds it.
    Release {
        /// The pool's name.
        pool: String,
        owner: ObjectKey,
        value: u64,
    },
}

impl Render {
    /// The distance between a pool's values. Returns `None` if the prefix length is invalid for
    /// IPv4.
    pub(crate) fn step(self) -> Option<u64> {
        match self {
            Self::Number | Self::Ipv4 => Some(1),
            Self::Ipv4Range(prefix) => Some(1 << 32_u32.checked_sub(prefix.into())?),
        }
    }

    /// Renders a value as JSON. Returns `None` if it must be an IPv4 address but is too large.
    pub(crate) fn value(self, value: u64) -> Option<Value> {
        let address = || u32::try_from(value).ok().map(Ipv4Addr::from);
        match self {
            Self::Number => Some(value.into()),
            Self::Ipv4 => Some(address()?.to_string().into()),
            Self::Ipv4Range(prefix) => Some(format!("{}/{prefix}", address()?).into()),
        }
    }
}

/// Returns the body after a [`DeferredOp::Charge`], or `None` if the amounts do not fit.
pub(crate) fn charged(body: &[u8], amounts: &[(String, String)]) -> Option<Value> {
    let mut object: Value = serde_json::from_slice(body).ok()?;
    let status = object.get_mut("status")?;
    for (name, amount) in amounts {
        let sum = Quantity::of(&status["used"][name])?.plus(amount.parse().ok()?);
        if sum > Quantity::of(&status["hard"][name])? {
            return None;
        }
        status["used"][name] = sum.written_like(&status["hard"][name]).into();
    }
    Some(object)
}

/// Writes a value at a JSON pointer, creating missing parents. Returns `None` if the pointer does
/// not fit the existing structure.
pub(crate) fn write_at(target: &mut Value, pointer: &str, value: Value) -> Option<()> {
    let mut target = target;
    for token in pointer.strip_prefix('/')?.split('/') {
        // RFC 6901 requires this order, so that `~01` becomes `~1` rather than `/`.
        let token = token.replace("~1", "/").replace("~0", "~");
        if target.is_null() {
            *target = if token == "-" {
                Value::Array(Vec::new())
            } else {
                Value::Object(Map::new())
            };
        }
        target = match target {
            Value::Object(map) => map.entry(token).or_insert(Value::Null),
            Value::Array(items) => {
                let index = if token == "-" {
                    items.len()
                } else {
                    token.parse().ok()?
                };
                if index == items.len() {
                    items.push(Value::Null);
                }
                items.get_mut(index)?
            }
            _ => return None,
        };
    }
    *target = value;
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn written(mut target: Value, pointer: &str) -> Option<Value> {
        write_at(&mut target, pointer, json!(7))?;
        Some(target)
    }

    #[test]
    fn a_value_is_written_at_a_pointer_and_missing_parents_are_made() {
        assert_eq!(
            written(json!({"a": {}}), "/a/b/c"),
            Some(json!({"a": {"b": {"c": 7}}}))
        );
        assert_eq!(written(json!({"a": 1}), "/a"), Some(json!({"a": 7})));
        assert_eq!(written(json!({}), "/a~1b~01"), Some(json!({"a/b~1": 7})));
        assert_eq!(
            written(json!({"p": [{"x": 1}]}), "/p/0/n"),
            Some(json!({"p": [{"x": 1, "n": 7}]}))
        );
    }

    #[test]
    fn a_dash_appends_to_an_array() {
        assert_eq!(
            written(json!({"a": [1]}), "/a/-"),
            Some(json!({"a": [1, 7]}))
        );
        assert_eq!(written(json!({}), "/a/-"), Some(json!({"a": [7]})));
    }

    #[test]
    fn an_unresolvable_pointer_is_rejected() {
        for pointer in ["", "a", "/a/b", "/l/5", "/l/x"] {
            assert_eq!(
                written(json!({"a": "text", "l": [1]}), pointer),
                None,
                "{pointer}"
            );
        }
    }

    #[test]
    fn values_are_rendered_in_their_form() {
        let address = u64::from(u32::from(Ipv4Addr::new(10, 42, 3, 0)));
        assert_eq!(Render::Number.value(30_000), Some(json!(30_000)));
        assert_eq!(Render::Ipv4.value(address), Some(json!("10.42.3.0")));
        assert_eq!(
            Render::Ipv4Range(24).value(address),
            Some(json!("10.42.3.0/24"))
        );
        assert_eq!(Render::Ipv4Range(24).step(), Some(256));
        assert_eq!(Render::Ipv4Range(33).step(), None);
        assert_eq!(Render::Ipv4.value(1 << 32), None);
    }
}
