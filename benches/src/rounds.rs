//! Measures the CPU time of calls in several rounds.

use anyhow::Result;
use futures_util::future::{BoxFuture, try_join_all};

use crate::report::{CpuTime, Report, Target};

/// The subjects take turns, and each figure is the median of this many rounds.
pub(crate) const ROUNDS: usize = 7;

/// The CPU time per call in each round.
#[derive(Default)]
pub(crate) struct Rounds {
    pub(crate) micros: Vec<f64>,
}

impl Rounds {
    pub(crate) fn median(&self) -> f64 {
        median_of(self.micros.clone())
    }
}

/// Returns the median of the figures of some rounds. There must be at least one.
pub(crate) fn median_of(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// One way of making calls, and what it has cost so far.
pub(crate) struct Subject {
    tasks: u32,
    calls_per_task: u32,
    new_task: Box<dyn Fn() -> BoxFuture<'static, Result<()>>>,
    pub(crate) rounds: Rounds,
}

impl Subject {
    /// In each round, `tasks` tasks run `make_calls(callee, calls_per_task)` at the same time.
    pub(crate) fn new<C, F>(
        tasks: u32,
        calls_per_task: u32,
        callee: C,
        make_calls: impl Fn(C, u32) -> F + 'static,
    ) -> Self
    where
        C: Clone + 'static,
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Self {
            tasks,
            calls_per_task,
            new_task: Box::new(move || Box::pin(make_calls(callee.clone(), calls_per_task))),
            rounds: Rounds::default(),
        }
    }

    pub(crate) async fn run_round(&mut self) -> Result<()> {
        let time = CpuTime::of_all()?;
        let tasks = (0..self.tasks).map(|_| tokio::spawn((self.new_task)()));
        for result in try_join_all(tasks).await? {
            result?;
        }
        let calls = f64::from(self.tasks * self.calls_per_task);
        let micros = time.used()?.as_secs_f64() * 1e6;
        self.rounds.micros.push(micros / calls);
        Ok(())
    }

    pub(crate) fn report(&self, report: &mut Report, what: &str) {
        report.figure(what, self.rounds.median(), "µs", Target::None);
    }

    /// Reports this subject's time as a multiple of another's.
    pub(crate) fn compare(&self, report: &mut Report, what: &str, other: &Rounds, target: Target) {
        let ratio = self.rounds.median() / other.median();
        report.figure(what, ratio, "times", target);
    }
}
