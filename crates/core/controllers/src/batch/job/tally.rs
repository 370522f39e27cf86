//! Counts each terminated pod of a Job exactly once, using three writes.
//!
//! First, the pod's uid is added to `uncountedTerminatedPods` in the status. Next, the pod's
//! finalizer is removed. Finally, the status drops the uid and increments the counter. An Indexed
//! Job records a success in `completedIndexes` instead, which needs no third write.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::Uid;
use coracle_api::typed::{Job, JobSpec, List};
use coracle_api::workload::indexes::Indexes;
use serde_json::{Value, json};

use super::policy::{FailureAction, failure_action};
use super::verdict::Verdict;
use super::{FAILURES, IGNORED_FAILURES, INDEX, is_tracked};
use crate::object::count;
use crate::pod::PodEntry;
use crate::workload::Owner;

/// The maximum number of uids in each list of `uncountedTerminatedPods`. Together, the lists stay
/// below 20 KB.
const UNCOUNTED_MAX: usize = 250;

/// `status.succeeded` or `status.failed`, with the pods that are in the process of being counted.
#[derive(Debug, Default)]
pub(super) struct Counter<'a> {
    counted: i64,
    /// Pods that are listed in the stored status and still have the finalizer.
    listed: BTreeSet<&'a str>,
    /// Pods that are not listed yet.
    new: Vec<&'a str>,
}

impl<'a> Counter<'a> {
    fn of(counted: i64, uids: List<'a, &'a str>, tracked: &BTreeSet<&str>) -> Self {
        // A listed pod that no longer has the finalizer is ready for the third write, which moves
        // it into the counter.
        let listed: BTreeSet<&str> = uids.clone().filter(|uid| tracked.contains(uid)).collect();
        Self {
            counted: counted + (uids.len() - listed.len()) as i64,
            listed,
            new: Vec::new(),
        }
    }

    pub(super) fn total(&self) -> i64 {
        self.counted + (self.listed.len() + self.new.len()) as i64
    }

    fn uncounted(&self) -> Value {
        let remaining = UNCOUNTED_MAX.saturating_sub(self.listed.len());
        let uids: BTreeSet<&str> = self
            .listed
            .iter()
            .chain(self.new.iter().take(remaining))
            .copied()
            .collect();
        if uids.is_empty() {
            Value::Null
        } else {
            uids.into_iter().collect()
        }
    }
}

/// The last failed pod of an index that will be retried. It keeps its finalizer until its
/// replacement carries these counts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retry<'a> {
    pub(super) pod: &'a PodEntry,
    pub(super) failures: i64,
    pub(super) ignored: i64,
}

/// The state of a Job's pods.
#[derive(Debug, Default)]
pub(super) struct Tally<'a> {
    pub(super) active: Vec<PodEntry>,
    pub(super) terminating: Vec<&'a PodEntry>,
    pub(super) succeeded: Counter<'a>,
    pub(super) failed: Counter<'a>,
    pub(super) completed_indexes: Indexes,
    pub(super) failed_indexes: Indexes,
    /// The pending retries by index. Used only with `backoffLimitPerIndex`.
    pub(super) retries: BTreeMap<i64, Retry<'a>>,
    /// The terminated pods that the stored status does not include yet.
    pub(super) terminated: Vec<&'a PodEntry>,
    /// The pods whose finalizer can be removed.
    pub(super) counted: Vec<&'a PodEntry>,
    /// The message of a `FailJob` rule that a pod matches.
    pub(super) fatal: Option<String>,
    /// Whether every pod has terminated and been counted.
    pub(super) is_all_counted: bool,
}

pub(super) fn is_indexed(spec: JobSpec<'_>) -> bool {
    spec.completion_mode() == Some("Indexed")
}

/// Whether a terminating pod is replaced only once it has fully terminated.
pub(super) fn waits_for_termination(spec: JobSpec<'_>) -> bool {
    spec.pod_replacement_policy() == Some("Failed")
}

/// Returns the pod's completion index, if it is valid for the Job.
pub(super) fn index_of(spec: JobSpec<'_>, entry: &PodEntry) -> Option<i64> {
    entry
        .pod
        .annotated_number(INDEX)
        .filter(|index| is_indexed(spec) && *index < spec.completions().unwrap_or(0))
}

fn uid(entry: &PodEntry) -> &str {
    entry.uid().map_or("", Uid::as_str)
}

impl<'a> Tally<'a> {
    /// Tallies a Job's pods. `verdict` is the one in the stored status.
    pub(super) fn of(job: &Owner<'a>, pods: &'a [PodEntry], verdict: Option<&Verdict>) -> Self {
        let spec = Job(job.value).spec();
        let status = Job(job.value).status();
        let tracked = || pods.iter().filter(|entry| is_tracked(&entry.object));
        let uids = tracked().map(uid).collect();
        // An elastic Job may have shrunk since the status was written.
        let stored = |text| {
            Indexes::parse(text, i64::MAX)
                .unwrap_or_default()
                .below(spec.completions().unwrap_or(0))
        };
        let mut tally = Self {
            active: pods
                .iter()
                .filter(|entry| entry.is_active())
                .cloned()
                .collect(),
            terminating: pods
                .iter()
                .filter(|entry| entry.is_terminating() && !entry.pod.is_terminal())
                .collect(),
            succeeded: Counter::of(
                status.succeeded(),
                status.uncounted_terminated_pods().succeeded(),
                &uids,
            ),
            failed: Counter::of(
                status.failed(),
                status.uncounted_terminated_pods().failed(),
                &uids,
            ),
            completed_indexes: stored(status.completed_indexes()),
            failed_indexes: stored(status.failed_indexes().unwrap_or_default()),
            is_all_counted: uids.is_empty() && pods.iter().all(|entry| entry.pod.is_terminal()),
            ..Self::default()
        };
        let mut completed = Vec::new();
        let mut failures = Vec::new();
        for entry in tracked() {
            let index = index_of(spec, entry);
            let is_listed = tally.succeeded.listed.contains(uid(entry))
                || tally.failed.listed.contains(uid(entry));
            let is_stray = is_indexed(spec) && index.is_none() && !entry.is_active();
            let has_failed = entry.pod.status.phase == "Failed"
                || (entry.is_terminating() && !waits_for_termination(spec));
            if is_listed || is_stray {
                tally.counted.push(entry);
            } else if entry.pod.status.phase == "Succeeded" {
                tally.terminated.push(entry);
                match index {
                    Some(index) if tally.is_decided(index) => tally.counted.push(entry),
                    Some(index) => completed.push(index),
                    None => tally.succeeded.new.push(uid(entry)),
                }
            } else if verdict.is_some_and(|verdict| verdict.succeeded)
                && (entry.is_terminating() || !has_failed)
            {
                // The controller stops this pod because the Job has succeeded, so it does not count
                // as a failure.
                tally.counted.push(entry);
            } else if has_failed || verdict.is_some() {
                tally.terminated.push(entry);
                failures.push((entry, index, failure_action(spec, entry)));
            } else if job.object.is_terminating() {
                tally.counted.push(entry);
            }
        }
        tally.completed_indexes = tally.completed_indexes.with(completed);
        if is_indexed(spec) {
            tally.succeeded.counted = tally.completed_indexes.count();
        }
        if let Some(limit) = spec
            .backoff_limit_per_index()
            .filter(|_| verdict.is_none() && !job.object.is_terminating())
        {
            tally.judge_indexes(spec, limit, &failures);
        }
        for (entry, index, failure_action) in failures {
            let is_retained = index
                .and_then(|index| tally.retries.get(&index))
                .is_some_and(|retry| uid(retry.pod) == uid(entry));
            match failure_action {
                FailureAction::FailJob(message) => {
                    tally.fatal.get_or_insert(message);
                    tally.failed.new.push(uid(entry));
                }
                // The pod keeps its finalizer for now, because it holds the index's failure count.
                _ if is_retained => {}
                FailureAction::Ignore => tally.counted.push(entry),
                FailureAction::Count | FailureAction::FailIndex => {
                    tally.failed.new.push(uid(entry));
                }
            }
        }
        tally
    }

    /// Whether the index has succeeded or permanently failed.
    pub(super) fn is_decided(&self, index: i64) -> bool {
        self.completed_indexes.contains(index) || self.failed_indexes.contains(index)
    }

    /// Determines which indexes have permanently failed, and which will be retried.
    fn judge_indexes(
        &mut self,
        spec: JobSpec<'_>,
        limit: i64,
        failures: &[(&'a PodEntry, Option<i64>, FailureAction)],
    ) {
        let mut failed = Vec::new();
        for (pod, index, failure_action) in failures {
            let Some(index) = index.filter(|index| !self.is_decided(*index)) else {
                continue;
            };
            let after =
                |name, adds: bool| pod.pod.annotated_number(name).unwrap_or(0) + i64::from(adds);
            let is_ignored = *failure_action == FailureAction::Ignore;
            let retry = Retry {
                pod,
                failures: after(FAILURES, !is_ignored),
                ignored: after(IGNORED_FAILURES, is_ignored),
            };
            if *failure_action == FailureAction::FailIndex || retry.failures > limit {
                failed.push(index);
            }
            let last = self.retries.entry(index).or_insert(retry);
            if retry.failures + retry.ignored > last.failures + last.ignored {
                *last = retry;
            }
        }
        // An index needs no retry if it already has a replacement pod or has permanently failed.
        for index in self
            .active
            .iter()
            .filter_map(|entry| index_of(spec, entry))
            .chain(failed.iter().copied())
        {
            self.retries.remove(&index);
        }
        self.failed_indexes = self.failed_indexes.with(failed);
    }

    /// Returns the failures that count against `backoffLimit`, including pods that are waiting for
    /// their replacement.
    pub(super) fn failures(&self) -> i64 {
        let counts = |retry: &&Retry<'_>| {
            retry.failures > retry.pod.pod.annotated_number(FAILURES).unwrap_or(0)
        };
        self.failed.total() + self.retries.values().filter(counts).count() as i64
    }

    /// The counters and lists of the status, for a merge patch.
    pub(super) fn status(&self, job: Job<'_>) -> Value {
        let mut status = json!({"succeeded": count(self.succeeded.counted), "failed": count(self.failed.counted)});
        let succeeded = self.succeeded.uncounted();
        let failed = self.failed.uncounted();
        let stored = job.status().uncounted_terminated_pods().json();
        if stored.is_null() || stored["succeeded"] != succeeded || stored["failed"] != failed {
            status["uncountedTerminatedPods"] = json!({"succeeded": succeeded, "failed": failed});
        }
        status["completedIndexes"] = Some(self.completed_indexes.to_string())
            .filter(|text| !text.is_empty())
            .into();
        if job.spec().backoff_limit_per_index().is_some() {
            status["failedIndexes"] = self.failed_indexes.to_string().into();
        }
        status
    }
}
