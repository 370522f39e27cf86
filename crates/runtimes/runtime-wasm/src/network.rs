//! The virtual network of a runtime's pods. It tracks who holds each port, and delivers connections
//! to them.
//!
//! A pod has two sides: its own address, and loopback, which only its own containers and
//! port-forwards can reach. None of this involves the operating system, so two pods can use the
//! same port.
//!
//! If another runtime created the pod's sandbox, both sides belong to that sandbox's network. This
//! runtime then binds its ports there too, and dials through the host for any port that no guest
//! holds.

pub(crate) mod flow;
pub(crate) mod pipe;

use std::collections::BTreeMap;
use std::future::ready;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_runtime::{
    ByteStream, Connecting, Destination, OpenError, OpenErrorKind, OpenPort, ResetFlag, Responder,
    RuntimeHost, RuntimeKind, Sandbox, Serving, StreamSpec,
};
pub(crate) use coracle_sandbox::addresses::Side;
use coracle_sandbox::addresses::{EPHEMERAL, PodAddresses};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

use crate::open_files::OpenFiles;

/// The maximum number of sockets that a pod's guests may have open, counting TCP, UDP and DNS
/// lookups together.
const SOCKETS_MAX: usize = 1_024;

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

type Binding = (Uid, Protocol, u16, Side);

/// How a client arrives at a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// With a stream of its own.
    Stream,
    /// Through a pipe in this process.
    Pipe,
    /// The same for one of the node's probes.
    Probe,
    /// With one request, and without a connection.
    Request,
}

/// A `wasi:http` service, as the network uses it.
pub(crate) trait HttpService: std::fmt::Debug + Send + Sync {
    /// Admits a client. Returns `None` if the service has no room for it.
    fn enter(self: Arc<Self>, from: Option<SocketAddr>, arrival: Arrival)
    -> Option<Box<dyn Visit>>;

    /// Closes all connections and terminates all instances.
    fn close(&self);
}

/// A client that a service has admitted.
pub(crate) trait Visit {
    fn serve(self: Box<Self>, client: ByteStream) -> Serving;

    /// Returns the client's end of a pipe.
    fn into_pipe(self: Box<Self>) -> ByteStream;

    fn into_responder(self: Box<Self>) -> Responder;
}

/// A guest's TCP socket, as the network uses it.
pub(crate) trait Listener: std::fmt::Debug + Send + Sync {
    /// Queues a connection, waiting briefly if the backlog is full. Returns `None` if the listener
    /// is gone, has no room or memory, or its container is stopping.
    fn connect(
        &self,
        at: SocketAddr,
        from: SocketAddr,
        reset: Option<ResetFlag>,
    ) -> BoxFuture<'static, Option<ByteStream>>;
}

/// A guest's UDP socket, as the network uses it.
pub(crate) trait DatagramSocket: std::fmt::Debug + Send + Sync {
    /// Queues a datagram, or drops it if there is no room.
    fn put(&self, bytes: Bytes, from: SocketAddr);

    /// Opens a flow for a new incoming peer. Returns `None` if a limit has been reached, or if the
    /// pod may not listen.
    fn attach(&self, from: SocketAddr) -> Option<ByteStream>;
}

/// The holder of a port.
#[derive(Clone, Debug)]
pub(crate) enum Holder {
    /// A `wasi:http` service.
    Service(Arc<dyn HttpService>),
    /// A guest's TCP socket. It accepts connections once it is listening.
    Stream(Arc<dyn Listener>),
    /// A guest's UDP socket.
    Datagrams(Arc<dyn DatagramSocket>),
}

/// The port bindings of all of the runtime's pods.
#[derive(Debug, Default)]
pub(crate) struct Network(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    bindings: BTreeMap<Binding, Holder>,
    pods: BTreeMap<Uid, Arc<PodNetwork>>,
}

/// The state that the sockets of a pod share.
#[derive(Debug)]
pub(crate) struct PodNetwork {
    addresses: PodAddresses,
    /// Whether another runtime created the sandbox.
    pub(crate) is_shared: bool,
    /// The file descriptor budget for the pod's sockets and files.
    pub(crate) files: OpenFiles,
    sockets: Arc<Semaphore>,
}

impl PodNetwork {
    /// Returns a permit for one more socket, or `None` if the pod is at its limit.
    pub(crate) fn socket(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.sockets).try_acquire_owned().ok()
    }

    /// Returns a way to wait for such permits.
    pub(crate) fn socket_queue(&self) -> PollSemaphore {
        PollSemaphore::new(Arc::clone(&self.sockets))
    }
}

impl std::ops::Deref for PodNetwork {
    type Target = PodAddresses;

    fn deref(&self) -> &PodAddresses {
        &self.addresses
    }
}

/// A bound port, which is released on drop.
#[derive(Debug)]
pub(crate) struct Claim {
    network: Arc<Network>,
    pod: Uid,
    protocol: Protocol,
    sides: &'static [Side],
    pub(crate) port: u16,
    /// The same port in the network of another runtime's sandbox.
    outside: Option<OpenPort>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        // Close the outside port first, or a new client would loop back to it.
        self.outside = None;
        self.network
            .release(&self.pod, self.protocol, &[self.port], self.sides);
    }
}

/// Both sides of a pod.
pub(crate) const ALL_SIDES: &[Side] = &[Side::Own, Side::Loopback];

/// The sides that binding to an address covers; `None` if the address is not the pod's.
pub(crate) fn sides(pod: &PodNetwork, address: IpAddr) -> Option<&'static [Side]> {
    if address.is_unspecified() {
        return Some(ALL_SIDES);
    }
    match pod.side(address)? {
        Side::Own => Some(&[Side::Own]),
        Side::Loopback => Some(&[Side::Loopback]),
    }
}

impl Network {
    pub(crate) fn add_pod(&self, sandbox: &Sandbox, files: OpenFiles) {
        let pod = &sandbox.pod;
        let is_shared = sandbox.runtime != RuntimeKind::Wasm;
        let addresses = PodAddresses::new(sandbox.address);
        let sockets = Arc::new(Semaphore::new(SOCKETS_MAX));
        let network = PodNetwork {
            addresses,
            is_shared,
            files,
            sockets,
        };
        self.0.lock().pods.insert(pod.clone(), Arc::new(network));
    }

    pub(crate) fn forget(&self, pod: &Uid) {
        self.0.lock().pods.remove(pod);
    }

    pub(crate) fn pod(&self, pod: &Uid) -> Option<Arc<PodNetwork>> {
        self.0.lock().pods.get(pod).cloned()
    }

    /// Binds all of a service's ports, or none of them. The error is a port that is already in use.
    /// The ports stay bound until the service calls `release_ports` and drops the returned handles.
    pub(crate) fn serve(
        &self,
        host: &dyn RuntimeHost,
        pod: &Uid,
        ports: &[u16],
        service: &Arc<impl HttpService + 'static>,
    ) -> Result<Vec<OpenPort>, u16> {
        let mut inner = self.0.lock();
        if let Some(taken) = ports
            .iter()
            .find(|port| inner.is_taken(pod, Protocol::Tcp, **port, ALL_SIDES))
        {
            return Err(*taken);
        }
        for port in ports {
            inner.insert(
                pod,
                Protocol::Tcp,
                *port,
                ALL_SIDES,
                &Holder::Service(service.clone()),
            );
        }
        drop(inner);
        // Open the outside ports last, so that their first client finds the service.
        let outside = ports.iter().map(|port| {
            self.outside(host, pod, *port, ALL_SIDES, Protocol::Tcp)
                .map_err(|_| *port)
        });
        let outside = outside.collect::<Result<Vec<_>, u16>>();
        Ok(outside
            .inspect_err(|_| self.release(pod, Protocol::Tcp, ports, ALL_SIDES))?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Opens a port in the sandbox's network, if another runtime created the sandbox. A failure to
    /// open it is logged here.
    fn outside(
        &self,
        host: &dyn RuntimeHost,
        pod: &Uid,
        port: u16,
        sides: &[Side],
        protocol: Protocol,
    ) -> std::io::Result<Option<OpenPort>> {
        let Some(network) = self.pod(pod).filter(|network| network.is_shared) else {
            return Ok(None);
        };
        let address = match sides {
            [side] => network.address_at(*side, false),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let permit = network.files.acquire()?;
        let opened = host.open_port(
            pod,
            SocketAddr::new(address, port),
            protocol == Protocol::Udp,
        );
        let opened = opened.map(|opened| OpenPort::new(opened.port(), (opened, permit)));
        let log_error = |error: &_| tracing::debug!(%pod, port, ?protocol, %error, "cannot open a pod's port for a guest");
        opened.inspect_err(log_error).map(Some)
    }

    /// Releases a service's ports, except a port that another holder has taken since.
    pub(crate) fn release_ports(&self, pod: &Uid, service: &dyn HttpService) {
        let is_its = |holder: &Holder| matches!(holder, Holder::Service(other) if std::ptr::addr_eq(Arc::as_ptr(other), service));
        let of_pod = (pod.clone(), Protocol::Tcp, 0, Side::Own)
            ..=(pod.clone(), Protocol::Tcp, u16::MAX, Side::Loopback);
        let gone: Vec<_> = self
            .0
            .lock()
            .bindings
            .extract_if(of_pod, |_, holder| is_its(holder))
            .collect();
        // Drop the holders only after the lock has been released.
        drop(gone);
    }

    /// Closes all ports and shuts down all services, which would otherwise keep the runtime alive.
    pub(crate) fn close(&self) {
        let bindings = std::mem::take(&mut self.0.lock().bindings);
        for holder in bindings.into_values() {
            if let Holder::Service(service) = holder {
                service.close();
            }
        }
    }

    fn release(&self, pod: &Uid, protocol: Protocol, ports: &[u16], sides: &[Side]) {
        // Holders may own claims, so drop them outside the lock.
        let mut gone = Vec::new();
        let mut inner = self.0.lock();
        for port in ports {
            for side in sides {
                gone.extend(
                    inner
                        .bindings
                        .remove(&(pod.clone(), protocol, *port, *side)),
                );
            }
        }
        drop(inner);
    }

    /// Binds a port for a socket, picking a free one if `port` is 0. Returns `None` if the port is
    /// in use.
    pub(crate) fn claim(
        self: &Arc<Self>,
        host: &dyn RuntimeHost,
        pod: &Uid,
        port: u16,
        sides: &'static [Side],
        holder: &Holder,
    ) -> Option<Claim> {
        let protocol = if matches!(holder, Holder::Datagrams(_)) {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        // A specific port is opened outside last, so that its first client finds the holder. Port 0
        // is opened outside first, because the sandbox's kernel chooses the number.
        let outside = if port == 0 {
            self.outside(host, pod, port, sides, protocol).ok()?
        } else {
            None
        };
        let port = outside.as_ref().map_or(port, OpenPort::port);
        let mut inner = self.0.lock();
        let network = inner.pods.get(pod).cloned()?;
        let free = |port: &u16| !inner.is_taken(pod, protocol, *port, sides);
        let port = if port == 0 {
            (0..EPHEMERAL.len())
                .map(|_| network.ephemeral())
                .find(free)?
        } else {
            Some(port).filter(free)?
        };
        inner.insert(pod, protocol, port, sides, holder);
        drop(inner);
        let mut claim = Claim {
            network: Arc::clone(self),
            pod: pod.clone(),
            protocol,
            sides,
            port,
            outside,
        };
        if claim.outside.is_none() {
            claim.outside = self.outside(host, pod, port, sides, protocol).ok()?;
        }
        Some(claim)
    }

    /// Connects within a pod: to a guest, or to another container in its sandbox.
    pub(crate) fn connect(
        &self,
        host: &dyn RuntimeHost,
        pod: &Uid,
        to: SocketAddr,
        from: Option<SocketAddr>,
    ) -> Connecting {
        let network = self.pod(pod);
        let side = network
            .as_ref()
            .and_then(|network| network.side(to.ip()))
            .unwrap_or(Side::Own);
        match (self.open(pod, to.port(), side, from, None), network) {
            (Ok(connecting), _) => connecting,
            // No guest accepted the connection, but a container of the other runtime may hold the
            // port.
            (Err(_), Some(network)) if network.is_shared => network.files.dial(|| {
                host.connect(
                    pod,
                    Destination {
                        host: to.ip().to_string(),
                        port: to.port(),
                    },
                )
            }),
            (Err(error), _) => Box::pin(ready(Err(error))),
        }
    }

    /// Connects a probe to the pod's own address.
    pub(crate) fn connect_probe(
        &self,
        host: &dyn RuntimeHost,
        pod: &Uid,
        to: SocketAddr,
    ) -> Connecting {
        match self.enter(pod, to.port(), Side::Own, None, Arrival::Probe) {
            Some(visit) => Box::pin(ready(Ok(visit.into_pipe()))),
            None => self.connect(host, pod, to, None),
        }
    }

    /// Opens a stream for a client outside the runtime.
    pub(crate) fn open_stream(&self, spec: StreamSpec, reset: Option<ResetFlag>) -> Connecting {
        match spec {
            StreamSpec::Port { pod, port, from } => {
                let opened = self.open(&pod, port, Side::of(from), from, reset);
                opened.unwrap_or_else(|error| Box::pin(ready(Err(error))))
            }
            StreamSpec::Datagrams { pod, port, from } => {
                Box::pin(ready(self.open_datagrams(&pod, port, Side::of(from), from)))
            }
        }
    }

    /// Connects to a port. Returns an error if the connection is refused immediately.
    ///
    /// Only a socket needs `reset`, because HTTP itself reveals a request that was cut short.
    fn open(
        &self,
        pod: &Uid,
        port: u16,
        side: Side,
        from: Option<SocketAddr>,
        reset: Option<ResetFlag>,
    ) -> Result<Connecting, OpenError> {
        let inner = self.0.lock();
        let network = inner.pods.get(pod);
        let failed = |kind, reason: &str| {
            OpenError::new(
                kind,
                format!("dial tcp {}: connect: {reason}", at(network, pod, port)),
            )
        };
        let refused = || failed(OpenErrorKind::Refused, "connection refused");
        // Connect while holding the lock, so that a closing listener knows about all of its
        // connections.
        match (
            inner
                .bindings
                .get(&(pod.clone(), Protocol::Tcp, port, side)),
            network,
        ) {
            (Some(Holder::Service(service)), _) => {
                let visit = Arc::clone(service)
                    .enter(from, Arrival::Pipe)
                    .ok_or_else(|| failed(OpenErrorKind::Other, "too many connections"))?;
                Ok(Box::pin(ready(Ok(visit.into_pipe()))))
            }
            (Some(Holder::Stream(accept_queue)), Some(network)) => {
                let at = SocketAddr::new(network.address_at(side, false), port);
                let connecting = accept_queue.connect(at, network.named(from), reset);
                let refused = refused();
                Ok(Box::pin(async move { connecting.await.ok_or(refused) }))
            }
            _ => Err(refused()),
        }
    }

    /// Admits a client to a `wasi:http` service. Returns `None` if the service has no room, or if
    /// none holds the port.
    pub(crate) fn enter(
        &self,
        pod: &Uid,
        port: u16,
        side: Side,
        from: Option<SocketAddr>,
        arrival: Arrival,
    ) -> Option<Box<dyn Visit>> {
        // Hold the lock throughout, so that a terminating service knows about all of its clients.
        let inner = self.0.lock();
        match inner
            .bindings
            .get(&(pod.clone(), Protocol::Tcp, port, side))?
        {
            Holder::Service(service) => Arc::clone(service).enter(from, arrival),
            Holder::Stream(_) | Holder::Datagrams(_) => None,
        }
    }

    /// Opens a stream that carries datagrams to a UDP port.
    fn open_datagrams(
        &self,
        pod: &Uid,
        port: u16,
        side: Side,
        from: Option<SocketAddr>,
    ) -> Result<ByteStream, OpenError> {
        let refused = |network: Option<&Arc<PodNetwork>>| {
            OpenError::refused(format!(
                "dial udp {}: connect: connection refused",
                at(network, pod, port)
            ))
        };
        let network = self.pod(pod).ok_or_else(|| refused(None))?;
        let mailbox = self
            .mailbox(pod, port, side)
            .ok_or_else(|| refused(Some(&network)))?;
        mailbox
            .attach(network.named(from))
            .ok_or_else(|| refused(Some(&network)))
    }

    /// Returns the UDP socket that is bound to a port.
    pub(crate) fn mailbox(
        &self,
        pod: &Uid,
        port: u16,
        side: Side,
    ) -> Option<Arc<dyn DatagramSocket>> {
        match self
            .0
            .lock()
            .bindings
            .get(&(pod.clone(), Protocol::Udp, port, side))
        {
            Some(Holder::Datagrams(mailbox)) => Some(Arc::clone(mailbox)),
            _ => None,
        }
    }
}

impl Inner {
    fn is_taken(&self, pod: &Uid, protocol: Protocol, port: u16, sides: &[Side]) -> bool {
        sides.iter().any(|side| {
            self.bindings
                .contains_key(&(pod.clone(), protocol, port, *side))
        })
    }

    fn insert(
        &mut self,
        pod: &Uid,
        protocol: Protocol,
        port: u16,
        sides: &[Side],
        holder: &Holder,
    ) {
        for side in sides {
            self.bindings
                .insert((pod.clone(), protocol, port, *side), holder.clone());
        }
    }
}

/// Formats a pod's port for error messages.
fn at(network: Option<&Arc<PodNetwork>>, pod: &Uid, port: u16) -> String {
    match network {
        Some(network) => SocketAddr::new(network.address, port).to_string(),
        None => format!("pod {pod} port {port}"),
    }
}
