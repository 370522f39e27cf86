//! Where backups go, their key, their schedule, and the restore of one namespace.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use serde_json::json;

use super::kept_files::{local_claim, until_kept};
use crate::harness::machines::{self, token};
use crate::harness::{
    Advice, Cluster, CommandOutput, Notes, Options, PASSPHRASE, eventually, program,
};
use crate::tests;

tests! {
    a_command_fails_if_its_output_is_lost_but_not_if_its_reader_has_left: [],
    a_claim_that_waits_for_its_restore_is_missing_from_a_backup_instead_of_empty: [],
    deleted_workloads_come_back_with_their_images_and_the_files_of_both_classes: [WasmTargets],
    a_deleted_namespace_comes_back_with_its_secrets_keys_and_database: [],
    the_restore_of_a_namespace_offers_the_kept_files_that_are_newer_than_its_backup: [],
    one_key_opens_the_backups_of_all_members_and_a_stolen_one_opens_no_later_backup: [Members(2)],
    a_backup_that_lacks_a_claim_fails_on_any_machine_and_restores_no_empty_claim: [WasmTargets],
    scheduled_backups_are_pruned_and_a_lost_directory_is_reported: [],
    the_schedule_outlives_its_member_and_every_member_reports_it: [Members(3)],
    a_restore_drill_leaves_the_scheduled_backups_of_the_real_cluster_alone: [Members(2)],
    only_an_administrator_can_schedule_backups_and_only_in_a_safe_directory: [],
    no_command_creates_the_directory_of_its_output_file: [],
    a_dash_is_standard_output: [],
    a_machine_can_join_a_cluster_that_was_restored_under_another_name: [Members(2)],
}

const SHOP: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, data: {password: b2xk}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: sqlite.default.orders, namespace: shop, annotations: {coracle.dev/database: 'true'}}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: tills.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Till, plural: tills}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
{apiVersion: example.com/v1, kind: Till, metadata: {name: front, namespace: shop}, status: {drawer: open}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: report, namespace: shop}
spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: main, image: report}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 0
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: main, image: web, volumeMounts: [{name: photos, mountPath: /photos}]}]
      volumes: [{name: photos, hostPath: {path: /srv/photos}}]
";
const NAMESPACE: &str = "/api/v1/namespaces/shop";

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

fn cluster_on_node_a() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    })
}

fn delete(cluster: &Cluster, what: &str) {
    cluster.delete(what);
    cluster.until_gone(what);
}

#[track_caller]
fn check_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

fn deleted_workloads_come_back_with_their_images_and_the_files_of_both_classes() {
    let cluster = cluster_on_node_a();
    let classes = ["local", "replicated"];
    let notes = classes.map(|class| Notes::start_in(class, &cluster, class, "a"));
    let until_served = |words: &[&str]| notes.map(|it| it.until_served(&cluster, words));
    let add = |word: &str| notes.map(|it| it.add(&cluster, word));
    add("monday");
    run(&cluster, "snapshot save a.backup").ok();
    for name in classes {
        delete(&cluster, &format!("statefulset/{name}"));
        delete(&cluster, &format!("pvc/{name}"));
    }
    run(&cluster, "image rm localhost:1/notes:1").ok();

    let restore = "snapshot restore a.backup -n default";
    check_has(&run(&cluster, restore).ok(), "1 image, 0 keys and 2 claims");
    until_served(&["monday"]);

    add("tuesday");
    check_has(
        &run(&cluster, restore).fails(),
        "the files of persistentvolumeclaim/local",
    );
    run(&cluster, &format!("{restore} --existing keep")).ok();
    until_served(&["monday", "tuesday"]);
    let replaced = run(&cluster, &format!("{restore} --existing replace")).ok();
    until_served(&["monday"]);
    Advice::at(&replaced, "To undo the changes")
        .run(&cluster)
        .ok();
    until_served(&["monday", "tuesday"]);
}

fn the_restore_of_a_namespace_offers_the_kept_files_that_are_newer_than_its_backup() {
    let cluster = Cluster::up();
    let sql = |text| cluster.coracle(&["sql", "-n", "shop", "pvc/sqlite.default.orders", text]);
    cluster.apply(SHOP);
    sql("CREATE TABLE orders AS SELECT 'teapot'").ok();
    run(&cluster, "snapshot save a.backup").ok();
    sql("INSERT INTO orders VALUES ('kettle')").ok();
    cluster.delete(NAMESPACE);
    until_kept(&cluster, "shop/", 1);

    let restored = run(&cluster, "snapshot restore a.backup -n shop").ok();
    assert!(!sql("SELECT * FROM orders").ok().contains("kettle"));
    Advice::at(&restored, "To use them instead")
        .run(&cluster)
        .ok();
    check_has(&sql("SELECT * FROM orders").ok(), "kettle");
}

fn a_deleted_namespace_comes_back_with_its_secrets_keys_and_database() {
    let cluster = Cluster::up();
    let secret = format!("{NAMESPACE}/secrets/login");
    let service = format!("{NAMESPACE}/services/web");
    let sql = |text| cluster.coracle(&["sql", "-n", "shop", "pvc/sqlite.default.orders", text]);
    cluster.apply(SHOP);
    let uid = cluster.field(&service, "/metadata/uid");
    let owner = json!({"apiVersion": "v1", "kind": "Service", "name": "web", "uid": uid});
    cluster.patch(&secret, json!({"metadata": {"ownerReferences": [owner]}}));
    sql("CREATE TABLE orders AS SELECT 'teapot'").ok();
    run(&cluster, "kv set -n shop deployment.web:carts a/b tea").ok();
    let saved = run(&cluster, "snapshot save a.backup").ok();
    check_has(
        &saved,
        r#"It leaves out the bind mount "/srv/photos" of shop/web."#,
    );
    cluster.delete(NAMESPACE);

    let restore = "snapshot restore a.backup -n shop";
    let cart = || run(&cluster, "kv get -n shop deployment.web:carts a/b").ok();
    run(&cluster, restore).ok();
    check_has(&sql("SELECT * FROM orders").ok(), "teapot");
    let till = "/apis/example.com/v1/namespaces/shop/tills/front";
    assert_eq!(cluster.field(till, "/status/drawer"), "open");
    assert_eq!(cart(), "tea");
    assert_eq!(cluster.field(&secret, "/data/password"), "b2xk");
    assert_eq!(
        cluster.field(&secret, "/metadata/ownerReferences/0/uid"),
        cluster.field(&service, "/metadata/uid")
    );

    // The manifest still manages its fields, and only real changes count as conflicts.
    cluster.apply(&SHOP.replace("b2xk", "bmV3"));
    run(&cluster, "kv set -n shop deployment.web:carts a/b coffee").ok();
    let refused = run(&cluster, restore).fails();
    let conflicts: Vec<_> = refused
        .lines()
        .skip(1)
        .map(str::trim)
        .take_while(|line| !line.starts_with("Pass"))
        .collect();
    assert_eq!(
        conflicts,
        [
            "keys in bucket deployment.web:carts of serviceaccount/default",
            "secret/login",
            "the files of persistentvolumeclaim/sqlite.default.orders",
        ]
    );
    run(&cluster, &format!("{restore} --existing keep")).ok();
    assert_eq!(cart(), "coffee");
    assert_eq!(cluster.field(&secret, "/data/password"), "bmV3");
    sql("INSERT INTO orders VALUES ('kettle')").ok();
    let orders = || sql("SELECT * FROM orders").ok();
    local_claim(&cluster, "unrelated", &cluster.names("nodes")[0]);
    let replaced = run(&cluster, &format!("{restore} --existing replace")).ok();
    assert!(!orders().contains("kettle"));
    assert_eq!(cart(), "tea");
    assert_eq!(cluster.field(&secret, "/data/password"), "b2xk");

    // The undo does not depend on the files that the node keeps.
    run(&cluster, "volume purge --all --yes").ok();
    let undo = Advice::at(&replaced, "To undo the changes");
    undo.run(&cluster).ok();
    check_has(&orders(), "kettle");
    let saved = undo.arguments()[2];
    let contents = run(&cluster, &format!("snapshot inspect {saved}")).ok();
    assert!(!contents.contains("default/unrelated"), "{contents}");
    assert_eq!(cart(), "coffee");
    assert_eq!(cluster.field(&secret, "/data/password"), "bmV3");
}

fn one_key_opens_the_backups_of_all_members_and_a_stolen_one_opens_no_later_backup() {
    let a = cluster_on_node_a();
    let b = a.joined(&token(&a), &["--name", "b"]);
    let save = |member: &Cluster, name: &str| {
        let saved = run(member, &format!("snapshot save {}", a.path(name).display())).ok();
        let mut words = saved
            .split_whitespace()
            .skip_while(|it| *it != "--key-file");
        words.nth(1).expect(&saved).to_owned()
    };
    let open =
        |name: &str, key: &str| run(&a, &format!("snapshot inspect {name} --key-file {key}"));
    let first_key = save(&a, "of-a");
    save(&b, "of-b");
    open("of-b", &first_key).ok();

    run(&a, "keys replace --yes").ok();
    let second_key = save(&a, "later");
    check_has(&open("later", &first_key).fails(), "does not decrypt");
    for name in ["of-a", "of-b", "later"] {
        open(name, &second_key).ok();
    }
}

fn a_backup_that_lacks_a_claim_fails_on_any_machine_and_restores_no_empty_claim() {
    let cluster = cluster_on_node_a();
    Notes::start(&cluster, "notes", "a");
    delete(&cluster, "statefulset/notes");
    cluster.until_gone("pod/notes-0");
    let directory = cluster.field("pv", "/metadata/annotations/coracle.dev~1directory");
    fs::remove_dir_all(directory).unwrap();
    let elsewhere = Cluster::not_started();
    elsewhere.write("remote", &run(&cluster, "kubeconfig --print").ok());
    // Another machine cannot read the member's keys.
    let keys = cluster.path(".config/coracle/keys");
    let hide_keys = |name| fs::rename(&keys, cluster.path(name)).unwrap();

    hide_keys("data-key");
    let failed = run(&elsewhere, "snapshot save a.backup --kubeconfig remote").fails();
    check_has(&failed, "claim default/notes");
    hide_keys("backup-key");
    check_has(
        &run(&elsewhere, "snapshot inspect a.backup").ok(),
        "It lacks the claim",
    );

    delete(&cluster, "pvc/notes");
    let restore = "snapshot restore a.backup -n default --kubeconfig remote";
    check_has(&run(&elsewhere, restore).fails(), "restored only in part");
    assert_eq!(
        cluster.field(
            "pvc/notes",
            "/metadata/annotations/coracle.dev~1restore-pending"
        ),
        "true"
    );
}

fn scheduled_backups_are_pruned_and_a_lost_directory_is_reported() {
    let mut cluster = Cluster::not_started();
    check_has(
        &run(&cluster, "up --backup-dir s3://b").fails(),
        "there is no directory",
    );
    let directory = cluster.path("backups");
    fs::create_dir(&directory).unwrap();
    cluster.write("backups/mine.backup", "");
    let address = format!("{}:0", cluster.ip());
    let option = format!("--backup-dir={}", directory.display());
    check_has(
        &run(&cluster, &format!("up {option}")).fails(),
        "needs --backup-passphrase-file",
    );
    let passphrase = cluster.passphrase_option();
    cluster.start(&[
        "--listen",
        &address,
        "--name=a",
        &option,
        &passphrase,
        "--backup-every=1s",
        "--backup-keep=2",
    ]);
    let mut first = None;
    eventually("two newer backups have replaced the first", || {
        let names = complete_backups(&cluster, &directory);
        first = first.take().or(names.first().cloned());
        let is_pruned = names.len() == 2 && names.first() != first.as_ref();
        if is_pruned { Ok(()) } else { Err(names) }
    });
    assert!(directory.join("mine.backup").exists());

    cluster.signal("TERM");
    fs::rename(&directory, cluster.path("unplugged")).unwrap();
    let oldest = complete_backups(&cluster, &cluster.path("unplugged")).remove(0);
    run(&cluster, &format!("snapshot inspect unplugged/{oldest}")).ok();
    cluster.start(&["--listen", &address]);
    let until_status = |cluster: &Cluster, holds: fn(&str) -> bool| {
        eventually("the status has changed", || {
            let status = run(cluster, "status").reported();
            if holds(&status) {
                Ok(status)
            } else {
                Err(status)
            }
        })
    };
    let status = until_status(&cluster, |it| it.contains("The last backup failed"));
    run(&cluster, "status").needs_attention("Backups");
    check_has(&status, "last complete one");
    assert!(!directory.exists());

    cluster.signal("TERM");
    cluster.start(&["--listen", &address, "--reset", "backup-dir"]);
    until_status(&cluster, |it| !it.contains("Backups"));
}

const SCHEDULE: &str = "/coracle/v1/snapshot/schedule";

/// Returns the IDs of the complete backups in a directory, oldest first.
fn complete_backups(cluster: &Cluster, directory: &Path) -> Vec<String> {
    let backups = cluster.scheduled_backups(directory).into_iter();
    backups
        .filter(|it| it.is_complete)
        .map(|it| it.id)
        .collect()
}

/// Waits until `status` prints a text, and returns how it has ended.
#[track_caller]
fn until_status_has(cluster: &Cluster, text: &str) -> CommandOutput {
    eventually(&format!("the status has {text:?}"), || {
        let status = run(cluster, "status");
        if status.stdout.contains(text) {
            Ok(status)
        } else {
            Err(status)
        }
    })
}

fn the_schedule_outlives_its_member_and_every_member_reports_it() {
    let [a, b, mut c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let directory = a.path("nas");
    let _disk = a.other_disk("nas");
    let schedule =
        json!({"directory": directory, "passphrase": PASSPHRASE, "everySeconds": 1, "keep": 1});
    let set = c.http().json("PUT", SCHEDULE, &schedule).ok().json();
    assert_eq!(set["member"], "c");
    until_status_has(&a, "last complete one");

    fs::rename(&directory, a.path("unplugged")).unwrap();
    for member in [&a, &b, &c] {
        until_status_has(member, "The last backup failed").needs_attention("Backups");
    }

    run(&a, "members remove c").ok();
    for member in [&a, &b] {
        let text = "No backups are being made: c was removed";
        until_status_has(member, text).needs_attention("Backups");
    }

    // Until then, a lock that it has left on the unplugged disk is not stale.
    c.wait_for_exit();
    let of_c = complete_backups(&c, &a.path("unplugged"));
    assert!(!of_c.is_empty());
    fs::rename(a.path("unplugged"), &directory).unwrap();
    b.wait("another member has saved", "/coracle/v1/status", |status| {
        let backups = &status["backups"];
        backups["member"] != "c" && backups["lastComplete"].is_string()
    });
    let status = run(&b, "status");
    assert!(!status.stderr.contains("Backups"), "{status:?}");
    eventually("the directory has a backup of another member", || {
        let names = complete_backups(&c, &directory);
        let has_new = names.iter().any(|it| !of_c.contains(it));
        has_new.then_some(()).ok_or(names)
    });
}

fn a_restore_drill_leaves_the_scheduled_backups_of_the_real_cluster_alone() {
    let real = cluster_on_node_a();
    let directory = real.path("nas");
    let _disk = real.other_disk("nas");
    let nas = directory.display();
    let passphrase = real.passphrase_option();
    let schedule = format!("settings --backup-dir {nas} {passphrase} --backup-keep 1");
    check_has(&run(&real, &schedule).ok(), "every 12h, and keeps 1");
    until_status_has(&real, "last complete one");
    let originals = complete_backups(&real, &directory);
    let status = real.get("/coracle/v1/status");
    let key = status["backups"]["keyFile"].as_str().unwrap();

    // The copy has the same member's name, and sees the same directory.
    let mut drill = Cluster::not_started();
    let file = directory.join(&originals[0]);
    let restore = format!("snapshot restore {} --data-dir data", file.display());
    run(&drill, &format!("{restore} --key-file {key}")).ok();
    drill.start(&["--name", "a", "--listen", &format!("{}:0", drill.ip())]);
    let status = run(&drill, "status").needs_attention("Backups");
    check_has(&status, "No backups are being made");
    assert_eq!(complete_backups(&real, &directory), originals);

    let resume = Advice::at(&status, "run on the machine that has their directory");
    resume.fill("DIR", &nas.to_string()).run(&drill).ok();
    let status = until_status_has(&drill, "last complete one");
    assert!(!status.stderr.contains("Backups"), "{status:?}");
    let names = complete_backups(&real, &directory);
    assert_eq!(names.len(), 2, "{names:?}");
    assert!(names.contains(&originals[0]), "{names:?}");

    run(&drill, "settings --backup-dir none").ok();
    assert!(!run(&drill, "status").reported().contains("Backups"));
}

fn only_an_administrator_can_schedule_backups_and_only_in_a_safe_directory() {
    let cluster = Cluster::up();
    for (change, reason) in [
        (json!({"keep": 3}), "needs a directory"),
        (json!({"directory": "nas"}), "absolute path"),
        (json!({"directory": cluster.path("nas")}), "no directory"),
        (json!({"directory": cluster.data_dir()}), "inside the data"),
        (
            json!({"directory": cluster.directory()}),
            "needs a passphrase",
        ),
        (
            json!({"directory": cluster.directory(), "passphrase": "short"}),
            "at least 8 bytes",
        ),
        (json!({"folder": "/"}), "unknown field"),
    ] {
        let response = cluster.http().json("PUT", SCHEDULE, &change);
        assert_eq!(response.code, 400, "{change}");
        check_has(&response.text, reason);
    }

    // Even a role that allows every request is not enough.
    run(&cluster, "user add jane").ok();
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "jane"}],
    });
    cluster.create("clusterrolebinding/jane", binding);
    for directory in [".", "none"] {
        let line = format!("settings --kubeconfig jane.kubeconfig --backup-dir {directory}");
        check_has(&run(&cluster, &line).fails(), "system:masters");
    }
    assert!(cluster.get("/coracle/v1/status")["backups"].is_null());
}

fn no_command_creates_the_directory_of_its_output_file() {
    let cluster = Cluster::up();
    cluster.create_pod("web", "coracle.dev/examples/web:v1", json!({}));
    for command in [
        "snapshot save",
        "user add joe --output",
        "sql pvc/db --export",
        "volume export data --output",
        "profile web",
        "core-dump web",
        "simulate -f app.yaml --report",
    ] {
        for file in ["s3://b/x", "user@nas:/x", "user@nas:x", "absent/x"] {
            let ran = run(&cluster, &format!("{command} {file}"));
            assert_ne!(ran.code, Some(0), "{ran:?}");
            check_has(&ran.stderr, &format!("cannot write {file}: "));
            assert!(!cluster.path(file.split('/').next().unwrap()).exists());
        }
    }
}

fn a_dash_is_standard_output() {
    let cluster = Cluster::up();
    let save = |stdout: std::process::Stdio| {
        let mut command = program(cluster.directory());
        command.args(["snapshot", "save", "-", "--data-dir", "data"]);
        command.current_dir(cluster.directory()).stdout(stdout);
        command.output().unwrap().status
    };
    assert!(save(fs::File::create(cluster.path("piped")).unwrap().into()).success());
    run(&cluster, "snapshot inspect piped").ok();
    let (_, closed) = std::io::pipe().unwrap();
    assert!(!save(closed.into()).success());

    cluster.write(
        "joe",
        &run(&cluster, "user add joe --namespace shop --output -").ok(),
    );
    run(&cluster, "list --kubeconfig joe").ok();
    assert!(!cluster.path("-").exists());
}

fn a_claim_that_waits_for_its_restore_is_missing_from_a_backup_instead_of_empty() {
    let cluster = cluster_on_node_a();
    let create = |name: &str, class: &str| {
        let metadata = json!({"annotations": {"coracle.dev/restore-pending": "true"}});
        let spec = json!({
            "storageClassName": class,
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        });
        cluster.create(
            &format!("pvc/{name}"),
            json!({"metadata": metadata, "spec": spec}),
        );
    };
    create("unbound", "local");
    for class in ["local", "replicated"] {
        create(class, class);
        let claim = format!("pvc/{class}");
        cluster.annotate(&claim, "volume.kubernetes.io/selected-node", "a");
        eventually("the claim is bound", || {
            let phase = cluster.field(&claim, "/status/phase");
            (phase == "Bound").then_some(()).ok_or(phase)
        });
    }

    let saved = run(&cluster, "snapshot save a.backup").fails();
    let restored = run(&cluster, "snapshot restore a.backup -n default").fails();
    let rebuilt = run(&cluster, "snapshot restore a.backup --data-dir new").fails();
    for name in ["unbound", "local", "replicated"] {
        let missing = format!("claim default/{name}: it was waiting");
        check_has(&saved, &missing);
        check_has(&rebuilt, &missing);
        check_has(&restored, &format!("persistentvolumeclaim/{name} need"));
        let restore = format!("volume restore {name} --from a.backup");
        check_has(&run(&cluster, &restore).fails(), "has no files");
    }

    // A new schedule finds the incomplete backup of an earlier one, and learns the reason again.
    fs::create_dir(cluster.path("nas")).unwrap();
    let schedule = format!("settings --backup-dir nas {}", cluster.passphrase_option());
    run(&cluster, &schedule).ok();
    until_status_has(&cluster, "it lacks the claim");
    run(&cluster, "settings --backup-dir none").ok();
    run(&cluster, &schedule).ok();
    until_status_has(&cluster, "it lacks the claim");
    let unknown = run(&cluster, "snapshot inspect nas/00000000").fails();
    let inspect = Advice::at(&unknown, "` lists the backups");
    check_has(&inspect.run(&cluster).ok(), "claim default/local: it was");
}

fn a_command_fails_if_its_output_is_lost_but_not_if_its_reader_has_left() {
    let cluster = Cluster::up();
    run(&cluster, "kv set default color green").ok();
    for line in ["kv get default color", "kv list", "kubeconfig --print"] {
        let exit_code = |stdout: Stdio| {
            let mut command = program(cluster.directory());
            command.env("KUBECONFIG", cluster.kubeconfig());
            command.args(line.split(' ')).stdout(stdout);
            command.output().unwrap().status.code()
        };
        let full_disk = fs::File::options().write(true).open("/dev/full").unwrap();
        assert_eq!(exit_code(full_disk.into()), Some(1), "{line}");
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(exit_code(writer.into()), Some(0), "{line}");
    }
}

fn a_machine_can_join_a_cluster_that_was_restored_under_another_name() {
    let mut cluster = cluster_on_node_a();
    let address = cluster.address();
    run(&cluster, "snapshot save backup").ok();
    assert!(cluster.signal("INT").success());
    fs::rename(cluster.data_dir(), cluster.path("lost")).unwrap();
    run(&cluster, "snapshot restore backup --data-dir data").ok();

    cluster.start(&["--name", "new", "--listen", &address]);
    let status = cluster.get("/coracle/v1/status");
    assert_eq!(status["members"]["items"][0]["name"], "new");
    drop(cluster.joined(&token(&cluster), &["--name", "second"]));
}
