//! The randomly drawn plan of a run: its sizes, its probabilities and the frequency of each fault.

use std::fmt;
use std::time::Duration;

use coracle_base::Rng;

use super::Fault;
use super::drill::Drill;
use super::drill::claims::ClaimDrill;
use super::storage::StoragePlan;
use super::workloads::{WORKLOADS, Workload};
use crate::{Mutation, NetworkConditions};

/// The longest run of a flapping container, in microseconds. This is much less than it needs to
/// become available.
const FLAP_MAX: u64 = 3_000_000;
/// The salt that separates a plan's draws from its run's.
const SEED_SALT: u64 = 0x706c_616e;
/// The salt of the draws for the workloads beside Deployments.
const WORKLOAD_SALT: u64 = 0x776f_726b;
/// The maximum relative weight of a kind of fault.
const WEIGHT_MAX: u64 = 8;
/// The extra weight of the fault that exposes a mutation.
const MUTATION_WEIGHT: u64 = 60;
/// The extra weight of repairs.
const REPAIR_WEIGHT: u64 = 6;

/// Whether a run includes the drill for replicated claims, which has a cluster of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claims {
    Without,
    With,
    Only,
}

/// A run's options, all of them drawn from its seed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Plan {
    /// The run's seed.
    pub seed: u64,
    /// The initial number of members. A single member stays alone.
    pub members: usize,
    /// The number of nodes that run pods.
    pub nodes: usize,
    /// How often a client begins an operation, on average.
    pub operation_every: Duration,
    /// The mean interval between faults or repairs.
    pub fault_every: Duration,
    /// The interval between changes of workloads.
    pub work_every: Duration,
    /// How many of the last events are printed when the run fails.
    pub trace_lines: usize,
    /// The deliberate fault of the driver; none by default.
    pub mutation: Option<Mutation>,
    /// The mean interval between bursts of administrative operations, if the run has any.
    pub(super) admin_every: Option<Duration>,
    /// Whether the cluster has a shared address.
    pub(super) has_address: bool,
    /// Whether guests use the key-value store.
    pub(super) has_guests: bool,
    /// The disaster drill that runs first, in a cluster of its own.
    pub(super) drill: Option<Drill>,
    pub(super) claims: Claims,
    pub(super) registers: u64,
    /// The shares of reads and deletions among operations, in thousandths. The rest are writes.
    pub(super) reads: u64,
    pub(super) deletions: u64,
    pub(super) snapshot_after: usize,
    pub(super) tail: u64,
    pub(super) window: Duration,
    pub(super) disk: (Duration, Duration),
    pub(super) network_conditions: NetworkConditions,
    pub(super) skew: Vec<Duration>,
    pub(super) ready_after: Duration,
    pub(super) stop_after: Option<Duration>,
    /// How long a crashing container and a flapping container run.
    pub(super) crash_after: Duration,
    pub(super) flap_after: Duration,
    /// How long a flapping container runs before it listens.
    pub(super) flap_listens_after: Duration,
    /// The `minReadySeconds` of Deployments during rollouts.
    pub(super) min_ready: u64,
    /// The longest pause of a process, and the largest clock jump.
    pub(super) pause_max: Duration,
    pub(super) jump_max: Duration,
    /// How much slower a slow disk is.
    pub(super) slow_factor: u32,
    /// The minimum number of faults.
    pub(super) faults_least: u64,
    /// Each kind of fault with its weight.
    pub(super) faults: Vec<(Fault, u64)>,
    /// The workloads beside Deployments, and the interval between their changes.
    pub(super) workloads: Vec<&'static Workload>,
    pub(super) change_every: Duration,
    pub(super) has_quota: bool,
    /// The share of workload requests that a webhook rejects, in thousandths, and its latency. With
    /// 0, there is no webhook.
    pub(super) refusals: u64,
    pub(super) webhook_takes: Duration,
    /// `None` if the members have no nodes of their own.
    pub(super) storage: Option<StoragePlan>,
}

impl Plan {
    /// The plan of a seed.
    pub fn drawn(seed: u64) -> Self {
        let mut plan = Self::basic(seed);
        let rng = &mut Rng::seeded(seed ^ WORKLOAD_SALT);
        plan.faults.push((Fault::WallClockJump, weight(rng)));
        plan.drill = Drill::drawn(seed);
        // Another cluster takes time, so only every fourth seed has it.
        if seed % 4 == 2 {
            plan.claims = Claims::With;
        }
        Self {
            workloads: WORKLOADS
                .iter()
                .filter(|_| plan.nodes > 0 && rng.below(2) == 0)
                .collect(),
            change_every: micros(rng, 500_000, 3_000_000),
            has_quota: rng.below(2) == 0,
            refusals: [0, 0, 50, 300][rng.below(4) as usize],
            webhook_takes: micros(rng, 0, 200_000),
            storage: StoragePlan::drawn(seed),
            admin_every: super::admin::drawn_interval(seed),
            has_address: seed % 2 == 1,
            has_guests: seed % 3 == 1,
            ..plan
        }
    }

    /// Only the drill for replicated claims. If [`Self::drawn`] includes one for this seed, it is
    /// the same.
    pub fn claims(seed: u64) -> Self {
        Self {
            claims: Claims::Only,
            ..Self::drawn(seed)
        }
    }

    /// The plan of a seed with only registers and Deployments, which suffice to test a driver.
    fn basic(seed: u64) -> Self {
        let rng = &mut Rng::seeded(seed ^ SEED_SALT);
        let members = [5, 3, 3, 3, 3, 3, 1, 1][rng.below(8) as usize];
        // Half of the runs have pods, which cost most of the time.
        let nodes = [0, 0, 2, 3][rng.below(4) as usize];
        let least = micros(rng, 50, 300);
        let mut faults: Vec<(Fault, u64)> = Fault::LOCAL
            .iter()
            .map(|fault| (*fault, weight(rng)))
            .collect();
        // Every plan has at least one fault, and some repairs.
        for (fault, weight) in &mut faults {
            *weight += if fault.is_disruptive() {
                u64::from(*fault == Fault::Crash)
            } else {
                REPAIR_WEIGHT
            };
        }
        Self {
            seed,
            members,
            nodes,
            operation_every: micros(rng, 80_000, 280_000),
            fault_every: micros(rng, 800_000, 4_000_000),
            work_every: micros(rng, 2_000_000, 8_000_000),
            trace_lines: crate::trace::LINES,
            mutation: None,
            admin_every: None,
            has_address: false,
            has_guests: false,
            drill: None,
            claims: Claims::Without,
            registers: 8 + rng.below(8),
            reads: 200 + rng.below(500),
            deletions: rng.below(100),
            snapshot_after: [64 << 10, 256 << 10, 64 << 20][rng.below(3) as usize],
            tail: rng.below(40),
            window: Duration::from_secs([10, 30, 300][rng.below(3) as usize]),
            disk: (least, least + micros(rng, 300, 8_000)),
            network_conditions: network_conditions(rng),
            skew: (0..members.max(3))
                .map(|_| micros(rng, 0, 400_000))
                .collect(),
            ready_after: micros(rng, 0, 3_000_000),
            stop_after: [Some(Duration::ZERO), Some(Duration::from_secs(3)), None]
                [rng.below(3) as usize],
            crash_after: micros(rng, 0, 900_000),
            flap_after: micros(rng, 1_200_000, FLAP_MAX),
            pause_max: micros(rng, 500_000, 6_000_000),
            jump_max: micros(rng, 1_000_000, 600_000_000),
            slow_factor: 10 + rng.below(200) as u32,
            faults_least: super::FAULTS,
            faults,
            flap_listens_after: [Duration::ZERO, Duration::from_secs(1)][rng.below(2) as usize],
            min_ready: [0, super::roll::MIN_READY][rng.below(2) as usize],
            workloads: Vec::new(),
            change_every: Duration::MAX,
            has_quota: false,
            refusals: 0,
            webhook_takes: Duration::ZERO,
            storage: None,
        }
    }

    /// The plan of a seed with a mutation. It stresses the fault that exposes the mutation, so a
    /// few seeds suffice.
    #[must_use]
    pub fn against(mutation: Mutation, seed: u64) -> Self {
        if mutation.needs_drill() {
            // The ordinary swarm must find these without any help.
            return Self {
                mutation: Some(mutation),
                claims: Claims::Without,
                ..Self::drawn(seed)
            };
        }
        if mutation.needs_claims() {
            return Self {
                mutation: Some(mutation),
                ..Self::claims(seed)
            };
        }
        let mut plan = Self {
            mutation: Some(mutation),
            admin_every: super::admin::interval_against(mutation),
            has_address: mutation == Mutation::AddressOutlivesProcess,
            has_guests: mutation.needs_guests(),
            ..Self::basic(seed)
        };
        // Most mutations concern replication, which a single member lacks.
        plan.members = if mutation == Mutation::EmptyStoreRead {
            1
        } else {
            plan.members.max(3)
        };
        let shown_by = match mutation {
            Mutation::AckBeforeFsync => Some(Fault::LoseMajority),
            Mutation::VoteForgotten => Some(Fault::Flap),
            Mutation::OldLeaderActs => Some(Fault::CutWorkingLeader),
            _ => None,
        };
        for (fault, weight) in &mut plan.faults {
            *weight += if shown_by == Some(*fault) {
                MUTATION_WEIGHT
            } else {
                0
            };
        }
        if matches!(mutation, Mutation::OldLeaderActs | Mutation::ReadyAtOnce) {
            plan.nodes = plan.nodes.max(2);
        }
        if mutation.concerns_storage() {
            plan.nodes = 0;
            plan.storage = Some(StoragePlan::of(seed));
        }
        plan
    }

    /// Three members without pods and faults in a good network, whose clients begin ten operations
    /// a second. It measures the simulator's own cost, with everything checked.
    #[must_use]
    pub fn steady(seed: u64) -> Self {
        let never = Duration::from_hours(1);
        Self {
            members: 3,
            nodes: 0,
            operation_every: Duration::from_millis(100),
            fault_every: never,
            work_every: never,
            faults_least: 0,
            registers: 16,
            network_conditions: super::healthy_network(),
            faults: Vec::new(),
            ..Self::basic(seed)
        }
    }
}

/// Draws network conditions anywhere between good and bad.
pub(super) fn network_conditions(rng: &mut Rng) -> NetworkConditions {
    NetworkConditions {
        loss: rng.below(80),
        duplicates: rng.below(80),
        delay: micros(rng, 1_000, 50_000),
    }
}

/// Draws a fault's weight, which is zero in a third of the plans.
fn weight(rng: &mut Rng) -> u64 {
    if rng.below(3) == 0 {
        0
    } else {
        1 + rng.below(WEIGHT_MAX)
    }
}

/// Draws a duration between two limits given in microseconds.
pub(super) fn micros(rng: &mut Rng, least: u64, most: u64) -> Duration {
    Duration::from_micros(least + rng.below(most - least))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            members,
            nodes,
            operation_every,
            fault_every,
            work_every,
            registers,
            reads,
            ..
        } = self;
        writeln!(f, "seed {seed}: {members} members, {nodes} nodes")?;
        writeln!(
            f,
            "  an operation every {operation_every:?}: {reads} of 1000 read one of {registers} registers"
        )?;
        writeln!(
            f,
            "  and {} delete; a fault every {fault_every:?}, work every {work_every:?}",
            self.deletions
        )?;
        let after = self.snapshot_after;
        let tail = self.tail;
        let window = self.window;
        writeln!(
            f,
            "  snapshots after {after} bytes with {tail} entries behind, a window of {window:?}"
        )?;
        writeln!(
            f,
            "  disk {:?}, slow {} times; {:?}",
            self.disk, self.slow_factor, self.network_conditions
        )?;
        writeln!(
            f,
            "  clocks ahead {:?}, jumps up to {:?}, pauses up to {:?}",
            self.skew, self.jump_max, self.pause_max
        )?;
        let ready = self.ready_after;
        let stop = self.stop_after;
        writeln!(
            f,
            "  containers ready after {ready:?} and stopped after {stop:?}"
        )?;
        let crash = self.crash_after;
        let flap = self.flap_after;
        let listens = self.flap_listens_after;
        writeln!(
            f,
            "  those that crash after {crash:?}, those that flap after {flap:?} and listen after {listens:?}"
        )?;
        writeln!(f, "  rolled with at least {} ready seconds", self.min_ready)?;
        if let Some(interval) = self.admin_every {
            writeln!(f, "  administered every {interval:?}")?;
        }
        if let Some(drill) = &self.drill {
            writeln!(f, "  a drill: {drill}")?;
        }
        if self.claims != Claims::Without {
            writeln!(f, "  replicated claims: {}", ClaimDrill::drawn(self.seed))?;
        }
        if !self.workloads.is_empty() {
            let objects: Vec<&str> = self
                .workloads
                .iter()
                .map(|workload| workload.object)
                .collect();
            writeln!(
                f,
                "  {} with a change every {:?}",
                objects.join(", "),
                self.change_every
            )?;
            let Self {
                has_quota,
                refusals,
                webhook_takes,
                ..
            } = self;
            writeln!(
                f,
                "  a quota: {has_quota}; a webhook refuses {refusals} of 1000 after {webhook_takes:?}"
            )?;
        }
        if let Some(storage) = &self.storage {
            writeln!(f, "  {storage}")?;
        }
        let faults = self.faults.iter().filter(|(_, weight)| *weight > 0);
        let faults: Vec<String> = faults
            .map(|(fault, weight)| format!("{fault:?} {weight}"))
            .collect();
        write!(f, "  faults: {}", faults.join(", "))
    }
}
