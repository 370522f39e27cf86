//! A pod's placement and identity: tolerations, affinity, spread, security contexts.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};
use super::go_value::shown;
use super::label::{check_requirement, check_selector};
use super::name::{dns_label, label_value, qualified_name};
use super::system::check_sysctls;
use super::volume::check_descending_path;

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub(crate) fn check_tolerations(tolerations: &[Value], path: &FieldPath, causes: &mut Causes) {
    for (index, toleration) in tolerations.iter().enumerate() {
        let path = path.index(index);
        let key = text(toleration, "key");
        let operator = text(toleration, "operator");
        let value = text(toleration, "value");
        let effect = text(toleration, "effect");
        if key.is_empty() && operator != "Exists" {
            let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            causes.invalid(&path.child("operator"), operator, detail);
        }
        causes
            .text(toleration, &path, "key")
            .unless_empty()
            .format(qualified_name);
        if !toleration["tolerationSeconds"].is_null() && effect != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            causes.invalid(&path.child("effect"), effect, detail);
        }
        match operator {
            "" | "Equal" => {
                let errors = label_value(value);
                if !errors.is_empty() {
                    // Kubernetes reports an invalid value under `operator`.
                    causes.invalid(&path.child("operator"), value, errors.join(";"));
                }
            }
            "Exists" if value.is_empty() => {}
            "Exists" => {
                causes.invalid(
                    &path.child("operator"),
                    value,
                    "value must be empty when `operator` is 'Exists'",
                );
            }
            // These operators are behind a feature gate that is off. Kubernetes lists them as
            // supported only in the error for a client that uses them.
            "Lt" | "Gt" => causes.not_supported(
                &path.child("operator"),
                operator,
                &["Equal", "Exists", "Lt", "Gt"],
            ),
            _ => causes.not_supported(&path.child("operator"), operator, &["Equal", "Exists"]),
        }
        causes
            .text(toleration, &path, "effect")
            .unless_empty()
            .one_of(&EFFECTS);
    }
}

/// Checks the taints of a node.
pub(crate) fn check_taints(taints: &[Value], path: &FieldPath, causes: &mut Causes) {
    let mut seen = BTreeSet::new();
    for (index, taint) in taints.iter().enumerate() {
        let path = path.index(index);
        let key = text(taint, "key");
        let value = text(taint, "value");
        let effect = text(taint, "effect");
        causes.invalid_each(&path.child("key"), key, qualified_name(key));
        let errors = label_value(value);
        if !errors.is_empty() {
            causes.invalid(&path.child("value"), value, errors.join(";"));
        }
        causes.one_of(&path.child("effect"), effect, &EFFECTS);
        if !seen.insert((effect, key)) {
            let detail = "taints must be unique by key and effect pair";
            causes.duplicate_because(&path, shown("core.v1.Taint", taint), detail);
        }
    }
}

pub(crate) fn check_affinity(affinity: &Value, path: &FieldPath, causes: &mut Causes) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    let node = &affinity["nodeAffinity"];
    let at = path.child("nodeAffinity");
    if !node[REQUIRED].is_null() {
        check_node_selector(&node[REQUIRED], &at.child(REQUIRED), causes);
    }
    for (term, at) in at.items(node, PREFERRED) {
        check_weight(term, &at, causes);
        check_node_term(&term["preference"], &at.child("preference"), causes);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let at = path.child(kind);
        for (index, term) in items(&affinity[kind], REQUIRED).iter().enumerate() {
            check_pod_term(term, &at.child(REQUIRED).index(index), causes);
        }
        for (term, at) in at.items(&affinity[kind], PREFERRED) {
            check_weight(term, &at, causes);
            check_pod_term(
                &term["podAffinityTerm"],
                &at.child("podAffinityTerm"),
                causes,
            );
        }
    }
}

fn check_weight(term: &Value, path: &FieldPath, causes: &mut Causes) {
    let weight = term["weight"].as_i64().unwrap_or(0);
    if !(1..=100).contains(&weight) {
        causes.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

pub(crate) fn check_node_selector(selector: &Value, path: &FieldPath, causes: &mut Causes) {
    let terms = items(selector, "nodeSelectorTerms");
    let path = path.child("nodeSelectorTerms");
    if terms.is_empty() {
        causes.required(&path, "must have at least one node selector term");
    }
    for (index, term) in terms.iter().enumerate() {
        check_node_term(term, &path.index(index), causes);
    }
}

fn check_node_term(term: &Value, path: &FieldPath, causes: &mut Causes) {
    for (requirement, at) in path.items(term, "matchExpressions") {
        check_requirement(requirement, &["Gt", "Lt"], &at, causes);
    }
    for (requirement, path) in path.items(term, "matchFields") {
        let operator = text(requirement, "operator");
        let key = text(requirement, "key");
        if !matches!(operator, "In" | "NotIn") {
            causes.invalid(
                &path.child("operator"),
                operator,
                "not a valid selector operator",
            );
        } else if items(requirement, "values").len() != 1 {
            let detail =
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            causes.required(&path.child("values"), detail);
        }
        if key != "metadata.name" {
            causes.invalid(&path.child("key"), key, "not a valid field selector key");
        }
    }
}

fn check_pod_term(term: &Value, path: &FieldPath, causes: &mut Causes) {
    check_selector(&term["labelSelector"], &path.child("labelSelector"), causes);
    check_selector(
        &term["namespaceSelector"],
        &path.child("namespaceSelector"),
        causes,
    );
    for name in items(term, "namespaces").iter().filter_map(Value::as_str) {
        causes.invalid_each(&path.child("namespace"), name, dns_label(name));
    }
    let key = text(term, "topologyKey");
    let at = path.child("topologyKey");
    if key.is_empty() {
        causes.required(&at, "can not be empty");
    }
    causes.invalid_each(&at, key, qualified_name(key));
}

/// Checks `topologySpreadConstraints`.
pub(crate) fn check_spread(constraints: &[Value], path: &FieldPath, causes: &mut Causes) {
    for (index, constraint) in constraints.iter().enumerate() {
        let path = path.index(index);
        let key = text(constraint, "topologyKey");
        let action = text(constraint, "whenUnsatisfiable");
        check_positive(
            constraint["maxSkew"].as_i64().unwrap_or(0),
            &path.child("maxSkew"),
            causes,
        );
        if key.is_empty() {
            causes.required(&path.child("topologyKey"), "can not be empty");
        }
        causes.supported(
            &path.child("whenUnsatisfiable"),
            action,
            &["DoNotSchedule", "ScheduleAnyway"],
        );
        let again = |other: &&Value| {
            text(other, "topologyKey") == key && text(other, "whenUnsatisfiable") == action
        };
        if constraints[index + 1..].iter().any(|other| again(&other)) {
            causes.duplicate(
                &path.child("{topologyKey, whenUnsatisfiable}"),
                format!("{{{key}, {action}}}"),
            );
        }
        if let Some(domains) = constraint["minDomains"].as_i64() {
            check_positive(domains, &path.child("minDomains"), causes);
            if action != "DoNotSchedule" {
                let detail = format!(
                    "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}"
                );
                causes.invalid(&path.child("minDomains"), domains, detail);
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            causes
                .text(constraint, &path, field)
                .one_of(&["Honor", "Ignore"]);
        }
        check_selector(
            &constraint["labelSelector"],
            &path.child("labelSelector"),
            causes,
        );
    }
}

fn check_positive(number: i64, path: &FieldPath, causes: &mut Causes) {
    if number <= 0 {
        causes.invalid(path, number, "must be greater than zero");
    }
}

/// Checks a pod's `securityContext`.
pub(crate) fn check_pod_security_context(
    context: &Value,
    pod_spec: &Value,
    path: &FieldPath,
    causes: &mut Causes,
) {
    for field in ["fsGroup", "runAsUser", "runAsGroup"] {
        check_id(&context[field], &path.child(field), causes);
    }
    for (group, at) in path.items(context, "supplementalGroups") {
        check_id(group, &at, causes);
    }
    if pod_spec["shareProcessNamespace"] == true && pod_spec["hostPID"] == true {
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        causes.invalid(&path.child("shareProcessNamespace"), true, detail);
    }
    check_sysctls(pod_spec, &path.child("sysctls"), causes);
    causes
        .text(context, path, "fsGroupChangePolicy")
        .one_of(&["Always", "OnRootMismatch"]);
    check_seccomp(
        &context["seccompProfile"],
        &path.child("seccompProfile"),
        causes,
    );
    check_app_armor(
        &context["appArmorProfile"],
        &path.child("appArmorProfile"),
        causes,
    );
}

/// Checks a container's `securityContext`.
pub(crate) fn check_security_context(context: &Value, path: &FieldPath, causes: &mut Causes) {
    for field in ["runAsUser", "runAsGroup"] {
        check_id(&context[field], &path.child(field), causes);
    }
    causes
        .text(context, path, "procMount")
        .one_of(&["Default", "Unmasked"]);
    check_seccomp(
        &context["seccompProfile"],
        &path.child("seccompProfile"),
        causes,
    );
    if context["allowPrivilegeEscalation"] == false {
        if context["privileged"] == true {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            causes.invalid(path, shown("core.v1.SecurityContext", context), detail);
        }
        if items(&context["capabilities"], "add")
            .iter()
            .any(|capability| capability == "CAP_SYS_ADMIN")
        {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            causes.invalid(path, shown("core.v1.SecurityContext", context), detail);
        }
    }
    check_app_armor(
        &context["appArmorProfile"],
        &path.child("appArmorProfile"),
        causes,
    );
}

fn check_app_armor(profile: &Value, path: &FieldPath, causes: &mut Causes) {
    /// Linux's maximum path length, excluding the terminating NUL.
    const PROFILE_MAX: usize = 4095;
    if profile.is_null() {
        return;
    }
    let at = path.child("localhostProfile");
    match (text(profile, "type"), profile["localhostProfile"].as_str()) {
        ("Localhost", Some(local)) if local != local.trim() => {
            causes.invalid(&at, local, "must not be padded with whitespace");
        }
        ("Localhost", None | Some("")) => {
            causes.required(&at, "must be set when AppArmor type is Localhost");
        }
        ("Localhost", Some(local)) if local.len() > PROFILE_MAX => {
            causes.too_long(&at, PROFILE_MAX);
        }
        ("Localhost", Some(_)) | ("RuntimeDefault" | "Unconfined", None) => {}
        ("RuntimeDefault" | "Unconfined", Some(local)) => {
            causes.invalid(
                &at,
                local,
                "can only be set when AppArmor type is Localhost",
            );
        }
        ("", _) => causes.required(
            &path.child("type"),
            "type is required when appArmorProfile is set",
        ),
        (kind, _) => {
            causes.not_supported(
                &path.child("type"),
                kind,
                &["Localhost", "RuntimeDefault", "Unconfined"],
            );
        }
    }
}

fn check_id(id: &Value, path: &FieldPath, causes: &mut Causes) {
    if let Some(id) = id
        .as_i64()
        .filter(|id| !(0..=i64::from(i32::MAX)).contains(id))
    {
        causes.invalid(path, id, "must be between 0 and 2147483647, inclusive");
    }
}

fn check_seccomp(profile: &Value, path: &FieldPath, causes: &mut Causes) {
    if profile.is_null() {
        return;
    }
    let kind = text(profile, "type");
    let at = path.child("type");
    match kind {
        "" => causes.required(&at, "type is required when seccompProfile is set"),
        "Localhost" | "RuntimeDefault" | "Unconfined" => {}
        _ => causes.not_supported(&at, kind, &["Localhost", "RuntimeDefault", "Unconfined"]),
    }
    let at = path.child("localhostProfile");
    match profile["localhostProfile"].as_str() {
        None if kind == "Localhost" => {
            causes.required(&at, "must be set when seccomp type is Localhost");
        }
        Some(local) if kind == "Localhost" => check_descending_path(local, &at, causes),
        Some(_) => {
            let detail = "can only be set when seccomp type is Localhost";
            causes.invalid(&at, shown("core.v1.SeccompProfile", profile), detail);
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::texts;

    fn errors(check: impl FnOnce(&FieldPath, &mut Causes)) -> Vec<String> {
        let mut causes = Causes::new();
        check(&FieldPath::new("x"), &mut causes);
        texts(causes.into_vec())
    }

    #[test]
    fn tolerations_and_taints_are_checked() {
        let tolerations = json!([{}, {"key": "a", "operator": "Exists", "value": "b", "tolerationSeconds": 1},
            {"key": "a", "operator": "Like", "effect": "Never"}]);
        assert_eq!(
            errors(|path, causes| check_tolerations(tolerations.as_array().unwrap(), path, causes)),
            [
                "x[0].operator: Invalid value: \"\": operator must be Exists when `key` is empty, which means \"match all \
                 values and all keys\"",
                "x[1].effect: Invalid value: \"\": effect must be 'NoExecute' when `tolerationSeconds` is set",
                "x[1].operator: Invalid value: \"b\": value must be empty when `operator` is 'Exists'",
                "x[2].operator: Unsupported value: \"Like\": supported values: \"Equal\", \"Exists\"",
                "x[2].effect: Unsupported value: \"Never\": supported values: \"NoSchedule\", \"PreferNoSchedule\", \
                 \"NoExecute\"",
            ]
        );
        let taints = json!([{"key": "a", "effect": "NoExecute"}, {"key": "a", "effect": "NoExecute"}, {"key": "b"}]);
        assert_eq!(
            errors(|path, causes| check_taints(taints.as_array().unwrap(), path, causes)),
            [
                "x[1]: Duplicate value: {\"Key\":\"a\",\"Value\":\"\",\"Effect\":\"NoExecute\",\"TimeAdded\":null}: taints must be \
                 unique by key and effect pair",
                "x[2].effect: Required value",
            ]
        );
    }

    #[test]
    fn affinity_and_spread_are_checked() {
        let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {}},
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 0, "podAffinityTerm": {"topologyKey": "a"}}]}});
        assert_eq!(
            errors(|path, causes| check_affinity(&affinity, path, causes)),
            [
                "x.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: must have \
                 at least one node selector term",
                "x.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight: Invalid value: 0: must be in \
                 the range 1-100",
            ]
        );
        let spread = json!([{"maxSkew": 0, "whenUnsatisfiable": "x"}]);
        assert_eq!(
            errors(|path, causes| check_spread(spread.as_array().unwrap(), path, causes)),
            [
                "x[0].maxSkew: Invalid value: 0: must be greater than zero",
                "x[0].topologyKey: Required value: can not be empty",
                "x[0].whenUnsatisfiable: Unsupported value: \"x\": supported values: \"DoNotSchedule\", \"ScheduleAnyway\"",
            ]
        );
    }

    #[test]
    fn security_contexts_are_checked() {
        let context = json!({"runAsUser": -1, "privileged": true, "allowPrivilegeEscalation": false, "seccompProfile": {"type": "Localhost"}});
        let texts = errors(|path, causes| check_security_context(&context, path, causes));
        assert_eq!(
            texts[0],
            "x.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive"
        );
        assert_eq!(
            texts[1],
            "x.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost"
        );
        assert!(
            texts[2].ends_with(
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true"
            )
        );
    }
}
