//! The state that the parts of the runtime share: the Engine, the host, and which containers run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api::Uid;
use coracle_runtime::{ContainerError, ContainerId, Exit, RuntimeEvent, RuntimeHost};
use coracle_sandbox::pod_files::one_component;
use tokio::sync::watch;

use crate::engine::Engine;
use crate::images::Fetched;
use crate::inside::PodNetwork;
use crate::options::DockerOptions;
use crate::volume::{Backing, PodDir};

/// A container's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Created,
    Starting,
    /// The container exited before its start was reported. Holds the exit code, if Docker gave one.
    EndedEarly(Option<i32>),
    Running,
    /// The container has exited, and that has been reported.
    Ended(Exit),
}

/// A container that the agent knows about.
#[derive(Clone, Debug)]
pub(crate) struct Tracked {
    /// The container's Docker ID.
    pub(crate) docker: String,
    pub(crate) state: State,
    pub(crate) stop_signal: String,
    /// Whether the container has a terminal.
    pub(crate) tty: bool,
    /// Whether the container's output has been read to the end.
    pub(crate) drained: watch::Receiver<bool>,
    /// The sending side of `drained`.
    pub(crate) reading: Arc<watch::Sender<bool>>,
}

impl Tracked {
    pub(crate) fn new(docker: String, state: State, stop_signal: String) -> Self {
        // Before a reader starts, the output counts as drained.
        let (reading, drained) = watch::channel(true);
        Self {
            docker,
            state,
            stop_signal,
            tty: false,
            drained,
            reading: Arc::new(reading),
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

/// More permits than a node has pods, so that only shutdown ever waits for them.
pub(crate) const CHANGE_PERMITS: u32 = 1 << 24;
/// The maximum number of containers that the Engine creates or starts concurrently. With a hundred,
/// it stops responding for minutes.
const STARTS_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: DockerOptions,
    /// The directory of the pods' files. The path is absolute, because Docker mounts parts of it.
    pub(crate) state_dir: PathBuf,
    pub(crate) engine: Engine,
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) fetched: Fetched,
    containers: Mutex<BTreeMap<ContainerId, Tracked>>,
    /// The pods that have a sandbox.
    sandboxes: Mutex<BTreeMap<Uid, KnownSandbox>>,
    /// The volumes of pods, by name.
    volumes: Mutex<BTreeMap<Uid, BTreeMap<String, Backing>>>,
    /// The pods that may have objects in the Engine, or `None` if that is unknown. Other pods need
    /// no lookup.
    touched: Mutex<Option<BTreeSet<Uid>>>,
    /// The Docker IDs of probe commands that are still running after their timeout.
    lingering: Mutex<BTreeMap<ContainerId, Vec<String>>>,
    /// Whether the agent has received the list of existing containers. `saw_existing` says whether
    /// the Engine was available for it.
    pub(crate) told_existing: AtomicBool,
    pub(crate) saw_existing: AtomicBool,
    /// Whether the Engine can lower a process's OOM score.
    pub(crate) protects: AtomicBool,
    /// Whether `protects` has been determined. The task that is finding out holds the lock.
    pub(crate) protection_known: tokio::sync::Mutex<bool>,
    /// Whether the network has been found or created since the Engine was connected.
    pub(crate) network_ready: tokio::sync::Mutex<bool>,
    /// A task holds one of these [`CHANGE_PERMITS`] while it changes a pod in the Engine. Shutdown
    /// closes the semaphore.
    pub(crate) changes: tokio::sync::Semaphore,
    pub(crate) starts: tokio::sync::Semaphore,
    /// The pods whose removal is queued behind their other commands.
    pub(crate) removed: watch::Sender<BTreeSet<Uid>>,
}

impl Shared {
    pub(crate) fn new(
        options: DockerOptions,
        state_dir: PathBuf,
        host: Arc<dyn RuntimeHost>,
    ) -> Self {
        Self {
            engine: Engine::new(options.socket.clone()),
            fetched: Fetched::read(&state_dir),
            options,
            state_dir,
            host,
            containers: Mutex::default(),
            sandboxes: Mutex::default(),
            volumes: Mutex::default(),
            touched: Mutex::default(),
            lingering: Mutex::default(),
            told_existing: AtomicBool::new(false),
            saw_existing: AtomicBool::new(false),
            protects: AtomicBool::new(true),
            protection_known: tokio::sync::Mutex::default(),
            network_ready: tokio::sync::Mutex::new(false),
            changes: tokio::sync::Semaphore::new(CHANGE_PERMITS as usize),
            starts: tokio::sync::Semaphore::new(STARTS_MAX),
            removed: watch::Sender::default(),
        }
    }

    /// Waits until the Engine may create or start one more container. Fails if the pod is deleted
    /// or the node stops in the meantime.
    pub(crate) async fn start_permit(
        &self,
        pod: &Uid,
    ) -> Result<tokio::sync::SemaphorePermit<'_>, String> {
        let mut removed = self.removed.subscribe();
        tokio::select! {
            biased;
            permit = self.starts.acquire() => permit.map_err(|_| "the node stops".into()),
            _ = removed.wait_for(|pods| pods.contains(pod)) => Err("the pod is deleted".into()),
        }
    }

    pub(crate) fn tell(&self, event: RuntimeEvent) {
        self.host.event(event);
    }

    /// Returns a pod's directory.
    pub(crate) fn pod_dir(&self, pod: &Uid) -> Result<PodDir, String> {
        Ok(PodDir(
            self.state_dir
                .join("pods")
                .join(one_component(pod.as_str())?),
        ))
    }

    fn containers(&self) -> MutexGuard<'_, BTreeMap<ContainerId, Tracked>> {
        self.containers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn sandboxes(&self) -> MutexGuard<'_, BTreeMap<Uid, KnownSandbox>> {
        self.sandboxes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the probe commands that are still running after their timeout.
    pub(crate) fn lingering(&self) -> MutexGuard<'_, BTreeMap<ContainerId, Vec<String>>> {
        self.lingering
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn container(&self, id: &ContainerId) -> Option<Tracked> {
        self.containers().get(id).cloned()
    }

    /// Returns all tracked containers.
    pub(crate) fn all(&self) -> Vec<(ContainerId, Tracked)> {
        self.containers()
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
        self.containers().insert(id, tracked);
    }

    pub(crate) fn forget(&self, id: &ContainerId) {
        self.containers().remove(id);
        self.lingering().remove(id);
    }

    /// Forgets a pod's containers.
    pub(crate) fn forget_pod(&self, pod: &Uid) {
        self.containers().retain(|id, _| id.pod != *pod);
        self.lingering().retain(|id, _| id.pod != *pod);
        self.sandboxes().remove(pod);
        self.forget_volumes(pod);
        if let Some(touched) = &mut *self.touched() {
            touched.remove(pod);
        }
    }

    fn touched(&self) -> MutexGuard<'_, Option<BTreeSet<Uid>>> {
        self.touched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the pods that had objects in the Engine in a full listing.
    pub(crate) fn found(&self, pods: BTreeSet<Uid>) {
        self.touched().get_or_insert_default().extend(pods);
    }

    /// Returns whether the Engine may already have objects of a pod, and records that it may from
    /// now on.
    pub(crate) fn touch(&self, pod: &Uid) -> bool {
        self.touched()
            .as_mut()
            .is_none_or(|touched| !touched.insert(pod.clone()))
    }

    /// Sets a container's state and returns the previous one.
    pub(crate) fn set_state(&self, id: &ContainerId, state: State) -> Option<State> {
        self.containers()
            .get_mut(id)
            .map(|tracked| std::mem::replace(&mut tracked.state, state))
    }

    /// Reports that a container has exited, unless that has already been reported.
    pub(crate) fn ended(&self, id: &ContainerId, exit: Exit) {
        let before = self.set_state(id, State::Ended(exit.clone()));
        if !matches!(before, None | Some(State::Ended(_))) {
            self.tell(RuntimeEvent::ContainerExited {
                id: id.clone(),
                exit,
            });
        }
    }

    /// Records that a pod's sandbox was created or found running.
    pub(crate) fn set_sandbox(&self, pod: &Uid, docker: String, address: IpAddr) {
        let mut sandboxes = self.sandboxes();
        let before = sandboxes.remove(pod);
        let gate = before
            .as_ref()
            .map(|known| Arc::clone(&known.gate))
            .unwrap_or_default();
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
        self.sandboxes()
            .get(pod)
            .map(|known| Arc::clone(&known.gate))
            .unwrap_or_default()
    }

    /// Returns the cached network namespace of a pod's sandbox.
    pub(crate) fn network(&self, pod: &Uid) -> Option<PodNetwork> {
        self.sandboxes()
            .get(pod)
            .filter(|known| known.runs)?
            .network
            .clone()
    }

    /// Caches a sandbox's network namespace, unless the sandbox has since been replaced.
    pub(crate) fn set_network(&self, pod: &Uid, docker: &str, network: PodNetwork) {
        if let Some(known) = self
            .sandboxes()
            .get_mut(pod)
            .filter(|known| known.docker == docker)
        {
            known.network = Some(network);
        }
    }

    fn all_volumes(&self) -> MutexGuard<'_, BTreeMap<Uid, BTreeMap<String, Backing>>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a pod's volumes by name.
    pub(crate) fn volumes(&self, pod: &Uid) -> BTreeMap<String, Backing> {
        self.all_volumes().get(pod).cloned().unwrap_or_default()
    }

    /// Records a pod's new or replaced volume.
    pub(crate) fn set_volume(&self, pod: &Uid, name: &str, place: Backing) {
        self.all_volumes()
            .entry(pod.clone())
            .or_default()
            .insert(name.to_owned(), place);
    }

    pub(crate) fn forget_volumes(&self, pod: &Uid) {
        self.all_volumes().remove(pod);
    }

    /// Marks the sandbox of one pod, or of all, as possibly stopped after a failure.
    pub(crate) fn doubt(&self, pod: Option<&Uid>) {
        for (_, sandbox) in self
            .sandboxes()
            .iter_mut()
            .filter(|(uid, _)| pod.is_none_or(|pod| pod == *uid))
        {
            sandbox.runs = false;
        }
    }

    /// Returns the Docker ID of a pod's sandbox if it is believed to be running.
    pub(crate) fn running_sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes()
            .get(pod)
            .filter(|sandbox| sandbox.runs)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// Returns the address of a pod that has a sandbox.
    pub(crate) fn address(&self, pod: &Uid) -> Option<IpAddr> {
        self.sandboxes().get(pod).map(|sandbox| sandbox.address)
    }

    /// Returns the Docker ID of a pod's sandbox.
    pub(crate) fn sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes()
            .get(pod)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// Returns the pods that have a sandbox.
    pub(crate) fn pods(&self) -> BTreeSet<Uid> {
        self.sandboxes().keys().cloned().collect()
    }
}

/// Wraps a message as a container creation error.
pub(crate) fn no_create(why: impl Into<String>) -> ContainerError {
    ContainerError::Create(why.into())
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
