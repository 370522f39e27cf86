//! Merges an applied configuration into the live value.

use std::collections::BTreeMap;

use coracle_base::Collect as _;
use serde_json::{Map, Value};

use super::path::PathElement;
use super::typed::{ElementError, Parts, Spec};
use crate::schema::Schema;

/// Returns the live value with the configuration merged in. Nulls are left for the decoder, which
/// knows each type's zero value. The decoder omits a null field but keeps a null map entry.
///
/// Objects, maps, sets and keyed lists are merged. For anything else, the configuration wins. Items
/// in the configuration appear in its order, and items that exist only in the live value stay after
/// the item that they followed.
pub(super) fn merge(
    schema: &Schema,
    spec: Spec<'_>,
    live: Option<&Value>,
    config: &Value,
) -> Value {
    if config.is_null() {
        return merge_null(schema, spec, live);
    }
    let parts = spec.parts(schema, config);
    match (parts, config) {
        (Parts::Fields(_) | Parts::Entries(_), Value::Object(config)) => Value::Object(merge_maps(
            schema,
            parts,
            live.and_then(Value::as_object),
            config,
        )),
        (Parts::Members | Parts::Items(..), Value::Array(config)) => {
            let live = live
                .and_then(Value::as_array)
                .map_or(&[][..], Vec::as_slice);
            Value::Array(merge_lists(schema, parts, live, config))
        }
        _ => config.clone(),
    }
}

/// Merges an explicit null. It replaces a leaf or an empty value, but does not change a value with
/// mergeable parts.
fn merge_null(schema: &Schema, spec: Spec<'_>, live: Option<&Value>) -> Value {
    let is_empty = |live: &Value| {
        live.as_object().is_some_and(Map::is_empty) || live.as_array().is_some_and(Vec::is_empty)
    };
    match live {
        Some(live) if !is_empty(live) && !matches!(spec.parts(schema, live), Parts::Leaf) => {
            live.clone()
        }
        _ => Value::Null,
    }
}

fn merge_maps(
    schema: &Schema,
    parts: Parts<'_>,
    live: Option<&Map<String, Value>>,
    config: &Map<String, Value>,
) -> Map<String, Value> {
    let mut out = Map::new();
    for (name, value) in live.into_iter().flatten() {
        if !config.contains_key(name) {
            out.insert(name.clone(), value.clone());
        }
    }
    for (name, value) in config {
        let merged = merge(
            schema,
            parts.child(name).spec,
            live.and_then(|live| live.get(name)),
            value,
        );
        out.insert(name.clone(), merged);
    }
    out
}

fn merge_lists(schema: &Schema, parts: Parts<'_>, live: &[Value], config: &[Value]) -> Vec<Value> {
    let keys = |list: &[Value]| -> Result<Vec<PathElement>, ElementError> {
        list.iter()
            .map(|item| parts.element(schema, item))
            .collect()
    };
    // The configuration has already been checked. If the live items have no usable keys, the
    // configuration replaces the list.
    let (Ok(live_keys), Ok(config_keys)) = (keys(live), keys(config)) else {
        return config.to_vec();
    };
    let given: BTreeMap<&PathElement, &Value> = config_keys.iter().zip(config).collect_map();
    let mut known: BTreeMap<&PathElement, Option<&Value>> = BTreeMap::new();
    for (key, item) in live_keys.iter().zip(live) {
        // A duplicate item keeps none of its live fields.
        known
            .entry(key)
            .and_modify(|old| *old = None)
            .or_insert(Some(item));
    }
    let lay = |key: &PathElement, item: &Value| match parts {
        Parts::Items(_, spec) => merge(schema, spec, known.get(key).copied().flatten(), item),
        _ => item.clone(),
    };
    // Walk both lists at once: `behind` is the live list and `ahead` is the configuration. `shared`
    // yields the keys that occur in both, in the configuration's order.
    let mut out = Vec::with_capacity(live.len().max(config.len()));
    let mut shared = config_keys
        .iter()
        .filter(|key| known.contains_key(key))
        .peekable();
    let mut behind = live_keys.iter().zip(live).peekable();
    let mut ahead = config_keys.iter().zip(config).peekable();
    loop {
        match (behind.peek(), ahead.peek()) {
            (None, None) => return out,
            // An item that exists only in the live list keeps its position.
            (Some((key, item)), next)
                if !given.contains_key(key) && next.is_none_or(|(next, _)| next != key) =>
            {
                out.push((*item).clone());
                behind.next();
            }
            // The live item is not the next shared one, so it has moved. Skip it here, because the
            // configuration places it.
            (Some((key, _)), Some((next, _)))
                if key != next && shared.peek().is_some_and(|other| other != key) =>
            {
                behind.next();
            }
            (Some(_), None) => {
                behind.next();
            }
            (here, Some((key, item))) => {
                // Move on in the live list too if its current item is the one being placed. If no
                // shared item is left, the current one has been placed earlier.
                let done = here.is_some_and(|(here, _)| here == key || shared.peek().is_none());
                out.push(lay(key, item));
                if shared.peek() == Some(key) {
                    shared.next();
                }
                ahead.next();
                if done {
                    behind.next();
                }
            }
        }
    }
}
