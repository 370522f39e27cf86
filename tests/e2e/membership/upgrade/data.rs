//! What an owner has stored before an upgrade: a local claim, a database and a schedule of backups.

use std::ffi::OsStr;
use std::fs;

use tempfile::TempDir;

use super::coracle_of;
use crate::harness::paths::coracle_program;
use crate::harness::{Cluster, eventually};

const CLAIMS: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, annotations: {coracle.dev/database: "true"}}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
"#;

pub(super) struct Data {
    /// The rows of the database.
    orders: usize,
    _backups: TempDir,
}

impl Data {
    /// Stores the data with the version `program`. The first member saves the backups, and the third
    /// has the local claim.
    pub(super) fn store(first: &Cluster, program: &OsStr) -> Self {
        let run = |arguments: &[&str]| coracle_of(program, first, arguments);
        first.write("claims.yaml", CLAIMS);
        run(&["apply", "-f", "claims.yaml"]).ok();
        fs::create_dir(first.path("files")).unwrap();
        first.write("files/note", "kept");
        run(&["volume", "restore", "notes", "--from=files", "--to=third"]).ok();
        run(&["sql", "pvc/orders", "CREATE TABLE orders (number)"]).ok();

        // A directory on the data's own disk needs attention.
        let backups = tempfile::tempdir_in("/dev/shm").unwrap();
        let directory = format!("--backup-dir={}", backups.path().display());
        Self::schedule(first, program, &directory);
        eventually("the schedule has saved a backup", || {
            let status = run(&["status"]).stdout;
            status
                .contains("last complete one")
                .then_some(())
                .ok_or(status)
        });
        Self {
            orders: 0,
            _backups: backups,
        }
    }

    /// Changes the schedule, and gives it a passphrase if the version `program` knows one.
    fn schedule(first: &Cluster, program: &OsStr, option: &str) {
        const PASSPHRASE_FILE: &str = "--backup-passphrase-file";
        let mut arguments = vec!["settings", option];
        let help = coracle_of(program, first, &["settings", "--help"]).ok();
        if help.contains(PASSPHRASE_FILE) {
            first.write("passphrase", "correct horse battery");
            arguments.extend([PASSPHRASE_FILE, "passphrase"]);
        }
        coracle_of(program, first, &arguments).ok();
    }

    /// Checks that nothing is lost, and adds a row through this member.
    pub(super) fn check_and_add(&mut self, member: &Cluster, third: &Cluster) {
        let volume = member.field("pvc/notes", "/spec/volumeName");
        let note = third.data_dir().join("volumes").join(volume).join("note");
        assert_eq!(fs::read_to_string(note).unwrap(), "kept");

        self.orders += 1;
        let sql = "INSERT INTO orders VALUES (1); SELECT count(*) AS n FROM orders";
        let table = member.coracle(&["sql", "pvc/orders", sql]).ok();
        assert_eq!(table.trim(), format!("n\n{}", self.orders));
    }

    /// Waits until the schedule has saved both claims again.
    pub(super) fn check_schedule(first: &Cluster) {
        let last_complete = || first.get("/coracle/v1/status")["backups"]["lastComplete"].clone();
        let before = last_complete();
        Self::schedule(first, coracle_program().as_os_str(), "--backup-every=5s");
        eventually("the new version has saved a complete backup", || {
            let now = last_complete();
            (!now.is_null() && now != before).then_some(()).ok_or(now)
        });
    }
}
