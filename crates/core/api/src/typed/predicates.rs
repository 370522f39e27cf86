//! Predicates and lookups on pods, nodes and other objects that several crates share.

use std::net::IpAddr;

use serde_json::Value;

use super::{
    Condition, Container, ContainerPort, ContainerStatus, Endpoint, FromJson, Job, List, Node,
    ObjectMeta, PersistentVolumeClaim, Pod, PodSpec, PodStatus, Service, ServicePort,
};
use crate::LabelSelector;
use crate::annotations::UNFINISHED_RESTORE;
use crate::annotations::compose::ALL_PORTS;
use crate::cluster::settings::FEATURE_FAST_FAILOVER;
use crate::selector::Labels as _;
use crate::workload::pod;
use crate::workload::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};

/// The type of the condition that says whether a pod or a node can serve.
pub const READY: &str = "Ready";

/// The label of an EndpointSlice that names its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The accessors that an object of any kind has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AnyObject<'a>(pub &'a Value);

impl<'a> AnyObject<'a> {
    /// The field `kind`, which stored bodies and the items of lists lack.
    pub fn kind(self) -> &'a str {
        FromJson::from_json(&self.0["kind"])
    }

    /// The field `apiVersion`, which is missing wherever `kind` is.
    pub fn api_version(self) -> &'a str {
        FromJson::from_json(&self.0["apiVersion"])
    }

    /// The field `metadata`.
    pub fn metadata(self) -> ObjectMeta<'a> {
        ObjectMeta(&self.0["metadata"])
    }

    /// The field `status.conditions`.
    pub fn conditions(self) -> List<'a, Condition<'a>> {
        FromJson::from_json(&self.0["status"]["conditions"])
    }
}

impl<'a> ObjectMeta<'a> {
    /// Whether the object's deletion has begun.
    pub fn is_terminating(self) -> bool {
        self.deletion_timestamp().is_some()
    }

    /// Returns the time of the backup if a restore has begun to replace the object or its files,
    /// and has not finished.
    pub fn unfinished_restore(self) -> Option<&'a str> {
        self.annotations().get(UNFINISHED_RESTORE)
    }
}

/// The accessors of a list of objects, such as a `PodList`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ObjectList<'a>(pub &'a Value);

impl<'a> ObjectList<'a> {
    /// The field `items`.
    pub fn items(self) -> &'a [Value] {
        crate::json::items(self.0, "items")
    }
}

impl<'a> List<'a, Condition<'a>> {
    /// Finds the condition of a type. If there is none, all fields of the result are absent.
    pub fn of_type(mut self, r#type: &str) -> Condition<'a> {
        self.find(|condition| condition.r#type() == r#type)
            .unwrap_or(Condition(&Value::Null))
    }
}

impl Condition<'_> {
    /// Whether the condition's status is `True`.
    pub fn is_true(self) -> bool {
        self.status() == "True"
    }
}

impl<'a> Node<'a> {
    /// The condition `Ready`.
    pub fn ready(self) -> Condition<'a> {
        self.status().conditions().of_type(READY)
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(self) -> bool {
        self.ready().is_true()
    }

    /// Whether the node has been silent for its whole grace period.
    pub fn is_lost(self) -> bool {
        self.ready().status() == "Unknown"
    }

    /// Whether the condition `DiskPressure` is true. Such a node gets no new copy of a volume.
    pub fn has_disk_pressure(self) -> bool {
        self.status().conditions().of_type("DiskPressure").is_true()
    }

    /// Whether the node has begun an orderly stop, and has neither timed out nor started again.
    pub fn is_stopping(self) -> bool {
        self.ready().reason() == crate::well_known::NODE_STOPPING
    }

    /// Whether the node has announced its machine's sleep, and has neither timed out nor woken up.
    pub fn is_sleeping(self) -> bool {
        self.ready().reason() == crate::well_known::NODE_SLEEPING
    }

    /// Whether the node belongs to a member that has missed a few heartbeats, or
    /// [sleeps](Self::is_sleeping).
    ///
    /// The node lifecycle controller then taints the node as unreachable, although it still counts
    /// as ready. The node remains suspect if it goes on to be lost. After it returns, it is suspect
    /// until the taint has been removed.
    pub fn is_suspect(self) -> bool {
        let mut taints = self.spec().taints();
        taints.any(|taint| taint.key == UNREACHABLE)
            && pod::is_declared(self.json(), FEATURE_FAST_FAILOVER)
    }

    /// Whether the node is about to take pods again, but still has the taint of its last outage,
    /// stop or cordon.
    ///
    /// The node lifecycle controller removes such a taint within moments. A node that is only
    /// suspect counts too, because within seconds it either responds again or is declared lost.
    pub fn has_outdated_taint(self) -> bool {
        let takes_pods = self.is_ready() && !self.is_stopping();
        let is_outdated = |key: &str| match key {
            NOT_READY | UNREACHABLE => true,
            UNSCHEDULABLE => !self.spec().unschedulable(),
            _ => false,
        };
        let mut taints = self.spec().taints();
        takes_pods && taints.any(|taint| taint.effect == "NoSchedule" && is_outdated(&taint.key))
    }

    /// The node's addresses of a type, such as `InternalIP`.
    pub fn addresses(self, r#type: &str) -> impl Iterator<Item = &'a str> {
        self.status()
            .addresses()
            .filter(move |address| address.r#type() == r#type)
            .map(super::NodeAddress::address)
    }

    /// The names of the runtime handlers that work on the node. Returns `None` for a node that has
    /// no such list, as a fake one does.
    pub fn runtime_handlers(self) -> Option<impl Iterator<Item = &'a str>> {
        let handlers = self.0["status"]["runtimeHandlers"].as_array()?;
        Some(handlers.iter().filter_map(|it| it["name"].as_str()))
    }

    /// The field `status.nodeInfo.machineID`.
    pub fn machine_id(self) -> &'a str {
        FromJson::from_json(&self.0["status"]["nodeInfo"]["machineID"])
    }

    /// The field `status.nodeInfo.bootID`.
    pub fn boot_id(self) -> &'a str {
        FromJson::from_json(&self.0["status"]["nodeInfo"]["bootID"])
    }
}

impl Pod<'_> {
    /// Whether the condition `Ready` is true.
    pub fn is_ready(self) -> bool {
        self.status().ready().is_true()
    }

    /// Whether the pod has terminated permanently.
    pub fn is_terminal(self) -> bool {
        pod::is_terminal(self.status().phase())
    }
}

impl<'a> PodSpec<'a> {
    /// The init containers, then the main containers.
    pub fn init_and_main_containers(self) -> impl Iterator<Item = Container<'a>> {
        self.init_containers().chain(self.containers())
    }

    /// The names of the ConfigMaps that volumes and environment variables use. A name may repeat.
    pub fn config_map_names(self) -> impl Iterator<Item = &'a str> {
        self.sources()
            .map(|(config_map, _)| config_map)
            .filter(|name| !name.is_empty())
    }

    /// The names of the Secrets that volumes and environment variables use. A name may repeat.
    pub fn secret_names(self) -> impl Iterator<Item = &'a str> {
        self.sources()
            .map(|(_, secret)| secret)
            .filter(|name| !name.is_empty())
    }

    /// Yields the ConfigMap name and the Secret name of every field that can refer to one.
    fn sources(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let containers = move || {
            self.init_and_main_containers()
                .chain(self.ephemeral_containers())
        };
        let projections = self
            .volumes()
            .flat_map(|volume| volume.projected().sources());
        let lists = containers().flat_map(Container::env_from);
        let variables = containers().flat_map(Container::env);
        let keys = variables.filter_map(|variable| variable.value_from().present());
        (self
            .volumes()
            .map(|one| (one.config_map().name(), one.secret().secret_name())))
        .chain(projections.map(|one| (one.config_map().name(), one.secret().name())))
        .chain(lists.map(|one| (one.config_map_ref().name(), one.secret_ref().name())))
        .chain(keys.map(|one| (one.config_map_key_ref().name(), one.secret_key_ref().name())))
    }

    /// The containers that run concurrently: the main containers, then the sidecars.
    pub fn main_and_sidecar_containers(self) -> impl Iterator<Item = Container<'a>> {
        self.containers().chain(
            self.init_containers()
                .filter(|container| container.is_sidecar()),
        )
    }

    /// The host ports that the pod uses: those of the sidecars, then those of the main containers.
    ///
    /// As in Kubernetes, an init container that runs to completion uses none. With `hostNetwork`,
    /// the API server has already defaulted each `hostPort` to its `containerPort`.
    pub fn host_ports(self) -> impl Iterator<Item = HostPort> {
        let sidecars = self
            .init_containers()
            .filter(|container| container.is_sidecar());
        sidecars
            .chain(self.containers())
            .flat_map(Container::ports)
            .filter_map(HostPort::of)
    }
}

/// The protocol of a container's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortProtocol {
    /// TCP, the default.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP, which no node forwards.
    Sctp,
}

/// A node's port that a pod uses. Ports sort by number and then by protocol, so that potential
/// conflicts are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The port on the node. It is never 0.
    pub number: u16,
    /// The protocol.
    pub protocol: PortProtocol,
    /// The node address on which the port is opened, or `None` for all addresses.
    pub address: Option<IpAddr>,
    /// The pod port to which traffic is forwarded.
    pub container_port: u16,
}

impl HostPort {
    fn of(port: ContainerPort<'_>) -> Option<Self> {
        Some(Self {
            number: u16::try_from(port.host_port())
                .ok()
                .filter(|number| *number > 0)?,
            protocol: match port.protocol() {
                "UDP" => PortProtocol::Udp,
                "SCTP" => PortProtocol::Sctp,
                _ => PortProtocol::Tcp,
            },
            address: port
                .host_ip()
                .parse()
                .ok()
                .filter(|address: &IpAddr| !address.is_unspecified()),
            container_port: u16::try_from(port.container_port()).ok()?,
        })
    }

    /// Whether the two ports cannot both be open on one node.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let share_an_address =
            self.address.is_none() || other.address.is_none() || self.address == other.address;
        self.number == other.number && self.protocol == other.protocol && share_an_address
    }
}

impl<'a> PodStatus<'a> {
    /// The condition `Ready`.
    pub fn ready(self) -> Condition<'a> {
        self.conditions().of_type(READY)
    }

    /// The statuses of the init containers, then those of the main containers.
    pub fn init_and_main_statuses(self) -> impl Iterator<Item = ContainerStatus<'a>> {
        self.init_container_statuses()
            .chain(self.container_statuses())
    }
}

impl Container<'_> {
    /// Whether this init container keeps running beside the main containers.
    pub fn is_sidecar(self) -> bool {
        self.restart_policy().is_some_and(pod::is_sidecar)
    }
}

impl<'a> Job<'a> {
    /// The condition `Complete` or `Failed` of a finished Job.
    pub fn finished(self) -> Option<Condition<'a>> {
        self.status()
            .conditions()
            .find(|one| one.is_true() && matches!(one.r#type(), "Complete" | "Failed"))
    }
}

impl<'a> PersistentVolumeClaim<'a> {
    /// The requested size as the claim spells it, such as `1Gi`.
    pub fn requested_size(self) -> Option<&'a str> {
        self.spec().resources().requests().json()["storage"].as_str()
    }
}

impl Service<'_> {
    /// Whether the Service has no cluster IP.
    pub fn is_headless(self) -> bool {
        self.spec().cluster_ip() == "None"
    }

    /// Whether the Service only gives its pods a name, under which they may use any port or none.
    pub fn only_names_pods(self) -> bool {
        let mut ports = self.spec().ports();
        self.is_headless() || ports.any(|port| port.app_protocol() == Some(ALL_PORTS))
    }

    /// The selector for the Service's pods, or `None` if its endpoints are user-managed or it has
    /// none.
    pub fn pod_selector(self) -> Option<LabelSelector> {
        let selector = self.spec().selector();
        let selects = !selector.is_empty() && self.spec().r#type() != "ExternalName";
        selects.then(|| LabelSelector::from_map(selector.json()))
    }

    /// Whether the Service's selector matches a pod or a pod template of its namespace.
    pub fn selects(self, pod: Pod<'_>) -> bool {
        let labels = pod.metadata().labels();
        self.pod_selector().is_some() && labels.has_all(self.spec().selector().entries())
    }

    /// The ports at which clients outside the cluster connect: the node ports, or the Service's own
    /// ports for a load balancer without any.
    pub fn outside_ports(self) -> Vec<i64> {
        let is_load_balancer = self.spec().r#type() == "LoadBalancer";
        let outside = |port: ServicePort<'_>| match port.node_port() {
            0 => is_load_balancer.then(|| port.port()),
            node_port => Some(node_port),
        };
        self.spec().ports().filter_map(outside).collect()
    }
}

impl<'a> ServicePort<'a> {
    /// The port's protocol, which defaults to TCP.
    pub fn protocol_or_tcp(self) -> &'a str {
        if self.protocol().is_empty() {
            "TCP"
        } else {
            self.protocol()
        }
    }
}

impl Endpoint<'_> {
    /// Whether the endpoint accepts new connections. An unknown state counts as ready.
    pub fn is_ready(self) -> bool {
        self.conditions().ready() != Some(false)
    }
}
