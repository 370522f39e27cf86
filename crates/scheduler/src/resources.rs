//! Amounts of resources, for node capacities and pod requests.

use std::collections::BTreeMap;

use coracle_api::Quantity;
use coracle_api::pod::CONTAINER_LISTS;
use serde_json::{Value, json};

use crate::terms::{items, text};

/// The requests that scoring assumes for a container without any: 100m and 200Mi, as in Kubernetes.
const DEFAULT_MILLI_CPU: i64 = 100;
const DEFAULT_MEMORY: i64 = 200 << 20;
/// Resources of this domain are settings of a pod's runtime, not something a node runs out of.
const OWN_DOMAIN: &str = "coracle.dev/";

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
    pub(crate) fn of(list: &Value) -> Self {
        let mut resources = Self::default();
        for (name, amount) in list.as_object().into_iter().flatten() {
            let text = amount.as_str().map_or_else(|| amount.to_string(), str::to_owned);
            let quantity: Quantity = text.parse().unwrap_or_default();
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.millis(),
                "memory" => resources.memory = quantity.units(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.units(),
                "pods" => {}
                name if name.starts_with(OWN_DOMAIN) => {}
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
    fn replace(&mut self, list: &Value) {
        let other = Self::of(list);
        for (name, own, amount) in [
            ("cpu", &mut self.milli_cpu, other.milli_cpu),
            ("memory", &mut self.memory, other.memory),
            ("ephemeral-storage", &mut self.ephemeral_storage, other.ephemeral_storage),
        ] {
            if !list[name].is_null() {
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
pub(crate) fn requests_of(pod: &Value) -> Resources {
    total(pod, Resources::of)
}

/// The same for comparing nodes: a container that asks for no CPU or memory counts a little.
pub(crate) fn weights_of(pod: &Value) -> Resources {
    total(pod, |list| {
        let mut resources = Resources::of(list);
        if list["cpu"].is_null() {
            resources.milli_cpu = DEFAULT_MILLI_CPU;
        }
        if list["memory"].is_null() {
            resources.memory = DEFAULT_MEMORY;
        }
        resources
    })
}

/// The room that a pod holds by its status. During a resize the node has allocated one size, and the containers may have another.
pub(crate) fn held_by(spec: &Value, status: &Value) -> Resources {
    let mut held = Resources::default();
    for place in ["/allocatedResources", "/resources/requests"] {
        let mut sized = json!({"overhead": spec["overhead"]});
        for (list, statuses) in CONTAINER_LISTS {
            let by_name: BTreeMap<_, _> =
                items(&status[statuses]).iter().map(|one| (text(&one["name"]), one)).collect();
            let with_size = |container: &Value| {
                let requests = by_name.get(text(&container["name"])).and_then(|status| status.pointer(place));
                json!({"restartPolicy": container["restartPolicy"], "resources": {"requests": requests}})
            };
            sized[list] = items(&spec[list]).iter().map(with_size).collect();
        }
        sized["resources"] = json!({"requests": status.pointer(place)});
        held.raise_to(&requests_of(&json!({"spec": sized})));
    }
    held
}

fn total(pod: &Value, request: impl Fn(&Value) -> Resources) -> Resources {
    let spec = &pod["spec"];
    let mut sum = Resources::default();
    for container in spec["containers"].as_array().into_iter().flatten() {
        sum.add(&request(&container["resources"]["requests"]));
    }
    let (mut peak, mut sidecars) = (Resources::default(), Resources::default());
    for container in spec["initContainers"].as_array().into_iter().flatten() {
        let own = request(&container["resources"]["requests"]);
        if container["restartPolicy"] == "Always" {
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
    sum.replace(&spec["resources"]["requests"]);
    sum.add(&Resources::of(&spec["overhead"]));
    sum
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn what_the_pod_asks_for_as_a_whole_stands_for_its_containers() {
        let pod = json!({"spec": {
            "containers": [{"resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}],
            "resources": {"requests": {"cpu": "250m"}},
            "overhead": {"cpu": "50m"},
        }});
        let requests = requests_of(&pod);
        assert_eq!((requests.milli_cpu, requests.memory), (300, 1 << 30));
    }
}
