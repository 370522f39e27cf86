//! Annotations under `coracle.dev/` that nothing will read.
//!
//! Some annotations restrict a pod, so a typo or a wrong place must not go unnoticed. An unknown
//! name is refused. A known one in the wrong place gets a warning, because tools such as Kustomize
//! put an annotation on an object and on its templates alike.

use coracle_api::Cause;
use coracle_api::annotations::known::{self, POD, Unknown};
use coracle_api::cluster::migration;
use coracle_api::json::{entries, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};

/// Returns the errors for the unknown annotations that a write adds. An earlier version may have
/// stored others, which must not keep the object from being updated or deleted.
pub fn check_names(object: &Value, old: Option<&Value>) -> Vec<Cause> {
    let unknown = known::unknown_in(object);
    let stored = match old {
        Some(old) if !unknown.is_empty() => known::unknown_in(old),
        _ => Vec::new(),
    };
    let mut causes = Causes::new();
    for annotation in unknown.iter().filter(|it| !stored.contains(it)) {
        causes.forbidden(&path_of(annotation), &why_unknown(&annotation.name));
    }
    causes.into_vec()
}

fn path_of(annotation: &Unknown) -> FieldPath {
    let steps = annotation.place.split('/').skip(1);
    let place = steps.fold(FieldPath::default(), |path, step| match step.parse() {
        Ok(index) => path.index(index),
        Err(_) => path.child(step),
    });
    place.key(&annotation.name)
}

fn why_unknown(name: &str) -> String {
    if let Some(current) = migration::current_name(name) {
        return format!("Coracle knows no such annotation; it was renamed to {current}");
    }
    let nearest = known::settings()
        .map(|(setting, _)| setting)
        .min_by_key(|setting| strsim::levenshtein(name, setting));
    format!(
        "Coracle knows no such annotation; the nearest is {}",
        nearest.unwrap_or_default()
    )
}

/// Returns the warnings for the annotations that a write adds to an object.
pub(crate) fn of_object(object: &Value, old: Option<&Value>) -> Vec<String> {
    let is_new =
        |name: &&str| old.is_none_or(|old| old["metadata"]["annotations"][*name].is_null());
    names(object)
        .filter(is_new)
        .filter_map(|name| warning(name, text(object, "kind"), ""))
        .collect()
}

/// Returns the warnings for a template of this kind at the path `at`, which ends with a dot.
pub(crate) fn of_template(template: &Value, kind: &str, at: &str) -> Vec<String> {
    names(template)
        .filter_map(|name| warning(name, kind, at))
        .collect()
}

fn names(object: &Value) -> impl Iterator<Item = &str> {
    entries(&object["metadata"], "annotations")
        .map(|(name, _)| name.as_str())
        .filter(|name| name.starts_with(known::PREFIX))
}

fn warning(name: &str, kind: &str, at: &str) -> Option<String> {
    let reason = match known::settings().find(|(setting, _)| *setting == name) {
        Some((_, expected)) if expected == kind => return None,
        Some((_, POD)) => "it belongs on a Pod or in a pod template".to_owned(),
        Some((_, expected)) => format!("it belongs in the metadata of the {expected}"),
        // A node still applies a former name until the stored object has been migrated.
        None if known::is_unknown(name) && migration::current_name(name).is_none() => {
            why_unknown(name)
        }
        None => return None,
    };
    Some(format!(
        "{at}metadata.annotations[{name}]: has no effect; {reason}"
    ))
}
