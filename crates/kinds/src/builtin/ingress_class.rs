//! IngressClasses.

use coracle_api::json::text;
use coracle_base::Now;
use serde_json::Value;

use crate::rules::Check::{Code, Format, Immutable, MaxBytes, Required};
use crate::rules::{Column, Generation, Row, Rules, field};
use crate::strategy::Strategy;
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{dns_label, dns_subdomain, domain_prefixed_path, path_segment_name};

#[derive(Debug)]
struct IngressClassStrategy;

/// How long the name of a controller may be.
const CONTROLLER_MAX: usize = 250;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Controller", "string", "Controller that is responsible for handling this class"),
    table::column("Parameters", "string", "A reference to a resource with additional parameters"),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        fields: vec![
            field("spec.controller", [Immutable, Required, MaxBytes(CONTROLLER_MAX), Format(domain_prefixed_path)]),
            field("spec.parameters", [Code(check_parameters)]),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::with(IngressClassStrategy)
    }
}

impl Strategy for IngressClassStrategy {
    fn row(&self, object: &Value, now: Now) -> Row {
        let (spec, parameters) = (&object["spec"], &object["spec"]["parameters"]);
        let group = text(parameters, "apiGroup");
        let kind = text(parameters, "kind").to_owned() + if group.is_empty() { "" } else { "." } + group;
        let shown = if parameters.is_null() { "<none>".into() } else { format!("{kind}/{}", text(parameters, "name")) };
        table::row([table::name(object), text(spec, "controller").into(), shown.into(), table::age(object, now)])
    }
}

/// Checks a reference to an object by its group, kind and name.
pub(super) fn check_reference(reference: &Value, path: &FieldPath, causes: &mut Causes) {
    if let Some(group) = reference["apiGroup"].as_str() {
        causes.invalid_each(&path.child("apiGroup"), group, dns_subdomain(group));
    }
    for field in ["kind", "name"] {
        match text(reference, field) {
            "" => causes.required(&path.child(field), ""),
            name => causes.invalid_each(&path.child(field), name, path_segment_name(name)),
        }
    }
}

fn check_parameters(parameters: &Value, path: &FieldPath, causes: &mut Causes) {
    if parameters.is_null() {
        return;
    }
    check_reference(parameters, path, causes);
    let namespace = &parameters["namespace"];
    match parameters["scope"].as_str() {
        None | Some("Cluster") if !namespace.is_null() => {
            causes.forbidden(&path.child("namespace"), "`parameters.scope` is set to 'Cluster'");
        }
        Some("Namespace") if namespace.is_null() => {
            causes.required(&path.child("namespace"), "`parameters.scope` is set to 'Namespace'");
        }
        Some("Namespace") => {
            let name = namespace.as_str().unwrap_or_default();
            causes.invalid_each(&path.child("namespace"), name, dns_label(name));
        }
        None | Some("Cluster") => {}
        Some(other) => causes.not_supported(&path.child("scope"), other, &["Cluster", "Namespace"]),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn a_controller_is_a_path_below_a_domain_and_stays() {
        let class = |controller: &str| json!({"metadata": {"name": "c"}, "spec": {"controller": controller}});
        assert_eq!(texts(rules().validate(&class("coracle.dev/ingress"), None, "")), [""; 0]);
        assert_eq!(texts(rules().validate(&class(""), None, "")), ["spec.controller: Required value"]);
        let wrong = texts(rules().validate(&class("a.b/d"), Some(&class("a.b/c")), ""));
        assert_eq!(wrong, ["spec.controller: Invalid value: \"a.b/d\": field is immutable"]);
        assert_eq!(cells(&rules(), &class("a.b/c")), json!(["c", "a.b/c", "<none>", "<unknown>"]));
    }
}
