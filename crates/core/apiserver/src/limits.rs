//! Size limits on objects, beyond those that Kubernetes has.
//!
//! Controllers and the scheduler share a thread with consensus, and every member keeps every object
//! in memory. One expensive object could therefore stall the whole cluster, whereas in Kubernetes
//! it would slow down one component.

use coracle_api::Status;
use coracle_api::json::{items, text};
use coracle_kind_rules::validation::field::{Causes, FieldPath};
use serde_json::Value;

use crate::context::Context;
use crate::error;

/// Paths of lists and maps, each with its maximum number of entries. A path through a list counts
/// the entries of all the list's items.
type Limits = &'static [(&'static str, usize)];

const METADATA: Limits = &[
    ("ownerReferences", 256),
    ("finalizers", 256),
    ("managedFields", 1_000),
];
const POD: Limits = &[
    ("containers", 256),
    ("initContainers", 256),
    ("ephemeralContainers", 256),
    ("volumes", 1_000),
    ("volumes.projected.sources", 1_000),
    ("imagePullSecrets", 64),
    ("tolerations", 1_000),
    ("readinessGates", 256),
    ("schedulingGates", 256),
    ("topologySpreadConstraints", 64),
    ("dnsConfig.options", 256),
    ("securityContext.sysctls", 256),
];
const CONTAINERS: Limits = &[
    ("env", 5_000),
    ("envFrom", 1_000),
    ("ports", 1_000),
    ("volumeMounts", 2_000),
    ("volumeDevices", 1_000),
    ("resources.limits", 1_000),
    ("resources.requests", 1_000),
];
const AFFINITY: Limits = &[
    ("requiredDuringSchedulingIgnoredDuringExecution", 64),
    ("preferredDuringSchedulingIgnoredDuringExecution", 64),
];
const SERVICE: Limits = &[
    ("ports", 1_000),
    ("externalIPs", 256),
    ("loadBalancerSourceRanges", 1_000),
];
const AUTOSCALER: Limits = &[
    ("metrics", 64),
    ("behavior.scaleUp.policies", 64),
    ("behavior.scaleDown.policies", 64),
];
const QUOTA: Limits = &[
    ("hard", 1_000),
    ("scopes", 64),
    ("scopeSelector.matchExpressions", 64),
];
const LIMIT_RANGE: Limits = &[
    ("limits", 64),
    ("limits.min", 256),
    ("limits.max", 256),
    ("limits.maxLimitRequestRatio", 256),
];
const INGRESS: Limits = &[
    ("rules", 1_000),
    ("rules.http.paths", 5_000),
    ("tls", 1_000),
];
/// The maximum total size of a claim's CEL expressions, in bytes. Validation compiles each of them.
const SELECTOR_BYTES_MAX: usize = 32 << 10;

/// Rejects an object with 422 if one of its lists has too many entries.
///
/// This runs before validation, parts of which take quadratic time. An update may keep as many
/// entries as `old` has.
pub(crate) fn admit(
    context: &Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let mut causes = Causes::new();
    let mut check = |place: &[&str], limits: Limits| {
        let new = at(object, place);
        let old = old.map(|old| at(old, place));
        if new.is_null() {
            return;
        }
        for (path, limit) in limits {
            let actual = count(new, path.split('.'));
            if actual > *limit && old.is_none_or(|old| actual > count(old, path.split('.'))) {
                causes.too_many(
                    &FieldPath::default().children(place).child(path),
                    actual,
                    *limit,
                );
            }
        }
    };
    check(&["metadata"], METADATA);
    let resource = &context.resource.group_resource;
    match (&*resource.group, &*resource.resource) {
        ("", "pods") => check_pod("spec", check),
        ("", "podtemplates") => check_pod("template.spec", check),
        ("batch", "cronjobs") => check_pod("spec.jobTemplate.spec.template.spec", check),
        ("apps" | "batch", _) | ("", "replicationcontrollers") => {
            check_pod("spec.template.spec", check);
        }
        ("", "services") => {
            check(&["spec"], SERVICE);
            check(&["status"], &[("loadBalancer.ingress", 1_000)]);
        }
        ("", "limitranges") => check(&["spec"], LIMIT_RANGE),
        ("", "resourcequotas") => {
            check(&["spec"], QUOTA);
            check(&["status"], &[("hard", 1_000), ("used", 1_000)]);
        }
        ("", "persistentvolumeclaims" | "persistentvolumes") => {
            check(&["spec"], &[("accessModes", 64)]);
        }
        ("autoscaling", _) => check(&["spec"], AUTOSCALER),
        ("networking.k8s.io", "ingresses") => check(&["spec"], INGRESS),
        ("resource.k8s.io", "resourceclaims") => check_claim("spec", object, old, &mut causes),
        ("resource.k8s.io", "resourceclaimtemplates") => {
            check_claim("spec.spec", object, old, &mut causes);
        }
        _ => {}
    }
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    if !causes.is_empty() {
        return Err(error::invalid(context.resource, name, causes.into_vec()));
    }
    Ok(())
}

/// Returns the value at a path that passes through no list.
fn at<'a>(object: &'a Value, path: &[&str]) -> &'a Value {
    path.iter()
        .fold(object, |value, part| coracle_api::json::at(value, part))
}

fn check_pod(spec: &str, mut check: impl FnMut(&[&str], Limits)) {
    check(&[spec], POD);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        check(&[spec, list], CONTAINERS);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        check(&[spec, "affinity", kind], AFFINITY);
    }
}

fn check_claim(spec: &str, object: &Value, old: Option<&Value>, causes: &mut Causes) {
    let bytes = |claim: &Value| -> usize {
        let devices = &at(claim, &[spec])["devices"];
        items(devices, "requests")
            .iter()
            .flat_map(|request| {
                items(request, "firstAvailable")
                    .iter()
                    .chain(request.get("exactly"))
            })
            .flat_map(|request| items(request, "selectors"))
            .map(|selector| text(&selector["cel"], "expression").len())
            .sum()
    };
    if bytes(object) > old.map_or(0, bytes).max(SELECTOR_BYTES_MAX) {
        let message = format!(
            "the expressions of all selectors may not be more than {SELECTOR_BYTES_MAX} bytes"
        );
        causes.forbidden(&FieldPath::new(spec).child("devices.requests"), &message);
    }
}

fn count<'a>(value: &Value, mut fields: impl Iterator<Item = &'a str> + Clone) -> usize {
    let all = fields.clone();
    match (value, fields.next()) {
        (Value::Array(items), None) => items.len(),
        (Value::Object(map), None) => map.len(),
        // A list does not consume a path segment: the same path applies to each item.
        (Value::Array(items), Some(_)) => items.iter().map(|item| count(item, all.clone())).sum(),
        (Value::Object(_), Some(field)) => count(coracle_api::json::member(value, field), fields),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_selectors_of_a_claim_share_one_limit() {
        for (extra, is_update, refusals) in [(0, false, 0), (1, false, 1), (1, true, 0)] {
            let half = json!({"selectors": [{"cel": {"expression": "x".repeat(SELECTOR_BYTES_MAX / 2 + extra)}}]});
            let claim = json!({"spec": {"devices": {"requests": [{"exactly": half}, {"firstAvailable": [half]}]}}});
            let mut causes = Causes::new();
            check_claim("spec", &claim, is_update.then_some(&claim), &mut causes);
            assert_eq!(causes.len(), refusals);
        }
    }
}
