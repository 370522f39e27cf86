//! Small accessors for objects as JSON values.
//!
//! Where Kubernetes does not use a pointer, Go's zero value (an empty string or 0) counts as
//! absent.

use serde_json::{Map, Value};

use crate::Gvk;

/// Up to this many fields, a linear scan is faster than the ordered search, because most names
/// differ in length.
const SCANNED_FIELDS: usize = 16;

/// Equivalent to `value[field]`, but faster on small objects.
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

/// Returns a string field, or an empty string if it is absent.
#[inline]
pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    member(value, field).as_str().unwrap_or_default()
}

/// The items of a list field.
#[inline]
pub fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    list(member(value, field))
}

/// Returns the items of a list, or an empty slice for any other value.
#[inline]
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Iterates over the strings in a list field, skipping items of other types.
pub fn texts<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a str> + Clone + use<'a> {
    items(value, field).iter().filter_map(Value::as_str)
}

/// Like [`texts`], but collects owned strings.
pub fn strings(value: &Value, field: &str) -> Vec<String> {
    texts(value, field).map(str::to_owned).collect()
}

/// Returns an integer field, or zero if it is absent.
pub fn number(value: &Value, field: &str) -> i64 {
    member(value, field).as_i64().unwrap_or(0)
}

/// Returns the value at a dot-separated path such as `spec.replicas`, or null if it is absent.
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

/// Returns the items of a list field mutably.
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

/// Returns an object field mutably, inserting an empty object if it is absent or null. A value of
/// another type is left unchanged.
pub fn object_mut<'a>(value: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    let slot = value.as_object_mut()?.entry(field).or_insert(Value::Null);
    if slot.is_null() {
        *slot = Value::Object(Map::new());
    }
    Some(slot)
}

/// Returns a field mutably if it is present and not null.
pub fn present_mut<'a>(value: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    value.get_mut(field).filter(|field| !field.is_null())
}

/// Sets a field that is absent or null.
pub fn default(value: &mut Value, field: &str, to: impl Into<Value>) {
    default_if(value, field, to, Value::is_null);
}

/// Sets a field that is absent, null, an empty string or zero.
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

/// Sets a field, or removes it if the new value is null.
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

/// Appends an item to a list field, creating the list if it is absent.
pub fn push(value: &mut Value, field: &str, item: impl Into<Value>) {
    match value.get_mut(field) {
        Some(Value::Array(list)) => list.push(item.into()),
        _ => set(value, field, vec![item.into()]),
    }
}

/// Like [`push`], but does nothing if the list already contains the item.
pub fn include(value: &mut Value, field: &str, item: impl Into<Value>) {
    let item = item.into();
    if !items(value, field).contains(&item) {
        push(value, field, item);
    }
}

/// Restores a field to its old value, or removes it if it was absent.
pub fn restore(value: &mut Value, old: &Value, field: &str) {
    // Comparing is cheaper than copying, and most clients leave such a field alone.
    if old[field].is_null() || value[field] != old[field] {
        set(value, field, old[field].clone());
    }
}

/// Sets the `kind` and `apiVersion` of a value.
pub fn set_kind(gvk: &Gvk, value: &mut Value) {
    if let Some(map) = value.as_object_mut() {
        map.insert("kind".into(), gvk.kind.to_string().into());
        map.insert("apiVersion".into(), gvk.api_version().into());
    }
}
