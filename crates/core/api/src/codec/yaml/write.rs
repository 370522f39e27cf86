//! Writes YAML that kubectl reads as the same value.

use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::DoubleQuoted;

use super::scalar;

/// Writes a value as one YAML document.
pub fn to_string(value: &Value) -> String {
    // Every JSON value can be represented in YAML, and writing to memory cannot fail.
    serde_saphyr::to_string(&KubectlSafe(value)).expect("a JSON value is written as YAML")
}

struct KubectlSafe<'a>(&'a Value);

impl Serialize for KubectlSafe<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::String(text) if is_misread(text) => DoubleQuoted(text).serialize(serializer),
            Value::Array(items) => serializer.collect_seq(items.iter().map(KubectlSafe)),
            Value::Object(map) => {
                serializer.collect_map(map.iter().map(|(key, value)| (key, KubectlSafe(value))))
            }
            other => other.serialize(serializer),
        }
    }
}

/// Whether kubectl may misread a string as the library would write it. For example, kubectl treats
/// a tab at the start of a block as indentation.
fn is_misread(text: &str) -> bool {
    text.trim_start_matches('\n').starts_with('\t')
        || text.contains(['\u{85}', '\u{2028}', '\u{2029}'])
        || scalar::needs_quotes(text)
}
