//! Whether a Job has succeeded or failed. The status keeps the first verdict, as
//! `SuccessCriteriaMet` or `FailureTarget`.

use coracle_api::typed::{Job, SuccessPolicyRule, seconds};
use coracle_api::workload::indexes::Indexes;
use coracle_base::Timestamp;

use super::policy::restarts;
use super::tally::Tally;

#[derive(Clone, Debug)]
pub(super) struct Verdict {
    pub(super) succeeded: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl Verdict {
    fn new(succeeded: bool, reason: &str, message: &str) -> Self {
        Self {
            succeeded,
            reason: reason.to_owned(),
            message: message.to_owned(),
        }
    }

    /// The verdict in the Job's status.
    pub(super) fn stored(job: Job<'_>) -> Option<Self> {
        [("SuccessCriteriaMet", true), ("FailureTarget", false)]
            .into_iter()
            .find_map(|(name, succeeded)| {
                let found = job.status().conditions().of_type(name);
                found
                    .is_true()
                    .then(|| Self::new(succeeded, found.reason(), found.message()))
            })
    }

    /// Returns the verdict that follows from the pods and the current time, if any. Failure takes
    /// precedence over success.
    pub(super) fn reach(job: Job<'_>, tally: &Tally<'_>, now: Timestamp) -> Option<Self> {
        let spec = job.spec();
        let limit = spec.backoff_limit().unwrap_or(6);
        let completions = spec.completions().unwrap_or(1);
        let restarts_in_place = spec.template().spec().restart_policy() == "OnFailure";
        let failed_indexes = tally.failed_indexes.count();
        let mut success_rules = spec.success_policy().rules();
        Some(if let Some(message) = &tally.fatal {
            Self::new(false, "PodFailurePolicy", message)
        } else if tally.failures() > limit
            || (restarts_in_place && tally.active.iter().map(restarts).sum::<i64>() >= limit.max(1))
        {
            Self::new(
                false,
                "BackoffLimitExceeded",
                "Job has reached the specified backoff limit",
            )
        } else if deadline(job).is_some_and(|at| at <= now) {
            Self::new(
                false,
                "DeadlineExceeded",
                "Job was active longer than specified deadline",
            )
        } else if failed_indexes > spec.max_failed_indexes().unwrap_or(i64::MAX) {
            Self::new(
                false,
                "MaxFailedIndexesExceeded",
                "Job has exceeded the specified maximal number of failed indexes",
            )
        } else if failed_indexes > 0
            && failed_indexes + tally.completed_indexes.count() >= completions
        {
            Self::new(false, "FailedIndexes", "Job has failed indexes")
        } else if let Some(index) =
            success_rules.position(|rule| is_met(rule, &tally.completed_indexes))
        {
            Self::new(
                true,
                "SuccessPolicy",
                &format!("Matched rules at index {index}"),
            )
        } else if tally.succeeded.total() >= completions && tally.active.is_empty() {
            Self::new(
                true,
                "CompletionsReached",
                "Reached expected number of succeeded pods",
            )
        } else {
            return None;
        })
    }
}

/// Returns the reason for a failed Job's Event. A client may have written the condition with its
/// own reason.
pub(super) fn event_reason(reason: &str) -> &'static str {
    let known = [
        "PodFailurePolicy",
        "BackoffLimitExceeded",
        "DeadlineExceeded",
        "MaxFailedIndexesExceeded",
        "FailedIndexes",
    ];
    known
        .into_iter()
        .find(|known| *known == reason)
        .unwrap_or("Failed")
}

/// Returns when `activeDeadlineSeconds` expires. A suspended Job has no deadline.
pub(super) fn deadline(job: Job<'_>) -> Option<Timestamp> {
    let limit = job
        .spec()
        .active_deadline_seconds()
        .filter(|_| job.spec().suspend() != Some(true))?;
    Some(job.status().start_time()? + seconds(limit))
}

fn is_met(rule: SuccessPolicyRule<'_>, completed: &Indexes) -> bool {
    let (reached, all) = match rule.succeeded_indexes() {
        Some(text) => {
            let required = Indexes::parse(text, i64::MAX).unwrap_or_default();
            (required.count_common(completed), required.count())
        }
        None => (completed.count(), i64::MAX),
    };
    reached >= rule.succeeded_count().unwrap_or(all).max(1)
}
