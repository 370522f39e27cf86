//! The Wasm runtime under virtual time: wasmtime runs real modules, which the caller polls by hand.
//!
//! It is the counterpart of `node::fake::FakeRuntime`. A command returns its events at once, and the driver calls
//! [`SimulatedRuntime::run`] when the time of [`SimulatedRuntime::next_wakeup`] has come. The crate is pure: it has no thread, clock,
//! file, socket or async runtime, and its implementation of WASI 0.1 is its own. Equal seeds, commands and times give equal events and
//! equal output, byte for byte.
//!
//! A guest's instructions are its time: ten of them take a virtual microsecond, on a core of its own. A guest runs in turns of at most
//! ten milliseconds; `limits.cpu` (or fuel a second) puts its turns further apart. The guest's clocks show the time of its turn and the
//! time of its instructions since. A sleeping guest has no turn.
//!
//! Guests are core modules with `_start`. Components, services and connections are not simulated. A component cannot be created, and a
//! probe is refused a connection, as a command refuses it in production.

#![warn(missing_docs)]

mod container;
mod errno;
mod folder;
mod guest;
mod images;
mod ledger;
mod pod;
mod probe;
mod wasi;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::Uid;
use coracle_base::{DelayQueue, Instant, Now, Rng};
use coracle_guest_contract::{MemoryAccount, NodeMemory, absent, absent_exit, arguments, environment, exit};
use coracle_runtime::{
    ContainerError, ContainerId, ContainerSpec, DiskUse, Exit, Limits, LogStream, RuntimeCommand, RuntimeEvent,
    StorageUse,
};

use container::{Container, Made};
use pod::Pod;

pub use images::{Error, SimulatedImages};

/// A piece of a container's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// Which instance.
    pub container: ContainerId,
    /// To which of its outputs.
    pub stream: LogStream,
    /// Any number of bytes, not necessarily whole lines.
    pub bytes: Vec<u8>,
}

/// A node's runtime in simulation.
#[derive(Debug)]
pub struct SimulatedRuntime {
    images: SimulatedImages,
    memory: Arc<NodeMemory>,
    rng: Rng,
    pods: BTreeMap<Uid, Pod>,
    containers: BTreeMap<ContainerId, Container>,
    turns: DelayQueue<ContainerId>,
    output: Vec<Output>,
}

impl SimulatedRuntime {
    /// A runtime without pods, whose guests draw from this generator, and hold `memory_total` bytes of memory together at most.
    pub fn new(images: SimulatedImages, memory_total: u64, rng: Rng) -> Self {
        Self {
            images,
            memory: Arc::new(NodeMemory::new(memory_total)),
            rng,
            pods: BTreeMap::new(),
            containers: BTreeMap::new(),
            turns: DelayQueue::default(),
            output: Vec::new(),
        }
    }

    /// When the next guest is to have a turn, or ends.
    pub fn next_wakeup(&self) -> Option<Instant> {
        self.turns.next()
    }

    /// How many containers run.
    pub fn running(&self) -> usize {
        self.containers.values().filter(|container| container.is_running()).count()
    }

    /// The containers' output since the last call.
    pub fn take_output(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.output)
    }

    /// Loses every pod, as a process that ends does.
    pub fn lose_containers(&mut self) {
        self.pods.clear();
        self.containers.clear();
        self.turns = DelayQueue::default();
    }

    /// Gives their turns to the guests that are due; answers those that ended.
    pub fn run(&mut self, now: Now) -> Vec<RuntimeEvent> {
        let mut events = Vec::new();
        while let Some(id) = self.turns.pop(now.mono) {
            let Some(container) = self.containers.get_mut(&id) else { continue };
            let used = |container: &Container| container.usage().map_or(0, |usage| usage.cpu_nanos);
            let before = used(container);
            let mut due = container.turn(now);
            if let Some(pod) = self.pods.get_mut(&id.pod) {
                let paid = pod.charge(used(container).saturating_sub(before), now.mono);
                due = due.map(|due| due.max(paid));
            }
            self.output.extend(written(&id, container));
            match (due, container.ended()) {
                // A turn takes time, however short it was.
                (Some(due), _) => self.turns.set(id, due.max(Instant::from_nanos(now.mono.as_nanos() + 1))),
                (None, Some(exit)) => events.push(RuntimeEvent::ContainerExited { id, exit: exit.clone() }),
                (None, None) => {}
            }
        }
        events
    }

    /// Takes a command and returns its immediate events. [`Self::run`] reports exits.
    pub fn command(&mut self, command: &RuntimeCommand, now: Now) -> Vec<RuntimeEvent> {
        match command {
            // A Wasm container ends with the process that ran it: nothing is there from before.
            RuntimeCommand::ListExisting => vec![RuntimeEvent::Existing(Vec::new())],
            RuntimeCommand::PullImage { pull, image, policy, .. } => {
                let result = self.images.look_up(image, *policy);
                vec![RuntimeEvent::ImageReady { pull: *pull, image: image.clone(), result }]
            }
            // Images in memory are given, not fetched: none of them may go.
            RuntimeCommand::ListImages => vec![RuntimeEvent::Images { disk: DiskUse::default(), images: Vec::new() }],
            // Folders in memory have a bound of their own.
            RuntimeCommand::MeasureStorage(pod) => {
                vec![RuntimeEvent::StorageMeasured { pod: pod.clone(), used: StorageUse::default() }]
            }
            RuntimeCommand::RemoveImage(id) => {
                let result = Err("images of a simulation stay".to_owned());
                vec![RuntimeEvent::ImageRemoved { id: id.clone(), result }]
            }
            RuntimeCommand::CreateSandbox(sandbox) => {
                self.pods.insert(sandbox.pod.clone(), Pod::new(sandbox.clone()));
                vec![RuntimeEvent::SandboxCreated { pod: sandbox.pod.clone(), result: Ok(()) }]
            }
            RuntimeCommand::RemoveSandbox(pod) => self.remove_sandbox(pod),
            RuntimeCommand::WriteVolume { pod, volume, source } => match self.pods.get_mut(pod) {
                Some(there) => {
                    let result = there.write_volume(volume, source);
                    vec![RuntimeEvent::VolumeWritten { pod: pod.clone(), volume: volume.clone(), result }]
                }
                None => absent(command.clone()).into_iter().collect(),
            },
            RuntimeCommand::CreateContainer(spec) => {
                let result = self.create_container(spec).map(|()| None);
                vec![RuntimeEvent::ContainerCreated { id: spec.id.clone(), result }]
            }
            RuntimeCommand::StartContainer(id) => {
                let result = self.start_container(id, now).map_err(ContainerError::Run);
                vec![RuntimeEvent::ContainerStarted { id: id.clone(), result }]
            }
            RuntimeCommand::ResizeContainer(id, limits) => {
                vec![RuntimeEvent::ContainerResized { id: id.clone(), result: self.resize_container(id, limits) }]
            }
            RuntimeCommand::StopContainer(id) => vec![self.end_container(id, exit::stopped())],
            RuntimeCommand::KillContainer(id) => vec![self.end_container(id, exit::killed())],
            RuntimeCommand::RemoveContainer(id) => {
                let mut events = Vec::new();
                if self.containers.get(id).is_some_and(Container::is_running) {
                    events.push(self.end_container(id, exit::killed()));
                }
                self.containers.remove(id);
                events.push(RuntimeEvent::ContainerRemoved { id: id.clone() });
                events
            }
            RuntimeCommand::Probe { id, address, action, .. } => {
                vec![RuntimeEvent::Probed { id: *id, result: probe::unheard(*address, action) }]
            }
            RuntimeCommand::Stats => {
                let usage = |(id, container): (&ContainerId, &Container)| Some((id.to_string(), container.usage()?));
                vec![RuntimeEvent::Stats(self.containers.iter().filter_map(usage).collect())]
            }
        }
    }

    fn remove_sandbox(&mut self, pod: &Uid) -> Vec<RuntimeEvent> {
        let theirs = self.containers.keys().filter(|id| id.pod == *pod).cloned().collect::<Vec<_>>();
        let mut events = Vec::new();
        for id in theirs {
            if self.containers.get(&id).is_some_and(Container::is_running) {
                events.push(self.end_container(&id, exit::killed()));
            }
            self.turns.remove(&id);
            self.containers.remove(&id);
        }
        self.pods.remove(pod);
        events.push(RuntimeEvent::SandboxRemoved { pod: pod.clone() });
        events
    }

    fn create_container(&mut self, spec: &ContainerSpec) -> Result<(), ContainerError> {
        let pod = self.pods.get_mut(&spec.id.pod);
        let pod = pod.ok_or_else(|| ContainerError::Create("the pod has no sandbox".to_owned()))?;
        let program = self.images.program(&spec.image).ok_or_else(|| {
            ContainerError::Create(format!("image {:?} is not in the node's image store", spec.image))
        })?;
        let linked = program.map_err(|error| ContainerError::Create(format!("image {:?}: {error}", spec.image)))?;
        let (preopens, message) = pod.prepare(spec).map_err(ContainerError::Create)?;
        let env =
            environment(spec, &pod.sandbox, &[]).into_iter().map(|(name, value)| format!("{name}={value}")).collect();
        let made = Made { args: arguments(spec, &[], &[]), env, preopens, message, linked, rng: self.rng.fork() };
        let memory = MemoryAccount::in_pod(&spec.limits, Arc::clone(&pod.memory), Arc::clone(&self.memory));
        pod.cpu_millis = spec.limits.shared.cpu_millis;
        self.containers.insert(spec.id.clone(), Container::new(spec, made, memory));
        Ok(())
    }

    fn resize_container(&mut self, id: &ContainerId, limits: &Limits) -> Result<(), String> {
        let found = self.containers.get_mut(id).zip(self.pods.get_mut(&id.pod));
        let (container, pod) = found.ok_or_else(|| format!("container {id} is not there"))?;
        container.resize(limits)?;
        pod.cpu_millis = limits.shared.cpu_millis;
        Ok(())
    }

    fn start_container(&mut self, id: &ContainerId, now: Now) -> Result<(), String> {
        let container = self.containers.get_mut(id).ok_or_else(|| format!("container {id} is not there"))?;
        if !container.is_created() {
            return Err(format!("container {id} was started already"));
        }
        if let Some(missing) = container.missing() {
            return Err(missing.to_owned());
        }
        container.start(now)?;
        self.turns.set(id.clone(), now.mono);
        Ok(())
    }

    /// Ends a container: WASI has no signals, so a guest ends at once when it is asked to. One that has ended says so again.
    fn end_container(&mut self, id: &ContainerId, exit: Exit) -> RuntimeEvent {
        let Some(container) = self.containers.get_mut(id) else { return absent_exit(id.clone()) };
        if container.ended().is_none() {
            container.end(exit);
            self.turns.remove(id);
        }
        let exit = container.ended().cloned().unwrap_or_else(exit::killed);
        RuntimeEvent::ContainerExited { id: id.clone(), exit }
    }
}

/// A container's output from its turn.
fn written(id: &ContainerId, container: &mut Container) -> Vec<Output> {
    let output = container.take_output().into_iter();
    output.map(|(stream, bytes)| Output { container: id.clone(), stream, bytes }).collect()
}
