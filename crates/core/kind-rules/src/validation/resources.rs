//! Validation of resource requests and limits: their names, their amounts, and that no request
//! exceeds its limit.

pub(crate) use coracle_api::workload::pod::quantity;

use coracle_api::Quantity;
use coracle_api::json::{entries, items};
use coracle_api::workload::pod;
use serde_json::Value;

use super::field::{Causes, FieldPath};
use super::name::qualified_name;

/// Checks `resources` of a container: limits first, then requests, as Kubernetes does.
pub(crate) fn check(resources: &Value, path: &FieldPath, causes: &mut Causes) {
    let limits = path.child("limits");
    let requests = path.child("requests");
    for (name, amount) in entries(resources, "limits") {
        check_entry(name, amount, &limits.key(name), causes);
    }
    for (name, amount) in entries(resources, "requests") {
        check_entry(name, amount, &requests.key(name), causes);
        check_against_limit(name, amount, resources, path, causes);
    }
    let has = |test: fn(&str) -> bool| {
        entries(resources, "limits")
            .chain(entries(resources, "requests"))
            .any(|(name, _)| test(name))
    };
    if has(is_huge_page) && !has(|name| matches!(name, "cpu" | "memory")) {
        causes.forbidden(path, "HugePages require cpu or memory");
    }
}

/// Checks the pod-level `spec.resources`, which the containers must fit into. `path` is the path of
/// that field.
pub(crate) fn check_of_pod(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let pod_level = &spec["resources"];
    if !items(pod_level, "claims").is_empty() {
        causes.forbidden(
            &path.child("claims"),
            "claims may not be set for Resources at pod-level",
        );
    }
    check(pod_level, path, causes);
    for list in ["limits", "requests"] {
        for (name, _) in entries(pod_level, list) {
            if !matches!(name.as_str(), "cpu" | "memory") && !is_huge_page(name) {
                causes.not_supported(
                    &path.child(list).key(name),
                    name.as_str(),
                    &["cpu", "hugepages-", "memory"],
                );
            }
        }
    }
    for (name, sum) in pod::of_containers(spec, "requests") {
        let request = &pod_level["requests"][&name];
        if quantity(request).is_some_and(|request| request < sum) {
            let detail =
                format!("must be greater than or equal to aggregate container requests of {sum}");
            causes.invalid(
                &path.child("requests").key(&name),
                quantity_text(request),
                detail,
            );
        }
    }
    for (container, at) in path.items(spec, "containers") {
        for (name, own) in entries(&container["resources"], "limits") {
            let limit = &pod_level["limits"][name];
            if !limit.is_null() && quantity(own) > quantity(limit) {
                let detail = format!(
                    "must be less than or equal to pod limits of {}",
                    quantity_text(limit)
                );
                causes.invalid(&at.key(name).child("limits"), quantity_text(own), detail);
            }
        }
    }
}

/// Checks a plain list of amounts such as `overhead`. Kubernetes reports its errors as if they were
/// limits.
pub(crate) fn check_overhead(list: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, amount) in list.as_object().into_iter().flatten() {
        check_entry(name, amount, &path.child("limits").key(name), causes);
    }
}

/// Checks that an amount is not negative, and that it is an integer for countable resources.
pub(crate) fn check_amount(name: &str, amount: &Value, path: &FieldPath, causes: &mut Causes) {
    let Some(quantity) = quantity(amount) else {
        return;
    };
    if quantity.is_negative() {
        causes.invalid(
            path,
            quantity_text(amount),
            "must be greater than or equal to 0",
        );
    }
    if is_integer(name) && quantity.millis() % 1000 != 0 {
        causes.invalid(path, quantity_text(amount), "must be an integer");
    }
}

fn check_entry(name: &str, amount: &Value, path: &FieldPath, causes: &mut Causes) {
    check_name(name, path, causes);
    check_amount(name, amount, path, causes);
}

/// Checks each amount of a list.
pub(crate) fn check_amounts(list: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, amount) in list.as_object().into_iter().flatten() {
        check_amount(name, amount, &path.key(name), causes);
    }
}

/// Checks that a name is one of Kubernetes' resources, or has a domain.
pub(crate) fn check_resource_name(name: &str, path: &FieldPath, causes: &mut Causes) {
    let mut errors = qualified_name(name);
    let is_known = name == "storage" || coracle_api::cluster::quota::resource_of(name).is_some();
    if errors.is_empty() && !name.contains('/') && !is_known {
        errors.push("must be a standard resource type or fully qualified".into());
    }
    causes.invalid_each(path, name, errors);
}

/// Checks the name of a resource that a container may ask for.
pub(crate) fn check_name(name: &str, path: &FieldPath, causes: &mut Causes) {
    check_resource_name(name, path, causes);
    if name.starts_with(pod::RUNTIME_RESOURCE_PREFIX) {
        // The scheduler ignores resources under `coracle.dev/`, so a misspelled name would silently
        // mean no limit. Accept only the known ones.
        let known = [pod::FUEL, pod::FUEL_PER_SECOND];
        if !known.contains(&name) {
            causes.not_supported(path, name, &known);
        }
    } else if name.contains('/') {
        if !is_native(name) && !is_extended(name) {
            causes.invalid(path, name, "doesn't follow extended resource name standard");
        }
    } else if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !is_huge_page(name) {
        causes.invalid(path, name, "must be a standard resource for containers");
    }
}

fn check_against_limit(
    name: &str,
    amount: &Value,
    resources: &Value,
    path: &FieldPath,
    causes: &mut Causes,
) {
    // Extended resources and huge pages cannot be overcommitted, so their request must equal their
    // limit.
    let overcommit = is_native(name) && !is_huge_page(name);
    let limit_value = &resources["limits"][name];
    let Some(limit) = quantity(limit_value) else {
        if !overcommit {
            causes.required(
                &path.child("limits"),
                "Limit must be set for non overcommitable resources",
            );
        }
        return;
    };
    let Some(request) = quantity(amount) else {
        return;
    };
    let path = path.child("requests");
    if request != limit && !overcommit {
        let detail = format!(
            "must be equal to {name} limit of {}",
            quantity_text(limit_value)
        );
        causes.invalid(&path, quantity_text(amount), detail);
    } else if request > limit {
        let detail = format!(
            "must be less than or equal to {name} limit of {}",
            quantity_text(limit_value)
        );
        causes.invalid(&path, quantity_text(amount), detail);
    }
}

/// Formats an amount in Kubernetes' canonical form.
pub(crate) fn quantity_text(value: &Value) -> String {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    Quantity::canonical(&text).unwrap_or(text)
}

/// Returns whether this is one of Kubernetes' own resources, which have no domain or one in
/// `kubernetes.io`.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

fn is_extended(name: &str) -> bool {
    // A quota refers to the resource as `requests.<name>`, which must be a valid name too.
    !is_native(name)
        && !name.starts_with("requests.")
        && qualified_name(&format!("requests.{name}")).is_empty()
}

/// Returns whether a resource is only available in whole units.
fn is_integer(name: &str) -> bool {
    is_extended(name)
        || matches!(
            name,
            "pods"
                | "services"
                | "secrets"
                | "configmaps"
                | "resourcequotas"
                | "persistentvolumeclaims"
        )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::texts;

    fn errors(resources: &Value) -> Vec<String> {
        let mut causes = Causes::new();
        check(resources, &FieldPath::new("resources"), &mut causes);
        texts(causes.into_vec())
    }

    #[test]
    fn a_request_is_never_more_than_its_limit() {
        let resources = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1500m"}});
        assert_eq!(
            errors(&resources),
            [
                "resources.requests: Invalid value: \"1500m\": must be less than or equal to cpu limit of 1"
            ]
        );
        assert!(errors(&json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1000m"}})).is_empty());
    }

    #[test]
    fn a_request_must_equal_its_limit_without_overcommit() {
        let resources =
            json!({"limits": {"coracle.dev/fuel": "2"}, "requests": {"coracle.dev/fuel": "1"}});
        assert_eq!(
            errors(&resources),
            [
                "resources.requests: Invalid value: \"1\": must be equal to coracle.dev/fuel limit of 2"
            ]
        );
        assert_eq!(
            errors(&json!({"requests": {"coracle.dev/fuel": "1"}})),
            [
                "resources.limits: Required value: Limit must be set for non overcommitable resources"
            ]
        );
        assert_eq!(
            errors(&json!({"limits": {"coracle.dev/fuel": "500m"}})),
            ["resources.limits[coracle.dev/fuel]: Invalid value: \"500m\": must be an integer"]
        );
    }

    #[test]
    fn names_and_signs_are_checked() {
        assert_eq!(
            errors(&json!({"limits": {"cpu": "-1"}})),
            ["resources.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"]
        );
        assert_eq!(
            errors(&json!({"limits": {"gpu": "1"}})),
            [
                "resources.limits[gpu]: Invalid value: \"gpu\": must be a standard resource type or fully qualified",
                "resources.limits[gpu]: Invalid value: \"gpu\": must be a standard resource for containers",
            ]
        );
        assert_eq!(
            errors(&json!({"limits": {"hugepages-2Mi": "2Mi"}})),
            ["resources: Forbidden: HugePages require cpu or memory"]
        );
    }

    #[test]
    fn a_misspelled_resource_of_coracle_is_refused_with_the_right_names() {
        assert_eq!(
            errors(&json!({"limits": {"coracle.dev/feul": "1M", "example.com/feul": "1"}})),
            [
                r#"resources.limits[coracle.dev/feul]: Unsupported value: "coracle.dev/feul": supported values: "coracle.dev/fuel", "coracle.dev/fuel-per-second""#
            ]
        );
    }
}
