//! The node agent: a pure state machine that runs the pods bound to its node.
//!
//! This module only routes inputs. [`crate::pod_worker`] manages pods, and [`crate::node_status`]
//! manages the Node object.

mod eviction;
mod pods;
mod restarts;
pub(crate) mod shutdown;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::cluster::settings::FAST_HEARTBEAT_INTERVAL;
use coracle_api::resources::{NODES, PODS};
use coracle_api::{GroupResource, Response, WatchEvent};
use coracle_base::{Instant, Now, Rng};
use coracle_runtime::{ContainerId, RuntimeCommand, RuntimeEvent, Usage};

use crate::context::{Context, Purpose, Shared};
use crate::eviction::image_gc::{ImageCollector, Listing, with_room_for_a_pull};
use crate::node_status::{self, NodeReport};
use crate::objects::Objects;
use crate::{
    Checkpoint, CheckpointError, Heartbeat, Input, NodeConfig, Output, RequestId, Signal, reasons,
};

use eviction::Eviction;
use pods::Pods;

/// The default interval of a node's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum time between checkpoints, unless a container start is waiting for one. A crash loses
/// at most this much progress, which the API server also has.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between checkpoints, per pod. A checkpoint contains all pods, so without this a
/// full node would do little else.
const CHECKPOINT_INTERVAL_PER_POD: Duration = Duration::from_millis(1);
/// Up to this number of pods on the node, a new pod is written to a checkpoint before it starts. A
/// checkpoint contains all pods, so on a fuller node that would slow down the starts too much.
const RECORDED_AT_ONCE_PODS_MAX: usize = 250;

/// The agent of one node, which plays the role of the kubelet.
#[derive(Debug)]
pub struct NodeAgent {
    shared: Shared,
    pods: Pods,
    node: NodeReport,
    images: ImageCollector,
    /// It needs no timer, because each runtime answers the requests of `images`.
    container_images: ImageCollector,
    eviction: Eviction,
    usage: BTreeMap<String, Usage>,
    begun: bool,
    /// Whether this is the cluster's only node. Its API server then needs no other member, so the
    /// agent never has to start without it.
    is_alone: bool,
    next_heartbeat: Instant,
    heartbeat_interval: Duration,
    /// When the next [`Output::Alive`] is due, if the node sends them.
    next_alive: Option<Instant>,
    /// When the next checkpoint is due, or `None` if nothing has happened since the last one.
    checkpoint_due: Option<Instant>,
    last_checkpoint: Option<(Instant, Checkpoint)>,
    /// The instances waiting to start until the driver has written the current checkpoint, or
    /// `None` if no write is in progress.
    saving: Option<Vec<ContainerId>>,
}

impl NodeAgent {
    /// Creates an agent, optionally from a checkpoint. Send it an [`Input::Tick`] right away.
    ///
    /// `rng` chooses the first ID for probes and requests, so that responses to an earlier agent do
    /// not match this one's requests.
    pub fn new(config: NodeConfig, checkpoint: Option<Checkpoint>, mut rng: Rng) -> Self {
        let checkpoint = checkpoint.unwrap_or_default();
        let mut objects = Objects::default();
        for object in checkpoint.objects {
            objects.restore(object);
        }
        // Leave half of the range above the first ID, so that the counters cannot overflow.
        let first_id = rng.below(u64::MAX / 2);
        let shared = Shared {
            addresses: config.addresses(),
            node_labels: node_status::labels(&config),
            config,
            pressure: BTreeMap::new(),
            objects,
            incarnation: checkpoint.incarnation,
            quiet: false,
            is_returning: false,
            is_unready: false,
            records_new_pods: false,
            pulls: BTreeMap::new(),
            probes: BTreeMap::new(),
            requests: BTreeMap::new(),
            unsaved: Vec::new(),
            next_pull: first_id,
            next_probe: first_id,
            next_request: first_id,
        };
        Self {
            shared,
            pods: Pods::new(checkpoint.pods),
            node: NodeReport::default(),
            images: ImageCollector::new(),
            container_images: ImageCollector::new(),
            eviction: Eviction::default(),
            usage: BTreeMap::new(),
            begun: false,
            is_alone: false,
            next_heartbeat: Instant::ZERO,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            next_alive: None,
            checkpoint_due: None,
            last_checkpoint: None,
            saving: None,
        }
    }

    pub fn config(&self) -> &NodeConfig {
        &self.shared.config
    }

    /// Handles one input and returns the outputs.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.shared.quiet = matches!(input, Input::Tick);
        if !std::mem::replace(&mut self.begun, true) {
            self.begin(now, &mut out);
        }
        self.shared.records_new_pods = self.records_new_pods();
        self.take(now, input, &mut out);
        let was_unready = std::mem::replace(&mut self.shared.is_unready, self.node.is_unready());
        // Pods may have held back their status while the Node was not Ready.
        if was_unready && !self.shared.is_unready {
            self.pods.touch_all();
        }
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out: &mut out,
        };
        self.pods.advance(&mut context);
        // The shutdown has just signaled pods to stop. Record that at once: if this process is
        // killed, the next agent must know why they have exited.
        if self.pods.shutdown.take_has_signaled() && context.shared.config.checkpoints {
            self.checkpoint_due = Some(now.mono);
        }
        // A restarted node stays Ready during its first moments. Otherwise it would be tainted, and
        // the pods that survived would lose their endpoints.
        let stays_ready = self.pods.is_starting() && self.node.is_ready();
        self.node.advance(
            self.pods.is_clean() || stays_ready,
            || self.pods.delay_return(),
            &mut context,
        );
        if std::mem::replace(&mut self.shared.is_returning, self.node.is_returning())
            && !self.shared.is_returning
        {
            self.pods.touch_all();
        }
        if let Some(command) = self.images.advance(now.mono) {
            out.push(Output::Runtime(command));
        }
        self.heartbeat(now, &mut out);
        self.checkpoint(now, &mut out);
        out
    }

    /// Returns when to send the next [`Input::Tick`]. Send other inputs first, because a pod's
    /// status changes accumulate until the tick and go out as one patch.
    pub fn next_wakeup(&self) -> Option<Instant> {
        let heartbeat = self.begun.then_some(self.next_heartbeat);
        let checkpoint = self.checkpoint_due.filter(|_| self.may_checkpoint());
        let images = self.begun.then(|| self.images.next_wakeup());
        [
            self.pods.next_wakeup(),
            self.node.next_wakeup(),
            checkpoint,
            heartbeat,
            self.next_alive,
            images,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns whether the pods that [`Input::Shutdown`] terminates have exited. Those that take
    /// longer than their grace period are killed.
    pub fn has_stopped_pods(&self) -> bool {
        self.pods.shutdown.is_done()
    }

    /// Returns which of the pods that the shutdown terminates are still running, and which could
    /// not save their data.
    pub fn shutdown_progress(&self) -> shutdown::ShutdownProgress {
        self.pods.shutdown.progress()
    }

    /// Returns the checkpoint for a graceful shutdown, once the agent has adopted its pods. The
    /// driver must save it after any earlier checkpoint, and must not call `step` again.
    pub fn final_checkpoint(&self, now: Now) -> Option<Checkpoint> {
        let mut checkpoint = (self.shared.config.checkpoints && self.pods.has_begun())
            .then(|| self.pods.checkpoint(now, &self.shared))?;
        // These containers were still waiting for a checkpoint, so they never started, and the next
        // agent must not assume that they did.
        for id in self
            .shared
            .unsaved
            .iter()
            .chain(self.saving.iter().flatten())
        {
            let containers = checkpoint
                .pods
                .iter_mut()
                .filter(|pod| pod.uid == id.pod)
                .flat_map(|pod| &mut pod.containers);
            for saved in containers.filter(|saved| saved.name == id.container) {
                saved.forget_first_start();
            }
        }
        Some(checkpoint)
    }

    fn begin(&mut self, now: Now, out: &mut Vec<Output>) {
        self.next_heartbeat = now.mono;
        self.next_alive = self.shared.config.fast_failover.then_some(now.mono);
        self.pods.begin(now.mono);
        self.images.begin(now.mono);
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out,
        };
        NodeReport::begin(&mut context);
        context.command(RuntimeCommand::ListExisting);
    }

    fn take(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out,
        };
        match input {
            Input::Watch { resource, event } => self.watch(now, &resource, event, out),
            Input::Listing => self.pods.listing(),
            Input::Synced => self.pods.synced(&mut context),
            Input::Alone(is_alone) => {
                self.is_alone = is_alone;
                self.next_alive =
                    (self.shared.config.fast_failover && !is_alone).then_some(now.mono);
            }
            Input::HeartbeatEvery(interval) => {
                self.heartbeat_interval = interval;
                self.next_heartbeat = self.next_heartbeat.min(now.mono + interval);
            }
            Input::AddressChanged(address) => {
                self.shared.config.address = address;
                self.node.report_again();
            }
            Input::Resolver(resolver) => self.shared.config.resolver = resolver,
            Input::ImageChanged(name) => self.pods.image_changed(&name, now.mono),
            Input::PodCalled(pod) => self.pods.begin_restart(&pod, now.mono),
            Input::Paused(pod) => self.pods.with(&pod, |worker| worker.pause(now.mono)),
            Input::Resumed(pod) => self.pods.with(&pod, |worker| worker.resume(now.mono)),
            Input::ClockJumped => self.pods.clock_jumped(now),
            Input::Incarnation(current) => {
                let previous = self.shared.incarnation.replace(current);
                if previous.is_some() && previous != self.shared.incarnation {
                    self.shared.objects.cluster_recovered();
                    self.node.cluster_recovered();
                    self.pods.cluster_recovered();
                }
            }
            Input::TokenKeyReplaced => self.pods.renew_tokens(now.mono),
            Input::Measured(measurements) => {
                self.eviction.measured(
                    &measurements,
                    &mut self.pods,
                    &mut self.images,
                    &self.usage,
                    &mut context,
                );
            }
            Input::Runtime(RuntimeEvent::Stats(usage)) => self.usage = usage,
            Input::Runtime(RuntimeEvent::Images { disk, images }) => {
                let in_use = self.pods.images();
                let is_starting = !self.pods.is_clean() || !context.shared.pulls.is_empty();
                let threshold = context
                    .shared
                    .config
                    .eviction
                    .of(Signal::NodeDisk, disk.capacity);
                let listing = Listing {
                    disk,
                    threshold,
                    images: &images,
                    in_use: &in_use,
                    is_starting,
                };
                let (commands, shortfall) = self.images.listed(now.mono, &listing);
                for command in commands {
                    context.command(command);
                }
                if let Some(message) = shortfall {
                    node_status::warn(&mut context, reasons::FREE_DISK_SPACE_FAILED, message);
                }
            }
            Input::Runtime(RuntimeEvent::ContainerImages { disk, images }) => {
                let eviction = &context.shared.config.eviction;
                let threshold = eviction.of(Signal::NodeDisk, disk.capacity);
                let listing = Listing {
                    disk,
                    threshold: with_room_for_a_pull(threshold, &images),
                    images: &images,
                    in_use: &self.pods.images(),
                    is_starting: true,
                };
                // A shortfall is not worth a warning, because most of that disk is not the node's.
                let (commands, _) = self.container_images.listed(now.mono, &listing);
                for command in commands {
                    context.command(command);
                }
            }
            Input::Runtime(RuntimeEvent::ImageRemoved { id, result }) => {
                self.images.removed(&id);
                self.container_images.removed(&id);
                if let Err(error) = result {
                    let message = format!("Failed to remove image {id:?}: {}", error.message());
                    node_status::warn(&mut context, reasons::IMAGE_GC_FAILED, message);
                }
            }
            Input::Runtime(RuntimeEvent::Health { runtime, result }) => {
                self.node.runtime_health(runtime, result, &mut context);
            }
            Input::Runtime(RuntimeEvent::Fuse(result)) => {
                self.node.fuse_checked(result, &mut context);
                self.pods.touch_all();
            }
            Input::Runtime(RuntimeEvent::MemoryLimits { are_enforced }) => {
                self.node.memory_limits_checked(are_enforced);
            }
            Input::Runtime(RuntimeEvent::ImageImports(imports)) => {
                self.node.image_imports(&imports, &mut context);
            }
            Input::Runtime(event) => {
                match &event {
                    RuntimeEvent::StorageMeasured { pod, used } => {
                        self.eviction.storage_measured(pod, used);
                    }
                    RuntimeEvent::ClaimsMeasured { pod, used } => {
                        self.eviction.claims_measured(pod, used);
                    }
                    RuntimeEvent::ImageReady { pull, result, .. } => {
                        self.node.pulled(*pull, result, &mut context);
                    }
                    _ => {}
                }
                let waiting = context.shared.unsaved.len();
                self.pods.runtime(event, &mut context);
                self.note_activity(now);
                // A container start is now waiting for a checkpoint, so skip the usual interval.
                if self.shared.unsaved.len() > waiting {
                    self.checkpoint_due = Some(now.mono);
                }
            }
            Input::CheckpointSaved(result) => self.checkpoint_saved(now, &result, out),
            Input::Response(id, response) => self.handle_response(now, id, &response, out),
            Input::AnnounceStop => self.node.announce_stop(),
            Input::Sleeping(is_sleeping) => self.node.set_sleeping(is_sleeping),
            Input::Shutdown(scope) => self.pods.shutdown.request(scope),
            Input::HoldServices(services) => self.pods.shutdown.hold(services, now.mono),
            Input::Tick => {}
        }
    }

    fn watch(
        &mut self,
        now: Now,
        resource: &GroupResource,
        event: WatchEvent,
        out: &mut Vec<Output>,
    ) {
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out,
        };
        let (object, deleted) = match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, false),
            WatchEvent::Deleted(object) => (object, true),
            WatchEvent::Bookmark(_) => return,
        };
        if *resource == PODS {
            // A pod has changed, so the API server is accepting writes again, and the Node's status
            // can be retried now. This is urgent if the change marked the pod as not ready, because
            // the pod cannot correct that until the Node is Ready.
            if context.shared.is_unready {
                self.node.retry_now();
            }
            self.pods.watch(&object, deleted, &mut context);
            self.note_activity(now);
        } else if *resource == NODES {
            self.node.watch(&object, deleted, &mut context);
        } else if Objects::caches(resource) {
            self.pods
                .object_changed(&object, !deleted && context.shared.objects.has(&object));
            if deleted {
                context.shared.objects.remove(object.key());
            } else {
                context.shared.objects.insert(object);
            }
            self.note_activity(now);
        }
    }

    fn handle_response(
        &mut self,
        now: Now,
        id: RequestId,
        response: &Response,
        out: &mut Vec<Output>,
    ) {
        let Some(purpose) = self.shared.requests.remove(&id) else {
            return;
        };
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out,
        };
        match purpose {
            Purpose::Pod(uid) => {
                // The API server is accepting writes, so the Node's status need not wait out its
                // backoff.
                if response.is_success() {
                    self.node.retry_now();
                }
                self.pods.handle_response(&uid, id, response, &context);
                // The response may contain a token, which belongs in the checkpoint.
                self.note_activity(now);
            }
            Purpose::RegisterNode | Purpose::NodeStatus => {
                self.node.handle_response(response, &mut context);
            }
        }
    }

    fn heartbeat(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.next_alive.is_some_and(|due| due <= now.mono) {
            self.next_alive = Some(now.mono + FAST_HEARTBEAT_INTERVAL);
            out.push(Output::Alive);
        }
        if self.next_heartbeat > now.mono {
            return;
        }
        self.next_heartbeat = now.mono + self.heartbeat_interval;
        out.push(Output::Heartbeat(Heartbeat {
            usage: self.usage.clone(),
        }));
        if self.pods.has_running_container() {
            out.push(Output::Runtime(RuntimeCommand::Stats));
            if !self.shared.config.steady_containers {
                let measured = self
                    .pods
                    .limiting_storage()
                    .cloned()
                    .map(RuntimeCommand::MeasureStorage);
                out.extend(measured.map(Output::Runtime));
            }
        } else {
            self.usage.clear();
        }
    }

    fn note_activity(&mut self, now: Now) {
        if !self.shared.config.checkpoints {
            return;
        }
        let earliest = self
            .last_checkpoint
            .as_ref()
            .map_or(now.mono, |(last, checkpoint)| {
                *last
                    + CHECKPOINT_INTERVAL
                        .max(CHECKPOINT_INTERVAL_PER_POD * checkpoint.pods.len() as u32)
            });
        self.checkpoint_due.get_or_insert(earliest.max(now.mono));
    }

    /// Returns whether a new pod must be written to a checkpoint before it starts.
    ///
    /// A member that restarts without a majority runs the pods in its checkpoint, but routes
    /// clients to the endpoints in its log. If a pod were an endpoint without being in the
    /// checkpoint, clients would be sent to a pod that does not run.
    fn records_new_pods(&self) -> bool {
        let has_peers = self.shared.config.fast_failover && !self.is_alone;
        has_peers && self.pods.count() <= RECORDED_AT_ONCE_PODS_MAX
    }

    fn may_checkpoint(&self) -> bool {
        // Right after a restart, encoding thousands of pods would delay the first calls to them. So
        // put the checkpoint off, unless a container is waiting for it.
        let can_wait = self.pods.has_just_queued_restarts() && self.shared.unsaved.is_empty();
        self.pods.has_begun() && self.saving.is_none() && !can_wait
    }

    fn checkpoint(&mut self, now: Now, out: &mut Vec<Output>) {
        // Batch container starts until the tick, so that they share one write.
        let gathers = !self.shared.quiet && !self.shared.unsaved.is_empty();
        if gathers || !self.may_checkpoint() || self.checkpoint_due.is_none_or(|due| due > now.mono)
        {
            return;
        }
        self.checkpoint_due = None;
        let checkpoint = self.pods.checkpoint(now, &self.shared);
        let changed = self
            .last_checkpoint
            .as_ref()
            .is_none_or(|(_, last)| *last != checkpoint);
        if changed || !self.shared.unsaved.is_empty() {
            self.saving = Some(std::mem::take(&mut self.shared.unsaved));
            out.push(Output::Checkpoint(checkpoint.clone()));
        }
        self.last_checkpoint = Some((now.mono, checkpoint));
    }

    /// Starts the instances that the checkpoint records. If the write failed, they wait for the
    /// next attempt.
    fn checkpoint_saved(
        &mut self,
        now: Now,
        result: &Result<(), CheckpointError>,
        out: &mut Vec<Output>,
    ) {
        let mut context = Context {
            now,
            shared: &mut self.shared,
            out,
        };
        for id in self.saving.take().into_iter().flatten() {
            self.pods.checkpoint_saved(&id, result, &mut context);
        }
        if result.is_err() {
            // Forget the failed checkpoint, so that the retry is not skipped as unchanged.
            self.last_checkpoint = None;
            self.checkpoint_due = Some(now.mono + CHECKPOINT_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests;
