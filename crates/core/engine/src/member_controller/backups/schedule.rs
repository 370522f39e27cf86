//! The cluster's backup schedule and its latest outcome. They are a single stored object, so every
//! member can report them, even while the member that saves the backups is switched off.

use std::time::Duration;

use coracle_api::cluster::settings::NAME;
use coracle_api::{Attributes, GroupResource, ObjectKey, Status, canonical_json};
use coracle_base::Timestamp;
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::feature_level::{BACKUP_PASSPHRASE_LEVEL, CAPTURES_LEVEL};
use crate::update::{Attempt, Backoff, Decision, Policy, ReadBarrier, Submission, Update};
use crate::{ClusterRecord, MEMBERS, MemberRecord};

/// The resource of the schedule.
pub const BACKUP_SCHEDULES: GroupResource =
    GroupResource::builtin("coracle.dev", "backupschedules");
/// The defaults are those of k3s.
const EVERY_DEFAULT: Duration = Duration::from_hours(12);
const KEEP_DEFAULT: u64 = 5;
/// The longest time between backups, in days.
const EVERY_DAYS_MAX: u64 = 365;
/// The maximum number of complete backups to keep. Each pass holds the names of all of them.
const KEEP_MAX: u64 = 10_000;
/// The attempts to change the schedule under concurrent writes.
const ATTEMPTS: u32 = 5;

/// The backup schedule: the plan that the cluster's owner has set, and the latest outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    pub plan: BackupPlan,
    pub progress: BackupProgress,
}

/// Where and how often backups are saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupPlan {
    pub place: BackupPlace,
    /// When the schedule was given this place.
    pub since: Timestamp,
    pub every_seconds: u64,
    /// How many of the last complete backups stay, beside those of past days, weeks and months.
    pub keep: u64,
    /// Set by a restore, until the owner names a directory again.
    pub is_suspended: bool,
    /// How often the owner has set the schedule again while it was failing. Counting this changes
    /// the plan, which makes the member try again at once.
    pub retries: u64,
    /// A schedule from before the feature level 6 has none, until its owner gives it one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<PassphraseKey>,
}

/// What lets the owner's passphrase open the repositories of one backup key.
///
/// The cluster does not store the passphrase itself. A stolen machine would know it, and open what
/// is saved after the keys are replaced.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PassphraseKey {
    /// Names the backup key.
    pub key_id: String,
    /// A key file of restic, which has the master key encrypted with the passphrase.
    pub file: String,
}

/// A directory on the machine of a full member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupPlace {
    pub member: MemberId,
    /// The member's name, which is still needed after its removal.
    pub member_name: String,
    /// An absolute path.
    pub directory: String,
}

/// What the member has last reported about its directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupProgress {
    /// When the newest complete backup was started.
    pub last_complete: Option<Timestamp>,
    /// Why the last attempt gave no complete backup, or did not remove the old ones.
    pub failure: Option<String>,
    /// The path of the key that opens the backups.
    pub key_file: Option<String>,
    /// The data that workloads keep outside Coracle.
    pub left_out: Option<String>,
    /// What the newest backup lacks, if that is only because other members are not upgraded yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaits_upgrade: Option<String>,
    /// Whether the directory is on the disk of the member's data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_data_disk: bool,
}

/// Whether a member is responsible for a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduleState {
    /// The member that the plan names saves the backups.
    Active,
    /// The member that the plan names has been removed, and no other has taken over.
    Orphaned,
    /// The cluster has been restored, and waits for its owner's decision.
    Suspended,
}

impl BackupPlan {
    pub(super) fn every(&self) -> Duration {
        Duration::from_secs(self.every_seconds)
    }
}

impl BackupSchedule {
    /// The key of the stored object.
    pub fn key() -> ObjectKey {
        ObjectKey::new(BACKUP_SCHEDULES, "", NAME)
    }

    /// Returns the schedule, unless there is none or it cannot be decoded.
    pub fn of(view: &View) -> Option<Self> {
        let stored = view.object(&Self::key())?.value(None);
        Self::deserialize(stored.get("spec")?).ok()
    }

    pub fn state(&self, view: &View) -> ScheduleState {
        if self.plan.is_suspended {
            ScheduleState::Suspended
        } else if is_full_member(view, self.plan.place.member) {
            ScheduleState::Active
        } else {
            ScheduleState::Orphaned
        }
    }

    /// Whether some full member still runs a version from before the passphrase, and would drop it
    /// from the schedule.
    pub fn has_earlier_members(view: &View) -> bool {
        view.count(&MEMBERS, None) > 0 && ClusterRecord::level_of(view) < BACKUP_PASSPHRASE_LEVEL
    }

    /// Whether the member that saves is too old to get the volumes of upgraded members.
    pub fn has_outdated_member(&self, view: &View) -> bool {
        let levels = ClusterRecord::of(view).levels;
        let level = levels.get(&self.plan.place.member);
        level.is_some_and(|level| *level < CAPTURES_LEVEL)
    }

    /// Returns the transaction that suspends the schedule of a restored cluster, if it has one.
    ///
    /// A restore may be a drill on a machine that has the real cluster's directory too. If the copy
    /// saved backups there, the newest file would hold old data.
    pub(crate) fn suspension(view: &View) -> Option<Transaction> {
        let mut schedule = Self::of(view)?;
        schedule.plan.is_suspended = true;
        // A backup holds the progress from before it was saved, which is outdated by now.
        schedule.progress = BackupProgress::default();
        Some(replacement(view, Some(&schedule)))
    }

    fn new(place: BackupPlace, now: Timestamp) -> Self {
        Self {
            plan: BackupPlan {
                place,
                since: now,
                every_seconds: EVERY_DEFAULT.as_secs(),
                keep: KEEP_DEFAULT,
                is_suspended: false,
                retries: 0,
                passphrase: None,
            },
            progress: BackupProgress::default(),
        }
    }

    /// Returns the schedule for a new place. It keeps the rest of the plan, but not the
    /// progress, which describes the old place.
    fn moved_to(self, place: BackupPlace, now: Timestamp) -> Self {
        let mut moved = Self::new(place, now);
        moved.plan.every_seconds = self.plan.every_seconds;
        moved.plan.keep = self.plan.keep;
        moved.plan.passphrase = self.plan.passphrase;
        moved
    }
}

fn is_full_member(view: &View, id: MemberId) -> bool {
    // A cluster that cannot grow keeps no member list.
    view.count(&MEMBERS, None) == 0
        || MemberRecord::find(view, id).is_some_and(|member| member.wants.is_full())
}

fn replacement(view: &View, schedule: Option<&BackupSchedule>) -> Transaction {
    let key = BackupSchedule::key();
    let precondition = Precondition::unchanged(view, key.clone());
    let write = match schedule {
        Some(schedule) => Write::Put {
            key,
            body: canonical_json(&json!({"metadata": {"name": NAME}, "spec": schedule})).into(),
            attributes: Attributes::new(),
        },
        None => Write::Delete { key },
    };
    Transaction {
        preconditions: vec![precondition],
        writes: vec![write],
        ..Transaction::default()
    }
}

/// The parts of a plan to change. The others keep their values, or get their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanChange {
    pub place: Option<BackupPlace>,
    pub every_seconds: Option<u64>,
    pub keep: Option<u64>,
    pub passphrase: Option<PassphraseKey>,
}

impl PlanChange {
    fn check(&self) -> Result<(), Status> {
        let every_range = 1..=EVERY_DAYS_MAX * 86_400;
        if self
            .every_seconds
            .is_some_and(|seconds| !every_range.contains(&seconds))
        {
            return Err(Status::bad_request(format!(
                "the time between backups must be between 1 second and {EVERY_DAYS_MAX} days"
            )));
        }
        if self
            .keep
            .is_some_and(|keep| !(1..=KEEP_MAX).contains(&keep))
        {
            return Err(Status::bad_request(format!(
                "the number of backups to keep must be between 1 and {KEEP_MAX}"
            )));
        }
        Ok(())
    }

    fn apply(&self, old: Option<BackupSchedule>, now: Timestamp) -> Result<BackupSchedule, Status> {
        self.check()?;
        let mut schedule = match (old, self.place.clone()) {
            (None, None) => {
                return Err(Status::bad_request(
                    "the cluster has no backup schedule yet, so it needs a directory",
                ));
            }
            (None, Some(place)) => BackupSchedule::new(place, now),
            (Some(old), Some(place)) if old.plan.is_suspended || old.plan.place != place => {
                old.moved_to(place, now)
            }
            (Some(old), _) => old,
        };
        let plan = &mut schedule.plan;
        plan.every_seconds = self.every_seconds.unwrap_or(plan.every_seconds);
        plan.keep = self.keep.unwrap_or(plan.keep);
        if self.passphrase.is_some() {
            plan.passphrase.clone_from(&self.passphrase);
        }
        if schedule.progress.failure.is_some() || schedule.progress.awaits_upgrade.is_some() {
            plan.retries += 1;
        }
        Ok(schedule)
    }
}

/// Changes the schedule, and returns the new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeSchedule {
    /// The owner creates, changes or resumes the schedule.
    Set(PlanChange),
    /// A member brings in the schedule that an early version has kept in its options. Unlike a new
    /// one, it needs no passphrase.
    Adopt(PlanChange),
    /// The owner ends the schedule. Its files stay.
    End,
    /// A member offers to continue the schedule of a removed one. The first offer wins.
    TakeOver(BackupPlace),
    /// A member records its progress. This has no effect if the schedule has moved meanwhile.
    Report(BackupPlace, BackupProgress),
}

impl ChangeSchedule {
    /// Returns the schedule after the change, and the transaction that stores it. The transaction
    /// is `None` if nothing changes.
    pub(crate) fn outcome(
        &self,
        view: &View,
        now: Timestamp,
    ) -> Result<(Option<BackupSchedule>, Option<Transaction>), Status> {
        let old = BackupSchedule::of(view);
        let new = match (self, old.clone()) {
            (Self::Set(change), None) if change.place.is_some() && change.passphrase.is_none() => {
                return Err(Status::bad_request(
                    "a new backup schedule needs a passphrase, because the cluster's own key is lost with its machines; \
                     pass --backup-passphrase-file, or the field `passphrase`",
                ));
            }
            (Self::Set(change) | Self::Adopt(change), old) => Some(change.apply(old, now)?),
            (Self::End, _) => None,
            (Self::TakeOver(place), Some(old))
                if old.state(view) == ScheduleState::Orphaned
                    && old.plan.place.directory == place.directory
                    && is_full_member(view, place.member) =>
            {
                Some(old.moved_to(place.clone(), now))
            }
            (Self::Report(place, progress), Some(old)) if old.plan.place == *place => {
                Some(BackupSchedule {
                    progress: progress.clone(),
                    ..old
                })
            }
            (Self::TakeOver(_) | Self::Report(..), old) => old,
        };
        // The owner can also end a schedule that cannot be decoded.
        let is_deletion = *self == Self::End && view.object(&BackupSchedule::key()).is_some();
        let transaction = (new != old || is_deletion).then(|| replacement(view, new.as_ref()));
        Ok((new, transaction))
    }
}

impl<M> Update<M> for ChangeSchedule {
    type Output = Option<BackupSchedule>;
    type Call = !;
    type CallResult = !;

    // An unchanged schedule needs no write, but only a current view can tell that it is unchanged.
    const POLICY: Policy = Policy {
        attempts: ATTEMPTS,
        barrier: ReadBarrier::Always,
        submission: Submission::AcrossLeaders,
        backoff: Backoff::None,
    };

    fn decide(&mut self, attempt: Attempt<'_, M>) -> Result<Decision<Self::Output, !>, Status> {
        let (output, transaction) = self.outcome(attempt.view, attempt.now.wall)?;
        Ok(match transaction {
            Some(transaction) => Decision::Commit {
                transaction,
                output,
            },
            None => Decision::Done(output),
        })
    }

    fn contended() -> Status {
        Status::internal("other clients keep changing the backup schedule; try again")
    }
}
