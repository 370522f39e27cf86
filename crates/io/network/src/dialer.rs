//! The Dialer opens every connection into the cluster: it finds the ready endpoint behind a name or
//! an address.
//!
//! For Wasm pods the network is virtual. A connection is a pair of byte streams in the process, and
//! nothing touches the operating system unless the destination is outside the cluster.

use std::future::ready;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api::resources::{PODS, SERVICES};
use coracle_api::{Object, ObjectKey, Uid};
use coracle_outbound::{RESTRICTED, Scheme, is_restricted};
use coracle_runtime::{ByteStream, Destination, OpenError, OpenErrorKind, Runtime, StreamSpec};
use coracle_store::View;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use crate::scale_to_zero;
use crate::services::SocketWatch;
use crate::traffic::Open;
use crate::{DataPlane, dns, failover};

mod addresses;
mod attempts;
mod balancer;
mod callee;
mod datagrams;
mod endpoints;
pub(crate) mod entrances;
mod faults;
mod guest_requests;
mod guests;
mod handover;
mod host;
mod join;
mod lookups;
mod names;
#[cfg(all(feature = "daemon", target_os = "linux"))]
pub(crate) mod neighbors;
mod objects;
mod outside;
mod own_pods;
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "only the host network lists openings")
)]
mod policy;
pub(crate) mod protocol;
mod requests;

pub use addresses::Addresses;
#[cfg(feature = "daemon")]
pub(crate) use addresses::{UNLISTED_ADDRESSES, unlisted_addresses};
use attempts::Attempts;
pub use balancer::Balancer;
pub use callee::{CallRoute, Callee, CalleePod, OpenCall, Outlook};
pub(crate) use datagrams::{DATAGRAM_MAX, dial_datagrams, still_accepts};
use endpoints::Unroutable;
pub(crate) use endpoints::{
    Endpoint, Published, Service, external_name, published, published_in, ready_on, service,
    service_at, service_port,
};
pub use entrances::Entrances;
pub use faults::{connect_for_call, container_started};
pub(crate) use guest_requests::route_request;
use guests::plain;
pub use guests::{datagrams_from_pod, resolve};
use handover::ServiceStream;
pub use host::dial_from_host;
pub(crate) use join::join_service;
pub use lookups::lookup_threads;
#[cfg(feature = "daemon")]
pub(crate) use lookups::owner_at;
use names::Name;
pub(crate) use objects::pod;
use objects::{RangeOfNode, namespace_of, node_of};
pub use objects::{is_fake, is_terminating};
pub(crate) use outside::{OutsideError, dial_host, dial_outside, outside_host};
#[cfg(target_os = "linux")]
pub(crate) use policy::Opening;
#[cfg(target_os = "linux")]
pub(crate) use policy::openings;
#[cfg(target_os = "linux")]
pub(crate) use policy::pods_in;
pub(crate) use policy::{End, is_within};
#[cfg(target_os = "linux")]
pub(crate) use policy::{about, separates};
pub use protocol::Protocol;
pub(crate) use requests::{Connection, Taken, connect_for_request};

/// How often an attempt to reach a machine that does not respond looks for the pod's replacement.
const REPLACEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a link to another member may be down before the connections to its pods end. A link
/// that times out just after its machine has returned is up again by then.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);
/// The [`ServicePort::peer`] of the API server.
const API_SERVER: &str = "apiserver";

/// How a client reaches a Service, which determines the traffic policy that applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Via {
    /// Through the Service's cluster IP or name, on this node. `internalTrafficPolicy` applies.
    Inside(String),
    /// Through a node port or an external address, on this node. `externalTrafficPolicy` applies.
    Outside(String),
    /// Through the shared address, which this node holds. Clients cannot choose another node, so
    /// endpoints on any node qualify.
    SharedAddress(String),
    /// From the embedding program, or from a pod through an external address. Endpoints on any node
    /// qualify.
    Anyhow,
    /// Through the API server or an Ingress. Endpoints on any node qualify, and the target port is
    /// used even for a headless Service.
    Proxy,
}

/// A port of a service, and the client that connects to it.
#[derive(Clone, Debug)]
pub(crate) struct ServicePort {
    pub(crate) service: ObjectKey,
    pub(crate) port: u16,
    pub(crate) protocol: Protocol,
    /// The pod's UID or the client's address, which is the key for session affinity.
    pub(crate) peer: String,
    pub(crate) via: Via,
    /// The client, as network policies see it.
    pub(crate) from: End,
    pub(crate) socket: SocketWatch,
}

impl ServicePort {
    /// A TCP port that the API server connects to.
    pub(crate) fn for_api_server(service: ObjectKey, port: u16) -> Self {
        Self {
            service,
            port,
            protocol: Protocol::Tcp,
            peer: API_SERVER.into(),
            via: Via::Proxy,
            from: End::Node,
            socket: SocketWatch::default(),
        }
    }

    /// Whether the client waits for a failover. The API server does not, because the replacement of
    /// a webhook's pod may itself be waiting for the call.
    fn waits_for_failover(&self) -> bool {
        self.peer != API_SERVER
    }
}

/// Whether to connect to a pod that is being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum WhileTerminating {
    /// Connect while the pod listens: the client wants this very pod, or there is no other
    /// endpoint.
    Connect,
    /// Refuse, so that the client tries another endpoint. This starts as soon as the pod's node
    /// sees the deletion, before the pod is asked to terminate.
    Refuse,
}

/// A port of a pod, and the client that connects to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodPort {
    /// The name of the pod's node.
    pub node: String,
    pub pod: Uid,
    pub port: u16,
    pub protocol: Protocol,
    pub while_terminating: WhileTerminating,
    /// The client address that the pod sees. A loopback address means the pod itself.
    pub from: Option<SocketAddr>,
}

impl PodPort {
    /// Targets a port of a specific pod, without revealing the client's address.
    pub(crate) fn of(node: String, pod: Uid, port: u16, protocol: Protocol) -> Self {
        Self {
            node,
            pod,
            port,
            protocol,
            while_terminating: WhileTerminating::Connect,
            from: None,
        }
    }

    /// Sets the client address that the pod sees. The host's loopback address is dropped, because
    /// the pod would mistake it for its own.
    pub(crate) fn from(self, from: Option<SocketAddr>) -> Self {
        Self {
            from: from.filter(|from| !from.ip().is_loopback()),
            ..self
        }
    }

    /// Marks the connection as coming from inside the pod.
    pub(crate) fn inside(self) -> Self {
        Self {
            from: Some((Ipv4Addr::LOCALHOST, 0).into()),
            ..self
        }
    }
}

/// The destination that an address stands for.
#[derive(Clone, Debug)]
pub(crate) enum Resolved {
    /// A port of a service.
    Service(ServicePort),
    /// A plain address, and the client that connects to it.
    Address(SocketAddr, End),
}

/// Resolves the destination of an address that the host or one of its containers connects to.
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "only the host network asks")
)]
pub(crate) fn resolved(
    plane: &DataPlane,
    from: IpAddr,
    to: SocketAddr,
    protocol: Protocol,
) -> Resolved {
    let view = plane.view();
    let end = end_at(plane, &view, from);
    let service = |service, via| {
        let peer = from.to_string();
        let from = end.clone();
        Resolved::Service(ServicePort {
            service,
            port: to.port(),
            protocol,
            peer,
            via,
            from,
            socket: SocketWatch::default(),
        })
    };
    // One member routes the containers of all nodes on its machine.
    let node = if let End::Pod(pod) = &end {
        node_of(&view, pod)
    } else {
        plane.node.clone()
    };
    match endpoints::service_at(&view, to.ip()) {
        Some(key) => service(key, Via::Inside(node)),
        None => match endpoints::service_outside(plane, &view, to.ip(), to.port(), protocol) {
            Some(key) => service(key, Via::Anyhow),
            None => Resolved::Address(to, end.clone()),
        },
    }
}

/// Connects to a destination inside the cluster.
pub(crate) async fn dial_resolved(
    plane: &Arc<DataPlane>,
    resolved: &Resolved,
) -> Result<ByteStream, OpenError> {
    match resolved {
        Resolved::Service(port) => dial_service(plane, port.clone()).await,
        Resolved::Address(to, from) => {
            dial_address(plane, from, *to, Protocol::Tcp, source(plane, from)).await
        }
    }
}

/// Opens a connection for a guest of a pod.
///
/// # Errors
///
/// Fails if nothing has the name or the address, a policy forbids the connection, or the other end
/// refuses it.
pub fn dial_from_pod<'a>(
    plane: &'a Arc<DataPlane>,
    from: &'a Uid,
    to: &'a Destination,
) -> BoxFuture<'a, Result<ByteStream, OpenError>> {
    Box::pin(async move {
        let end = End::Pod(from.clone());
        match target_of(plane, from, to)? {
            Target::Own => own_port(plane, &plane.view(), from, to.port).await,
            Target::Service(to) => dial_service(plane, to).await,
            Target::Entrance(entrance) => entrance.dial(plane, from).await,
            Target::Address(to) => {
                dial_address(plane, &end, to, Protocol::Tcp, source(plane, &end)).await
            }
            Target::Endpoint(endpoint) => open(plane, &end, &endpoint).await,
            Target::Outside(name) => {
                Ok(dial_outside(plane, &end, &name, to.port, Scheme::Tcp).await?)
            }
        }
    })
}

/// What a guest's destination stands for.
enum Target {
    /// The pod's own loopback address.
    Own,
    Service(ServicePort),
    /// A port that the cluster publishes.
    Entrance(Arc<entrances::Entrance>),
    Address(SocketAddr),
    /// One endpoint of a Service, by its own name.
    Endpoint(Endpoint),
    /// A name outside the cluster.
    Outside(String),
}

fn target_of(plane: &DataPlane, from: &Uid, to: &Destination) -> Result<Target, OpenError> {
    let view = plane.view();
    let port = to.port;
    let service_via = |service, via| {
        Target::Service(ServicePort {
            service,
            port,
            protocol: Protocol::Tcp,
            peer: from.to_string(),
            via,
            from: End::Pod(from.clone()),
            socket: SocketWatch::default(),
        })
    };
    let service = |service| service_via(service, Via::Inside(node_of(&view, from)));
    let target = match resolve_name(&view, from, &to.host) {
        Name::Address(address) if address.is_loopback() => Some(Target::Own),
        Name::Address(address) => {
            let outside = || {
                let key = endpoints::service_outside(plane, &view, address, port, Protocol::Tcp);
                key.map(|key| service_via(key, Via::Anyhow))
            };
            let to = (address, port).into();
            let entrance = || entrances::at(plane, to, Protocol::Tcp).map(Target::Entrance);
            let inside = endpoints::service_at(&view, address).map(service);
            let known = inside.or_else(outside).or_else(entrance);
            known.or(Some(Target::Address(to)))
        }
        Name::Service(key) => Some(service(key)),
        Name::Endpoint(key, label) => {
            let ready = endpoints::of_label(&view, &key, &label, port);
            ready.into_iter().next().map(Target::Endpoint)
        }
        Name::Outside(name) => Some(Target::Outside(name)),
        Name::Unknown => None,
    };
    target.ok_or_else(|| OpenError::no_such_host(&to.host))
}

/// Whether a guest's destination is outside the cluster, that is, neither a pod nor a Service.
pub(crate) fn leaves_cluster(plane: &DataPlane, from: &Uid, host: &str) -> bool {
    match resolve_name(&plane.view(), from, host) {
        Name::Address(address) => !address.is_loopback() && !plane.is_in_cluster(address),
        name => matches!(name, Name::Outside(_)),
    }
}

/// Connects to a Service port. If the endpoint terminates before it starts on the request, another
/// endpoint takes over.
pub(crate) async fn dial_service(
    plane: &Arc<DataPlane>,
    to: ServicePort,
) -> Result<ByteStream, OpenError> {
    let open = count(plane, &to);
    let first = connect(plane, &to).await?;
    Ok(open.with(service_stream(plane, move || to.clone(), first)))
}

/// Counts a connection as open until the result is dropped.
fn count(plane: &DataPlane, to: &ServicePort) -> Open {
    let pod = if let End::Pod(pod) = &to.from {
        Some(pod)
    } else {
        None
    };
    plane.traffic.begin(&plane.view(), &to.service, pod)
}

/// Whether a port has an endpoint that accepts connections, or would scale up from zero for one.
pub(crate) fn has_endpoints(plane: &DataPlane, to: &ServicePort) -> bool {
    own_pods::candidates(plane, &plane.view(), to).is_ok()
        || scale_to_zero::is_scaled(plane, &to.service)
}

/// Whether an endpoint is on another machine that this member cannot reach, or the leader suspects.
fn is_silent(plane: &DataPlane, endpoint: &Endpoint) -> bool {
    endpoint.pod.as_ref().is_some_and(|(node, _)| {
        plane.pods.runtime(node).is_none()
            && (plane.pods.is_unresponsive(node) || failover::is_suspect(&plane.view(), node))
    })
}

/// Whether a node is suspect, and a pod on another one can take a client.
fn is_replaced(plane: &DataPlane, to: &ServicePort, node: &str) -> bool {
    let view = plane.view();
    failover::is_suspect(&view, node)
        && plane
            .balancer
            .candidates(&view, to)
            .is_ok_and(|candidates| {
                let mut endpoints = candidates.endpoints.iter();
                endpoints.any(|endpoint| !is_silent(plane, endpoint))
            })
}

/// Connects a client of a Service to one of its endpoints, and gives up on a machine that falls
/// silent: the attempt as soon as another pod can take the client, and an open connection only once
/// this member has lost its link to that machine too.
async fn open_for_service(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    from: &End,
    endpoint: &Endpoint,
) -> Result<ByteStream, OpenError> {
    let pod = endpoint.pod.as_ref().filter(|_| to.waits_for_failover());
    let remote = pod.and_then(|(node, _)| Some((node, plane.pods.until_unresponsive(node)?)));
    let Some((node, unresponsive)) = remote else {
        return open(plane, from, endpoint).await;
    };
    let replaced = async {
        while !is_replaced(plane, to, node) {
            tokio::time::sleep(REPLACEMENT_CHECK_INTERVAL).await;
        }
    };
    let silent = || {
        OpenError::unreachable(format!(
            "node {node:?} is not reachable: it does not answer"
        ))
    };
    let stream = tokio::select! {
        biased;
        () = unresponsive => return Err(silent()),
        opened = Box::pin(open(plane, from, endpoint)) => opened?,
        () = replaced => return Err(silent()),
    };
    // An open stream must not keep a stopped cluster's data plane alive.
    let end = until_abandoned(Arc::downgrade(plane), to.clone(), node.clone());
    Ok(failover::end_when(stream, Box::pin(end)))
}

/// Completes once a node is unresponsive and [replaced](is_replaced).
async fn until_abandoned(plane: Weak<DataPlane>, to: ServicePort, node: String) {
    while let Some(unresponsive) = plane
        .upgrade()
        .and_then(|it| it.pods.until_unresponsive(&node))
    {
        unresponsive.await;
        tokio::time::sleep(RECONNECT_GRACE).await;
        let is_abandoned = |plane: Arc<DataPlane>| {
            plane.pods.is_unresponsive(&node) && is_replaced(&plane, &to, &node)
        };
        if plane.upgrade().is_some_and(is_abandoned) {
            return;
        }
    }
    // The member was removed, or this one has stopped. Either ends the connection itself.
    std::future::pending::<()>().await;
}

/// Wraps a connection so that it can fail over from its first endpoint. Calls `to` for each redial.
fn service_stream(
    plane: &Arc<DataPlane>,
    to: impl Fn() -> ServicePort + Send + 'static,
    first: impl Into<handover::First>,
) -> ByteStream {
    // An open stream must not keep a stopped cluster's data plane alive.
    let plane = Arc::downgrade(plane);
    let redial = move || {
        let plane = plane.upgrade();
        let to = to();
        let dialing = async move {
            let plane = plane.ok_or_else(|| OpenError::other("the cluster has stopped"))?;
            connect(&plane, &to).await
        };
        Box::pin(dialing) as coracle_runtime::Connecting
    };
    Box::pin(ServiceStream::new(first, Box::new(redial)))
}

/// Connects to a pod's port, on this member or another.
pub(crate) async fn dial_pod(
    plane: &DataPlane,
    from: &End,
    to: &PodPort,
) -> Result<ByteStream, OpenError> {
    // A cluster with faults runs under virtual time, so all of its pods are in this process.
    if let Some(network) = &plane.faults {
        // Boxed to keep the future small for all other clusters.
        return Box::pin(faults::dial(plane, network, from, to)).await;
    }
    match dial_local_pod(plane, to).await {
        Err(error) if plane.pods.runtime(&to.node).is_none() => match plane.pods.dial(to) {
            Some(dialing) => dialing.await,
            None => Err(error),
        },
        dialed => dialed,
    }
}

/// Connects to a port of a pod that runs in this process.
///
/// # Errors
///
/// Fails if the pod's node is not in this process, or if the pod refuses the connection.
pub async fn dial_local_pod(plane: &DataPlane, to: &PodPort) -> Result<ByteStream, OpenError> {
    let (runtime, spec) = runtime_of(plane, to)?;
    runtime.open(spec).await
}

/// Returns the runtime of a local pod, and the port in that runtime's terms.
fn runtime_of(
    plane: &DataPlane,
    to: &PodPort,
) -> Result<(Arc<dyn Runtime>, StreamSpec), OpenError> {
    let PodPort {
        node,
        pod,
        port,
        protocol,
        while_terminating,
        from,
    } = to.clone();
    let runtime = plane
        .pods
        .runtime(&node)
        .ok_or_else(|| no_runtime(&plane.view(), &node))?;
    // The node agent's view is never newer than this one, so a connection that is admitted here
    // precedes the request to stop the pod.
    if while_terminating == WhileTerminating::Refuse && is_exiting(plane, &node, &pod) {
        return Err(OpenError::refused(format!(
            "pod {pod} port {port}: connect: connection refused: the pod is terminating"
        )));
    }
    let spec = match protocol {
        Protocol::Tcp => StreamSpec::Port { pod, port, from },
        Protocol::Udp => StreamSpec::Datagrams { pod, port, from },
    };
    Ok((runtime, spec))
}

/// Whether a local pod has been deleted, or its stopping node has told it to exit.
fn is_exiting(plane: &DataPlane, node: &str, pod: &Uid) -> bool {
    let view = plane.view();
    let is_it = |ready: &Arc<Object>| ready.metadata().uid.as_ref() == Some(pod);
    is_terminating(&view, pod)
        || (failover::exits_with_node(&view, node, pod)
            && !plane.pods.ready_pods(node).iter().any(is_it))
}

/// The error for a node without a runtime in this process. A fake node is Ready, so the error must
/// name the cause.
fn no_runtime(view: &View, node: &str) -> OpenError {
    OpenError::unreachable(if is_fake(view, node) {
        format!("the pod is not reachable: node {node:?} is fake and runs no containers")
    } else {
        format!("node {node:?} is not reachable from here")
    })
}

/// The result of reaching an endpoint.
enum Reached<T> {
    /// The `take` callback accepted the endpoint.
    Taken(T),
    /// A stream to the endpoint was opened.
    Open(ByteStream),
}

async fn connect(plane: &Arc<DataPlane>, to: &ServicePort) -> Result<ByteStream, OpenError> {
    match reach(plane, to, |_| ready(None::<!>)).await? {
        Reached::Open(stream) => Ok(stream),
        Reached::Taken(never) => match never {},
    }
}

/// Tries each endpoint in turn, and waits for new ones if all refuse. Opens a stream to an endpoint
/// unless `take` accepts it.
async fn reach<T, Taking: Future<Output = Option<T>>>(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    mut take: impl FnMut(&Endpoint) -> Taking,
) -> Result<Reached<T>, OpenError> {
    if let Some(opened) = builtin_service(plane, to).await {
        return opened.map(Reached::Open);
    }
    let mut attempts = Attempts::new(plane, to);
    loop {
        let endpoint = attempts.next().await?;
        let reached = if let Some(taken) = take(&endpoint).await {
            Ok(Reached::Taken(taken))
        } else {
            let opening = Box::pin(open_for_service(plane, to, &to.from, &endpoint));
            attempts.while_opening(opening).await.map(Reached::Open)
        };
        match reached {
            Ok(reached) => {
                if matches!(reached, Reached::Open(_)) || matches!(to.via, Via::Proxy) {
                    attempts.check_client()?;
                }
                attempts.connected(&endpoint);
                return Ok(reached);
            }
            // Behind kube-proxy, a client does not get another endpoint if its own is silent.
            Err(error) if plane.faults.is_some() && error.kind == OpenErrorKind::TimedOut => {
                return Err(error);
            }
            Err(error) => attempts.failed(&endpoint, error),
        }
    }
}

/// Connects to a Service that the member itself serves. Returns `None` for any other Service.
async fn builtin_service(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
) -> Option<Result<ByteStream, OpenError>> {
    let is_api = &*to.service.name == "kubernetes"
        && to.service == ObjectKey::new(SERVICES, "default", "kubernetes");
    if is_api
        && endpoints::service_port(&plane.view(), &to.service, Some(&to.port.to_string())).is_some()
    {
        return Some(api_server(plane).await);
    }
    let is_dns = to.port == dns::PORT && to.service == dns::service();
    is_dns.then(|| Ok(dns::connect(plane, lookups::owner_of(plane, &to.from))))
}

async fn open(plane: &DataPlane, from: &End, endpoint: &Endpoint) -> Result<ByteStream, OpenError> {
    permit_endpoint(plane, from, endpoint, Protocol::Tcp)?;
    match &endpoint.pod {
        Some((node, pod)) if is_member_node(plane, node) => {
            dial_pod(
                plane,
                from,
                &endpoint
                    .in_pod(node, pod, Protocol::Tcp)
                    .from(source(plane, from)),
            )
            .await
        }
        _ => {
            dial_address(
                plane,
                from,
                endpoint.endpoint_key(),
                Protocol::Tcp,
                source(plane, from),
            )
            .await
        }
    }
}

/// Whether a member runs this node, in which case its pods are addressed by UID.
fn is_member_node(plane: &DataPlane, node: &str) -> bool {
    plane.pods.runtime(node).is_some() || plane.pods.is_remote(node)
}

/// Checks that the cluster's policies allow a connection.
fn permit(
    plane: &DataPlane,
    from: &End,
    to: &End,
    port: u16,
    protocol: Protocol,
) -> Result<(), OpenError> {
    policy::check(&plane.view(), from, to, port, protocol)
        .map_err(|denied| OpenError::refused(format!("connect: connection refused: {denied}")))
}

fn permit_endpoint(
    plane: &DataPlane,
    from: &End,
    to: &Endpoint,
    protocol: Protocol,
) -> Result<(), OpenError> {
    if !matches!(&to.pod, Some((node, _)) if is_member_node(plane, node)) {
        entrances::refuse_as_endpoint(plane, to.endpoint_key(), protocol)?;
    }
    // A hand-written EndpointSlice may name a pod of another cluster.
    let own_pod = to
        .pod
        .as_ref()
        .filter(|(node, pod)| plane.view().by_uid(pod).is_some() || is_member_node(plane, node));
    let end = own_pod.map_or(End::Address(to.address), |(_, pod)| End::Pod(pod.clone()));
    permit(plane, from, &end, to.port, protocol)
}

/// Classifies an address as a pod, a node or an external address.
pub(crate) fn end_at(plane: &DataPlane, view: &View, address: IpAddr) -> End {
    if let Some((_, pod)) = plane
        .pods
        .pod_at(address)
        .or_else(|| pod_with(plane, view, address))
    {
        return End::Pod(pod);
    }
    // The host's own traffic into the cluster's ranges may have a source address in them.
    if plane.is_in_cluster(address) || plane.addresses.is_trusted_node(view, address, &plane.node) {
        End::Node
    } else {
        End::Address(address)
    }
}

/// The source address that the other end sees. A node has several addresses, so it reports none.
fn source(plane: &DataPlane, end: &End) -> Option<SocketAddr> {
    let address = match end {
        End::Node | End::Host => return None,
        End::Address(address) => *address,
        End::Pod(pod) => own_address(plane, &plane.view(), pod)?,
    };
    Some(SocketAddr::new(address, 0))
}

/// Returns a pod's IP address. A pod may connect right after it starts, before its status reports
/// the address.
pub(crate) fn own_address(plane: &DataPlane, view: &View, pod: &Uid) -> Option<IpAddr> {
    let from_status = view
        .by_uid(pod)
        .and_then(|object| object.attribute("status.podIP").parse().ok());
    from_status.or_else(|| plane.pods.address_of(pod))
}

/// Connects to the API server, which backs the `kubernetes` Service.
async fn api_server(plane: &DataPlane) -> Result<ByteStream, OpenError> {
    if let Some(dialing) = plane.pods.dial_api_server() {
        return dialing.await;
    }
    match plane.api_address {
        Some(address) => tcp(address).await,
        None => Err(OpenError::refused(
            "connection refused: the API server has no socket",
        )),
    }
}

/// Connects a pod to its own localhost.
async fn own_port(
    plane: &DataPlane,
    view: &View,
    from: &Uid,
    port: u16,
) -> Result<ByteStream, OpenError> {
    dial_pod(
        plane,
        &End::Pod(from.clone()),
        &PodPort::of(node_of(view, from), from.clone(), port, Protocol::Tcp).inside(),
    )
    .await
}

async fn dial_address(
    plane: &DataPlane,
    from: &End,
    to: SocketAddr,
    protocol: Protocol,
    source: Option<SocketAddr>,
) -> Result<ByteStream, OpenError> {
    let address = to.ip();
    let port = to.port();
    if let Some((node, pod)) = plane.pods.pod_at(address) {
        permit(plane, from, &End::Pod(pod.clone()), port, protocol)?;
        let to = PodPort::of(node, pod, port, protocol).from(source);
        return dial_pod(plane, from, &to).await;
    }
    if let Some((node, pod)) = pod_with(plane, &plane.view(), address)
        && plane.pods.is_remote(&node)
    {
        permit(plane, from, &End::Pod(pod.clone()), port, protocol)?;
        let to = PodPort::of(node, pod, port, protocol).from(source);
        return dial_pod(plane, from, &to).await;
    }
    let address = SocketAddr::new(address, port);
    let network = if protocol == Protocol::Tcp {
        "tcp"
    } else {
        "udp"
    };
    // An unassigned address in the cluster's ranges must not be dialed on the host's network.
    if plane.is_in_cluster(address.ip()) {
        return Err(OpenError::unreachable(format!(
            "dial {network} {address}: connect: no route to host"
        )));
    }
    permit(plane, from, &End::Address(address.ip()), port, protocol)?;
    // Through an EndpointSlice, tenants also control which addresses an Ingress and the API
    // server's proxy connect to.
    if is_restricted(address.ip()) {
        return Err(OpenError::unreachable(format!(
            "dial {network} {address}: connect: no route to host: {RESTRICTED}"
        )));
    }
    if plane.is_isolated {
        return Err(outside::isolated_address(network, address));
    }
    match protocol {
        Protocol::Tcp => tcp(address).await,
        Protocol::Udp => {
            let opened = datagrams::by_socket(address).await;
            opened.map_err(|error| {
                OpenError::new(
                    error.kind().into(),
                    format!("dial {network} {address}: {error}"),
                )
            })
        }
    }
}

async fn tcp(address: SocketAddr) -> Result<ByteStream, OpenError> {
    let stream = coracle_outbound::tcp(address)
        .await
        .map_err(OutsideError::from)?;
    Ok(Box::pin(stream.compat()))
}

/// Builds the error for a Service without endpoints: connection refused, as with kube-proxy.
fn refused(view: &View, to: &ServicePort, reason: &Unroutable) -> OpenError {
    let host = endpoints::cluster_ip(view, &to.service).map_or_else(
        || to.service.name.to_string(),
        |address| address.to_string(),
    );
    OpenError::refused(format!(
        "dial tcp {host}:{}: connect: connection refused: {reason}",
        to.port
    ))
}

/// Resolves a name for a pod. The entries of its hosts file come before the cluster's DNS.
fn resolve_name(view: &View, from: &Uid, name: &str) -> Name {
    let resolved = match names::in_hosts(view, from, name) {
        Some(address) => Name::Address(address),
        None => names::in_project(view, from, name)
            .unwrap_or_else(|| names::look_up(view, &namespace_of(view, from), name)),
    };
    match resolved {
        Name::Address(address) => Name::Address(plain(address)),
        other => other,
    }
}

/// Returns the node and UID of the pod with this address. The address must be in the node's pod
/// CIDR or among its overflow addresses, because a host-network pod has no address of its own.
fn pod_with(plane: &DataPlane, view: &View, address: IpAddr) -> Option<(String, Uid)> {
    let in_pod_range = plane.overflow().to_pod_range(address);
    let is_own = |pod: &&Arc<Object>| {
        let has_terminated = coracle_api::workload::pod::is_terminal(pod.attribute("status.phase"));
        !has_terminated
            && RangeOfNode::of(view, pod)
                .is_some_and(|node| is_within(&node.spec.pod_cidr, in_pod_range))
    };
    let pod = view
        .by_attribute(&PODS, "status.podIP", &address.to_string())?
        .find(is_own)?;
    Some((
        pod.attribute("spec.nodeName").to_owned(),
        pod.metadata().uid.clone()?,
    ))
}

#[cfg(test)]
mod abandoned_tests;
#[cfg(test)]
pub(crate) mod tests;
