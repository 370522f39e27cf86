//! Whether a node takes a pod at all: pods may be bound by hand, past the scheduler.
//!
//! A pod that is refused is `Failed` at once, with the kubelet's reason. The node never checks a
//! running pod again.
//!
//! Source of the rules and texts: the kubelet's `predicateAdmitHandler` and its lifecycle handlers.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::Uid;
use coracle_api::selector::RequiredNodes;
use coracle_api::typed::{HostPort, PodSpec, Sysctl};
use coracle_api::well_known::OS_LABEL;
use coracle_api::workload::pod;
use coracle_api::workload::taint::MEMORY_PRESSURE;
use coracle_api::workload::taint::{Taint, tolerations_of};

use crate::spec::pod_spec::PodView;
use crate::spec::size;
use crate::{NodeConfig, Signal, reasons};

/// The reason of a resize that even an empty node could not give.
pub(crate) const INFEASIBLE: &str = "Infeasible";

/// Why a pod is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// `status.reason`.
    pub(crate) reason: &'static str,
    /// The Event's message, which also follows `Pod was rejected: ` in `status.message`.
    pub(crate) message: String,
}

/// Amounts by resource: thousandths for `cpu`, else whole units.
type Amounts = BTreeMap<String, i64>;

/// The total requests of a node's pods. A running total avoids summing ten thousand pods for each
/// new one.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The pod that holds each host port.
    ports: BTreeMap<HostPort, Uid>,
    pods: BTreeMap<Uid, Amounts>,
    used: Amounts,
    /// Whether a pod gave room back since the agent last tried the deferred resizes.
    pub(crate) has_freed: bool,
}

impl Ledger {
    /// Notes a pod that takes up room. Only [`Self::resize`] changes its amounts.
    pub(crate) fn add(&mut self, pod: &PodView) {
        if !self.pods.contains_key(&pod.uid) {
            let own = requests(pod.spec());
            combine(&mut self.used, own.clone(), i64::saturating_add);
            self.pods.insert(pod.uid.clone(), own);
            for port in pod.spec().host_ports() {
                self.ports.insert(port, pod.uid.clone());
            }
        }
    }

    fn is_taken(&self, port: &HostPort) -> bool {
        let first = HostPort {
            address: None,
            container_port: 0,
            ..*port
        };
        let from_first = self.ports.range(first..).map(|(taken, _)| taken);
        from_first
            .take_while(|taken| taken.number == port.number)
            .any(|taken| taken.conflicts_with(port))
    }

    /// A pod takes up none any more.
    pub(crate) fn remove(&mut self, uid: &Uid) {
        self.ports.retain(|_, holder| holder != uid);
        if let Some(own) = self.pods.remove(uid) {
            combine(&mut self.used, own, i64::saturating_sub);
            self.has_freed = true;
        }
    }

    /// Gives a pod the room of its new size. The error is the reason and the message of
    /// `PodResizePending`.
    pub(crate) fn resize(
        &mut self,
        wanted: &PodView,
        config: &NodeConfig,
    ) -> Result<(), Rejection> {
        let requests = requests(wanted.spec());
        for resource in pod::RESIZABLE {
            let of = |amounts: &Amounts| amounts.get(resource).copied().unwrap_or_default();
            let requested = of(&requests);
            let held = self.pods.get(&wanted.uid).map_or(0, of);
            let used = of(&self.used).saturating_sub(held);
            let capacity = capacity(config, resource);
            if requested > held && requested > capacity.saturating_sub(used) {
                let reason = if requested > capacity {
                    INFEASIBLE
                } else {
                    "Deferred"
                };
                return Err(Rejection {
                    reason,
                    ..insufficient(resource, requested, used, capacity)
                });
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
    let spec = pod.spec();
    let mut sysctls = spec.security_context().sysctls().map(Sysctl::name);
    if let Some(name) = sysctls.find(|name| !is_safe(name)) {
        return Err(Rejection {
            reason: "SysctlForbidden",
            message: format!("forbidden sysctl: {name:?} not allowlisted"),
        });
    }
    let used = &others.used;
    let pods = others.pods.len() as i64;
    let limit = i64::from(config.capacity.pods);
    if pods >= limit {
        return Err(insufficient("pods", 1, pods, limit));
    }
    let managed = |resource: &str| !is_extended(resource) || config.extended.contains_key(resource);
    let requests = requests(spec)
        .into_iter()
        .filter(|(resource, requested)| *requested > 0 && managed(resource));
    for (resource, requested) in requests {
        let used = used.get(&resource).copied().unwrap_or_default();
        let capacity = capacity(config, &resource);
        if requested > capacity.saturating_sub(used) {
            return Err(insufficient(&resource, requested, used, capacity));
        }
    }
    if !RequiredNodes::of(spec).matches(&config.name, labels) {
        let message =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Err(Rejection {
            reason: "NodeAffinity",
            message: message.into(),
        });
    }
    if spec.host_ports().any(|port| others.is_taken(&port)) {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        return Err(Rejection {
            reason: "NodePorts",
            message: message.into(),
        });
    }
    let os = spec.os().name();
    if !os.is_empty() && labels.get(OS_LABEL).is_some_and(|own| own != os) {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Rejection {
            reason: "PodOSNotSupported",
            message: message.into(),
        });
    }
    Ok(())
}

/// Whether a node with these true pressure conditions takes `pod`. Memory pressure alone keeps only
/// `BestEffort` pods out.
pub(crate) fn check_pressure(pod: &PodView, pressure: &BTreeSet<&str>) -> Result<(), Rejection> {
    if pressure.is_empty() || pod.is_critical() {
        return Ok(());
    }
    let taint = Taint::no_schedule(MEMORY_PRESSURE);
    if pressure
        .iter()
        .all(|condition| *condition == Signal::Memory.condition())
        && (pod.qos_class() != "BestEffort" || taint.is_tolerated(&tolerations_of(&pod.object)))
    {
        return Ok(());
    }
    let conditions = pressure.iter().copied().collect::<Vec<_>>().join(" ");
    Err(Rejection {
        reason: reasons::EVICTED,
        message: format!("The node had condition: [{conditions}]. "),
    })
}

/// Whether a sysctl cannot affect other pods. Its name has either dots or slashes.
fn is_safe(sysctl: &str) -> bool {
    pod::SAFE_SYSCTLS
        .iter()
        .any(|(safe, _)| *safe == sysctl || safe.split('.').eq(sysctl.split('/')))
}

/// Whether a resource is an extended one. A node admits a pod that requests an extended resource
/// unknown to the node.
pub(crate) fn is_extended(resource: &str) -> bool {
    resource
        .split_once('/')
        .is_some_and(|(domain, _)| !domain.ends_with("kubernetes.io"))
}

fn capacity(config: &NodeConfig, resource: &str) -> i64 {
    i64::try_from(config.allocatable(resource)).unwrap_or(i64::MAX)
}

fn insufficient(resource: &str, requested: i64, used: i64, capacity: i64) -> Rejection {
    let reason = match resource {
        "cpu" => "OutOfcpu",
        "memory" => "OutOfmemory",
        "pods" => "OutOfpods",
        "ephemeral-storage" => "OutOfephemeral-storage",
        // A device that this node cannot allocate.
        _ => "UnexpectedAdmissionError",
    };
    let message = format!(
        "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
    );
    Rejection { reason, message }
}

/// The room that a pod takes.
fn requests(spec: PodSpec<'_>) -> Amounts {
    let counted = pod::requests(spec.json())
        .into_iter()
        .filter(|(name, _)| !name.starts_with(pod::RUNTIME_RESOURCE_PREFIX));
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
