//! A plan: the faults of one run, with their times. It can be written and read as words.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use coracle_base::{OrderBy as _, exact_duration, parse_duration};
use coracle_runtime::{FaultTarget, InvalidFault, ParseFaultError};

use crate::disruption::Disruption;
use crate::trigger::{Call, Trigger};

/// The maximum number of faults in a plan. A report prints them all.
pub(crate) const FAULTS_MAX: usize = 1_024;
/// The limit on every time in a plan or an option. It keeps their sums far from an overflow.
pub(crate) const TIME_MAX: Duration = Duration::from_hours(24);
/// The words for an empty plan.
const NO_FAULTS: &str = "no faults";
/// The word for the time of a fault that comes before time zero.
const STARTUP: &str = "startup";

/// A fault, and when it happens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlannedFault {
    /// What happens.
    pub fault: Disruption,
    /// When the fault is injected, up to 24 hours after time zero. Time zero is when the
    /// application is ready and the checks have started.
    pub at: Duration,
    /// Whether the fault happens while the application starts, before time zero.
    ///
    /// Such a fault needs a trigger, and `at` must be zero. It waits for the trigger from when the
    /// manifest is applied until the application is ready.
    pub is_at_startup: bool,
    /// If set, the fault is skipped unless this pod is sending the most traffic to the
    /// application's other pods when the fault is due. The busiest pod is usually their leader.
    pub if_busiest: Option<FaultTarget>,
    /// The calls of a guest that the fault waits for, once its time has come.
    ///
    /// If the calls do not happen within 5 seconds, the fault is not injected. A trigger that
    /// begins with the start of a workload's pod may wait longer, until the period in which faults
    /// can begin is over.
    pub trigger: Option<Trigger>,
    /// How long the fault lasts before it is healed, up to 24 hours. This is zero for a pod's
    /// crash, silenced connections, an eviction and an update, which have nothing to heal.
    pub duration: Duration,
}

impl PlannedFault {
    /// Returns the time at which the fault is healed, unless it waits for a trigger.
    pub(crate) fn end(&self) -> Duration {
        self.at + self.duration
    }

    /// Returns whether the fault may come before time zero. The cluster's topology is read only at
    /// time zero, so an earlier fault can depend neither on nodes nor on the busiest pod.
    fn can_be_at_startup(&self) -> bool {
        let is_on_pods = matches!(self.fault, Disruption::Fault(_))
            && !self
                .fault
                .targets()
                .iter()
                .any(|target| matches!(target, FaultTarget::Node(_)));
        is_on_pods && self.trigger.is_some() && self.if_busiest.is_none() && self.at.is_zero()
    }

    fn validate(&self) -> Result<(), PlanError> {
        match &self.fault {
            Disruption::Fault(fault) => fault.validate()?,
            Disruption::Evict(pod) => expect_pod(pod)?,
            Disruption::Scale { .. } | Disruption::Update { .. } => {}
        }
        if let Some(trigger) = &self.trigger {
            expect_pod(&trigger.pod)?;
        }
        self.if_busiest.iter().try_for_each(expect_pod)?;
        if self.is_at_startup && !self.can_be_at_startup() {
            return Err(PlanError::Startup(self.fault.to_string()));
        }
        if self.at > TIME_MAX || self.duration > TIME_MAX {
            return Err(PlanError::TooLate(self.fault.to_string()));
        }
        if self.fault.is_momentary() && !self.duration.is_zero() {
            return Err(PlanError::UnexpectedDuration(self.fault.to_string()));
        }
        if !self.fault.is_momentary() && self.duration.is_zero() {
            return Err(PlanError::MissingDuration(self.fault.to_string()));
        }
        Ok(())
    }
}

fn expect_pod(target: &FaultTarget) -> Result<(), PlanError> {
    match target {
        FaultTarget::Pod { .. } | FaultTarget::Workload(_) => Ok(()),
        _ => Err(PlanError::NotAPod(target.clone())),
    }
}

/// Formats as `partition db-0 from db-1 at 3.2s for 4s`.
impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_at_startup {
            write!(f, "{} at {STARTUP}", self.fault)?;
        } else {
            write!(f, "{} at {}", self.fault, exact_duration(self.at))?;
        }
        if let Some(pod) = &self.if_busiest {
            write!(f, " if {pod} is busiest")?;
        }
        if let Some(trigger) = &self.trigger {
            write!(f, " on {trigger}")?;
        }
        if self.duration.is_zero() {
            return Ok(());
        }
        write!(f, " for {}", exact_duration(self.duration))
    }
}

/// The faults of one run, in the order of their times.
///
/// As text, the faults are separated by semicolons or line breaks, as in
/// `crash db-0 at 1s; partition db-1 from db-2 at 1.5s for 4s`. An empty plan is `no faults`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Plan {
    faults: Vec<PlannedFault>,
}

/// The reason why a [`Plan`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The words for a fault are wrong.
    #[error(transparent)]
    Words(#[from] ParseFaultError),
    /// A fault has an invalid name or value.
    #[error(transparent)]
    #[doc(hidden)]
    Fault(#[from] InvalidFault),
    /// These words lack a time, or the time is malformed.
    #[error("expected a fault and its time, such as `pause db-0 at 3.2s for 4s`, but found {0:?}")]
    Time(String),
    /// These words are not a [`Trigger`].
    #[error(
        "expected calls such as `rename 1, sync-start 2 of db-0`, but found {0:?}; the calls are \
         {calls}",
        calls = Call::all_names()
    )]
    Trigger(String),
    /// This word is not a number from 0 to 65,535.
    #[error("expected a number of replicas, but found {0:?}")]
    Replicas(String),
    /// An eviction or a trigger names a node, or all pods of a workload.
    #[error("expected a pod, but found {0}")]
    NotAPod(FaultTarget),
    /// This fault lasts until it is healed, but has no duration.
    #[error("`{0}` needs a duration, such as `for 4s`")]
    MissingDuration(String),
    /// This fault has nothing to heal, but has a duration.
    #[error("`{0}` happens in an instant, so it takes no duration")]
    UnexpectedDuration(String),
    /// This fault's time or duration exceeds 24 hours.
    #[error("the time and the duration of `{0}` may be at most 24h")]
    TooLate(String),
    /// This fault cannot come before time zero.
    #[error(
        "`{0}` cannot happen at startup; such a fault applies only to pods, changes no workload, \
         and only waits for calls, as in `crash job/a at startup on write 1 of job/a`"
    )]
    Startup(String),
    /// The plan has more than 1,024 faults.
    #[error("a plan may have at most {FAULTS_MAX} faults")]
    TooManyFaults,
}

impl Plan {
    /// Creates a plan. Faults with the same time are injected in the given order.
    ///
    /// # Errors
    ///
    /// Fails if there are more than 1,024 faults, or one has an invalid value, time or duration.
    #[doc(hidden)]
    pub fn new(faults: Vec<PlannedFault>) -> Result<Self, PlanError> {
        if faults.len() > FAULTS_MAX {
            return Err(PlanError::TooManyFaults);
        }
        faults.iter().try_for_each(PlannedFault::validate)?;
        Ok(Self::of_valid(faults))
    }

    /// Drops the latest faults if there are too many.
    pub(crate) fn of_valid(mut faults: Vec<PlannedFault>) -> Self {
        faults.order_by_key(|planned| (!planned.is_at_startup, planned.at));
        faults.truncate(FAULTS_MAX);
        Self { faults }
    }

    /// Returns the faults, earliest first.
    #[doc(hidden)]
    pub fn faults(&self) -> &[PlannedFault] {
        &self.faults
    }

    /// Returns the faults that come before time zero.
    pub(crate) fn at_startup(&self) -> &[PlannedFault] {
        let count = self.faults.partition_point(|planned| planned.is_at_startup);
        &self.faults[..count]
    }

    /// Adds faults, and drops the latest ones if there are too many.
    pub(crate) fn preceded_by(self, mut faults: Vec<PlannedFault>) -> Self {
        faults.extend(self.faults);
        Self::of_valid(faults)
    }

    /// Returns the latest time at which a fault may be healed, if faults begin within `window`.
    pub(crate) fn end(&self, window: Duration) -> Duration {
        let ends = self.faults.iter().map(|planned| match &planned.trigger {
            _ if planned.is_at_startup => Duration::ZERO,
            Some(trigger) => planned.end() + trigger.wait(planned.at, window),
            None => planned.end(),
        });
        ends.max().unwrap_or_default()
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.faults.is_empty() {
            return f.write_str(NO_FAULTS);
        }
        let faults: Vec<String> = self.faults.iter().map(ToString::to_string).collect();
        f.write_str(&faults.join("; "))
    }
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        if text.trim() == NO_FAULTS {
            return Ok(Self::default());
        }
        let parts = text.split([';', '\n']).map(str::trim);
        let faults: Vec<PlannedFault> = parts
            .filter(|part| !part.is_empty())
            .map(parse_fault)
            .collect::<Result<_, _>>()?;
        // An empty string is more likely an unset variable in a script than a wish for no faults.
        if faults.is_empty() {
            return Err(PlanError::Time(text.to_owned()));
        }
        Self::new(faults)
    }
}

fn parse_fault(text: &str) -> Result<PlannedFault, PlanError> {
    let malformed = || PlanError::Time(text.to_owned());
    let time = |word: &str| parse_duration(word).ok_or_else(malformed);
    let words: Vec<&str> = text.split_whitespace().collect();
    let (words, duration) = match words.as_slice() {
        [words @ .., "for", duration] => (words, time(duration)?),
        words => (words, Duration::ZERO),
    };
    // A pod may be named `at`.
    let at = words.windows(2).rposition(|pair| {
        pair[0] == "at" && (pair[1] == STARTUP || parse_duration(pair[1]).is_some())
    });
    let (fault, when) = words.split_at(at.ok_or_else(malformed)?);
    let (if_busiest, rest) = match &when[2..] {
        ["if", pod, "is", "busiest", rest @ ..] => (Some(pod.parse()?), rest),
        rest => (None, rest),
    };
    let trigger = match rest {
        [] => None,
        ["on", trigger @ ..] => Some(trigger.join(" ").parse()?),
        _ => return Err(malformed()),
    };
    let is_at_startup = when[1] == STARTUP;
    Ok(PlannedFault {
        fault: fault.join(" ").parse()?,
        at: if is_at_startup {
            Duration::ZERO
        } else {
            time(when[1])?
        },
        is_at_startup,
        if_busiest,
        trigger,
        duration,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_read_from_words_and_ordered_by_time() {
        let text = "partition db-0 from db-1 at 3.2s for 4s;\n crash db-2 at 0.25s\n";
        let plan: Plan = text.parse().unwrap();
        assert_eq!(
            plan.to_string(),
            "crash db-2 at 250ms; partition db-0 from db-1 at 3.2s for 4s"
        );
        assert_eq!(plan.end(Duration::ZERO), Duration::from_millis(7_200));
        assert_eq!(Plan::default().to_string().parse(), Ok(Plan::default()));
    }

    #[test]
    fn a_mistake_in_a_plan_is_explained() {
        let many = "crash a at 1s;".repeat(FAULTS_MAX + 1);
        for (text, explanation) in [
            ("", "expected a fault and its time"),
            ("crash a", "expected a fault and its time"),
            ("crash a at noon", "expected a fault and its time"),
            ("burn a at 1s", "expected a fault such as"),
            ("pause a at 1s", "`pause a` needs a duration"),
            ("crash node/a at 1s", "`crash node/a` needs a duration"),
            ("crash a at 1s for 1s", "`crash a` happens in an instant"),
            ("crash a at 25h", "the time and the duration of `crash a`"),
            ("crash A at 1s", "\"A\" cannot be the name"),
            (many.as_str(), "a plan may have at most 1024 faults"),
            ("crash a at 1s on write 0 of a", "expected calls such as"),
            ("crash a at 1s on write 1 of node/a", "expected a pod"),
            ("crash a at startup", "`crash a` cannot happen at startup"),
            ("crash a at 1s on write 1 of job/a/*", "expected a pod"),
            ("evict node/a at 1s", "expected a pod"),
            ("scale a to many at 1s for 1s", "expected a number"),
        ] {
            let error = text.parse::<Plan>().unwrap_err().to_string();
            assert!(error.starts_with(explanation), "{text}: {error}");
        }
    }
}
