//! Schedules backups, and opens every backup that is called complete.

use std::fs;
use std::path::{Path, PathBuf};

use super::album;
use super::application::Rows;
use super::failure::{Kind, Result};
use super::session::{SPARE, Session};
use super::stats::Outcome;
use super::step::Step;
use crate::harness::{PASSPHRASE, Scheduled, commits_in, scheduled_in};

/// The directory of the scheduled backups, beside the home directories.
pub(super) const SCHEDULED: &str = "backups";
/// With the first, several steps fit between two backups, and most sequences rotate some out. With
/// the second, a kill of the member often meets a backup or its pruning.
const SCHEDULES: [&str; 2] = [
    "--backup-every 15s --backup-keep 3",
    "--backup-every 2s --backup-keep 2",
];
/// Where a member and its clients keep the keys of backups, relative to the home directory.
const KEYS: &str = ".config/coracle/keys";

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn name_of(file: &Path) -> String {
    let name = file.file_name().expect("a file has a name");
    name.to_string_lossy().into_owned()
}

impl Session<'_> {
    /// Restarts a member with a schedule, and waits for a backup.
    pub(super) fn schedule(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.terminate(machine)?;
        let earlier = self.scheduled()?;
        let directory = self.directory.join(SCHEDULED);
        let schedule = SCHEDULES[step.variant % SCHEDULES.len()];
        let passphrase = self.directory.join("passphrase");
        fs::write(&passphrase, PASSPHRASE).expect("a file is written");
        let verb = format!(
            "up --backup-dir {} --backup-passphrase-file {} {schedule}",
            directory.display(),
            passphrase.display()
        );
        let outcome = self.attempt_start(step, machine, &verb)?;
        if outcome == Outcome::Succeeded {
            self.with_visitor(machine, |session| {
                session.until(|session| {
                    if session.scheduled()?.iter().all(|it| earlier.contains(it)) {
                        return Err(Kind::Stuck.because("the schedule has saved no backup"));
                    }
                    Ok(())
                })
            })?;
        }
        Ok(outcome)
    }

    /// Returns the scheduled backups, oldest first. There are none if one is removed meanwhile.
    fn scheduled(&mut self) -> Result<Vec<Scheduled>> {
        if files_in(&self.directory.join(SCHEDULED)).is_empty() {
            return Ok(Vec::new());
        }
        self.copy_backup_keys(SPARE);
        let listed = self.run(SPARE, &format!("coracle snapshot inspect ../{SCHEDULED}"))?;
        Ok(scheduled_in(&listed.output))
    }

    /// Opens every scheduled backup that is called complete. A pruning must not damage the older
    /// ones, so they are opened again.
    pub(super) fn open_scheduled_backups(&mut self) -> Result {
        for backup in self.scheduled()?.iter().filter(|it| it.is_complete) {
            let opened = self.open_backup(&format!("../{SCHEDULED}/{}", backup.id));
            let snapshots = self
                .directory
                .join(SCHEDULED)
                .join(&backup.repository)
                .join("snapshots");
            // The schedule may have removed it meanwhile.
            if files_in(&snapshots)
                .iter()
                .any(|it| name_of(it).starts_with(&backup.id))
            {
                opened?;
            }
        }
        Ok(())
    }

    /// Restores a backup on the spare machine without starting it, and checks that the files of
    /// each local claim and of the album come from one instant.
    /// Returns the rows in those claims.
    pub(super) fn open_backup(&mut self, file: &str) -> Result<Rows> {
        self.copy_backup_keys(SPARE);
        let data_dir = format!("opened-{}", self.unique());
        let line = format!("coracle snapshot restore {file} --data-dir {data_dir}");
        let restored = self.run(SPARE, &line)?;
        if !restored.succeeded {
            let detail = format!("{file} is called complete, but: {}", restored.output);
            return Err(Kind::BadBackup.because(detail));
        }
        let data_dir = self.machines[SPARE].home.join(data_dir);
        album::check(file, &files_in(&data_dir.join("volumes-restored")))?;
        let mut rows = Rows::new();
        for volume in files_in(&data_dir.join("volumes")) {
            if let Ok(tally) = fs::read(volume.join("tally"))
                && let Err(numbers) = commits_in(&[tally])
            {
                let detail =
                    format!("{file} is called complete, but mixes the commits {numbers:?}");
                return Err(Kind::BadBackup.because(detail));
            }
            let text = fs::read_to_string(volume.join("rows")).unwrap_or_default();
            rows.extend(text.lines().filter_map(|row| row.parse::<u32>().ok()));
        }
        fs::remove_dir_all(data_dir).expect("a directory is removed");
        Ok(rows)
    }

    /// Gives a machine every backup key. Only the member and the client that have saved a backup
    /// write its key, so the owner has to keep a copy.
    pub(super) fn copy_backup_keys(&self, to: usize) {
        let target = self.machines[to].home.join(KEYS);
        fs::create_dir_all(&target).expect("a directory is created");
        for machine in &self.machines {
            for key in files_in(&machine.home.join(KEYS)) {
                let name = name_of(&key);
                let copy = target.join(&name);
                if name.starts_with("backup-")
                    && key.extension().is_some_and(|it| it == "key")
                    && !copy.exists()
                {
                    fs::copy(&key, copy).expect("a key is copied");
                }
            }
        }
    }
}
