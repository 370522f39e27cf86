//! CronJobs: a Job for each run of a schedule.
//!
//! A Job's name encodes the minute of its run, so a new leader can find the Job of a run that the
//! status does not show yet. The rules follow
//! <https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/>.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{CRON_JOB, CRON_JOBS, JOB, JOBS};
use coracle_api::typed::{Condition, CronJob, CronJobSpec, Job, ObjectReference, seconds};
use coracle_api::workload::cron::{Schedule, Zone};
use coracle_api::{Object, ObjectKey};
use coracle_base::{Collect as _, OrderBy as _, Timestamp};
use coracle_store::View;
use serde_json::{Value, json};

use crate::manager::ACTIONS_MAX;
use crate::object::{
    controller_key, controller_reference, delete, from_template, notice, patch_status, read,
    value_of, warning,
};

use crate::workload::{Owner, REST_PER_POD};
use crate::{Action, Context, Controller, Failure, Outcome, Patch, Refusals, Verb, Watch};

/// The annotation with a Job's scheduled time. A Job created by `kubectl create job --from` does
/// not have it.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed runs than this get a warning, as in Kubernetes.
const MISSED_MAX: usize = 100;
/// The maximum clock skew between two leaders. A recorded run that is further in the future is
/// discarded as a clock error.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(10);
/// The maximum length of `status.active`. The status must fit in the object even if no Job ever
/// finishes.
const ACTIVE_MAX: usize = 1000;
/// The maximum number of finished Jobs that one reconcile deletes. The deletions and their Events
/// must leave room for starting the next run.
const PRUNED_MAX: usize = 40;

#[derive(Debug, Default)]
pub(crate) struct CronJobController;

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        "cronjob-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(CRON_JOBS),
            Watch::of(JOBS, |_, job| {
                Vec::from_iter(controller_key(job, &CRON_JOBS, "CronJob"))
            }),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, value)) = read(context.view, key) else {
            return Outcome::default();
        };
        let owner = Owner {
            object: &object,
            value: &value,
            gvk: CRON_JOB,
            finalizer: None,
        };
        if object.is_terminating() {
            return Outcome::default();
        }
        let mut actions = Vec::new();
        let cron = Round {
            jobs: jobs_of(context.view, &object),
            spec: CronJob(&value).spec(),
            owner,
        };
        cron.write_status(&mut actions);
        cron.prune(context.refusals, &mut actions);
        let next = if cron.spec.suspend() == Some(true) {
            None
        } else {
            cron.schedule(context.now.wall, &mut actions)
        };
        let requeue_after = next.map(|at| at.saturating_since(context.now.wall));
        Outcome {
            actions,
            requeue_after,
            rest: REST_PER_POD * cron.jobs.len() as u32,
        }
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        let message = &failure.status.message;
        match failure.verb {
            Verb::Create => Some(warning(
                object,
                "FailedCreate",
                format!("Error creating job: {message}"),
            )),
            Verb::Delete => Some(warning(
                object,
                "FailedDelete",
                format!("Deleted job: {message}"),
            )),
            _ => failure.warning(object),
        }
    }
}

struct OwnedJob<'a> {
    object: &'a Object,
    value: Arc<Value>,
}

impl OwnedJob<'_> {
    /// Returns `Complete` or `Failed` if the Job has finished.
    fn end(&self) -> Option<&str> {
        Job(&self.value).finished().map(Condition::r#type)
    }

    /// Returns the value of the [`SCHEDULED`] annotation.
    fn scheduled(&self) -> Option<&str> {
        Job(&self.value).metadata().annotations().get(SCHEDULED)
    }

    fn run(&self) -> Option<Timestamp> {
        Timestamp::parse(self.scheduled()?).ok()
    }

    fn stays(&self) -> bool {
        !self.object.is_terminating()
    }
}

fn jobs_of<'a>(view: &'a View, owner: &Object) -> BTreeMap<&'a str, OwnedJob<'a>> {
    let Some(uid) = &owner.metadata().uid else {
        return BTreeMap::new();
    };
    view.owned_by(uid)
        .filter(|job| job.key().resource == JOBS && job.key().namespace == owner.key().namespace)
        .filter(|job| {
            job.metadata()
                .controller()
                .is_some_and(|controller| controller.uid == *uid)
        })
        .filter_map(|object| {
            Some((
                &*object.key().name,
                OwnedJob {
                    object,
                    value: value_of(view, object)?,
                },
            ))
        })
        .collect_map()
}

struct Round<'a> {
    owner: Owner<'a>,
    spec: CronJobSpec<'a>,
    /// The CronJob's Jobs, by name.
    jobs: BTreeMap<&'a str, OwnedJob<'a>>,
}

impl<'a> Round<'a> {
    /// Returns the unfinished scheduled Jobs. A manually created Job neither blocks a run nor is
    /// replaced by one.
    fn active(&self) -> impl Iterator<Item = &OwnedJob<'a>> {
        self.jobs
            .values()
            .filter(|job| job.end().is_none() && job.scheduled().is_some())
    }

    fn write_status(&self, actions: &mut Vec<Action>) {
        let old = CronJob(self.owner.value).status();
        let reference = |job: &OwnedJob<'_>| {
            let key = job.object.key();
            let uid = Job(&job.value).metadata().uid();
            json!({"apiVersion": "batch/v1", "kind": "Job", "namespace": &*key.namespace, "name": &*key.name, "uid": uid})
        };
        let active: Vec<Value> = self.active().take(ACTIVE_MAX).map(reference).collect();
        let successes = self
            .jobs
            .values()
            .map(|job| Job(&job.value).status().completion_time());
        let success = successes
            .chain([old.last_successful_time()])
            .flatten()
            .max()
            .map(Timestamp::rfc3339);
        let status = json!({"active": (!active.is_empty()).then_some(active), "lastSuccessfulTime": success});
        actions.extend(patch_status(self.owner.object, self.owner.value, status));
        let names: BTreeSet<&str> = old
            .active()
            .take(ACTIVE_MAX)
            .map(ObjectReference::name)
            .collect();
        // A Job that this controller replaced is not reported as missing. Such a Job is older than
        // the last run.
        let last_run = old.last_schedule_time().map(|run| self.job_name(run));
        let may_be_replaced = |name: &str| {
            self.spec.concurrency_policy() == "Replace" && last_run.as_deref() != Some(name)
        };
        actions.extend(names.into_iter().filter_map(|name| {
            let (reason, message) = match self.jobs.get(name) {
                Some(job) => (
                    "SawCompletedJob",
                    format!("Saw completed job: {name}, condition: {}", job.end()?),
                ),
                None if may_be_replaced(name) => return None,
                None => ("MissingJob", format!("Active job went missing: {name}")),
            };
            let event = notice(self.owner.object, reason, message);
            Some(event.after([self.owner.object.key().clone()]))
        }));
    }

    /// Deletes the finished Jobs beyond the history limits, once the status has recorded their runs
    /// and their success.
    fn prune(&self, refusals: &Refusals, actions: &mut Vec<Action>) {
        let mut surplus = Vec::new();
        let limits = [
            ("Complete", self.spec.successful_jobs_history_limit()),
            ("Failed", self.spec.failed_jobs_history_limit()),
        ];
        for (end, limit) in limits {
            let Some(Ok(limit)) = limit.map(usize::try_from) else {
                continue;
            };
            let mut jobs: Vec<_> = self
                .jobs
                .values()
                .rev()
                .filter(|job| job.end() == Some(end) && job.stays())
                .collect();
            jobs.order_by_key(|job| Reverse(Job(&job.value).status().start_time()));
            surplus.extend(jobs.into_iter().skip(limit));
        }
        // If the Job of an unrecorded run were deleted, that run would start again.
        let recorded = CronJob(self.owner.value).status().last_schedule_time();
        surplus.retain(|job| job.run() <= recorded);
        let batch = refusals.pick(surplus, PRUNED_MAX, |job| job.object.key());
        let own = self.owner.object.key();
        actions.extend(
            batch
                .into_iter()
                .flat_map(|job| self.delete(job))
                .map(|action| action.after([own.clone()])),
        );
    }

    fn delete(&self, job: &OwnedJob<'_>) -> [Action; 2] {
        let event = notice(
            self.owner.object,
            "SuccessfulDelete",
            format!("Deleted job {}", job.object.key().name),
        );
        delete(job.object, Some("Background")).then(event)
    }

    fn parsed_schedule(&self) -> Result<(Schedule, Zone), Action> {
        let zone = self
            .spec
            .time_zone()
            .map_or(Some(Zone::UTC), Zone::named)
            .ok_or_else(|| {
                warning(
                    self.owner.object,
                    "UnknownTimeZone",
                    format!(
                        "invalid timeZone: {:?}",
                        self.spec.time_zone().unwrap_or_default()
                    ),
                )
            })?;
        let schedule = Schedule::parse(self.spec.schedule()).map_err(|error| {
            warning(
                self.owner.object,
                "UnparseableSchedule",
                format!("unparseable schedule: {error}"),
            )
        })?;
        Ok((schedule, zone))
    }

    /// Starts the latest run that is due, and returns the time of the next one.
    fn schedule(&self, now: Timestamp, actions: &mut Vec<Action>) -> Option<Timestamp> {
        let (schedule, zone) = self
            .parsed_schedule()
            .map_err(|event| actions.push(event))
            .ok()?;
        let cron_job = CronJob(self.owner.value);
        let last = cron_job
            .status()
            .last_schedule_time()
            .or(cron_job.metadata().creation_timestamp())?;
        if last > now + CLOCK_SKEW_MAX {
            let message = format!(
                "The last schedule time {last} is in the future: a clock is or was wrong. Scheduling continues from now"
            );
            actions.extend(
                self.record(now)
                    .then(warning(self.owner.object, "ClockSkew", message)),
            );
            return None;
        }
        let deadline = self
            .spec
            .starting_deadline_seconds()
            .map_or(Duration::MAX, seconds);
        let is_in_time =
            |run: &Timestamp| now.truncate_to_secs().saturating_since(*run) <= deadline;
        let mut due = schedule.due(&zone, last, now);
        match due.next() {
            Some(run) if is_in_time(&run) => {
                if due.take_while(is_in_time).nth(MISSED_MAX - 1).is_some() {
                    let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
                    actions.push(warning(self.owner.object, "TooManyMissedTimes", message));
                }
                self.start(self.unrecorded_run(now).unwrap_or(run), &zone, actions);
            }
            Some(run) => {
                actions.push(warning(
                    self.owner.object,
                    "MissSchedule",
                    format!("Missed scheduled time to start a job: {run}"),
                ));
            }
            None => {}
        }
        let next = schedule.next(&zone, last, now);
        if next.is_none() {
            actions.push(warning(
                self.owner.object,
                "InvalidSchedule",
                "The schedule has no run in the next five years",
            ));
        }
        next
    }

    /// Returns a run that a previous leader started but did not record, and that is still in the
    /// future because that leader's clock was ahead.
    ///
    /// This matters under the policy `Replace`. If this leader started an earlier run, that would
    /// delete the run's Job, and the run would later start a second time.
    fn unrecorded_run(&self, now: Timestamp) -> Option<Timestamp> {
        let ahead = self
            .active()
            .filter_map(OwnedJob::run)
            .filter(|run| now < *run && *run <= now + CLOCK_SKEW_MAX);
        let started = ahead.filter(|run| self.jobs.contains_key(self.job_name(*run).as_str()));
        started
            .max()
            .filter(|_| self.spec.concurrency_policy() == "Replace")
    }

    fn job_name(&self, run: Timestamp) -> String {
        format!("{}-{}", self.owner.object.key().name, run.as_secs() / 60)
    }

    fn start(&self, run: Timestamp, zone: &Zone, actions: &mut Vec<Action>) {
        let own = self.owner.object.key();
        let name = self.job_name(run);
        let key = ObjectKey::new(JOBS, &own.namespace, &name);
        if !self.jobs.contains_key(name.as_str()) {
            let mut replaced = Vec::new();
            match self.spec.concurrency_policy() {
                "Forbid" if self.active().next().is_some() => {
                    let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
                    return actions.push(notice(self.owner.object, "JobAlreadyActive", message));
                }
                // If the deletions fill the action list, the new Job is created in the next
                // reconcile.
                "Replace" => {
                    replaced.extend(self.active().filter(|job| job.stays()).take(ACTIONS_MAX));
                }
                _ => {}
            }
            let mut object = from_template(self.spec.job_template().json(), &JOB, &name);
            object["metadata"]["annotations"][SCHEDULED] = zone.rfc3339(run).into();
            object["metadata"]["ownerReferences"] =
                json!([controller_reference(self.owner.object, &CRON_JOB)]);
            actions.extend(replaced.iter().flat_map(|job| self.delete(job)));
            let create = Action::Create {
                key: key.clone(),
                object,
            }
            .after(replaced.iter().map(|job| job.object.key().clone()));
            actions.extend(create.then(notice(
                self.owner.object,
                "SuccessfulCreate",
                format!("Created job {name}"),
            )));
        }
        // Record the run only after its Job exists, so that a failed creation is retried.
        actions.push(self.record(run).after([key]));
    }

    /// Sets `lastScheduleTime`, from which the next run is computed.
    fn record(&self, run: Timestamp) -> Action {
        // The patch has no resourceVersion precondition. By the time a conflict was retried, a
        // short Job could already be deleted, and would run again.
        let metadata = json!({"uid": CronJob(self.owner.value).metadata().uid()});
        let patch = Patch::Merge(
            json!({"metadata": metadata, "status": {"lastScheduleTime": run.rfc3339()}}),
        );
        Action::Patch {
            key: self.owner.object.key().clone(),
            subresource: Some("status"),
            patch,
        }
    }
}
