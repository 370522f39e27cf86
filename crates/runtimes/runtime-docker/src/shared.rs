//! The state that the parts of the runtime share: the Engine, the host, and which containers run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use coracle_api::Uid;
use coracle_base::Collect as _;
use coracle_runtime::budget::{Budget, Guard, Owner, Resource, limit_with_share};
use coracle_runtime::{ContainerError, ContainerId, Exit, RuntimeEvent, RuntimeHost};
use coracle_sandbox::pod_files::{PathError, one_component};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::check::Check;
use crate::engine::Engine;
use crate::error::DockerError;
use crate::images::Fetched;
use crate::images::download::Progress;
use crate::options::DockerOptions;
use crate::pod_network::PodNetwork;
use crate::volume::{Backing, PodDir};

pub(crate) mod check;

/// A container's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Created,
    Starting,
    /// The container exited before its start was reported. Holds the exit code, if Docker gave one.
    ExitedEarly(Option<i32>),
    Running,
    /// The container has exited, and that has been reported.
    Exited(Exit),
}

/// A container that the agent knows about.
#[derive(Clone, Debug)]
pub(crate) struct Tracked {
    /// The container's Docker ID.
    pub(crate) docker: String,
    pub(crate) state: State,
    pub(crate) stop_signal: String,
    /// The container's first process, once the Engine has named it.
    pub(crate) pid: Arc<OnceLock<i64>>,
    /// Whether that process has been seen in this machine's `/proc`.
    pub(crate) is_visible: Arc<AtomicBool>,
    /// Whether the container has a terminal.
    pub(crate) tty: bool,
    /// The size at which Docker rotates its log. `None` for an adopted container.
    pub(crate) log_file_bytes: Option<u64>,
    /// The TCP ports that make the container ready as soon as it listens on them.
    pub(crate) awaited_ports: Vec<u16>,
    /// Whether the container's output has been read to the end. Each chunk counts as a change.
    pub(crate) drained: watch::Receiver<bool>,
    /// The sending side of `drained`.
    pub(crate) reading: Arc<watch::Sender<bool>>,
    /// A pause holds this for writing, and a command for reading until its process exists. The
    /// Engine refuses commands in a frozen container, and does not order the two itself.
    pub(crate) freezer: Arc<tokio::sync::RwLock<()>>,
}

impl Tracked {
    pub(crate) fn new(docker: String, state: State, stop_signal: String) -> Self {
        // Before a reader starts, the output counts as drained.
        let (reading, drained) = watch::channel(true);
        Self {
            docker,
            state,
            stop_signal,
            pid: Arc::default(),
            is_visible: Arc::default(),
            tty: false,
            log_file_bytes: None,
            awaited_ports: Vec::new(),
            drained,
            reading: Arc::new(reading),
            freezer: Arc::default(),
        }
    }
}

/// A pod's sandbox.
#[derive(Debug)]
struct KnownSandbox {
    /// The sandbox's Docker ID.
    docker: String,
    /// The pod's address.
    address: IpAddr,
    /// Whether the sandbox was seen running and nothing since suggests that it has stopped.
    runs: bool,
    /// The sandbox's network namespace, once a caller has entered it.
    network: Option<PodNetwork>,
    /// Held while a task recreates the sandbox.
    gate: Arc<tokio::sync::Mutex<()>>,
}

/// What is known about the ports of each running container.
pub(crate) type Listeners = BTreeMap<ContainerId, KnownListeners>;

#[derive(Debug, Default)]
pub(crate) struct KnownListeners {
    pub(crate) reported: Vec<u16>,
    pub(crate) last_scan: Option<Scan>,
}

/// A reading of a pod's socket tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scan {
    pub(crate) at: Instant,
    /// The numbers of TCP sockets for IPv4 and for IPv6, just before the reading.
    pub(crate) sockets: [Option<u64>; 2],
}

/// More permits than a node has pods, so that only shutdown ever waits for them.
pub(crate) const CHANGE_PERMITS: u32 = 1 << 24;
/// The maximum number of a namespace's containers that the Engine creates or starts concurrently.
/// With a hundred, it stops responding for minutes.
const STARTS_MAX: u64 = 8;
/// The threads on which the node prepares, measures and removes the files of pods.
pub(crate) const FILE_THREADS_MAX: u64 = 32;

const STARTS: Resource = Resource::counted("container start slots");
const FILE_THREADS: Resource = Resource::counted("file threads for containers");

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: DockerOptions,
    /// The directory of the pods' files. The path is absolute, because Docker mounts parts of it.
    pub(crate) state_dir: PathBuf,
    /// The parent of the directories for the pods' Secrets.
    pub(crate) pods_dir_in_memory: PathBuf,
    pub(crate) engine: Engine,
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) fetched: Arc<Fetched>,
    pub(crate) pull_slots: Budget,
    pub(crate) downloads: Progress,
    pub(crate) check: Check,
    containers: Mutex<BTreeMap<ContainerId, Tracked>>,
    /// The pods that have a sandbox.
    sandboxes: Mutex<BTreeMap<Uid, KnownSandbox>>,
    /// The volumes of pods, by name.
    volumes: Mutex<BTreeMap<Uid, BTreeMap<String, Backing>>>,
    /// The pods that may have objects in the Engine, or `None` if that is unknown. Other pods need
    /// no lookup.
    touched: Mutex<Option<BTreeSet<Uid>>>,
    /// The Docker IDs of probe commands that are still running after their timeout.
    pub(crate) lingering: Mutex<BTreeMap<ContainerId, Vec<String>>>,
    pub(crate) listeners: tokio::sync::Mutex<Listeners>,
    /// Whether the agent has received the list of existing containers. `saw_existing` says whether
    /// the Engine was available for it.
    pub(crate) reported_existing: AtomicBool,
    pub(crate) saw_existing: AtomicBool,
    /// When the Engine last failed to lower a sandbox's OOM score. `None` if it has succeeded
    /// since, or has never failed.
    pub(crate) protection_refused: Mutex<Option<Instant>>,
    /// Whether a new sandbox has asked for a lower OOM score yet. The task that is finding out
    /// whether the Engine grants it holds the lock.
    pub(crate) protection_known: tokio::sync::Mutex<bool>,
    /// Whether the network has been found or created since the Engine was connected.
    pub(crate) network_ready: tokio::sync::Mutex<bool>,
    /// A task holds one of these [`CHANGE_PERMITS`] while it changes a pod in the Engine. Shutdown
    /// closes the semaphore.
    pub(crate) changes: tokio::sync::Semaphore,
    /// Whether the node has ever pinned an image.
    pub(crate) has_pins: AtomicBool,
    starts: Budget,
    pub(crate) file_threads: Budget,
    /// The owner of work for no particular pod. It ends when the node stops.
    pub(crate) owner: Owner,
    /// The pods whose removal is queued behind their other commands.
    pub(crate) removed: watch::Sender<BTreeSet<Uid>>,
}

impl Shared {
    pub(crate) fn new(
        options: DockerOptions,
        state_dir: PathBuf,
        pods_dir_in_memory: PathBuf,
        host: Arc<dyn RuntimeHost>,
    ) -> Self {
        let budgets = host.budgets();
        Self {
            engine: Engine::new(options.socket.clone()),
            fetched: Arc::new(Fetched::read(&state_dir)),
            pull_slots: coracle_images::pull_slots(&budgets),
            downloads: Progress::default(),
            options,
            state_dir,
            pods_dir_in_memory,
            host,
            check: Check::default(),
            containers: Mutex::default(),
            sandboxes: Mutex::default(),
            volumes: Mutex::default(),
            touched: Mutex::default(),
            lingering: Mutex::default(),
            listeners: tokio::sync::Mutex::default(),
            reported_existing: AtomicBool::new(false),
            saw_existing: AtomicBool::new(false),
            protection_refused: Mutex::default(),
            protection_known: tokio::sync::Mutex::default(),
            network_ready: tokio::sync::Mutex::new(false),
            changes: tokio::sync::Semaphore::new(CHANGE_PERMITS as usize),
            has_pins: AtomicBool::new(false),
            starts: budgets.part(STARTS, limit_with_share(STARTS_MAX)),
            file_threads: budgets.part(FILE_THREADS, FILE_THREADS_MAX),
            owner: Owner::new("runtime", "", "docker"),
            removed: watch::Sender::default(),
        }
    }

    /// Waits until the Engine may create or start one more container. Fails if the pod is deleted
    /// or the node stops in the meantime.
    pub(crate) async fn start_permit(
        &self,
        pod: &Uid,
        owner: &Owner,
    ) -> Result<Guard, DockerError> {
        self.while_wanted(pod, self.starts.lasting_slot(owner))
            .await
    }

    /// Creates the node's network, unless it is known to exist.
    pub(crate) async fn ensure_network(&self, docker: &bollard::Docker) -> Result<(), DockerError> {
        let mut ready = self.network_ready.lock().await;
        if !*ready {
            crate::network::ensure(docker, &self.options).await?;
            *ready = true;
        }
        Ok(())
    }

    /// Waits on behalf of a pod. Fails if the pod is deleted or the node stops in the meantime.
    pub(crate) async fn while_wanted<T>(
        &self,
        pod: &Uid,
        waiting: impl Future<Output = T>,
    ) -> Result<T, DockerError> {
        let mut removed = self.removed.subscribe();
        tokio::select! {
            biased;
            _ = self.owner.ended() => Err(DockerError::Stopping),
            outcome = waiting => Ok(outcome),
            _ = removed.wait_for(|pods| pods.contains(pod)) => Err(DockerError::PodDeleted),
        }
    }

    /// Returns whether the Engine can lower a process's OOM score, as far as the node knows.
    pub(crate) fn protects(&self) -> bool {
        self.protection_refused.lock().is_none()
    }

    pub(crate) fn emit(&self, event: RuntimeEvent) {
        self.host.event(event);
    }

    /// Returns a pod's directory.
    pub(crate) fn pod_dir(&self, pod: &Uid) -> Result<PodDir, PathError> {
        let name = one_component(pod.as_str())?;
        Ok(PodDir {
            path: self.state_dir.join("pods").join(name),
            memory: self.pods_dir_in_memory.join(name),
        })
    }

    pub(crate) fn container(&self, id: &ContainerId) -> Option<Tracked> {
        self.containers.lock().get(id).cloned()
    }

    /// Returns all tracked containers.
    pub(crate) fn all(&self) -> Vec<(ContainerId, Tracked)> {
        self.containers
            .lock()
            .iter()
            .map(|(id, tracked)| (id.clone(), tracked.clone()))
            .collect()
    }

    /// Returns a pod's tracked containers.
    pub(crate) fn of_pod(&self, pod: &Uid) -> Vec<(ContainerId, Tracked)> {
        self.all()
            .into_iter()
            .filter(|(id, _)| id.pod == *pod)
            .collect()
    }

    pub(crate) fn track(&self, id: ContainerId, tracked: Tracked) {
        self.containers.lock().insert(id, tracked);
    }

    pub(crate) fn forget(&self, id: &ContainerId) {
        self.containers.lock().remove(id);
        self.lingering.lock().remove(id);
    }

    /// Forgets a pod's containers.
    pub(crate) fn forget_pod(&self, pod: &Uid) {
        self.containers.lock().retain(|id, _| id.pod != *pod);
        self.lingering.lock().retain(|id, _| id.pod != *pod);
        self.sandboxes.lock().remove(pod);
        self.forget_volumes(pod);
        if let Some(touched) = &mut *self.touched.lock() {
            touched.remove(pod);
        }
    }

    /// Records the pods that had objects in the Engine in a full listing.
    pub(crate) fn found(&self, pods: BTreeSet<Uid>) {
        self.touched.lock().get_or_insert_default().extend(pods);
    }

    /// Returns whether the Engine may already have objects of a pod, and records that it may from
    /// now on.
    pub(crate) fn touch(&self, pod: &Uid) -> bool {
        self.touched
            .lock()
            .as_mut()
            .is_none_or(|touched| !touched.insert(pod.clone()))
    }

    /// Sets a container's state and returns the previous one.
    pub(crate) fn set_state(&self, id: &ContainerId, state: State) -> Option<State> {
        self.containers
            .lock()
            .get_mut(id)
            .map(|tracked| std::mem::replace(&mut tracked.state, state))
    }

    /// Leaves the exit of a starting container for `start_container` to report, and returns the
    /// resulting state. It is one step, because the start may finish at any moment.
    pub(crate) fn defer_exit_if_starting(
        &self,
        id: &ContainerId,
        code: Option<i32>,
    ) -> Option<State> {
        let mut containers = self.containers.lock();
        let state = &mut containers.get_mut(id)?.state;
        if *state == State::Starting {
            *state = State::ExitedEarly(code);
        }
        Some(state.clone())
    }

    /// Reports that a container has exited, unless that has already been reported.
    pub(crate) fn record_exit(&self, id: &ContainerId, exit: Exit) {
        let before = self.set_state(id, State::Exited(exit.clone()));
        if !matches!(before, None | Some(State::Exited(_))) {
            self.emit(RuntimeEvent::ContainerExited {
                id: id.clone(),
                exit,
            });
        }
    }

    /// Records that a pod's sandbox was created or found running.
    pub(crate) fn set_sandbox(&self, pod: &Uid, docker: String, address: IpAddr) {
        let mut sandboxes = self.sandboxes.lock();
        let before = sandboxes.remove(pod);
        let gate = before
            .as_ref()
            .map_or_default(|known| Arc::clone(&known.gate));
        // A restarted or recreated sandbox has a new network namespace, so drop the cached one.
        let network = before
            .filter(|known| known.runs && known.docker == docker)
            .and_then(|known| known.network);
        sandboxes.insert(
            pod.clone(),
            KnownSandbox {
                docker,
                address,
                runs: true,
                network,
                gate,
            },
        );
    }

    /// Returns the lock for recreating a pod's sandbox.
    pub(crate) fn gate(&self, pod: &Uid) -> Arc<tokio::sync::Mutex<()>> {
        self.sandboxes
            .lock()
            .get(pod)
            .map_or_default(|known| Arc::clone(&known.gate))
    }

    /// Returns the cached network namespace of a pod's sandbox.
    pub(crate) fn network(&self, pod: &Uid) -> Option<PodNetwork> {
        self.sandboxes
            .lock()
            .get(pod)
            .filter(|known| known.runs)?
            .network
            .clone()
    }

    /// Caches a sandbox's network namespace, unless the sandbox has since been replaced.
    pub(crate) fn set_network(&self, pod: &Uid, docker: &str, network: PodNetwork) {
        if let Some(known) = self
            .sandboxes
            .lock()
            .get_mut(pod)
            .filter(|known| known.docker == docker)
        {
            known.network = Some(network);
        }
    }

    /// Returns a pod's volumes by name.
    pub(crate) fn volumes(&self, pod: &Uid) -> BTreeMap<String, Backing> {
        self.volumes.lock().get(pod).cloned().unwrap_or_default()
    }

    pub(crate) fn pods_with_replicated_volumes(&self) -> Vec<Uid> {
        let is_replicated = |backing: &Backing| matches!(backing, Backing::Replicated(_));
        let volumes = self.volumes.lock();
        let pods = volumes.iter();
        pods.filter(|(_, volumes)| volumes.values().any(is_replicated))
            .map(|(pod, _)| pod.clone())
            .collect()
    }

    /// Records a pod's new or replaced volume.
    pub(crate) fn set_volume(&self, pod: &Uid, name: &str, backing: Backing) {
        self.volumes
            .lock()
            .entry(pod.clone())
            .or_default()
            .insert(name.to_owned(), backing);
    }

    pub(crate) fn forget_volumes(&self, pod: &Uid) {
        self.volumes.lock().remove(pod);
    }

    /// Marks the sandbox of one pod, or of all, as possibly stopped after a failure.
    pub(crate) fn mark_unverified(&self, pod: Option<&Uid>) {
        for (_, sandbox) in self
            .sandboxes
            .lock()
            .iter_mut()
            .filter(|(uid, _)| pod.is_none_or(|pod| pod == *uid))
        {
            sandbox.runs = false;
        }
    }

    /// Returns the Docker ID of a pod's sandbox if it is believed to be running.
    pub(crate) fn running_sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes
            .lock()
            .get(pod)
            .filter(|sandbox| sandbox.runs)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// Returns the address of a pod that has a sandbox.
    pub(crate) fn address(&self, pod: &Uid) -> Option<IpAddr> {
        self.sandboxes
            .lock()
            .get(pod)
            .map(|sandbox| sandbox.address)
    }

    /// Returns the Docker ID of a pod's sandbox.
    pub(crate) fn sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes
            .lock()
            .get(pod)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// Returns the pods that have a sandbox.
    pub(crate) fn pods(&self) -> BTreeSet<Uid> {
        self.sandboxes.lock().keys().cloned().collect_set()
    }
}

/// Wraps a message as a container creation error.
pub(crate) fn create_error(error: impl fmt::Display) -> ContainerError {
    ContainerError::Create(error.to_string())
}

/// Returns the exit status for a container that has vanished.
pub(crate) fn lost(message: &str) -> Exit {
    Exit {
        code: 137,
        signal: None,
        reason: Some("ContainerStatusUnknown".into()),
        message: Some(message.into()),
        log_tail: None,
    }
}
