//! Small accessors for objects as JSON values.
//!
//! Go's zero value counts as absent where Kubernetes has no pointer: an empty text, a zero.

use serde_json::{Map, Value};

use crate::Gvk;

/// Up to this many fields, a scan for an equal name beats the ordered search, because most names
/// differ in length.
const SCANNED_FIELDS: usize = 16;

/// The same as `value[field]`, and faster on small objects.
#[inline]
pub fn member<'a>(value: &'a Value, field: &str) -> &'a Value {
    static NULL: Value = Value::Null;
    match value {
        Value::Object(map) if map.len() <= SCANNED_FIELDS => map
            .iter()
            .find(|(name, _)| name.as_str() == field)
            .map_or(&NULL, |(_, found)| found),
        _ => &value[field],
    }
}

/// The text of a field, empty where it is absent.
#[inline]
pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    member(value, field).as_str().unwrap_or_default()
}

/// The items of a list field.
#[inline]
pub fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    list(member(value, field))
}

/// The items of a value that is a list; none for any other value.
#[inline]
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The texts in a list field. It skips items of other types.
pub fn texts<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a str> + Clone + use<'a> {
    items(value, field).iter().filter_map(Value::as_str)
}

/// The same as owned strings.
pub fn strings(value: &Value, field: &str) -> Vec<String> {
    texts(value, field).map(str::to_owned).collect()
}

/// The integer of a field, zero where it is absent.
pub fn number(value: &Value, field: &str) -> i64 {
    member(value, field).as_i64().unwrap_or(0)
}

/// The value at a path of names that dots part, such as `spec.replicas`; null where it is absent.
pub fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(value, member)
}

/// The first item of an object's `status.conditions` that has this type, or null.
pub fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    items(&object["status"], "conditions")
        .iter()
        .find(|one| one["type"] == kind)
        .unwrap_or(&Value::Null)
}

/// The items of a list field, to change them.
pub fn items_mut<'a>(value: &'a mut Value, field: &str) -> &'a mut [Value] {
    value
        .get_mut(field)
        .and_then(Value::as_array_mut)
        .map_or(&mut [], Vec::as_mut_slice)
}

/// The entries of a map field.
#[inline]
pub fn entries<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    member(value, field).as_object().into_iter().flatten()
}

/// An object field, made empty where it is absent or null. A value that is not an object stays
/// unchanged.
pub fn object_mut<'a>(value: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    let slot = value.as_object_mut()?.entry(field).or_insert(Value::Null);
    if slot.is_null() {
        *slot = Value::Object(Map::new());
    }
    Some(slot)
}

/// A field where it is there and not null.
pub fn present_mut<'a>(value: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    value.get_mut(field).filter(|field| !field.is_null())
}

/// Sets a field that is absent or null.
pub fn default(value: &mut Value, field: &str, to: impl Into<Value>) {
    default_if(value, field, to, Value::is_null);
}

/// Sets a field that is absent, null, an empty text or zero.
pub fn default_zero(value: &mut Value, field: &str, to: impl Into<Value>) {
    default_if(value, field, to, |old| {
        old.is_null() || old.as_str() == Some("") || old.as_i64() == Some(0)
    });
}

fn default_if(value: &mut Value, field: &str, to: impl Into<Value>, is_unset: fn(&Value) -> bool) {
    // Most writes have their defaults already, and `entry` would allocate the name for each.
    if let Some(map) = value.as_object_mut()
        && map.get(field).is_none_or(is_unset)
    {
        map.insert(field.to_owned(), to.into());
    }
}

/// Sets a field; null removes it.
pub fn set(value: &mut Value, field: &str, to: impl Into<Value>) {
    if let Some(map) = value.as_object_mut() {
        match to.into() {
            Value::Null => {
                map.remove(field);
            }
            to => {
                map.insert(field.to_owned(), to);
            }
        }
    }
}

/// Appends an item to a list field, which it makes where it is absent.
pub fn push(value: &mut Value, field: &str, item: impl Into<Value>) {
    match value.get_mut(field) {
        Some(Value::Array(list)) => list.push(item.into()),
        _ => set(value, field, vec![item.into()]),
    }
}

/// The same, unless the list has the item.
pub fn include(value: &mut Value, field: &str, item: impl Into<Value>) {
    let item = item.into();
    if !items(value, field).contains(&item) {
        push(value, field, item);
    }
}

/// Restores a field's old value, or its absence.
pub fn restore(value: &mut Value, old: &Value, field: &str) {
    // Comparing is cheaper than copying, and most clients leave such a field alone.
    if old[field].is_null() || value[field] != old[field] {
        set(value, field, old[field].clone());
    }
}

/// Gives a value the `kind` and `apiVersion` of a kind.
pub fn set_kind(gvk: &Gvk, value: &mut Value) {
    if let Some(map) = value.as_object_mut() {
        map.insert("kind".into(), gvk.kind.to_string().into());
        map.insert("apiVersion".into(), gvk.api_version().into());
    }
}
