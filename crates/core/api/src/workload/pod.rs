//! Facts about a pod's spec that the API server, the scheduler and the node must agree on.

use std::collections::BTreeMap;

use coracle_base::Collect as _;
use serde_json::Value;

use crate::Quantity;
use crate::json::{items, list};
use crate::typed::{Container, Node, PodSpec, ResourceList};

/// The entry of a node's `status.declaredFeatures` for the restart action `RestartAllContainers`.
pub const FEATURE_RESTART_ALL: &str = "RestartAllContainersOnContainerExits";
/// The declared feature for resizing `spec.resources`.
pub const FEATURE_RESIZE_POD: &str = "InPlacePodLevelResourcesVerticalScaling";
/// The declared feature for resizing an init container that is not a sidecar.
pub const FEATURE_RESIZE_INIT: &str = "InPlacePodVerticalScalingInitContainers";

/// The condition of a pod that terminates through no fault of its own.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The reason of that condition if the pod failed because its node lost its containers, for example
/// in a restart. It is specific to Coracle.
pub const LOST_BY_NODE: &str = "LostByNode";

/// The condition of a pod with TCP ports that listen only on its loopback interface. It is specific
/// to Coracle, and absent from a pod that never had such a port.
pub const LISTENS_ON_LOOPBACK: &str = "coracle.dev/ListensOnLoopback";

/// The condition of a pod whose programs cannot rely on any state of their own: each request or call
/// may get another instance, and none has created a file. It is specific to Coracle, and absent from
/// a pod for which it never held.
pub const STATELESS: &str = "coracle.dev/Stateless";

/// The condition of a pod with a WebAssembly service that gets more requests than it has instances
/// for. It is specific to Coracle, and absent from a pod that was never overloaded.
pub const OVERLOADED: &str = "coracle.dev/Overloaded";
/// The reason of [`OVERLOADED`] while requests wait for an instance.
pub const REQUESTS_QUEUED: &str = "RequestsQueued";
/// The reason of [`OVERLOADED`] while the node refuses requests with 503.
pub const REQUESTS_SHED: &str = "RequestsShed";

/// Builds the message of [`LISTENS_ON_LOOPBACK`].
pub fn loopback_message(ports: impl Iterator<Item = u16>) -> String {
    let ports: Vec<String> = ports.map(|port| port.to_string()).collect();
    format!(
        "Only the pod itself can reach these ports: {}",
        ports.join(", ")
    )
}

/// Returns the ports in a [`loopback_message`].
pub fn loopback_ports(message: &str) -> impl Iterator<Item = u16> {
    message
        .split([' ', ','])
        .filter_map(|word| word.parse().ok())
}

/// The spec fields that list containers with resources, each paired with the matching status field.
pub const CONTAINER_LISTS: [(&str, &str); 2] = [
    ("initContainers", "initContainerStatuses"),
    ("containers", "containerStatuses"),
];

/// The resources that a resize may change.
pub const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Resources with this prefix are settings of a pod's runtime, so a node never runs out of them.
pub const RUNTIME_RESOURCE_PREFIX: &str = "coracle.dev/";
/// The resource that limits the instructions of a container's whole lifetime.
pub const FUEL: &str = "coracle.dev/fuel";
/// The resource that limits a container's instructions per second.
pub const FUEL_PER_SECOND: &str = "coracle.dev/fuel-per-second";

/// Escapes a word of a container's command or the value of a variable, so that it arrives
/// unchanged. A node would otherwise expand `$(NAME)` and `$$` in it.
pub fn escape_references(text: &str) -> String {
    text.replace('$', "$$")
}

/// The sysctls that affect only the pod, each with the minor version of Kubernetes that first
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

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Whether a pod in this phase has terminated permanently.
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

/// The images of a spec's containers and image volumes, as the user wrote them.
pub fn images(spec: &Value) -> impl Iterator<Item = &str> {
    let mounted = items(spec, "volumes")
        .iter()
        .map(|volume| &volume["image"]["reference"]);
    containers(spec)
        .chain(items(spec, "ephemeralContainers"))
        .map(|container| &container["image"])
        .chain(mounted)
        .filter_map(Value::as_str)
}

/// Parses a JSON string or number as a quantity. Returns `None` for any other value.
pub fn quantity(value: &Value) -> Option<Quantity> {
    Quantity::of(value)
}

/// The resources that a pod reserves on its node: `spec.resources`, or else its containers'
/// requests, plus its overhead.
pub fn requests(spec: &Value) -> Amounts {
    let spec = PodSpec(spec);
    requests_by(
        spec,
        |container| amounts(container.resources().requests()),
        spec.resources().requests(),
    )
}

/// Like [`requests`], with amounts from the caller. `of` returns those of a container, and
/// `pod_level` replaces `spec.resources.requests`.
pub fn requests_by(
    spec: PodSpec<'_>,
    of: impl Fn(Container<'_>) -> Amounts,
    pod_level: ResourceList<'_>,
) -> Amounts {
    let mut sum = peak(spec, of);
    // Pod-level requests replace the containers' total instead of adding to it.
    sum.extend(amounts(pod_level));
    combine(&mut sum, amounts(spec.overhead()), Quantity::plus);
    sum
}

/// The highest sum of `requests` or `limits` over containers that run at the same time.
pub fn of_containers(spec: &Value, list: &str) -> Amounts {
    peak(PodSpec(spec), |container| {
        amounts(ResourceList(&container.resources().json()[list]))
    })
}

/// Computes the highest total of any phase of the pod. An init container runs together with the
/// sidecars before it, as described at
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
        // Add the running sidecars' amounts only for the resources that this init container names.
        // For any other resource, the final sum is at least as high, and visiting all resources for
        // each container would take quadratic time.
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

/// Collects a resource list into a map.
pub fn amounts(list: ResourceList<'_>) -> Amounts {
    list.entries()
        .map(|(name, amount)| (name.to_owned(), amount))
        .collect_map()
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
    /// `Restart`: the container is restarted.
    Container,
    /// `RestartAllContainers`: the pod restarts from its first init container.
    AllContainers,
}

/// Returns the action of the first of a container's `restartPolicyRules` that matches an exit code.
/// If none matches, the restart policy decides.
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
