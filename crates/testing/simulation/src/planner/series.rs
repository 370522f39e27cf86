//! Draws a series: incidents of one kind, from a single one to several a second. An incident is a
//! few faults around one pod, at a random time or at one of its calls.

use std::time::Duration;

use coracle_runtime::{FaultTarget, Link, WorkloadFault};

use super::{DURATION_MAX, PERCENTAGES, Planner, REPLICAS_MAX, Severity, Timing, rounded};
use crate::application::PlacedPod;
use crate::disruption::Disruption;
use crate::kind::FaultKind;
use crate::trigger::{Call, Step, Trigger};

/// The maximum number of incidents in a series.
pub(super) const INCIDENTS_MAX: u32 = 64;
/// The maximum number of pods among which a series seeks the busiest. Each lengthens the plan.
const ALTERNATIVES_MAX: usize = 7;

// The bounds of random times in milliseconds.
/// The mean time between the incidents of a series.
pub(super) const INTERVALS: &[u64] = &[150, 400, 700, 1_200, 2_500, 12_000];
/// The same for the kinds that matter only once the peers have timed out.
const OUTAGE_INTERVALS: &[u64] = &[300, 800, 1_200, 1_800, 3_000, 8_000];
/// The same for the kinds from which an application needs seconds to recover.
const LONG_INTERVALS: &[u64] = &[1_000, 3_000, 12_000];
const DURATIONS: &[u64] = &[
    5,
    500,
    2_000,
    5_000,
    10_000,
    DURATION_MAX.as_millis() as u64,
];
const DELAYS: &[u64] = &[20, 150, 400, 1_000, 3_000];
const SKEWS: &[u64] = &[100, 1_000, 5_000, 30_000, 600_000];

/// A series with at least this interval has time for long faults, and for reboots.
const SPARSE_INTERVAL: Duration = Duration::from_secs(2);

/// What the incidents of a series have in common.
struct Series {
    kind: FaultKind,
    interval: Duration,
    /// The percentage of incidents that wait for a call.
    aimed_percent: u64,
    /// The percentage that hit the busiest pod. Little happens until a leader fails.
    busiest_percent: u64,
    /// The calls that they wait for. With all of them, frequent ones would always come first.
    calls: Vec<Call>,
    /// Whether each incident lasts until the next.
    is_continuous: bool,
    /// Whether faults of the network come only between replicas, so that clients keep them busy.
    spares_clients: bool,
    /// Whether they come only between pods that talk without faults. The replicas of a web server
    /// never do, but the participants of a protocol may begin after a failure.
    follows_traffic: bool,
    /// The percentage of crashes that hit all replicas.
    outage_percent: u64,
}

impl Series {
    fn is_sparse(&self) -> bool {
        self.interval >= SPARSE_INTERVAL
    }
}

/// Returns the pod's node, or the pod itself if it is yet to come.
fn node_of(pod: &PlacedPod) -> FaultTarget {
    pod.node
        .as_ref()
        .map_or_else(|| pod.role.clone(), FaultTarget::node)
}

fn happens_once(kind: FaultKind) -> bool {
    matches!(kind, FaultKind::Scaling | FaultKind::Update)
}

impl<'a> Planner<'a> {
    pub(super) fn add_series(&mut self, kind: FaultKind) {
        let window = self.choices.window;
        let series = self.series(kind);
        let companion = self.companion(kind);
        let pods = self.choices.pods_for(kind);
        let mut at = self.time_below(series.interval.min(window * 3 / 4));
        for _ in 0..INCIDENTS_MAX {
            let gap = rounded(series.interval / 2 + self.time_below(series.interval));
            // The plan cannot know the busiest pod, so it has an alternative for each.
            let seeks_busiest = self.rng.below(100) < series.busiest_percent;
            let victims = if seeks_busiest {
                self.choices.roles_for(kind)
            } else {
                vec![*self.pick(&pods)]
            };
            for pod in victims {
                let timing = Timing {
                    at,
                    if_busiest: seeks_busiest.then(|| pod.role.clone()),
                    trigger: self.trigger(&series, pod),
                    duration: self.duration(&series, gap),
                };
                self.add_incident(&series, pod, &timing);
                if let Some(companion) = &companion
                    && pod.can_suffer(companion.kind)
                    && self.one_in(2)
                {
                    let timing = self.overlapping(pod, timing);
                    self.add_incident(companion, pod, &timing);
                }
            }
            at += gap;
            if at >= self.horizon() || happens_once(kind) {
                return;
            }
        }
    }

    fn series(&mut self, kind: FaultKind) -> Series {
        let window = self.choices.window;
        let interval = match kind {
            FaultKind::Scaling | FaultKind::Update => window,
            FaultKind::Eviction
            | FaultKind::ClockSkew
            | FaultKind::DiskErrors
            | FaultKind::SyncErrors
            | FaultKind::DiskFull => self.time_within(LONG_INTERVALS),
            FaultKind::Partition | FaultKind::Pause => self.time_within(OUTAGE_INTERVALS),
            _ => self.time_within(INTERVALS),
        };
        let aimed_percentages: &[u64] = match kind {
            FaultKind::Crash => &[20, 70, 100, 100],
            FaultKind::ClockSkew | FaultKind::Scaling | FaultKind::Update => &[0],
            _ => &[0, 0, 50, 100],
        };
        let can_seek = self.choices.profile.has_peers()
            && self.choices.topology.pods.len() <= ALTERNATIVES_MAX
            && !happens_once(kind);
        let busiest_percentages: &[u64] = if can_seek { &[0, 50, 80, 100] } else { &[0] };
        let mut calls = self.choices.profile.kinds_of_calls();
        calls.retain(|_| self.one_in(2));
        Series {
            kind,
            interval: interval.max(window / INCIDENTS_MAX),
            aimed_percent: *self.pick(aimed_percentages),
            calls,
            busiest_percent: *self.pick(busiest_percentages),
            is_continuous: matches!(kind, FaultKind::Partition | FaultKind::Latency)
                && self.one_in(2),
            spares_clients: !self.one_in(4),
            follows_traffic: !self.one_in(6),
            outage_percent: *self.pick(&[0, 15, 50]),
        }
    }

    /// Chooses another kind that often hits the same pod during an incident. Independent series
    /// would seldom do that.
    fn companion(&mut self, kind: FaultKind) -> Option<Series> {
        let other = *self.pick(&[
            FaultKind::ClockSkew,
            FaultKind::ClockSkew,
            FaultKind::Crash,
            FaultKind::Partition,
        ]);
        (other != kind && self.choices.allows(other) && self.one_in(2)).then(|| self.series(other))
    }

    fn overlapping(&mut self, pod: &PlacedPod, mut timing: Timing) -> Timing {
        // Any later, the calls would be others, and another pod might be the busiest or be picked.
        let is_certain = pod.role == pod.target || self.siblings(pod).is_empty();
        if is_certain && timing.trigger.is_none() && timing.if_busiest.is_none() {
            let rest = self.horizon().saturating_sub(timing.at);
            timing.at += self.time_below(timing.duration.min(rest));
        }
        timing
    }

    fn duration(&mut self, series: &Series, gap: Duration) -> Duration {
        if series.kind == FaultKind::ClockSkew || (series.is_sparse() && self.one_in(3)) {
            return self.time_within(DURATIONS);
        }
        let shortest = Duration::from_millis(DURATIONS[0]);
        let duration = if series.is_continuous {
            gap
        } else {
            gap / 4 + self.time_below(gap * 3 / 4)
        };
        rounded(duration.clamp(shortest, DURATION_MAX))
    }

    fn trigger(&mut self, series: &Series, pod: &PlacedPod) -> Option<Trigger> {
        if self.rng.below(100) >= series.aimed_percent {
            return None;
        }
        let first = self.step(pod, &series.calls)?;
        let mut steps = vec![first];
        // A rare call begins a protocol, such as a checkpoint, whose later steps matter as much.
        let is_rare = matches!(
            first.call,
            Call::Create | Call::Truncate | Call::Rename | Call::Remove | Call::Line
        );
        let odds = if is_rare { 3 } else { 1 };
        if self.rng.below(4) < odds {
            steps.extend(self.later_step(pod));
        }
        Some(Trigger {
            pod: pod.role.clone(),
            steps,
        })
    }

    /// Chooses one of the next few calls of one of these kinds.
    fn step(&mut self, pod: &PlacedPod, calls: &[Call]) -> Option<Step> {
        let mut calls = calls.to_vec();
        calls.retain(|call| !call.is_on_disk() || pod.can_suffer(FaultKind::DiskErrors));
        calls.retain(|call| !call.is_on_store() || self.choices.fits(FaultKind::StoreErrors, pod));
        if calls.is_empty() {
            return None;
        }
        Some(Step {
            call: *self.pick(&calls),
            count: *self.pick(&[1, 1, 1, 2, 2, 3, 4]),
        })
    }

    /// A crash at the start of a sync can undo any calls since the previous one, so these three
    /// reach every state in between. The same holds for commits.
    fn later_step(&mut self, pod: &PlacedPod) -> Option<Step> {
        let mut calls = vec![Call::SyncStart, Call::SyncEnd, Call::Delivery];
        if self.choices.profile.store_users.contains(&pod.group) {
            calls.extend([Call::CommitStart, Call::CommitEnd]);
        }
        self.step(pod, &calls)
    }

    fn add_incident(&mut self, series: &Series, pod: &'a PlacedPod, timing: &Timing) {
        let kind = series.kind;
        match kind {
            FaultKind::Crash => self.add_crashes(series, pod, timing),
            FaultKind::Pause => {
                let target = self.machine(series, pod);
                self.add(WorkloadFault::Pause(target), timing);
            }
            FaultKind::ClockSkew => {
                let skew = self.time_within(SKEWS).as_millis() as i64;
                let target = self.machine(series, pod);
                let millis = if self.one_in(2) { skew } else { -skew };
                self.add(WorkloadFault::ClockSkew { target, millis }, timing);
            }
            FaultKind::DiskErrors | FaultKind::SyncErrors | FaultKind::DiskFull => {
                let fault = self.severity().fault(kind, Link::around(pod.role.clone()));
                self.add(fault, timing);
                // A mishandled error shows only when the program reads its files again.
                if self.choices.allows(FaultKind::Crash) && !self.one_in(3) {
                    self.add_crash_after(Call::DiskError, pod, timing);
                }
            }
            FaultKind::StoreErrors | FaultKind::LostReplies | FaultKind::StoreLatency => {
                // A store that fails over does so for all of its clients.
                let target = if self.one_in(2) {
                    pod.group.clone().all_pods()
                } else {
                    pod.role.clone()
                };
                let fault = self.severity().fault(kind, Link::around(target));
                self.add(fault, timing);
            }
            FaultKind::Eviction => self.add(Disruption::Evict(pod.role.clone()), timing),
            FaultKind::Scaling => self.add_scaling(pod, timing),
            FaultKind::Update => {
                for update in &self.choices.options.updates {
                    self.add(update.clone(), timing);
                }
            }
            _ => {
                let severity = self.severity();
                for link in self.directed_links(series, pod) {
                    self.add(severity.fault(kind, link), timing);
                }
            }
        }
    }

    fn severity(&mut self) -> Severity {
        let longest = if self.one_in(4) {
            self.stall()
        } else {
            self.time_within(DELAYS)
        };
        let delay = if self.one_in(2) {
            longest
        } else {
            Duration::ZERO
        };
        Severity {
            percent: *self.pick(PERCENTAGES),
            delay,
            jitter: longest.saturating_sub(delay),
        }
    }

    fn add_scaling(&mut self, pod: &PlacedPod, timing: &Timing) {
        let Some(workload) = &pod.workload else {
            return;
        };
        let replicas = if workload.can_grow() && self.one_in(2) {
            workload.replicas.saturating_add(1)
        } else {
            workload.replicas - 1
        };
        let workload = workload.name();
        self.add(Disruption::Scale { workload, replicas }, timing);
    }

    fn add_crashes(&mut self, series: &Series, pod: &'a PlacedPod, timing: &Timing) {
        let target = self.machine(series, pod);
        self.add(WorkloadFault::Crash(target), timing);
        // Replication hides a missing sync until the replicas lose power together.
        if self.rng.below(100) < series.outage_percent {
            for sibling in self.siblings(pod) {
                self.add(WorkloadFault::Crash(sibling), timing);
            }
        }
        // A pause keeps the pod down, so that the others have to go on without it.
        if self.one_in(4) && self.choices.allows(FaultKind::Pause) && !pod.is_function {
            self.add(WorkloadFault::Pause(pod.role.clone()), timing);
        }
        if self.one_in(3) {
            self.add_crash_after(Call::Start, pod, timing);
        }
    }

    /// Adds a crash a few calls after the one that an incident is going to cause.
    fn add_crash_after(&mut self, call: Call, pod: &PlacedPod, incident: &Timing) {
        let mut trigger = incident.trigger.clone().unwrap_or_else(|| Trigger {
            pod: pod.role.clone(),
            steps: Vec::new(),
        });
        trigger.steps.push(Step { call, count: 1 });
        trigger.steps.extend(self.later_step(pod));
        let timing = Timing {
            trigger: Some(trigger),
            ..incident.clone()
        };
        self.add(WorkloadFault::Crash(pod.role.clone()), &timing);
    }

    /// Returns targets that cover the other pods of the same workload.
    fn siblings(&self, pod: &PlacedPod) -> Vec<FaultTarget> {
        let is_sibling = |other: &&PlacedPod| {
            other.target != pod.target && pod.owner.is_some() && other.owner == pod.owner
        };
        let pods = self.choices.topology.pods.iter();
        let siblings = pods.filter(is_sibling).take(REPLICAS_MAX - 1);
        let mut targets: Vec<FaultTarget> = siblings
            .map(|other| other.role.clone().all_pods())
            .collect();
        targets.dedup();
        targets
    }

    /// Returns the pod, or sometimes its whole node if no check runs there.
    fn machine(&mut self, series: &Series, pod: &PlacedPod) -> FaultTarget {
        let node = node_of(pod);
        if series.is_sparse() && self.one_in(3) && !self.choices.topology.covers_check(&node) {
            node
        } else {
            pod.role.clone()
        }
    }

    fn directed_links(&mut self, series: &Series, pod: &'a PlacedPod) -> Vec<Link> {
        let mut links = self.links(series, pod);
        if self.one_in(4) {
            let is_inbound = self.one_in(2);
            for link in &mut links {
                link.is_one_way = true;
                if is_inbound && let Some(to) = &mut link.to {
                    std::mem::swap(&mut link.from, to);
                }
            }
        }
        links
    }

    fn links(&mut self, series: &Series, pod: &'a PlacedPod) -> Vec<Link> {
        let topology = self.choices.topology;
        let others = topology.pods.iter().filter(|other| *other != pod);
        let mut others: Vec<&PlacedPod> = others.collect();
        let mut siblings = self.siblings(pod);
        if series.follows_traffic {
            let profile = self.choices.profile;
            others.retain(|other| profile.are_peers(&pod.group, &other.group));
            if !profile.are_peers(&pod.group, &pod.group) {
                siblings.clear();
            }
        }
        let checks = &topology.checks;
        let to = |other: &PlacedPod| Link::between(pod.role.clone(), other.role.clone());
        let shapes = if series.spares_clients { 5 } else { 10 };
        match self.rng.below(shapes) {
            0..=4 if !others.is_empty() && (siblings.is_empty() || self.one_in(4)) => {
                let other = *self.pick(&others);
                vec![to(other)]
            }
            // The replica loses its peers, but clients still reach it.
            0..=4 if !siblings.is_empty() => siblings
                .into_iter()
                .map(|sibling| Link::between(pod.role.clone(), sibling))
                .collect(),
            5 if !checks.is_empty() => vec![to(self.pick(checks))],
            6 if !checks.is_empty() => vec![Link::around(self.pick(checks).role.clone())],
            7 => vec![Link::around(node_of(pod))],
            _ => vec![Link::around(pod.role.clone())],
        }
    }
}
