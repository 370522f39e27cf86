//! The quality-of-service class of a pod, and its containers' total requests.
//!
//! Source: <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>.

use std::collections::BTreeMap;

use coracle_api::Quantity;
use coracle_api::json::{entries, items};
use coracle_api::workload::pod;
use coracle_api::workload::pod::Amounts;
use coracle_base::Collect as _;
use serde_json::Value;

use crate::validation::resources::{quantity, quantity_text};

/// Returns `Guaranteed`, `Burstable` or `BestEffort`. Only CPU and memory count.
pub(crate) fn class_of(spec: &Value) -> &'static str {
    let mut requests = Amounts::new();
    let mut limits = Amounts::new();
    let mut all_limited = true;
    let pod_level = &spec["resources"];
    // Pod-level resources take precedence over those of the containers.
    let lists: Vec<&Value> = if has_any(pod_level) {
        vec![pod_level]
    } else {
        ["containers", "initContainers"]
            .iter()
            .flat_map(|list| items(spec, list))
            .map(|c| &c["resources"])
            .collect()
    };
    for resources in lists {
        add(&mut requests, resources, "requests");
        all_limited &= add(&mut limits, resources, "limits") == 2;
    }
    if requests.is_empty() && limits.is_empty() {
        "BestEffort"
    } else if all_limited && requests == limits {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Returns the total requests of a pod's containers: the sum over those that run concurrently, or
/// an init container's request if that is higher.
pub(crate) fn requested_by_containers(spec: &Value) -> BTreeMap<String, Value> {
    // A sum keeps the format of its first amount: `64Mi` plus `1Gi` is `1088Mi`.
    let mut forms = BTreeMap::<String, String>::new();
    for (name, amount) in
        pod::containers(spec).flat_map(|container| entries(&container["resources"], "requests"))
    {
        forms
            .entry(name.clone())
            .or_insert_with(|| quantity_text(amount));
    }
    let total = pod::of_containers(spec, "requests");
    let written = |name: &String, amount: Quantity| {
        let bytes = amount.units();
        let is_binary =
            forms.get(name).is_some_and(|form| form.ends_with('i')) && bytes % 1024 == 0;
        quantity_text(
            &if is_binary {
                format!("{}Ki", bytes / 1024)
            } else {
                amount.to_string()
            }
            .into(),
        )
    };
    total
        .into_iter()
        .map(|(name, amount)| (name.clone(), written(&name, amount).into()))
        .collect_map()
}

fn has_any(resources: &Value) -> bool {
    ["requests", "limits"]
        .iter()
        .any(|list| counted(resources, list).next().is_some())
}

fn counted<'a>(resources: &'a Value, list: &str) -> impl Iterator<Item = (&'a String, Quantity)> {
    entries(resources, list)
        .filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"))
        .filter_map(|(name, amount)| {
            Some((name, quantity(amount).filter(|amount| !amount.is_zero())?))
        })
}

/// Adds the CPU and memory amounts in `list` to `sums`, and returns how many of the two were set.
fn add(sums: &mut Amounts, resources: &Value, list: &str) -> usize {
    let mut count = 0;
    for (name, amount) in counted(resources, list) {
        let sum = sums.entry(name.clone()).or_default();
        *sum = sum.plus(amount);
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn class(resources: &[Value]) -> &'static str {
        let containers: Vec<Value> = resources
            .iter()
            .map(|resources| json!({"resources": resources}))
            .collect();
        class_of(&json!({"containers": containers}))
    }

    #[test]
    fn the_class_follows_requests_and_limits() {
        let equal = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}});
        assert_eq!(class(&[json!({})]), "BestEffort");
        assert_eq!(
            class(&[json!({"limits": {"coracle.dev/fuel": "1"}})]),
            "BestEffort"
        );
        assert_eq!(class(&[json!({"requests": {"cpu": "1"}})]), "Burstable");
        assert_eq!(class(&[equal.clone(), equal.clone()]), "Guaranteed");
        assert_eq!(class(&[equal, json!({})]), "Burstable");
    }
}
