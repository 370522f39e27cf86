//! Encodes a value as its differences from another, with a JSON pointer and a value on each line.

use serde_json::Value;

/// The marker for a removed value.
const GONE: &str = "-";

/// Returns the lines that turn `base` into `value`, or a single line with the whole value if that
/// is shorter.
pub(super) fn edits(base: &Value, value: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    collect(base, value, "", &mut lines);
    let whole = value.to_string();
    if length(&lines) < whole.len() {
        lines
    } else {
        vec![whole]
    }
}

/// Returns the length of the lines when written out.
pub(super) fn length(lines: &[String]) -> usize {
    lines.iter().map(|line| line.len() + 1).sum()
}

fn collect(base: &Value, value: &Value, at: &str, lines: &mut Vec<String>) {
    if base == value {
        return;
    }
    let start = lines.len();
    match (base, value) {
        (Value::Object(old), Value::Object(new)) => {
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                lines.push(format!("{at}/{} {GONE}", escaped(key)));
            }
            for (key, value) in new {
                let at = format!("{at}/{}", escaped(key));
                match old.get(key) {
                    Some(old) => collect(old, value, &at, lines),
                    None => lines.push(format!("{at} {value}")),
                }
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            for index in (new.len()..old.len()).rev() {
                lines.push(format!("{at}/{index} {GONE}"));
            }
            for (index, value) in new.iter().enumerate() {
                let at = format!("{at}/{index}");
                match old.get(index) {
                    Some(old) => collect(old, value, &at, lines),
                    None => lines.push(format!("{at} {value}")),
                }
            }
        }
        _ => {}
    }
    let whole = format!("{at} {value}");
    if lines.len() == start || (length(&lines[start..]) > whole.len() && !at.is_empty()) {
        lines.truncate(start);
        lines.push(whole);
    }
}

/// Applies the lines to `base` to reconstruct the value.
pub(super) fn edited<'a>(base: &Value, lines: impl Iterator<Item = &'a str>) -> Value {
    let mut value = base.clone();
    for line in lines {
        if !line.starts_with('/') {
            value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
            continue;
        }
        let (pointer, to) = split(line);
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        let key = key.replace("~2", " ").replace("~1", "/").replace("~0", "~");
        let parent = value
            .pointer_mut(&parent.replace("~2", " "))
            .unwrap_or_else(|| panic!("nothing is at {parent}"));
        let to: Option<Value> = (to != GONE).then(|| serde_json::from_str(to).unwrap());
        match (parent, to) {
            (Value::Object(map), Some(to)) => {
                map.insert(key, to);
            }
            (Value::Object(map), None) => {
                map.remove(&key).unwrap();
            }
            (Value::Array(items), to) => {
                let index: usize = key.parse().unwrap();
                items.truncate(if to.is_none() { index } else { items.len() });
                match to {
                    Some(to) if index == items.len() => items.push(to),
                    Some(to) => items[index] = to,
                    None => {}
                }
            }
            (other, _) => panic!("{other} has no {key}"),
        }
    }
    value
}

fn split(line: &str) -> (&str, &str) {
    line.split_once(' ')
        .unwrap_or_else(|| panic!("no value: {line}"))
}

/// Escapes a key for use in a pointer. Spaces are escaped too, because a space ends the pointer.
fn escaped(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1").replace(' ', "~2")
}
