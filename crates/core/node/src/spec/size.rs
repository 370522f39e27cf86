//! The resources of a container and of its pod, and the limits that follow from both.
//!
//! Source: <https://kubernetes.io/docs/tasks/configure-pod-container/assign-pod-level-resources/>.

use coracle_api::Quantity;
use coracle_api::typed::{ResourceList, ResourceRequirements};
use coracle_api::workload::pod::{FUEL, FUEL_PER_SECOND};
use coracle_runtime::{Limits, SharedLimits};

use serde_json::Value;

use crate::NodeConfig;
use crate::spec::pod_spec::{PodView, Role};
use crate::spec::security;

/// The `resources` of a container and of its pod, as in the API. Each is null if absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) own: Value,
    pub(crate) pod: Value,
}

impl Size {
    /// Copies the resources of a container and its pod, from either their specs or their statuses.
    pub(crate) fn of(own: ResourceRequirements<'_>, pod: ResourceRequirements<'_>) -> Self {
        Self {
            own: own.json().clone(),
            pod: pod.json().clone(),
        }
    }

    /// Returns the request and limit of one resource. A container without a limit inherits its
    /// pod's.
    pub(crate) fn range(&self, resource: &str) -> (Option<u64>, Option<u64>) {
        let limit = limit(&self.own, resource).or_else(|| limit(&self.pod, resource));
        (
            number(ResourceRequirements(&self.own).requests(), resource),
            limit,
        )
    }

    pub(crate) fn limits(&self, pod: &PodView, config: &NodeConfig) -> Limits {
        let (cpu_request, cpu_millis) = self.range("cpu");
        let (memory_request, memory) = self.range("memory");
        let together = pod
            .containers()
            .filter(|(role, _)| matches!(role, Role::Main | Role::Sidecar))
            .count()
            .max(1);
        let share = |resource| {
            number(ResourceRequirements(&self.pod).requests(), resource)
                .map(|total| total / together as u64)
        };
        let memory_request = memory_request.or_else(|| share("memory")).unwrap_or(0);
        // With a single container, the pod's limits are simply the container's, so the runtime does
        // not need to track a shared total.
        let shared = |resource| limit(&self.pod, resource).filter(|_| together > 1);
        Limits {
            memory,
            memory_request,
            cpu_millis,
            cpu_weight: cpu_request
                .or_else(|| share("cpu"))
                .or(cpu_millis)
                .unwrap_or(0),
            fuel: number(ResourceRequirements(&self.own).limits(), FUEL),
            fuel_per_second: number(ResourceRequirements(&self.own).limits(), FUEL_PER_SECOND),
            oom_score_adjust: security::oom_score_adjust(
                pod,
                memory_request,
                config.capacity.memory,
            ),
            processes: config.processes_max,
            shared: SharedLimits {
                memory: shared("memory"),
                cpu_millis: shared("cpu"),
            },
        }
    }
}

/// Returns a resource's limit. As in Kubernetes, zero means no limit.
fn limit(resources: &Value, resource: &str) -> Option<u64> {
    number(ResourceRequirements(resources).limits(), resource).filter(|limit| *limit > 0)
}

fn number(list: ResourceList<'_>, resource: &str) -> Option<u64> {
    u64::try_from(count(resource, list.get(resource)?)).ok()
}

/// Converts a quantity to millicores for `cpu`, and to whole units otherwise.
pub(crate) fn count(resource: &str, amount: Quantity) -> i64 {
    if resource == "cpu" {
        amount.millis()
    } else {
        amount.units()
    }
}
