//! The pods of a node. This module owns their workers, routes inputs to them, and schedules their
//! wakeups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUMES, RUNTIME_CLASSES, SERVICES};
use coracle_api::workload::taint::{Taint, UNREACHABLE, tolerations_of};
use coracle_api::{Object, ObjectKey, Response, Uid};
use coracle_base::{Collect as _, DelayQueue, Instant, Now, OrderBy as _};
use coracle_runtime::{ContainerId, ExistingContainer, RuntimeCommand, RuntimeEvent};

use super::restarts::Restarts;
use super::shutdown::Shutdown;
use crate::context::{Context, Shared};
use crate::pod_worker::PodWorker;
use crate::spec::pod_spec::PodView;
use crate::{Checkpoint, CheckpointError, Output, PodCheckpoint, RequestId, admission, reasons};

/// How long checkpointed pods wait for the API server, whose desired state may have changed. After
/// that they start without it.
const API_WAIT: Duration = Duration::from_secs(5);
/// How much longer than that a shutdown waits for a runtime that has not reported its containers.
const RUNTIME_WAIT: Duration = Duration::from_secs(15);

/// The maximum number of pods advanced in one step, which keeps steps short. The rest wait for the
/// next step.
const ADVANCED_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Pods {
    workers: BTreeMap<Uid, Box<PodWorker>>,
    timers: DelayQueue<Uid>,
    /// The pods to advance at the end of this step or later ones.
    touched: Touched,
    restarts: Restarts,
    readers: Readers,
    /// The pods' total requests.
    ledger: admission::Ledger,
    /// The pods whose resize is waiting for resources, ordered by highest priority and then by
    /// oldest request.
    deferred: Vec<Uid>,
    /// The time of the last step.
    now: Instant,
    /// The checkpoints of pods whose workers have not been created yet.
    saved: Vec<PodCheckpoint>,
    /// When checkpointed pods start without an API server.
    offline_at: Instant,
    /// Pods received from the API server that have no worker yet.
    arrived: BTreeMap<Uid, Arc<PodView>>,
    /// The containers that the runtime had at startup, or `None` until it reports them.
    existing: Option<BTreeMap<ContainerId, ExistingContainer>>,
    /// Whether a listing has ever completed.
    synced: bool,
    listing: bool,
    /// Whether the agent has compared the first listing with the pods that it is running.
    compared: bool,
    /// The pods seen during a listing. At startup they are kept until the agent has compared them
    /// with the running pods.
    seen: BTreeSet<Uid>,
    /// The objects seen during a listing. The agent forgets all others.
    seen_objects: BTreeSet<ObjectKey>,
    /// Leftover pods that must be removed before the node becomes Ready.
    leftovers: BTreeSet<Uid>,
    /// For each pod that waits for a predecessor, that predecessor.
    predecessors: BTreeMap<Uid, Uid>,
    pub(super) shutdown: Shutdown,
}

/// The pods that read each object, so that a change to one visits no other pod.
#[derive(Debug, Default)]
struct Readers(BTreeSet<(ObjectKey, Uid)>);

impl Readers {
    fn add(&mut self, worker: &PodWorker) {
        for key in worker.references() {
            self.0.insert((key.clone(), worker.pod().uid.clone()));
        }
    }

    fn remove(&mut self, worker: &PodWorker) {
        for key in worker.references() {
            self.0.remove(&(key.clone(), worker.pod().uid.clone()));
        }
    }

    fn of<'a>(&'a self, key: &'a ObjectKey) -> impl Iterator<Item = &'a Uid> {
        self.0
            .range((key.clone(), Uid::from(""))..)
            .take_while(move |(read, _)| read == key)
            .map(|(_, uid)| uid)
    }
}

/// The pods whose state may have changed.
#[derive(Debug, Default)]
struct Touched {
    /// The pods to advance.
    waiting: BTreeSet<Uid>,
    /// The pods whose requests may differ from the ledger.
    to_recount: BTreeSet<Uid>,
}

impl Touched {
    fn insert(&mut self, uid: Uid) {
        self.to_recount.insert(uid.clone());
        self.waiting.insert(uid);
    }

    /// Brings the ledger up to date.
    fn update_ledger(
        &mut self,
        workers: &BTreeMap<Uid, Box<PodWorker>>,
        ledger: &mut admission::Ledger,
    ) {
        while let Some(uid) = self.to_recount.pop_first() {
            match workers.get(&uid).filter(|worker| worker.counts()) {
                Some(worker) => ledger.add(worker.pod()),
                None => ledger.remove(&uid),
            }
        }
    }
}

impl Pods {
    pub(super) fn new(saved: Vec<PodCheckpoint>) -> Self {
        Self {
            workers: BTreeMap::new(),
            timers: DelayQueue::default(),
            touched: Touched::default(),
            restarts: Restarts::default(),
            readers: Readers::default(),
            ledger: admission::Ledger::default(),
            deferred: Vec::new(),
            now: Instant::ZERO,
            saved,
            offline_at: Instant::ZERO,
            arrived: BTreeMap::new(),
            existing: None,
            synced: false,
            listing: true,
            compared: false,
            seen: BTreeSet::new(),
            seen_objects: BTreeSet::new(),
            leftovers: BTreeSet::new(),
            predecessors: BTreeMap::new(),
            shutdown: Shutdown::new(),
        }
    }

    /// Starts the wait for the API server.
    pub(super) fn begin(&mut self, now: Instant) {
        self.offline_at = now + API_WAIT;
    }

    /// Returns whether the runtime has reported its containers and all checkpointed pods are
    /// adopted. Until then there is nothing new to checkpoint.
    pub(super) fn has_begun(&self) -> bool {
        self.existing.is_some() && self.saved.is_empty()
    }

    /// Returns whether all leftover pods have been removed.
    pub(super) fn is_clean(&self) -> bool {
        self.compared && self.leftovers.is_empty()
    }

    /// Returns whether the agent has only just started, and is still looking for leftover pods or
    /// removing them.
    pub(super) fn is_starting(&self) -> bool {
        !self.is_clean() && self.now < self.offline_at
    }

    /// Returns whether the agent has only just started, and pods wait for their turn to restart.
    pub(super) fn has_just_queued_restarts(&self) -> bool {
        self.restarts.has_queued() && self.now < self.offline_at
    }

    /// Returns whether a node that was unreachable should wait for its deleted pods to stop before
    /// it reports Ready.
    ///
    /// The node keeps its `NoExecute` taint while it waits. So it only waits if every other running
    /// pod tolerates that taint without a time limit, and thus cannot be evicted.
    pub(super) fn delay_return(&self) -> bool {
        let taint = Taint {
            key: UNREACHABLE.into(),
            effect: "NoExecute".into(),
            ..Taint::default()
        };
        let is_safe = |worker: &PodWorker| {
            !worker.counts() || worker.is_deleting() || {
                let tolerations = tolerations_of(&worker.pod().object);
                taint.is_tolerated(&tolerations) && taint.toleration_seconds(&tolerations).is_none()
            }
        };
        self.workers.values().any(|worker| worker.is_deleting())
            && self.workers.values().all(|worker| is_safe(worker))
    }

    /// Returns until when a shutdown waits for the containers that may have outlived the last
    /// agent, or `None` if it need not wait. It could not stop a container that has no worker yet.
    fn adoption_deadline(&self) -> Option<Instant> {
        let deadline = match &self.existing {
            None => self.offline_at + RUNTIME_WAIT,
            Some(existing) if existing.is_empty() => return None,
            // The first listing empties them. Without one, the checkpoint's pods are adopted then.
            Some(_) => self.offline_at,
        };
        (self.now < deadline).then_some(deadline)
    }

    pub(super) fn count(&self) -> usize {
        self.workers.len()
    }

    /// Marks every pod to be advanced.
    pub(super) fn touch_all(&mut self) {
        for uid in self.workers.keys() {
            self.touched.insert(uid.clone());
        }
    }

    /// Drops the decoded forms of all idle pods, after something has read many of them.
    pub(super) fn rest_all(&mut self) {
        for worker in self.workers.values_mut() {
            worker.rest();
        }
    }

    pub(super) fn has_running_container(&self) -> bool {
        self.workers
            .values()
            .any(|worker| worker.has_running_container())
    }

    /// Returns the pods whose disk usage must be measured to enforce a limit.
    pub(super) fn limiting_storage(&self) -> impl Iterator<Item = &Uid> {
        self.workers
            .iter()
            .filter(|(_, worker)| worker.limits_storage())
            .map(|(uid, _)| uid)
    }

    /// Returns the pods that can be evicted. This includes terminating pods, because their grace
    /// period may be long.
    pub(super) fn evictable(&self) -> impl Iterator<Item = &PodView> {
        self.workers
            .values()
            .filter(|worker| worker.is_evictable())
            .map(|worker| worker.pod())
    }

    /// Returns whether a pod's containers and files have been removed.
    pub(super) fn is_cleaned_up(&self, uid: &Uid) -> bool {
        self.workers
            .get(uid)
            .is_none_or(|worker| worker.is_cleaned_up())
    }

    /// Returns the IDs of the images that containers are using.
    pub(super) fn images(&self) -> BTreeSet<String> {
        self.workers
            .values()
            .flat_map(|worker| worker.images())
            .map(str::to_owned)
            .collect()
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let has_backlog = !self.touched.waiting.is_empty() || self.restarts.due().is_some();
        let backlog = has_backlog.then_some(self.now);
        let may_admit = self.existing.is_some() && !self.shutdown.has_begun();
        let offline = (may_admit && !self.saved.is_empty()).then_some(self.offline_at);
        let started = self.is_starting().then_some(self.offline_at);
        let adoption = self.adoption_deadline();
        [
            self.timers.next(),
            backlog,
            offline,
            started,
            adoption.filter(|_| self.shutdown.is_pending()),
            self.shutdown.next_wakeup(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles a watch event for a pod.
    pub(super) fn watch(&mut self, object: &Arc<Object>, deleted: bool, context: &mut Context<'_>) {
        let mut worker = object
            .metadata()
            .uid
            .as_ref()
            .and_then(|uid| self.workers.get_mut(uid));
        // Skip the echo of the worker's own write, which tells it nothing new.
        if self.compared
            && !self.listing
            && !deleted
            && worker
                .as_mut()
                .is_some_and(|worker| worker.accept_own_write(object))
        {
            return;
        }
        let known = worker.as_ref().map(|worker| worker.pod());
        // A listing repeats every pod, so avoid decoding the unchanged ones.
        if let Some(known) =
            known.filter(|known| self.listing && !deleted && known.object == *object)
        {
            self.seen.insert(known.uid.clone());
            return;
        }
        let Some(mut pod) = PodView::new(Arc::clone(object)) else {
            return;
        };
        if pod.spec().node_name() != context.shared.config.name {
            return;
        }
        // A listing may bring thousands of pods before any of them is advanced.
        if self.listing {
            pod.rest();
        }
        let uid = pod.uid.clone();
        let pod = Arc::new(pod);
        if self.listing || !self.compared {
            self.seen.insert(uid.clone());
        }
        self.touched.insert(uid.clone());
        match (self.workers.get_mut(&uid), deleted) {
            (Some(worker), true) => {
                worker.update(pod, context);
                worker.removed_from_api(context);
            }
            (Some(worker), false) if worker.pod().revision <= pod.revision => {
                worker.update(pod, context);
            }
            (Some(worker), false) => worker.older_revision_seen(),
            (None, true) => _ = self.arrived.remove(&uid),
            (None, false) => _ = self.arrived.insert(uid, pod),
        }
    }

    /// Notifies the pods that read a changed object. For a PersistentVolume, those are the pods
    /// that use its claim.
    pub(super) fn object_changed(&mut self, object: &Object, is_known: bool) {
        if self.listing {
            self.seen_objects.insert(object.key().clone());
            if is_known {
                return;
            }
        }
        let claim = coracle_api::storage::claim_of(object);
        let key = claim.as_ref().unwrap_or(object.key());
        for uid in self.readers.of(key) {
            if let Some(worker) = self.workers.get_mut(uid) {
                worker.object_changed();
                self.touched.insert(uid.clone());
            }
        }
    }

    /// Advances every pod, because the timers of tokens and deadlines come from the wall clock.
    pub(super) fn clock_jumped(&mut self, now: coracle_base::Now) {
        for (uid, worker) in &mut self.workers {
            worker.clock_jumped(now);
            self.touched.insert(uid.clone());
        }
    }

    /// Makes every pod report its status again.
    pub(super) fn cluster_recovered(&mut self) {
        for worker in self.workers.values_mut() {
            worker.cluster_recovered();
        }
        self.touch_all();
    }

    /// Ends the back-off of the containers that wait for the image of this canonical name.
    pub(super) fn image_changed(&mut self, name: &str, now: Instant) {
        for (uid, worker) in &mut self.workers {
            if worker.image_changed(name, now) {
                self.touched.insert(uid.clone());
            }
        }
    }

    /// Makes every pod's tokens due for renewal.
    pub(super) fn renew_tokens(&mut self, now: Instant) {
        for (uid, worker) in &mut self.workers {
            worker.renew_tokens(now);
            self.touched.insert(uid.clone());
        }
    }

    /// Begins a full listing.
    pub(super) fn listing(&mut self) {
        self.listing = true;
        self.seen.clear();
        self.seen_objects.clear();
    }

    /// Ends a full listing.
    pub(super) fn synced(&mut self, context: &mut Context<'_>) {
        self.synced = true;
        if !std::mem::replace(&mut self.listing, false) {
            return;
        }
        // Anything that the listing did not include was deleted while the watch was down.
        let seen = std::mem::take(&mut self.seen_objects);
        let has_lost = context.shared.objects.retain(|key| seen.contains(key));
        let seen = &self.seen;
        self.arrived.retain(|uid, _| seen.contains(uid));
        for (uid, worker) in &mut self.workers {
            if self.compared && !has_lost && seen.contains(uid) {
                continue;
            }
            worker.object_changed();
            self.touched.insert(uid.clone());
            // The first listing is compared later, once the runtime has reported its containers.
            if self.compared && !seen.contains(uid) {
                worker.removed_from_api(context);
            }
        }
        if self.compared {
            self.seen.clear();
        }
    }

    /// Creates workers for checkpointed and newly arrived pods. After the first listing, also looks
    /// for leftover pods.
    fn admit(&mut self, context: &mut Context<'_>) {
        let Some(existing) = &self.existing else {
            return;
        };
        if self.shutdown.has_begun() {
            // A node that is shutting down starts no new pods. But a pod that was bound at the last
            // moment and then deleted needs a worker, which confirms the deletion without starting
            // anything.
            let is_deleted = |uid: &Uid, pod: &mut Arc<PodView>| {
                pod.object.is_terminating() && self.saved.iter().all(|saved| saved.uid != *uid)
            };
            for (uid, pod) in self.arrived.extract_if(.., is_deleted) {
                let worker = PodWorker::new(pod, None, existing, context);
                self.readers.add(&worker);
                self.workers.insert(uid.clone(), Box::new(worker));
                self.touched.insert(uid);
            }
            return;
        }
        if !self.synced && self.offline_at > context.now.mono {
            return;
        }
        // Checkpointed pods were admitted before the restart, so they skip the admission checks.
        for saved in std::mem::take(&mut self.saved) {
            let newest = self.arrived.remove(&saved.uid);
            let Some(pod) = newest.or_else(|| PodView::new(Arc::clone(&saved.pod)).map(Arc::new))
            else {
                continue;
            };
            let uid = pod.uid.clone();
            let mut worker = PodWorker::new(pod, Some(saved), existing, context);
            self.readers.add(&worker);
            if worker.is_lost_library() {
                self.restarts.enqueue(uid.clone());
            } else {
                self.touched.insert(uid.clone());
            }
            // Most of these pods wait many steps before they are advanced, so free their decoded
            // JSON until then.
            rest(&mut worker, &mut self.ledger);
            self.workers.insert(uid, Box::new(worker));
        }
        if !self.synced || (self.compared && self.arrived.is_empty()) {
            return;
        }
        let mut arrived: Vec<_> = std::mem::take(&mut self.arrived).into_iter().collect();
        // Admit the oldest pods first, in case not all of them fit.
        arrived.order_by(|(a, x), (b, y)| {
            (x.metadata().creation_timestamp, a).cmp(&(y.metadata().creation_timestamp, b))
        });
        for (uid, pod) in arrived {
            let mut worker = PodWorker::new(pod, None, existing, context);
            if worker.is_new() {
                self.touched.update_ledger(&self.workers, &mut self.ledger);
                let shared = &*context.shared;
                let checked =
                    admission::check_pressure(worker.pod(), &shared.pressure).and_then(|()| {
                        admission::check(
                            worker.pod(),
                            &self.ledger,
                            &shared.config,
                            &shared.node_labels,
                        )
                    });
                if let Err(rejection) = checked {
                    worker.reject(rejection, context);
                }
            }
            self.readers.add(&worker);
            self.workers.insert(uid.clone(), Box::new(worker));
            self.touched.insert(uid);
        }
        if !self.listing && !std::mem::replace(&mut self.compared, true) {
            self.report_restored(context);
            self.find_leftovers(context);
        }
    }

    /// Tells the driver which instances are shown as running in their pods' status, although they
    /// did not survive the restart.
    fn report_restored(&self, context: &mut Context<'_>) {
        let listed = self.seen.iter().filter_map(|uid| self.workers.get(uid));
        let outdated = listed.filter_map(|worker| worker.outdated_instance());
        context.out.push(Output::Restored(outdated.collect()));
    }

    /// Removes what the first listing shows to be obsolete: the pods that were deleted while the
    /// agent was down, and sandboxes without a pod.
    fn find_leftovers(&mut self, context: &mut Context<'_>) {
        let seen = std::mem::take(&mut self.seen);
        for (uid, worker) in self
            .workers
            .iter_mut()
            .filter(|(uid, _)| !seen.contains(*uid))
        {
            worker.removed_from_api(context);
            self.leftovers.insert(uid.clone());
            self.touched.insert(uid.clone());
        }
        // Also remove the sandboxes that neither the checkpoint nor the API server knows about.
        let existing: BTreeSet<Uid> = self
            .existing
            .iter()
            .flatten()
            .map(|(id, _)| id.pod.clone())
            .collect_set();
        for uid in existing
            .into_iter()
            .filter(|uid| !self.workers.contains_key(uid))
        {
            context.command(RuntimeCommand::RemoveSandbox(uid.clone()));
            self.leftovers.insert(uid);
        }
        // By now every existing container has been adopted or is being removed.
        self.existing = Some(BTreeMap::new());
    }

    /// Handles an event from the runtime.
    pub(super) fn runtime(&mut self, event: RuntimeEvent, context: &mut Context<'_>) {
        match event {
            RuntimeEvent::Existing(containers) => {
                let by_id = containers
                    .into_iter()
                    .map(|container| (container.id.clone(), container));
                self.existing.get_or_insert_with(|| by_id.collect_map());
            }
            RuntimeEvent::ImagePulling { pull } => {
                let Some(known) = context.shared.pulls.get_mut(&pull) else {
                    return;
                };
                known.fetching = true;
                for uid in known.pods.clone() {
                    if let Some(worker) = self.workers.get_mut(&uid) {
                        worker.follow_pull(pull, context);
                    }
                }
            }
            RuntimeEvent::ImageQueued { pull, queue } => {
                let Some(known) = context.shared.pulls.get_mut(&pull) else {
                    return;
                };
                known.queue = queue;
                for uid in known.pods.clone() {
                    self.with(&uid, |worker| worker.follow_pull(pull, context));
                }
            }
            RuntimeEvent::ImageReady { pull, result, .. } => {
                let Some(known) = context.shared.pulls.remove(&pull) else {
                    return;
                };
                for uid in known.pods {
                    self.with(&uid, |worker| worker.pull_finished(pull, &result, context));
                }
            }
            RuntimeEvent::SandboxCreated { pod, result } => {
                self.with(&pod, |worker| worker.sandbox_created(result, context));
            }
            RuntimeEvent::SandboxRemoved { pod } => {
                self.with(&pod, |worker| worker.sandbox_removed(context));
                if !self.workers.contains_key(&pod) {
                    self.leftovers.remove(&pod);
                }
            }
            RuntimeEvent::KeyValueFailed { pod, message } => {
                self.with(&pod, |worker| worker.key_value_failed(message, context));
            }
            RuntimeEvent::VolumeWritten {
                pod,
                volume,
                result,
            } => {
                self.with(&pod, |worker| {
                    worker.volume_written(&volume, result, context);
                });
            }
            RuntimeEvent::Compiling { id, message } => {
                self.with(&id.pod, |worker| worker.compiling(&id, message, context));
            }
            RuntimeEvent::MissingImports { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::MISSING_IMPORTS, message, context);
                });
            }
            RuntimeEvent::SettingIgnored { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::SETTING_IGNORED, message, context);
                });
            }
            RuntimeEvent::PortsUnreachable { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, coracle_runtime::PORTS_UNREACHABLE, message, context);
                });
            }
            RuntimeEvent::OutOfMemory { id } => {
                let message = format!(
                    "The kernel killed a process of container {} for lack of memory; raise \
                     resources.limits.memory, or make the program use less",
                    id.container
                );
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::OOM_KILLING, message, context);
                });
            }
            RuntimeEvent::ProgramReplaced { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.inform(&id, reasons::PROGRAM_REPLACED, message, context);
                });
            }
            RuntimeEvent::HandlerFailed { id, message, .. } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::HANDLER_FAILED, message, context);
                });
            }
            RuntimeEvent::ServerErrors { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::SERVER_ERRORS, message, context);
                });
            }
            RuntimeEvent::StoreRefused { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::STORE_REFUSED, message, context);
                });
            }
            RuntimeEvent::WorkInterrupted { id, message } => {
                self.with(&id.pod, |worker| {
                    worker.warn(&id, reasons::WORK_INTERRUPTED, message, context);
                });
            }
            RuntimeEvent::ContainerCreated { id, result } => {
                self.with(&id.pod, |worker| worker.created(&id, result, context));
            }
            RuntimeEvent::ContainerStarted { id, result } => {
                self.with(&id.pod, |worker| worker.started(&id, result, context));
            }
            RuntimeEvent::ContainerResized { id, result } => {
                self.with(&id.pod, |worker| worker.resized(&id, result, context));
            }
            RuntimeEvent::ContainerExited { id, exit } => {
                // A worker that adopts the container later must see that it has exited.
                let found = self
                    .existing
                    .as_mut()
                    .and_then(|existing| existing.get_mut(&id));
                if let Some(found) = found.filter(|_| !self.workers.contains_key(&id.pod)) {
                    found.exit = Some(exit.clone());
                }
                self.with(&id.pod, |worker| worker.exited(&id, exit, context));
            }
            RuntimeEvent::Listening { id } => self.with(&id.pod, |worker| worker.is_listening(&id)),
            RuntimeEvent::LoopbackPorts { id, ports } => {
                self.with(&id.pod, |worker| worker.loopback_reported(&id, ports));
            }
            RuntimeEvent::ReadinessReported { id, ready } => {
                self.with(&id.pod, |worker| worker.readiness_reported(&id, ready));
            }
            RuntimeEvent::LoadReported { id, overload } => {
                self.with(&id.pod, |worker| worker.load_reported(&id, overload));
            }
            RuntimeEvent::StateReported { id, is_stateless } => {
                self.with(&id.pod, |worker| worker.state_reported(&id, is_stateless));
            }
            RuntimeEvent::Probed { id, result } => {
                if let Some(uid) = context.shared.probes.remove(&id) {
                    self.with(&uid, |worker| worker.probed(id, &result, context));
                }
            }
            RuntimeEvent::StorageMeasured { pod, used } => {
                self.with(&pod, |worker| worker.storage_measured(&used, context));
            }
            RuntimeEvent::ClaimsMeasured { pod, used } => {
                self.with(&pod, |worker| {
                    worker.note_measurement(used.error.as_deref(), context);
                });
            }
            RuntimeEvent::ContainerRemoved { .. }
            | RuntimeEvent::Stats(_)
            | RuntimeEvent::Images { .. }
            | RuntimeEvent::ContainerImages { .. }
            | RuntimeEvent::ImageRemoved { .. }
            | RuntimeEvent::ImageImports(_)
            | RuntimeEvent::Fuse(_)
            | RuntimeEvent::MemoryLimits { .. }
            | RuntimeEvent::Health { .. } => {}
        }
    }

    /// Passes the result of a checkpoint write to the instance that was waiting for it.
    pub(super) fn checkpoint_saved(
        &mut self,
        id: &ContainerId,
        result: &Result<(), CheckpointError>,
        context: &mut Context<'_>,
    ) {
        self.with(&id.pod, |worker| {
            worker.checkpoint_saved(id, result, context);
        });
    }

    /// Runs `notify` on a pod's worker, if there is one, and marks the pod to be advanced.
    pub(super) fn with(&mut self, uid: &Uid, notify: impl FnOnce(&mut PodWorker)) {
        if let Some(worker) = self.workers.get_mut(uid) {
            notify(worker);
            self.touched.insert(uid.clone());
        }
    }

    /// Handles the API server's response to a pod's request.
    pub(super) fn handle_response(
        &mut self,
        uid: &Uid,
        id: RequestId,
        response: &Response,
        context: &Context<'_>,
    ) {
        let Some(worker) = self.workers.get_mut(uid) else {
            return;
        };
        worker.handle_response(id, response, context);
        if worker.is_steady() {
            worker.rest();
        } else {
            self.touched.insert(uid.clone());
        }
    }

    /// Advances the workers that have received an input or whose timer has fired.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        self.now = context.now.mono;
        self.retry_resizes(context);
        self.admit(context);
        if self.adoption_deadline().is_none() {
            self.shutdown.begin_requested(&self.workers, context);
        }
        for uid in self.shutdown.advance(&mut self.workers, context) {
            self.touched.insert(uid);
        }
        self.release_successors();
        while let Some(uid) = self.timers.pop(context.now.mono) {
            self.touched.insert(uid);
        }
        for _ in 0..ADVANCED_MAX {
            let Some(uid) = self.next_to_advance() else {
                return;
            };
            if self
                .workers
                .get(&uid)
                .is_some_and(|worker| worker.has_new_resize())
            {
                self.deferred.retain(|other| *other != uid);
                self.try_resize(uid.clone(), context);
            }
            self.touched.to_recount.insert(uid.clone());
            self.hold_for_predecessor(&uid, context);
            let Some(worker) = self.workers.get_mut(&uid) else {
                continue;
            };
            worker.advance(context);
            if !worker.is_restarting() {
                self.restarts.remove(&uid);
            }
            context.leave_pulls(&uid, |pull| worker.awaits_image(pull));
            if worker.is_over() {
                self.readers.remove(worker);
                self.workers.remove(&uid);
                self.leftovers.remove(&uid);
                self.timers.remove(&uid);
                // Otherwise the ledger would keep the pod until the next one is admitted.
                self.ledger.remove(&uid);
                self.touched.to_recount.remove(&uid);
                continue;
            }
            match worker.next_wakeup(context.now) {
                Some(instant) => self.timers.set(uid, instant),
                None => self.timers.remove(&uid),
            }
            rest(worker, &mut self.ledger);
        }
    }

    /// Decides whether a pod must wait for another one that is exiting on the same files.
    fn hold_for_predecessor(&mut self, uid: &Uid, context: &mut Context<'_>) {
        let others = self.workers.values().map(Box::as_ref);
        let worker = self.workers.get(uid);
        let predecessor = worker.and_then(|worker| worker.find_predecessor(others));
        if let Some(worker) = self.workers.get_mut(uid) {
            worker.wait_for(predecessor.as_ref(), context);
        }
        match predecessor {
            Some(predecessor) => self.predecessors.insert(uid.clone(), predecessor.uid),
            None => self.predecessors.remove(uid),
        };
    }

    /// Marks the pods whose predecessors have exited to be advanced.
    fn release_successors(&mut self) {
        self.predecessors.retain(|successor, predecessor| {
            let worker = self.workers.get(predecessor);
            let is_exiting = worker.is_some_and(|worker| worker.is_exiting());
            if !is_exiting {
                self.touched.insert(successor.clone());
            }
            is_exiting
        });
    }

    /// Returns the next pod to advance. It skips the pods that are paused or queued for a restart,
    /// which are marked again when they resume or their turn comes.
    fn next_to_advance(&mut self) -> Option<Uid> {
        if let Some(uid) = self.restarts.due() {
            self.begin_restart(&uid, self.now);
        }
        let is_held = |uid: &Uid| {
            self.workers.get(uid).is_some_and(|worker| {
                // A pod that has to stop does not wait for its turn.
                let awaits_turn = self.restarts.is_queued(uid) && worker.is_preparing();
                awaits_turn || worker.is_paused()
            })
        };
        std::iter::from_fn(|| self.touched.waiting.pop_first()).find(|uid| !is_held(uid))
    }

    /// Restarts a pod now, if it is waiting for its turn.
    pub(super) fn begin_restart(&mut self, uid: &Uid, now: Instant) {
        if self.restarts.begin(uid) {
            self.with(uid, |worker| worker.begin_restart(now));
        }
    }

    /// Retries the deferred resizes after a pod has released resources. They take precedence over
    /// new pods.
    fn retry_resizes(&mut self, context: &mut Context<'_>) {
        if self.deferred.is_empty() {
            return;
        }
        self.touched.update_ledger(&self.workers, &mut self.ledger);
        if std::mem::take(&mut self.ledger.has_freed) {
            for uid in std::mem::take(&mut self.deferred) {
                self.touched.insert(uid.clone());
                self.try_resize(uid, context);
            }
        }
    }

    fn try_resize(&mut self, uid: Uid, context: &mut Context<'_>) {
        self.touched.update_ledger(&self.workers, &mut self.ledger);
        if self
            .workers
            .get_mut(&uid)
            .is_some_and(|worker| !worker.allocate(&mut self.ledger, context))
        {
            let priority = |uid: &Uid| {
                self.workers
                    .get(uid)
                    .and_then(|worker| worker.pod().spec().priority())
            };
            let place = self
                .deferred
                .partition_point(|other| priority(other) >= priority(&uid));
            self.deferred.insert(place, uid);
        }
    }

    /// Builds a checkpoint of the pods and the objects that they need.
    pub(super) fn checkpoint(&self, now: Now, shared: &Shared) -> Checkpoint {
        let is_needed = |key: &ObjectKey| {
            [PERSISTENT_VOLUMES, RUNTIME_CLASSES, SERVICES].contains(&key.resource)
                || self.readers.of(key).next().is_some()
        };
        Checkpoint {
            pods: self
                .workers
                .values()
                .filter_map(|worker| worker.checkpoint(now))
                .collect(),
            objects: shared.objects.checkpoint(is_needed),
            incarnation: shared.incarnation.clone(),
        }
    }
}

/// Drops a pod's decoded forms. The ledger is updated first, or it would decode the pod again.
fn rest(worker: &mut PodWorker, ledger: &mut admission::Ledger) {
    if worker.counts() {
        ledger.add(worker.pod());
    }
    worker.rest();
}
