//! The fault search that finds bugs in a controller: its scenario and the order of its runs.

use std::fmt;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_server::fault::Subject;
use coracle_testing::client::boxed;
use coracle_testing::compare::{Comparison, Ignored};
use coracle_testing::objects::Objects;
use coracle_testing::report::{REPLAY, plan_text, report};
use coracle_testing::run::{Invariant, Run, Scenario, Step, StepResult, Verdict};
use coracle_testing::{idle, plans};
use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::{Cluster, ClusterBuilder, ClusterClock, Error, Fault, IntoManifest, Manifest};

/// The default quiet period. It exceeds the five minutes after which many controllers retry a
/// failed reconcile.
const QUIET_PERIOD: Duration = Duration::from_mins(6);
/// The maximum number of threads, each of which holds a whole cluster.
const THREADS_MAX: usize = 64;
/// The stack size of a main thread on Linux, because the first runs may have used that thread.
const STACK_BYTES: usize = 8 << 20;

/// Finds bugs in a controller by injecting faults.
///
/// The search runs the controller through a scenario without faults, and then once for each
/// [`Fault`] at each of its writes and watch events. After each step, every run must reach the same
/// state as the fault-free run. See `docs/guides/testing.md` for a guide.
///
/// ```
/// use futures_util::StreamExt as _;
/// use k8s_openapi::api::core::v1::{Namespace, Secret};
/// use kube::runtime::{WatchStreamExt as _, watcher};
/// use kube::{Api, ResourceExt as _};
///
/// /// Gives each team's namespace a Secret, but drops errors.
/// async fn controller(client: kube::Client) {
///     let namespaces = Api::<Namespace>::all(client.clone());
///     let config = watcher::Config::default().labels("team");
///     let mut teams = watcher(namespaces, config)
///         .default_backoff()
///         .applied_objects()
///         .boxed();
///
///     while let Some(team) = teams.next().await {
///         let Ok(team) = team else { continue };
///         let mut key = Secret::default();
///         key.metadata.name = Some("key".into());
///         let secrets = Api::<Secret>::namespaced(client.clone(), &team.name_any());
///
///         // This is the bug: a failed write is never retried.
///         let _ = secrets.create(&Default::default(), &key).await;
///     }
/// }
///
/// let team = "
/// apiVersion: v1
/// kind: Namespace
/// metadata:
///   name: red
///   labels:
///     team: red
/// ";
/// let failure = coracle::Search::new(coracle::Cluster::builder(), controller)
///     .apply(team)
///     .run()
///     .unwrap_err();
/// assert_eq!(failure.problems(), ["Secret red/key is missing"]);
/// ```
#[must_use = "a search does nothing until `run`"]
pub struct Search {
    scenario: Scenario,
    seed: u64,
    pairs: usize,
    threads: usize,
    filter: Box<dyn Fn(&Fault) -> bool + Send + Sync>,
    replay: Option<String>,
    /// The first manifest that could not be read.
    invalid: Option<Error>,
}

impl fmt::Debug for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<_> = self.scenario.steps.iter().map(|step| &step.name).collect();
        f.debug_struct("Search")
            .field("steps", &steps)
            .finish_non_exhaustive()
    }
}

/// The fault-free runs that another run is compared with.
#[derive(Clone, Copy)]
struct Baseline<'a> {
    /// The run with the expected states.
    expected: &'a Run,
    /// The run whose writes a report compares against.
    fault_free: Option<&'a Run>,
}

/// Statistics of a search that found no bug.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SearchSummary {
    /// The number of writes that the controller made in a run without faults.
    pub writes: usize,
    /// The number of watch events that it received in that run.
    pub events: usize,
    /// The number of runs with faults.
    pub runs: usize,
    /// The number of those runs that were inconclusive, because no fault happened or a step failed
    /// while a watch was held.
    pub void: usize,
}

impl fmt::Display for SearchSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            writes,
            events,
            runs,
            void,
        } = self;
        write!(
            f,
            "no bug in {runs} runs with faults at {writes} writes and {events} events; {void} runs were inconclusive"
        )
    }
}

/// A bug, or the reason why a search cannot run. `Display` and `Debug` print the whole report.
pub struct SearchFailure {
    plan: Vec<Fault>,
    problems: Vec<String>,
    report: String,
}

impl SearchFailure {
    /// Returns the faults that trigger the bug. The list is empty if the bug needs none.
    pub fn plan(&self) -> &[Fault] {
        &self.plan
    }

    /// Returns the problems, one line each. The list is empty if the search could not run.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    fn invalid(reason: impl fmt::Display) -> Self {
        Self {
            plan: Vec::new(),
            problems: Vec::new(),
            report: format!("the search cannot run: {reason}"),
        }
    }
}

impl fmt::Display for SearchFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report)
    }
}

impl fmt::Debug for SearchFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report)
    }
}

impl std::error::Error for SearchFailure {}

impl Search {
    /// Creates a search without steps. Each run starts a new cluster from this builder under
    /// virtual time, with the builder's seed or 1. The controller runs as with
    /// [`Cluster::controller`].
    pub fn new<F>(
        cluster: ClusterBuilder,
        controller: impl Fn(kube::Client) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output: fmt::Debug> + Send + 'static,
    {
        let seed = cluster.config.seed.unwrap_or(1);
        let scenario = Scenario {
            start_cluster: Box::new(move |seed| {
                let builder = cluster.clone().clock(ClusterClock::Virtual).seed(seed);
                async move { Ok(builder.start().await?.members) }.boxed_local()
            }),
            controller: boxed(controller),
            steps: Vec::new(),
            invariants: Vec::new(),
            quiet_period: QUIET_PERIOD,
            comparison: Comparison::default(),
        };
        let search = Self {
            scenario,
            seed,
            pairs: 0,
            threads: 1,
            filter: Box::new(|_| true),
            replay: None,
            invalid: None,
        };
        search.step("the controller's start", async |_| Ok(()))
    }

    /// Adds a step that runs arbitrary code against the cluster. After each step, the search waits
    /// until the cluster is quiet.
    ///
    /// A step should not wait for the controller or check its work, because a fault may delay the
    /// controller. Use an invariant instead.
    pub fn step(
        mut self,
        name: impl Into<String>,
        action: impl AsyncFn(&Cluster) -> StepResult + Send + Sync + 'static,
    ) -> Self {
        let action = Arc::new(action);
        self.scenario.steps.push(Step {
            name: name.into(),
            action: Box::new(move |members| {
                let action = Arc::clone(&action);
                async move { action(&Cluster::new(members)).await }.boxed_local()
            }),
        });
        self
    }

    /// Adds a step that applies a manifest, as [`Cluster::apply`] does.
    pub fn apply<M>(self, manifest: impl IntoManifest<M>) -> Self {
        self.manifest_step(false, manifest.into_manifest())
    }

    /// Adds a step that deletes the objects of a manifest, as [`Cluster::delete`] does.
    pub fn delete<M>(self, manifest: impl IntoManifest<M>) -> Self {
        self.manifest_step(true, manifest.into_manifest())
    }

    fn manifest_step(mut self, deletes: bool, manifest: Result<Manifest, Error>) -> Self {
        let manifest = manifest
            .map_err(|error| self.invalid.get_or_insert(error))
            .unwrap_or_default();
        let mut objects: Vec<_> = manifest
            .entries
            .iter()
            .map(|entry| format!("{} {}", entry.kind, entry.name))
            .collect();
        if objects.len() > 3 {
            let more = format!("and {} more", objects.len() - 2);
            objects.splice(2.., [more]);
        }
        let name = format!(
            "{} {}",
            if deletes { "delete" } else { "apply" },
            objects.join(", ")
        );
        self.step(name, async move |cluster| {
            let done = if deletes {
                cluster.delete(&manifest).await
            } else {
                cluster.apply(&manifest).await
            };
            Ok(done.map(drop)?)
        })
    }

    /// Adds a condition that must hold before the first step and after each step, once the cluster
    /// is quiet and the faults are over.
    ///
    /// ```
    /// # use k8s_openapi::api::core::v1::Secret;
    /// # let search = coracle::Search::new(coracle::Cluster::builder(), |_| std::future::pending::<()>());
    /// let search = search.invariant("there is at most one key", |objects| {
    ///     objects.list::<Secret>().len() <= 1
    /// });
    /// ```
    pub fn invariant(
        self,
        name: impl Into<String>,
        holds: impl Fn(&Objects<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.check(Invariant {
            name: name.into(),
            is_continuous: false,
            holds: Box::new(holds),
        })
    }

    /// Adds a condition that must hold at all times, even during a fault.
    pub fn always(
        self,
        name: impl Into<String>,
        holds: impl Fn(&Objects<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.check(Invariant {
            name: name.into(),
            is_continuous: true,
            holds: Box::new(holds),
        })
    }

    fn check(mut self, invariant: Invariant) -> Self {
        self.scenario.invariants.push(invariant);
        self
    }

    /// Excludes a kind (`jobs`), an object (`configmap/hosts`) or a field
    /// (`website:status.attempts`) from the comparison. Changes to it are also ignored when
    /// deciding whether the cluster is quiet.
    pub fn ignore(mut self, what: &str) -> Self {
        self.scenario.comparison.ignored.push(Ignored::parse(what));
        self
    }

    /// Sets how long the cluster must stay unchanged before the search checks its state. The
    /// default is six minutes. The period must exceed the controller's longest retry delay.
    pub fn quiet_period(mut self, period: Duration) -> Self {
        self.scenario.quiet_period = period;
        self
    }

    /// Also tries this many random pairs of faults, after all single faults.
    pub fn pairs(mut self, count: usize) -> Self {
        self.pairs = count;
        self
    }

    /// Sets the number of parallel runs, up to 64. Zero means one per CPU. The report does not
    /// depend on this number.
    ///
    /// The default is 1, because runs interfere with each other if they share state, such as a
    /// static or a fake of another system.
    pub fn threads(mut self, count: usize) -> Self {
        self.threads = if count > 0 {
            count
        } else {
            std::thread::available_parallelism().map_or(1, usize::from)
        };
        self
    }

    /// Tries only the faults that `predicate` accepts, for example to skip a known bug.
    pub fn filter(mut self, predicate: impl Fn(&Fault) -> bool + Send + Sync + 'static) -> Self {
        self.filter = Box::new(predicate);
        self
    }

    /// Tries only this plan, given as the JSON from a report. Setting the `CORACLE_REPLAY`
    /// environment variable has the same effect.
    pub fn replay(mut self, plan: impl Into<String>) -> Self {
        self.replay = Some(plan.into());
        self
    }

    /// Runs the search until the first failure. Call this from a plain `#[test]`, because each run
    /// creates its own tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns a report if a bug is found. Also fails if the cluster or a manifest is invalid, or
    /// if the search would test nothing: the server refuses all of the controller's watches or
    /// writes, the controller changes no object besides Events and Leases, every run is
    /// inconclusive, or a replayed fault never happens.
    pub fn run(mut self) -> Result<SearchSummary, SearchFailure> {
        if let Some(error) = self.invalid.take() {
            return Err(SearchFailure::invalid(error));
        }
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(SearchFailure::invalid(
                "it creates its own runtimes, so use #[test] instead of #[tokio::test]",
            ));
        }
        let replay = self
            .replay
            .take()
            .or_else(|| std::env::var(REPLAY).ok().filter(|plan| !plan.is_empty()));
        let replay = replay
            .map(|plan| serde_json::from_str::<Vec<Fault>>(&plan))
            .transpose();
        let replay = replay.map_err(|error| {
            SearchFailure::invalid(format!(
                "the plan to replay is not a list of faults: {error}"
            ))
        })?;

        let seed = self.seed;
        // The first fault-free run defines the states that all other runs must reach.
        let expected = self.attempt(seed, &[], None)?;
        let registry = expected.states[expected.step].view.registry();
        if let Some(unknown) = self
            .scenario
            .comparison
            .ignored
            .iter()
            .find(|one| registry.by_name(&one.kind).is_none())
        {
            return Err(SearchFailure::invalid(format!(
                "the server doesn't have a resource type {:?}",
                unknown.kind
            )));
        }
        idle::check(&expected.journal).map_err(SearchFailure::invalid)?;
        // A second fault-free run with another seed shows what varies between correct runs.
        let other = self.attempt(seed.wrapping_add(1), &[], None)?;
        self.scenario
            .comparison
            .learn(&expected.states, &other.states);
        // This fault-free run uses the same short waits as the runs with faults, so that requests
        // have the same numbers in both.
        let baseline = Baseline {
            expected: &expected,
            fault_free: None,
        };
        let fault_free = self.attempt(seed, &[], Some(baseline))?;
        let baseline = Baseline {
            fault_free: Some(&fault_free),
            ..baseline
        };

        let count = |is: fn(&Subject) -> bool| {
            plans::exchanges(&fault_free.journal)
                .filter(|(_, one)| is(&one.subject))
                .count()
        };
        let summary = SearchSummary {
            writes: count(Subject::is_write),
            events: count(Subject::is_event),
            ..SearchSummary::default()
        };
        if let Some(plan) = replay {
            let plan: Result<Vec<_>, _> = plan
                .into_iter()
                .map(|fault| fault.checked(&registry))
                .collect();
            let plan = plan.map_err(SearchFailure::invalid)?;
            let run = self.attempt(seed, &plan, Some(baseline))?;
            if run.happened.len() < plan.len() {
                return Err(SearchFailure::invalid(format!(
                    "a fault of {} never happens; search again without the plan",
                    plan_text(&plan)
                )));
            }
            return Ok(SearchSummary {
                runs: 1,
                void: matches!(run.verdict, Verdict::Void).into(),
                ..summary
            });
        }
        let mut singles = plans::singles(&fault_free.journal, &other.journal, fault_free.step);
        singles.retain(&self.filter);
        // All single faults are tried first, so neither half of a failing pair fails on its own.
        let pairs = plans::pairs(&singles, self.pairs, seed);
        let plans = singles.iter().map(|fault| vec![fault.clone()]).chain(pairs);
        let [runs, void] = self.attempt_all(seed, plans, baseline)?;
        if runs > 0 && void == runs {
            return Err(SearchFailure::invalid(
                "every run is inconclusive, because its fault never happens or a step fails while \
                 a watch is held; does a step depend on the controller's work?",
            ));
        }
        Ok(SearchSummary {
            runs,
            void,
            ..summary
        })
    }

    /// Runs all plans, and returns the number of runs and of void runs. Threads take plans in order
    /// and finish each one, so the reported failure is always the earliest.
    fn attempt_all(
        &self,
        seed: u64,
        plans: impl Iterator<Item = Vec<Fault>> + Send,
        baseline: Baseline<'_>,
    ) -> Result<[usize; 2], SearchFailure> {
        let plans = Mutex::new(Some(plans.enumerate()));
        let runs = AtomicUsize::new(0);
        let void = AtomicUsize::new(0);
        let work = || loop {
            let (index, plan) = plans.lock().as_mut()?.next()?;
            match self.attempt(seed, &plan, Some(baseline)) {
                Ok(run) => {
                    let is_void = run.happened.is_empty() || matches!(run.verdict, Verdict::Void);
                    runs.fetch_add(1, Ordering::Relaxed);
                    void.fetch_add(is_void.into(), Ordering::Relaxed);
                }
                Err(failure) => {
                    // Stop handing out plans. Runs in progress still finish, and one of them may be
                    // earlier.
                    *plans.lock() = None;
                    return Some((index, failure));
                }
            }
        };
        let first = std::thread::scope(|scope| {
            // A report takes the test's name from its thread. If a thread cannot be spawned, the
            // others do its work.
            let name = std::thread::current().name().unwrap_or("main").to_owned();
            let spawn = |_| {
                std::thread::Builder::new()
                    .name(name.clone())
                    .stack_size(STACK_BYTES)
                    .spawn_scoped(scope, work)
                    .ok()
            };
            let others: Vec<_> = (1..self.threads.min(THREADS_MAX))
                .filter_map(spawn)
                .collect();
            let own = work();
            let others = others
                .into_iter()
                .filter_map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic)));
            others.chain(own).min_by_key(|(index, _)| *index)
        });
        first.map_or(
            Ok([runs, void].map(AtomicUsize::into_inner)),
            |(_, failure)| Err(failure),
        )
    }

    /// Performs one run, and compares it with the baseline if there is one.
    fn attempt(
        &self,
        seed: u64,
        plan: &[Fault],
        baseline: Option<Baseline<'_>>,
    ) -> Result<Run, SearchFailure> {
        let expected = baseline.map(|baseline| &baseline.expected.states[..]);
        let run = self
            .scenario
            .run(seed, plan, expected)
            .map_err(SearchFailure::invalid)?;
        let Verdict::Failed(problems) = &run.verdict else {
            return Ok(run);
        };
        Err(SearchFailure {
            report: report(
                &self.scenario.steps,
                &run,
                problems,
                baseline.and_then(|baseline| baseline.fault_free),
            ),
            problems: problems
                .iter()
                .map(|problem| problem.words.clone())
                .collect(),
            plan: run.happened,
        })
    }
}
