//! Runs tasks in parallel, each on a new thread, with a result that does not depend on their speed.
//!
//! A task that never waits keeps a paused clock from advancing, so no timer inside its run can end
//! it. The pool therefore watches each run from outside, and leaves behind a thread that does not
//! react. That is why the threads are not scoped.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use coracle_member_handle::{Error, ErrorKind};

use crate::problem::Problem;
use crate::report::Progress;
use crate::run::{self, Outcome, Shared, Task, Verdict};
use crate::scenario::Scenario;

/// The default limit on the real time for which a run's virtual clock may stand still.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// How many times as long it may stand still during the start, when images are compiled.
const STALL_FACTOR_AT_START: u32 = 5;
/// How long a run may take to stop before its thread is left behind.
const STOP_WAIT: Duration = Duration::from_secs(10);
/// How often the pool checks its runs and calls the observer. It measures real time by counting
/// these ticks, so that a suspended process does not look like a stalled run.
const TICK: Duration = Duration::from_millis(100);
/// The stack size of a main thread on Linux. Unoptimized builds need more than the default.
const STACK_BYTES: usize = 8 << 20;

pub(crate) type Observer<'a> = &'a mut dyn FnMut(&Progress) -> ControlFlow<()>;
/// Decides whether an outcome is the one that the caller looks for, and may count it.
type Filter<'a> = &'a mut dyn FnMut(&mut Outcome, &mut Progress) -> bool;

pub(crate) struct Pool<'a> {
    scenario: Arc<Scenario>,
    observer: Observer<'a>,
    pub(crate) progress: Progress,
    /// Whether the observer has asked to stop. From then on, no task runs.
    pub(crate) is_interrupted: bool,
}

pub(crate) struct Found {
    /// The position of the task.
    pub(crate) index: usize,
    pub(crate) outcome: Outcome,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(scenario: Arc<Scenario>, observer: Observer<'a>) -> Self {
        let progress = Progress {
            seeds_max: scenario.options.seeds_max(),
            ..Progress::default()
        };
        Self {
            scenario,
            observer,
            progress,
            is_interrupted: false,
        }
    }

    /// Runs one task. Returns `None` if it is interrupted.
    pub(crate) fn run(&mut self, task: Task) -> Option<Outcome> {
        let found = self.find(&mut std::iter::once(task), &mut |_, _| true);
        found.map(|found| found.outcome)
    }

    /// Returns the first task whose outcome passes the filter. When one does, later tasks are
    /// stopped, but earlier ones still finish. The filter never sees a task that was stopped.
    pub(crate) fn find(
        &mut self,
        tasks: &mut dyn Iterator<Item = Task>,
        filter: Filter<'_>,
    ) -> Option<Found> {
        let (sender, receiver) = mpsc::channel();
        let mut tasks = tasks.enumerate();
        let mut workers: BTreeMap<usize, Worker> = BTreeMap::new();
        let mut first: Option<Found> = None;
        let mut last_tick = Instant::now();
        loop {
            while first.is_none()
                && !self.is_interrupted
                && workers.len() < self.scenario.options.threads
                && let Some((index, task)) = tasks.next()
            {
                workers.insert(index, Worker::spawn(&self.scenario, task, index, &sender));
            }
            if workers.is_empty() {
                return first;
            }

            let mut ended: Vec<usize> = receiver.recv_timeout(TICK).into_iter().collect();
            if last_tick.elapsed() >= TICK {
                last_tick = Instant::now();
                for (index, worker) in &mut workers {
                    worker.tick();
                    if worker.stopping_for >= STOP_WAIT {
                        ended.push(*index);
                    }
                }
            }
            for index in ended {
                let Some(worker) = workers.remove(&index) else {
                    continue;
                };
                let mut outcome = worker.into_outcome();
                self.progress.runs += 1;
                self.progress.virtual_time += outcome.virtual_time;
                self.progress.cpu_time += outcome.cpu_time;
                let is_candidate = !matches!(outcome.verdict, Verdict::Stopped)
                    && first.as_ref().is_none_or(|first| index < first.index);
                if is_candidate && filter(&mut outcome, &mut self.progress) {
                    first = Some(Found { index, outcome });
                }
            }

            self.is_interrupted |= (self.observer)(&self.progress).is_break();
            for (index, worker) in &workers {
                if self.is_interrupted || first.as_ref().is_some_and(|first| first.index < *index) {
                    worker.shared.stop.cancel();
                }
            }
        }
    }
}

/// Ends the tasks once `budget` of real time has passed. The first task always runs.
pub(crate) fn within_budget(
    tasks: impl Iterator<Item = Task>,
    budget: Option<Duration>,
) -> impl Iterator<Item = Task> {
    let began = Instant::now();
    let has_time = move || budget.is_none_or(|budget| began.elapsed() < budget);
    tasks
        .enumerate()
        .take_while(move |(index, _)| *index == 0 || has_time())
        .map(|(_, task)| task)
}

/// The pool's side of a run.
struct Worker {
    seed: u64,
    shared: Arc<Shared>,
    stall_timeout: Duration,
    /// The count of pulses at the last tick, and for how long it has been the same.
    pulses: u64,
    still_for: Duration,
    has_stalled: bool,
    stopping_for: Duration,
}

impl Worker {
    /// Starts a run, which sends `index` when it has ended.
    fn spawn(
        scenario: &Arc<Scenario>,
        task: Task,
        index: usize,
        ended: &mpsc::Sender<usize>,
    ) -> Self {
        let seed = task.seed;
        let shared = Arc::new(Shared::default());
        let work = {
            let scenario = Arc::clone(scenario);
            let shared = Arc::clone(&shared);
            let ended = ended.clone();
            move || {
                run::execute(&scenario, &task, &shared);
                // The pool is gone if it has left this thread behind.
                let _ = ended.send(index);
            }
        };
        let thread = std::thread::Builder::new()
            .name(format!("seed {seed}"))
            .stack_size(STACK_BYTES);
        if let Err(source) = thread.spawn(work) {
            let error = Error::new(ErrorKind::Runtime, "cannot start a thread").because(source);
            shared.outcome.lock().verdict = error.into();
            let _ = ended.send(index);
        }
        Self {
            seed,
            shared,
            stall_timeout: scenario.options.stall_timeout.unwrap_or(STALL_TIMEOUT),
            pulses: 0,
            still_for: Duration::ZERO,
            has_stalled: false,
            stopping_for: Duration::ZERO,
        }
    }

    fn tick(&mut self) {
        if self.shared.stop.is_cancelled() {
            self.stopping_for += TICK;
            return;
        }
        let pulses = self.shared.pulses.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.pulses, pulses) != pulses {
            self.still_for = Duration::ZERO;
            return;
        }
        self.still_for += TICK;
        let limit = if self.shared.has_started.load(Ordering::Relaxed) {
            self.stall_timeout
        } else {
            self.stall_timeout.saturating_mul(STALL_FACTOR_AT_START)
        };
        if self.still_for >= limit {
            self.has_stalled = true;
            self.shared.stop.cancel();
        }
    }

    fn into_outcome(self) -> Outcome {
        let mut outcome = std::mem::take(&mut *self.shared.outcome.lock());
        outcome.seed = self.seed;
        // A run that has reached a verdict keeps it, even if its shutdown has stalled.
        if self.has_stalled && matches!(outcome.verdict, Verdict::Stopped) {
            outcome.verdict = Verdict::Failed(Problem::Stalled);
        }
        outcome
    }
}
