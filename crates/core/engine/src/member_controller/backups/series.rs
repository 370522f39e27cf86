//! The backups of a schedule. They say when the next one is due and which ones have expired, so a
//! pass that was interrupted leaves nothing to repair.
//!
//! "Newest" is the one that was saved last. Their times may have any order, because a clock may
//! have been wrong.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use coracle_base::Timestamp;
use coracle_store::View;

use super::RETRY;
use super::schedule::{BackupPlan, PassphraseKey};
use crate::ClusterRecord;

/// The periods, in UTC, of which the newest complete backup stays, and how many of each. A period
/// without a backup does not count, so a machine that was off for a year loses none at once.
const PERIODS: [(Period, usize); 3] = [(Period::Day, 7), (Period::Week, 4), (Period::Month, 6)];

#[derive(Clone, Copy, Debug)]
enum Period {
    Day,
    Week,
    Month,
}

impl Period {
    /// Returns a name that all times of one period have.
    fn of(self, time: Timestamp) -> String {
        let day = time.as_secs().div_euclid(86_400);
        match self {
            Self::Day => day.to_string(),
            // A week begins on Monday, and day 0 was a Thursday.
            Self::Week => (day + 3).div_euclid(7).to_string(),
            Self::Month => time.rfc3339().chars().take("1970-01".len()).collect(),
        }
    }
}

/// A backup in the directory of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBackup {
    pub id: String,
    pub time: Timestamp,
    pub is_complete: bool,
}

/// The backups of one incarnation of one cluster. Nothing else in the directory is ever touched.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    pub directory: PathBuf,
    /// A restored copy has the identity and the key of the original. Only the incarnation keeps it
    /// from removing the backups of an original that is still running.
    pub incarnation: String,
    pub passphrase: Option<PassphraseKey>,
}

impl Series {
    pub(super) fn new(view: &View, plan: &BackupPlan) -> Self {
        Self {
            directory: PathBuf::from(&plan.place.directory),
            incarnation: ClusterRecord::of(view).incarnation,
            passphrase: plan.passphrase.clone(),
        }
    }
}

pub(super) fn last_complete(newest_first: &[StoredBackup]) -> Option<Timestamp> {
    Some(newest_first.iter().find(|backup| backup.is_complete)?.time)
}

pub(super) fn time_until_due(
    newest_first: &[StoredBackup],
    every: Duration,
    now: Timestamp,
) -> Duration {
    let Some((newest, older)) = newest_first.split_first() else {
        return Duration::ZERO;
    };
    // A clock has been set back, so the backup's age is unknown.
    if newest.time > now {
        return Duration::ZERO;
    }
    let interval = if newest.is_complete {
        every
    } else {
        // Other machines may only have been restarting, so the retries begin soon and back off.
        let earlier = older.first().filter(|backup| !backup.is_complete);
        let last_wait = earlier.map_or_default(|it| newest.time.saturating_since(it.time));
        last_wait.saturating_mul(2).max(RETRY).min(every)
    };
    interval.saturating_sub(now.saturating_since(newest.time))
}

/// Returns the IDs of the backups to remove, so that the last `keep` and those of the [`PERIODS`]
/// remain.
///
/// An incomplete backup never displaces a complete one, and no complete backup expires while the
/// newest is incomplete.
pub(super) fn expired(newest_first: &[StoredBackup], keep: usize) -> Vec<String> {
    if newest_first.first().is_some_and(|it| !it.is_complete) {
        // Keep at least two, because the second tells `time_until_due` how long the last retry
        // has waited.
        let older = newest_first.iter().skip(keep.max(2));
        let incomplete = older.filter(|it| !it.is_complete);
        return incomplete.map(|it| it.id.clone()).collect();
    }
    beyond_retention(newest_first, keep)
}

/// Like [`expired`], but whatever the newest backup lacks.
pub(super) fn beyond_retention(newest_first: &[StoredBackup], keep: usize) -> Vec<String> {
    let backups = newest_first.iter();
    let id = |backup: &StoredBackup| backup.id.clone();
    let complete = backups.clone().filter(|it| it.is_complete);
    let mut staying = BTreeSet::new();
    for (period, count) in PERIODS {
        let mut seen = BTreeSet::new();
        let newest = complete
            .clone()
            .filter(|it| seen.insert(period.of(it.time)));
        staying.extend(newest.take(count).map(id));
    }
    let complete = complete.skip(keep).filter(|it| !staying.contains(&it.id));
    let incomplete = backups.skip(keep).filter(|it| !it.is_complete);
    complete.chain(incomplete).map(id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_year_of_backups_leaves_the_last_five_and_those_of_days_weeks_and_months() {
        let mut backups: Vec<StoredBackup> = Vec::new();
        for half_day in 0..730 {
            let time = Timestamp::from_secs(half_day * 43_200);
            let backup = StoredBackup {
                id: time.rfc3339()["1970-".len().."1970-01-01T00".len()].to_owned(),
                time,
                is_complete: true,
            };
            backups.insert(0, backup);
            let expired = expired(&backups, 5);
            backups.retain(|backup| !expired.contains(&backup.id));
        }
        let ids: Vec<&str> = backups.iter().map(|backup| &*backup.id).collect();
        let last = "12-31T12 12-31T00 12-30T12 12-30T00 12-29T12";
        let days = "12-28T12 12-27T12 12-26T12 12-25T12";
        let sundays = "12-20T12 12-13T12";
        let months = "11-30T12 10-31T12 09-30T12 08-31T12 07-31T12";
        assert_eq!(ids.join(" "), [last, days, sundays, months].join(" "));
    }
}
