//! The options of a simulation, and their validation.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::Timestamp;
use coracle_manifest::Manifest;
use coracle_member::member_set::MemberSet;
use coracle_member_handle::ClusterResult;
use coracle_runtime::{FaultTarget, canonical_image_name};
use coracle_why::Untested;
use futures_util::future::LocalBoxFuture;

use crate::application::workload_target;
use crate::disruption::Disruption;
use crate::job::CheckJob;
use crate::kind::FaultKind;
use crate::plan::{Plan, TIME_MAX};
use crate::report::SimulationError;

/// The default limit on each wait.
const TIMEOUT: Duration = Duration::from_mins(5);
/// The default length of the period with faults, if no check runs during it.
const DURATION: Duration = Duration::from_secs(30);
/// The default number of seeds, unless there is a time budget.
const SEEDS: u64 = 100;
/// The maximum number of threads, each of which holds a whole cluster.
const THREADS_MAX: usize = 64;

/// The result of a check that is a closure.
pub type CheckResult = Result<(), Box<dyn std::error::Error>>;
type Action = Box<dyn Fn(Arc<MemberSet>) -> LocalBoxFuture<'static, CheckResult> + Send + Sync>;
type Started = LocalBoxFuture<'static, ClusterResult<Arc<MemberSet>>>;
type Applied = LocalBoxFuture<'static, ClusterResult<()>>;

/// A check that the host's code performs.
pub struct Closure {
    pub name: String,
    pub action: Action,
}

impl fmt::Debug for Closure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// What the crate `coracle` provides from the cluster's builder.
#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct Driver {
    /// Starts a cluster under virtual time, with a trace. The arguments are its seed, and the time
    /// at which its clock starts unless that is the default.
    pub start: Box<dyn Fn(u64, Option<Timestamp>) -> Started + Send + Sync>,
    pub apply: fn(Arc<MemberSet>, Manifest) -> Applied,
    /// The image names of the host's functions.
    pub functions: Vec<String>,
}

/// The options, not yet validated. `Simulation` fills them in, and its methods document each one.
#[derive(Debug)]
pub struct Options {
    pub manifest: Manifest,
    pub jobs: Vec<String>,
    pub checks_crashes: bool,
    pub during: Vec<Closure>,
    pub after: Vec<Closure>,
    pub first_seed: u64,
    pub seed_count: Option<u64>,
    pub time_budget: Option<Duration>,
    pub kinds: Vec<FaultKind>,
    pub updates: Vec<Disruption>,
    pub plan: Option<Plan>,
    pub duration: Option<Duration>,
    pub timeout: Duration,
    pub threads: usize,
    pub stall_timeout: Option<Duration>,
    /// It has no entries yet, only the names that the user accepts.
    pub untested: Untested,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            manifest: Manifest::default(),
            jobs: Vec::new(),
            checks_crashes: true,
            during: Vec::new(),
            after: Vec::new(),
            first_seed: 1,
            seed_count: None,
            time_budget: None,
            kinds: FaultKind::ALL.to_vec(),
            updates: Vec::new(),
            plan: None,
            duration: None,
            timeout: TIMEOUT,
            threads: 0,
            stall_timeout: None,
            untested: Untested::default(),
        }
    }
}

impl Options {
    /// Returns whether a Job or a closure runs during the faults.
    fn checks_during(&self) -> bool {
        !self.jobs.is_empty() || !self.during.is_empty()
    }

    /// Returns whether a seed's faults may go on after the window, until the checks are over. Faults
    /// slow a check down, so its last steps would otherwise never meet one.
    pub(crate) fn allows_extension(&self) -> bool {
        self.checks_during() && self.duration.is_none() && self.plan.is_none()
    }

    /// Returns how many seeds run at most, or `None` if only the time budget limits them.
    pub(crate) fn seeds_max(&self) -> Option<u64> {
        let default = self.time_budget.is_none().then_some(SEEDS);
        self.seed_count.or(default)
    }

    pub(crate) fn seeds(&self) -> RangeInclusive<u64> {
        let further = self.seeds_max().unwrap_or(u64::MAX).saturating_sub(1);
        self.first_seed..=self.first_seed.saturating_add(further)
    }
}

/// The setup that all runs share.
pub(crate) struct Scenario {
    /// The options. Their manifest lacks the Jobs that are checks.
    pub(crate) options: Options,
    pub(crate) driver: Driver,
    pub(crate) jobs: Vec<CheckJob>,
}

impl Scenario {
    pub(crate) fn new(mut options: Options, driver: Driver) -> Result<Self, SimulationError> {
        if options.seed_count == Some(0) {
            return Err(SimulationError::invalid("there is no seed to run"));
        }
        let is_in_range = |time: Duration| !time.is_zero() && time <= TIME_MAX;
        if !is_in_range(options.timeout) || !options.duration.is_none_or(is_in_range) {
            return Err(SimulationError::invalid(
                "the duration and the timeout must be longer than zero and at most 24h",
            ));
        }
        if !options.updates.is_empty() && !options.kinds.contains(&FaultKind::Update) {
            return Err(SimulationError::invalid(
                "no seed would roll out the new image; add `update` to the kinds of faults",
            ));
        }
        let mut jobs: Vec<CheckJob> = Vec::new();
        for name in &options.jobs {
            if jobs.iter().all(|job| job.name != *name) {
                jobs.push(CheckJob::take(name, &mut options.manifest)?);
            }
        }
        let has_own_checks =
            !jobs.is_empty() || !options.during.is_empty() || !options.after.is_empty();
        if !options.checks_crashes && !has_own_checks {
            return Err(SimulationError::tests_nothing(
                "crashes are allowed, and there is no other check",
            ));
        }
        if options.threads == 0 {
            options.threads = std::thread::available_parallelism().map_or(1, usize::from);
        }
        options.threads = options.threads.min(THREADS_MAX);
        Ok(Self {
            options,
            driver,
            jobs,
        })
    }

    /// Returns the Jobs that are checks.
    pub(crate) fn checks(&self) -> Vec<FaultTarget> {
        self.jobs
            .iter()
            .filter_map(|job| workload_target(&job.key))
            .collect()
    }

    /// Returns the canonical image names of the host's functions.
    pub(crate) fn functions(&self) -> Vec<String> {
        let images = self.driver.functions.iter();
        images
            .filter_map(|image| canonical_image_name(image).ok())
            .collect()
    }

    /// Returns the length of the period in which faults begin. `checks_took` is how long the Jobs
    /// and the closures ran without faults.
    pub(crate) fn window(&self, checks_took: Duration) -> Duration {
        match self.options.duration {
            Some(duration) => duration,
            None if !self.options.checks_during() => DURATION,
            None => checks_took,
        }
    }

    /// Returns whether the user's checks can notice a fault of this plan. `checks_took` is how long
    /// the Jobs and the closures ran under it.
    pub(crate) fn checks_face(&self, plan: &Plan, checks_took: Duration) -> bool {
        let may_end_early = self.options.checks_during() && self.options.after.is_empty();
        let first = plan.faults().first();
        first.is_some_and(|first| !may_end_early || first.at <= checks_took)
    }

    /// Returns whether a run goes on after the Jobs and the closures that face the faults.
    pub(crate) fn checks_afterwards(&self) -> bool {
        self.options.checks_crashes || !self.options.after.is_empty()
    }
}
