//! How objects count against a ResourceQuota. Admission and the quota controller share these rules,
//! so their sums agree.
//!
//! Source: <https://kubernetes.io/docs/concepts/policy/resource-quotas/>.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use crate::json::list;
use crate::resources::{PERSISTENT_VOLUME_CLAIMS, PODS, RESOURCE_CLAIMS, SERVICES};
use crate::typed::{
    ContainerStatus, PersistentVolumeClaim, Pod, PodSpec, PodStatus, ResourceList,
    ResourceRequirements,
};
pub use crate::workload::pod::Amounts;
use crate::workload::pod::{amounts, peak};
use crate::{GroupResource, Quantity, storage};

const OF_STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// The maximum number of devices per claim. A request for all devices counts as this many.
const DEVICES_MAX: i64 = 32;

/// Returns the resource whose objects count against a name in `spec.hard`, if there is one.
pub fn resource_of(name: &str) -> Option<GroupResource> {
    let named = |name: &str| {
        let (resource, group) = name.split_once('.').unwrap_or((name, ""));
        GroupResource {
            group: group.to_owned().into(),
            resource: resource.to_owned().into(),
        }
    };
    match name {
        "count/events" | "count/events.events.k8s.io" => None,
        "configmaps"
        | "persistentvolumeclaims"
        | "pods"
        | "replicationcontrollers"
        | "resourcequotas"
        | "secrets"
        | "services" => Some(named(name)),
        "services.loadbalancers" | "services.nodeports" => Some(SERVICES),
        _ if name == "requests.storage" || name.contains(OF_STORAGE_CLASS) => {
            Some(PERSISTENT_VOLUME_CLAIMS)
        }
        _ if name.ends_with(OF_DEVICE_CLASS) => Some(RESOURCE_CLAIMS),
        _ if is_compute(name) || (name.starts_with("requests.") && name.contains('/')) => {
            Some(PODS)
        }
        _ => name.strip_prefix("count/").map(named),
    }
}

fn is_compute(name: &str) -> bool {
    let requested = name.strip_prefix("requests.").unwrap_or(name);
    requested.starts_with("hugepages-")
        || matches!(
            name.strip_prefix("limits.").unwrap_or(requested),
            "cpu" | "memory" | "ephemeral-storage"
        )
}

/// A parsed ResourceQuota. Each revision is parsed once.
#[derive(Debug, Deserialize)]
#[serde(from = "Value")]
pub struct Quota {
    /// The names of `spec.hard`, by the resource whose objects count against them.
    pub names: BTreeMap<GroupResource, BTreeSet<String>>,
    scopes: Vec<Scope>,
}

#[derive(Debug)]
struct Scope {
    name: String,
    /// Whether the operator is `NotIn` or `DoesNotExist`.
    negated: bool,
    /// The values to match. An empty set matches any value.
    values: BTreeSet<String>,
}

impl From<Value> for Quota {
    fn from(quota: Value) -> Self {
        let spec = &quota["spec"];
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        for name in spec["hard"]
            .as_object()
            .into_iter()
            .flat_map(serde_json::Map::keys)
        {
            if let Some(resource) = resource_of(name) {
                names.entry(resource).or_default().insert(name.clone());
            }
        }
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        // `spec.scopes` lists bare names, while `scopeSelector` lists objects with a `scopeName`.
        let scope = |one: &Value| Scope {
            name: text(one.get("scopeName").unwrap_or(one)),
            negated: matches!(one["operator"].as_str(), Some("NotIn" | "DoesNotExist")),
            values: list(&one["values"]).iter().map(text).collect(),
        };
        let scopes = list(&spec["scopes"])
            .iter()
            .chain(list(&spec["scopeSelector"]["matchExpressions"]));
        Self {
            names,
            scopes: scopes.map(scope).collect(),
        }
    }
}

impl Quota {
    /// Whether an object lies in every scope of the quota.
    pub fn covers(&self, usage: &Usage) -> bool {
        self.scopes.iter().all(|scope| {
            let holds = |value: &Option<String>| {
                let is_in = value
                    .as_ref()
                    .is_some_and(|value| scope.values.is_empty() || scope.values.contains(value));
                is_in != scope.negated
            };
            usage
                .scopes
                .iter()
                .any(|(name, value)| *name == scope.name && holds(value))
        })
    }
}

/// The reason why a ResourceQuota rejects a charge.
#[derive(Debug, thiserror::Error)]
pub enum ChargeError {
    #[error("status unknown for quota: {quota}, resources: {resource}")]
    StatusUnknown { quota: String, resource: String },
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded {
        quota: String,
        requested: String,
        used: String,
        limited: String,
    },
}

/// Checks that the quota with this name and `status` has room for more of some amounts.
///
/// # Errors
///
/// Fails if an amount would exceed its limit, or if the quota has not counted it yet.
pub fn check_room(
    quota: &str,
    status: &Value,
    amounts: &[(String, Quantity)],
) -> Result<(), ChargeError> {
    let mut exceeded = Vec::new();
    for (name, amount) in amounts {
        let hard = &status["hard"][name];
        let Some((used, limit)) = Quantity::of(&status["used"][name]).zip(Quantity::of(hard))
        else {
            return Err(ChargeError::StatusUnknown {
                quota: quota.to_owned(),
                resource: name.clone(),
            });
        };
        if used.plus(*amount) > limit {
            exceeded.push(
                [*amount, used, limit]
                    .map(|figure| format!("{name}={}", figure.written_like(hard))),
            );
        }
    }
    if exceeded.is_empty() {
        return Ok(());
    }
    let [requested, used, limited] = [0, 1, 2].map(|at| {
        exceeded
            .iter()
            .map(|row| &*row[at])
            .collect::<Vec<_>>()
            .join(",")
    });
    Err(ChargeError::Exceeded {
        quota: quota.to_owned(),
        requested,
        used,
        limited,
    })
}

/// The quota usage of one object.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The amounts used, keyed by the names in `spec.hard`.
    pub amounts: Amounts,
    /// The scopes that apply to the object, each with the object's value for that scope.
    scopes: Vec<(&'static str, Option<String>)>,
}

impl Usage {
    /// Computes an object's usage. Only pods, Services, PersistentVolumeClaims and ResourceClaims
    /// are inspected. Any other object just counts as one.
    pub fn of(resource: &GroupResource, object: &Value) -> Self {
        let mut usage = Self::default();
        usage.count(format!("count/{resource}"), 1);
        if *resource == PODS {
            usage.add_pod(object);
            return usage;
        }
        usage.count(resource.to_string(), 1);
        if *resource == SERVICES {
            usage.add_service(&object["spec"]);
        } else if *resource == PERSISTENT_VOLUME_CLAIMS {
            usage.add_claim(object);
        } else if *resource == RESOURCE_CLAIMS {
            usage.add_devices(&object["spec"]["devices"]);
        }
        usage
    }

    fn count(&mut self, name: impl Into<String>, number: i64) {
        let sum = self.amounts.entry(name.into()).or_default();
        *sum = sum.plus(Quantity::from_units(number));
    }

    fn add_pod(&mut self, pod: &Value) {
        let spec = &pod["spec"];
        let status = &pod["status"];
        let lifetime = if spec["activeDeadlineSeconds"].is_null() {
            "NotTerminating"
        } else {
            "Terminating"
        };
        let effort = if status["qosClass"] == "BestEffort" {
            "BestEffort"
        } else {
            "NotBestEffort"
        };
        let crossing = crosses_namespaces(&spec["affinity"]).then_some("CrossNamespacePodAffinity");
        self.scopes.extend(
            [lifetime, effort]
                .into_iter()
                .chain(crossing)
                .map(|scope| (scope, Some(String::new()))),
        );
        self.scopes.push((
            "PriorityClass",
            spec["priorityClassName"].as_str().map(str::to_owned),
        ));
        // A terminated pod still counts against `count/pods`, but not against `pods` or compute
        // resources.
        if Pod(pod).is_terminal() {
            return;
        }
        self.count("pods", 1);
        for list in ["requests", "limits"] {
            for (name, amount) in pod_total(spec, status, list) {
                self.amounts.insert(format!("{list}.{name}"), amount);
                // In a quota, a bare name such as `cpu` is a synonym for `requests.cpu`.
                if list == "requests" && is_compute(&name) {
                    self.amounts.insert(name, amount);
                }
            }
        }
    }

    fn add_service(&mut self, spec: &Value) {
        self.count(
            "services.loadbalancers",
            (spec["type"] == "LoadBalancer").into(),
        );
        if matches!(spec["type"].as_str(), Some("NodePort" | "LoadBalancer")) {
            let opens = |port: &&Value| {
                spec["allocateLoadBalancerNodePorts"] != false || port["nodePort"].is_number()
            };
            self.count(
                "services.nodeports",
                list(&spec["ports"]).iter().filter(opens).count() as i64,
            );
        }
    }

    fn add_claim(&mut self, claim: &Value) {
        let status = &claim["status"];
        let allocated = Quantity::of(&status["allocatedResources"]["storage"]).unwrap_or_default();
        let bytes = PersistentVolumeClaim(claim)
            .requested()
            .max(allocated)
            .units();
        self.count("requests.storage", bytes);
        if let Some(class) = storage::class_name(claim) {
            self.count(format!("{class}{OF_STORAGE_CLASS}requests.storage"), bytes);
            self.count(
                format!("{class}{OF_STORAGE_CLASS}persistentvolumeclaims"),
                1,
            );
        }
        let classes = [
            &claim["spec"]["volumeAttributesClassName"],
            &status["currentVolumeAttributesClassName"],
            &status["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
        ];
        let named = classes
            .into_iter()
            .filter_map(Value::as_str)
            .filter(|name| !name.is_empty());
        self.scopes
            .extend(named.map(|name| ("VolumeAttributesClass", Some(name.to_owned()))));
        // Record the scope without a value, so that `NotIn` and `DoesNotExist` can match.
        if self.scopes.is_empty() {
            self.scopes.push(("VolumeAttributesClass", None));
        }
    }

    fn add_devices(&mut self, devices: &Value) {
        for request in list(&devices["requests"]) {
            // Any of the alternatives may be chosen, so count the largest request for each class.
            let mut most = BTreeMap::<&str, i64>::new();
            for one in list(&request["firstAvailable"])
                .iter()
                .chain(request.get("exactly"))
            {
                let count = most
                    .entry(one["deviceClassName"].as_str().unwrap_or_default())
                    .or_default();
                *count = one["count"].as_i64().unwrap_or(DEVICES_MAX).max(*count);
            }
            for (class, count) in most {
                self.count(format!("{class}{OF_DEVICE_CLASS}"), count);
            }
        }
    }
}

fn crosses_namespaces(affinity: &Value) -> bool {
    let lists = ["podAffinity", "podAntiAffinity"]
        .into_iter()
        .filter_map(|kind| affinity[kind].as_object());
    let terms = lists.flat_map(serde_json::Map::values).flat_map(list);
    let mut terms = terms.map(|term| term.get("podAffinityTerm").unwrap_or(term));
    terms.any(|term| !list(&term["namespaces"]).is_empty() || !term["namespaceSelector"].is_null())
}

/// The `requests` or `limits` of a whole pod: the peak of its containers or its own
/// `spec.resources`, plus its overhead.
///
/// During a resize, a container or pod counts with the larger of its spec and its status. Pass null
/// as `status` to use only the spec.
pub fn pod_total(spec: &Value, status: &Value, list: &str) -> Amounts {
    let spec = PodSpec(spec);
    let status = PodStatus(status);
    let larger = |requested: ResourceRequirements<'_>, actual: ResourceRequirements<'_>| {
        let mut larger = amounts(ResourceList(&requested.json()[list]));
        for (name, amount) in &mut larger {
            *amount = ResourceList(&actual.json()[list])
                .get(name)
                .unwrap_or_default()
                .max(*amount);
        }
        larger
    };
    let mut total = peak(spec, |container| {
        let reported = status
            .init_and_main_statuses()
            .find(|one| one.name() == container.name());
        larger(
            container.resources(),
            reported.map_or(
                ResourceRequirements(&Value::Null),
                ContainerStatus::resources,
            ),
        )
    });
    // Pod-level resources replace the containers' total instead of adding to it.
    total.extend(larger(spec.resources(), status.resources()));
    for (name, overhead) in amounts(spec.overhead()) {
        // A resource without a limit stays unlimited, so overhead only adds to existing limits.
        if list == "requests" || total.contains_key(&name) {
            let sum = total.entry(name).or_default();
            *sum = sum.plus(overhead);
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shrinking_pod_keeps_its_quota_until_its_node_has_resized_it() {
        let [spec, status] =
            ["1", "2"].map(|cpu| serde_json::json!({"resources": {"requests": {"cpu": cpu}}}));
        assert_eq!(pod_total(&spec, &status, "requests")["cpu"].units(), 2);
    }
}
