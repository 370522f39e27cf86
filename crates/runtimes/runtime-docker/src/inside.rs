//! Gives other parts of this process access to a pod: sockets in its network namespace, and the
//! directories of its volumes.
//!
//! WebAssembly containers use these to join the pod. A socket stays in the namespace where it was
//! created, so only its creation needs a thread in that namespace.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;
use coracle_api::Uid;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::Sandbox;
use futures_util::future::BoxFuture;
use tokio::net::{TcpSocket, TcpStream};

use crate::error::{DockerError, VolumeError};
use crate::pod::{PodWorker, blocking};
use crate::runtime::DockerRuntime;
use crate::shared::Shared;
use crate::volume::{Backing, HostPath};

/// The listen backlog.
const BACKLOG: u32 = 1_024;

/// A handle to a pod's network namespace.
#[derive(Clone, Debug)]
pub struct PodNetwork(Arc<File>);

/// A volume of a pod on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodVolume {
    pub path: PathBuf,
    /// Whether the volume holds files from the cluster and is therefore read-only.
    pub read_only: bool,
    /// The expected type, as in `hostPath.type`.
    pub expects: String,
    /// The node's paths that the volume must not expose.
    pub protected: Vec<PathBuf>,
}

impl PodNetwork {
    /// Opens the network namespace of a sandbox.
    async fn of(docker: &Docker, sandbox: &str) -> Result<Self, DockerError> {
        let found = docker
            .inspect_container(sandbox, None::<InspectContainerOptions>)
            .await;
        let key = found?
            .network_settings
            .and_then(|settings| settings.sandbox_key);
        let path = key
            .filter(|key| !key.is_empty())
            .ok_or(DockerError::NoNetwork)?;
        blocking(move || {
            let failed = |action, cause| DockerError::NetworkNamespace {
                action,
                path: path.clone(),
                cause,
            };
            let network = Self(Arc::new(
                File::open(&path).map_err(|cause| failed("open", cause))?,
            ));
            // Enter the namespace once now, so that missing privileges are reported up front.
            network
                .enter(|| Ok(()))
                .map_err(|cause| failed("enter", cause))?;
            Ok(network)
        })
        .await
    }

    /// Runs `work` in the pod's network namespace. It gets a throwaway thread, because `setns`
    /// affects the whole calling thread.
    fn enter<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new()
                .name("coracle-netns".into())
                .spawn_scoped(scope, || {
                    join(&self.0)?;
                    work()
                })?;
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread failed")))
        })
    }

    /// Listens on an address of the pod. Port 0 picks a free port. An earlier listener from this
    /// method that is about to close does not cause a conflict.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot listen, for example with [`io::ErrorKind::AddrInUse`] if one of
    /// the pod's containers has the port.
    pub fn listen(&self, at: SocketAddr) -> io::Result<TcpListener> {
        self.enter(|| {
            let socket = new_socket(at, socket2::Type::STREAM)?;
            socket.listen(i32::try_from(BACKLOG).unwrap_or(i32::MAX))?;
            Ok(socket.into())
        })
    }

    /// Like [`Self::listen`], but binds a UDP socket.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub fn bind(&self, at: SocketAddr) -> io::Result<UdpSocket> {
        self.enter(|| Ok(new_socket(at, socket2::Type::DGRAM)?.into()))
    }

    /// Connects to a port on the pod's loopback interface.
    pub(crate) async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let network = self.clone();
        let creating = spawn_on_thread(move || network.enter(TcpSocket::new_v4));
        let socket = creating.await.map_err(io::Error::other)??;
        socket.connect(loopback(port)).await
    }

    /// Returns a UDP socket connected to a port on the pod's loopback interface.
    pub(crate) async fn sender(&self, port: u16) -> io::Result<tokio::net::UdpSocket> {
        let network = self.clone();
        let creating = spawn_on_thread(move || network.bind((Ipv4Addr::LOCALHOST, 0).into()));
        let socket = tokio::net::UdpSocket::from_std(creating.await.map_err(io::Error::other)??)?;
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

/// Moves the calling thread into a network namespace.
fn join(network: &File) -> io::Result<()> {
    nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).map_err(io::Error::from)
}

/// Returns the network namespace of a pod's sandbox, which is cached per sandbox.
pub(crate) async fn network(shared: &Shared, pod: &Uid) -> Result<PodNetwork, DockerError> {
    if let Some(known) = shared.network(pod) {
        return Ok(known);
    }
    let sandbox = shared.sandbox(pod).ok_or(DockerError::NoSandbox)?;
    let network = PodNetwork::of(&shared.engine.client()?, &sandbox).await?;
    shared.set_network(pod, &sandbox, network.clone());
    Ok(network)
}

impl DockerRuntime {
    /// Returns a pod's network, for guests that join its containers. The sandbox is restarted if it
    /// has exited.
    ///
    /// # Errors
    ///
    /// Fails if the pod has no network, or if this process cannot enter it. That requires running
    /// as root on the same machine as the Engine.
    pub fn network_of<'a>(
        &'a self,
        sandbox: &'a Sandbox,
    ) -> BoxFuture<'a, Result<PodNetwork, DockerError>> {
        Box::pin(async move {
            let docker = self.shared().engine.wait_for_client().await?;
            let _permit = self
                .shared()
                .changes
                .acquire()
                .await
                .map_err(|_| DockerError::Stopping)?;
            PodWorker::new(Arc::clone(self.shared()), sandbox.pod.clone())
                .running_sandbox(&docker, sandbox)
                .await?;
            network(self.shared(), &sandbox.pod).await
        })
    }

    /// Returns the location of a pod's volume.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not accessible on this machine.
    pub fn volume_of<'a>(
        &'a self,
        sandbox: &'a Sandbox,
        volume: &'a str,
    ) -> BoxFuture<'a, Result<PodVolume, DockerError>> {
        Box::pin(async move {
            let backings = crate::memory::ensure_mounted(
                self.shared(),
                &self.shared().engine.client()?,
                sandbox,
            )
            .await?;
            let backing = backings.get(volume).ok_or_else(|| VolumeError::NotFound {
                volume: volume.to_owned(),
            })?;
            let (path, read_only) = match backing {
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
                Backing::Directory(path)
                | Backing::Shared {
                    directory: path, ..
                } => (path.clone(), false),
                // A guest runs in this process, which must never use its own FUSE mount.
                Backing::Replicated(_) => {
                    let volume = volume.to_owned();
                    return Err(VolumeError::ReplicatedInGuest { volume }.into());
                }
                Backing::Projected(path) => (path.clone(), true),
                Backing::Memory(memory) => {
                    let inaccessible = || VolumeError::MemoryInaccessible {
                        volume: volume.to_owned(),
                    };
                    (memory.directory.clone().ok_or_else(inaccessible)?, false)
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
