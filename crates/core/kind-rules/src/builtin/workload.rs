//! Checks shared by all kinds with a selector and long-running pods. The error messages name the
//! kind.

use coracle_api::json::{entries, set, text};
use coracle_api::{LabelSelector, Metadata};
use serde_json::Value;

use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::{self, LABEL_SELECTOR, is_empty_selector};
use crate::validation::pod_spec::check_template;

/// Checks `spec.selector`, which may not be empty. Returns whether it is well formed.
pub(super) fn check_selector(
    spec: &Value,
    kind: &str,
    path: &FieldPath,
    causes: &mut Causes,
) -> bool {
    let selector = &spec["selector"];
    let at = path.child("selector");
    let before = causes.len();
    label::check_selector(selector, &at, causes);
    let is_well_formed = causes.len() == before;
    if !selector.is_null() && is_empty_selector(selector) {
        causes.invalid(
            &at,
            shown(LABEL_SELECTOR, selector),
            format!("empty selector is invalid for {kind}"),
        );
    }
    is_well_formed
}

/// Checks that the selector matches the template's labels. An absent selector matches nothing.
pub(super) fn check_selects(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let template = &spec["template"];
    if LabelSelector::of_workload(&spec["selector"])
        .is_ok_and(|parsed| !parsed.matches(&Metadata::of(template).labels))
    {
        let detail = "`selector` does not match template `labels`";
        causes.invalid(
            &path.child("template.metadata.labels"),
            template["metadata"]["labels"].clone(),
            detail,
        );
    }
}

/// Checks the template of long-running pods, which must always restart and have no deadline. `path`
/// is the path of the spec.
pub(super) fn check_long_running(
    template: &Value,
    kind: &str,
    path: &FieldPath,
    causes: &mut Causes,
) {
    check_template(template, &path.child("template"), causes);
    let pod = &template["spec"];
    let at = path.child("template.spec");
    let policy = text(pod, "restartPolicy");
    if policy != "Always" {
        causes.not_supported(&at.child("restartPolicy"), policy, &["Always"]);
    }
    if !pod["activeDeadlineSeconds"].is_null() {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        causes.forbidden(&at.child("activeDeadlineSeconds"), &detail);
    }
}

/// Copies the pod template's labels to `object[parent][name]` if that map is empty.
pub(super) fn inherit_labels(object: &mut Value, parent: &str, name: &str) {
    if entries(&object[parent], name).next().is_none() {
        let labels = object["spec"]["template"]["metadata"]["labels"].clone();
        set(&mut object[parent], name, labels);
    }
}
