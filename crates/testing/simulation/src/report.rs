//! The results of a simulation, and their text. The text of a [`Finding`] and of a [`Summary`]
//! depends only on the options, so that a replay prints the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::time::Duration;

use coracle_member_handle::{Error, ErrorKind};
use coracle_runtime::FaultTarget;
use coracle_why::{Untested, pluralize};

use crate::exercise::Exercise;
use crate::plan::Plan;
use crate::problem::Problem;
use crate::situation::Occurrences;
use crate::timeline::Timeline;

/// How much of a timeline a report shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Detail {
    /// The lines around each fault: 40 before it begins, takes effect or is healed, and 80 after.
    /// The end of the run is shown too, with 30 lines and 10 messages or other calls.
    Excerpt,
    /// Every line that the cluster's trace has kept, with all messages, disk calls and store calls.
    Everything,
}

/// How far a simulation has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of seeds that have passed.
    pub passed_seeds: u64,
    /// The number of seeds that run at most, or `None` if only a time budget limits them.
    pub seeds_max: Option<u64>,
    /// The number of faults that were injected under those seeds.
    pub faults: u64,
    /// The seed whose plan is being shrunk, once a failure has been found.
    pub failing_seed: Option<u64>,
    /// The number of runs, including the one without faults and those that shrink a plan.
    pub runs: u64,
    /// The virtual time of all runs.
    pub virtual_time: Duration,
    /// The CPU time of the runs' threads.
    pub cpu_time: Duration,
}

/// The result of a simulation that found no bug.
pub struct Summary {
    pub(crate) progress: Progress,
    pub(crate) situations: BTreeMap<String, Occurrences>,
    pub(crate) exercised: BTreeMap<Exercise, Occurrences>,
    pub(crate) spared: BTreeSet<FaultTarget>,
    pub(crate) untested: Untested,
    pub(crate) first_seed: u64,
    /// The highest seed, with its plan and its timeline.
    pub(crate) seed: u64,
    pub(crate) plan: Plan,
    pub(crate) timeline: Timeline,
}

impl Summary {
    /// Returns the final counts and times.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns the highest seed that has run. A later simulation can continue after it.
    pub fn last_seed(&self) -> u64 {
        self.seed
    }

    /// Returns how often each marked situation has occurred, by its name. A program marks a
    /// situation by printing a line such as `coracle-sometimes: the log was torn: true`.
    pub fn situations(&self) -> &BTreeMap<String, Occurrences> {
        &self.situations
    }

    /// Returns how often the faults have caused each [`Exercise`], including the exercises that
    /// never occurred. Exercises about stores are listed only if the application uses a store.
    pub fn exercised(&self) -> &BTreeMap<Exercise, Occurrences> {
        &self.exercised
    }

    /// Returns the workloads and standalone pods that no fault has hit under any seed.
    pub fn spared(&self) -> &BTreeSet<FaultTarget> {
        &self.spared
    }

    /// Returns what the seeds have not tested:
    ///
    /// | name | meaning |
    /// | --- | --- |
    /// | a workload or a pod, such as `cronjob/report` | It never ran, it is a Job or a CronJob that never finished, or the seeds chose the faults and none hit it. |
    /// | `image/NAME` | No seed has rolled out this new image of an update. |
    /// | `situation/NAME` | This marked situation never occurred. |
    /// | `skipped-runs` | The time budget was used up before the requested number of seeds. |
    ///
    /// A single seed is not expected to hit every workload, to roll out a new image, or to reach
    /// every situation.
    pub fn untested(&self) -> &Untested {
        &self.untested
    }

    /// Returns the plan and the timeline of the highest seed, as indented lines.
    pub fn last_run(&self, detail: Detail) -> String {
        format!(
            "  plan of seed {}: {}\n{}",
            self.seed,
            self.plan,
            self.timeline.text(detail)
        )
    }
}

/// Formats as `500 seeds pass, with 1612 faults`, followed by a line for each exercise and each
/// spared workload if there were faults, for each situation, and for whatever was not tested.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults = pluralize(self.progress.faults, "fault");
        match self.progress.passed_seeds {
            1 => write!(f, "seed {} passes, with {faults}", self.seed)?,
            seeds if self.first_seed == 1 => write!(f, "{seeds} seeds pass, with {faults}")?,
            _ => {
                let first = self.first_seed;
                write!(f, "seeds {first} to {} pass, with {faults}", self.seed)?;
            }
        }
        if self.progress.faults > 0 {
            for (exercise, occurrences) in &self.exercised {
                write!(f, "\n  {exercise}: {occurrences}")?;
            }
            for workload in &self.spared {
                write!(f, "\n  no fault hit {workload}")?;
            }
        }
        for (name, occurrences) in &self.situations {
            write!(f, "\n  {name}: {occurrences}")?;
        }
        write!(f, "{}", self.untested)
    }
}

impl fmt::Debug for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A seed under which a check fails. `Display` and `Debug` print a report.
pub struct Finding {
    pub(crate) seed: u64,
    pub(crate) problem: Problem,
    pub(crate) plan: Plan,
    pub(crate) timeline: Timeline,
    /// Whether the plan has been shrunk.
    pub(crate) is_smallest: bool,
    /// Whether a second run of the plan has turned out differently.
    pub(crate) is_unstable: bool,
}

impl Finding {
    /// Returns the lowest seed that fails. Seed 0 is the run without faults.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns what went wrong, such as `job/verify exited with 1: "balance is 90"`.
    pub fn problem(&self) -> String {
        self.problem.to_string()
    }

    /// Returns the smallest plan that fails in the same way under this seed.
    ///
    /// The plan is not shrunk if the caller has given it, if the virtual clock stood still, or if
    /// the simulation was interrupted.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the problem, the plan and a timeline of faults and logs. The last line shows
    /// `replay`, which tells the reader how to run this seed again.
    pub fn report(&self, detail: Detail, replay: &str) -> String {
        let mut text = format!("seed {} fails: {}\n", self.seed, self.problem);
        if let Some(location) = self.problem.location() {
            let _ = writeln!(text, "  at {location}");
        }
        let label = if self.is_smallest {
            "smallest plan"
        } else {
            "plan"
        };
        let _ = writeln!(text, "  {label}: {}", self.plan);
        let _ = writeln!(text, "{}", self.timeline.text(detail));
        if self.is_unstable {
            text.push_str(
                "  warning: a second run of this plan was different, so something depends on the \
                 world outside the cluster\n",
            );
        }
        let _ = write!(text, "  replay: {replay}");
        text
    }

    /// Draws the run as an HTML page that needs no other file, with a lane for each pod and store.
    /// The page shows `replay` as [`Self::report`] does.
    pub fn html(&self, replay: &str) -> String {
        let title = format!("Seed {} fails: {}", self.seed, self.problem);
        self.timeline.html(&title, &self.plan, replay)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replay = format!("add `.seed({})` to the simulation", self.seed);
        f.write_str(&self.report(Detail::Excerpt, &replay))
    }
}

impl fmt::Debug for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A bug, or the reason why a simulation has no result. `Debug` prints the same text as `Display`,
/// so `unwrap` in a test shows the whole report.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum SimulationError {
    /// A check fails.
    #[error("{0}")]
    Bug(Box<Finding>),
    /// No seed fails, but [`Summary::untested`] has an entry that is not accepted.
    #[error("not everything was tested, although {summary}\n{advice}", summary = .0, advice = Untested::ADVICE)]
    Untested(Box<Summary>),
    /// A container needs the image with this name, and the cluster's builder lacks it.
    #[error("the image {0:?} is missing, and a simulation pulls no images")]
    MissingImage(String),
    /// An option, the cluster or the manifest is invalid, the application does not start even
    /// without faults, or the simulation would test nothing.
    #[error(transparent)]
    CannotRun(#[from] Error),
    /// The observer has ended the simulation before it found a bug.
    #[error("the simulation was interrupted")]
    Interrupted,
}

impl SimulationError {
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::CannotRun(Error::new(ErrorKind::Invalid, reason))
    }

    pub(crate) fn tests_nothing(reason: &str) -> Self {
        Self::invalid(format!("the simulation would test nothing: {reason}"))
    }

    /// Returns the bug, or `None` if the simulation has no result.
    pub fn finding(&self) -> Option<&Finding> {
        match self {
            Self::Bug(finding) => Some(finding),
            _ => None,
        }
    }
}

impl fmt::Debug for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // This form includes the error's causes.
            Self::CannotRun(error) => fmt::Debug::fmt(error, f),
            _ => fmt::Display::fmt(self, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Exit;
    use crate::timeline::tests::{exited, output, timeline};

    #[test]
    fn a_report_has_the_problem_the_plan_a_timeline_and_the_replay() {
        let plan = "partition db-0 from db-1 at 3.2s for 4s";
        let entries = vec![
            output(500, "db-0", "listening"),
            output(5_000, "db-1", "now the \u{1b}leader"),
            output(9_000, "verify-x", "balance is 90, expected 100"),
            exited(9_000, "verify-x", 1),
        ];
        let timeline = timeline(plan, entries);
        let mut exit = Exit {
            pod: FaultTarget::pod("verify-x"),
            container: "c".to_owned(),
            code: 1,
            last_words: None,
        };
        timeline.add_last_words(&mut exit);
        let mut finding = Finding {
            seed: 212,
            problem: Problem::JobExited {
                job: "job/verify".to_owned(),
                exit,
            },
            plan: plan.parse().unwrap(),
            timeline,
            is_smallest: true,
            is_unstable: false,
        };
        assert_eq!(
            finding.report(Detail::Excerpt, "again"),
            r#"seed 212 fails: job/verify exited with 1: "balance is 90, expected 100"
  smallest plan: partition db-0 from db-1 at 3.2s for 4s
  timeline:
     -0.500s  db-0     | listening
      3.200s  FAULT    > partition db-0 from db-1
      4.000s  db-1     | now the  leader
      7.200s  HEAL     > partition db-0 from db-1
      8.000s  verify-x | balance is 90, expected 100
      8.000s  verify-x > exited with 1 (Error)
  replay: again"#
        );

        finding.is_smallest = false;
        finding.is_unstable = true;
        let report = finding.to_string();
        assert!(report.contains("\n  plan: partition"), "{report}");
        assert!(report.contains("\n  warning: a second run"), "{report}");
    }
}
