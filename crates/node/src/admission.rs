//! Whether a node takes a pod at all: pods may be bound by hand, past the scheduler.
//!
//! A pod that is refused is `Failed` at once, with the kubelet's reason. What runs already is never asked again.
//!
//! Source of the rules and texts: the kubelet's `predicateAdmitHandler` and its lifecycle handlers.

use std::collections::BTreeMap;

use coracle_api::selector::{Operator, Requirement};
use coracle_api::{Uid, pod};
use serde_json::Value;

use crate::pod_spec::PodView;
use crate::{NodeConfig, size};

/// Resources of this domain are settings of a pod's runtime, not something a node runs out of.
const OWN_DOMAIN: &str = "coracle.dev/";

/// The reason of a resize that even an empty node could not give.
pub(crate) const INFEASIBLE: &str = "Infeasible";

/// Why a pod is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// `status.reason`.
    pub(crate) reason: &'static str,
    /// The Event's message, and what follows `Pod was rejected: ` in `status.message`.
    pub(crate) message: String,
}

/// Amounts by resource: thousandths for `cpu`, else whole units.
type Amounts = BTreeMap<String, i64>;

/// What the pods of a node ask for together: a node may have ten thousand of them, which nobody adds up for each new one.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pods: BTreeMap<Uid, Amounts>,
    used: Amounts,
    /// Whether a pod gave room back since the agent last tried the deferred resizes.
    pub(crate) has_freed: bool,
}

impl Ledger {
    /// Notes a pod that takes up room. Only [`Self::resize`] changes its amounts.
    pub(crate) fn add(&mut self, pod: &PodView) {
        if !self.pods.contains_key(&pod.uid) {
            let own = requests(&pod.value["spec"]);
            combine(&mut self.used, own.clone(), i64::saturating_add);
            self.pods.insert(pod.uid.clone(), own);
        }
    }

    /// A pod takes up none any more.
    pub(crate) fn remove(&mut self, uid: &Uid) {
        if let Some(own) = self.pods.remove(uid) {
            combine(&mut self.used, own, i64::saturating_sub);
            self.has_freed = true;
        }
    }

    /// Gives a pod the room of its new size. The error is the reason and the message of `PodResizePending`.
    pub(crate) fn resize(&mut self, wanted: &PodView, config: &NodeConfig) -> Result<(), Rejection> {
        let requests = requests(&wanted.value["spec"]);
        for resource in pod::RESIZABLE {
            let of = |amounts: &Amounts| amounts.get(resource).copied().unwrap_or_default();
            let (requested, held) = (of(&requests), self.pods.get(&wanted.uid).map_or(0, of));
            let (used, capacity) = (of(&self.used).saturating_sub(held), capacity(config, resource));
            if requested > held && requested > capacity.saturating_sub(used) {
                let reason = if requested > capacity { INFEASIBLE } else { "Deferred" };
                return Err(Rejection { reason, ..insufficient(resource, requested, used, capacity) });
            }
        }
        self.remove(&wanted.uid);
        self.add(wanted);
        Ok(())
    }
}

/// Whether a node with these labels takes `pod` beside the pods that it has.
pub(crate) fn check(
    pod: &PodView,
    others: &Ledger,
    config: &NodeConfig,
    labels: &BTreeMap<String, String>,
) -> Result<(), Rejection> {
    let spec = &pod.value["spec"];
    let (used, pods) = (&others.used, others.pods.len() as i64);
    let limit = i64::from(config.capacity.pods);
    if pods >= limit {
        return Err(insufficient("pods", 1, pods, limit));
    }
    let managed = |resource: &str| !is_extended(resource) || config.extended.contains_key(resource);
    let requests = requests(spec).into_iter().filter(|(resource, requested)| *requested > 0 && managed(resource));
    for (resource, requested) in requests {
        let (used, capacity) = (used.get(&resource).copied().unwrap_or_default(), capacity(config, &resource));
        if requested > capacity.saturating_sub(used) {
            return Err(insufficient(&resource, requested, used, capacity));
        }
    }
    if !selects(spec, &config.name, labels) {
        let message = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Err(Rejection { reason: "NodeAffinity", message: message.into() });
    }
    let os = spec["os"]["name"].as_str();
    if os.is_some_and(|os| labels.get("kubernetes.io/os").is_some_and(|own| own != os)) {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Rejection { reason: "PodOSNotSupported", message: message.into() });
    }
    Ok(())
}

/// Whether a resource is none of Kubernetes' own, so that a node may not know of it: then others manage it, or nobody does, and the node
/// takes the pod.
pub(crate) fn is_extended(resource: &str) -> bool {
    resource.split_once('/').is_some_and(|(domain, _)| !domain.ends_with("kubernetes.io"))
}

fn capacity(config: &NodeConfig, resource: &str) -> i64 {
    let amount = match resource {
        "cpu" => config.capacity.cpu_millis,
        "memory" => config.capacity.memory,
        other => config.extended.get(other).copied().unwrap_or_default(),
    };
    i64::try_from(amount).unwrap_or(i64::MAX)
}

fn insufficient(resource: &str, requested: i64, used: i64, capacity: i64) -> Rejection {
    let reason = match resource {
        "cpu" => "OutOfcpu",
        "memory" => "OutOfmemory",
        "pods" => "OutOfpods",
        "ephemeral-storage" => "OutOfephemeral-storage",
        // A device that nobody here can allocate.
        _ => "UnexpectedAdmissionError",
    };
    let message = format!(
        "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
    );
    Rejection { reason, message }
}

/// The room that a pod takes.
fn requests(spec: &Value) -> Amounts {
    let counted = pod::requests(spec).into_iter().filter(|(name, _)| !name.starts_with(OWN_DOMAIN));
    counted
        .map(|(name, amount)| {
            let number = size::count(&name, amount);
            (name, number)
        })
        .collect()
}

fn combine(into: &mut Amounts, other: Amounts, with: impl Fn(i64, i64) -> i64) {
    for (resource, amount) in other {
        let own = into.entry(resource).or_default();
        *own = with(*own, amount);
    }
}

/// Whether `nodeSelector` and the required node affinity mean this node.
fn selects(spec: &Value, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let selector = spec["nodeSelector"].as_object().into_iter().flatten();
    let selected = selector.into_iter().all(|(key, value)| labels.get(key).map(String::as_str) == value.as_str());
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    selected && (required.is_null() || items(&required["nodeSelectorTerms"]).any(|term| meets(term, name, labels)))
}

/// Whether a node meets all of a term; a term without requirements means no node.
fn meets(term: &Value, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let fields = BTreeMap::from([("metadata.name".to_owned(), name.to_owned())]);
    let holds = |list: &Value, of: &BTreeMap<String, String>| {
        items(list).all(|expression| requirement(expression).is_some_and(|requirement| requirement.matches(of)))
    };
    let (expressions, on_fields) = (&term["matchExpressions"], &term["matchFields"]);
    items(expressions).chain(items(on_fields)).next().is_some()
        && holds(expressions, labels)
        && holds(on_fields, &fields)
}

fn requirement(expression: &Value) -> Option<Requirement> {
    let operator = match expression["operator"].as_str()? {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };
    let values = items(&expression["values"]).filter_map(|value| value.as_str().map(str::to_owned)).collect();
    Some(Requirement { key: expression["key"].as_str()?.to_owned(), operator, values })
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
