//! When a run's clock must start so that a CronJob is due while the faults happen. A run lasts
//! seconds, and most CronJobs are due once an hour or less.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::CRON_JOBS;
use coracle_api::typed::CronJob;
use coracle_api::workload::cron::{Schedule, Zone};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_runtime::FaultTarget;
use coracle_store::View;

use crate::application::{value_of, workload_target};

/// The longest time from time zero until the CronJob for which the clock was set. It is not due at
/// once, because the application takes longer to start under some seeds.
const LEAD_MAX: Duration = Duration::from_secs(5);

/// The next runs of the CronJobs, as seen at time zero.
#[derive(Debug, Default)]
pub(crate) struct Calendar {
    time_zero: Timestamp,
    /// A CronJob that is suspended, or never due, has no entry.
    next_runs: BTreeMap<FaultTarget, Timestamp>,
}

impl Calendar {
    pub(crate) fn of(view: &View, time_zero: Timestamp) -> Self {
        let mut next_runs = BTreeMap::new();
        for object in view.list(&CRON_JOBS, None) {
            let value = value_of(view, object);
            if let Some(target) = workload_target(object.key())
                && let Some(next) = next_run(CronJob(&value), time_zero)
            {
                next_runs.insert(target, next);
            }
        }
        Self {
            time_zero,
            next_runs,
        }
    }

    /// Returns the CronJobs, beginning with the one that is due last. The hourly ones are often due
    /// together with a nightly one, and then need no clock of their own.
    pub(crate) fn latest_first(&self) -> Vec<FaultTarget> {
        let mut cron_jobs: Vec<FaultTarget> = self.next_runs.keys().cloned().collect();
        cron_jobs.order_by_key(|cron_job| Reverse(self.next_runs[cron_job]));
        cron_jobs
    }

    /// Returns whether a CronJob is due early enough to meet the faults that begin within `window`.
    pub(crate) fn is_due_early(&self, cron_job: &FaultTarget, window: Duration) -> bool {
        let next = self.next_runs.get(cron_job);
        next.is_some_and(|next| *next <= self.time_zero + window / 2)
    }

    /// Returns the time zero at which a CronJob of this calendar is about to be due.
    pub(crate) fn just_before(&self, cron_job: &FaultTarget, window: Duration) -> Timestamp {
        self.next_runs[cron_job] - LEAD_MAX.min(window / 4)
    }
}

fn next_run(cron_job: CronJob<'_>, now: Timestamp) -> Option<Timestamp> {
    let spec = cron_job.spec();
    if spec.suspend() == Some(true) {
        return None;
    }
    let zone = spec.time_zone().map_or(Some(Zone::UTC), Zone::named)?;
    let schedule = Schedule::parse(spec.schedule()).ok()?;
    schedule.next(&zone, cron_job.metadata().creation_timestamp()?, now)
}
