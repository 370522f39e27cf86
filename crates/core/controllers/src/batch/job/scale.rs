//! Creates and deletes the pods of a running Job, and backs off after failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::typed::{Container, EnvVar, Job, JobSpec};
use coracle_api::{ObjectKey, Uid};
use coracle_base::{Collect as _, OrderBy as _, Rng, Timestamp};
use serde_json::{Value, json};

use super::policy::{is_lost, terminated_at};
use super::tally::{Retry, Tally, index_of, is_indexed, waits_for_termination};
use super::{FAILURES, IGNORED_FAILURES, INDEX, Progress, is_tracked, set_tracked};
use crate::pod::PodEntry;
use crate::workload::{Owner, PREFIX_MAX, pods_to_delete};
use crate::{Action, Context};

/// The delay after the first failure. It doubles with each further failure.
const DELAY_FIRST: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_mins(10);
/// The number of failures at which the delay reaches its maximum.
const FAILURES_MAX: usize = 7;

fn delay(failures: usize) -> Duration {
    (DELAY_FIRST * (1 << (failures.clamp(1, FAILURES_MAX) - 1))).min(DELAY_MAX)
}

/// The latest failures of a Job since its last success.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    success: Option<Timestamp>,
    failures: BTreeMap<Option<Uid>, Timestamp>,
}

impl Backoff {
    /// Records terminated pods, which may be passed more than once. Returns the earliest time at
    /// which to create a new pod.
    fn note(&mut self, terminated: &[&PodEntry], now: Timestamp) -> Option<Timestamp> {
        for entry in terminated {
            // The time comes from another machine's clock, which may be ahead.
            let at = terminated_at(entry).min(now);
            if entry.pod.status.phase == "Succeeded" {
                self.success = self.success.max(Some(at));
            } else if !is_lost(entry) {
                self.failures.entry(entry.uid().cloned()).or_insert(at);
            }
        }
        let mut failures = Vec::from_iter(std::mem::take(&mut self.failures));
        failures.retain(|(_, at)| Some(*at) >= self.success);
        failures.order_by_key(|(_, at)| *at);
        self.failures = failures.into_iter().rev().take(FAILURES_MAX).collect_map();
        Some(*self.failures.values().max()? + delay(self.failures.len()))
    }
}

/// Moves the number of active pods toward the desired number. Returns the time at which a backoff
/// expires.
pub(super) fn scale(
    context: Context<'_>,
    job: &Owner<'_>,
    tally: &Tally<'_>,
    progress: &mut Progress,
    rng: &mut Rng,
    actions: &mut Vec<Action>,
) -> Option<Timestamp> {
    let spec = Job(job.value).spec();
    let now = context.now.wall;
    let not_before = if spec.backoff_limit_per_index().is_none() {
        progress.backoff.note(&tally.terminated, now)
    } else {
        None
    };
    let desired_active = desired_active(spec, tally);
    let surplus = surplus(context, job, tally, desired_active);
    if !surplus.is_empty() {
        // Remove the finalizer before deleting a pod, or the pod would count as failed.
        let (tracked, free): (Vec<_>, Vec<_>) = surplus
            .into_iter()
            .partition(|entry| is_tracked(&entry.object));
        progress.batches.delete(&free, context.refusals, actions);
        actions.extend(set_tracked(context, tracked.iter(), false));
        return None;
    }
    // Deleting a pod takes two reconciles: one removes its finalizer, and the next deletes it. If
    // the Job was resumed or scaled up in between, the pod stays, and needs its finalizer back.
    let spared = tally
        .active
        .iter()
        .filter(|entry| !is_tracked(&entry.object));
    actions.extend(set_tracked(context, spared, true));
    let terminating = if waits_for_termination(spec) {
        &tally.terminating[..]
    } else {
        &[]
    };
    let missing = desired_active.saturating_sub(tally.active.len() + terminating.len());
    if missing == 0 {
        progress.batches.reset();
        return None;
    }
    if not_before.is_some_and(|at| at > now) {
        return not_before;
    }
    if !is_indexed(spec) {
        progress.batches.create(
            job.object,
            job.new_pods(context.view, rng).take(missing),
            actions,
        );
        return None;
    }
    let running = tally
        .active
        .iter()
        .chain(terminating.iter().copied())
        .filter_map(|entry| index_of(spec, entry));
    let taken = tally
        .completed_indexes
        .union(&tally.failed_indexes)
        .with(running);
    let mut waits = Vec::new();
    let pods = taken
        .missing(spec.completions().unwrap_or(0))
        .take(missing)
        .filter_map(|index| {
            let retry = tally.retries.get(&index);
            let due = retry.filter(|retry| !is_lost(retry.pod)).map(|retry| {
                terminated_at(retry.pod) + delay((retry.failures + retry.ignored) as usize)
            });
            let wait = due.filter(|at| *at > now);
            waits.extend(wait);
            wait.is_none().then(|| indexed_pod(job, index, retry, rng))
        });
    progress
        .batches
        .create(job.object, job.selected(pods), actions);
    waits.into_iter().min()
}

fn desired_active(spec: JobSpec<'_>, tally: &Tally<'_>) -> usize {
    let parallelism = spec.parallelism().unwrap_or(1);
    let succeeded = tally.succeeded.total();
    match spec.completions() {
        _ if spec.suspend() == Some(true) => 0,
        Some(completions) => parallelism.min(completions - succeeded).max(0) as usize,
        // In a work queue, the first success means that the queue is empty. The other pods may
        // finish their items.
        None if succeeded > 0 => tally.active.len(),
        None => parallelism.max(0) as usize,
    }
}

/// Returns the active pods to delete: those without their own unfinished index, then the lowest
/// ranked.
fn surplus(
    context: Context<'_>,
    job: &Owner<'_>,
    tally: &Tally<'_>,
    desired_active: usize,
) -> Vec<PodEntry> {
    let spec = Job(job.value).spec();
    let beyond = |best_first: &[PodEntry]| -> Vec<PodEntry> {
        let mut indexes = BTreeSet::new();
        let mut retained = 0;
        let is_surplus = |entry: &&PodEntry| {
            let has_work = !is_indexed(spec)
                || index_of(spec, entry)
                    .is_some_and(|index| !tally.is_decided(index) && indexes.insert(index));
            retained += usize::from(has_work);
            !has_work || retained > desired_active
        };
        best_first.iter().filter(is_surplus).cloned().collect()
    };
    // Ranking is costly, and most reconciles delete nothing.
    if beyond(&tally.active).is_empty() {
        return Vec::new();
    }
    let mut ranked = pods_to_delete(
        context,
        job.object,
        Duration::ZERO,
        &tally.active,
        tally.active.len(),
    );
    // Prefer to delete pods that have already lost their finalizer, so that successive reconciles
    // choose the same ones.
    ranked.order_by_key(|entry| is_tracked(&entry.object));
    ranked.reverse();
    beyond(&ranked)
}

fn indexed_pod(
    job: &Owner<'_>,
    index: i64,
    retry: Option<&Retry<'_>>,
    rng: &mut Rng,
) -> (ObjectKey, Value) {
    let name = &job.object.key().name;
    let end = format!("-{index}-");
    let start: String = name.chars().take(PREFIX_MAX - end.len()).collect();
    let (key, mut pod) = job.new_pod(&(start + &end), rng);
    pod["metadata"]["labels"][INDEX] = index.to_string().into();
    let annotations = &mut pod["metadata"]["annotations"];
    annotations[INDEX] = index.to_string().into();
    if Job(job.value).spec().backoff_limit_per_index().is_some() {
        annotations[FAILURES] = retry.map_or(0, |retry| retry.failures).to_string().into();
        if let Some(retry) = retry.filter(|retry| retry.ignored > 0) {
            annotations[IGNORED_FAILURES] = retry.ignored.to_string().into();
        }
    }
    pod["spec"]["hostname"] = format!("{name}-{index}").into();
    let source = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{INDEX}']")}});
    let variable = json!({"name": "JOB_COMPLETION_INDEX", "valueFrom": source});
    for field in ["initContainers", "containers"] {
        for container in pod["spec"]
            .get_mut(field)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let env = Container(container).env().json();
            if !env
                .iter()
                .any(|other| EnvVar(other).name() == EnvVar(&variable).name())
            {
                container["env"] = env.iter().chain([&variable]).cloned().collect();
            }
        }
    }
    (key, pod)
}
