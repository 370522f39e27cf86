//! ConfigMaps.

use coracle_api::json::entries;
use serde_json::Value;

use crate::rules::{Cell, Column, Rules};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::name::config_key;
use crate::{descriptions, table};

/// The maximum total size of the values in a ConfigMap or Secret, in bytes.
pub(crate) const DATA_MAX: usize = 1 << 20;
/// The error message for a change to an immutable ConfigMap or Secret.
pub(crate) const IMMUTABLE: &str = "field is immutable when `immutable` is set";

#[derive(Debug)]
struct ConfigMapStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Data", "string", descriptions::CONFIG_DATA).showing(Cell::Computed(|map, _| {
        (entries(map, "data").count() + entries(map, "binaryData").count()).into()
    })),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        columns: COLUMNS.to_vec(),
        ..Rules::with(ConfigMapStrategy)
    }
}

impl Strategy for ConfigMapStrategy {
    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        if let Some(old) = old {
            check_immutable(object, old, &["data", "binaryData"], causes);
        }
        let mut size = 0;
        for (key, value) in entries(object, "data") {
            let path = FieldPath::new("data").key(key);
            causes.invalid_each(&path, key.as_str(), config_key(key));
            if object["binaryData"].get(key).is_some() {
                causes.invalid(
                    &path,
                    key.as_str(),
                    "duplicate of key present in binaryData",
                );
            }
            size += value.as_str().map_or(0, str::len);
        }
        for (key, value) in entries(object, "binaryData") {
            causes.invalid_each(
                &FieldPath::new("binaryData").key(key),
                key.as_str(),
                config_key(key),
            );
            size += decoded_len(value);
        }
        if size > DATA_MAX {
            // The total size belongs to no single field. Kubernetes prints such a nameless path as
            // `[]`.
            causes.too_long(&FieldPath::default().key(""), DATA_MAX);
        }
    }
}

/// Rejects changing `fields` or unsetting `immutable` on an immutable object.
pub(crate) fn check_immutable(object: &Value, old: &Value, fields: &[&str], causes: &mut Causes) {
    if old["immutable"] != true {
        return;
    }
    if object["immutable"] != true {
        causes.forbidden(&FieldPath::new("immutable"), IMMUTABLE);
    }
    for field in fields {
        if !same(&object[*field], &old[*field]) {
            causes.forbidden(&FieldPath::new(field), IMMUTABLE);
        }
    }
}

/// Returns the decoded length of a Base64 string without decoding it.
pub(crate) fn decoded_len(value: &Value) -> usize {
    let text = value.as_str().unwrap_or_default();
    text.len() / 4 * 3
        - text
            .bytes()
            .rev()
            .take_while(|b| *b == b'=')
            .count()
            .min(text.len() / 4 * 3)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn keys_and_sizes_are_checked() {
        let object = json!({"data": {"a b": "", "x": ""}, "binaryData": {"x": "eHg="}});
        let wrong = texts(rules().validate(&object, None, ""));
        assert!(
            wrong[0].starts_with(
                "data[a b]: Invalid value: \"a b\": a valid config key must consist of"
            )
        );
        assert_eq!(
            wrong[1],
            "data[x]: Invalid value: \"x\": duplicate of key present in binaryData"
        );
        let large = json!({"data": {"x": "x".repeat(DATA_MAX + 1)}});
        let wrong = texts(rules().validate(&large, None, ""));
        assert_eq!(wrong, ["[]: Too long: may not be more than 1048576 bytes"]);
    }

    #[test]
    fn an_immutable_config_map_cannot_change() {
        let old = json!({"immutable": true, "data": {"a": "1"}});
        let new = json!({"data": {"a": "2"}});
        assert_eq!(
            texts(rules().validate(&new, Some(&old), "")),
            [
                "immutable: Forbidden: field is immutable when `immutable` is set",
                "data: Forbidden: field is immutable when `immutable` is set",
            ]
        );
        assert!(rules().validate(&old, Some(&old), "").is_empty());
    }

    #[test]
    fn the_row_counts_the_keys() {
        let object =
            json!({"metadata": {"name": "c"}, "data": {"a": "1"}, "binaryData": {"b": ""}});
        assert_eq!(cells(&rules(), &object), json!(["c", 2, "<unknown>"]));
    }
}
