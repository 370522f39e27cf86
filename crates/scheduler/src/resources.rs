//! Amounts of resources, for node capacities and pod requests.

use std::collections::BTreeMap;

use coracle_api::pod::RUNTIME_RESOURCE_PREFIX;
use coracle_api::typed::{Container, ContainerStatus, PodSpec, PodStatus, ResourceList};
use serde_json::Value;

/// The requests that scoring assumes for a container without any: 100m and 200Mi, as in Kubernetes.
const DEFAULT_MILLI_CPU: i64 = 100;
const DEFAULT_MEMORY: i64 = 200 << 20;

/// Amounts by resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) milli_cpu: i64,
    pub(crate) memory: i64,
    pub(crate) ephemeral_storage: i64,
    /// Everything with a name of its own, in whole units.
    pub(crate) extended: BTreeMap<String, i64>,
}

impl Resources {
    /// Reads a `ResourceList`; quantities that cannot be read count as nothing.
    pub(crate) fn of(list: ResourceList<'_>) -> Self {
        let mut resources = Self::default();
        for (name, quantity) in list.entries() {
            match name {
                "cpu" => resources.milli_cpu = quantity.millis(),
                "memory" => resources.memory = quantity.units(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.units(),
                "pods" => {}
                name if name.starts_with(RUNTIME_RESOURCE_PREFIX) => {}
                name => {
                    resources.extended.insert(name.to_owned(), quantity.units());
                }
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

    /// Puts the amounts of a list in the place of its own, where the list has them.
    fn replace(&mut self, list: ResourceList<'_>) {
        let other = Self::of(list);
        for (name, own, amount) in [
            ("cpu", &mut self.milli_cpu, other.milli_cpu),
            ("memory", &mut self.memory, other.memory),
            ("ephemeral-storage", &mut self.ephemeral_storage, other.ephemeral_storage),
        ] {
            if list.get(name).is_some() {
                *own = amount;
            }
        }
        self.extended.extend(other.extended);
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

/// A pod's requests: the sum of its containers or the peak of its init containers, plus its overhead. `spec.resources`
/// overrides the containers.
pub(crate) fn requests_of(spec: PodSpec<'_>) -> Resources {
    total(spec, |container| Resources::of(container.resources().requests()), spec.resources().requests())
}

/// The same for comparing nodes: a container that asks for no CPU or memory counts a little.
pub(crate) fn weights_of(spec: PodSpec<'_>) -> Resources {
    let weight = |container: Container<'_>| {
        let list = container.resources().requests();
        let mut resources = Resources::of(list);
        if list.get("cpu").is_none() {
            resources.milli_cpu = DEFAULT_MILLI_CPU;
        }
        if list.get("memory").is_none() {
            resources.memory = DEFAULT_MEMORY;
        }
        resources
    };
    total(spec, weight, spec.resources().requests())
}

/// The room that a pod holds by its status. During a resize the node has allocated one size, and the containers may have another.
pub(crate) fn held_by(spec: PodSpec<'_>, status: PodStatus<'_>) -> Resources {
    let by_name: BTreeMap<_, _> = status.init_and_main_statuses().map(|one| (one.name(), one)).collect();
    let of = |container: Container<'_>| by_name.get(container.name()).copied().unwrap_or(ContainerStatus(&Value::Null));
    let mut held = total(spec, |one| Resources::of(of(one).allocated_resources()), status.allocated_resources());
    held.raise_to(&total(spec, |one| Resources::of(of(one).resources().requests()), status.resources().requests()));
    held
}

/// The sum over a pod whose containers each need `request`. The amounts of `whole` override that sum.
fn total(spec: PodSpec<'_>, request: impl Fn(Container<'_>) -> Resources, whole: ResourceList<'_>) -> Resources {
    let mut sum = Resources::default();
    for container in spec.containers() {
        sum.add(&request(container));
    }
    let (mut peak, mut sidecars) = (Resources::default(), Resources::default());
    for container in spec.init_containers() {
        let own = request(container);
        if container.is_sidecar() {
            sidecars.add(&own);
        } else {
            // The sum covers the sidecars' other resources. Going over them for each container would be quadratic.
            let shared = own.extended.keys().filter_map(|name| Some((name.clone(), *sidecars.extended.get(name)?)));
            let mut at_once = Resources { extended: shared.collect(), ..sidecars };
            at_once.add(&own);
            peak.raise_to(&at_once);
        }
    }
    sum.add(&sidecars);
    sum.raise_to(&peak);
    sum.replace(whole);
    sum.add(&Resources::of(spec.overhead()));
    sum
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_the_pod_asks_for_as_a_whole_stands_for_its_containers() {
        let pod = json!({"spec": {
            "containers": [{"resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}],
            "resources": {"requests": {"cpu": "250m"}},
            "overhead": {"cpu": "50m"},
        }});
        let requests = requests_of(PodSpec(&pod["spec"]));
        assert_eq!((requests.milli_cpu, requests.memory), (300, 1 << 30));
    }
}
