//! The canonical encoding of stored objects: `metadata` first, then every key in byte order, no
//! spaces.
//!
//! The encoding does not depend on `serde_json`'s features. Another crate in the build may enable
//! `preserve_order`, but all members must write the same bytes for the same object.

use std::sync::LazyLock;

use serde_json::{Map, Value};

/// Whether `serde_json` sorts every map, as it does without `preserve_order`.
static MAPS_ARE_SORTED: LazyLock<bool> = LazyLock::new(|| {
    Map::from_iter(["b", "a"].map(|key| (key.to_owned(), Value::Null)))
        .keys()
        .is_sorted()
});

/// Serializes an object as canonical JSON.
pub fn canonical_json(value: &Value) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    write_canonical_json(value, &mut out);
    out
}

/// Appends a value as canonical JSON. `metadata` comes first only in the outermost object.
pub fn write_canonical_json(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Object(map) if map.contains_key("metadata") => {
            write_object(map, Some("metadata"), out);
        }
        other => write_value(other, out),
    }
}

pub(crate) fn write_value(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Object(map) => write_object(map, None, out),
        Value::Array(items) => {
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write_value(item, out);
            }
            out.push(b']');
        }
        Value::String(text) => write_text(text, out),
        scalar => serde_json::to_writer(out, scalar).expect("writing to memory cannot fail"),
    }
}

pub(crate) fn write_text(text: &str, out: &mut Vec<u8>) {
    // Few strings need escaping. The check has no early exit so that the compiler can vectorize it.
    if text.bytes().fold(0, |found, byte| {
        found | u8::from(matches!(byte, ..b' ' | b'"' | b'\\'))
    }) != 0
    {
        return serde_json::to_writer(out, text).expect("writing to memory cannot fail");
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn write_object(map: &Map<String, Value>, first: Option<&str>, out: &mut Vec<u8>) {
    if first.is_none() && (*MAPS_ARE_SORTED || map.keys().is_sorted()) {
        return write_entries(map.iter(), out);
    }
    let mut entries: Vec<(&String, &Value)> = map.iter().collect();
    entries.sort_by_key(|(key, _)| (first != Some(key.as_str()), key.as_str()));
    write_entries(entries.into_iter(), out);
}

fn write_entries<'a>(entries: impl Iterator<Item = (&'a String, &'a Value)>, out: &mut Vec<u8>) {
    out.push(b'{');
    for (index, (key, value)) in entries.enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_text(key, out);
        out.push(b':');
        write_value(value, out);
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metadata_comes_first_and_the_rest_is_sorted() {
        let value = json!({"spec": {"b": 1, "a": [true, null]}, "metadata": {"name": "x"}, "data": {"metadata": 1, "a": "\n"}});
        let text = String::from_utf8(canonical_json(&value)).unwrap();
        assert_eq!(
            text,
            r#"{"metadata":{"name":"x"},"data":{"a":"\n","metadata":1},"spec":{"a":[true,null],"b":1}}"#
        );
    }
}
