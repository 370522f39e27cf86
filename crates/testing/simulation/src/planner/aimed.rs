//! Draws faults that hit a single call. A series would miss a pod that lives for a few
//! milliseconds, and what a program does only at its first start.

use std::time::Duration;

use coracle_runtime::{Link, WorkloadFault};

use super::series::INCIDENTS_MAX;
use super::{Choices, Planner, REPLICAS_MAX, Severity, Timing, rounded};
use crate::application::{PlacedPod, workload};
use crate::disruption::Disruption;
use crate::kind::FaultKind;
use crate::plan::Plan;
use crate::roster::Start;
use crate::trigger::{Call, Step, Trigger};

/// A fault of a store with this duration hits the call that triggers it, and not the next one.
const ONE_CALL: Duration = Duration::from_millis(2);
/// A fault of the network with this duration hits the messages that follow a call.
const NEXT_MESSAGES: Duration = Duration::from_millis(20);
/// The kinds of faults. Crashes are there twice, because they reveal the most.
const KINDS: [FaultKind; 6] = [
    FaultKind::Crash,
    FaultKind::Crash,
    FaultKind::Pause,
    FaultKind::StoreErrors,
    FaultKind::LostReplies,
    FaultKind::StoreLatency,
];
/// The faults that are repeated at store calls. An application with a store keeps its state there,
/// so its bugs lie between two such calls, or between one of them and a message.
const AT_STORES: [Hit; 12] = [
    // Only a part of a request's work is done.
    Hit::new(FaultKind::Crash, Call::CommitStart),
    Hit::new(FaultKind::Crash, Call::CommitEnd),
    Hit::new(FaultKind::StoreErrors, Call::StoreStart),
    Hit::new(FaultKind::StoreErrors, Call::CommitStart),
    // The work is done, but the handler or its client does not learn that.
    Hit::new(FaultKind::LostReplies, Call::CommitStart),
    Hit::new(FaultKind::Reset, Call::CommitEnd),
    Hit::new(FaultKind::Latency, Call::CommitEnd),
    // Other requests, or a retry of the same one, overtake a handler that has read something.
    Hit::new(FaultKind::StoreLatency, Call::StoreStart),
    Hit::new(FaultKind::StoreLatency, Call::CommitStart),
    Hit::new(FaultKind::Latency, Call::StoreEnd),
    Hit::new(FaultKind::Pause, Call::StoreEnd),
    Hit::new(FaultKind::Pause, Call::CommitEnd),
];
/// The bounds in milliseconds of the mean time between the repetitions of a fault.
const INTERVALS: &[u64] = &[100, 300, 700, 1_500, 4_000];
/// About as many calls and commits as a large request makes.
const CALLS_PER_REQUEST: u64 = 16;
const COMMITS_PER_REQUEST: u64 = 6;
/// The highest count of calls in a trigger for a new version, of which nothing is known.
const UNKNOWN_COUNT: u64 = 6;

/// A kind of fault at a kind of call.
#[derive(Clone, Copy)]
struct Hit {
    kind: FaultKind,
    call: Call,
}

impl Hit {
    const fn new(kind: FaultKind, call: Call) -> Self {
        Self { kind, call }
    }
}

/// A kind of fault, and the calls at which it may hit.
#[derive(Clone, Copy)]
struct Aim<'p> {
    pod: &'p PlacedPod,
    kind: FaultKind,
    call: Call,
    count_max: u64,
}

/// Returns the faults of a seed that come before time zero. They don't depend on the topology.
pub(crate) fn draw_startup(seed: u64, choices: Choices<'_>) -> Plan {
    let mut planner = Planner::new(!seed, choices);
    let aims = choices.startup_aims();
    if !aims.is_empty() && planner.one_in(3) {
        let aim = *planner.pick(&aims);
        planner.add_aimed(aim, Duration::ZERO, None);
    }
    for planned in &mut planner.faults {
        planned.is_at_startup = true;
    }
    Plan::of_valid(planner.faults)
}

pub(crate) fn can_aim_at_startup(choices: Choices<'_>) -> bool {
    !choices.startup_aims().is_empty()
}

impl<'a> Choices<'a> {
    fn aims(self, pod: &PlacedPod, call: Call, count_max: u64) -> Vec<Aim<'_>> {
        let is_made = match call {
            Call::Start | Call::Line => false,
            _ if call.is_on_disk() => self.fits(FaultKind::DiskErrors, pod),
            _ if call.is_on_store() => self.fits(FaultKind::StoreErrors, pod),
            _ => true,
        };
        let can_hit = |kind: &FaultKind| {
            let is_in_time =
                !kind.is_on_store() || matches!(call, Call::StoreStart | Call::CommitStart);
            is_made && is_in_time && self.options.kinds.contains(kind) && self.fits(*kind, pod)
        };
        KINDS
            .into_iter()
            .filter(can_hit)
            .map(|kind| Aim {
                pod,
                kind,
                call,
                count_max,
            })
            .collect()
    }

    fn aims_at_start(self, start: &Start) -> Vec<Aim<'_>> {
        let calls = start.calls.iter();
        calls
            .flat_map(|(call, count)| self.aims(&start.pod, *call, *count))
            .collect()
    }

    fn aims_at_store(self, pod: &PlacedPod) -> Vec<Aim<'_>> {
        let can_hit = |hit: &Hit| {
            let mut calls = self.profile.calls_of(&pod.group);
            self.options.kinds.contains(&hit.kind)
                && self.is_promising(hit.kind)
                && calls.any(|call| call == hit.call)
        };
        let aim = |Hit { kind, call }| Aim {
            pod,
            kind,
            call,
            count_max: match call {
                Call::CommitStart | Call::CommitEnd => COMMITS_PER_REQUEST,
                _ => CALLS_PER_REQUEST,
            },
        };
        AT_STORES.into_iter().filter(can_hit).map(aim).collect()
    }

    fn startup_aims(self) -> Vec<Aim<'a>> {
        let starts = self.profile.first_starts.iter();
        let mut aims: Vec<Aim<'a>> = starts.flat_map(|start| self.aims_at_start(start)).collect();
        // A pod without a probe counts as ready after a second. If it were still busy by then, the
        // checks would begin before its work is done.
        aims.retain(|aim| !matches!(aim.kind, FaultKind::Pause | FaultKind::StoreLatency));
        aims.retain(|aim| match aim.pod.retries {
            // An application cannot start without a Job that may not be repeated.
            Some(retries) => retries > 0,
            // Only what a server stores makes its first start differ from the later ones.
            None => aim.call.is_on_disk() || aim.call.is_on_store(),
        });
        aims
    }
}

impl Planner<'_> {
    /// Aims at the pods that started after time zero without faults, and at those of an update.
    pub(super) fn aim_at_later_pods(&mut self) {
        let choices = self.choices;
        for planned in self.faults.clone() {
            if matches!(planned.fault, Disruption::Update { .. }) {
                self.aim_at_new_version(&planned.fault, planned.at);
            }
        }
        for start in &choices.profile.later_starts {
            let aims = choices.aims_at_start(start);
            for at in [Duration::ZERO, self.time_below(choices.window)] {
                if !aims.is_empty() && self.one_in(2) {
                    let aim = *self.pick(&aims);
                    self.add_aimed(aim, at, Some(Call::Start));
                }
            }
        }
    }

    fn aim_at_new_version(&mut self, update: &Disruption, at: Duration) {
        let choices = self.choices;
        for group in workload::changed(update, &choices.topology.workloads) {
            let Some(old) = choices.topology.pods.iter().find(|pod| pod.group == group) else {
                continue;
            };
            let new = old.successor();
            // These are the calls of a migration. Many of the faults are going to miss.
            for call in [
                Call::SyncStart,
                Call::SyncEnd,
                Call::CommitStart,
                Call::CommitEnd,
            ] {
                let aims = choices.aims(&new, call, 1 + self.rng.below(UNKNOWN_COUNT));
                if !aims.is_empty() && self.one_in(2) {
                    let aim = *self.pick(&aims);
                    self.add_aimed(aim, at, Some(Call::Start));
                }
            }
        }
    }

    /// Sometimes repeats a fault for the whole run, on whichever replica makes its call next.
    pub(super) fn repeat_aimed_faults(&mut self) {
        let choices = self.choices;
        if !choices.topology.pods.is_empty() && self.one_in(5) {
            let pod = self.pick(&choices.topology.pods).successor();
            let calls = choices.profile.calls_of(&pod.group);
            let aims: Vec<Aim<'_>> = calls.flat_map(|call| choices.aims(&pod, call, 3)).collect();
            self.repeat_one_of(&aims);
        }
        for group in choices.profile.store_users.iter().take(REPLICAS_MAX) {
            let pod = choices.topology.pods.iter().find(|pod| pod.group == *group);
            if let Some(pod) = pod
                && self.one_in(2)
            {
                self.repeat_one_of(&choices.aims_at_store(&pod.successor()));
            }
        }
    }

    fn repeat_one_of(&mut self, aims: &[Aim<'_>]) {
        if aims.is_empty() {
            return;
        }
        let aim = *self.pick(aims);
        let window = self.choices.window;
        let interval = self
            .time_within(INTERVALS)
            .max(self.horizon() / INCIDENTS_MAX);
        // A worker that polls makes most of its calls in vain. Those after a message do the work.
        let mut calls = self.choices.profile.calls_of(&aim.pod.group);
        let receipt = calls.find(|call| *call == Call::Receipt && aim.call.is_on_store());
        let mut at = self.time_below(interval.min(window));
        for _ in 0..INCIDENTS_MAX {
            let after = receipt.filter(|_| self.one_in(2));
            let count_max = 1 + self.rng.below(aim.count_max);
            let hold_up = self.add_aimed(Aim { count_max, ..aim }, at, after);
            at += rounded(hold_up + interval / 2 + self.time_below(interval));
            if at >= self.horizon() {
                return;
            }
        }
    }

    /// Adds a fault whose calls count from the next call `after`. Returns for how long it holds up
    /// the pod on average.
    fn add_aimed(&mut self, aim: Aim<'_>, at: Duration, after: Option<Call>) -> Duration {
        let target = aim.pod.role.clone();
        let mut steps = Vec::from_iter(after.map(|call| Step { call, count: 1 }));
        steps.push(Step {
            call: aim.call,
            count: 1 + self.rng.below(aim.count_max),
        });
        let stall = self.stall();
        let timing = Timing {
            at,
            if_busiest: None,
            trigger: Some(Trigger {
                pod: target.clone(),
                steps,
            }),
            duration: match aim.kind {
                FaultKind::Pause => stall,
                FaultKind::Latency => NEXT_MESSAGES,
                _ => ONE_CALL,
            },
        };
        let severity = Severity {
            percent: 100,
            delay: Duration::ZERO,
            jitter: stall,
        };
        let fault = match aim.kind {
            FaultKind::Crash => WorkloadFault::Crash(target),
            FaultKind::Pause => WorkloadFault::Pause(target),
            kind => severity.fault(kind, Link::around(target)),
        };
        self.add(fault, &timing);
        match aim.kind {
            FaultKind::Pause => stall,
            FaultKind::Latency | FaultKind::StoreLatency => stall / 2,
            _ => Duration::ZERO,
        }
    }
}
