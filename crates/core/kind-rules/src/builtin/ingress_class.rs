//! IngressClasses.

use coracle_api::json::text;
use coracle_base::Now;
use serde_json::Value;

use crate::rules::Check::{Code, Format, Immutable, MaxBytes, Required};
use crate::rules::{Cell, Column, Generation, Rules, field};
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_label, dns_subdomain, domain_prefixed_path, path_segment_name};

/// The maximum length of a controller name, in bytes.
const CONTROLLER_MAX: usize = 250;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column(
        "Controller",
        "string",
        "Controller that is responsible for handling this class",
    )
    .showing(Cell::Field("spec.controller")),
    table::column(
        "Parameters",
        "string",
        "A reference to a resource with additional parameters",
    )
    .showing(Cell::Computed(parameters)),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        fields: vec![
            field(
                "spec.controller",
                [
                    Immutable,
                    Required,
                    MaxBytes(CONTROLLER_MAX),
                    Format(domain_prefixed_path),
                ],
            ),
            field("spec.parameters", [Code(check_parameters)]),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::plain()
    }
}

/// Checks a reference to an object by its group, kind and name.
pub(super) fn check_reference(reference: &Value, path: &FieldPath, causes: &mut Causes) {
    causes
        .text(reference, path, "apiGroup")
        .format(dns_subdomain);
    for field in ["kind", "name"] {
        causes
            .text(reference, path, field)
            .required()
            .format(path_segment_name);
    }
}

fn check_parameters(parameters: &Value, path: &FieldPath, causes: &mut Causes) {
    check_reference(parameters, path, causes);
    let namespace = &parameters["namespace"];
    match parameters["scope"].as_str() {
        None | Some("Cluster") if !namespace.is_null() => {
            causes.forbidden(
                &path.child("namespace"),
                "`parameters.scope` is set to 'Cluster'",
            );
        }
        Some("Namespace") if namespace.is_null() => {
            causes.required(
                &path.child("namespace"),
                "`parameters.scope` is set to 'Namespace'",
            );
        }
        Some("Namespace") => causes.text(parameters, path, "namespace").format(dns_label),
        None | Some("Cluster") => {}
        Some(other) => causes.not_supported(&path.child("scope"), other, &["Cluster", "Namespace"]),
    }
}

fn parameters(class: &Value, _now: Now) -> Value {
    let parameters = &class["spec"]["parameters"];
    let group = text(parameters, "apiGroup");
    let kind =
        text(parameters, "kind").to_owned() + if group.is_empty() { "" } else { "." } + group;
    if parameters.is_null() {
        "<none>".into()
    } else {
        format!("{kind}/{}", text(parameters, "name")).into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn the_controller_is_an_immutable_domain_prefixed_path() {
        let class = |controller: &str| json!({"metadata": {"name": "c"}, "spec": {"controller": controller}});
        assert_eq!(
            texts(rules().validate(&class("coracle.dev/ingress"), None, "")),
            [""; 0]
        );
        assert_eq!(
            texts(rules().validate(&class(""), None, "")),
            ["spec.controller: Required value"]
        );
        let wrong = texts(rules().validate(&class("a.b/d"), Some(&class("a.b/c")), ""));
        assert_eq!(
            wrong,
            ["spec.controller: Invalid value: \"a.b/d\": field is immutable"]
        );
        assert_eq!(
            cells(&rules(), &class("a.b/c")),
            json!(["c", "a.b/c", "<none>", "<unknown>"])
        );
    }
}
