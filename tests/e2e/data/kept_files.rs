//! Undoing the deletion or the restore of a claim.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::PathBuf;

use serde_json::json;

use crate::command_line::diagnosis::until_failing;
use crate::harness::{Advice, Cluster, CommandOutput, Notes, Options, eventually, machines};
use crate::membership::workers::worker;
use crate::tests;

tests! {
    a_deleted_database_comes_back_with_the_rows_that_one_copy_has_missed: [Members(3)],
    a_database_that_is_deleted_in_use_outlasts_its_pods_and_can_be_kept: [],
    a_mounted_claim_whose_deletion_is_canceled_serves_the_next_pod: [WasmTargets],
    the_backup_of_a_database_that_is_being_deleted_restores_its_rows: [Kubectl],
    a_workers_deleted_claim_comes_back_and_that_can_be_undone: [Members(2)],
    a_restore_to_another_node_leaves_kept_files_that_a_removal_names: [Members(2)],
    a_directory_whose_node_has_missed_two_moves_is_listed_and_restored: [Members(3)],
    a_directory_without_a_volume_stays_until_it_is_restored_or_purged: [],
    a_database_is_not_replaced_with_other_files: [],
    a_claim_without_its_finalizer_keeps_its_files_until_its_pod_has_ended: [WasmTargets],
    an_ephemeral_volume_is_kept_only_if_it_was_taken_from_its_pod: [],
    a_workload_with_a_new_service_account_gets_its_data_instead_of_an_empty_database: [],
    kept_files_stay_until_they_are_purged_or_the_retention_is_turned_off: [],
    directories_and_archives_are_restored_with_their_owners_and_modes: [Root],
}

const DATABASE: &str = "sqlite.default.deployment.app.default";

fn one() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    })
}

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

pub(crate) fn create_claim(cluster: &Cluster, name: &str, class: &str, node: &str) {
    cluster.until_ready(&format!("node/{node}"));
    let claim = json!({
        "metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}},
        "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}},
    });
    cluster.create(&format!("pvc/{name}"), claim);
    let path = format!("/api/v1/namespaces/default/persistentvolumeclaims/{name}");
    cluster.wait("the claim is bound", &path, |it| {
        it["status"]["phase"] == "Bound"
    });
}

/// Creates a claim, and returns its directory.
pub(crate) fn local_claim(cluster: &Cluster, name: &str, node: &str) -> PathBuf {
    create_claim(cluster, name, "local", node);
    directory(cluster, name)
}

fn directory(cluster: &Cluster, claim: &str) -> PathBuf {
    let volume = cluster.field(&format!("pvc/{claim}"), "/spec/volumeName");
    eventually("the volume has a directory", || {
        let volume = cluster.get(&format!("/api/v1/persistentvolumes/{volume}"));
        let path = volume["metadata"]["annotations"]["coracle.dev/directory"].as_str();
        path.map(PathBuf::from).ok_or("it has none")
    })
}

/// Waits until `count` rows of kept files contain `text`, and returns their IDs.
#[track_caller]
pub(crate) fn until_kept(cluster: &Cluster, text: &str, count: usize) -> Vec<String> {
    eventually(&format!("{count} kept files match {text:?}"), || {
        let list = run(cluster, "volume list").ok();
        let rows = list.lines().skip_while(|line| !line.starts_with("KEPT"));
        let ids = rows
            .filter(|row| row.contains(text))
            .filter_map(|row| row.split(' ').next());
        let ids: Vec<String> = ids.map(str::to_owned).collect();
        (ids.len() == count).then_some(ids).ok_or(list)
    })
}

#[track_caller]
fn until_no_volume(cluster: &Cluster) {
    eventually("no volume is left", || {
        cluster.names("pv").pop().map_or(Ok(()), Err)
    });
}

/// Creates the Deployment `app`, whose database has one row. A pending pod may open it too.
fn create_app(cluster: &Cluster) {
    let container = json!({"name": "main", "image": "coracle.dev/examples/web:v1"});
    let pod = json!({"nodeSelector": {"no": "node"}, "containers": [container]});
    let labels = json!({"app": "app"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    cluster.create("deployment/app", json!({"spec": spec}));
    cluster
        .coracle(&[
            "sql",
            "deployment/app",
            "CREATE TABLE t AS SELECT 'tea' AS a",
        ])
        .ok();
}

#[track_caller]
fn until_prints(cluster: &Cluster, arguments: &[&str], text: &str) {
    eventually(&format!("{arguments:?} prints {text:?}"), || {
        let ran = cluster.coracle(arguments);
        (ran.code == Some(0) && ran.stdout.contains(text))
            .then_some(())
            .ok_or(ran)
    });
}

#[track_caller]
fn until_row(cluster: &Cluster, claim: &str, row: &str) {
    until_prints(
        cluster,
        &["sql", &format!("pvc/{claim}"), "SELECT a FROM t"],
        row,
    );
}

fn delete_in_use(cluster: &Cluster) {
    cluster
        .request("DELETE", &format!("pvc/{DATABASE}"), &json!({}))
        .ok();
    cluster.wait("the deletion waits", "/api/v1/events", |events| {
        events.to_string().contains("DatabaseInUse")
    });
}

fn a_database_that_is_deleted_in_use_outlasts_its_pods_and_can_be_kept() {
    let a = one();
    create_app(&a);
    delete_in_use(&a);
    a.scale("deployment/app", 0);
    until_failing(&a, "is waiting for deployment/app");
    until_row(&a, DATABASE, "tea");
    let restore = || run(&a, &format!("volume restore {DATABASE}"));
    let cancel = Advice::at(&restore().fails(), "but still has its files; to keep them");

    cancel.run(&a).ok();
    assert!(!run(&a, "status").ok().contains("deletion"));
    until_row(&a, DATABASE, "tea");

    // Without pods, the workload does not hold up a deletion.
    a.delete(&format!("pvc/{DATABASE}"));
    until_kept(&a, DATABASE, 1);
    restore().ok();
    until_row(&a, DATABASE, "tea");
}

fn a_mounted_claim_whose_deletion_is_canceled_serves_the_next_pod() {
    let a = one();
    let notes = Notes::start(&a, "notes", "a");
    notes.add(&a, "monday");
    for what in ["pvc", "pv"] {
        a.request("DELETE", what, &json!({})).ok();
    }
    until_failing(&a, "The deletion of claim notes");
    run(&a, "volume cancel notes").ok();
    assert!(!a.read("pv").text.contains("deletionTimestamp"));
    a.delete("pod/notes-0");
    notes.until_served(&a, &["monday"]);
}

fn the_backup_of_a_database_that_is_being_deleted_restores_its_rows() {
    let a = one();
    create_app(&a);
    delete_in_use(&a);
    run(&a, "snapshot save a.backup").ok();

    let mut new = Cluster::not_started();
    let data_dir = format!("--data-dir={}", new.data_dir().display());
    a.coracle(&["snapshot", "restore", "a.backup", &data_dir])
        .ok();
    new.start(&["--name", "new", "--listen", &format!("{}:0", new.ip())]);
    until_row(&new, DATABASE, "tea");
    // No node fits the application's pod.
    let status = run(&new, "status").needs_attention("Pods");
    assert!(!status.contains("deletion"), "{status}");

    run(
        &a,
        &format!("volume restore {DATABASE} --from a.backup --as monday"),
    )
    .ok();
    until_row(&a, "monday", "tea");

    a.scale("deployment/app", 0);
    until_failing(&a, "is waiting for deployment/app");
    let why = || run(&a, &format!("why pvc/{DATABASE}")).stdout;
    let delete = Advice::awaited(why, "To finish the deletion, delete the workload.");
    delete.run(&a).ok();
    a.until_gone(&format!("pvc/{DATABASE}"));
}

fn a_deleted_database_comes_back_with_the_rows_that_one_copy_has_missed() {
    let [c, _b, mut a] = machines::three([&["--name", "c"], &["--name", "b"], &["--name", "a"]]);
    c.until_ready("node");
    create_app(&c);
    until_prints(&c, &["why", &format!("pvc/{DATABASE}")], "3 of 3");
    assert!(a.signal("INT").success(), "{}", a.output());
    until_prints(
        &c,
        &["sql", "deployment/app", "UPDATE t SET a = 'rice'"],
        "",
    );
    c.delete("deployment/app");
    c.delete(&format!("pvc/{DATABASE}"));
    until_kept(&c, "b, c", 1);
    assert!(c.names("pv").is_empty());

    a.start(&[]);
    until_kept(&c, "a, b, c", 1);
    run(&c, &format!("volume restore {DATABASE}")).ok();
    until_row(&c, DATABASE, "rice");
}

fn a_workers_deleted_claim_comes_back_and_that_can_be_undone() {
    let a = one();
    let _b = worker(&a, "b");
    let note = || fs::read_to_string(directory(&a, "data").join("note")).ok();
    fs::write(local_claim(&a, "data", "b").join("note"), "monday").unwrap();
    a.delete("pvc/data");
    let deleted = until_kept(&a, "deleted", 1).remove(0);
    let new = local_claim(&a, "data", "b");
    assert_eq!(note(), None);
    fs::write(new.join("note"), "tuesday").unwrap();

    assert!(run(&a, "volume restore data").fails().contains(&deleted));
    run(&a, &format!("volume restore other --kept {deleted}")).fails();
    run(&a, &format!("volume restore data --kept {deleted}")).ok();
    assert_eq!(note().unwrap(), "monday");
    let replaced = until_kept(&a, "replaced", 1).remove(0);
    run(&a, &format!("volume restore data --kept {replaced}")).ok();
    assert_eq!(note().unwrap(), "tuesday");
    run(&a, "volume purge --all --yes").ok();
    until_kept(&a, "default/data", 0);
}

fn a_restore_to_another_node_leaves_kept_files_that_a_removal_names() {
    let a = one();
    let _b = worker(&a, "b");
    a.until_ready("node/b");
    fs::write(local_claim(&a, "data", "a").join("note"), "monday").unwrap();
    fs::create_dir(a.path("files")).unwrap();
    a.write("files/note", "tuesday");
    run(&a, "volume restore data --from files --to b").ok();

    let on_a = until_kept(&a, "replaced", 1).remove(0);
    run(&a, &format!("volume restore data --kept {on_a}")).ok();
    let note = fs::read_to_string(directory(&a, "data").join("note"));
    assert_eq!(note.unwrap(), "monday");

    let on_b = until_kept(&a, "replaced", 1).remove(0);
    let removal = run(&a, "members remove b").fails();
    assert!(removal.contains(&on_b), "{removal}");
}

fn kept_files_stay_until_they_are_purged_or_the_retention_is_turned_off() {
    let mut a = one();
    for count in 1..=2 {
        fs::write(local_claim(&a, "data", "a").join("note"), "secret").unwrap();
        a.delete("pvc/data");
        until_kept(&a, "deleted", count);
    }
    a.kill();
    a.start(&[]);
    let ids = until_kept(&a, "deleted", 2);
    assert!(run(&a, "volume restore data").fails().contains("--kept ID"));
    assert!(run(&a, "volume purge --all").fails().contains("--yes"));
    run(&a, &format!("volume purge {} --yes", ids[0])).ok();
    assert_eq!(until_kept(&a, "deleted", 1), ids[1..]);

    run(&a, "settings --volume-retention 1d").ok();
    let refusal = run(&a, "settings --volume-retention 0s").fails();
    assert!(refusal.contains(&ids[1]), "{refusal}");
    run(&a, "settings --volume-retention 0s --yes").ok();
    create_app(&a);
    a.delete("deployment/app");
    a.delete(&format!("pvc/{DATABASE}"));
    for parent in ["volumes", "replicated"] {
        eventually("nothing is left", || {
            fs::read_dir(a.data_dir().join(parent))
                .unwrap()
                .next()
                .map_or(Ok(()), Err)
        });
    }
}

fn directories_and_archives_are_restored_with_their_owners_and_modes() {
    let a = one();
    for directory in ["files", "empty"] {
        fs::create_dir(a.path(directory)).unwrap();
    }
    a.write("files/note", "monday");
    chown(a.path("files/note"), Some(999), Some(998)).unwrap();
    fs::set_permissions(a.path("files/note"), fs::Permissions::from_mode(0o640)).unwrap();
    let fill = || run(&a, "volume restore data --from files");
    assert!(fill().fails().contains("create the claim first"));
    create_claim(&a, "data", "replicated", "a");
    fill().ok();

    assert!(
        run(&a, "volume restore data --from empty")
            .fails()
            .contains("it is empty")
    );
    a.write("empty/other", "");
    run(&a, "volume restore data --from empty").ok();
    let id = until_kept(&a, "replaced", 1).remove(0);
    run(&a, &format!("volume restore data --kept {id}")).ok();
    a.delete("pvc/data");
    until_kept(&a, "deleted", 1);
    let data_dir = format!("--data-dir={}", a.data_dir().display());
    a.coracle(&["volume", "export", "data", &data_dir, "-o", "exported.tar"])
        .ok();

    for source in ["files", "exported.tar"] {
        let note = local_claim(&a, source, "a").join("note");
        run(&a, &format!("volume restore {source} --from {source}")).ok();
        assert_eq!(fs::read_to_string(&note).unwrap(), "monday");
        let found = fs::metadata(note).unwrap();
        assert_eq!(
            [found.uid(), found.gid(), found.mode() & 0o777],
            [999, 998, 0o640]
        );
    }
    let archive = fs::read(a.path("exported.tar")).unwrap();
    fs::write(a.path("cut.tar"), &archive[..1536]).unwrap();
    assert!(
        run(&a, "volume restore files --from cut.tar")
            .fails()
            .contains("no complete archive")
    );
}

fn a_directory_whose_node_has_missed_two_moves_is_listed_and_restored() {
    let a = one();
    let mut b = worker(&a, "b");
    let _c = worker(&a, "c");
    fs::write(local_claim(&a, "data", "b").join("note"), "monday").unwrap();
    assert!(b.signal("TERM").success());
    a.until_ready("node/c");
    fs::create_dir(a.path("files")).unwrap();
    a.write("files/note", "tuesday");
    run(&a, "volume restore data --from files --to a").ok();
    run(&a, "volume move data --to c").ok();

    b.start(&[]);
    a.until_ready("node/b");
    let id = until_kept(&a, "orphaned", 1).remove(0);
    run(&a, &format!("volume restore data --kept {id}")).ok();
    let note = fs::read_to_string(directory(&a, "data").join("note"));
    assert_eq!(note.unwrap(), "monday");
    until_kept(&a, "orphaned", 0);
}

fn a_directory_without_a_volume_stays_until_it_is_restored_or_purged() {
    let a = one();
    run(&a, "settings --volume-retention 0s").ok();
    let [_, junk] = ["data", "junk"].map(|name| {
        let note = local_claim(&a, name, "a").join("note");
        fs::write(&note, name).unwrap();
        let claim = format!("pvc/{name}");
        let volume = format!("pv/{}", a.field(&claim, "/spec/volumeName"));
        a.patch(
            &volume,
            json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}),
        );
        a.delete(&claim);
        a.delete(&volume);
        note
    });
    until_kept(&a, "never", 2);
    let id = until_kept(&a, "default/data", 1).remove(0);
    let restore = || run(&a, &format!("volume restore data --kept {id}"));
    assert!(restore().fails().contains("create the claim first"));
    let note = local_claim(&a, "data", "a").join("note");
    restore().ok();

    assert!(junk.exists());
    run(&a, "volume purge --all --yes").ok();
    assert!(!junk.exists());
    assert_eq!(fs::read_to_string(note).unwrap(), "data");
}

fn a_database_is_not_replaced_with_other_files() {
    let a = one();
    create_app(&a);
    let refuses = |source: &str| {
        let refusal = run(&a, &format!("volume restore data --as {DATABASE} {source}")).fails();
        assert!(refusal.contains("no SQLite file"), "{refusal}");
    };
    fs::write(local_claim(&a, "data", "a").join("note"), "monday").unwrap();
    fs::create_dir(a.path("files")).unwrap();
    let empty = run(
        &a,
        &format!("volume restore data --as {DATABASE} --from files"),
    );
    assert!(empty.fails().contains("it is empty"));
    a.write("files/database.sqlite", "CREATE TABLE t (a);");
    refuses("--from files");
    run(&a, "snapshot save a.backup").ok();
    refuses("--from a.backup");
    a.delete("pvc/data");
    refuses(&format!("--kept {}", until_kept(&a, "deleted", 1)[0]));
    until_row(&a, DATABASE, "tea");
}

fn a_claim_without_its_finalizer_keeps_its_files_until_its_pod_has_ended() {
    let a = one();
    run(&a, "settings --volume-retention 0s").ok();
    let classes = ["local", "replicated"];
    let notes = classes.map(|class| Notes::start_in(class, &a, class, "a"));
    for (name, notes) in classes.into_iter().zip(notes) {
        notes.add(&a, "monday");
        let claim = format!("pvc/{name}");
        a.request("DELETE", &claim, &json!({})).ok();
        a.patch(&claim, json!({"metadata": {"finalizers": null}}));
        a.wait("the pod is told", "/api/v1/events", |events| {
            let warning = format!("stays until the pod {name}-0 has ended");
            events.to_string().contains(&warning)
        });
    }
    for notes in notes {
        notes.add(&a, "tuesday");
        notes.until_served(&a, &["monday", "tuesday"]);
    }
    a.delete("statefulset");
    until_no_volume(&a);
}

fn an_ephemeral_volume_is_kept_only_if_it_was_taken_from_its_pod() {
    let a = one();
    for (pod, class) in [("x", "local"), ("y", "replicated"), ("rescued", "local")] {
        let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}});
        let volume =
            json!({"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}});
        a.create_pod(
            pod,
            "coracle.dev/examples/web:v1",
            json!({"volumes": [volume]}),
        );
        let claim = format!("{pod}-scratch");
        eventually("the claim is bound", || {
            let claim = a.read(&format!("pvc/{claim}"));
            claim.text.contains(r#""Bound""#).then_some(()).ok_or(claim)
        });
        if class == "local" {
            fs::write(directory(&a, &claim).join("note"), "monday").unwrap();
        }
    }
    let orphaned = json!({"metadata": {"ownerReferences": null}});
    a.patch("pvc/rescued-scratch", orphaned);
    a.delete("pod");
    a.delete("pvc/rescued-scratch");
    until_no_volume(&a);
    until_kept(&a, "rescued-scratch", 1);
    for (parent, count) in [("volumes", 2), ("replicated", 0)] {
        eventually("only those files and their record are left", || {
            let left = fs::read_dir(a.data_dir().join(parent))
                .into_iter()
                .flatten();
            let left: Vec<_> = left.collect();
            (left.len() == count).then_some(()).ok_or(left)
        });
    }
}

fn a_workload_with_a_new_service_account_gets_its_data_instead_of_an_empty_database() {
    let a = one();
    create_app(&a);
    let select = || {
        a.coracle(&[
            "sql",
            "deployment/app",
            "SELECT count(*) FROM sqlite_schema",
        ])
    };
    for (account, row) in [("first", "tea"), ("second", "first")] {
        let template = json!({"spec": {"serviceAccountName": account}});
        a.patch("deployment/app", json!({"spec": {"template": template}}));
        let refusal = select().fails();
        let commands = refusal
            .split('`')
            .filter_map(|it| it.strip_prefix("coracle "));
        for command in commands {
            run(&a, command).ok();
        }
        until_row(&a, &format!("sqlite.{account}.default"), row);
        let update = format!("UPDATE t SET a = '{account}'");
        a.coracle(&["sql", "deployment/app", &update]).ok();
        fs::remove_file(a.path("default.db")).unwrap();
    }
}
