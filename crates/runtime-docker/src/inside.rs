//! Gives other parts of this process access to a pod: sockets in its network namespace, and the
//! folders of its volumes.
//!
//! WebAssembly containers join the pod through these. A socket stays in the namespace of its
//! creation, so only creating it needs a thread there.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;
use coracle_api::Uid;
use coracle_runtime::Sandbox;
use futures_util::future::BoxFuture;
use tokio::net::{TcpSocket, TcpStream};

use crate::engine::sentence;
use crate::pod::PodWorker;
use crate::runtime::DockerRuntime;
use crate::shared::Shared;
use crate::volume::{Backing, HostPath};

/// Connections that wait to be accepted.
const BACKLOG: u32 = 1_024;

/// The network of a pod.
#[derive(Clone, Debug)]
pub struct PodNetwork(Arc<File>);

/// A volume of a pod on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodVolume {
    /// Where it is.
    pub path: PathBuf,
    /// The volume holds files from the cluster and is read-only.
    pub read_only: bool,
    /// Its type, as `hostPath.type` has it.
    pub expects: String,
    /// The node's paths that it must not show.
    pub protected: Vec<PathBuf>,
}

impl PodNetwork {
    /// The one of a sandbox.
    async fn of(docker: &Docker, sandbox: &str) -> Result<Self, String> {
        let found = docker
            .inspect_container(sandbox, None::<InspectContainerOptions>)
            .await;
        let key = found
            .map_err(|error| sentence(&error))?
            .network_settings
            .and_then(|settings| settings.sandbox_key);
        let path = key
            .filter(|key| !key.is_empty())
            .ok_or("the pod's sandbox has no network")?;
        let file = tokio::task::spawn_blocking(move || {
            let network = Self(Arc::new(
                File::open(&path).map_err(|error| format!("open {path}: {error}"))?,
            ));
            network
                .enter(|| Ok(()))
                .map_err(|error| format!("enter {path}: {error}"))?;
            Ok::<_, String>(network)
        });
        let opened = file
            .await
            .unwrap_or_else(|error| Err(format!("the runtime failed: {error}")));
        opened.map_err(|why| {
            format!("{why}: it takes a node that runs as root beside its Docker Engine")
        })
    }

    /// Runs `work` in the pod's network, on a dedicated thread.
    fn enter<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new()
                .name("coracle-inside".into())
                .spawn_scoped(scope, || {
                    join(&self.0)?;
                    work()
                })?;
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread failed")))
        })
    }

    /// Listens at an address of the pod; port 0 is any that is free. Another one that was opened so
    /// and is about to be closed is not in its way.
    ///
    /// # Errors
    ///
    /// As listening fails: [`io::ErrorKind::AddrInUse`] where a container of the pod has the port.
    pub fn listen(&self, at: SocketAddr) -> io::Result<TcpListener> {
        self.enter(|| {
            let socket = new_socket(at, socket2::Type::STREAM)?;
            socket.listen(i32::try_from(BACKLOG).unwrap_or(i32::MAX))?;
            Ok(socket.into())
        })
    }

    /// Takes datagrams at an address of the pod, as above.
    ///
    /// # Errors
    ///
    /// As binding a socket fails.
    pub fn bind(&self, at: SocketAddr) -> io::Result<UdpSocket> {
        self.enter(|| Ok(new_socket(at, socket2::Type::DGRAM)?.into()))
    }

    /// Connects to a port at the pod's loopback.
    pub(crate) async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let network = self.clone();
        let made = tokio::task::spawn_blocking(move || network.enter(TcpSocket::new_v4));
        let socket = made.await.map_err(io::Error::other)??;
        socket.connect(loopback(port)).await
    }

    /// A socket that sends datagrams to a port at the pod's loopback.
    pub(crate) async fn sender(&self, port: u16) -> io::Result<tokio::net::UdpSocket> {
        let network = self.clone();
        let made =
            tokio::task::spawn_blocking(move || network.bind((Ipv4Addr::LOCALHOST, 0).into()));
        let socket = tokio::net::UdpSocket::from_std(made.await.map_err(io::Error::other)??)?;
        socket.connect(loopback(port)).await?;
        Ok(socket)
    }
}

pub(crate) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

fn new_socket(at: SocketAddr, kind: socket2::Type) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(at), kind, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(kind == socket2::Type::STREAM)?;
    socket.set_reuse_port(true)?;
    socket.bind(&at.into())?;
    Ok(socket)
}

/// Has this thread be in a network.
fn join(network: &File) -> io::Result<()> {
    nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).map_err(io::Error::from)
}

/// The network of a pod that has a sandbox, found once for each sandbox.
pub(crate) async fn network(shared: &Shared, pod: &Uid) -> Result<PodNetwork, String> {
    if let Some(known) = shared.network(pod) {
        return Ok(known);
    }
    let sandbox = shared.sandbox(pod).ok_or("the pod has no sandbox")?;
    let network = PodNetwork::of(&shared.engine.client()?, &sandbox).await?;
    shared.set_network(pod, &sandbox, network.clone());
    Ok(network)
}

impl DockerRuntime {
    /// The network of a pod, for guests that join its containers. The sandbox is started again
    /// where it has ended.
    ///
    /// # Errors
    ///
    /// The pod has no network, or this process cannot enter it: it takes root, and the Engine's own
    /// machine.
    pub fn network_of<'a>(
        &'a self,
        sandbox: &'a Sandbox,
    ) -> BoxFuture<'a, Result<PodNetwork, String>> {
        Box::pin(async move {
            let docker = self.shared().engine.awaited().await?;
            let _permit = self
                .shared()
                .changes
                .acquire()
                .await
                .map_err(|_| "the node is stopping")?;
            PodWorker::new(Arc::clone(self.shared()), sandbox.pod.clone())
                .running_sandbox(&docker, sandbox)
                .await?;
            network(self.shared(), &sandbox.pod).await
        })
    }

    /// Where a volume of a pod is.
    ///
    /// # Errors
    ///
    /// Why it is nowhere on this machine.
    pub fn volume_of<'a>(
        &'a self,
        sandbox: &'a Sandbox,
        volume: &'a str,
    ) -> BoxFuture<'a, Result<PodVolume, String>> {
        Box::pin(async move {
            let places =
                crate::memory::keep(self.shared(), &self.shared().engine.client()?, sandbox)
                    .await?;
            let place = places
                .get(volume)
                .ok_or_else(|| format!("volume {volume:?} is not there"))?;
            let (path, read_only) = match place {
                Backing::Host(host) => {
                    let HostPath {
                        path,
                        expects,
                        protected,
                    } = host.clone();
                    return Ok(PodVolume {
                        path,
                        read_only: false,
                        expects,
                        protected,
                    });
                }
                Backing::Folder(path) | Backing::Shared { folder: path, .. } => {
                    (path.clone(), false)
                }
                Backing::Given(path) => (path.clone(), true),
                Backing::Memory(memory) => {
                    let why = || {
                        format!(
                            "volume {volume:?} is in memory, and Docker Engine keeps it where the node does not see it"
                        )
                    };
                    (memory.folder.clone().ok_or_else(why)?, false)
                }
            };
            Ok(PodVolume {
                path,
                read_only,
                expects: "Directory".into(),
                protected: Vec::new(),
            })
        })
    }
}
