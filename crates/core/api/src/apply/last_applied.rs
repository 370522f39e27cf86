//! The link between server-side apply and client-side `kubectl apply`: the annotation that holds
//! the last applied configuration.

use coracle_base::OrderBy as _;
use serde_json::{Map, Value};

use super::compare::compare;
use super::field_set::FieldSet;
use super::typed::{Spec, field_set};
use crate::codec::canonical::write_canonical_json;
use crate::schema::Schema;
use crate::well_known::LAST_APPLIED_ANNOTATION;

/// The manager that may take over the fields of earlier client-side applies.
pub(super) const KUBECTL: &str = "kubectl";

/// The limit on the total size of an object's annotations, in bytes.
const ANNOTATIONS_SIZE_MAX: usize = 256 * 1024;

pub(super) fn annotation(object: &Value) -> Option<&str> {
    object
        .get("metadata")?
        .get("annotations")?
        .get(LAST_APPLIED_ANNOTATION)?
        .as_str()
        .filter(|text| !text.is_empty())
}

/// Parses the configuration in the annotation. Returns `None` if it is absent or is not JSON.
pub(super) fn configuration(live: &Value) -> Option<Value> {
    serde_json::from_str(annotation(live)?).ok()
}

/// The fields that are still as client-side apply left them; `kubectl` may take them over without
/// force.
pub(super) fn unchanged_since(
    schema: &Schema,
    spec: Spec<'_>,
    live: &Value,
    api_version: &str,
) -> Option<FieldSet> {
    let last = configuration(live)?;
    // Paths in another version are not comparable with those of this request.
    if last.get("apiVersion").and_then(Value::as_str) != Some(api_version) {
        return None;
    }
    let comparison = compare(schema, spec, Some(&last), live);
    Some(
        field_set(schema, spec, &last)
            .difference(&comparison.changed)
            .difference(&comparison.removed),
    )
}

/// Updates the annotation if the object has it. Drops it if the annotations would become too large.
pub(super) fn refresh(object: &mut Value, config: &Value) {
    if annotation(object).is_none() {
        return;
    }
    let text = render(config);
    let Some(annotations) = object
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    else {
        return;
    };
    annotations.remove(LAST_APPLIED_ANNOTATION);
    if size(annotations) + LAST_APPLIED_ANNOTATION.len() + text.len() <= ANNOTATIONS_SIZE_MAX {
        annotations.insert(LAST_APPLIED_ANNOTATION.to_owned(), Value::String(text));
    }
}

/// Serializes the configuration without the annotation as `kubectl` does, with sorted keys and a
/// trailing newline.
fn render(config: &Value) -> String {
    let mut config = config.clone();
    if let Some(annotations) = config
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    let mut out = b"{".to_vec();
    let mut entries: Vec<(&String, &Value)> = config.as_object().into_iter().flatten().collect();
    entries.order_by_key(|(name, _)| name.as_str());
    for (index, (name, value)) in entries.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_canonical_json(&Value::String(name.clone()), &mut out);
        out.push(b':');
        write_canonical_json(value, &mut out);
    }
    out.extend_from_slice(b"}\n");
    String::from_utf8(out).expect("JSON is UTF-8")
}

fn size(annotations: &Map<String, Value>) -> usize {
    annotations
        .iter()
        .map(|(name, value)| name.len() + value.as_str().map_or(0, str::len))
        .sum()
}
