//! One run of a scenario: a new cluster on a new runtime, a plan of faults, and the checks after
//! each step.

#![expect(
    missing_debug_implementations,
    reason = "a scenario holds closures, and `report` prints runs"
)]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_member::member_set::MemberSet;
use coracle_replica::{Error, ErrorKind};
use coracle_server::fault::Fault;
use coracle_server::fault::injector::{Record, Recorded};
use coracle_store::View;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::client::{Start, TestClient, panic_text};
use super::compare::{Comparison, Problem, State, is_derived};
use super::objects::Objects;
use super::plans::exchanges;
use super::quiet::NeverQuiet;

/// How long a run must be quiet before it moves to the next step, provided that its state is as
/// expected.
const SHORT_QUIET: Duration = Duration::from_secs(10);

pub type StepResult = Result<(), Box<dyn std::error::Error>>;
type Action = Box<dyn Fn(Arc<MemberSet>) -> LocalBoxFuture<'static, StepResult> + Send + Sync>;
/// Starts the cluster of a run under virtual time, with the given seed.
type StartCluster =
    Box<dyn Fn(u64) -> LocalBoxFuture<'static, Result<Arc<MemberSet>, Error>> + Send + Sync>;

pub struct Step {
    pub name: String,
    pub action: Action,
}

pub struct Invariant {
    pub name: String,
    /// Whether the invariant must hold after every change, not just after each step.
    pub is_continuous: bool,
    pub holds: Box<dyn Fn(&Objects<'_>) -> bool + Send + Sync>,
}

/// The setup shared by all runs of a search.
pub struct Scenario {
    pub start_cluster: StartCluster,
    pub controller: Start,
    /// The first step only starts the controller.
    pub steps: Vec<Step>,
    pub invariants: Vec<Invariant>,
    pub quiet_period: Duration,
    pub comparison: Comparison,
}

/// A finished run.
pub struct Run {
    pub(super) began: Instant,
    pub journal: Vec<Record>,
    /// The state after each step. It is only recorded in a run without expected states.
    pub states: Vec<State>,
    /// Whether the run was compared with the states of another.
    pub(super) is_compared: bool,
    /// The faults of the plan that actually happened.
    pub happened: Vec<Fault>,
    pub verdict: Verdict,
    /// The step at which the run ended.
    pub step: usize,
}

pub enum Verdict {
    Passed,
    /// A step failed while a watch was held. It may have depended on the controller's work, so the
    /// run is inconclusive.
    Void,
    Failed(Vec<Problem>),
}

impl From<String> for Verdict {
    fn from(words: String) -> Self {
        Self::Failed(vec![words.into()])
    }
}

impl From<NeverQuiet> for Verdict {
    fn from(error: NeverQuiet) -> Self {
        error.to_string().into()
    }
}

/// A run in progress.
struct Running<'a> {
    scenario: &'a Scenario,
    cluster: &'a Arc<MemberSet>,
    controller: &'a TestClient,
    state: RefCell<State>,
}

impl Scenario {
    /// Runs all steps, and compares the state after each with `expected`. Without `expected`, the
    /// run waits for the full quiet period after every step.
    ///
    /// The runtime is dropped at the end of the run, which stops all of the controller's tasks.
    pub fn run(&self, seed: u64, plan: &[Fault], expected: Option<&[State]>) -> Result<Run, Error> {
        // kube-rs takes its backoff jitter from this thread's generator.
        fastrand::seed(seed);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build();
        let runtime = runtime.map_err(|source| {
            Error::new(ErrorKind::Runtime, "cannot create a runtime").because(source)
        })?;
        runtime.block_on(Box::pin(async {
            let cluster = (self.start_cluster)(seed).await?;
            let controller = TestClient::new(cluster.connector(), "controller").running(self.controller.clone());
            controller.injector().inject(plan.to_vec()).map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
            let began = Instant::now();
            let state = State::new(cluster.connector().view()).into();
            let running = Running { scenario: self, cluster: &cluster, controller: &controller, state };
            let mut states = Vec::new();
            let verdict = tokio::select! {
                biased;
                broken = running.follow() => broken.into(),
                outcome = running.steps(expected, &mut states) => outcome.err().unwrap_or(Verdict::Passed),
            };
            let journal = controller.injector().journal(0).0;
            let rules = controller.injector().rules();
            drop(controller);
            cluster.shutdown().await;
            let happened = rules.into_iter().filter(|rule| rule.happened > 0).map(|rule| rule.fault).collect();
            let step = journal
                .iter()
                .rev()
                .find_map(|record| if let Recorded::Step(step) = record.what { Some(step) } else { None });
            Ok(Run {
                began,
                journal,
                states,
                is_compared: expected.is_some(),
                happened,
                verdict,
                step: step.unwrap_or_default(),
            })
        }))
    }
}

impl Running<'_> {
    /// Follows every change, and only returns when a continuous invariant is violated.
    async fn follow(&self) -> String {
        loop {
            let mut views = self.cluster.server().replica.views.clone();
            loop {
                let view = views.borrow_and_update().clone();
                if let Some(broken) = self.broken(&view, true).next() {
                    return broken;
                }
                self.state.borrow_mut().follow(view);
                if views.changed().await.is_err() {
                    break;
                }
            }
            // A step has stopped this member, and perhaps all others, so wait and try again.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn broken(&self, view: &View, is_continuous: bool) -> impl Iterator<Item = String> {
        let invariants = self
            .scenario
            .invariants
            .iter()
            .filter(move |one| one.is_continuous == is_continuous);
        // A restarting member briefly shows an empty view, which was never the cluster's state.
        invariants
            .filter(move |_| view.revision().0 > 0)
            .filter_map(move |Invariant { name, holds, .. }| {
                match catch_unwind(AssertUnwindSafe(|| holds(&Objects(view)))) {
                    Ok(true) => None,
                    Ok(false) => Some(format!("the invariant {name:?} does not hold")),
                    Err(panic) => Some(format!(
                        "the invariant {name:?} panics: {}",
                        panic_text(&*panic)
                    )),
                }
            })
    }

    async fn quiet(&self, period: Duration) -> Result<State, NeverQuiet> {
        self.controller
            .until_quiet_by(period, &self.scenario.comparison)
            .await?;
        let mut state = self.state.borrow_mut();
        state.follow(self.cluster.connector().view());
        Ok(state.clone())
    }

    async fn steps(
        &self,
        expected: Option<&[State]>,
        states: &mut Vec<State>,
    ) -> Result<(), Verdict> {
        let Scenario {
            steps,
            quiet_period,
            ..
        } = self.scenario;
        let injector = self.controller.injector();
        let mut checked = injector.disturbed();
        for (index, step) in steps.iter().enumerate() {
            injector.record(Recorded::Step(index));
            match AssertUnwindSafe((step.action)(Arc::clone(self.cluster)))
                .catch_unwind()
                .await
            {
                Ok(Ok(())) => {}
                _ if injector.is_holding() => return Err(Verdict::Void),
                Ok(Err(error)) => return Err(format!("the step fails: {error}").into()),
                Err(panic) => {
                    return Err(format!("the step panics: {}", panic_text(&*panic)).into());
                }
            }
            let is_last = index + 1 == steps.len();
            let expected = expected.map(|states| &states[index]);
            if expected.is_some() {
                let short = SHORT_QUIET.min(*quiet_period);
                let mut state = self.quiet(short).await?;
                // Let a deletion finish, as a user would, because the next step may recreate the
                // object.
                if injector
                    .end_step(is_last || state.objects().any(coracle_api::Object::is_terminating))
                {
                    state = self.quiet(short).await?;
                }
                if injector.is_holding() && !is_last {
                    continue;
                }
                // Skip the long wait only if no fault happened since the last check. A retry after
                // a fault may come late, and only then do its damage.
                if injector.disturbed() == checked && self.problems(&state, expected).is_empty() {
                    continue;
                }
            }
            let state = self.quiet(*quiet_period).await?;
            checked = injector.disturbed();
            let mut problems = self.problems(&state, expected);
            if expected.is_none() {
                problems.extend(is_last.then(|| self.remains(&state)).into_iter().flatten());
                states.push(state);
            }
            if !problems.is_empty() {
                return Err(Verdict::Failed(problems));
            }
        }
        Ok(())
    }

    fn problems(&self, state: &State, expected: Option<&State>) -> Vec<Problem> {
        let differences =
            expected.map(|expected| self.scenario.comparison.differences(expected, state));
        self.broken(&state.view, false)
            .map(Problem::from)
            .chain(differences.into_iter().flatten())
            .collect()
    }

    /// Finds objects that should be gone at the end of a run. This check needs no second run.
    fn remains(&self, state: &State) -> Vec<Problem> {
        let journal = self.controller.injector().journal(0).0;
        let mut watched = BTreeSet::new();
        let mut created = BTreeSet::new();
        for (step, exchange) in exchanges(&journal) {
            let subject = &exchange.subject;
            if subject.verb == "watch" {
                watched.insert(subject.resource.clone());
            } else if exchange.outcome.code == Some(201) && step > 0 {
                let name = exchange.outcome.created.as_ref().unwrap_or(&subject.name);
                created.insert([&subject.resource, &subject.namespace, name].map(String::clone));
            }
        }
        let is_created = |key: &ObjectKey| {
            created.contains(
                &[&key.resource.to_string(), &*key.namespace, &key.name].map(str::to_owned),
            )
        };
        // The controller's input consists of the ownerless objects that it watches but did not
        // create.
        let is_input =
            |key: &ObjectKey| watched.contains(&key.resource.to_string()) && !is_created(key);
        let emptied: BTreeSet<_> = state
            .deleted
            .iter()
            .filter(|key| is_input(key))
            .map(|key| &key.resource)
            .collect();
        let has_input = emptied.is_empty()
            || state.objects().any(|object| {
                emptied.contains(&object.key().resource) && !is_created(object.key())
            });
        // An owner reference alone is not enough, because the garbage collector ignores one that it
        // cannot resolve.
        let exists = |uid| {
            state
                .objects()
                .any(|object| object.metadata().uid.as_ref() == Some(&uid))
        };
        let may_stay = |object: &coracle_api::Object| {
            object
                .metadata()
                .owner_references
                .iter()
                .any(|owner| exists(owner.uid.clone()))
                || is_derived(object)
                || object.key().resource == PERSISTENT_VOLUME_CLAIMS
        };
        let mut problems = Vec::new();
        for object in state
            .objects()
            .filter(|object| !self.scenario.comparison.ignores(&state.view, object.key()))
        {
            let key = object.key();
            let finalizers = &object.metadata().finalizers;
            let words = if object.is_terminating() && !finalizers.is_empty() {
                format!("is never deleted, because it keeps the finalizers {finalizers:?}")
            } else if !has_input && is_created(key) && !may_stay(object) {
                "is left behind: the controller has created it, and the objects that it reconciles are gone".into()
            } else {
                continue;
            };
            problems.push(Problem::of(&state.view, key, &words));
        }
        problems
    }
}
