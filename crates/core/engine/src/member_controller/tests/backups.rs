//! Scheduled backups, on a machine whose directory is a list of backups.

use std::collections::BTreeMap;

use coracle_base::Timestamp;
use coracle_raft::{MemberId, SnapshotMark};

use super::*;
use crate::recovery;

const DIRECTORY: &str = "/nas";

/// A member and the directory of its machine.
struct Machine {
    driver: Driver<ScheduledBackups>,
    /// The backups by their incarnation. `None` while the drive is not mounted.
    files: Option<BTreeMap<String, Vec<StoredBackup>>>,
    /// What the next backups lack.
    missing: Vec<String>,
    awaits_upgrade: bool,
    is_append_only: bool,
    /// How many backups of one incarnation the disk holds.
    room: usize,
}

fn passphrase() -> PassphraseKey {
    PassphraseKey {
        key_id: "key".into(),
        file: "{}".into(),
    }
}

fn place(member: u64) -> BackupPlace {
    BackupPlace {
        member: MemberId(member),
        member_name: format!("m{member}"),
        directory: DIRECTORY.into(),
    }
}

impl Machine {
    /// Returns member 1 of two. The member `saver` saves every hour, and keeps two backups.
    fn with_schedule_on(saver: u64) -> Self {
        let mut machine = Self {
            driver: Driver::new(ScheduledBackups::new(MemberId(1), "m1".into())),
            files: Some(BTreeMap::new()),
            missing: Vec::new(),
            awaits_upgrade: false,
            is_append_only: false,
            room: usize::MAX,
        };
        for id in [1, 2] {
            machine.apply(MemberRecord::voter(MemberId(id)).replace());
        }
        machine.set(PlanChange {
            place: Some(place(saver)),
            every_seconds: Some(3600),
            keep: Some(2),
            passphrase: Some(passphrase()),
        });
        machine
    }

    fn apply(&mut self, transaction: Transaction) {
        let entry = Entry {
            time: self.driver.now.wall,
            transactions: vec![transaction],
        };
        self.driver.store.apply(9, &entry).remove(0).unwrap();
    }

    fn change(&mut self, change: &ChangeSchedule) {
        let outcome = change.outcome(&self.driver.store.view(), self.driver.now.wall);
        if let (_, Some(transaction)) = outcome.unwrap() {
            self.apply(transaction);
        }
    }

    fn set(&mut self, change: PlanChange) {
        self.change(&ChangeSchedule::Set(change));
        self.settle();
    }

    fn answer(&mut self, call: BackupCall) -> Result<BackupOutcome, DriverError> {
        if let BackupCall::Change(change) = &call {
            self.change(change);
            return Ok(BackupOutcome::Done);
        }
        let files = self.files.as_mut().ok_or(DriverError::new("unplugged"))?;
        match call {
            BackupCall::Check(_) | BackupCall::Change(_) => {}
            BackupCall::Open(series) => {
                let backups = files.entry(series.incarnation).or_default();
                return Ok(BackupOutcome::Listed(Listing {
                    backups: backups.iter().rev().cloned().collect(),
                    is_on_data_disk: false,
                    has_present_key: !backups.is_empty(),
                }));
            }
            BackupCall::Save(series, _) if files[&series.incarnation].len() >= self.room => {
                return Ok(BackupOutcome::NoRoom(DriverError::new("full")));
            }
            BackupCall::Save(series, time) => {
                files
                    .entry(series.incarnation)
                    .or_default()
                    .push(StoredBackup {
                        id: time.rfc3339(),
                        time,
                        is_complete: self.missing.is_empty(),
                    });
                return Ok(BackupOutcome::Saved(SavedBackup {
                    id: time.rfc3339(),
                    missing: self.missing.clone(),
                    awaits_upgrade: self.awaits_upgrade,
                    ..SavedBackup::default()
                }));
            }
            BackupCall::Remove(_, ids) if self.is_append_only && !ids.is_empty() => {
                return Err(DriverError::new("denied"));
            }
            BackupCall::Remove(series, ids) => {
                let backups = files.entry(series.incarnation).or_default();
                backups.retain(|backup| !ids.contains(&backup.id));
            }
        }
        Ok(BackupOutcome::Done)
    }

    fn settle(&mut self) {
        let mut input = Input::Wake;
        for _ in 0..100 {
            let Some(Output { key, job, .. }) = self.driver.step(input).pop() else {
                return;
            };
            let Job::Call(call) = job else {
                panic!("a request")
            };
            input = Input::CallFinished(key, self.answer(call));
        }
        panic!("the controller does not come to rest");
    }

    fn run_for_minutes(&mut self, minutes: u32) {
        let minute = Duration::from_mins(1);
        for _ in 0..minutes {
            self.driver.now.mono = self.driver.now.mono + minute;
            self.driver.now.wall = self.driver.now.wall + minute;
            self.settle();
        }
    }

    /// Describes the backups by their incarnation and time of day, as in `drill 01:00 incomplete`.
    fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (incarnation, backups) in self.files.iter().flatten() {
            for backup in backups {
                let time = &backup.time.rfc3339()[11..16];
                let lack = if backup.is_complete { "" } else { "incomplete" };
                names.push(format!("{incarnation} {time} {lack}").trim().to_owned());
            }
        }
        names
    }

    fn schedule(&self) -> BackupSchedule {
        BackupSchedule::of(&self.driver.store.view()).unwrap()
    }

    fn state(&self) -> ScheduleState {
        self.schedule().state(&self.driver.store.view())
    }

    fn failure(&self) -> Option<String> {
        self.schedule().progress.failure
    }
}

#[test]
fn newer_backups_replace_older_ones_but_none_of_another_incarnation() {
    let mut machine = Machine::with_schedule_on(1);
    let foreign = StoredBackup {
        id: "foreign".into(),
        time: Timestamp::EPOCH,
        is_complete: true,
    };
    let files = machine.files.as_mut().unwrap();
    files.insert("other".into(), vec![foreign]);
    machine.run_for_minutes(130);
    assert_eq!(machine.names(), ["01:00", "02:00", "other 00:00"]);
    let last_complete = machine.schedule().progress.last_complete;
    assert_eq!(last_complete, Some(Timestamp::from_secs(7200)));
}

#[test]
fn a_backup_from_the_future_stops_nothing_and_expires_in_its_turn() {
    let mut machine = Machine::with_schedule_on(1);
    machine.driver.now.wall = Timestamp::from_secs(9 * 3600);
    machine.settle();
    machine.run_for_minutes(1);
    machine.driver.now.wall = Timestamp::from_secs(60);
    machine.run_for_minutes(60);
    assert_eq!(machine.names(), ["09:01", "01:01"]);
    machine.run_for_minutes(60);
    assert_eq!(machine.names(), ["01:01", "02:01"]);
}

#[test]
fn expired_backups_make_room_on_a_full_disk_but_the_last_complete_one_stays() {
    let mut machine = Machine::with_schedule_on(1);
    machine.room = 2;
    machine.run_for_minutes(121);
    assert_eq!(machine.names(), ["00:00", "01:00"]);
    assert!(machine.failure().unwrap().contains("--backup-keep"));

    machine.set(PlanChange {
        keep: Some(1),
        ..PlanChange::default()
    });
    assert_eq!(machine.names(), ["02:01"]);
    assert_eq!(machine.failure(), None);

    machine.room = 0;
    machine.run_for_minutes(120);
    assert_eq!(machine.names(), ["02:01"]);
}

#[test]
fn a_claim_on_a_member_that_is_not_upgraded_yet_is_no_failure() {
    let mut machine = Machine::with_schedule_on(1);
    let last_complete = machine.schedule().progress.last_complete;
    // The earlier version has saved files, which are not listed.
    machine.files = Some(BTreeMap::new());
    machine.missing = vec!["claim a/b: its node is old".into()];
    machine.awaits_upgrade = true;
    machine.run_for_minutes(66);
    let progress = machine.schedule().progress;
    assert_eq!(progress.failure, None);
    assert_eq!(progress.last_complete, last_complete);
    assert!(progress.awaits_upgrade.unwrap().contains("claim a/b"));

    machine.missing.clear();
    machine.run_for_minutes(10);
    assert_eq!(machine.names().last().unwrap(), "01:15");
    assert_eq!(machine.schedule().progress.awaits_upgrade, None);
}

#[test]
fn setting_the_schedule_again_repeats_an_incomplete_backup_at_once() {
    let mut machine = Machine::with_schedule_on(1);
    machine.missing = vec!["claim a/b: its node is away".into()];
    machine.run_for_minutes(66);
    machine.missing.clear();
    machine.set(PlanChange::default());
    assert_eq!(machine.failure(), None);
}

#[test]
fn only_a_new_schedule_needs_a_passphrase() {
    let mut machine = Machine::with_schedule_on(1);
    machine.change(&ChangeSchedule::End);
    let at = |member| PlanChange {
        place: Some(place(member)),
        ..PlanChange::default()
    };
    let view = machine.driver.store.view();
    let refusal = ChangeSchedule::Set(at(1)).outcome(&view, Timestamp::EPOCH);
    assert!(refusal.unwrap_err().message.contains("needs a passphrase"));

    machine.change(&ChangeSchedule::Adopt(at(2)));
    machine.set(at(1));
    assert_eq!(machine.schedule().plan.passphrase, None);
    assert!(machine.schedule().progress.last_complete.is_some());
    machine.set(PlanChange {
        passphrase: Some(passphrase()),
        ..PlanChange::default()
    });
    machine.set(at(2));
    assert_eq!(machine.schedule().plan.passphrase, Some(passphrase()));
}

#[test]
fn a_laptop_catches_up_after_it_has_slept() {
    let mut machine = Machine::with_schedule_on(1);
    machine.driver.now.wall = Timestamp::from_secs(5 * 3600);
    machine.run_for_minutes(1);
    assert_eq!(machine.names()[1], "05:01");
}

#[test]
fn an_incomplete_backup_fails_is_repeated_with_a_backoff_and_removes_no_complete_one() {
    let mut machine = Machine::with_schedule_on(1);
    machine.run_for_minutes(60);
    machine.missing = vec!["claim a/b: its node is away".into()];
    machine.set(PlanChange {
        keep: Some(1),
        ..PlanChange::default()
    });
    machine.run_for_minutes(130);
    let expected = ["00:00", "01:00", "02:15 incomplete", "02:35 incomplete"];
    assert_eq!(machine.names(), expected);
    let failure = machine.failure().unwrap();
    assert_eq!(failure, "it lacks the claim a/b: its node is away");
}

#[test]
fn a_failure_is_recorded_and_setting_the_schedule_again_retries_at_once() {
    let mut machine = Machine::with_schedule_on(1);
    let files = machine.files.take();
    machine.run_for_minutes(61);
    assert_eq!(machine.failure().as_deref(), Some("unplugged"));
    assert!(machine.schedule().progress.last_complete.is_some());

    machine.files = files;
    machine.set(PlanChange::default());
    assert_eq!(machine.failure(), None);
    assert_eq!(machine.names()[1], "01:01");
}

#[test]
fn a_failed_removal_stays_a_failure_and_saves_no_extra_backups() {
    let mut machine = Machine::with_schedule_on(1);
    machine.is_append_only = true;
    machine.run_for_minutes(150);
    assert_eq!(machine.names().len(), 3);
    assert!(machine.failure().unwrap().contains("an old one stays"));

    machine.is_append_only = false;
    machine.run_for_minutes(5);
    assert_eq!((machine.names().len(), machine.failure()), (2, None));
}

#[test]
fn a_member_with_the_directory_takes_over_from_a_removed_one() {
    let mut machine = Machine::with_schedule_on(2);
    assert!(machine.names().is_empty());
    let files = machine.files.take();
    let removal = MemberRecord::voter(MemberId(2)).remove(&machine.driver.store.view());
    machine.apply(removal.unwrap());
    machine.run_for_minutes(10);
    assert_eq!(machine.state(), ScheduleState::Orphaned);

    machine.files = files;
    machine.run_for_minutes(5);
    let plan = machine.schedule().plan;
    assert_eq!((plan.place, plan.keep), (place(1), 2));
    assert_eq!(machine.names().len(), 1);
}

#[test]
fn a_restored_copy_saves_only_on_request_and_never_removes_the_originals_backups() {
    let mut machine = Machine::with_schedule_on(1);
    machine.run_for_minutes(60);
    let originals = machine.names();
    let saved_at = SnapshotMark { index: 9, term: 8 };
    let now = machine.driver.now;
    let restored = recovery::restore(machine.driver.store, saved_at, "drill", now.wall);
    machine.driver = Driver {
        store: restored.store,
        now,
        ..Driver::new(ScheduledBackups::new(MemberId(1), "m1".into()))
    };
    machine.run_for_minutes(180);
    assert_eq!(machine.state(), ScheduleState::Suspended);
    assert_eq!(machine.names(), originals);

    machine.set(PlanChange {
        place: Some(place(1)),
        ..PlanChange::default()
    });
    machine.run_for_minutes(180);
    let own = ["drill 06:00", "drill 07:00"];
    assert_eq!(machine.names()[..2], originals);
    assert_eq!(machine.names()[2..], own);
}

#[test]
fn a_schedule_needs_a_directory_and_values_in_range() {
    let view = Store::new(StoreOptions::default()).view();
    for (place, every_seconds, keep) in [
        (None, Some(60), Some(1)),
        (Some(place(1)), Some(0), None),
        (Some(place(1)), Some(u64::MAX), None),
        (Some(place(1)), None, Some(0)),
    ] {
        let change = ChangeSchedule::Set(PlanChange {
            place,
            every_seconds,
            keep,
            passphrase: Some(passphrase()),
        });
        let refusal = change.outcome(&view, Timestamp::EPOCH).unwrap_err();
        assert_eq!(refusal.code, 400);
    }
}
