//! Replicated claims in backups and exports, and the conversion of local claims.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::data::kept_files::until_kept;
use crate::harness::{Advice, Cluster, Notes, Options, eventually, finish, machines};
use crate::tests;

tests! {
    apply_waits_until_the_claim_of_a_database_is_bound: [],
    a_converted_claim_keeps_its_files_and_outlives_its_first_node: [WasmTargets, Members(3)],
    a_claim_whose_conversion_fails_stays_local_and_can_be_converted_later: [WasmTargets],
    the_manifest_of_a_converted_claim_still_applies_after_each_kind_of_restore: [WasmTargets],
    a_backup_restores_a_replicated_claim_or_the_whole_cluster: [WasmTargets],
    a_database_whose_only_copy_is_damaged_is_exported_without_its_cluster: [Python("sqlite3"), Program("tar")],
    a_deleted_database_whose_kept_copy_is_damaged_is_exported_as_its_restore_advises: [Python("sqlite3"), Program("tar")],
}

fn one() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    })
}

fn volume(cluster: &Cluster) -> Value {
    cluster.get("/api/v1/persistentvolumes")["items"][0].clone()
}

fn directory(cluster: &Cluster) -> PathBuf {
    let volume = volume(cluster);
    let path = &volume["metadata"]["annotations"]["coracle.dev/directory"];
    path.as_str().unwrap().into()
}

fn a_converted_claim_keeps_its_files_and_outlives_its_first_node() {
    let [a, _b, mut c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    a.until_ready("node");
    let notes = Notes::start(&a, "notes", "c");
    notes.add(&a, "monday");
    let old = directory(&a);

    let said = a.coracle(&["volume", "convert", "notes"]).ok();
    assert!(said.contains("is replicated"), "{said}");
    assert!(!old.exists());
    notes.until_served(&a, &["monday"]);
    let said = a.coracle(&["volume", "convert", "notes"]).ok();
    assert!(said.contains("already replicated"), "{said}");

    assert!(c.signal("INT").success(), "{}", c.output());
    notes.until_served(&a, &["monday"]);
}

fn the_manifest_of_a_converted_claim_still_applies_after_each_kind_of_restore() {
    const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes}
spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
    let a = one();
    let notes = Notes::start(&a, "notes", "a");
    notes.add(&a, "monday");
    a.coracle(&["volume", "convert", "notes"]).ok();
    notes.until_served(&a, &["monday"]);
    a.coracle(&["snapshot", "save", "a.backup"]).ok();
    let restores = [
        "volume restore notes --kept ID",
        "volume restore notes --from a.backup",
        "snapshot restore a.backup --namespace default --existing replace",
        "volume restore notes --kept ID",
    ];
    for (earlier, restore) in restores.into_iter().enumerate() {
        a.scale("statefulset/notes", 0);
        a.delete("pvc/notes");
        // The restore of a replicated claim leaves its kept copy in the list.
        let newest = until_kept(&a, "deleted", earlier + 1).remove(0);
        let restore = restore.replace("ID", &newest);
        a.coracle(&Vec::from_iter(restore.split(' '))).ok();
        a.apply(CLAIM);
        a.scale("statefulset/notes", 1);
        notes.until_served(&a, &["monday"]);
        let volume = a.field("pvc/notes", "/spec/volumeName");
        let driver = a.field(&format!("pv/{volume}"), "/spec/csi/driver");
        assert_eq!(driver, "replicated.coracle.dev", "{restore}");
    }
}

fn a_claim_whose_conversion_fails_stays_local_and_can_be_converted_later() {
    let a = one();
    let notes = Notes::start(&a, "notes", "a");
    notes.add(&a, "monday");
    // An archive cannot hold a path of this length.
    let deep = format!(
        "for n in $(seq 16); do mkdir {0} && cd {0}; done",
        "d".repeat(200)
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &deep]).current_dir(directory(&a));
    assert!(shell.status().unwrap().success());

    let failed = a.coracle(&["volume", "convert", "notes"]).fails();
    assert!(
        failed.contains("stays on node a") && failed.contains("with paths of 3000 bytes"),
        "{failed}"
    );
    notes.until_served(&a, &["monday"]);
    assert_eq!(volume(&a)["spec"]["csi"]["driver"], "local.coracle.dev");

    notes.add(&a, "tuesday");
    fs::remove_dir_all(directory(&a).join("d".repeat(200))).unwrap();
    a.coracle(&["volume", "convert", "notes"]).ok();
    notes.until_served(&a, &["monday", "tuesday"]);
}

fn a_backup_restores_a_replicated_claim_or_the_whole_cluster() {
    let a = one();
    let notes = Notes::start_in("replicated", &a, "notes", "a");
    notes.add(&a, "monday");
    let saved = a.coracle(&["snapshot", "save", "a.backup"]).ok();
    assert!(saved.contains("  claim default/notes\n"), "{saved}");

    notes.add(&a, "tuesday");
    a.coracle(&["volume", "restore", "notes", "--from", "a.backup"])
        .ok();
    notes.until_served(&a, &["monday"]);
    let kept = until_kept(&a, "replaced", 1).remove(0);
    a.coracle(&["volume", "restore", "notes", "--kept", &kept])
        .ok();
    notes.until_served(&a, &["monday", "tuesday"]);

    let mut new = Cluster::not_started();
    let directory = new.data_dir().to_str().unwrap().to_owned();
    a.coracle(&["snapshot", "restore", "a.backup", "--data-dir", &directory])
        .ok();
    new.start(&["--name", "new", "--listen", &format!("{}:0", new.ip())]);
    notes.until_served(&new, &["monday"]);
}

const DATABASE: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, annotations: {coracle.dev/database: "true"}}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
"#;

fn apply_waits_until_the_claim_of_a_database_is_bound() {
    let a = one();
    a.until_ready("node/a");
    a.write("orders.yaml", DATABASE);
    let applied = a.coracle(&["apply", "-f", "orders.yaml", "--wait"]);
    assert!(
        !format!("{applied:?}").contains("first uses"),
        "{applied:?}"
    );
    assert_eq!(a.field("pvc/orders", "/status/phase"), "Bound");
}

/// Unpacks the archive of a database, and returns its items.
fn exported_items(cluster: &Cluster, archive: &str) -> String {
    let query = "import sqlite3; \
        print(sqlite3.connect('files/database.sqlite').execute('SELECT * FROM items').fetchall())";
    let script = r#"rm -rf files; tar -xf "$0"; python3 -c "$1""#;
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", script, archive, query])
        .current_dir(cluster.directory());
    finish(shell).ok()
}

fn a_database_whose_only_copy_is_damaged_is_exported_without_its_cluster() {
    let mut a = one();
    a.apply(DATABASE);
    eventually("the database is served", || {
        let ran = a.coracle(&[
            "sql",
            "pvc/orders",
            "CREATE TABLE IF NOT EXISTS items (name)",
        ]);
        (ran.code == Some(0)).then_some(()).ok_or(ran)
    });
    a.coracle(&["sql", "pvc/orders", "INSERT INTO items VALUES ('tea')"])
        .ok();
    let data_dir = format!("--data-dir={}", a.data_dir().display());
    let export =
        |a: &Cluster, file| a.coracle(&["volume", "export", "orders", &data_dir, "-o", file]);
    assert!(export(&a, "all.tar").fails().contains("is in use"));
    assert!(a.signal("INT").success(), "{}", a.output());

    let mut copies = fs::read_dir(a.data_dir().join("replicated")).unwrap();
    let log = copies.next().unwrap().unwrap().path().join("raft.log");
    let mut bytes = fs::read(&log).unwrap();
    // This is in the first record, on which all others depend.
    bytes[560] ^= 1;
    fs::write(&log, &bytes).unwrap();
    a.start(&[]);
    let why = || a.coracle(&["why", "pvc/orders"]).stdout;
    let advice = Advice::awaited(why, "and save the files there");
    let logged = Advice::awaited(|| a.output(), "if it has another; otherwise");
    a.kill();

    let logged = logged.with(&format!("orders {data_dir} -o logged.tar"));
    logged.run(&a).ok();
    assert_eq!(exported_items(&a, "logged.tar"), "[('tea',)]\n");
    advice.with(&data_dir).run(&a).ok();
    assert_eq!(exported_items(&a, "files.tar"), "[('tea',)]\n");
    assert!(export(&a, "files.tar").fails().contains("already exists"));
    assert!(fs::read(&log).unwrap() == bytes, "the copy has changed");

    let last_written = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(&log, &bytes[..=last_written]).unwrap();
    let said = export(&a, "part.tar").fails();
    assert!(said.contains("all later changes"), "{said}");
    assert_eq!(exported_items(&a, "part.tar"), "[('tea',)]\n");
}

fn a_deleted_database_whose_kept_copy_is_damaged_is_exported_as_its_restore_advises() {
    let a = one();
    a.apply(DATABASE);
    let sql = "CREATE TABLE items AS SELECT 'tea' AS name";
    a.coracle(&["sql", "pvc/orders", sql]).ok();
    a.delete("pvc/orders");
    let id = until_kept(&a, "default/orders", 1).remove(0);
    let mut find = Command::new("find");
    find.arg(a.data_dir());
    find.args(["-path", &format!("*{id}*/raft.log")]);
    let log = PathBuf::from(finish(find).ok().trim());
    let bytes = fs::read(&log).unwrap();
    let last_written = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(&log, &bytes[..=last_written]).unwrap();

    let error = a.coracle(&["volume", "restore", "orders"]).fails();
    let export = Advice::at(&error, "is damaged; `coracle volume export");
    let copy = log.parent().unwrap().display();
    // The exit code says that the end of the log is missing.
    let said = export.with(&format!("{copy} -o left.tar")).run(&a).fails();
    assert!(said.contains("the archive is saved"), "{said}");
    assert_eq!(exported_items(&a, "left.tar"), "[('tea',)]\n");
}
