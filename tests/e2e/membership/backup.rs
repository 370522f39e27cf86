//! Backing up, restoring and recovering a cluster, as after the loss of a machine.

use std::fs;

use serde_json::json;

use crate::harness::{Cluster, Notes, Options};
use crate::tests;

tests! {
    a_cluster_is_restored_from_its_backup_and_every_watch_relists: [WasmTargets],
    a_survivor_is_recovered_and_the_removed_members_are_listed: [WasmTargets],
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn a_cluster_is_restored_from_its_backup_and_every_watch_relists() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--name", "old"],
        ..Options::default()
    });
    let notes = Notes::start(&cluster, "notes", "old");
    notes.add(&cluster, "monday");
    cluster.create("configmap/kept", json!({"data": {"a": "b"}}));
    let saved = cluster.coracle(&["snapshot", "save", "a.backup"]).ok();
    assert!(
        saved.contains("objects at revision") && saved.contains("coracle/keys/"),
        "{saved}"
    );
    cluster.create("configmap/lost", json!({"data": {"a": "b"}}));
    let seen = revision(&cluster);
    let address = cluster.address();
    cluster.signal("KILL");
    fs::rename(cluster.data_dir(), cluster.directory().join("burnt")).unwrap();

    let inspected = cluster.coracle(&["snapshot", "inspect", "a.backup"]).ok();
    for line in [
        "Revision:",
        "Index:",
        "Term:",
        "Saved at:",
        "Cluster:",
        "configmaps",
        "All checksums are valid.",
    ] {
        assert!(inspected.contains(line), "{line}: {inspected}");
    }
    let restored = cluster
        .coracle(&["snapshot", "restore", "a.backup", "--data-dir", "data"])
        .ok();
    assert!(
        restored.ends_with("Start it: coracle up --data-dir data\n"),
        "{restored}"
    );
    let occupied = cluster
        .coracle(&["snapshot", "restore", "a.backup", "--data-dir", "data"])
        .fails();
    assert_eq!(
        occupied,
        "error: data is not empty: restore into a directory that is not there yet\n"
    );

    cluster.start(&["--name", "new", "--listen", &address]);
    assert_eq!(cluster.names("configmaps"), ["kept", "kube-root-ca.crt"]);
    check_watches_relist(&cluster, seen);
    cluster.create("configmap/lost", json!({"data": {"a": "c"}}));
    notes.until_served(&cluster, &["monday"]);
    assert_eq!(cluster.names("nodes"), ["new"]);
}

fn a_survivor_is_recovered_and_the_removed_members_are_listed() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--name", "n", "--members", "3"],
        ..Options::default()
    });
    let notes = Notes::start(&cluster, "notes", "n-2");
    notes.add(&cluster, "monday");
    cluster.create("configmap/kept", json!({"data": {"a": "b"}}));
    let seen = revision(&cluster);
    let recover = [
        "recover",
        "--force-new-cluster",
        "--data-dir",
        "data",
        "--yes",
    ];
    let in_use = cluster.coracle(&recover).fails();
    assert!(
        in_use.ends_with("is in use by another process\n"),
        "{in_use}"
    );
    let address = cluster.address();
    cluster.signal("KILL");
    for lost in ["member-1", "member-3"] {
        fs::remove_dir_all(cluster.data_dir().join(lost)).unwrap();
    }
    let unforced = cluster.coracle(&["recover", "--data-dir", "data"]).fails();
    assert!(unforced.contains("--force-new-cluster"), "{unforced}");
    let unconfirmed = cluster
        .coracle(&["recover", "--force-new-cluster", "--data-dir", "data"])
        .fails();
    assert!(
        unconfirmed.contains("pass --yes") && cluster.data_dir().join("member-2").exists(),
        "{unconfirmed}"
    );
    let recovered = cluster.coracle(&recover).ok();
    assert!(
        recovered.starts_with("Member 2 continues alone, with everything up to entry "),
        "{recovered}"
    );
    cluster.start(&["--name", "n", "--listen", &address]);
    assert_eq!(cluster.names("configmaps"), ["kept", "kube-root-ca.crt"]);
    check_watches_relist(&cluster, seen);
    let members = cluster.coracle(&["members"]).ok();
    assert_eq!(members.matches("leader").count(), 1, "{members}");
    notes.until_served(&cluster, &["monday"]);
    assert_eq!(cluster.names("nodes"), ["n"]);
}

fn revision(cluster: &Cluster) -> u64 {
    cluster.get(MAPS)["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .expect("a number")
}

/// Checks that a watch from an earlier revision ends with a 410 ERROR event, and that revisions
/// have jumped far ahead.
#[track_caller]
fn check_watches_relist(cluster: &Cluster, seen: u64) {
    let watch = cluster.http().get(&format!(
        "{MAPS}?watch=1&resourceVersion={seen}&timeoutSeconds=30"
    ));
    assert!(
        watch.text.contains(r#""code":410"#) && watch.text.contains("Expired"),
        "{watch:?}"
    );
    let now = revision(cluster);
    assert!(now > seen + 500_000_000, "{now} after {seen}");
    let list = cluster
        .read(&format!(
            "{MAPS}?resourceVersion={seen}&resourceVersionMatch=Exact"
        ))
        .status();
    assert!(list.contains("too old resource version"), "{list}");
}
