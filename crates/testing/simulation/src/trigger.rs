//! The calls of a pod that a fault can wait for. Many bugs live for a millisecond between two
//! calls, where a random time rarely finds them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use coracle_runtime::FaultTarget;

use crate::plan::PlanError;

/// How long a fault waits for its trigger. A run cannot end before that.
const TRIGGER_WAIT: Duration = Duration::from_secs(5);

/// Something that a pod does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    Start,
    /// It prints a line.
    Line,
    Create,
    Write,
    Truncate,
    Rename,
    Remove,
    /// It has called for a sync, and nothing is durable yet.
    SyncStart,
    /// The data is durable, and the program does not know yet.
    SyncEnd,
    DiskError,
    /// A message of the pod enters the network.
    Send,
    /// A message of the pod arrives.
    Delivery,
    /// A message arrives at the pod.
    Receipt,
    /// It has made an SQL or key-value call, which has not reached the store yet.
    StoreStart,
    /// The store has answered, and the program does not know yet.
    StoreEnd,
    /// The same two moments of a `COMMIT`, or of a write outside a transaction.
    CommitStart,
    CommitEnd,
    StoreError,
}

impl Call {
    pub(crate) const ALL: &[Self] = &[
        Self::Start,
        Self::Line,
        Self::Create,
        Self::Write,
        Self::Truncate,
        Self::Rename,
        Self::Remove,
        Self::SyncStart,
        Self::SyncEnd,
        Self::DiskError,
        Self::Send,
        Self::Delivery,
        Self::Receipt,
        Self::StoreStart,
        Self::StoreEnd,
        Self::CommitStart,
        Self::CommitEnd,
        Self::StoreError,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Line => "line",
            Self::Create => "create",
            Self::Write => "write",
            Self::Truncate => "truncate",
            Self::Rename => "rename",
            Self::Remove => "remove",
            Self::SyncStart => "sync-start",
            Self::SyncEnd => "sync-end",
            Self::DiskError => "disk-error",
            Self::Send => "send",
            Self::Delivery => "delivery",
            Self::Receipt => "receipt",
            Self::StoreStart => "store-start",
            Self::StoreEnd => "store-end",
            Self::CommitStart => "commit-start",
            Self::CommitEnd => "commit-end",
            Self::StoreError => "store-error",
        }
    }

    pub(crate) fn all_names() -> String {
        let names: Vec<&str> = Self::ALL.iter().map(|call| call.name()).collect();
        names.join(", ")
    }

    pub(crate) fn is_on_store(self) -> bool {
        matches!(
            self,
            Self::StoreStart
                | Self::StoreEnd
                | Self::CommitStart
                | Self::CommitEnd
                | Self::StoreError
        )
    }

    pub(crate) fn is_on_disk(self) -> bool {
        !self.is_on_store()
            && !matches!(
                self,
                Self::Start | Self::Line | Self::Send | Self::Delivery | Self::Receipt
            )
    }
}

/// The n-th call of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Step {
    pub(crate) call: Call,
    /// At least 1.
    pub(crate) count: u64,
}

/// The calls that a fault waits for, one after another.
///
/// Parse it from words. `start 1, sync-end 2 of db-0` is the end of the second sync after the next
/// start of that pod. `docs/reference/simulation.md` lists the calls. For a workload, each pod
/// counts its own calls, and the first to make them all fires the trigger.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trigger {
    pub(crate) pod: FaultTarget,
    pub(crate) steps: Vec<Step>,
}

impl Trigger {
    /// Returns how long it waits if it is armed at `at`, and faults begin within `window`.
    pub(crate) fn wait(&self, at: Duration, window: Duration) -> Duration {
        // The next pod of a CronJob or a rollout may be minutes away.
        if self.pod.workload_name().is_some() && self.steps[0].call == Call::Start {
            return window.saturating_sub(at).max(TRIGGER_WAIT);
        }
        TRIGGER_WAIT
    }

    /// Returns the trigger for the same calls of this pod.
    pub(crate) fn of_pod(&self, pod: &FaultTarget) -> Self {
        Self {
            pod: pod.clone(),
            steps: self.steps.clone(),
        }
    }

    /// Counts a call of its pod. Returns whether nothing is left to wait for.
    pub(crate) fn advance(&mut self, call: Call) -> bool {
        if let Some(step) = self.steps.first_mut()
            && step.call == call
        {
            step.count -= 1;
            if step.count == 0 {
                self.steps.remove(0);
            }
        }
        self.steps.is_empty()
    }
}

impl fmt::Display for Trigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = |step: &Step| format!("{} {}", step.call.name(), step.count);
        let steps: Vec<String> = self.steps.iter().map(words).collect();
        write!(f, "{} of {}", steps.join(", "), self.pod)
    }
}

impl FromStr for Trigger {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let malformed = || PlanError::Trigger(text.to_owned());
        let (steps, pod) = text.split_once(" of ").ok_or_else(malformed)?;
        let steps: Option<Vec<Step>> = steps.split(',').map(parse_step).collect();
        Ok(Self {
            pod: pod.parse()?,
            steps: steps.ok_or_else(malformed)?,
        })
    }
}

fn parse_step(text: &str) -> Option<Step> {
    let (name, count) = text.trim().split_once(' ')?;
    Some(Step {
        call: *Call::ALL.iter().find(|call| call.name() == name)?,
        count: count.parse().ok().filter(|count| *count > 0)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trigger_counts_the_calls_of_its_pod_one_step_after_another() {
        let mut trigger: Trigger = "start 1, write 2 of a".parse().unwrap();
        assert!(!trigger.advance(Call::Write));
        assert!(!trigger.advance(Call::Start));
        assert!(!trigger.advance(Call::Write));
        assert!(trigger.advance(Call::Write));
    }
}
