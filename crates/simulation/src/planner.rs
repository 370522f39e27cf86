//! Draws the plan of a seed.
//!
//! Each seed uses only a few kinds of faults, as in swarm testing: a bug that needs two crashes is
//! rarely reached if every plan also spends its faults on ten other kinds. Faults often come
//! together, because independent ones would seldom overlap on one pod.

use std::time::Duration;

use coracle_base::Rng;
use coracle_runtime::{FaultTarget, Link, WorkloadFault};

use crate::application::{PlacedPod, Topology};
use crate::kind::FaultKind;
use crate::plan::{Plan, PlannedFault, is_momentary};

/// The maximum number of kinds in a plan.
const KINDS_MAX: u64 = 4;
/// The maximum number of faults that a plan aims at. Its last draw may hit several replicas.
const DRAWS_MAX: u64 = 6;
/// The maximum number of replicas that one draw hits.
const REPLICAS_MAX: usize = 32;

/// The bounds of a random time in milliseconds. Each pair of neighbors is an equally likely range.
/// A fault ends before a node counts as lost, which takes 50 seconds.
const DURATIONS: &[u64] = &[5, 100, 500, 1_000, 2_000, 5_000, 10_000, 30_000];
const DELAYS: &[u64] = &[5, 50, 500, 3_000];
const SKEWS: &[u64] = &[100, 1_000, 5_000, 30_000, 600_000];
const PERCENTAGES: &[u8] = &[10, 30, 50, 80];

/// How often a kind is chosen, relative to the others.
fn weight(kind: FaultKind) -> usize {
    match kind {
        FaultKind::Crash | FaultKind::Partition => 4,
        FaultKind::Pause | FaultKind::ClockSkew | FaultKind::Reset => 3,
        FaultKind::Latency | FaultKind::Silence | FaultKind::DiskErrors => 2,
        // Most programs send no datagrams.
        FaultKind::DatagramLoss
        | FaultKind::DatagramDuplication
        | FaultKind::DatagramReordering
        | FaultKind::DiskFull => 1,
    }
}

/// Returns the plan of a seed. Every fault begins before `window` is over. The plan is empty if no
/// pod can suffer any of the kinds.
pub(crate) fn draw(seed: u64, kinds: &[FaultKind], topology: &Topology, window: Duration) -> Plan {
    let mut planner = Planner {
        rng: Rng::seeded(seed),
        topology,
        window,
    };
    let kinds = planner.subset(kinds);
    if kinds.is_empty() {
        return Plan::default();
    }
    let count = 1 + planner.rng.below(DRAWS_MAX) as usize;
    let mut faults = Vec::new();
    let mut previous = None;
    while faults.len() < count {
        let kind = *planner.pick(&kinds);
        let incident = planner.incident(kind, previous);
        for fault in planner.faults(kind, incident.pod) {
            let duration = if is_momentary(&fault) {
                Duration::ZERO
            } else {
                incident.duration
            };
            faults.push(PlannedFault {
                fault,
                at: incident.at,
                duration,
            });
        }
        previous = Some(incident);
    }
    Plan::of_valid(faults)
}

/// Rounds down to whole milliseconds with two significant digits, which are easier to read.
pub(crate) fn rounded(duration: Duration) -> Duration {
    let millis = duration.as_millis() as u64;
    let unit = 10_u64.pow(millis.max(10).ilog10() - 1);
    Duration::from_millis(millis / unit * unit)
}

struct Planner<'a> {
    rng: Rng,
    topology: &'a Topology,
    window: Duration,
}

/// Where and when one draw strikes.
#[derive(Clone, Copy)]
struct Incident<'a> {
    pod: &'a PlacedPod,
    at: Duration,
    duration: Duration,
}

impl<'a> Planner<'a> {
    fn one_in(&mut self, chances: u64) -> bool {
        self.rng.below(chances) == 0
    }

    fn pick<'t, T>(&mut self, items: &'t [T]) -> &'t T {
        &items[self.rng.below(items.len() as u64) as usize]
    }

    fn time_below(&mut self, bound: Duration) -> Duration {
        Duration::from_millis(self.rng.below(bound.as_millis() as u64))
    }

    fn time_within(&mut self, bounds: &[u64]) -> Duration {
        let range = self.rng.below(bounds.len() as u64 - 1) as usize;
        let millis = bounds[range] + self.rng.below(bounds[range + 1] - bounds[range]);
        rounded(Duration::from_millis(millis))
    }

    fn pods_for(&self, kind: FaultKind) -> Vec<&'a PlacedPod> {
        let pods = self.topology.pods.iter();
        pods.filter(|pod| pod.can_suffer(kind)).collect()
    }

    /// Chooses this plan's kinds among those that some pod can suffer.
    fn subset(&mut self, kinds: &[FaultKind]) -> Vec<FaultKind> {
        // Follow the order of `ALL`, so that the order of the user's list does not change a plan.
        let mut tickets: Vec<FaultKind> = FaultKind::ALL
            .iter()
            .copied()
            .filter(|kind| kinds.contains(kind) && !self.pods_for(*kind).is_empty())
            .flat_map(|kind| std::iter::repeat_n(kind, weight(kind)))
            .collect();
        let size = 1 + self.rng.below(KINDS_MAX) as usize;
        let mut subset = Vec::new();
        while subset.len() < size && !tickets.is_empty() {
            let kind = *self.pick(&tickets);
            tickets.retain(|other| *other != kind);
            subset.push(kind);
        }
        subset
    }

    /// Half of the time, an incident begins during the previous one, often on the same pod.
    fn incident(&mut self, kind: FaultKind, previous: Option<Incident<'a>>) -> Incident<'a> {
        let pods = self.pods_for(kind);
        let pod = *self.pick(&pods);
        let mut incident = Incident {
            pod,
            at: self.time_below(self.window),
            duration: self.time_within(DURATIONS),
        };
        if let Some(previous) = previous
            && self.one_in(2)
        {
            let rest = self.window.saturating_sub(previous.at);
            incident.at = previous.at + self.time_below(previous.duration.min(rest));
            if pods.contains(&previous.pod) && self.one_in(2) {
                incident.pod = previous.pod;
            }
        }
        incident
    }

    /// Returns one or more simultaneous faults around a pod.
    fn faults(&mut self, kind: FaultKind, pod: &'a PlacedPod) -> Vec<WorkloadFault> {
        let percent = *self.pick(PERCENTAGES);
        match kind {
            FaultKind::Partition => self.on_links(pod, &WorkloadFault::Partition),
            FaultKind::Latency => {
                let delay = self.time_within(DELAYS);
                let jitter = if self.one_in(2) {
                    delay
                } else {
                    Duration::ZERO
                };
                self.on_links(pod, &|link| WorkloadFault::Latency {
                    link,
                    delay,
                    jitter,
                })
            }
            FaultKind::DatagramLoss => {
                self.on_links(pod, &|link| WorkloadFault::DatagramLoss { link, percent })
            }
            FaultKind::DatagramDuplication => self.on_links(pod, &|link| {
                WorkloadFault::DatagramDuplication { link, percent }
            }),
            FaultKind::DatagramReordering => self.on_links(pod, &|link| {
                WorkloadFault::DatagramReordering { link, percent }
            }),
            FaultKind::Reset => self.on_links(pod, &WorkloadFault::Reset),
            FaultKind::Silence => self.on_links(pod, &WorkloadFault::Silence),
            // Replication hides a missing sync until the replicas lose power together.
            FaultKind::Crash if self.one_in(3) => {
                let replicas = std::iter::once(pod).chain(self.siblings(pod));
                replicas
                    .map(|replica| WorkloadFault::Crash(replica.target.clone()))
                    .collect()
            }
            FaultKind::Crash => vec![WorkloadFault::Crash(self.machine(pod))],
            FaultKind::Pause => vec![WorkloadFault::Pause(self.machine(pod))],
            FaultKind::ClockSkew => {
                let skew = self.time_within(SKEWS).as_millis() as i64;
                vec![WorkloadFault::ClockSkew {
                    target: self.machine(pod),
                    millis: if self.one_in(2) { skew } else { -skew },
                }]
            }
            FaultKind::DiskErrors => vec![WorkloadFault::DiskErrors {
                target: pod.target.clone(),
                percent,
            }],
            FaultKind::DiskFull => vec![WorkloadFault::DiskFull(pod.target.clone())],
        }
    }

    /// Returns the other pods of the same workload.
    fn siblings(&self, pod: &PlacedPod) -> Vec<&'a PlacedPod> {
        let is_sibling = |other: &&PlacedPod| {
            other.target != pod.target && pod.owner.is_some() && other.owner == pod.owner
        };
        let pods = self.topology.pods.iter();
        pods.filter(is_sibling).take(REPLICAS_MAX - 1).collect()
    }

    /// Returns the pod, or sometimes its whole node if no check runs there.
    fn machine(&mut self, pod: &PlacedPod) -> FaultTarget {
        let node = FaultTarget::node(&pod.node);
        if self.one_in(4) && !self.topology.covers_check(&node) {
            node
        } else {
            pod.target.clone()
        }
    }

    fn on_links(
        &mut self,
        pod: &'a PlacedPod,
        fault: &dyn Fn(Link) -> WorkloadFault,
    ) -> Vec<WorkloadFault> {
        let mut links = self.links(pod);
        if self.one_in(3) {
            let is_inbound = self.one_in(2);
            for link in &mut links {
                link.is_one_way = true;
                if is_inbound && let Some(to) = &mut link.to {
                    std::mem::swap(&mut link.from, to);
                }
            }
        }
        links.into_iter().map(fault).collect()
    }

    fn links(&mut self, pod: &'a PlacedPod) -> Vec<Link> {
        let topology = self.topology;
        let others = topology.pods.iter().filter(|other| *other != pod);
        let others: Vec<&PlacedPod> = others.collect();
        let siblings = self.siblings(pod);
        let checks = &topology.checks;
        let to = |other: &PlacedPod| Link::between(pod.target.clone(), other.target.clone());
        match self.rng.below(10) {
            0..=2 if !others.is_empty() => {
                let other = *self.pick(&others);
                vec![to(other)]
            }
            // The replica loses its peers, but clients still reach it.
            3 | 4 if !siblings.is_empty() => siblings.into_iter().map(to).collect(),
            5 if !checks.is_empty() => vec![to(self.pick(checks))],
            6 if !checks.is_empty() => vec![Link::around(self.pick(checks).target.clone())],
            7 => vec![Link::around(FaultTarget::node(&pod.node))],
            _ => vec![Link::around(pod.target.clone())],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const WINDOW: Duration = Duration::from_secs(12);

    fn plans(kinds: &[FaultKind], topology: &Topology) -> Vec<Plan> {
        (1..=500)
            .map(|seed| draw(seed, kinds, topology, WINDOW))
            .collect()
    }

    fn words_of(plans: &[Plan]) -> Vec<String> {
        let faults = plans.iter().flat_map(Plan::faults);
        faults.map(|planned| planned.fault.to_string()).collect()
    }

    #[test]
    fn a_plan_is_valid_begins_within_the_window_and_survives_being_printed() {
        let topology = Topology::example();
        for plan in plans(FaultKind::ALL, &topology) {
            assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
            assert!((1..=8).contains(&plan.faults().len()), "{plan}");
            assert!(plan.faults().iter().all(|one| one.at < WINDOW), "{plan}");
        }
    }

    #[test]
    fn a_plan_depends_on_its_seed_but_not_on_the_order_of_the_kinds() {
        let topology = Topology::example();
        let forward = plans(&[FaultKind::Crash, FaultKind::Pause], &topology);
        let backward = plans(&[FaultKind::Pause, FaultKind::Crash], &topology);
        assert_eq!(forward, backward);
        assert!(forward.iter().collect::<BTreeSet<_>>().len() > 490);
    }

    #[test]
    fn every_kind_is_drawn_and_only_the_chosen_ones() {
        let topology = Topology::example();
        let variants = |kinds: &[FaultKind]| {
            let mut variants = Vec::new();
            for plan in plans(kinds, &topology) {
                for planned in plan.faults() {
                    let variant = std::mem::discriminant(&planned.fault);
                    if !variants.contains(&variant) {
                        variants.push(variant);
                    }
                }
            }
            variants.len()
        };
        assert_eq!(variants(FaultKind::ALL), FaultKind::ALL.len());
        assert_eq!(variants(&[FaultKind::Reset]), 1);
        assert_eq!(variants(&[]), 0);
    }

    #[test]
    fn only_the_network_of_a_check_suffers() {
        let topology = Topology::example();
        let plans = plans(FaultKind::ALL, &topology);
        for plan in &plans {
            assert_eq!(topology.check(plan), Ok(()), "{plan}");
        }
        let words = words_of(&plans);
        let has = |fault: &str| words.iter().any(|other| other == fault);
        assert!(has("partition verify-x from all others"));
        assert!(has("crash node/b"));
        assert!(!has("crash node/a") && !has("pause verify-x"));
    }

    #[test]
    fn disk_faults_go_only_to_pods_with_a_volume() {
        let mut topology = Topology::example();
        topology.pods[0].has_volume = false;
        let words = words_of(&plans(&[FaultKind::DiskFull], &topology));
        assert_eq!(
            words.iter().map(String::as_str).collect::<BTreeSet<_>>(),
            BTreeSet::from(["fill the disk of db-1", "fill the disk of db-2"])
        );
        topology.pods.truncate(1);
        let plan = draw(1, &[FaultKind::DiskFull], &topology, WINDOW);
        assert_eq!(plan, Plan::default());
    }

    /// A missing sync needs the first, and a lease that trusts the clock needs the second.
    #[test]
    fn one_seed_in_twenty_crashes_all_replicas_at_once_or_skews_a_clock_for_seconds() {
        let plans = plans(FaultKind::ALL, &Topology::example());
        let crashes_all = |plan: &&Plan| {
            plan.faults().windows(3).any(|three| {
                three.iter().all(|one| {
                    one.at == three[0].at && matches!(one.fault, WorkloadFault::Crash(_))
                })
            })
        };
        let skews = |plan: &&Plan| {
            plan.faults().iter().any(|one| {
                one.duration >= Duration::from_secs(2)
                    && matches!(
                        one.fault,
                        WorkloadFault::ClockSkew { millis, .. } if millis.abs() >= 1_000
                    )
            })
        };
        assert!(plans.iter().filter(crashes_all).count() >= plans.len() / 20);
        assert!(plans.iter().filter(skews).count() >= plans.len() / 20);
    }

    #[test]
    fn a_duration_is_rounded_to_two_digits() {
        for (millis, expected) in [(0, 0), (7, 7), (99, 99), (678, 670), (12_345, 12_000)] {
            assert_eq!(rounded(Duration::from_millis(millis)).as_millis(), expected);
        }
    }
}
