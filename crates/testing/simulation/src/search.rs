//! The order of a simulation's runs: those without faults, then each seed, and after a failure the
//! smaller plans and a replay.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{Timestamp, exact_duration};
use coracle_runtime::FaultTarget;
use coracle_why::Untested;

use crate::application::Topology;
use crate::cron::Calendar;
use crate::disruption::Disruption;
use crate::exercise::Exercise;
use crate::plan::{Plan, PlannedFault};
use crate::planner::{self, Choices};
use crate::pool::{Pool, within_budget};
use crate::problem::Problem;
use crate::profile::Profile;
use crate::report::{Detail, Finding, Progress, SimulationError, Summary};
use crate::run::{Outcome, Task, Verdict};
use crate::scenario::{Driver, Options, Scenario};
use crate::shrink::shrink;
use crate::situation::{Occurrences, Situations};

/// The seed of the run without faults. The period with faults is derived from that run, so its seed
/// must not depend on which seeds were requested. Otherwise a single seed would replay differently.
const FAULT_FREE_SEED: u64 = 0;
/// A check that ends sooner than this leaves no time for a fault.
const WINDOW_MIN: Duration = Duration::from_millis(10);
/// The maximum number of times at which the clock is started for a CronJob. Each takes a run
/// without faults, and its share of the seeds.
const CLOCK_STARTS_MAX: usize = 16;

/// Runs a simulation. `observer` is called on this thread, about ten times a second.
pub fn simulate(
    options: Options,
    driver: Driver,
    observer: &mut dyn FnMut(&Progress) -> ControlFlow<()>,
) -> Result<Summary, SimulationError> {
    let scenario = Arc::new(Scenario::new(options, driver)?);
    let mut search = Search {
        pool: Pool::new(Arc::clone(&scenario), observer),
        scenario: &scenario,
        baselines: Vec::new(),
    };
    search.baselines = search.run_baselines()?;
    search.check_faults_can_happen(&search.baselines[0])?;
    search.run_seeds()
}

struct Search<'a> {
    scenario: &'a Scenario,
    pool: Pool<'a>,
    /// One for each time at which the clock starts. It is empty only until they have all passed.
    baselines: Vec<Baseline>,
}

/// What a run without faults has shown, for the seeds whose clock starts at the same time.
struct Baseline {
    clock_start: Option<Timestamp>,
    /// How long the cluster and the application took to start.
    startup: Duration,
    /// The length of the period in which faults begin.
    window: Duration,
    profile: Profile,
    topology: Topology,
    calendar: Calendar,
}

impl Baseline {
    fn is_due_early(&self, cron_job: &FaultTarget) -> bool {
        self.calendar.is_due_early(cron_job, self.window)
    }
}

/// What no run has done so far.
struct Gaps {
    /// The groups that never ran.
    idle: BTreeSet<FaultTarget>,
    /// The same, and the Jobs and CronJobs that never finished.
    unfinished: BTreeSet<FaultTarget>,
    /// The groups that no fault hit.
    spared: BTreeSet<FaultTarget>,
    /// The updates whose new image never ran.
    updates: Vec<Disruption>,
}

impl Gaps {
    fn after(baselines: &[Baseline], updates: &[Disruption]) -> Self {
        let mut groups = BTreeSet::new();
        for baseline in baselines {
            groups.extend(baseline.topology.groups.iter().cloned());
        }
        let mut gaps = Self {
            idle: groups.clone(),
            unfinished: groups.clone(),
            spared: groups,
            updates: updates.to_vec(),
        };
        for baseline in baselines {
            gaps.add_profile(&baseline.profile);
        }
        gaps
    }

    fn add_profile(&mut self, profile: &Profile) {
        self.idle.retain(|group| !profile.has_run(group));
        self.unfinished
            .retain(|group| !profile.has_run_fully(group));
    }

    fn add_seed(&mut self, outcome: &Outcome) {
        self.add_profile(&outcome.profile);
        self.spared.retain(|group| !outcome.hit.contains(group));
        self.updates
            .retain(|update| !outcome.has_rolled_out(update));
    }
}

/// The seeds take turns with the baselines. The choice depends only on the seed, so that it
/// replays.
fn task_of(baselines: &[Baseline], seed: u64, plan: Option<Plan>) -> Task {
    let baseline = &baselines[(seed % baselines.len() as u64) as usize];
    Task {
        seed,
        clock_start: baseline.clock_start,
        window: baseline.window,
        profile: baseline.profile.clone(),
        plan,
    }
}

impl Search<'_> {
    /// Runs without faults from the usual time, and then from just before each CronJob that is not
    /// due in any run so far.
    fn run_baselines(&mut self) -> Result<Vec<Baseline>, SimulationError> {
        let usual = self.run_without_faults(None)?;
        let (early, late): (Vec<_>, Vec<_>) = usual
            .calendar
            .latest_first()
            .into_iter()
            .partition(|cron_job| usual.is_due_early(cron_job));
        let mut baselines: Vec<Baseline> = Vec::new();
        let mut starts_left = CLOCK_STARTS_MAX;
        for cron_job in late {
            if starts_left == 0 || baselines.iter().any(|one| one.is_due_early(&cron_job)) {
                continue;
            }
            starts_left -= 1;
            let time_zero = usual.calendar.just_before(&cron_job, usual.window);
            let baseline = self.run_without_faults(Some(time_zero - usual.startup))?;
            // No clock helps `@every 1h`, for example, which counts from the CronJob's creation.
            if baseline.profile.has_run(&cron_job) {
                baselines.push(baseline);
            }
        }
        if baselines.is_empty() || !early.is_empty() {
            baselines.push(usual);
        }
        Ok(baselines)
    }

    fn run_without_faults(
        &mut self,
        clock_start: Option<Timestamp>,
    ) -> Result<Baseline, SimulationError> {
        let task = Task {
            seed: FAULT_FREE_SEED,
            clock_start,
            window: self.scenario.window(Duration::ZERO),
            profile: Profile::default(),
            plan: Some(Plan::default()),
        };
        let outcome = self.pool.run(task.clone());
        let outcome = outcome.ok_or(SimulationError::Interrupted)?;
        match &outcome.verdict {
            Verdict::Passed => {}
            Verdict::Failed(problem @ Problem::NotStarted { .. }) => {
                let timeline = outcome.timeline.text(Detail::Excerpt);
                return Err(SimulationError::invalid(format!("{problem}\n{timeline}")));
            }
            _ => return Err(self.explain(outcome, &task)),
        }
        let mut topology = outcome.topology;
        for start in &outcome.profile.later_starts {
            topology.expect(&start.pod);
        }
        Ok(Baseline {
            clock_start,
            startup: outcome.timeline.origin,
            window: self.scenario.window(outcome.checks_took),
            profile: outcome.profile,
            topology,
            calendar: outcome.calendar,
        })
    }

    /// Returns whether the user expects the planner's faults, as opposed to a given plan or none.
    fn draws_faults(&self) -> bool {
        let options = &self.scenario.options;
        options.plan.is_none()
            && !options.kinds.is_empty()
            && *options.seeds().end() != FAULT_FREE_SEED
    }

    fn check_faults_can_happen(&self, fault_free: &Baseline) -> Result<(), SimulationError> {
        if !self.draws_faults() {
            return Ok(());
        }
        let topology = &fault_free.topology;
        let options = &self.scenario.options;
        for update in &options.updates {
            let checked = topology.check_fault(update);
            checked.map_err(|error| SimulationError::invalid(error.to_string()))?;
        }
        let choices = Choices {
            options,
            topology,
            profile: &fault_free.profile,
            window: fault_free.window,
        };
        let reason = if fault_free.window < WINDOW_MIN {
            format!(
                "the checks are over after {}, before any fault could happen",
                exact_duration(fault_free.window)
            )
        } else if planner::can_aim_at_startup(choices) {
            return Ok(());
        } else if topology.pods.is_empty() {
            "no pod is running apart from those of the checks".to_owned()
        } else if planner::draw(1, choices) == Plan::default() {
            "no pod can suffer these faults: disk faults need a claim or an emptyDir volume, \
             pauses and clock skews need WebAssembly, torn appends and lost names need crashes, \
             faults of stores need SQL or key-value calls, \
             and evictions, scaling and updates need a suitable workload"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(SimulationError::tests_nothing(&reason))
    }

    fn run_seeds(&mut self) -> Result<Summary, SimulationError> {
        let options = &self.scenario.options;
        let baselines = &self.baselines;
        let tasks = options.seeds().map(|seed| {
            let plan = match &options.plan {
                None if seed == FAULT_FREE_SEED => Some(Plan::default()),
                given => given.clone(),
            };
            task_of(baselines, seed, plan)
        });
        let mut tasks = within_budget(tasks, options.time_budget);
        let mut last: Option<Outcome> = None;
        let mut situations = Situations::default();
        let mut exercised =
            BTreeMap::from(Exercise::COMMON.map(|exercise| (exercise, Occurrences::default())));
        let profiles = || baselines.iter().map(|baseline| &baseline.profile);
        if profiles().any(|profile| !profile.store_users.is_empty()) {
            exercised
                .extend(Exercise::OF_STORES.map(|exercise| (exercise, Occurrences::default())));
        }
        let mut gaps = Gaps::after(baselines, &options.updates);
        let mut has_faced_faults = false;
        let found = self.pool.find(&mut tasks, &mut |outcome, progress| {
            if !matches!(outcome.verdict, Verdict::Passed) {
                return true;
            }
            if let Err(error) = situations.add_run(&outcome.timeline.trace) {
                outcome.verdict = Verdict::Invalid(SimulationError::invalid(error.to_string()));
                return true;
            }
            for (exercise, times) in &outcome.exercised {
                let occurrences = exercised.entry(*exercise).or_default();
                occurrences.times += times;
                occurrences.seeds += 1;
            }
            gaps.add_seed(outcome);
            progress.passed_seeds += 1;
            progress.faults += outcome.timeline.injected_faults();
            has_faced_faults |= self
                .scenario
                .checks_face(&outcome.actual_plan(), outcome.checks_took);
            if last.as_ref().is_none_or(|last| last.seed < outcome.seed) {
                last = Some(std::mem::take(outcome));
            }
            false
        });
        drop(tasks);
        if let Some(found) = found {
            let task = task_of(&self.baselines, found.outcome.seed, None);
            return Err(self.explain(found.outcome, &task));
        }
        let last = last.filter(|_| !self.pool.is_interrupted);
        let last = last.ok_or(SimulationError::Interrupted)?;
        if !has_faced_faults {
            self.check_expects_no_faults(&last.plan)?;
        }
        let summary = Summary {
            progress: self.pool.progress.clone(),
            untested: self.untested(&gaps, &situations),
            situations: situations.0,
            exercised,
            spared: gaps.spared,
            first_seed: options.first_seed,
            seed: last.seed,
            plan: last.plan,
            timeline: last.timeline,
        };
        if summary.untested.unaccepted().is_empty() {
            Ok(summary)
        } else {
            Err(SimulationError::Untested(Box::new(summary)))
        }
    }

    /// Returns whether there is only one seed, which cannot be expected to reach everything.
    fn is_replay(&self) -> bool {
        self.scenario.options.seed_count == Some(1)
    }

    /// Checks a simulation whose checks have met no fault. `plan` is that of its last seed.
    fn check_expects_no_faults(&self, plan: &Plan) -> Result<(), SimulationError> {
        let expects_faults = if self.draws_faults() {
            // A seed whose triggers have all missed must still replay.
            !self.is_replay()
        } else {
            !plan.faults().is_empty()
        };
        if !expects_faults {
            return Ok(());
        }
        let is_conditional = |planned: &PlannedFault| {
            planned.trigger.is_some()
                || planned.if_busiest.is_some()
                || planned.fault.names_workload()
        };
        let reason = if plan.faults().iter().any(is_conditional) {
            "no fault was injected while the checks ran; a fault is skipped if its calls \
             don't happen in time, if its pod is not the busiest, or if its workload is idle"
        } else {
            "the checks are over before the first fault"
        };
        Err(SimulationError::tests_nothing(reason))
    }

    /// Lists what the seeds have not tested.
    fn untested(&self, gaps: &Gaps, situations: &Situations) -> Untested {
        let options = &self.scenario.options;
        let mut untested = options.untested.clone();
        for group in &gaps.idle {
            untested.add(group.to_string(), "it never ran");
        }
        for group in gaps.unfinished.difference(&gaps.idle) {
            let reason = if self.scenario.checks_afterwards() {
                "it never finished; try a longer --duration"
            } else {
                "it never finished, because a run ends with its checks if crashes are allowed"
            };
            untested.add(group.to_string(), reason);
        }
        if self.is_replay() {
            return untested;
        }
        for update in &gaps.updates {
            if let Disruption::Update { to, .. } = update {
                let reason = "no seed rolled it out; try more seeds, or fewer kinds of faults";
                untested.add(format!("image/{to}"), reason);
            }
        }
        if self.draws_faults() {
            for group in &gaps.spared {
                let reason = "no fault hit it; try more seeds, or other faults";
                untested.add(group.to_string(), reason);
            }
        }
        for name in situations.missed() {
            let reason = "it never occurred; try more seeds, or other faults";
            untested.add(format!("situation/{name}"), reason);
        }
        let passed = self.pool.progress.passed_seeds;
        if let Some(count) = options.seed_count
            && options.time_budget.is_some()
            && passed < count
        {
            let reason = format!("the time budget was used up after {passed} of {count} seeds");
            untested.add(Untested::SKIPPED_RUNS, reason);
        }
        untested
    }

    /// Turns a run of `task` that has not passed into an error. A failure is first shrunk and
    /// replayed.
    fn explain(&mut self, outcome: Outcome, task: &Task) -> SimulationError {
        let used_plan = outcome.used_plan();
        let problem = match outcome.verdict {
            Verdict::Failed(problem) => problem,
            Verdict::Invalid(error) => return error,
            Verdict::Passed | Verdict::Stopped => return SimulationError::Interrupted,
        };
        self.pool.progress.failing_seed = Some(outcome.seed);
        let mut finding = Finding {
            seed: outcome.seed,
            problem,
            plan: outcome.plan,
            timeline: outcome.timeline,
            is_smallest: false,
            is_unstable: false,
        };
        // Each further run that stalls would take a minute, and might leave a busy thread behind.
        if finding.problem != Problem::Stalled {
            if self.scenario.options.plan.is_none() {
                self.shrink(&mut finding, task, used_plan);
            }
            self.replay(&mut finding, task);
        }
        SimulationError::Bug(Box::new(finding))
    }

    /// `used_plan` has the faults that were injected before the failure.
    fn shrink(&mut self, finding: &mut Finding, task: &Task, used_plan: Plan) {
        let original = finding.problem.clone();
        let whole_plan = finding.plan.clone();
        let mut first_failing = |plans: &[Plan]| {
            let tasks: Vec<Task> = plans.iter().map(|plan| task.with_plan(plan)).collect();
            let found = self.pool.find(&mut tasks.into_iter(), &mut |outcome, _| {
                matches!(&outcome.verdict, Verdict::Failed(problem) if problem.is_like(&original))
            })?;
            if let Verdict::Failed(problem) = found.outcome.verdict {
                finding.problem = problem;
            }
            finding.timeline = found.outcome.timeline;
            Some(found.index)
        };
        let is_enough =
            used_plan != whole_plan && first_failing(std::slice::from_ref(&used_plan)).is_some();
        let plan = if is_enough { used_plan } else { whole_plan };
        finding.plan = shrink(plan, &mut first_failing);
        finding.is_smallest = !self.pool.is_interrupted;
    }

    /// Confirms that the plan gives the same problem and the same timeline again.
    fn replay(&mut self, finding: &mut Finding, task: &Task) {
        if let Some(again) = self.pool.run(task.with_plan(&finding.plan)) {
            let is_same_problem =
                matches!(&again.verdict, Verdict::Failed(problem) if *problem == finding.problem);
            finding.is_unstable = !is_same_problem || again.timeline != finding.timeline;
        }
    }
}
