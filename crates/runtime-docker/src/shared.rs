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
    /// It was created.
    Created,
    /// It is being started.
    Starting,
    /// It ended before it was told that it runs; the exit code, where Docker said it.
    EndedEarly(Option<i32>),
    /// It runs.
    Running,
    /// It ended, and that was told.
    Ended(Exit),
}

/// A container that the agent knows of.
#[derive(Clone, Debug)]
pub(crate) struct Tracked {
    /// Docker's id of it.
    pub(crate) docker: String,
    pub(crate) state: State,
    /// The signal that asks it to end.
    pub(crate) stop_signal: String,
    /// Its output is a terminal's.
    pub(crate) tty: bool,
    /// Whether its output was read to its end.
    pub(crate) drained: watch::Receiver<bool>,
    /// Tells that.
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
    /// Docker's id of it.
    docker: String,
    /// The pod's address.
    address: IpAddr,
    /// It was seen running, and nothing was heard since that could have ended it.
    runs: bool,
    /// Its network, once a caller has entered it.
    network: Option<PodNetwork>,
    /// Held while a task recreates the sandbox.
    gate: Arc<tokio::sync::Mutex<()>>,
}

/// More than a node has pods, so that only the shutdown waits for permits.
pub(crate) const CHANGE_PERMITS: u32 = 1 << 24;
/// How many containers the Engine creates or starts at once. With a hundred, it answers nothing for
/// minutes.
const STARTS_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: DockerOptions,
    /// The folder of the pods' files, absolute: Docker mounts parts of it.
    pub(crate) state_dir: PathBuf,
    pub(crate) engine: Engine,
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) fetched: Fetched,
    containers: Mutex<BTreeMap<ContainerId, Tracked>>,
    /// The pods that have a sandbox.
    sandboxes: Mutex<BTreeMap<Uid, KnownSandbox>>,
    /// The volumes of pods, by name.
    volumes: Mutex<BTreeMap<Uid, BTreeMap<String, Backing>>>,
    /// The pods of which the Engine may have something; `None`: any. Other pods need no lookup.
    touched: Mutex<Option<BTreeSet<Uid>>>,
    /// Commands of probes that run on after their time, by Docker's id of each.
    lingering: Mutex<BTreeMap<ContainerId, Vec<String>>>,
    /// Whether the agent got the list of existing containers, and whether the Engine was available
    /// for it.
    pub(crate) told_existing: AtomicBool,
    pub(crate) saw_existing: AtomicBool,
    /// The Engine can lower a process's OOM score.
    pub(crate) protects: AtomicBool,
    /// Whether that is known. The task that finds out holds the lock.
    pub(crate) protection_known: tokio::sync::Mutex<bool>,
    /// The network was found or made since the Engine was connected.
    pub(crate) network_ready: tokio::sync::Mutex<bool>,
    /// A task holds one of its [`CHANGE_PERMITS`] while it changes a pod on the Engine. The
    /// shutdown closes it.
    pub(crate) changes: tokio::sync::Semaphore,
    pub(crate) starts: tokio::sync::Semaphore,
    /// The pods whose removal waits behind their other commands.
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

    /// Waits until the Engine may create or start one more container.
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

    /// The folder of a pod.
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

    /// The commands of probes that run on after their time.
    pub(crate) fn lingering(&self) -> MutexGuard<'_, BTreeMap<ContainerId, Vec<String>>> {
        self.lingering
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// A container that the agent knows of.
    pub(crate) fn container(&self, id: &ContainerId) -> Option<Tracked> {
        self.containers().get(id).cloned()
    }

    /// All of them, by which has which Docker id.
    pub(crate) fn all(&self) -> Vec<(ContainerId, Tracked)> {
        self.containers()
            .iter()
            .map(|(id, tracked)| (id.clone(), tracked.clone()))
            .collect()
    }

    /// The containers of a pod.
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

    /// The pods of which the Engine had something when everything was listed.
    pub(crate) fn found(&self, pods: BTreeSet<Uid>) {
        self.touched().get_or_insert_default().extend(pods);
    }

    /// Whether the Engine may have something of a pod from before. From now on it may.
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

    /// Tells that a container ended, once.
    pub(crate) fn ended(&self, id: &ContainerId, exit: Exit) {
        let before = self.set_state(id, State::Ended(exit.clone()));
        if !matches!(before, None | Some(State::Ended(_))) {
            self.tell(RuntimeEvent::ContainerExited {
                id: id.clone(),
                exit,
            });
        }
    }

    /// A pod's sandbox was found running, or made.
    pub(crate) fn set_sandbox(&self, pod: &Uid, docker: String, address: IpAddr) {
        let mut sandboxes = self.sandboxes();
        let before = sandboxes.remove(pod);
        let gate = before
            .as_ref()
            .map(|known| Arc::clone(&known.gate))
            .unwrap_or_default();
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

    /// The lock for recreating a pod's sandbox.
    pub(crate) fn gate(&self, pod: &Uid) -> Arc<tokio::sync::Mutex<()>> {
        self.sandboxes()
            .get(pod)
            .map(|known| Arc::clone(&known.gate))
            .unwrap_or_default()
    }

    /// The network of a pod's sandbox, where it is known.
    pub(crate) fn network(&self, pod: &Uid) -> Option<PodNetwork> {
        self.sandboxes()
            .get(pod)
            .filter(|known| known.runs)?
            .network
            .clone()
    }

    /// The network of this sandbox of a pod was found.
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

    /// The volumes of a pod, by name.
    pub(crate) fn volumes(&self, pod: &Uid) -> BTreeMap<String, Backing> {
        self.all_volumes().get(pod).cloned().unwrap_or_default()
    }

    /// A volume of a pod was made, or replaced.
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

    /// The Docker id of a pod's sandbox that certainly ran a moment ago.
    pub(crate) fn running_sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes()
            .get(pod)
            .filter(|sandbox| sandbox.runs)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// The address of a pod that has a sandbox.
    pub(crate) fn address(&self, pod: &Uid) -> Option<IpAddr> {
        self.sandboxes().get(pod).map(|sandbox| sandbox.address)
    }

    /// The Docker id of a pod's sandbox.
    pub(crate) fn sandbox(&self, pod: &Uid) -> Option<String> {
        self.sandboxes()
            .get(pod)
            .map(|sandbox| sandbox.docker.clone())
    }

    /// The pods that have a sandbox.
    pub(crate) fn pods(&self) -> BTreeSet<Uid> {
        self.sandboxes().keys().cloned().collect()
    }
}

/// Why something cannot be done without the Engine.
pub(crate) fn no_create(why: impl Into<String>) -> ContainerError {
    ContainerError::Create(why.into())
}

/// The exit of a container that has vanished.
pub(crate) fn lost(message: &str) -> Exit {
    Exit {
        code: 137,
        signal: None,
        reason: Some("ContainerStatusUnknown".into()),
        message: Some(message.into()),
        log_tail: None,
    }
}
