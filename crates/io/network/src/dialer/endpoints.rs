//! Reads a Service's endpoints from its EndpointSlices, and selects those that a connection may
//! use.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::compose::ALL_PORTS;
use coracle_api::resources::{ENDPOINT_SLICES, NODES, PODS, SERVICES};
use coracle_api::typed::{self, SERVICE_NAME_LABEL};
use coracle_api::well_known::ZONE_LABEL;
use coracle_api::{Object, ObjectKey, Revision, Uid};
use coracle_base::Collect as _;
use coracle_store::View;
use serde::Deserialize;

use super::{PodPort, Protocol, ServicePort, Via, WhileTerminating};
use crate::DataPlane;
use crate::dns::names::dash;
use crate::reserved::ReservedPorts;

/// The session affinity timeout of a Service that sets none: three hours, as in Kubernetes.
const AFFINITY_SECONDS: u64 = 10_800;
/// A placeholder port for calls to a component's export, which need no port.
pub(super) const ANY_PORT: u16 = 0;
const SERVICE_NAME_INDEX: &str = "metadata.labels.kubernetes.io/service-name";

/// The target of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// The node and UID of the backing pod. The address alone is not enough: it may be reassigned,
    /// and a host-network pod shares its node's.
    pub(crate) pod: Option<(String, Uid)>,
    /// Whether to connect to a terminating pod, because no other endpoint exists.
    pub(crate) while_terminating: WhileTerminating,
}

impl Endpoint {
    /// Whether both endpoints have the same address, port and pod.
    pub(super) fn is_at(&self, other: &Self) -> bool {
        (&self.address, self.port, &self.pod) == (&other.address, other.port, &other.pod)
    }

    pub(super) fn endpoint_key(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// Returns this endpoint as a port of its backing pod.
    pub(super) fn in_pod(&self, node: &str, pod: &Uid, protocol: Protocol) -> PodPort {
        let node = node.to_owned();
        let pod = pod.clone();
        let port = self.port;
        PodPort {
            node,
            pod,
            port,
            protocol,
            while_terminating: self.while_terminating,
            from: None,
        }
    }
}

/// The endpoints that a connection to a Service may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidates {
    pub(super) endpoints: Arc<[Endpoint]>,
    /// The session affinity timeout, if any, counted from the client's last connection.
    pub(super) affinity: Option<Duration>,
}

/// Why a service has no endpoint to connect to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unroutable {
    /// There is no such service.
    #[error("there is no service {0:?}")]
    Service(String),
    /// The Service has no such port.
    #[error("no service port {1} found for service {0:?}")]
    Port(String, u16),
    /// No endpoint is ready.
    #[error("no endpoints available for service {0:?}")]
    Endpoints(String),
    /// The traffic policy is `Local`, and no endpoint on this node is ready.
    #[error("no endpoints of service {0:?} on this node, and its traffic policy is Local")]
    LocalEndpoints(String),
    /// The target of a call is a pod without a node, or a workload without a ready pod.
    #[error("{0} {1:?} has no ready container")]
    Pods(String, String),
}

/// The fields of a Service that routing needs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: Option<String>,
    #[serde(rename = "externalIPs")]
    pub(crate) external_ips: Option<Vec<IpAddr>>,
    pub(crate) external_name: Option<String>,
    pub(crate) selector: Option<std::collections::BTreeMap<String, String>>,
    session_affinity: Option<String>,
    session_affinity_config: Option<AffinityConfig>,
    internal_traffic_policy: Option<String>,
    pub(crate) external_traffic_policy: Option<String>,
    pub(crate) health_check_node_port: Option<u16>,
    pub(crate) load_balancer_class: Option<String>,
    pub(crate) load_balancer_source_ranges: Option<Vec<String>>,
    pub(crate) ports: Option<Vec<PortSpec>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AffinityConfig {
    #[serde(rename = "clientIP")]
    client_ip: Option<ClientAffinity>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientAffinity {
    timeout_seconds: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Option<Vec<LoadBalancerIngress>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancerIngress {
    ip: Option<IpAddr>,
}

impl Service {
    /// Whether the Service has a load balancer address.
    pub(crate) fn is_balanced(&self) -> bool {
        self.status
            .load_balancer
            .ingress
            .as_ref()
            .is_some_and(|ingress| !ingress.is_empty())
    }

    /// Returns the Service's external IPs and load balancer addresses.
    pub(crate) fn external_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let balanced = self
            .status
            .load_balancer
            .ingress
            .iter()
            .flatten()
            .filter_map(|ingress| ingress.ip);
        self.spec
            .external_ips
            .iter()
            .flatten()
            .copied()
            .chain(balanced)
    }

    /// Returns the cluster IP. A headless Service has none.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.spec.cluster_ip.as_deref()?.parse().ok()
    }

    fn forwards_all_ports(&self) -> bool {
        let mut ports = self.spec.ports.iter().flatten();
        ports.any(|port| port.app_protocol.as_deref() == Some(ALL_PORTS))
    }

    fn affinity(&self) -> Option<Duration> {
        let seconds = || {
            self.spec
                .session_affinity_config
                .as_ref()?
                .client_ip
                .as_ref()?
                .timeout_seconds
        };
        let stays = self.spec.session_affinity.as_deref() == Some("ClientIP");
        stays.then(|| Duration::from_secs(seconds().unwrap_or(AFFINITY_SECONDS)))
    }

    /// Returns the node that a connection must stay on, if the applicable traffic policy is
    /// `Local`.
    fn confined_to<'a>(&self, via: &'a Via) -> Option<&'a str> {
        let (policy, node) = match via {
            Via::Inside(node) => (&self.spec.internal_traffic_policy, node),
            Via::Outside(node) => (&self.spec.external_traffic_policy, node),
            Via::SharedAddress(_) | Via::Anyhow | Via::Proxy => return None,
        };
        (policy.as_deref() == Some("Local")).then_some(node.as_str())
    }
}

/// A port of a Service or of a slice.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PortSpec {
    pub(crate) name: Option<String>,
    pub(crate) port: Option<u16>,
    protocol: Option<String>,
    pub(crate) app_protocol: Option<String>,
    pub(crate) node_port: Option<u16>,
}

impl PortSpec {
    /// The port's protocol; `None` for SCTP, which Coracle does not forward.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        match self.protocol.as_deref() {
            None | Some("TCP") => Some(Protocol::Tcp),
            Some("UDP") => Some(Protocol::Udp),
            Some(_) => None,
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Slice {
    endpoints: Option<Vec<SliceEndpoint>>,
    ports: Option<Vec<PortSpec>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SliceEndpoint {
    addresses: Vec<String>,
    conditions: Conditions,
    hints: Option<Hints>,
    hostname: Option<String>,
    node_name: Option<String>,
    target_ref: Option<TargetRef>,
}

/// Topology hints: the zones and nodes whose clients should prefer an endpoint.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hints {
    for_zones: Option<Vec<Named>>,
    for_nodes: Option<Vec<Named>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TargetRef {
    kind: String,
    uid: String,
}

impl SliceEndpoint {
    /// Whether the endpoint accepts new connections. An absent condition means ready. With
    /// `publishNotReadyAddresses`, every endpoint is reported as ready.
    fn is_ready(&self) -> bool {
        self.conditions.ready.unwrap_or(true)
    }

    /// Whether the endpoint is terminating but still serving, which makes it a fallback when none
    /// is ready.
    fn drains(&self) -> bool {
        self.conditions.terminating.unwrap_or(false)
            && self.conditions.serving.unwrap_or_else(|| self.is_ready())
    }

    fn at(&self, port: u16) -> Option<Endpoint> {
        let address: IpAddr = self.addresses.first()?.parse().ok()?;
        // An IPv4-mapped address may hide the host's loopback. The Dialer does not rely on
        // validation to keep it out.
        if address != address.to_canonical() && coracle_outbound::is_restricted(address) {
            return None;
        }
        let target = self
            .target_ref
            .as_ref()
            .filter(|target| target.kind == "Pod" && !target.uid.is_empty());
        let pod = target
            .and_then(|target| Some((self.node_name.clone()?, Uid::from(target.uid.as_str()))));
        // Check `terminating` and not `ready`, because a Service may publish all its pods as ready.
        let is_terminating = self.conditions.terminating.unwrap_or(false);
        let while_terminating = if is_terminating {
            WhileTerminating::Connect
        } else {
            WhileTerminating::Refuse
        };
        Some(Endpoint {
            address,
            port,
            pod,
            while_terminating,
        })
    }
}

pub(crate) fn service(view: &View, key: &ObjectKey) -> Option<Arc<Service>> {
    view.typed(key)
}

/// Returns the Service with this cluster IP.
pub(crate) fn service_at(view: &View, address: IpAddr) -> Option<ObjectKey> {
    let text = address.to_string();
    let mut services = view
        .by_attribute(&SERVICES, "spec.clusterIP", &text)
        .unwrap_or_else(|| {
            Box::new(
                view.list(&SERVICES, None)
                    .filter(|s| s.attribute("spec.clusterIP") == text),
            )
        });
    services.next().map(|service| service.key().clone())
}

/// Returns the Service that exposes this port on an external address.
pub(super) fn service_outside(
    plane: &DataPlane,
    view: &View,
    address: IpAddr,
    port: u16,
    protocol: Protocol,
) -> Option<ObjectKey> {
    let leads = |service: &Service| {
        let mut ports = service.spec.ports.iter().flatten();
        ports.any(|spec| spec.port == Some(port) && spec.protocol() == Some(protocol))
    };
    let mut services = plane.addresses.services(view, address).into_iter();
    let found = services.find(|key| service(view, key).is_some_and(|service| leads(&service)));
    // A Service must not capture traffic for a reserved port.
    found
        .filter(|_| !ReservedPorts::of(plane).covers(plane, view, (address, port).into(), protocol))
}

/// Returns a Service's cluster IP. A headless Service has none.
pub(super) fn cluster_ip(view: &View, key: &ObjectKey) -> Option<IpAddr> {
    view.object(key)?.attribute("spec.clusterIP").parse().ok()
}

/// Returns the target of an `ExternalName` Service.
pub(crate) fn external_name(view: &View, key: &ObjectKey) -> Option<String> {
    let service = service(view, key)?;
    if service.spec.kind == "ExternalName" {
        service.spec.external_name.clone()
    } else {
        None
    }
}

/// Looks up a Service's TCP port by number or name. `None` selects the unnamed port.
pub(crate) fn service_port(view: &View, key: &ObjectKey, requested: Option<&str>) -> Option<u16> {
    let service = service(view, key)?;
    let mut ports = service
        .spec
        .ports
        .iter()
        .flatten()
        .filter(|port| port.protocol() == Some(Protocol::Tcp));
    let requested = requested.unwrap_or_default();
    let number = requested.parse::<u16>().ok();
    ports
        .find(|port| {
            if number.is_some() {
                port.port == number
            } else {
                port.name() == requested
            }
        })?
        .port
}

/// Returns the endpoints that a connection may try.
pub(super) fn candidates(view: &View, to: &ServicePort) -> Result<Candidates, Unroutable> {
    if to.service.resource != SERVICES {
        return of_workload(view, &to.service);
    }
    let name = || to.service.name.to_string();
    let service = service(view, &to.service).ok_or_else(|| Unroutable::Service(name()))?;
    let spec = &service.spec;
    let is_requested =
        |port: &&PortSpec| port.port == Some(to.port) && port.protocol() == Some(to.protocol);
    let port = spec.ports.iter().flatten().find(is_requested);
    let is_proxied = to.via == Via::Proxy && port.is_some();
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    let is_passed_on = port.is_none() && service.forwards_all_ports();
    let found = if to.port == ANY_PORT || is_passed_on || is_headless && !is_proxied {
        // Clients connect to the pods themselves: there is no port to translate.
        found(view, &to.service, |_| Some(to.port))
    } else {
        let port = port.ok_or_else(|| Unroutable::Port(name(), to.port))?;
        found(view, &to.service, |slice| {
            named(slice, port.name(), to.protocol)
        })
    };
    let confined = service.confined_to(&to.via);
    let mut usable = usable(found, |found| {
        confined.is_none_or(|node| found.node() == Some(node))
    });
    if usable.is_empty() {
        let unroutable = if confined.is_some() {
            Unroutable::LocalEndpoints
        } else {
            Unroutable::Endpoints
        };
        return Err(unroutable(name()));
    }
    // A `Local` traffic policy takes precedence over topology hints.
    if let (None, Via::Inside(node) | Via::Outside(node) | Via::SharedAddress(node)) =
        (confined, &to.via)
    {
        prefer_near(view, node, &mut usable);
    }
    let endpoints = usable.into_iter().map(|found| found.endpoint).collect();
    Ok(Candidates {
        endpoints,
        affinity: service.affinity(),
    })
}

/// Returns the revision of the last change that may affect the [`candidates`] of a Service or
/// workload.
pub(super) fn last_change(view: &View, key: &ObjectKey) -> Revision {
    view.last_change(&if key.resource == SERVICES {
        ENDPOINT_SLICES
    } else {
        PODS
    })
}

/// Whether a pod is ready. The view caches this for each version of the pod.
#[derive(Debug, Deserialize)]
#[serde(from = "serde_json::Value")]
struct IsReady(bool);

impl From<serde_json::Value> for IsReady {
    fn from(pod: serde_json::Value) -> Self {
        Self(typed::Pod(&pod).is_ready())
    }
}

/// Returns the pods that a workload owns directly or through ReplicaSets. A pod stands for itself.
pub(super) fn pods_of<'a>(view: &'a View, key: &ObjectKey) -> Vec<&'a Arc<Object>> {
    let owned = |owner: &Arc<Object>| -> Vec<&'a Arc<Object>> {
        let uid = owner.metadata().uid.iter();
        let all = uid.flat_map(|uid| view.owned_by(uid));
        all.filter(|object| object.key().namespace == key.namespace)
            .collect()
    };
    let is_pod = |object: &&Arc<Object>| object.key().resource == PODS;
    let pod_or_owned = |object: &'a Arc<Object>| {
        if is_pod(&object) {
            vec![object]
        } else {
            owned(object)
        }
    };
    let children = view.object(key).into_iter().flat_map(pod_or_owned);
    children.flat_map(pod_or_owned).filter(is_pod).collect()
}

/// Returns the endpoints of a call target: a pod in any state, or a workload's ready pods.
fn of_workload(view: &View, key: &ObjectKey) -> Result<Candidates, Unroutable> {
    let mut pods = pods_of(view, key);
    let while_terminating = if key.resource == PODS {
        WhileTerminating::Connect
    } else {
        pods.retain(|pod| {
            pod.metadata().deletion_timestamp.is_none()
                && view.decode::<IsReady>(pod).is_some_and(|ready| ready.0)
        });
        WhileTerminating::Refuse
    };
    let endpoint = |pod: &Arc<Object>| {
        let node = Some(pod.attribute("spec.nodeName")).filter(|node| !node.is_empty())?;
        let address = pod.attribute("status.podIP").parse().ok()?;
        Some(Endpoint {
            address,
            port: ANY_PORT,
            pod: Some((node.to_owned(), pod.metadata().uid.clone()?)),
            while_terminating,
        })
    };
    let endpoints: Arc<[Endpoint]> = pods.into_iter().filter_map(endpoint).collect();
    if endpoints.is_empty() {
        return Err(Unroutable::Pods(
            key.resource.to_string(),
            key.name.to_string(),
        ));
    }
    Ok(Candidates {
        endpoints,
        affinity: None,
    })
}

/// How many ready endpoints a service has on a node.
pub(crate) fn ready_on(view: &View, key: &ObjectKey, node: &str) -> usize {
    let found = found(view, key, |_| Some(0)).into_iter();
    // Count addresses, because an endpoint may appear in more than one slice.
    let here: std::collections::BTreeSet<IpAddr> = found
        .filter(|found| found.listed.is_ready() && found.node() == Some(node))
        .map(|found| found.endpoint.address)
        .collect_set();
    here.len()
}

/// The addresses of a service's ready endpoints.
pub(super) fn addresses(view: &View, key: &ObjectKey) -> Vec<IpAddr> {
    let ready = found(view, key, |_| Some(0))
        .into_iter()
        .filter(|found| found.listed.is_ready());
    ready.map(|found| found.endpoint.address).collect()
}

/// Returns the ready endpoints of a headless Service that match a DNS label. An endpoint's label is
/// its hostname, or else its dashed address.
pub(super) fn of_label(view: &View, key: &ObjectKey, label: &str, port: u16) -> Vec<Endpoint> {
    if service(view, key).is_none_or(|service| service.address().is_some()) {
        return Vec::new();
    }
    let is_match = |found: &Found| {
        let own = found
            .listed
            .hostname
            .clone()
            .unwrap_or_else(|| dash(found.endpoint.address));
        found.listed.is_ready() && own == label
    };
    found(view, key, |_| Some(port))
        .into_iter()
        .filter(is_match)
        .map(|found| found.endpoint)
        .collect()
}

/// A ready endpoint, as published in the cluster's DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) address: IpAddr,
    pub(crate) hostname: Option<String>,
    pub(crate) ports: Vec<(String, u16, Protocol)>,
}

/// The ready endpoints of a service.
pub(crate) fn published(view: &View, key: &ObjectKey) -> Vec<Published> {
    slices(view, key)
        .flat_map(|slice| published_in(view, slice))
        .collect()
}

/// The published endpoints of a slice.
pub(crate) fn published_in(view: &View, slice: &Arc<Object>) -> Vec<Published> {
    let Some(slice) = view.decode::<Slice>(slice) else {
        return Vec::new();
    };
    let port = |port: &PortSpec| Some((port.name().to_owned(), port.port?, port.protocol()?));
    let ports: Vec<_> = slice.ports.iter().flatten().filter_map(port).collect();
    let ready = slice
        .endpoints
        .iter()
        .flatten()
        .filter(|endpoint| endpoint.is_ready());
    let published = |endpoint: &SliceEndpoint| {
        let address = endpoint.addresses.first()?.parse().ok()?;
        Some(Published {
            address,
            hostname: endpoint.hostname.clone(),
            ports: ports.clone(),
        })
    };
    ready.filter_map(published).collect()
}

fn named(slice: &Slice, name: &str, protocol: Protocol) -> Option<u16> {
    slice
        .ports
        .iter()
        .flatten()
        .find(|port| port.name() == name && port.protocol() == Some(protocol))?
        .port
}

/// An endpoint with its entry in the slice.
struct Found {
    endpoint: Endpoint,
    listed: EndpointAt,
}

/// A reference to an endpoint within its slice.
struct EndpointAt {
    slice: Arc<Slice>,
    index: usize,
}

impl std::ops::Deref for EndpointAt {
    type Target = SliceEndpoint;

    fn deref(&self) -> &SliceEndpoint {
        &self.slice.endpoints.as_deref().unwrap_or_default()[self.index]
    }
}

impl Found {
    fn node(&self) -> Option<&str> {
        self.listed.node_name.as_deref()
    }
}

/// All endpoints in the slices that have the port.
fn found(view: &View, key: &ObjectKey, port: impl Fn(&Slice) -> Option<u16>) -> Vec<Found> {
    let mut found = Vec::new();
    for object in slices(view, key) {
        let Some(slice) = view.decode::<Slice>(object) else {
            continue;
        };
        let Some(port) = port(&slice) else { continue };
        for (index, endpoint) in slice.endpoints.iter().flatten().enumerate() {
            if let Some(endpoint) = endpoint.at(port) {
                let listed = EndpointAt {
                    slice: Arc::clone(&slice),
                    index,
                };
                found.push(Found { endpoint, listed });
            }
        }
    }
    found
}

/// The endpoints for new connections: the ready ones, or else the terminating ones that still
/// serve.
fn usable(found: Vec<Found>, fits: impl Fn(&Found) -> bool) -> Vec<Found> {
    let (ready, others): (Vec<Found>, Vec<Found>) = found
        .into_iter()
        .filter(fits)
        .partition(|found| found.listed.is_ready());
    if !ready.is_empty() {
        return ready;
    }
    others
        .into_iter()
        .filter(|found| found.listed.drains())
        .collect()
}

/// Keeps the endpoints that are hinted for this node, or else for its zone. Hints apply only if
/// every endpoint has one.
fn prefer_near(view: &View, node: &str, usable: &mut Vec<Found>) {
    let all = |hinted: fn(&Hints) -> Option<&Vec<Named>>| {
        usable.iter().all(|found| {
            found
                .listed
                .hints
                .as_ref()
                .and_then(hinted)
                .is_some_and(|names| !names.is_empty())
        })
    };
    let is_for = |found: &Found, hinted: fn(&Hints) -> Option<&Vec<Named>>, name: &str| {
        let names = found.listed.hints.as_ref().and_then(hinted);
        names.into_iter().flatten().any(|named| named.name == name)
    };
    let for_node = |found: &Found| is_for(found, |hints| hints.for_nodes.as_ref(), node);
    if all(|hints| hints.for_nodes.as_ref()) && usable.iter().any(for_node) {
        return usable.retain(for_node);
    }
    let zone = view.object(&ObjectKey::new(NODES, "", node));
    let Some(zone) = zone.and_then(|node| node.metadata().labels.get(ZONE_LABEL)) else {
        return;
    };
    let for_zone = |found: &Found| is_for(found, |hints| hints.for_zones.as_ref(), zone);
    if all(|hints| hints.for_zones.as_ref()) && usable.iter().any(for_zone) {
        usable.retain(for_zone);
    }
}

/// Returns a Service's EndpointSlices. With a selector, only slices that the Service owns count.
/// Without one, users manage the slices, and the Service name label is enough.
fn slices<'a>(
    view: &'a View,
    key: &'a ObjectKey,
) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
    let of_service = |slice: &&Arc<Object>| {
        slice
            .metadata()
            .labels
            .get(SERVICE_NAME_LABEL)
            .map(String::as_str)
            == Some(&*key.name)
            && slice.metadata().deletion_timestamp.is_none()
    };
    let Some(object) = view.object(key) else {
        return Box::new(std::iter::empty());
    };
    let selects = service(view, key)
        .is_some_and(|service| service.spec.selector.iter().flatten().next().is_some());
    match &object.metadata().uid {
        Some(uid) if selects => Box::new(
            view.owned_by(uid)
                .filter(|o| o.key().resource == ENDPOINT_SLICES)
                .filter(of_service),
        ),
        _ => match view.by_attribute(&ENDPOINT_SLICES, SERVICE_NAME_INDEX, &key.name) {
            Some(named) => Box::new(
                named
                    .filter(|slice| slice.key().namespace == key.namespace)
                    .filter(of_service),
            ),
            None => Box::new(
                view.list(&ENDPOINT_SLICES, Some(&key.namespace))
                    .filter(of_service),
            ),
        },
    }
}

#[cfg(test)]
mod tests;
