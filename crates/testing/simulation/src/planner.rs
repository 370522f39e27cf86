//! Draws the plan of a seed.
//!
//! Seeds differ in character, as in swarm testing and TigerBeetle's VOPR: a bug that needs five
//! crashes is rarely reached if every plan also spends its time on ten other kinds. A plan has
//!
//! - *conditions*, which hold throughout: latency, a lossy network, a weak file system;
//! - up to three *series*, each with one kind of fault and a pace of its own (`series.rs`);
//! - *aimed* faults at single calls of new pods, or at the same call again and again (`aimed.rs`).
//!
//! Most plans have an *extension*: they go on after the window, in case the checks still run.

mod aimed;
mod series;

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_base::Rng;
use coracle_runtime::activity::Transport;
use coracle_runtime::{FaultTarget, Link, WorkloadFault};

pub(crate) use self::aimed::{can_aim_at_startup, draw_startup};
use crate::application::{PlacedPod, Topology};
use crate::disruption::Disruption;
use crate::kind::FaultKind;
use crate::plan::{Plan, PlannedFault};
use crate::profile::Profile;
use crate::scenario::Options;
use crate::trigger::Trigger;

/// The maximum number of series in a plan. Under more, the application gets nothing done.
const SERIES_MAX: u64 = 3;
/// The maximum number of pods that one condition or incident hits.
const REPLICAS_MAX: usize = 32;

/// The bounds of a random time in milliseconds. Each pair of neighbors is an equally likely range.
const JITTERS: &[u64] = &[1, 3, 6, 12, 30, 80];
/// The same for a timeout that no timer shows, such as a lease in a database.
const UNKNOWN_TIMEOUTS: &[u64] = &[100, 500, 1_500, 4_000, 10_000];
/// The longest jitter that holds throughout a run.
const JITTER_MAX: Duration = Duration::from_secs(5);
/// The longest fault or delay. It ends before a node counts as lost, which takes 50 seconds.
const DURATION_MAX: Duration = Duration::from_secs(30);
/// The lengths of extensions in seconds. They are shorter than [`DURATION_MAX`], for which a check
/// must be able to wait anyway.
const EXTENSIONS: &[u64] = &[0, 5, 10, 20];
/// The percentages of datagrams that a condition affects.
const RATES: &[u8] = &[1, 3, 10, 20];
/// The same for the calls to a store, of which there are far fewer.
const STORE_RATES: &[u8] = &[2, 5, 10, 25];
const PERCENTAGES: &[u8] = &[10, 30, 50, 80];

/// The percentage of seeds that have a kind as a condition.
fn condition_percent(kind: FaultKind) -> u64 {
    match kind {
        FaultKind::Latency => 85,
        FaultKind::TornAppends | FaultKind::LostNames | FaultKind::StoreLatency => 50,
        FaultKind::DatagramLoss
        | FaultKind::DatagramDuplication
        | FaultKind::DatagramReordering
        | FaultKind::SplitSegments
        | FaultKind::ShortWrites
        | FaultKind::StoreErrors
        | FaultKind::LostReplies => 30,
        _ => 0,
    }
}

/// How often a kind is chosen for a series, relative to the others.
fn weight(kind: FaultKind, profile: &Profile) -> usize {
    match kind {
        FaultKind::Crash => 20,
        FaultKind::Partition if profile.has_peers() => 20,
        FaultKind::Update
        | FaultKind::StoreErrors
        | FaultKind::LostReplies
        | FaultKind::StoreLatency => 10,
        FaultKind::Latency
        | FaultKind::Pause
        | FaultKind::ClockSkew
        | FaultKind::Reset
        | FaultKind::Partition
        | FaultKind::SyncErrors => 4,
        FaultKind::Silence
        | FaultKind::DiskErrors
        | FaultKind::DatagramLoss
        | FaultKind::Eviction => 2,
        FaultKind::DatagramDuplication
        | FaultKind::DatagramReordering
        | FaultKind::DiskFull
        | FaultKind::Scaling => 1,
        FaultKind::SplitSegments
        | FaultKind::ShortWrites
        | FaultKind::TornAppends
        | FaultKind::LostNames => 0,
    }
}

fn needs_crashes(kind: FaultKind) -> bool {
    matches!(kind, FaultKind::TornAppends | FaultKind::LostNames)
}

/// What a plan is drawn from.
#[derive(Clone, Copy)]
pub(crate) struct Choices<'a> {
    pub(crate) options: &'a Options,
    pub(crate) topology: &'a Topology,
    pub(crate) profile: &'a Profile,
    /// Every fault outside the extension begins, or begins to wait for its trigger, before this is
    /// over.
    pub(crate) window: Duration,
}

impl<'a> Choices<'a> {
    fn pods_for(self, kind: FaultKind) -> Vec<&'a PlacedPod> {
        let pods = self.topology.pods.iter();
        pods.filter(|pod| self.fits(kind, pod)).collect()
    }

    /// Returns one pod for each target that a plan can name.
    fn roles_for(self, kind: FaultKind) -> Vec<&'a PlacedPod> {
        let mut roles = BTreeSet::new();
        let mut pods = self.pods_for(kind);
        pods.retain(|pod| roles.insert(pod.role.clone()));
        pods
    }

    fn fits(self, kind: FaultKind, pod: &PlacedPod) -> bool {
        // Nothing is known about the calls of a new version.
        let may_use_store =
            self.profile.store_users.contains(&pod.group) || !self.options.updates.is_empty();
        let has_effect = match kind {
            FaultKind::StoreErrors | FaultKind::LostReplies => may_use_store,
            FaultKind::StoreLatency => {
                may_use_store || self.profile.replicating.contains(&pod.group)
            }
            _ => true,
        };
        has_effect && pod.can_suffer(kind)
    }

    fn allows(self, kind: FaultKind) -> bool {
        let is_possible = match kind {
            FaultKind::Update => !self.options.updates.is_empty(),
            _ => !needs_crashes(kind) || self.allows(FaultKind::Crash),
        };
        is_possible && self.options.kinds.contains(&kind) && !self.pods_for(kind).is_empty()
    }

    /// Returns whether a kind would have hit anything in the run without faults.
    fn is_promising(self, kind: FaultKind) -> bool {
        let transports = &self.profile.transports;
        match kind {
            FaultKind::DatagramLoss
            | FaultKind::DatagramDuplication
            | FaultKind::DatagramReordering => transports.contains(&Transport::Udp),
            FaultKind::Reset | FaultKind::Silence | FaultKind::SplitSegments => {
                transports.contains(&Transport::Tcp)
            }
            FaultKind::StoreLatency if !self.profile.replicating.is_empty() => true,
            _ if kind.is_on_store() => !self.profile.store_users.is_empty(),
            _ => true,
        }
    }
}

/// Returns the plan of a seed. It is empty only if no pod can suffer any of the kinds.
pub(crate) fn draw(seed: u64, choices: Choices<'_>) -> Plan {
    let mut planner = Planner::new(seed, choices);
    if choices.options.allows_extension() {
        planner.extension = Duration::from_secs(*planner.pick(EXTENSIONS));
    }
    // Follow the order of `ALL`, so that the order of the user's list does not change a plan.
    let mut allowed = FaultKind::ALL.to_vec();
    allowed.retain(|kind| choices.allows(*kind));
    while planner.faults.is_empty() && !allowed.is_empty() {
        let mut kinds = allowed.clone();
        // A program may use a protocol only after a failure.
        if !planner.one_in(8) {
            kinds.retain(|kind| choices.is_promising(*kind));
        }
        planner.add_faults(&kinds);
    }
    planner.aim_at_later_pods();
    planner.repeat_aimed_faults();
    Plan::of_valid(planner.faults)
}

/// Rounds down to whole milliseconds with two significant digits, which are easier to read.
pub(crate) fn rounded(duration: Duration) -> Duration {
    let millis = duration.as_millis() as u64;
    let unit = 10_u64.pow(millis.max(10).ilog10() - 1);
    Duration::from_millis(millis / unit * unit)
}

struct Planner<'a> {
    rng: Rng,
    choices: Choices<'a>,
    /// For how long after the window faults may still begin.
    extension: Duration,
    faults: Vec<PlannedFault>,
}

/// When some faults happen together.
#[derive(Clone)]
struct Timing {
    at: Duration,
    if_busiest: Option<FaultTarget>,
    trigger: Option<Trigger>,
    duration: Duration,
}

impl<'a> Planner<'a> {
    fn new(seed: u64, choices: Choices<'a>) -> Self {
        Self {
            rng: Rng::seeded(seed),
            choices,
            extension: Duration::ZERO,
            faults: Vec::new(),
        }
    }

    /// Returns the time before which every fault begins.
    fn horizon(&self) -> Duration {
        self.choices.window + self.extension
    }

    fn one_in(&mut self, chances: u64) -> bool {
        self.rng.below(chances) == 0
    }

    fn pick<'t, T>(&mut self, items: &'t [T]) -> &'t T {
        &items[self.rng.below(items.len() as u64) as usize]
    }

    fn time_below(&mut self, bound: Duration) -> Duration {
        Duration::from_millis(self.rng.below(bound.as_millis().max(1) as u64))
    }

    fn time_within(&mut self, bounds: &[u64]) -> Duration {
        let range = self.rng.below(bounds.len() as u64 - 1) as usize;
        let millis = bounds[range] + self.rng.below(bounds[range + 1] - bounds[range]);
        rounded(Duration::from_millis(millis))
    }

    /// Chooses a time after which the application or a check may give up waiting.
    fn timeout(&mut self) -> Duration {
        let timers: Vec<Duration> = self.choices.profile.timers.values().copied().collect();
        if timers.is_empty() || self.one_in(3) {
            return self.time_within(UNKNOWN_TIMEOUTS);
        }
        // The shorter timers tend to be pauses and heartbeats.
        *self.pick(&timers).max(self.pick(&timers))
    }

    /// Chooses a time that outlasts a timeout, and often the retry after it.
    fn stall(&mut self) -> Duration {
        let timeout = self.timeout();
        rounded(timeout * 9 / 8 + self.time_below(timeout * 2)).min(DURATION_MAX)
    }

    /// Chooses the jitter of a condition. In some seeds, timeouts then expire again and again while
    /// their replies are on the way.
    fn jitter(&mut self, kind: FaultKind) -> Duration {
        if !self.one_in(5) {
            return self.time_within(JITTERS);
        }
        // A request adds up the delays of its messages, or those of its many store calls.
        let divisors: &[u32] = if kind.is_on_store() {
            &[2, 4, 8]
        } else {
            &[1, 2, 3]
        };
        rounded(self.timeout() / *self.pick(divisors)).min(JITTER_MAX)
    }

    fn add(&mut self, fault: impl Into<Disruption>, timing: &Timing) {
        let fault = fault.into();
        let duration = if fault.is_momentary() {
            Duration::ZERO
        } else {
            // An extension does not let faults last longer than one within the window could.
            let latest_end = self.choices.window + DURATION_MAX;
            timing.duration.min(latest_end.saturating_sub(timing.at))
        };
        self.faults.push(PlannedFault {
            fault,
            at: timing.at,
            is_at_startup: false,
            if_busiest: timing.if_busiest.clone(),
            trigger: timing.trigger.clone(),
            duration,
        });
    }

    fn add_faults(&mut self, kinds: &[FaultKind]) {
        let series = self.subset(kinds);
        for &kind in kinds {
            let has_effect = !needs_crashes(kind) || series.contains(&FaultKind::Crash);
            if has_effect && self.rng.below(100) < condition_percent(kind) {
                self.add_condition(kind);
            }
        }
        for kind in series {
            self.add_series(kind);
        }
    }

    /// Chooses the kinds of this plan's series.
    fn subset(&mut self, kinds: &[FaultKind]) -> Vec<FaultKind> {
        let tickets_of =
            |kind: &FaultKind| std::iter::repeat_n(*kind, weight(*kind, self.choices.profile));
        let mut tickets: Vec<FaultKind> = kinds.iter().flat_map(tickets_of).collect();
        let size = if self.one_in(30) {
            0
        } else {
            1 + self.rng.below(SERIES_MAX) as usize
        };
        let mut subset = Vec::new();
        while subset.len() < size && !tickets.is_empty() {
            let kind = *self.pick(&tickets);
            tickets.retain(|other| *other != kind);
            subset.push(kind);
        }
        subset
    }

    fn add_condition(&mut self, kind: FaultKind) {
        let throughout = Timing {
            at: Duration::ZERO,
            if_busiest: None,
            trigger: None,
            duration: self.choices.window,
        };
        let extension = Timing {
            at: self.choices.window,
            duration: self.extension,
            ..throughout.clone()
        };
        let percentages = match kind {
            FaultKind::SplitSegments | FaultKind::ShortWrites => PERCENTAGES,
            FaultKind::StoreErrors | FaultKind::LostReplies => STORE_RATES,
            _ => RATES,
        };
        let severity = Severity {
            percent: *self.pick(percentages),
            delay: Duration::ZERO,
            jitter: self.jitter(kind),
        };
        for pod in self.choices.roles_for(kind).into_iter().take(REPLICAS_MAX) {
            let link = Link::around(pod.role.clone().all_pods());
            let fault = severity.fault(kind, link);
            self.add(fault.clone(), &throughout);
            if !self.extension.is_zero() {
                self.add(fault, &extension);
            }
        }
    }
}

/// The values of a fault of the network, a disk or a store. Each kind uses those that it has.
#[derive(Clone, Copy)]
struct Severity {
    percent: u8,
    delay: Duration,
    jitter: Duration,
}

impl Severity {
    /// Returns the fault on a link, or on the disk or the stores of its sender.
    fn fault(self, kind: FaultKind, link: Link) -> WorkloadFault {
        let Self {
            percent,
            delay,
            jitter,
        } = self;
        let target = link.from.clone();
        match kind {
            FaultKind::Partition => WorkloadFault::Partition(link),
            FaultKind::Latency => WorkloadFault::Latency {
                link,
                delay,
                jitter,
            },
            FaultKind::DatagramLoss => WorkloadFault::DatagramLoss { link, percent },
            FaultKind::DatagramDuplication => WorkloadFault::DatagramDuplication { link, percent },
            FaultKind::DatagramReordering => WorkloadFault::DatagramReordering { link, percent },
            FaultKind::SplitSegments => WorkloadFault::SplitSegments { link, percent },
            FaultKind::Reset => WorkloadFault::Reset(link),
            FaultKind::Silence => WorkloadFault::Silence(link),
            FaultKind::DiskErrors => WorkloadFault::DiskErrors { target, percent },
            FaultKind::SyncErrors => WorkloadFault::SyncErrors { target, percent },
            FaultKind::ShortWrites => WorkloadFault::ShortWrites { target, percent },
            FaultKind::DiskFull => WorkloadFault::DiskFull(target),
            FaultKind::TornAppends => WorkloadFault::TornAppends(target),
            FaultKind::LostNames => WorkloadFault::LostNames(target),
            FaultKind::StoreErrors => WorkloadFault::StoreErrors { target, percent },
            FaultKind::LostReplies => WorkloadFault::LostReplies { target, percent },
            FaultKind::StoreLatency => WorkloadFault::StoreLatency {
                target,
                jitter: delay + jitter,
            },
            _ => unreachable!("{kind} is not a fault of the network, a disk or a store"),
        }
    }
}

#[cfg(test)]
mod tests;
