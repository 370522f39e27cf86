//! Amounts of resources, for node capacities and pod requests.

use std::collections::BTreeMap;

use coracle_api::Quantity;
use coracle_api::typed::{Container, ContainerStatus, PodSpec, PodStatus};
use coracle_api::workload::pod::{
    Amounts, RUNTIME_RESOURCE_PREFIX, amounts, requests, requests_by,
};
use coracle_base::Collect as _;
use serde_json::Value;

/// The requests that scoring assumes for a container without any: 100m and 200Mi, as in Kubernetes.
const DEFAULT_CPU: Quantity = Quantity::from_millis(100);
const DEFAULT_MEMORY: Quantity = Quantity::from_units(200 << 20);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) milli_cpu: i64,
    pub(crate) memory: i64,
    pub(crate) ephemeral_storage: i64,
    /// All other resources, in whole units.
    pub(crate) extended: BTreeMap<String, i64>,
}

impl Resources {
    /// Keeps the amounts that a node can run out of. The pod count and runtimes are checked
    /// separately.
    pub(crate) fn of(amounts: Amounts) -> Self {
        let mut resources = Self::default();
        for (name, quantity) in amounts {
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.millis(),
                "memory" => resources.memory = quantity.units(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.units(),
                "pods" => {}
                name if name.starts_with(RUNTIME_RESOURCE_PREFIX) => {}
                _ => _ = resources.extended.insert(name, quantity.units()),
            }
        }
        resources
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
    }

    pub(crate) fn raise_to(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    fn combine(&mut self, other: &Self, with: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral_storage = with(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.extended {
            let own = self.extended.entry(name.clone()).or_insert(0);
            *own = with(*own, *amount);
        }
    }
}

/// Returns a pod's effective requests.
pub(crate) fn requests_of(spec: PodSpec<'_>) -> Resources {
    Resources::of(requests(spec.json()))
}

/// Returns a pod's requests for scoring. A container without a CPU or memory request counts with a
/// small default.
pub(crate) fn weights_of(spec: PodSpec<'_>) -> Resources {
    let weight = |container: Container<'_>| {
        let mut own = amounts(container.resources().requests());
        own.entry("cpu".into()).or_insert(DEFAULT_CPU);
        own.entry("memory".into()).or_insert(DEFAULT_MEMORY);
        own
    };
    Resources::of(requests_by(spec, weight, spec.resources().requests()))
}

/// Returns the resources that a pod holds according to its status. During a resize, the allocated
/// and the applied sizes can differ, and the larger one counts.
pub(crate) fn held_by(spec: PodSpec<'_>, status: PodStatus<'_>) -> Resources {
    let by_name = status
        .init_and_main_statuses()
        .map(|one| (one.name(), one))
        .collect_map();
    let of = |container: Container<'_>| {
        by_name
            .get(container.name())
            .copied()
            .unwrap_or(ContainerStatus(&Value::Null))
    };
    let allocated = requests_by(
        spec,
        |one| amounts(of(one).allocated_resources()),
        status.allocated_resources(),
    );
    let applied = requests_by(
        spec,
        |one| amounts(of(one).resources().requests()),
        status.resources().requests(),
    );
    let mut held = Resources::of(allocated);
    held.raise_to(&Resources::of(applied));
    held
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_level_requests_replace_those_of_the_containers() {
        let pod = json!({"spec": {
            "containers": [{"resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}],
            "resources": {"requests": {"cpu": "250m"}},
            "overhead": {"cpu": "50m"},
        }});
        let requests = requests_of(PodSpec(&pod["spec"]));
        assert_eq!((requests.milli_cpu, requests.memory), (300, 1 << 30));
    }
}
