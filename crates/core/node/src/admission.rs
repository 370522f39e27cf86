//! Pod admission. The node runs its own checks, because a pod can be bound by hand, bypassing the
//! scheduler.
//!
//! A rejected pod becomes `Failed` immediately, with the kubelet's reason. The node never checks a
//! running pod again.
//!
//! The rules and messages come from the kubelet's `predicateAdmitHandler` and its lifecycle
//! handlers.

use std::collections::BTreeMap;

use coracle_api::Uid;
use coracle_api::selector::RequiredNodes;
use coracle_api::typed::{HostPort, PodSpec, Sysctl};
use coracle_api::well_known::OS_LABEL;
use coracle_api::workload::pod;
use coracle_api::workload::taint::MEMORY_PRESSURE;
use coracle_api::workload::taint::{Taint, tolerations_of};
use coracle_base::Collect as _;

use crate::spec::pod_spec::PodView;
use crate::spec::size;
use crate::{NodeConfig, Signal, reasons};

/// The reason for a resize that would not fit even on an empty node.
pub(crate) const INFEASIBLE: &str = "Infeasible";

/// The reason why a pod was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// `status.reason`.
    pub(crate) reason: &'static str,
    /// The Event's message, which also follows `Pod was rejected: ` in `status.message`.
    pub(crate) message: String,
}

/// Amounts by resource: millicores for `cpu`, and whole units otherwise.
type Amounts = BTreeMap<String, i64>;

/// The total requests of a node's pods. A running total avoids summing ten thousand pods for each
/// new one.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The pod that holds each host port.
    ports: BTreeMap<HostPort, Uid>,
    pods: BTreeMap<Uid, Amounts>,
    used: Amounts,
    /// Whether a pod has released resources since the agent last retried the deferred resizes.
    pub(crate) has_freed: bool,
}

impl Ledger {
    /// Records a pod's requests and host ports. Only [`Self::resize`] changes the amounts
    /// afterward.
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
        // Build the smallest key with this port number, so that the range starts at its first
        // entry.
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

    /// Releases a pod's resources and host ports.
    pub(crate) fn remove(&mut self, uid: &Uid) {
        self.ports.retain(|_, holder| holder != uid);
        if let Some(own) = self.pods.remove(uid) {
            combine(&mut self.used, own, i64::saturating_sub);
            self.has_freed = true;
        }
    }

    /// Updates a pod's requests if they fit. The error holds the reason and message for
    /// `PodResizePending`.
    pub(crate) fn resize(
        &mut self,
        desired: &PodView,
        config: &NodeConfig,
    ) -> Result<(), Rejection> {
        let requests = requests(desired.spec());
        for resource in pod::RESIZABLE {
            let of = |amounts: &Amounts| amounts.get(resource).copied().unwrap_or_default();
            let requested = of(&requests);
            let held = self.pods.get(&desired.uid).map_or(0, of);
            let used = of(&self.used).saturating_sub(held);
            let capacity = capacity(config, resource);
            // Shrinking is always allowed, even on an overcommitted node.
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
        self.remove(&desired.uid);
        self.add(desired);
        Ok(())
    }
}

/// Checks whether a node with these labels can admit `pod` alongside its other pods.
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

/// Checks whether a node under these pressure conditions can admit `pod`. Memory pressure alone
/// excludes only `BestEffort` pods.
pub(crate) fn check_pressure(
    pod: &PodView,
    pressure: &BTreeMap<&str, String>,
) -> Result<(), Rejection> {
    let taint = Taint::no_schedule(MEMORY_PRESSURE);
    let withstands = |condition: &&str| {
        pod.is_immune_to(condition)
            || (*condition == Signal::Memory.condition()
                && (pod.qos_class() != "BestEffort"
                    || taint.is_tolerated(&tolerations_of(&pod.object))))
    };
    if pressure.keys().all(withstands) || pod.is_critical() {
        return Ok(());
    }
    let conditions = pressure.keys().copied().collect::<Vec<_>>().join(" ");
    // The list format and the trailing space match the kubelet's message.
    Err(Rejection {
        reason: reasons::EVICTED,
        message: format!("The node had condition: [{conditions}]. "),
    })
}

/// Returns whether a sysctl is safe, meaning that it cannot affect other pods. The name may use
/// dots or slashes.
fn is_safe(sysctl: &str) -> bool {
    pod::SAFE_SYSCTLS
        .iter()
        .any(|(safe, _)| *safe == sysctl || safe.split('.').eq(sysctl.split('/')))
}

/// Returns whether this is an extended resource. Admission ignores extended resources that the node
/// does not know.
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

/// Returns the requests that count against the node's capacity.
fn requests(spec: PodSpec<'_>) -> Amounts {
    let counted = pod::requests(spec.json())
        .into_iter()
        .filter(|(name, _)| !name.starts_with(pod::RUNTIME_RESOURCE_PREFIX));
    counted
        .map(|(name, amount)| {
            let number = size::count(&name, amount);
            (name, number)
        })
        .collect_map()
}

fn combine(into: &mut Amounts, other: Amounts, with: impl Fn(i64, i64) -> i64) {
    for (resource, amount) in other {
        let own = into.entry(resource).or_default();
        *own = with(*own, amount);
    }
}
