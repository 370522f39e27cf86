//! The virtual network of a runtime's pods: the holder of each pod's ports, and the delivery of
//! connections to it.
//!
//! A pod has two sides: its own address, and loopback, which only its own containers and
//! port-forwards reach. Nothing here is the operating system's, so two pods may have the same port.
//!
//! In another runtime's sandbox, both sides belong to that sandbox's network. The runtime takes its
//! ports there too, and asks the host for a port that no guest holds.

pub(crate) mod flow;
pub(crate) mod pipe;
pub(crate) mod probe;

use std::collections::BTreeMap;
use std::future::ready;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api::Uid;
use coracle_runtime::{
    ByteStream, Connecting, Destination, OpenError, OpenErrorKind, OpenPort, Responder,
    RuntimeHost, RuntimeKind, Sandbox, Serving,
};
pub(crate) use coracle_sandbox::addresses::Side;
use coracle_sandbox::addresses::{EPHEMERAL, PodAddresses};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::open_files::OpenFiles;
use crate::wasi::sockets::{Arrivals, Mailbox};

/// The most sockets of a pod's guests at one time, streams, datagrams and lookups together.
const SOCKETS_MAX: usize = 1_024;

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

type Binding = (Uid, Protocol, u16, Side);

/// A `wasi:http` service, as the network uses it.
pub(crate) trait HttpService: std::fmt::Debug + Send + Sync {
    /// Opens a connection to the service; `None` at its limit of connections.
    fn connect(self: Arc<Self>, from: Option<SocketAddr>) -> Option<ByteStream>;

    /// Serves a client on its own stream. At its limit of connections it gives the stream back.
    fn take(
        self: Arc<Self>,
        client: ByteStream,
        from: Option<SocketAddr>,
    ) -> Result<Serving, ByteStream>;

    /// Admits one request without a connection; `None` at its limit of connections.
    fn responder(self: Arc<Self>, from: Option<SocketAddr>) -> Option<Responder>;

    /// Ends all connections and instances.
    fn close(&self);
}

/// The holder of a port.
#[derive(Clone, Debug)]
pub(crate) enum Holder {
    /// A `wasi:http` service.
    Service(Arc<dyn HttpService>),
    /// A guest's socket. It takes connections when it listens.
    Stream(Arc<Arrivals>),
    /// A guest's socket for datagrams.
    Datagrams(Arc<Mailbox>),
}

/// The network.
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
    /// Another runtime made the sandbox.
    pub(crate) is_shared: bool,
    /// The descriptors of its sockets and its files.
    pub(crate) files: OpenFiles,
    sockets: Arc<Semaphore>,
}

impl PodNetwork {
    /// A permit for one more socket; `None`: there are as many as there may be.
    pub(crate) fn socket(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.sockets).try_acquire_owned().ok()
    }
}

impl std::ops::Deref for PodNetwork {
    type Target = PodAddresses;

    fn deref(&self) -> &PodAddresses {
        &self.addresses
    }
}

/// Ports that are held until this is dropped.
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
pub(crate) const EVERYWHERE: &[Side] = &[Side::Own, Side::Loopback];

/// The sides that binding to an address covers; `None` if the address is not the pod's.
pub(crate) fn sides(pod: &PodNetwork, address: IpAddr) -> Option<&'static [Side]> {
    if address.is_unspecified() {
        return Some(EVERYWHERE);
    }
    match pod.side(address)? {
        Side::Own => Some(&[Side::Own]),
        Side::Loopback => Some(&[Side::Loopback]),
    }
}

impl Network {
    /// A pod begins.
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
        self.lock().pods.insert(pod.clone(), Arc::new(network));
    }

    /// A pod is gone.
    pub(crate) fn forget(&self, pod: &Uid) {
        self.lock().pods.remove(pod);
    }

    /// The network of an existing pod.
    pub(crate) fn pod(&self, pod: &Uid) -> Option<Arc<PodNetwork>> {
        self.lock().pods.get(pod).cloned()
    }

    /// Gives a service all its ports, or none; the error names the taken port. The service holds
    /// them until it releases them and drops the returned handles.
    pub(crate) fn serve(
        &self,
        host: &dyn RuntimeHost,
        pod: &Uid,
        ports: &[u16],
        service: &Arc<impl HttpService + 'static>,
    ) -> Result<Vec<OpenPort>, u16> {
        let mut inner = self.lock();
        if let Some(taken) = ports
            .iter()
            .find(|port| inner.is_taken(pod, Protocol::Tcp, **port, EVERYWHERE))
        {
            return Err(*taken);
        }
        for port in ports {
            inner.insert(
                pod,
                Protocol::Tcp,
                *port,
                EVERYWHERE,
                &Holder::Service(service.clone()),
            );
        }
        drop(inner);
        // The ports open last, so that their first client finds the service.
        let outside = ports.iter().map(|port| {
            self.outside(host, pod, *port, EVERYWHERE, Protocol::Tcp)
                .map_err(|_| *port)
        });
        let outside = outside.collect::<Result<Vec<_>, u16>>();
        Ok(outside
            .inspect_err(|_| self.release(pod, Protocol::Tcp, ports, EVERYWHERE))?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Opens a port in the network of another runtime's sandbox, where the pod has one. The error
    /// is told here.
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
        let told = |error: &_| tracing::debug!(%pod, port, ?protocol, %error, "a guest does not get a port of its pod");
        opened.inspect_err(told).map(Some)
    }

    /// Releases a service's ports, except a port that another holder has taken since.
    pub(crate) fn unserve(&self, pod: &Uid, service: &dyn HttpService) {
        let is_its = |holder: &Holder| matches!(holder, Holder::Service(other) if std::ptr::addr_eq(Arc::as_ptr(other), service));
        let of_pod = (pod.clone(), Protocol::Tcp, 0, Side::Own)
            ..=(pod.clone(), Protocol::Tcp, u16::MAX, Side::Loopback);
        let gone: Vec<_> = self
            .lock()
            .bindings
            .extract_if(of_pod, |_, holder| is_its(holder))
            .collect();
        // Not under the lock.
        drop(gone);
    }

    /// Closes all ports and ends all services, which would otherwise keep the runtime alive.
    pub(crate) fn close(&self) {
        let bindings = std::mem::take(&mut self.lock().bindings);
        for holder in bindings.into_values() {
            if let Holder::Service(service) = holder {
                service.close();
            }
        }
    }

    fn release(&self, pod: &Uid, protocol: Protocol, ports: &[u16], sides: &[Side]) {
        // Holders may own claims, so drop them outside the lock.
        let mut gone = Vec::new();
        let mut inner = self.lock();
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

    /// Takes a port for a socket, any where it is 0; `None`: it is taken.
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
        // A known port opens last, so that its first client finds the holder. The sandbox's kernel
        // chooses any other port.
        let outside = if port == 0 {
            self.outside(host, pod, port, sides, protocol).ok()?
        } else {
            None
        };
        let port = outside.as_ref().map_or(port, OpenPort::port);
        let mut inner = self.lock();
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
        match (self.open(pod, to.port(), side, from), network) {
            (Ok(connecting), _) => connecting,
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

    /// Connects to a port. The error is for where it is refused at once.
    pub(crate) fn open(
        &self,
        pod: &Uid,
        port: u16,
        side: Side,
        from: Option<SocketAddr>,
    ) -> Result<Connecting, OpenError> {
        let inner = self.lock();
        let network = inner.pods.get(pod);
        let failed = |kind, why: &str| {
            OpenError::new(
                kind,
                format!("dial tcp {}: connect: {why}", at(network, pod, port)),
            )
        };
        let refused = || failed(OpenErrorKind::Refused, "connection refused");
        // Under the lock, so that a closing listener knows all its connections.
        match (
            inner
                .bindings
                .get(&(pod.clone(), Protocol::Tcp, port, side)),
            network,
        ) {
            (Some(Holder::Service(service)), _) => {
                let connected = Arc::clone(service)
                    .connect(from)
                    .ok_or_else(|| failed(OpenErrorKind::Other, "too many connections"))?;
                Ok(Box::pin(ready(Ok(connected))))
            }
            (Some(Holder::Stream(arrivals)), Some(network)) => {
                let at = SocketAddr::new(network.address_at(side, false), port);
                let connecting = arrivals.connect(at, network.named(from));
                let refused = refused();
                Ok(Box::pin(async move { connecting.await.ok_or(refused) }))
            }
            _ => Err(refused()),
        }
    }

    /// Gives a client's own stream to a `wasi:http` service. For any other holder, the caller gets
    /// the stream back.
    pub(crate) fn serve_client(
        &self,
        pod: &Uid,
        port: u16,
        from: Option<SocketAddr>,
        client: ByteStream,
    ) -> Result<Serving, ByteStream> {
        // Under the lock, as above.
        match self
            .lock()
            .bindings
            .get(&(pod.clone(), Protocol::Tcp, port, Side::of(from)))
        {
            Some(Holder::Service(service)) => Arc::clone(service).take(client, from),
            _ => Err(client),
        }
    }

    /// Admits one request to a `wasi:http` service; `None` for any other holder.
    pub(crate) fn responder(
        &self,
        pod: &Uid,
        port: u16,
        from: Option<SocketAddr>,
    ) -> Option<Responder> {
        // Under the lock, as above.
        match self
            .lock()
            .bindings
            .get(&(pod.clone(), Protocol::Tcp, port, Side::of(from)))
        {
            Some(Holder::Service(service)) => Arc::clone(service).responder(from),
            _ => None,
        }
    }

    /// Opens a way for datagrams to a port.
    pub(crate) fn open_datagrams(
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

    /// The socket for datagrams at a port.
    pub(crate) fn mailbox(&self, pod: &Uid, port: u16, side: Side) -> Option<Arc<Mailbox>> {
        match self
            .lock()
            .bindings
            .get(&(pod.clone(), Protocol::Udp, port, side))
        {
            Some(Holder::Datagrams(mailbox)) => Some(Arc::clone(mailbox)),
            _ => None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

/// A port, for messages.
fn at(network: Option<&Arc<PodNetwork>>, pod: &Uid, port: u16) -> String {
    match network {
        Some(network) => SocketAddr::new(network.address, port).to_string(),
        None => format!("pod {pod} port {port}"),
    }
}
