//! Draws faults that hit a single call. A series would miss a pod that lives for a few
//! milliseconds, and what a program does only at its first start.

use std::time::Duration;

use coracle_base::Rng;
use coracle_runtime::{Link, WorkloadFault};

use super::series::{INCIDENTS_MAX, INTERVALS};
use super::{Choices, Planner, Severity, Timing};
use crate::application::{PlacedPod, workload};
use crate::disruption::Disruption;
use crate::kind::FaultKind;
use crate::plan::Plan;
use crate::roster::Start;
use crate::trigger::{Call, Step, Trigger};

/// A fault of a store with this duration hits the call that triggers it, and not the next one.
const ONE_CALL: Duration = Duration::from_millis(2);
/// The bounds in milliseconds of a pause or a delay that outlasts a timeout or a lease.
const STALLS: &[u64] = &[100, 500, 2_000, 8_000];
/// The kinds of faults. Crashes are there twice, because they reveal the most.
const KINDS: [FaultKind; 6] = [
    FaultKind::Crash,
    FaultKind::Crash,
    FaultKind::Pause,
    FaultKind::StoreErrors,
    FaultKind::LostReplies,
    FaultKind::StoreLatency,
];
/// The highest count of calls in a trigger for a new version, of which nothing is known.
const UNKNOWN_COUNT: u64 = 6;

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
    let mut planner = Planner {
        rng: Rng::seeded(!seed),
        choices,
        faults: Vec::new(),
    };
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

    /// Sometimes repeats one fault for the whole run, on whichever replica makes its call next.
    pub(super) fn repeat_aimed_fault(&mut self) {
        let choices = self.choices;
        if choices.topology.pods.is_empty() || !self.one_in(5) {
            return;
        }
        let pod = self.pick(&choices.topology.pods).successor();
        let calls = choices.profile.calls.iter();
        let aims: Vec<Aim<'_>> = calls
            .flat_map(|call| choices.aims(&pod, *call, 3))
            .collect();
        if aims.is_empty() {
            return;
        }
        let aim = *self.pick(&aims);
        let interval = self
            .time_within(INTERVALS)
            .max(choices.window / INCIDENTS_MAX);
        let mut at = Duration::ZERO;
        while at < choices.window {
            let duration = self.add_aimed(aim, at, None);
            at += duration + super::rounded(interval);
        }
    }

    /// Adds a fault whose calls count from the next call `after`, and returns its duration.
    fn add_aimed(&mut self, aim: Aim<'_>, at: Duration, after: Option<Call>) -> Duration {
        let target = aim.pod.role.clone();
        let mut steps = Vec::from_iter(after.map(|call| Step { call, count: 1 }));
        steps.push(Step {
            call: aim.call,
            count: 1 + self.rng.below(aim.count_max),
        });
        let stall = self.time_within(STALLS);
        let timing = Timing {
            at,
            if_busiest: None,
            trigger: Some(Trigger {
                pod: target.clone(),
                steps,
            }),
            duration: if aim.kind == FaultKind::Pause {
                stall
            } else {
                ONE_CALL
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
        timing.duration
    }
}
