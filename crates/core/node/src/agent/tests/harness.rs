//! A test harness for one agent, with a scripted runtime, an API server that stores every write,
//! and a manual clock.

mod api_server;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::events::EventType;
use coracle_api::resources::{CONFIG_MAPS, NODES, PODS, SECRETS};
use coracle_api::{
    Attributes, GroupResource, Object, ObjectKey, Request, Revision, WatchEvent, resources, storage,
};
use coracle_base::{Instant, Now, Rng, Timestamp};
use coracle_runtime::budget::Owner;
use coracle_runtime::{
    ContainerId, ContainerSpec, Footprint, ProbeAction, ProbeResult, RuntimeCommand, RuntimeEvent,
    RuntimeKind, Sandbox, StorageUsage, StoredImage, Usage, VolumeSource,
};
use expect_test::Expect;
use serde_json::{Value, json};

use crate::fake::{FakeRuntime, Script};
use crate::{Checkpoint, Input, NodeAgent, NodeConfig, Output, RequestId, RuntimeInfo};

/// The number of steps without time passing that indicates an infinite loop.
const STEPS_MAX: usize = 10_000;

pub(super) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns the footprint of `bytes` spread over files of one block each.
fn small_files(bytes: u64) -> Footprint {
    Footprint {
        bytes,
        inodes: bytes / 4_096,
    }
}

/// Returns a pod bound to the node, with one container `c` that uses the image `img`.
pub(super) fn pod(name: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}"), "generation": 1,
            "labels": {"app": "web"}},
        "spec": {"nodeName": "node-1", "containers": [
            {"name": "c", "image": "img", "imagePullPolicy": "IfNotPresent"}]},
    })
}

#[derive(Debug)]
pub(super) struct Harness {
    agent: NodeAgent,
    config: NodeConfig,
    runtime: FakeRuntime,
    now: Now,
    start: Timestamp,
    pending: BTreeMap<(Instant, u64), RuntimeEvent>,
    sequence: u64,
    requests: VecDeque<(RequestId, Request)>,
    objects: BTreeMap<ObjectKey, Value>,
    last_phases: BTreeMap<String, String>,
    /// Every change of a pod's readiness.
    readiness: Vec<String>,
    revision: u64,
    checkpoint: Option<Checkpoint>,
    /// The checkpoint that is not durable yet.
    unsaved: Option<Checkpoint>,
    pub(super) checkpoints: usize,
    pub(super) disk_error: Option<&'static str>,
    timeline: Vec<String>,
    events: Vec<String>,
    /// The Events that are not about pods.
    pub(super) node_events: Vec<String>,
    /// The instances in each [`Output::Restored`], separated by spaces.
    pub(super) restored: Vec<String>,
    specs: BTreeMap<String, ContainerSpec>,
    volumes: BTreeMap<String, VolumeSource>,
    heartbeats: usize,
    node_writes: usize,
    pod_writes: usize,
    pub(super) last_probe: Option<ProbeAction>,
    probe_result: Option<ProbeResult>,
    volume_error: Option<String>,
    /// The requested sandboxes, in order.
    sandboxes: Vec<Sandbox>,
    sandboxes_wait: bool,
    /// Whether the runtime assigns its own container IDs.
    has_own_ids: bool,
    connected: bool,
    /// If set, patches of the Node's status get this status code and are not stored.
    pub(super) node_status_response: Option<u16>,
    /// The watch events that are held back, or `None` if they are delivered immediately.
    delayed: Option<VecDeque<Input>>,
    /// The number of tokens issued.
    tokens: usize,
    /// How far the clock of their issuer is behind the node's.
    pub(super) issuer_lag: Duration,
    token_error: Option<&'static str>,
    /// Each pod's usage by name. One number stands for its memory, disk and processes.
    pub(super) used: BTreeMap<&'static str, u64>,
    /// The size of each pod's claims.
    pub(super) claim_bytes: BTreeMap<&'static str, u64>,
    /// The bytes that pods have added to their claims, where the runtime sees their writes.
    pub(super) added_bytes: BTreeMap<&'static str, u64>,
    /// The images that the runtime can remove.
    pub(super) images: Vec<StoredImage>,
    /// The size of each pod's copies of images.
    pub(super) image_copies: BTreeMap<&'static str, u64>,
    /// The owner of each pull.
    pub(super) pull_owners: BTreeMap<coracle_runtime::PullId, Owner>,
}

impl Harness {
    pub(super) fn new() -> Self {
        let mut harness = Self::unsynced();
        harness.synced();
        harness
    }

    pub(super) fn unsynced() -> Self {
        Self::with(NodeConfig::new("node-1"))
    }

    /// A node with this many addresses.
    pub(super) fn small(addresses: u32) -> Self {
        assert_eq!(addresses, 3, "a /29 has three");
        let mut config = NodeConfig::new("node-1");
        config.pod_range.1 = 29;
        let mut harness = Self::with(config);
        harness.synced();
        harness
    }

    /// A node that runs containers as well as WebAssembly.
    pub(super) fn with_containers() -> Self {
        let mut config = NodeConfig::new("node-1");
        config
            .runtimes
            .insert(RuntimeKind::Container, RuntimeInfo::docker());
        let mut harness = Self::with(config);
        harness.synced();
        harness
    }

    /// A node whose pods get ServiceAccount tokens.
    pub(super) fn with_tokens() -> Self {
        let mut config = NodeConfig::new("node-1");
        config.service_account_tokens = true;
        let mut harness = Self::with(config);
        harness.synced();
        harness
    }

    pub(super) fn with(config: NodeConfig) -> Self {
        let start = Timestamp::parse("2026-11-22T10:00:00Z").unwrap();
        let mut harness = Self {
            agent: NodeAgent::new(config.clone(), None, Rng::seeded(1)),
            config,
            runtime: FakeRuntime::new(),
            now: Now {
                mono: Instant::ZERO,
                wall: start,
            },
            start,
            pending: BTreeMap::new(),
            sequence: 0,
            requests: VecDeque::new(),
            objects: BTreeMap::new(),
            last_phases: BTreeMap::new(),
            readiness: Vec::new(),
            revision: 0,
            checkpoint: None,
            unsaved: None,
            checkpoints: 0,
            disk_error: None,
            timeline: Vec::new(),
            events: Vec::new(),
            node_events: Vec::new(),
            restored: Vec::new(),
            specs: BTreeMap::new(),
            volumes: BTreeMap::new(),
            heartbeats: 0,
            node_writes: 0,
            pod_writes: 0,
            last_probe: None,
            probe_result: None,
            volume_error: None,
            sandboxes: Vec::new(),
            sandboxes_wait: false,
            has_own_ids: false,
            connected: true,
            node_status_response: None,
            delayed: None,
            tokens: 0,
            issuer_lag: Duration::ZERO,
            token_error: None,
            used: BTreeMap::new(),
            claim_bytes: BTreeMap::new(),
            added_bytes: BTreeMap::new(),
            images: Vec::new(),
            image_copies: BTreeMap::new(),
            pull_owners: BTreeMap::new(),
        };
        harness.step(Input::Tick);
        harness
    }

    // Controlling the environment.

    pub(super) fn script(&mut self, image: &str, script: Script) {
        self.runtime.script(image, script);
    }

    /// Sets every pod's usage of this volume.
    pub(super) fn stores(&mut self, volume: &str, bytes: u64) {
        let volumes = BTreeMap::from([(volume.to_owned(), bytes)]);
        self.runtime.store(StorageUsage {
            volumes,
            ..StorageUsage::default()
        });
    }

    /// The runtime reports a pod's disk usage.
    pub(super) fn reports_storage(&mut self, pod: &str, used: StorageUsage) {
        self.step(Input::Runtime(RuntimeEvent::StorageMeasured {
            pod: format!("uid-{pod}").as_str().into(),
            used,
        }));
        self.run_until_idle();
    }

    /// Makes a container report its own readiness.
    pub(super) fn reports_ready(&mut self, pod: &str, instance: u32, ready: bool) {
        let id = ContainerId {
            pod: format!("uid-{pod}").as_str().into(),
            container: "c".into(),
            instance,
        };
        self.step(Input::Runtime(RuntimeEvent::ReadinessReported {
            id,
            ready,
        }));
    }

    pub(super) fn probe_result(&mut self, result: ProbeResult) {
        self.probe_result = Some(result);
    }

    /// Makes volume writes fail with this reason from now on, or succeed if it is `None`.
    pub(super) fn volume_error(&mut self, cause: Option<&str>) {
        self.volume_error = cause.map(str::to_owned);
    }

    /// Makes the runtime leave requests for sandboxes unanswered.
    pub(super) fn sandboxes_wait(&mut self) {
        self.sandboxes_wait = true;
    }

    /// Makes the runtime assign its own container IDs: `own-0` for each first instance, and so on.
    pub(super) fn has_own_ids(&mut self) {
        self.has_own_ids = true;
    }

    /// Returns the most recently requested sandbox.
    pub(super) fn sandbox(&self) -> &Sandbox {
        self.sandboxes.last().expect("a sandbox was asked for")
    }

    pub(super) fn token_error(&mut self, cause: Option<&'static str>) {
        self.token_error = cause;
    }

    pub(super) fn connected(&mut self, connected: bool) {
        self.connected = connected;
    }

    /// Holds back watch events while the API server keeps responding.
    pub(super) fn delay_watch(&mut self) {
        self.delayed = Some(VecDeque::new());
    }

    pub(super) fn deliver_next_event(&mut self) {
        let event = self.delayed.as_mut().and_then(VecDeque::pop_front);
        self.step(event.expect("the watch is behind"));
    }

    pub(super) fn resume_watch(&mut self) {
        for event in self.delayed.take().into_iter().flatten() {
            self.step(event);
        }
    }

    pub(super) fn synced(&mut self) {
        self.step(Input::Synced);
    }

    pub(super) fn apply(&mut self, mut pod: Value) {
        let key = ObjectKey::new(PODS, "default", pod["metadata"]["name"].as_str().unwrap());
        if let Some(known) = self.objects.get(&key) {
            pod["status"] = known["status"].clone();
        }
        self.store(key, pod);
    }

    pub(super) fn config_map(&mut self, name: &str, data: Value) {
        let value = json!({"metadata": {"name": name, "namespace": "default"}, "data": data});
        self.store(ObjectKey::new(CONFIG_MAPS, "default", name), value);
    }

    pub(super) fn secret(&mut self, name: &str, kind: &str, data: Value) {
        let value =
            json!({"metadata": {"name": name, "namespace": "default"}, "type": kind, "data": data});
        self.store(ObjectKey::new(SECRETS, "default", name), value);
    }

    /// Creates a claim of the class `local`, and its volume on this node.
    pub(super) fn local_claim(&mut self, name: &str) {
        let claim = json!({"metadata": {"name": name, "namespace": "default", "uid": name}, "spec": {"volumeName": name}});
        let csi = json!({"driver": storage::LOCAL_DRIVER, "volumeAttributes": {"node": "node-1"}});
        let metadata =
            json!({"name": name, "annotations": {storage::DIRECTORY: format!("/volumes/{name}")}});
        let volume =
            json!({"metadata": metadata, "spec": {"csi": csi, "claimRef": claim["metadata"]}});
        self.store(
            ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, "default", name),
            claim,
        );
        self.store(
            ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name),
            volume,
        );
    }

    /// Creates or updates the replicated claim `data`.
    pub(super) fn replicated_claim(&mut self, volume: &coracle_volume::ReplicatedVolume) {
        let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "data"}, "spec": {"volumeName": "v"}});
        let csi = json!({"driver": storage::REPLICATED_DRIVER, "volumeHandle": "v"});
        let metadata = json!({"name": "v", "annotations": volume.annotations()});
        let volume =
            json!({"metadata": metadata, "spec": {"csi": csi, "claimRef": claim["metadata"]}});
        self.store(
            ObjectKey::new(resources::PERSISTENT_VOLUMES, "", "v"),
            volume,
        );
        self.store(
            ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, "default", "data"),
            claim,
        );
    }

    /// The directory that the runtime was last asked to mount for a volume.
    pub(super) fn mounted_path(&self, name: &str) -> Option<&str> {
        match self.volumes.get(name)? {
            VolumeSource::HostPath { path, .. } => Some(path),
            _ => None,
        }
    }

    /// The epoch in which the runtime was last asked to mount a replicated volume.
    pub(super) fn mounted_epoch(&self, name: &str) -> Option<u64> {
        match self.volumes.get(name)? {
            VolumeSource::Replicated { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }

    pub(super) fn cluster_object(&mut self, resource: GroupResource, name: &str, mut value: Value) {
        value["metadata"] = json!({"name": name});
        self.store(ObjectKey::new(resource, "", name), value);
    }

    /// Deletes a pod as a client would.
    pub(super) fn delete(&mut self, name: &str, grace: i64) {
        let key = ObjectKey::new(PODS, "default", name);
        let mut pod = self.objects[&key].clone();
        pod["metadata"]["deletionTimestamp"] =
            json!((self.now.wall + secs(grace as u64)).rfc3339());
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        self.store(key, pod);
    }

    /// Deletes a pod without telling the agent.
    pub(super) fn forget(&mut self, name: &str) {
        self.objects.remove(&ObjectKey::new(PODS, "default", name));
    }

    /// Returns the API's objects, for [`Self::restore`].
    pub(super) fn backup(&self) -> BTreeMap<ObjectKey, Value> {
        self.objects.clone()
    }

    /// Loses the writes since a backup, without telling the agent.
    pub(super) fn restore(&mut self, backup: BTreeMap<ObjectKey, Value>) {
        self.objects = backup;
    }

    /// Sets a pod condition as a controller would.
    pub(super) fn pod_condition(&mut self, name: &str, kind: &str, status: &str) {
        let key = ObjectKey::new(PODS, "default", name);
        let mut pod = self.objects[&key].clone();
        let conditions = pod["status"]["conditions"].as_array_mut().unwrap();
        conditions.retain(|condition| condition["type"] != kind);
        conditions.push(json!({"type": kind, "status": status}));
        self.store(key, pod);
    }

    /// Returns whether the agent wants a tick immediately.
    pub(super) fn is_due(&self) -> bool {
        self.agent
            .next_wakeup()
            .is_some_and(|wakeup| wakeup <= self.now.mono)
    }

    /// Whether this text is anywhere in the agent's state.
    pub(super) fn remembers(&self, text: &str) -> bool {
        format!("{:?}", self.agent).contains(text)
    }

    pub(super) fn is_node_ready(&self) -> bool {
        let conditions = self.objects[&ObjectKey::new(NODES, "", "node-1")]["status"]["conditions"]
            .as_array()
            .unwrap();
        conditions
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }

    pub(super) fn node_condition(&mut self, kind: &str, status: &str) {
        let key = ObjectKey::new(NODES, "", "node-1");
        let mut node = self.objects[&key].clone();
        for condition in node["status"]["conditions"].as_array_mut().unwrap() {
            if condition["type"] == kind {
                condition["status"] = json!(status);
            }
        }
        self.store(key, node);
    }

    pub(super) fn delete_node(&mut self) {
        self.remove(&ObjectKey::new(NODES, "", "node-1"));
    }

    /// Simulates a process restart, with the checkpoint and a different monotonic clock.
    pub(super) fn restart(&mut self) {
        let checkpoint = self.checkpoint.clone();
        self.start_new_agent(checkpoint);
        self.resync();
    }

    pub(super) fn has_stopped_pods(&self) -> bool {
        self.agent.has_stopped_pods()
    }

    pub(super) fn remaining_pods(&self) -> Vec<String> {
        let pods = self.agent.shutdown_progress().remaining;
        pods.iter().map(|pod| pod.name.to_string()).collect()
    }

    pub(super) fn killed_pods(&self) -> Vec<String> {
        let pods = self.agent.shutdown_progress().killed;
        pods.iter().map(|pod| pod.name.to_string()).collect()
    }

    pub(super) fn stop_and_restart(&mut self) {
        self.checkpoint = self
            .agent
            .final_checkpoint(self.now)
            .or(self.checkpoint.take());
        self.restart();
    }

    pub(super) fn restart_without_checkpoint(&mut self) {
        self.start_new_agent(None);
        self.resync();
    }

    /// Simulates another process taking over the fake node, knowing only the API objects.
    pub(super) fn take_over(&mut self) {
        self.runtime.lose_containers();
        self.pending.clear();
        self.now.mono = Instant::ZERO;
        for (key, pod) in self.objects.iter().filter(|(key, _)| key.resource == PODS) {
            for (delay, event) in
                self.runtime
                    .resume(&object(key, pod.clone()), &self.config, self.now)
            {
                self.sequence += 1;
                self.pending
                    .insert((self.now.mono + delay, self.sequence), event);
            }
        }
        self.restart_agent_without_checkpoint();
    }

    /// Returns the total number of writes and of Events for all pods.
    pub(super) fn pod_traffic(&self) -> (usize, usize) {
        (self.pod_writes, self.events.len())
    }

    pub(super) fn restart_without_api(&mut self) {
        let checkpoint = self.checkpoint.clone();
        self.connected = false;
        self.start_new_agent(checkpoint);
    }

    /// Restarts the agent before it has saved or reported anything. Its containers keep running.
    pub(super) fn restart_agent_without_state(&mut self) {
        for (_, pod) in self
            .objects
            .iter_mut()
            .filter(|(key, _)| key.resource == PODS)
        {
            pod["status"] = json!({});
        }
        self.restart_agent_without_checkpoint();
    }

    /// Restarts the agent from its checkpoint. Its containers keep running.
    pub(super) fn restart_agent(&mut self) {
        let checkpoint = self.checkpoint.clone();
        self.restart_agent_with(checkpoint);
    }

    pub(super) fn restart_agent_without_checkpoint(&mut self) {
        self.restart_agent_with(None);
    }

    fn restart_agent_with(&mut self, checkpoint: Option<Checkpoint>) {
        self.start_agent(checkpoint);
        self.resync();
    }

    /// Restarts the agent from its checkpoint without sending it a listing.
    pub(super) fn restart_agent_unsynced(&mut self) {
        let checkpoint = self.checkpoint.clone();
        self.start_agent(checkpoint);
    }

    fn start_agent(&mut self, checkpoint: Option<Checkpoint>) {
        self.agent = NodeAgent::new(self.config.clone(), checkpoint, Rng::seeded(self.sequence));
        self.requests.clear();
        self.unsaved = None;
        self.note("agent restarts");
        self.step(Input::Tick);
    }

    fn start_new_agent(&mut self, checkpoint: Option<Checkpoint>) {
        // A checkpoint must survive serialization.
        let checkpoint = checkpoint.map(|checkpoint| {
            serde_json::from_slice(&serde_json::to_vec(&checkpoint).unwrap()).unwrap()
        });
        self.sequence += 1;
        self.agent = NodeAgent::new(self.config.clone(), checkpoint, Rng::seeded(self.sequence));
        self.runtime.lose_containers();
        self.pending.clear();
        self.requests.clear();
        self.unsaved = None;
        self.now.mono = Instant::ZERO;
        self.note("agent restarts");
        self.step(Input::Tick);
    }

    pub(super) fn resync(&mut self) {
        self.connected = true;
        self.step(Input::Listing);
        for (key, value) in self.objects.clone() {
            let event = WatchEvent::Added(object(&key, value));
            self.step(Input::Watch {
                resource: key.resource,
                event,
            });
        }
        self.step(Input::Synced);
    }

    // Time.

    /// Processes everything that is due, without advancing time.
    pub(super) fn run_until_idle(&mut self) {
        assert!(
            (0..STEPS_MAX).any(|_| !self.turn()),
            "the agent never becomes idle"
        );
    }

    /// Gives the agent one input that is due, and returns whether there was one.
    pub(super) fn turn(&mut self) -> bool {
        if let Some((id, request)) = self.requests.pop_front() {
            let response = self.serve(&request);
            self.step(Input::Response(id, response));
        } else if let Some(event) = self.due_event() {
            if self.runtime.is_current(&event) {
                if let RuntimeEvent::ContainerExited { id, exit } = &event {
                    self.note(&format!(
                        "{}/{} exits with {}",
                        id.container, id.instance, exit.code
                    ));
                }
                self.step(Input::Runtime(event));
            }
        } else if let Some(checkpoint) = self.unsaved.take() {
            let result = self
                .disk_error
                .map_or(Ok(()), |cause| Err(crate::CheckpointError::new(cause)));
            if result.is_ok() {
                self.checkpoint = Some(checkpoint);
            }
            self.step(Input::CheckpointSaved(result));
        } else if self.is_due() {
            self.step(Input::Tick);
        } else {
            return false;
        }
        true
    }

    /// Returns how many times containers with this name were started.
    pub(super) fn starts_of(&self, container: &str) -> usize {
        self.timeline
            .iter()
            .filter(|line| line.contains(&format!(" {container}/")) && line.ends_with(" starts"))
            .count()
    }

    pub(super) fn advance(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        loop {
            self.run_until_idle();
            let event = self.pending.keys().next().map(|(instant, _)| *instant);
            let next = [event, self.agent.next_wakeup()]
                .into_iter()
                .flatten()
                .min();
            let Some(next) = next.filter(|next| *next <= end.mono) else {
                break;
            };
            self.now = self.now.after(next.saturating_since(self.now.mono));
        }
        self.now = end;
        self.run_until_idle();
    }

    /// Advances time without any input, as if the process were suspended.
    pub(super) fn pause(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
    }

    /// Sets the wall clock, while the monotonic one stands still.
    pub(super) fn set_clock(&mut self, set: impl FnOnce(Timestamp) -> Timestamp) {
        self.now.wall = set(self.now.wall);
        self.step(Input::ClockJumped);
        self.run_until_idle();
    }

    fn due_event(&mut self) -> Option<RuntimeEvent> {
        let entry = self.pending.first_entry()?;
        (entry.key().0 <= self.now.mono).then(|| entry.remove())
    }

    pub(super) fn step(&mut self, input: Input) {
        for output in self.agent.step(self.now, input) {
            match output {
                Output::Request(id, request) => self.requests.push_back((id, request)),
                Output::Runtime(command) => self.command(&command),
                Output::Checkpoint(checkpoint) => {
                    self.checkpoints += 1;
                    assert!(
                        self.unsaved.replace(checkpoint).is_none(),
                        "the last checkpoint has no answer yet"
                    );
                }
                Output::Event(event) => {
                    let kind = if event.event_type == EventType::Normal {
                        "Normal"
                    } else {
                        "Warning"
                    };
                    if event.regarding.resource == PODS {
                        let age = self.age();
                        self.events
                            .push(format!("{age} {kind} {} {}", event.reason, event.message));
                    } else {
                        self.node_events
                            .push(format!("{kind} {} {}", event.reason, event.message));
                    }
                }
                Output::Heartbeat(_) | Output::Alive => self.heartbeats += 1,
                Output::Restored(outdated) => {
                    let names: Vec<_> = outdated.iter().map(ToString::to_string).collect();
                    self.restored.push(names.join(" "));
                }
                Output::RouteChanged { .. } | Output::ReadinessChanged { .. } => {}
            }
        }
    }

    fn command(&mut self, command: &RuntimeCommand) {
        match command {
            RuntimeCommand::StartContainer(id) => {
                self.note(&format!("{}/{} starts", id.container, id.instance));
            }
            RuntimeCommand::StopContainer(id) => {
                self.note(&format!("{}/{} is stopped", id.container, id.instance));
            }
            RuntimeCommand::KillContainer(id) => {
                self.note(&format!("{}/{} is killed", id.container, id.instance));
            }
            RuntimeCommand::PullImage {
                pull, image, owner, ..
            } => {
                self.pull_owners.insert(*pull, owner.clone());
                self.note(&format!("pull {image}"));
            }
            RuntimeCommand::Probe { action, .. } => self.last_probe = Some(action.clone()),
            RuntimeCommand::CreateContainer(spec) => {
                self.specs
                    .insert(spec.id.container.clone(), (**spec).clone());
            }
            RuntimeCommand::ResizeContainer(id, limits) => {
                self.specs.get_mut(&id.container).unwrap().limits = *limits;
            }
            RuntimeCommand::CreateSandbox(sandbox) => {
                self.sandboxes.push(sandbox.clone());
                if self.sandboxes_wait {
                    return;
                }
            }
            RuntimeCommand::WriteVolume { volume, source, .. } => {
                self.volumes.insert(volume.clone(), source.clone());
            }
            _ => {}
        }
        for (delay, mut event) in self.runtime.command(command, self.now) {
            if let (RuntimeEvent::Probed { result, .. }, Some(answer)) =
                (&mut event, &self.probe_result)
            {
                result.clone_from(answer);
            }
            if let RuntimeEvent::ContainerCreated {
                id,
                result: Ok(own),
            } = &mut event
                && self.has_own_ids
            {
                *own = Some(format!("own-{}", id.instance));
            }
            if let (RuntimeEvent::VolumeWritten { result, .. }, Some(cause)) =
                (&mut event, &self.volume_error)
            {
                *result = Err(coracle_runtime::RuntimeError::new(cause));
            }
            self.add_usage(&mut event);
            self.sequence += 1;
            self.pending
                .insert((self.now.mono + delay, self.sequence), event);
        }
    }

    fn add_usage(&mut self, event: &mut RuntimeEvent) {
        match event {
            RuntimeEvent::Stats(usage) => usage.extend(self.used.iter().map(|(pod, &amount)| {
                (
                    format!("uid-{pod}/c/0"),
                    Usage {
                        memory_bytes: amount,
                        processes: amount,
                        ..Usage::default()
                    },
                )
            })),
            RuntimeEvent::StorageMeasured { pod, used } => {
                let pod = pod.as_str().strip_prefix("uid-").unwrap_or_default();
                let bytes = self.used.get(pod);
                used.image_copies = self.image_copies.get(pod).copied().unwrap_or(0);
                used.containers
                    .extend(bytes.map(|bytes| ("c".to_owned(), *bytes)));
                used.inodes = small_files(bytes.copied().unwrap_or(0)).inodes;
            }
            RuntimeEvent::ClaimsMeasured { pod, used } => {
                let pod = pod.as_str().strip_prefix("uid-").unwrap_or_default();
                used.total = small_files(self.claim_bytes.get(pod).copied().unwrap_or(0));
                used.added = self.added_bytes.get(pod).copied().map(small_files);
            }
            RuntimeEvent::Images { images, .. } => images.clone_from(&self.images),
            RuntimeEvent::ImageRemoved { id, .. } => self.images.retain(|image| image.id != *id),
            _ => {}
        }
    }

    fn age(&self) -> String {
        format!("+{}s", self.now.wall.saturating_since(self.start).as_secs())
    }

    fn note(&mut self, what: &str) {
        self.timeline.push(format!("{} {what}", self.age()));
    }

    // Observations for tests.

    /// Whether the agent holds a decoded spec of a pod or a container.
    pub(super) fn holds_decoded_spec(&self) -> bool {
        format!("{:?}", self.agent).contains(r#""image": String"#)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.objects
            .contains_key(&ObjectKey::new(PODS, "default", name))
    }

    pub(super) fn status(&self, name: &str) -> Value {
        self.objects[&ObjectKey::new(PODS, "default", name)]["status"].clone()
    }

    pub(super) fn last_phase(&self, name: &str) -> &str {
        &self.last_phases[name]
    }

    pub(super) fn condition(&self, name: &str, kind: &str) -> String {
        condition(&self.status(name), kind)
    }

    pub(super) fn node_ready(&self) -> String {
        let node = &self.objects[&ObjectKey::new(NODES, "", "node-1")];
        condition(&node["status"], "Ready")
    }

    pub(super) fn node_status(&self) -> &Value {
        &self.objects[&ObjectKey::new(NODES, "", "node-1")]["status"]
    }

    pub(super) fn node_writes(&self) -> usize {
        self.node_writes
    }

    pub(super) fn pod_writes(&self) -> usize {
        self.pod_writes
    }

    pub(super) fn heartbeats(&self) -> usize {
        self.heartbeats
    }

    pub(super) fn running(&self) -> usize {
        self.runtime.running()
    }

    pub(super) fn starts(&self) -> usize {
        self.timeline
            .iter()
            .filter(|line| line.ends_with(" starts"))
            .count()
    }

    pub(super) fn env(&self, container: &str) -> Vec<String> {
        self.specs[container]
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    /// The limits that the runtime was last given for a container.
    pub(super) fn storage_limits(&self, container: &str) -> coracle_runtime::StorageLimits {
        self.specs[container].storage
    }

    pub(super) fn limits(&self, container: &str) -> coracle_runtime::Limits {
        self.specs[container].limits
    }

    pub(super) fn args(&self, container: &str) -> Vec<String> {
        self.specs[container].args.clone()
    }

    pub(super) fn volume(&self, name: &str) -> Vec<String> {
        let (VolumeSource::Files(files) | VolumeSource::SecretFiles(files)) = &self.volumes[name]
        else {
            panic!("{name} has no files")
        };
        files
            .iter()
            .map(|file| format!("{}={}", file.path, String::from_utf8_lossy(&file.contents)))
            .collect()
    }

    #[track_caller]
    pub(super) fn check_timeline(&self, expected: Expect) {
        expected.assert_eq(&lines(&self.timeline, |line| !line.contains(" pull ")));
    }

    #[track_caller]
    pub(super) fn check_starts(&self, expected: Expect) {
        expected.assert_eq(&lines(&self.timeline, |line| {
            line.ends_with("starts") || line.ends_with("restarts")
        }));
    }

    /// Returns every change of a pod's readiness.
    pub(super) fn readiness(&self) -> &[String] {
        &self.readiness
    }

    #[track_caller]
    pub(super) fn check_pulls(&self, expected: Expect) {
        expected.assert_eq(&lines(&self.timeline, |line| line.contains(" pull ")));
    }

    #[track_caller]
    pub(super) fn check_events(&self, expected: Expect) {
        expected.assert_eq(&lines(&self.events, |_| true));
    }

    /// Returns the Events with the given reason.
    #[track_caller]
    pub(super) fn check_event(&self, reason: &str, expected: Expect) {
        expected.assert_eq(&lines(&self.events, |line| {
            line.split(' ').nth(2) == Some(reason)
        }));
    }

    #[track_caller]
    pub(super) fn check_state(&self, pod: &str, container: &str, expected: Expect) {
        let status = self.status(pod);
        let found = status["containerStatuses"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|c| c["name"] == container);
        let found = found.expect("the container has a status");
        let text = format!(
            "state={} lastState={} restarts={}\n",
            found["state"], found["lastState"], found["restartCount"]
        );
        expected.assert_eq(&text);
    }

    #[track_caller]
    pub(super) fn check_status(&self, pod: &str, expected: Expect) {
        expected.assert_eq(&(serde_json::to_string_pretty(&self.status(pod)).unwrap() + "\n"));
    }
}

fn condition(status: &Value, kind: &str) -> String {
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let found = conditions
        .into_iter()
        .find(|condition| condition["type"] == kind);
    found
        .and_then(|condition| condition["status"].as_str())
        .unwrap_or("absent")
        .to_owned()
}

fn lines(lines: &[String], wanted: impl Fn(&str) -> bool) -> String {
    let mut text = String::new();
    for line in lines.iter().filter(|line| wanted(line)) {
        writeln!(text, "{line}").unwrap();
    }
    text
}

fn object(key: &ObjectKey, value: Value) -> Arc<Object> {
    let revision = value["metadata"]["resourceVersion"]
        .as_str()
        .and_then(Revision::parse)
        .unwrap_or_default();
    Arc::new(Object::new(key.clone(), revision, value, Attributes::new()))
}
