//! Whether a node takes a pod at all: pods may be bound by hand, past the scheduler.
//!
//! A pod that is refused is `Failed` at once, with the kubelet's reason. What runs already is never asked again.
//!
//! Source of the rules and texts: the kubelet's `predicateAdmitHandler` and its lifecycle handlers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api::selector::NodeTerm;
use coracle_api::{Quantity, Uid};
use serde_json::Value;

use crate::NodeConfig;
use crate::pod_spec::PodView;
use crate::pod_worker::host_ports;
use crate::runtime::HostPort;

/// Resources of this domain are settings of a pod's runtime, not something a node runs out of.
const OWN_DOMAIN: &str = "coracle.dev/";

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
    /// The pod that holds each host port, by number, UDP and address.
    ports: BTreeMap<(u16, bool, Option<IpAddr>), Uid>,
    pods: BTreeMap<Uid, Amounts>,
    used: Amounts,
}

impl Ledger {
    /// Notes a pod that takes up room; what it asks for cannot change.
    pub(crate) fn add(&mut self, pod: &PodView) {
        if !self.pods.contains_key(&pod.uid) {
            let own = requests(&pod.value["spec"]);
            combine(&mut self.used, own.clone(), i64::saturating_add);
            self.pods.insert(pod.uid.clone(), own);
            for port in host_ports(pod) {
                self.ports.insert((port.host_port, port.udp, port.address), pod.uid.clone());
            }
        }
    }

    /// A port without an address is open on all of them.
    fn is_taken(&self, port: &HostPort) -> bool {
        let from = self.ports.range((port.host_port, port.udp, None)..).map(|(taken, _)| *taken);
        from.take_while(|(number, udp, _)| (*number, *udp) == (port.host_port, port.udp))
            .any(|(.., address)| address.zip(port.address).is_none_or(|(taken, wanted)| taken == wanted))
    }

    /// A pod takes up none any more.
    pub(crate) fn remove(&mut self, uid: &Uid) {
        self.ports.retain(|_, holder| holder != uid);
        combine(&mut self.used, self.pods.remove(uid).unwrap_or_default(), i64::saturating_sub);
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
    if host_ports(pod).iter().any(|port| others.is_taken(port)) {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        return Err(Rejection { reason: "NodePorts", message: message.into() });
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
fn is_extended(resource: &str) -> bool {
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

/// What a pod asks for: its containers together, or the most that its init containers need at once; `spec.resources` instead
/// where it says so; and its overhead.
fn requests(spec: &Value) -> Amounts {
    let (mut sum, mut sidecars, mut peak) = (Amounts::new(), Amounts::new(), Amounts::new());
    for container in items(&spec["containers"]) {
        combine(&mut sum, amounts(&container["resources"]["requests"]), i64::saturating_add);
    }
    for container in items(&spec["initContainers"]) {
        let own = amounts(&container["resources"]["requests"]);
        // The sum covers the sidecars' other resources. Going over them for each container would be quadratic.
        let mut at_once: Amounts = own.keys().filter_map(|name| Some((name.clone(), *sidecars.get(name)?))).collect();
        combine(&mut at_once, own.clone(), i64::saturating_add);
        combine(&mut peak, at_once, i64::max);
        if container["restartPolicy"] == "Always" {
            combine(&mut sidecars, own, i64::saturating_add);
        }
    }
    combine(&mut sum, sidecars, i64::saturating_add);
    combine(&mut sum, peak, i64::max);
    sum.extend(amounts(&spec["resources"]["requests"]));
    combine(&mut sum, amounts(&spec["overhead"]), i64::saturating_add);
    sum
}

fn combine(into: &mut Amounts, other: Amounts, with: impl Fn(i64, i64) -> i64) {
    for (resource, amount) in other {
        let own = into.entry(resource).or_default();
        *own = with(*own, amount);
    }
}

/// Reads a `ResourceList`; what is no quantity counts as nothing.
fn amounts(list: &Value) -> Amounts {
    let named = list.as_object().into_iter().flatten().filter(|(name, _)| !name.starts_with(OWN_DOMAIN));
    let amount = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let quantity: Quantity = text.parse().unwrap_or_default();
        (name.clone(), if name == "cpu" { quantity.millis() } else { quantity.units() })
    };
    named.map(amount).collect()
}

/// Whether `nodeSelector` and the required node affinity mean this node.
fn selects(spec: &Value, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let selector = spec["nodeSelector"].as_object().into_iter().flatten();
    let selected = selector.into_iter().all(|(key, value)| labels.get(key).map(String::as_str) == value.as_str());
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    selected
        && (required.is_null()
            || items(&required["nodeSelectorTerms"]).any(|term| NodeTerm::of(term).matches(name, labels)))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
