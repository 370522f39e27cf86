//! Validation of a PersistentVolumeClaim's spec, either in a claim or in a claim template.
//!
//! Source of the rules and messages: Kubernetes' `ValidatePersistentVolumeClaimSpec`.

use coracle_api::Quantity;
use coracle_api::json::{entries, items, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};
use super::label::{check_labels, check_selector};
use super::meta::check_annotations;
use super::name::{dns_label, dns_subdomain};
use super::resources::{check_amount, quantity, quantity_text};

const ACCESS_MODES: [&str; 4] = [
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];

/// Checks a claim template. Its metadata may contain only labels and annotations.
pub(crate) fn check_template(template: &Value, path: &FieldPath, causes: &mut Causes) {
    check_template_metadata(template, path, causes);
    check(&template["spec"], &path.child("spec"), causes);
}

/// Checks that the metadata of a template has valid labels and annotations, and nothing else.
pub(crate) fn check_template_metadata(template: &Value, path: &FieldPath, causes: &mut Causes) {
    let at = path.child("metadata");
    check_annotations(
        &template["metadata"]["annotations"],
        &at.child("annotations"),
        causes,
    );
    check_labels(&template["metadata"]["labels"], &at.child("labels"), causes);
    for (field, value) in entries(template, "metadata") {
        if !value.is_null() && !matches!(field.as_str(), "annotations" | "labels") {
            causes.forbidden(&at.child(field), "cannot be set");
        }
    }
}

/// Checks the spec of a claim.
pub(crate) fn check(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let modes = items(spec, "accessModes");
    let at = path.child("accessModes");
    if modes.is_empty() {
        causes.required(&at, "at least 1 access mode is required");
    }
    check_selector(&spec["selector"], &path.child("selector"), causes);
    check_access_modes(&spec["accessModes"], &at, causes);
    check_storage(
        &spec["resources"]["requests"]["storage"],
        &path.child("resources").key("storage"),
        causes,
    );
    for field in ["storageClassName", "volumeAttributesClassName"] {
        causes
            .text(spec, path, field)
            .unless_empty()
            .format(dns_subdomain);
    }
    causes
        .text(spec, path, "volumeMode")
        .one_of(&["Block", "Filesystem"]);
    check_sources(spec, path, causes);
}

/// Checks the access modes of a claim or a volume.
pub(crate) fn check_access_modes(modes: &Value, path: &FieldPath, causes: &mut Causes) {
    let Some(modes) = modes.as_array() else {
        return;
    };
    for mode in modes
        .iter()
        .filter(|mode| !ACCESS_MODES.iter().any(|known| mode == known))
    {
        causes.not_supported(path, mode.clone(), &ACCESS_MODES);
    }
    let is_single = |mode: &&Value| **mode == "ReadWriteOncePod";
    if modes.iter().any(|mode| is_single(&mode))
        && modes
            .iter()
            .any(|mode| !is_single(&mode) && ACCESS_MODES.iter().any(|known| mode == known))
    {
        causes.forbidden(path, "may not use ReadWriteOncePod with other access modes");
    }
}

fn check_storage(storage: &Value, path: &FieldPath, causes: &mut Causes) {
    match quantity(storage) {
        None => causes.required(path, ""),
        Some(amount) if amount <= Quantity::default() => {
            causes.invalid(path, quantity_text(storage), "must be greater than zero");
        }
        Some(_) => check_amount("storage", storage, path, causes),
    }
}

fn check_sources(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    for field in ["dataSource", "dataSourceRef"] {
        let source = &spec[field];
        let path = path.child(field);
        if source.is_null() {
            continue;
        }
        causes.text(source, &path, "name").required();
        causes.text(source, &path, "kind").required();
        let group = text(source, "apiGroup");
        let kind = text(source, "kind");
        if group.is_empty() && kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            causes.invalid(&path, kind, detail);
        }
        causes
            .text(source, &path, "apiGroup")
            .unless_empty()
            .format(dns_subdomain);
        causes
            .text(source, &path, "namespace")
            .unless_empty()
            .format(dns_label);
    }
    let old = &spec["dataSource"];
    let new = &spec["dataSourceRef"];
    if old.is_null() || new.is_null() {
        return;
    }
    let at = path.child("dataSource").to_string();
    if !text(new, "namespace").is_empty() {
        causes.invalid(
            path,
            at,
            "may not be specified when dataSourceRef.namespace is specified",
        );
    } else if ["apiGroup", "kind", "name"]
        .iter()
        .any(|field| old[*field] != new[*field])
    {
        causes.invalid(path, at, "must match dataSourceRef");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::texts;

    fn errors(spec: &Value) -> Vec<String> {
        let mut causes = Causes::new();
        check(spec, &FieldPath::new("spec"), &mut causes);
        texts(causes.into_vec())
    }

    #[test]
    fn a_claim_requires_a_storage_request_and_access_modes() {
        assert_eq!(
            errors(&json!({})),
            [
                "spec.accessModes: Required value: at least 1 access mode is required",
                "spec.resources[storage]: Required value",
            ]
        );
        let spec = json!({"accessModes": ["ReadWriteOncePod", "ReadWriteOnce", "x"], "volumeMode": "Disk",
            "resources": {"requests": {"storage": "0"}}, "dataSource": {"kind": "Pod", "name": "a"}});
        assert_eq!(
            errors(&spec),
            [
                "spec.accessModes: Unsupported value: \"x\": supported values: \"ReadOnlyMany\", \"ReadWriteMany\", \
                 \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
                "spec.volumeMode: Unsupported value: \"Disk\": supported values: \"Block\", \"Filesystem\"",
                "spec.dataSource: Invalid value: \"Pod\": must be 'PersistentVolumeClaim' when referencing the default \
                 apiGroup",
            ]
        );
    }
}
