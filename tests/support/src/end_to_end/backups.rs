//! What a schedule of backups needs, and the list that `coracle snapshot inspect DIRECTORY` prints.

use std::path::Path;

use tempfile::TempDir;

use super::User;

/// The passphrase of the tests' schedules.
pub const PASSPHRASE: &str = "correct horse battery";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scheduled {
    pub id: String,
    pub is_complete: bool,
    pub repository: String,
}

/// Returns the backups in the command's output, oldest first.
pub fn scheduled_in(output: &str) -> Vec<Scheduled> {
    let table = output.lines().skip_while(|it| !it.starts_with("BACKUP"));
    let rows = table.skip(1).map_while(|line| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        let [id, _, complete, repository] = cells[..] else {
            return None;
        };
        Some(Scheduled {
            id: id.to_owned(),
            is_complete: complete == "yes",
            repository: repository.to_owned(),
        })
    });
    rows.collect()
}

impl User {
    /// Writes the file `passphrase`, and returns the option that gives it to a schedule.
    pub fn passphrase_option(&self) -> String {
        self.write("passphrase", &format!("{PASSPHRASE}\n"));
        let file = self.path("passphrase");
        format!("--backup-passphrase-file={}", file.display())
    }

    /// Makes `name` a link to a directory on another file system than the data. A schedule needs
    /// attention without one.
    pub fn other_disk(&self, name: &str) -> TempDir {
        let disk = tempfile::tempdir_in("/dev/shm").expect("the machine has shared memory");
        std::os::unix::fs::symlink(disk.path(), self.path(name)).expect("the name is free");
        disk
    }

    /// Returns the backups that this user's keys open. There are none if the schedule happens to
    /// remove one meanwhile.
    pub fn scheduled_backups(&self, directory: &Path) -> Vec<Scheduled> {
        let directory = directory.to_str().expect("it is UTF-8");
        scheduled_in(&self.coracle(&["snapshot", "inspect", directory]).stdout)
    }
}
