//! Swarm testing: whole clusters whose options are all drawn from one seed. A run has two phases.
//! First, faults are injected under load, and all invariants must hold. Then the swarm heals a
//! quorum and later all members, and the cluster must recover in time. Some seeds also run a
//! disaster drill with workers, or one with replicated claims.
//!
//! Invariants are checked after every event and a violation panics, so a run that returns has
//! passed. Clocks and threads are left to the caller.

mod address;
mod admin;
mod drill;
mod fault;
mod heal;
mod load;
mod plan;
mod roll;
mod storage;
mod workloads;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coracle_base::Rng;

use crate::{LinkSpeed, MemberId, NetworkConditions, Script, TestCluster, Ticket, Totals};

use drill::claims::ClaimDrill;
use fault::Fault;
use plan::Claims;
pub use plan::Plan;

/// The minimum duration of the first phase.
pub const PHASE: Duration = Duration::from_mins(1);
/// The minimum number of client operations in the first phase.
pub const OPERATIONS: u64 = 200;
/// The minimum number of faults in the first phase.
pub const FAULTS: u64 = 10;
/// The salt that separates a run's draws from its world's.
const SEED_SALT: u64 = 0x73_7761_726d;

/// The result of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The run's seed.
    pub seed: u64,
    /// The counts of occurrences.
    pub totals: Totals,
    /// The virtual time that passed.
    pub elapsed: Duration,
    /// The number of events.
    pub events: u64,
    /// The number of client operations on registers.
    pub operations: u64,
    /// The number of faults.
    pub faults: u64,
    /// A digest of all events.
    pub digest: String,
}

impl Report {
    /// Combines the reports of two clusters with the same seed.
    fn plus(self, other: Self) -> Self {
        Self {
            seed: self.seed,
            totals: self.totals.plus(&other.totals),
            elapsed: self.elapsed + other.elapsed,
            events: self.events + other.events,
            operations: self.operations + other.operations,
            faults: self.faults + other.faults,
            digest: format!("{}+{}", self.digest, other.digest),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            elapsed,
            events,
            operations,
            faults,
            digest,
            ..
        } = self;
        let seconds = elapsed.as_secs_f64();
        write!(
            f,
            "seed {seed}: {seconds:.3} s, {events} events, {operations} operations, {faults} faults, {digest}"
        )
    }
}

/// Runs a seed.
///
/// # Panics
///
/// When an invariant fails.
pub fn run(seed: u64) -> Report {
    Plan::drawn(seed).run()
}

impl Plan {
    /// Runs the plan.
    ///
    /// # Panics
    ///
    /// When an invariant fails.
    pub fn run(&self) -> Report {
        let run_claims = || ClaimDrill::drawn(self.seed).run(self);
        match self.claims {
            Claims::Without => self.run_without_claims(),
            Claims::With => self.run_without_claims().plus(run_claims()),
            Claims::Only => run_claims(),
        }
    }

    fn run_without_claims(&self) -> Report {
        let drill = self.drill.as_ref().map(|drill| drill.run(self));
        let mut run = Run::begin(self);
        run.begin_administration();
        run.begin_address();
        run.begin_storage();
        run.begin_workloads();
        run.under_faults();
        run.heal_a_quorum();
        run.heal_all();
        run.check_address_is_held();
        run.end_storage();
        run.check_keys_spread();
        run.end_workloads();
        run.roll_out();
        run.check_attacks();
        run.restore_a_backup();
        drill.into_iter().fold(run.end(), Report::plus)
    }
}

/// A run in progress.
#[derive(Debug)]
struct Run<'a> {
    plan: &'a Plan,
    c: TestCluster,
    rng: Rng,
    /// The generator for the commands about volumes and images.
    storage_rng: Rng,
    admins: admin::Administrators,
    faults: u64,
    operations: u64,
    /// The last value written. The linearizability check requires that no value is written twice.
    value: u64,
    /// The members whose removal was requested.
    removed: Vec<MemberId>,
    dead_nodes: Vec<String>,
    cut_nodes: Vec<String>,
    /// The requests about workloads, each of which must complete.
    tickets: Vec<Ticket>,
    /// Requests that must not be stored.
    attacks: Vec<Ticket>,
    /// How many requests the webhook has rejected.
    refused: Arc<AtomicU64>,
}

impl<'a> Run<'a> {
    fn begin(plan: &'a Plan) -> Self {
        let flaps = Script {
            ready_after: plan.flap_listens_after,
            stop_after: plan.stop_after,
            ..Script::exits(plan.flap_after, 1)
        };
        let mut builder = TestCluster::members(plan.members);
        if plan.storage.is_some() {
            builder = builder.member_nodes();
        }
        let part = match plan.claims {
            Claims::Only => " --claims",
            Claims::With | Claims::Without => "",
        };
        let mut c = builder
            .nodes(plan.nodes)
            .seed(plan.seed)
            .snapshot_after(plan.snapshot_after)
            .tail(plan.tail)
            .window(plan.window)
            .disk(plan.disk.0, plan.disk.1)
            .trace_lines(plan.trace_lines)
            .mutation(plan.mutation)
            .replay(format!(
                "cargo run --release -p coracle-swarm -- --seed {}{part}",
                plan.seed
            ))
            .script("v1", Script::ready_after(plan.ready_after))
            .script(
                "v2",
                Script {
                    stop_after: plan.stop_after,
                    ..Script::ready_after(plan.ready_after)
                },
            )
            .script("slow", Script::ready_after(plan.ready_after * 10))
            .script("crashes", Script::exits(plan.crash_after, 1))
            .script("flaps", flaps)
            .script("completes", Script::exits(plan.flap_after, 0))
            .build();
        for (id, ahead) in c.member_ids().into_iter().zip(&plan.skew) {
            c.skew_clock(id, *ahead);
        }
        c.follow("configmaps", Some("default"));
        c.follow("pods", None);
        let rng = Rng::seeded(plan.seed ^ SEED_SALT);
        Self {
            plan,
            c,
            rng,
            storage_rng: Rng::seeded(plan.seed ^ storage::RUN_SALT),
            admins: admin::Administrators::new(plan.seed),
            faults: 0,
            operations: 0,
            value: 0,
            removed: Vec::new(),
            dead_nodes: Vec::new(),
            cut_nodes: Vec::new(),
            tickets: Vec::new(),
            attacks: Vec::new(),
            refused: Arc::default(),
        }
    }

    fn under_faults(&mut self) {
        // The links stay slow, so the checks after the faults also prove progress on them.
        match self.plan.seed % 16 {
            0 => self.c.set_link_speed(LinkSpeed::SLOWEST),
            8 => self.c.set_link_speed(LinkSpeed::WIRELESS),
            _ => {}
        }
        self.c.set_network(self.plan.network_conditions);
        let begun = self.c.elapsed();
        let mut change = if self.plan.workloads.is_empty() {
            Duration::MAX
        } else {
            begun
        };
        let mut command = self.plan.storage.map_or(Duration::MAX, |_| begun);
        let [mut operation, mut fault, mut work] = [begun; 3];
        while self.c.elapsed() < begun + PHASE
            || self.operations < OPERATIONS
            || self.faults < self.plan.faults_least
        {
            let next = operation.min(fault).min(work).min(change).min(command);
            self.c.run_for(next.saturating_sub(self.c.elapsed()));
            if next == operation {
                self.operate();
                self.administer();
                if self.plan.has_guests {
                    self.c.world.request_guest();
                }
                operation = next + self.jittered(self.plan.operation_every);
            } else if next == fault {
                self.inject();
                self.change_address_candidates();
                fault = next + self.jittered(self.plan.fault_every);
            } else if let Some(storage) = self.plan.storage.filter(|_| next == command) {
                self.use_storage();
                command = next + self.jittered(storage.command_every);
            } else if next == change {
                self.change_workload();
                change = next + self.jittered(self.plan.change_every);
            } else {
                self.work();
                work = next + self.jittered(self.plan.work_every);
            }
        }
    }

    /// Draws a duration between half and one and a half times `time`.
    fn jittered(&mut self, time: Duration) -> Duration {
        time / 2 + Duration::from_micros(self.rng.below(time.as_micros() as u64))
    }

    fn pick<T: Clone>(&mut self, among: &[T]) -> T {
        among[self.rng.below(among.len() as u64) as usize].clone()
    }

    /// Injects or ends one fault, chosen by weight. Draws again if the fault is not possible right
    /// now.
    fn inject(&mut self) {
        let sum: u64 = self.plan.faults.iter().map(|(_, weight)| *weight).sum();
        for _ in 0..8 {
            let mut drawn = self.rng.below(sum);
            let chosen = self.plan.faults.iter().find(|(_, weight)| {
                let here = drawn < *weight;
                drawn = drawn.saturating_sub(*weight);
                here
            });
            let Some((fault, _)) = chosen else { return };
            if fault.inject(self) {
                self.faults += u64::from(fault.is_disruptive());
                return;
            }
        }
    }

    fn end(self) -> Report {
        Report {
            seed: self.plan.seed,
            totals: self.c.totals(),
            elapsed: self.c.elapsed(),
            events: self.c.steps(),
            operations: self.operations,
            faults: self.faults,
            digest: self.c.trace_digest(),
        }
    }
}

/// A healthy home network.
fn healthy_network() -> NetworkConditions {
    NetworkConditions::default()
}
