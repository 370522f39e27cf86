//! Follows what the pods do during a run. It fires triggers, counts what the faults have caused,
//! and keeps the messages and disk calls for the timeline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coracle_member::member_set::MemberSet;
use coracle_runtime::activity::{Activity, DiskCall, DiskOperation, Message, Traced, Transport};
use coracle_runtime::{Exit, FaultTarget, WorkloadFault};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use crate::disruption::Disruption;
use crate::exercise::Exercise;
use crate::timeline::{Moment, Observation, Observed};
use crate::trigger::{Call, TRIGGER_WAIT, Trigger};

/// The maximum number of messages and disk calls that a run keeps. They take about 30 MiB.
const OBSERVATIONS_MAX: usize = 100_000;
/// The number of messages that decide which pod is busiest: a few rounds of heartbeats.
const RECENT_MESSAGES: usize = 16;

/// What the application does. The planner spends few faults on anything else.
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    pub(crate) calls: BTreeSet<Call>,
    pub(crate) transports: BTreeSet<Transport>,
    /// Whether its pods send each other messages.
    pub(crate) has_peers: bool,
}

#[derive(Default)]
pub(crate) struct Recording {
    pub(crate) observations: VecDeque<Observation>,
    /// The number of earlier observations that were dropped at the limit.
    pub(crate) dropped: u64,
    /// The latest node of each pod.
    pub(crate) nodes: BTreeMap<FaultTarget, String>,
    pub(crate) exercised: BTreeMap<Exercise, u64>,
    pub(crate) profile: Profile,
}

pub(crate) struct Watcher {
    began: Instant,
    state: Mutex<State>,
    failures: Notify,
}

#[derive(Default)]
struct State {
    recording: Recording,
    latest: Moment,
    armed: Vec<Armed>,
    /// The pods of the checks, or `None` before time zero.
    checks: Option<Vec<FaultTarget>>,
    syncing: BTreeSet<FaultTarget>,
    /// The pods that have not started since an injected crash.
    crashed: BTreeSet<FaultTarget>,
}

struct Armed {
    trigger: Trigger,
    fire: oneshot::Sender<()>,
}

impl Watcher {
    /// Watches a cluster whose trace counts its times from `began`.
    pub(crate) fn start(cluster: &MemberSet, began: Instant) -> Arc<Self> {
        let trace = cluster.process.logs.trace();
        let mut state = State::default();
        state.latest.entries_before = trace.dropped + trace.entries.len() as u64;
        let watcher = Arc::new(Self {
            began,
            state: Mutex::new(state),
            failures: Notify::new(),
        });
        let observer = Arc::clone(&watcher);
        let feed = &cluster.process.activity;
        feed.observe(Box::new(move |activity| observer.observe(activity)));
        watcher
    }

    /// Adds the calls of all pods but these to the profile from now on.
    pub(crate) fn begin_profile(&self, checks: Vec<FaultTarget>) {
        self.state.lock().checks = Some(checks);
    }

    /// Waits for a trigger, and returns whether it has fired in time. No virtual time passes
    /// between its last call and the return.
    pub(crate) async fn wait_for(&self, trigger: Trigger) -> bool {
        let (fire, fired) = oneshot::channel();
        self.state.lock().armed.push(Armed { trigger, fire });
        timeout(TRIGGER_WAIT, fired).await.is_ok()
    }

    /// Waits until a container has trapped or exited with an error since the previous wait.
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

    /// Takes note of a fault that is about to be injected.
    pub(crate) fn note(&self, fault: &Disruption) {
        let Disruption::Fault(WorkloadFault::Crash(target)) = fault else {
            return;
        };
        let mut state = self.state.lock();
        let placed = state.recording.nodes.iter();
        let hit =
            placed.filter(|(pod, node)| *pod == target || FaultTarget::node(*node) == *target);
        let hit: Vec<FaultTarget> = hit.map(|(pod, _)| pod.clone()).collect();
        for pod in hit {
            if state.syncing.remove(&pod) {
                state.count(Exercise::CrashDuringSync);
            }
            state.crashed.insert(pod);
        }
    }

    pub(crate) fn take(&self) -> Recording {
        std::mem::take(&mut self.state.lock().recording)
    }

    fn observe(&self, activity: Activity) {
        let moment = self.now();
        let mut state = self.state.lock();
        match activity {
            Activity::Placed { pod, node } => {
                state.recording.nodes.insert(pod.clone(), node.clone());
                state.keep(moment, Observed::Placed { pod, node });
            }
            Activity::Traced { pod, entry } => {
                state.add_entry(&pod, entry);
                if is_failure(entry) {
                    self.failures.notify_one();
                }
            }
            Activity::Syncing { pod } => {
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
            Activity::Sent { from: None } => {}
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
        self.checks
            .as_ref()
            .is_some_and(|checks| !checks.contains(pod))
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
        let observations = &mut self.recording.observations;
        if observations.len() == OBSERVATIONS_MAX {
            observations.pop_front();
            self.recording.dropped += 1;
        }
        observations.push_back(Observation { moment, what });
    }

    fn add_call(&mut self, pod: &FaultTarget, call: Call) {
        if self.is_application(pod) {
            self.recording.profile.calls.insert(call);
        }
        let is_due = |armed: &mut Armed| armed.trigger.advance(pod, call);
        for armed in self.armed.extract_if(.., is_due) {
            // The fault may have given up waiting.
            let _ = armed.fire.send(());
        }
    }

    fn add_entry(&mut self, pod: &FaultTarget, entry: Traced) {
        self.latest.entries_before += 1;
        match entry {
            Traced::Start => {
                if self.crashed.remove(pod) {
                    self.count(Exercise::Recovery);
                }
                self.add_call(pod, Call::Start);
            }
            Traced::Line => self.add_call(pod, Call::Line),
            Traced::Exit { .. } => {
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
        };
        self.add_call(&disk.pod, call);
    }

    fn add_message(&mut self, message: &Message) {
        self.recording.profile.transports.insert(message.transport);
        self.recording.profile.has_peers |= self.is_internal(message);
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
