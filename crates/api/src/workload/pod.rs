//! Facts about a pod's spec that the API server, the scheduler and the node must agree on.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Quantity;
use crate::json::{items, list};
use crate::typed::{Container, Node, PodSpec, ResourceList};

/// The entry of a node's `status.declaredFeatures` for the restart action `RestartAllContainers`.
pub const FEATURE_RESTART_ALL: &str = "RestartAllContainersOnContainerExits";
/// The entry for a resize of `spec.resources`.
pub const FEATURE_RESIZE_POD: &str = "InPlacePodLevelResourcesVerticalScaling";
/// The entry for a resize of an init container that is no sidecar.
pub const FEATURE_RESIZE_INIT: &str = "InPlacePodVerticalScalingInitContainers";

/// The lists of a spec whose containers have resources, each with the list of their statuses.
pub const CONTAINER_LISTS: [(&str, &str); 2] = [
    ("initContainers", "initContainerStatuses"),
    ("containers", "containerStatuses"),
];

/// The resources that a resize may change.
pub const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Resources with this prefix are settings of a pod's runtime, so a node never runs out of them.
pub const RUNTIME_RESOURCE_PREFIX: &str = "coracle.dev/";

/// The sysctls that concern the pod alone, each with the minor version of Kubernetes that first
/// allowed it.
pub const SAFE_SYSCTLS: [(&str, i64); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.tcp_wmem", 32),
];

/// Amounts by the name of their resource.
pub type Amounts = BTreeMap<String, Quantity>;

/// Whether a pod in this phase has ended for good.
pub fn is_terminal(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Whether an init container with this `restartPolicy` keeps running beside the main containers.
pub fn is_sidecar(restart_policy: &str) -> bool {
    restart_policy == "Always"
}

/// The init containers of a spec, then its main containers.
pub fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    PodSpec(spec)
        .init_and_main_containers()
        .map(Container::json)
}

/// The amount in a JSON string or number; `None` for every other value.
pub fn quantity(value: &Value) -> Option<Quantity> {
    Quantity::of(value)
}

/// The room that a pod takes on its node: `spec.resources` or else its containers' requests, and
/// its overhead.
pub fn requests(spec: &Value) -> Amounts {
    let spec = PodSpec(spec);
    requests_by(
        spec,
        |container| amounts(container.resources().requests()),
        spec.resources().requests(),
    )
}

/// The same for other amounts: `of` gives those of a container, and `whole` stands for
/// `spec.resources.requests`.
pub fn requests_by(
    spec: PodSpec<'_>,
    of: impl Fn(Container<'_>) -> Amounts,
    whole: ResourceList<'_>,
) -> Amounts {
    let mut sum = peak(spec, of);
    sum.extend(amounts(whole));
    combine(&mut sum, amounts(spec.overhead()), Quantity::plus);
    sum
}

/// The highest sum of `requests` or `limits` over the containers that run at one time.
pub fn of_containers(spec: &Value, list: &str) -> Amounts {
    peak(PodSpec(spec), |container| {
        amounts(ResourceList(&container.resources().json()[list]))
    })
}

/// Source:
/// <https://kubernetes.io/docs/concepts/workloads/pods/sidecar-containers/#resource-sharing-within-containers>.
pub(crate) fn peak(spec: PodSpec<'_>, of: impl Fn(Container<'_>) -> Amounts) -> Amounts {
    let mut running = Amounts::new();
    let mut peak = Amounts::new();

    for container in spec.init_containers() {
        let mut own = of(container);
        if container.is_sidecar() {
            combine(&mut running, own, Quantity::plus);
            continue;
        }
        // The final sum covers the sidecars' other resources. A pass over them for each container
        // would be quadratic.
        for (name, amount) in &mut own {
            *amount = amount.plus(running.get(name).copied().unwrap_or_default());
        }
        combine(&mut peak, own, Quantity::max);
    }
    for container in spec.containers() {
        combine(&mut running, of(container), Quantity::plus);
    }
    combine(&mut running, peak, Quantity::max);
    running
}

/// The amounts of a list.
pub fn amounts(list: ResourceList<'_>) -> Amounts {
    list.entries()
        .map(|(name, amount)| (name.to_owned(), amount))
        .collect()
}

fn combine(into: &mut Amounts, other: Amounts, with: fn(Quantity, Quantity) -> Quantity) {
    for (name, amount) in other {
        let own = into.entry(name).or_default();
        *own = with(*own, amount);
    }
}

/// The action of a restart rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartAction {
    /// `Restart`: the container starts again.
    Container,
    /// `RestartAllContainers`: the pod begins again with its first init container.
    AllContainers,
}

/// The action of the first of a container's `restartPolicyRules` that matches an exit code; `None`:
/// its policy decides.
pub fn restart_action(rules: &Value, exit_code: i64) -> Option<RestartAction> {
    let rule = list(rules).iter().find(|rule| {
        let codes = &rule["exitCodes"];
        items(codes, "values").iter().any(|code| *code == exit_code)
            != (codes["operator"] == "NotIn")
    })?;
    Some(if restarts_all(rule) {
        RestartAction::AllContainers
    } else {
        RestartAction::Container
    })
}

/// Whether a spec has a rule that needs [`FEATURE_RESTART_ALL`].
pub fn may_restart_all(spec: &Value) -> bool {
    containers(spec)
        .flat_map(|container| items(container, "restartPolicyRules"))
        .any(restarts_all)
}

fn restarts_all(rule: &Value) -> bool {
    rule["action"] == "RestartAllContainers"
}

/// Whether a Node declares a feature.
pub fn is_declared(node: &Value, feature: &str) -> bool {
    Node(node)
        .status()
        .declared_features()
        .any(|declared| declared == feature)
}
