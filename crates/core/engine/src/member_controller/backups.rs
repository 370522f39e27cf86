//! Saves the cluster's scheduled backups, and removes the expired ones.
//!
//! The schedule names a directory on one member's machine, and only that member saves. It works in
//! passes: it lists the directory, saves a backup if one is due, removes those that have expired,
//! and records the outcome in the schedule. If the member is removed, any other full member that has
//! the same directory takes over.

mod schedule;
mod series;

use std::path::PathBuf;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::{Now, Timestamp};
use coracle_controllers::Watch;
use coracle_raft::MemberId;
use coracle_store::View;

pub use self::schedule::{
    BACKUP_SCHEDULES, BackupPlace, BackupPlan, BackupProgress, BackupSchedule, ChangeSchedule,
    PassphraseKey, PlanChange, ScheduleState,
};
pub use self::series::{Series, StoredBackup};
use super::{Context, DriverError, MemberController, Requeue, Step};
use crate::MEMBERS;

/// How soon a failure is retried.
const RETRY: Duration = Duration::from_mins(5);
/// How often the controller checks the clocks while it waits for the next pass. One long timer
/// would be late after the machine has slept.
const TICK: Duration = Duration::from_secs(30);
/// The maximum length of a recorded message, in characters. It may quote a worker.
const MESSAGE_MAX: usize = 1000;

/// The I/O of scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCall {
    /// Fails unless this machine has the directory, and may keep backups in it.
    Check(PathBuf),
    /// Lets the passphrase open the series, and returns [`BackupOutcome::Listed`].
    Open(Series),
    /// Saves a backup with this time, and returns [`BackupOutcome::Saved`] or
    /// [`BackupOutcome::NoRoom`].
    Save(Series, Timestamp),
    /// Removes the backups with these IDs, and then the data that no other backup needs.
    Remove(Series, Vec<String>),
    /// Runs the update.
    Change(ChangeSchedule),
}

/// The result of a [`BackupCall`] that has succeeded.
#[derive(Clone, Debug)]
pub enum BackupOutcome {
    Done,
    Listed(Listing),
    Saved(SavedBackup),
    /// The backup does not fit on its disk, and has left nothing there.
    NoRoom(DriverError),
}

/// What the driver has found in the directory.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The one that was saved last comes first.
    pub backups: Vec<StoredBackup>,
    pub is_on_data_disk: bool,
    /// Whether the cluster's present key has a backup. A new passphrase opens none before that.
    pub has_present_key: bool,
}

/// What the driver knows about a backup that it has saved.
#[derive(Clone, Debug, Default)]
pub struct SavedBackup {
    pub id: String,
    pub key_file: Option<String>,
    /// The images and claims that make the backup incomplete, each with the reason.
    pub missing: Vec<String>,
    /// Whether they are all missing only because other members run an earlier version.
    pub awaits_upgrade: bool,
    /// The data that workloads keep outside Coracle.
    pub left_out: Vec<String>,
}

/// The controller of one full member.
#[derive(Debug)]
pub struct ScheduledBackups {
    id: MemberId,
    name: String,
    /// The outcome of the last pass. It is remembered so that the backup disk need not be accessed
    /// until the next pass is due.
    last: Option<FinishedPass>,
}

/// A pass that is under way.
#[derive(Debug)]
struct Pass {
    plan: BackupPlan,
    progress: BackupProgress,
    series: Series,
    /// The backups in the directory, newest first.
    backups: Vec<StoredBackup>,
}

#[derive(Debug)]
struct FinishedPass {
    plan: BackupPlan,
    progress: BackupProgress,
    ended: Now,
    /// The time from then until the next pass.
    pause: Duration,
}

impl Pass {
    fn is_newest_complete(&self) -> bool {
        self.backups.first().is_some_and(|it| it.is_complete)
    }

    fn note_last_complete(&mut self, view: &View) {
        // During an upgrade, it may be a file that the earlier version has saved. That is not listed.
        let is_upgrade =
            BackupSchedule::has_earlier_members(view) || self.progress.awaits_upgrade.is_some();
        let unlisted = self.progress.last_complete.filter(|_| is_upgrade);
        self.progress.last_complete = series::last_complete(&self.backups).or(unlisted);
    }
}

impl FinishedPass {
    /// Returns the time until the next pass.
    ///
    /// The pause ends once either clock has advanced by its length, because neither is reliable
    /// alone: the monotonic clock stops while a laptop sleeps, and the wall clock may be set back.
    fn time_until_next(&self, now: Now) -> Duration {
        let by_mono = now.mono.saturating_since(self.ended.mono);
        let by_wall = now.wall.saturating_since(self.ended.wall);
        self.pause.saturating_sub(by_mono.max(by_wall))
    }
}

type Next = Step<ScheduledBackups>;

impl MemberController for ScheduledBackups {
    const NAME: &'static str = "scheduled-backups";
    type Call = BackupCall;
    type CallResult = Result<BackupOutcome, DriverError>;

    fn watches() -> Vec<Watch> {
        [BACKUP_SCHEDULES, MEMBERS]
            .map(|resource| Watch::of(resource, |_, _| vec![BackupSchedule::key()]))
            .into()
    }

    fn reconcile(&mut self, context: Context<'_>, _: &ObjectKey) -> Next {
        match BackupSchedule::of(context.view) {
            Some(schedule) if schedule.state(context.view) == ScheduleState::Orphaned => {
                self.offer_to_take_over(schedule.plan)
            }
            _ => self.report(context),
        }
    }
}

impl ScheduledBackups {
    pub fn new(id: MemberId, name: String) -> Self {
        Self {
            id,
            name,
            last: None,
        }
    }

    /// Returns the schedule if this member is responsible for it.
    fn own_schedule(&self, view: &View) -> Option<BackupSchedule> {
        BackupSchedule::of(view).filter(|schedule| {
            schedule.plan.place.member == self.id && schedule.state(view) == ScheduleState::Active
        })
    }

    fn offer_to_take_over(&self, plan: BackupPlan) -> Next {
        let later = Requeue::After(plan.every().min(RETRY));
        let place = BackupPlace {
            member: self.id,
            member_name: self.name.clone(),
            directory: plan.place.directory,
        };
        let check = BackupCall::Check(PathBuf::from(&place.directory));
        Next::call(check, move |_, _, checked| {
            // The drive may be mounted later. Until then, the status says that nobody saves.
            if checked.is_err() {
                return Step::end(later);
            }
            let offer = BackupCall::Change(ChangeSchedule::TakeOver(place));
            Next::call(offer, |_, _, offered| match offered {
                Ok(_) => Step::end(Requeue::OnChange),
                Err(_) => Step::end(Requeue::Retry),
            })
        })
    }

    /// Writes the outcome of the last pass to the schedule if it is not there yet, and then begins
    /// the next pass if that is due.
    fn report(&mut self, context: Context<'_>) -> Next {
        let stored = self.own_schedule(context.view);
        let unreported = stored
            .zip(self.last.as_ref())
            .filter(|(stored, last)| stored.plan == last.plan && stored.progress != last.progress);
        let Some((stored, last)) = unreported else {
            return self.begin_if_due(context);
        };
        let report = ChangeSchedule::Report(stored.plan.place, last.progress.clone());
        Next::call(BackupCall::Change(report), |this, context, reported| {
            // Backups must go on while the cluster accepts no writes. The next tick reports again.
            if let Err(error) = reported {
                tracing::warn!(%error, "cannot record the state of the backups");
            }
            this.begin_if_due(context)
        })
    }

    fn begin_if_due(&mut self, context: Context<'_>) -> Next {
        let Some(BackupSchedule { plan, progress }) = self.own_schedule(context.view) else {
            self.last = None;
            return Step::end(Requeue::OnChange);
        };
        let last = self.last.as_ref().filter(|last| last.plan == plan);
        let wait = last.map_or(Duration::ZERO, |last| last.time_until_next(context.now));
        if !wait.is_zero() {
            return Step::end(Requeue::After(wait.min(TICK)));
        }
        // The member has just started, or the owner has just set the schedule.
        let is_first = last.is_none();
        let mut pass = Pass {
            progress: last.map_or(progress, |last| last.progress.clone()),
            series: Series::new(context.view, &plan),
            backups: Vec::new(),
            plan,
        };
        let list = BackupCall::Open(pass.series.clone());
        Next::call(list, move |this, context, listed| match listed {
            Ok(BackupOutcome::Listed(listing)) => {
                pass.backups = listing.backups;
                pass.progress.is_on_data_disk = listing.is_on_data_disk;
                pass.note_last_complete(context.view);
                if !listing.has_present_key || (is_first && !pass.is_newest_complete()) {
                    return Self::save(context, pass, Self::make_room);
                }
                this.save_if_due(context, pass)
            }
            Ok(other) => unreachable!("the driver answers a listing with {other:?}"),
            Err(error) => this.fail(context, pass, &error),
        })
    }

    fn save_if_due(&mut self, context: Context<'_>, pass: Pass) -> Next {
        let time = context.now.wall.truncate_to_secs();
        if series::time_until_due(&pass.backups, pass.plan.every(), time).is_zero() {
            return Self::save(context, pass, Self::make_room);
        }
        // No backup is due. But the last failure may have been in removing old backups, so retry
        // that.
        if pass.progress.failure.is_some() {
            return self.remove_expired(context, pass);
        }
        self.succeed(context, pass)
    }

    fn save(
        context: Context<'_>,
        pass: Pass,
        without_room: fn(&mut Self, Context<'_>, Pass, DriverError) -> Next,
    ) -> Next {
        let time = context.now.wall.truncate_to_secs();
        let save = BackupCall::Save(pass.series.clone(), time);
        Next::call(save, move |this, context, saved| match saved {
            Ok(BackupOutcome::Saved(saved)) => this.record(context, pass, time, saved),
            Ok(BackupOutcome::NoRoom(error)) => without_room(this, context, pass, error),
            Ok(other) => unreachable!("the driver answers a save with {other:?}"),
            Err(error) => this.fail(context, pass, &error),
        })
    }

    /// Removes what the retention no longer keeps, and saves again. No other failure removes a
    /// backup, because it may mean that the newer ones are damaged.
    fn make_room(&mut self, context: Context<'_>, mut pass: Pass, error: DriverError) -> Next {
        let Some(keep) = self.current_keep(context.view, &pass) else {
            return self.fail_without_room(context, pass, error);
        };
        let expired = series::beyond_retention(&pass.backups, keep);
        let removal = BackupCall::Remove(pass.series.clone(), expired.clone());
        Next::call(removal, move |this, context, removed| {
            if let Err(error) = &removed {
                tracing::warn!(%error, "cannot make room for a backup");
            }
            if removed.is_err() || expired.is_empty() {
                return this.fail_without_room(context, pass, error);
            }
            pass.backups.retain(|backup| !expired.contains(&backup.id));
            Self::save(context, pass, Self::fail_without_room)
        })
    }

    #[expect(
        clippy::needless_pass_by_value,
        reason = "it takes the place of `make_room`"
    )]
    fn fail_without_room(&mut self, context: Context<'_>, pass: Pass, error: DriverError) -> Next {
        let advice = "keep fewer backups with --backup-keep, remove some with restic, or choose another disk";
        self.fail(
            context,
            pass,
            &DriverError::new(format!("{error}; {advice}")),
        )
    }

    /// Returns how many backups to keep, unless the schedule has left the place of this pass. While
    /// a backup was being saved, the owner may have asked to keep more.
    fn current_keep(&self, view: &View, pass: &Pass) -> Option<usize> {
        let plan = self.own_schedule(view)?.plan;
        (plan.place == pass.plan.place).then_some(plan.keep as usize)
    }

    fn record(
        &mut self,
        context: Context<'_>,
        mut pass: Pass,
        time: Timestamp,
        saved: SavedBackup,
    ) -> Next {
        let backup = StoredBackup {
            id: saved.id,
            time,
            is_complete: saved.missing.is_empty(),
        };
        pass.backups.insert(0, backup);
        let lack = first_of(&saved.missing).map(|part| format!("it lacks the {part}"));
        // An upgrade waits for a status without failures before it goes on to the next member.
        pass.progress.awaits_upgrade = lack.clone().filter(|_| saved.awaits_upgrade);
        pass.progress.failure = lack.filter(|_| !saved.awaits_upgrade);
        pass.progress.key_file = saved.key_file;
        pass.progress.left_out = first_of(&saved.left_out);
        pass.note_last_complete(context.view);
        self.remove_expired(context, pass)
    }

    fn remove_expired(&mut self, context: Context<'_>, pass: Pass) -> Next {
        let Some(keep) = self.current_keep(context.view, &pass) else {
            return self.succeed(context, pass);
        };
        let expired = series::expired(&pass.backups, keep);
        let removal = BackupCall::Remove(pass.series.clone(), expired);
        Next::call(removal, move |this, context, removed| match removed {
            Ok(_) => this.succeed(context, pass),
            Err(error) => {
                let error = DriverError::new(format!("it is saved, but an old one stays: {error}"));
                this.fail(context, pass, &error)
            }
        })
    }

    /// Ends a pass whose calls have all succeeded. The failure of an incomplete backup stays.
    fn succeed(&mut self, context: Context<'_>, mut pass: Pass) -> Next {
        if pass.is_newest_complete() {
            pass.progress.failure = None;
            pass.progress.awaits_upgrade = None;
        }
        let pause = series::time_until_due(&pass.backups, pass.plan.every(), context.now.wall);
        self.finish(context, pass, pause)
    }

    fn fail(&mut self, context: Context<'_>, mut pass: Pass, error: &DriverError) -> Next {
        pass.progress.failure = Some(shortened(&error.to_string()));
        let pause = pass.plan.every().min(RETRY);
        self.finish(context, pass, pause)
    }

    fn finish(&mut self, context: Context<'_>, pass: Pass, pause: Duration) -> Next {
        if let Some(failure) = &pass.progress.failure {
            tracing::warn!(reason = failure, "the last scheduled backup failed");
        }
        self.last = Some(FinishedPass {
            plan: pass.plan,
            progress: pass.progress,
            ended: context.now,
            pause,
        });
        self.report(context)
    }
}

/// Shortens a list to one line. `snapshot inspect` shows all of it.
fn first_of(items: &[String]) -> Option<String> {
    let (first, others) = items.split_first()?;
    Some(match others.len() {
        0 => shortened(first),
        more => format!("{}, and {more} more", shortened(first)),
    })
}

fn shortened(message: &str) -> String {
    message.chars().take(MESSAGE_MAX).collect()
}
