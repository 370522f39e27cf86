//! Follows what the pods do during a run. It fires triggers, counts what the faults have caused,
//! and keeps the messages and calls for the timeline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_member::member_set::MemberSet;
use coracle_runtime::activity::{
    Activity, DiskCall, DiskOperation, Message, StoreCall, StoreOutcome, Traced,
};
use coracle_runtime::{Exit, FaultTarget, StoreMishap, WorkloadFault};
use parking_lot::Mutex;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::application::PlacedPod;
use crate::disruption::Disruption;
use crate::exercise::Exercise;
use crate::profile::Profile;
use crate::roster::{Roster, Start};
use crate::scenario::Scenario;
use crate::timeline::{ExitCauses, Moment, Observation, Observed};
use crate::trigger::{Call, Trigger};

/// The maximum number of messages and calls that a run keeps. They take about 30 MiB.
const OBSERVATIONS_MAX: usize = 100_000;
/// The maximum size of those messages' contents, which comes on top.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The number of messages that decide which pod is busiest: a few rounds of heartbeats.
const RECENT_MESSAGES: usize = 16;

#[derive(Default)]
pub(crate) struct Recording {
    pub(crate) observations: VecDeque<Observation>,
    /// The number of earlier observations that were dropped at the limit.
    pub(crate) dropped: u64,
    /// The size of the messages' contents among the observations.
    message_bytes: usize,
    /// The latest node of each pod.
    pub(crate) nodes: BTreeMap<FaultTarget, String>,
    /// The pods with the same scope share their databases and buckets.
    pub(crate) store_scopes: BTreeMap<FaultTarget, String>,
    pub(crate) exercised: BTreeMap<Exercise, u64>,
    pub(crate) profile: Profile,
    pub(crate) exits: ExitCauses,
    /// The groups that a fault has applied to.
    pub(crate) hit: BTreeSet<FaultTarget>,
    /// The images that the pods of each group have started.
    pub(crate) images: BTreeMap<FaultTarget, BTreeSet<String>>,
}

pub(crate) struct Watcher {
    began: Instant,
    state: Mutex<State>,
    failures: Notify,
    starts_and_exits: Notify,
    /// The canonical image names of the host's functions.
    functions: Vec<String>,
}

#[derive(Default)]
struct State {
    recording: Recording,
    latest: Moment,
    armed: Vec<Armed>,
    roster: Roster,
    /// The images of each pod's main containers, until it starts.
    placed_images: BTreeMap<FaultTarget, Vec<String>>,
    /// The Jobs that are checks.
    checks: Vec<FaultTarget>,
    is_past_time_zero: bool,
    has_had_fault: bool,
    /// The number of SQL and key-value calls that each pod waits for.
    store_calls: BTreeMap<FaultTarget, usize>,
    /// When a disk or a store has last failed each pod, since its latest start.
    failed_calls: BTreeMap<FaultTarget, Duration>,
    syncing: BTreeSet<FaultTarget>,
    /// The pods that have not started since an injected crash.
    crashed: BTreeSet<FaultTarget>,
}

struct Armed {
    trigger: Trigger,
    /// The calls that are left for each pod.
    progress: BTreeMap<FaultTarget, Trigger>,
    fire: oneshot::Sender<FaultTarget>,
}

impl Watcher {
    /// Watches a cluster whose trace counts its times from `began`.
    pub(crate) fn start(cluster: &MemberSet, scenario: &Scenario, began: Instant) -> Arc<Self> {
        let trace = cluster.process.logs.trace();
        let mut state = State {
            checks: scenario.checks(),
            ..State::default()
        };
        state.latest.entries_before = trace.dropped + trace.entries.len() as u64;
        let watcher = Arc::new(Self {
            began,
            state: Mutex::new(state),
            failures: Notify::new(),
            starts_and_exits: Notify::new(),
            functions: scenario.functions(),
        });
        let observer = Arc::clone(&watcher);
        let feed = &cluster.process.activity;
        feed.observe(Box::new(move |activity| observer.observe(activity)));
        watcher
    }

    /// Marks time zero.
    pub(crate) fn begin_profile(&self) {
        let mut state = self.state.lock();
        state.is_past_time_zero = true;
        state.recording.profile.first_starts = state.take_starts();
    }

    /// Waits for a trigger, and returns the pod that has fired it. No virtual time passes between
    /// its last call and the return.
    pub(crate) async fn wait_for(&self, trigger: Trigger) -> Option<FaultTarget> {
        let (fire, fired) = oneshot::channel();
        self.state.lock().armed.push(Armed {
            trigger,
            progress: BTreeMap::new(),
            fire,
        });
        fired.await.ok()
    }

    /// Makes the faults that wait for a trigger give up.
    pub(crate) fn disarm(&self) {
        self.state.lock().armed.clear();
    }

    /// Completes when a container has started or exited since this call.
    pub(crate) fn next_start_or_exit(&self) -> Notified<'_> {
        self.starts_and_exits.notified()
    }

    pub(crate) fn with_roster<T>(&self, look: impl FnOnce(&Roster) -> T) -> T {
        look(&self.state.lock().roster)
    }

    pub(crate) fn exits(&self) -> ExitCauses {
        self.state.lock().recording.exits.clone()
    }

    /// Waits until a container may have failed by itself since the previous wait.
    pub(crate) async fn next_failure(&self) {
        self.failures.notified().await;
    }

    /// Returns the pod that has sent the most of the latest messages within the application.
    pub(crate) fn busiest(&self) -> Option<FaultTarget> {
        let state = self.state.lock();
        let newest_first = state.recording.observations.iter().rev();
        let messages = newest_first.filter_map(|seen| match &seen.what {
            Observed::Message(message) => Some(message),
            _ => None,
        });
        let inside = messages.filter(|message| state.is_internal(message));
        let mut scores: BTreeMap<&FaultTarget, u64> = BTreeMap::new();
        for message in inside.take(RECENT_MESSAGES) {
            // A leader that is cut off sends as much as its successor, but nothing arrives.
            *scores.entry(message.from.as_ref()?).or_default() +=
                if message.is_lost { 1 } else { 2 };
        }
        let (pod, _) = scores.into_iter().max_by_key(|(_, score)| *score)?;
        Some(pod.clone())
    }

    pub(crate) fn now(&self) -> Moment {
        let latest = &mut self.state.lock().latest;
        latest.time = self.began.elapsed();
        latest.number += 1;
        *latest
    }

    /// Takes note of a fault that is about to be injected, and of the workloads that it changes.
    pub(crate) fn note(&self, fault: &Disruption, changed: Vec<FaultTarget>) {
        let mut state = self.state.lock();
        state.has_had_fault = true;
        let groups = state.roster.groups_under(fault);
        state
            .recording
            .hit
            .extend(groups.into_iter().chain(changed));
        let Disruption::Fault(WorkloadFault::Crash(target)) = fault else {
            return;
        };
        if matches!(target, FaultTarget::Node(_)) {
            state.roster.lose_node(target);
        }
        let placed = state.recording.nodes.iter();
        let hit =
            placed.filter(|(pod, node)| *pod == target || FaultTarget::node(*node) == *target);
        let hit: Vec<FaultTarget> = hit.map(|(pod, _)| pod.clone()).collect();
        for pod in hit {
            if state.syncing.remove(&pod) {
                state.count(Exercise::CrashDuringSync);
            }
            if state
                .store_calls
                .remove(&pod)
                .is_some_and(|calls| calls > 0)
            {
                state.count(Exercise::CrashDuringStoreCall);
            }
            state.crashed.insert(pod);
        }
    }

    pub(crate) fn take(&self) -> Recording {
        let mut state = self.state.lock();
        let mut later = state.take_starts();
        // A pod without a workload may have another name under each seed.
        later.retain(|start| start.pod.group.workload_name().is_some());
        state.recording.profile.later_starts = later;
        std::mem::take(&mut state.recording)
    }

    fn observe(&self, activity: Activity) {
        let moment = self.now();
        let mut state = self.state.lock();
        match activity {
            Activity::Placed {
                pod,
                node,
                lineage,
                store_scope,
            } => {
                state
                    .recording
                    .store_scopes
                    .insert(pod.clone(), store_scope);
                if let Some(placed) = PlacedPod::of(&lineage, &self.functions) {
                    state.roster.add(placed);
                }
                if let Some(object) = lineage.first() {
                    let value = object.value(None);
                    let containers = Pod(&value).spec().containers();
                    let images = containers.map(|container| container.image().to_owned());
                    state.placed_images.insert(pod.clone(), images.collect());
                }
                state.recording.nodes.insert(pod.clone(), node.clone());
                state.keep(moment, Observed::Placed { pod, node });
            }
            Activity::Traced { pod, entry } => {
                state.add_entry(&pod, entry);
                if matches!(entry, Traced::Start | Traced::Exit { .. }) {
                    self.starts_and_exits.notify_waiters();
                }
                if is_failure(entry) {
                    self.failures.notify_one();
                }
            }
            Activity::Quit { entry } => {
                state.recording.exits.quits.insert(entry);
                self.failures.notify_one();
            }
            Activity::StoreCalled { pod, is_commit } => {
                let group = state.group_of(&pod).cloned();
                state.recording.profile.store_users.extend(group);
                state.add_call(&pod, Call::StoreStart);
                if is_commit {
                    state.add_call(&pod, Call::CommitStart);
                }
                *state.store_calls.entry(pod).or_default() += 1;
            }
            Activity::Store(call) => {
                state.add_store_call(&call);
                state.keep(moment, Observed::Store(call));
            }
            Activity::StoreReturned { pod } => {
                let calls = state.store_calls.entry(pod).or_default();
                *calls = calls.saturating_sub(1);
            }
            Activity::Syncing { pod, is_replicated } => {
                let group = state.group_of(&pod).filter(|_| is_replicated).cloned();
                state.recording.profile.replicating.extend(group);
                state.add_call(&pod, Call::SyncStart);
                state.syncing.insert(pod);
            }
            Activity::Disk(call) => {
                state.add_disk_call(&call);
                state.keep(moment, Observed::Disk(call));
            }
            Activity::Loss { target, loss } => {
                state.count(Exercise::LostChange);
                state.keep(moment, Observed::Loss { target, loss });
            }
            Activity::Sent { from: Some(pod) } => state.add_call(&pod, Call::Send),
            Activity::Timer(length) => state.recording.profile.add_timer(length),
            Activity::Sent { from: None } => {}
            Activity::AttemptFailed { text } => {
                state.keep(moment, Observed::AttemptFailed { text });
            }
            Activity::Message(message) => {
                state.add_message(&message);
                state.keep(moment, Observed::Message(message));
            }
        }
    }
}

fn is_failure(entry: Traced) -> bool {
    match entry {
        Traced::Trap => true,
        Traced::Exit { code } => ![0, Exit::KILLED, Exit::TERMINATED].contains(&code),
        Traced::Start | Traced::Line => false,
    }
}

impl State {
    /// Returns `false` for a check, and for all pods before time zero.
    fn is_application(&self, pod: &FaultTarget) -> bool {
        self.is_past_time_zero && self.group_of(pod).is_some()
    }

    /// Returns `None` for a check.
    fn group_of(&self, pod: &FaultTarget) -> Option<&FaultTarget> {
        let group = &self.roster.pod(pod)?.group;
        (!self.checks.contains(group)).then_some(group)
    }

    /// Returns the group for which a pod's calls count in the profile. Only the profile of a run
    /// without faults is used.
    fn profiled_group(&self, pod: Option<&FaultTarget>) -> Option<FaultTarget> {
        let counts = self.is_past_time_zero && !self.has_had_fault;
        self.group_of(pod.filter(|_| counts)?).cloned()
    }

    fn take_starts(&mut self) -> Vec<Start> {
        let mut starts = self.roster.take_starts();
        starts.retain(|start| !self.checks.contains(&start.pod.group));
        starts
    }

    fn is_internal(&self, message: &Message) -> bool {
        let parties = [message.from.as_ref(), message.to.as_ref()];
        parties
            .iter()
            .all(|party| party.is_some_and(|pod| self.is_application(pod)))
    }

    fn count(&mut self, exercise: Exercise) {
        *self.recording.exercised.entry(exercise).or_default() += 1;
    }

    fn keep(&mut self, moment: Moment, what: Observed) {
        let recording = &mut self.recording;
        recording.message_bytes += what.message_bytes();
        recording
            .observations
            .push_back(Observation { moment, what });
        while (recording.observations.len() > OBSERVATIONS_MAX
            || recording.message_bytes > MESSAGE_BYTES_MAX)
            && let Some(oldest) = recording.observations.pop_front()
        {
            recording.message_bytes -= oldest.what.message_bytes();
            recording.dropped += 1;
        }
    }

    fn add_call(&mut self, pod: &FaultTarget, call: Call) {
        if let Some(group) = self.profiled_group(Some(pod)) {
            let calls = self.recording.profile.calls.entry(group).or_default();
            calls.insert(call);
        }
        self.roster.add_call(pod, call);
        // Without faults, such an error is the program's own, such as an exceeded quota.
        if self.has_had_fault && matches!(call, Call::DiskError | Call::StoreError) {
            self.failed_calls.insert(pod.clone(), self.latest.time);
        }
        self.armed.retain(|armed| !armed.fire.is_closed());
        let is_due = |armed: &mut Armed| {
            if !self.roster.covers(&armed.trigger.pod, pod) {
                return false;
            }
            let left = armed.progress.entry(pod.clone());
            left.or_insert_with(|| armed.trigger.of_pod(pod))
                .advance(call)
        };
        for armed in self.armed.extract_if(.., is_due) {
            let _ = armed.fire.send(pod.clone());
        }
    }

    fn add_entry(&mut self, pod: &FaultTarget, entry: Traced) {
        let number = self.latest.entries_before;
        self.latest.entries_before += 1;
        match entry {
            Traced::Start => {
                if self.crashed.remove(pod) {
                    self.count(Exercise::Recovery);
                }
                if let Some(images) = self.placed_images.remove(pod)
                    && let Some(group) = self.group_of(pod).cloned()
                {
                    self.recording
                        .images
                        .entry(group)
                        .or_default()
                        .extend(images);
                }
                self.failed_calls.remove(pod);
                self.add_call(pod, Call::Start);
            }
            Traced::Line => self.add_call(pod, Call::Line),
            Traced::Exit { code } => {
                self.roster.add_exit(pod, code);
                if let Some(failed) = self.failed_calls.get(pod) {
                    // A batch may do the rest of its work before it asks for a retry.
                    let is_batch = self
                        .roster
                        .pod(pod)
                        .is_some_and(|pod| pod.retries.is_some());
                    let time = if is_batch { self.latest.time } else { *failed };
                    self.recording.exits.failed_calls.insert(number, time);
                }
                self.syncing.remove(pod);
            }
            Traced::Trap => {}
        }
    }

    fn add_disk_call(&mut self, disk: &DiskCall) {
        if disk.operation == DiskOperation::Sync {
            self.syncing.remove(&disk.pod);
        }
        let call = match disk.operation {
            _ if disk.has_failed => {
                self.count(Exercise::DiskError);
                Call::DiskError
            }
            DiskOperation::Create => Call::Create,
            DiskOperation::Write { .. } => Call::Write,
            DiskOperation::Truncate { .. } => Call::Truncate,
            DiskOperation::Rename { .. } => Call::Rename,
            DiskOperation::Remove => Call::Remove,
            DiskOperation::Sync => Call::SyncEnd,
            DiskOperation::Access => return,
        };
        self.add_call(&disk.pod, call);
    }

    fn add_store_call(&mut self, call: &StoreCall) {
        let pod = &call.pod;
        match call.outcome {
            StoreOutcome::Succeeded(_) | StoreOutcome::Rejected(_) => {
                self.add_call(pod, Call::StoreEnd);
                if call.is_commit {
                    self.add_call(pod, Call::CommitEnd);
                }
            }
            StoreOutcome::Failed(_) => {
                self.count(Exercise::StoreError);
                if call.is_commit && call.mishap == Some(StoreMishap::LostReply) {
                    self.count(Exercise::LostCommitReply);
                }
                self.add_call(pod, Call::StoreError);
            }
            StoreOutcome::Canceled => {}
        }
        if !call.delay.is_zero() {
            self.count(Exercise::SlowStoreCall);
            // The program cannot respond to an error while a slow call holds it up.
            if let Some(failed) = self.failed_calls.get_mut(pod) {
                *failed += call.delay;
            }
        }
    }

    fn add_message(&mut self, message: &Message) {
        self.recording.profile.transports.insert(message.transport);
        if let Some(sender) = self.profiled_group(message.from.as_ref())
            && let Some(receiver) = self.profiled_group(message.to.as_ref())
        {
            let peers = self.recording.profile.peers.entry(sender).or_default();
            peers.insert(receiver);
        }
        if message.is_lost {
            return self.count(Exercise::LostMessage);
        }
        if let Some(sender) = &message.from {
            self.add_call(sender, Call::Delivery);
        }
        if let Some(receiver) = &message.to {
            self.add_call(receiver, Call::Receipt);
        }
    }
}
