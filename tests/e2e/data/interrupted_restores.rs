//! A restore with `--existing replace` that is refused, fails, is canceled, or loses its client or
//! its member.

use std::fs;
use std::process::{Child, Command, Stdio};

use coracle_api::annotations::UNFINISHED_RESTORE;
use coracle_api::annotations::restore::HELD_SPEC;
use serde_json::json;

use crate::harness::{
    Advice, Cluster, CommandOutput, Guest, Notes, Options, eventually, finish, machines,
};
use crate::tests;

tests! {
    a_restore_finishes_without_its_client: [WasmTargets],
    a_client_that_wakes_up_changes_nothing: [WasmTargets],
    a_member_that_restarts_finishes_its_restore: [WasmTargets],
    the_leader_rolls_back_the_restore_of_a_lost_member: [WasmTargets, Members(3)],
    a_second_restore_is_refused_until_the_first_is_canceled: [WasmTargets],
    a_bucket_goes_back_whole_and_newer_objects_are_listed: [],
    a_restore_returns_when_the_restored_version_answers: [WasmTargets],
    a_half_replaced_namespace_is_failing_until_its_restore_is_repeated: [WasmTargets],
    another_member_refuses_to_keep_what_is_half_replaced_and_keeps_an_undo: [WasmTargets, Members(3)],
    a_canceled_restore_starts_the_application_again: [WasmTargets],
    a_restore_that_fails_late_brings_the_old_data_back: [WasmTargets],
    a_restore_that_cannot_succeed_stops_nothing: [WasmTargets],
    the_undo_has_what_a_pod_saves_when_it_stops: [WasmTargets],
    a_replaced_setting_restarts_its_user_and_a_finished_job_stays_finished: [],
    a_restore_can_be_given_up: [WasmTargets, Kubectl],
}

const RESTORE: &str = "snapshot restore a.backup -n default --existing";
const HALF_REPLACED: [&str; 3] = [
    "deployment/web",
    "statefulset/notes",
    "persistentvolumeclaim/notes",
];

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

fn cluster_on_node_a() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    })
}

/// Saves `a.backup` with the word `monday`, and then changes the files and both workloads.
fn save_and_change(cluster: &Cluster, class: &str) -> Notes {
    let notes = Notes::start_in(class, cluster, "notes", "a");
    cluster.import("idle:1", &Guest::new().sleep(1_000).forever().wat());
    cluster.create_deployment("web", "idle:1");
    cluster.until_ready("deployment/web");
    notes.add(cluster, "monday");
    run(cluster, "snapshot save a.backup").ok();

    notes.add(cluster, "tuesday");
    let template = json!({"metadata": {"annotations": {"release": "bad"}}});
    for workload in ["deployment/web", "statefulset/notes"] {
        cluster.patch(workload, json!({"spec": {"template": template}}));
    }
    notes
}

/// Starts a restore, which stops the workloads and then waits for a pod that takes long.
fn start_slow_restore(cluster: &Cluster) -> Child {
    let slow = json!({"preStop": {"sleep": {"seconds": 600}}});
    let container = json!({"name": "main", "image": "idle:1", "lifecycle": slow});
    let pod = json!({"terminationGracePeriodSeconds": 600, "containers": [container]});
    let labels = json!({"app": "slow"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    cluster.create("statefulset/slow", json!({"spec": spec}));
    eventually("the slow pod exists", || {
        Some(cluster.read("pod/slow-0").code)
            .filter(|it| *it == 200)
            .ok_or(())
    });
    cluster.until_ready("pod/slow-0");

    let line = format!("{RESTORE} replace");
    let mut command = cluster.coracle_command(&line.split(' ').collect::<Vec<_>>());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let restore = command.spawn().unwrap();
    eventually("the workloads are stopped", || {
        let replicas = cluster.fields("statefulsets", "/spec/replicas");
        (replicas == ["0", "0"]).then_some(()).ok_or(replicas)
    });
    restore
}

fn end_slow_pod(cluster: &Cluster) {
    cluster.delete("statefulset/slow");
    let at_once = json!({"gracePeriodSeconds": 0});
    eventually("the slow pod is gone", || {
        let code = cluster.request("DELETE", "pod/slow-0", &at_once).code;
        (code == 404).then_some(()).ok_or(code)
    });
}

fn send_signal(client: &Child, signal: &str) {
    let mut kill = Command::new("kill");
    kill.args([signal, &client.id().to_string()]);
    finish(kill).ok();
}

/// Ends the client of a slow restore, and then the pod that the restore waits for.
fn interrupt_restore(cluster: &Cluster, signal: &str) {
    let mut restore = start_slow_restore(cluster);
    // A closed terminal must not end it.
    send_signal(&restore, "-HUP");
    send_signal(&restore, signal);
    assert!(!restore.wait().unwrap().success());
    end_slow_pod(cluster);
}

/// Leaves the marks of a restore that could not roll back, or whose client of 3c4f8090 was killed.
fn leave_half_replaced(cluster: &Cluster) {
    for object in HALF_REPLACED {
        let mark = json!({UNFINISHED_RESTORE: "2026-01-05T08:00:00Z"});
        let mut patch = json!({"metadata": {"annotations": mark}});
        if !object.starts_with("persistentvolumeclaim/") {
            patch["metadata"]["annotations"][HELD_SPEC] = r#"{"replicas":1}"#.into();
            patch["spec"] = json!({"replicas": 0});
        }
        cluster.patch(&object.replace("persistentvolumeclaim/", "pvc/"), patch);
    }
}

/// Waits until the status names everything that is half replaced, and returns it.
#[track_caller]
fn until_reported(cluster: &Cluster) -> String {
    eventually("the status reports the unfinished restore", || {
        let status = run(cluster, "status");
        let names = |it: &&str| {
            let cause = format!("The restore of {it} has not finished");
            status.stdout.contains(&cause)
        };
        if HALF_REPLACED.iter().all(names) {
            Ok(status.needs_attention("Failing"))
        } else {
            Err(status)
        }
    })
}

#[track_caller]
fn until_healthy(cluster: &Cluster) {
    eventually("the cluster is healthy", || {
        let status = run(cluster, "status");
        (status.code == Some(0)).then_some(()).ok_or(status)
    });
}

#[track_caller]
fn until_restored(cluster: &Cluster, notes: Notes) {
    notes.until_served(cluster, &["monday"]);
    until_healthy(cluster);
    assert_eq!(cluster.field("deployment/web", "/spec/replicas"), "1");
    let sets = cluster.read("replicasets").ok().text;
    assert!(!sets.contains("unfinished-restore"), "{sets}");
}

fn a_restore_finishes_without_its_client() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    interrupt_restore(&cluster, "-KILL");
    until_restored(&cluster, notes);
    eventually("the replaced volume is gone", || {
        let volumes = cluster.names("/api/v1/persistentvolumes");
        (volumes.len() == 1).then_some(()).ok_or(volumes)
    });
}

fn a_client_that_wakes_up_changes_nothing() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "replicated");
    let mut sleeper = start_slow_restore(&cluster);
    send_signal(&sleeper, "-STOP");
    end_slow_pod(&cluster);
    eventually("another restore succeeds", || {
        let second = run(&cluster, &format!("{RESTORE} replace"));
        (second.code == Some(0)).then_some(()).ok_or(second)
    });
    notes.until_served(&cluster, &["monday"]);
    notes.add(&cluster, "wednesday");

    send_signal(&sleeper, "-CONT");
    sleeper.wait().unwrap();
    notes.until_served(&cluster, &["monday", "wednesday"]);
    until_healthy(&cluster);
}

fn a_member_that_restarts_finishes_its_restore() {
    let mut cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    let mut client = start_slow_restore(&cluster);
    client.kill().unwrap();
    client.wait().unwrap();
    cluster.kill();
    cluster.start(&["--name", "a"]);
    end_slow_pod(&cluster);
    until_restored(&cluster, notes);
}

fn the_leader_rolls_back_the_restore_of_a_lost_member() {
    let [mut a, b, _c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let notes = save_and_change(&a, "replicated");
    let mut client = start_slow_restore(&a);
    client.kill().unwrap();
    client.wait().unwrap();
    a.kill();

    notes.until_served(&b, &["monday", "tuesday"]);
    assert_eq!(b.field("deployment/web", "/spec/replicas"), "1");
}

fn a_second_restore_is_refused_until_the_first_is_canceled() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    let mut first = start_slow_restore(&cluster);
    let explanation = run(&cluster, "why deployment/web").stdout;
    assert_has(&explanation, "waits for a restore");
    // A key could otherwise be replaced after the undo is saved.
    let refusal = eventually("a client's key is refused", || {
        let set = run(&cluster, "kv set accounts ann 1");
        (set.code != Some(0)).then_some(set.stderr).ok_or(())
    });
    assert_has(&refusal, "is being restored");

    let refusal = run(&cluster, &format!("{RESTORE} replace")).fails();
    assert_has(&refusal, "another restore runs");
    Advice::at(&refusal, "another restore runs")
        .run(&cluster)
        .ok();
    assert!(!first.wait().unwrap().success());
    end_slow_pod(&cluster);
    until_unchanged(&cluster, notes);
    assert_has(&run(&cluster, "snapshot cancel").fails(), "no restore runs");
    run(&cluster, "kv set accounts ann 2").ok();
}

fn a_bucket_goes_back_whole_and_newer_objects_are_listed() {
    let cluster = cluster_on_node_a();
    run(&cluster, "kv set accounts ann 100").ok();
    run(&cluster, "snapshot save a.backup").ok();
    run(&cluster, "kv set accounts ann 40").ok();
    run(&cluster, "kv set accounts bob 60").ok();
    run(&cluster, "kv set visits today 7").ok();
    cluster.create("configmap/later", json!({}));

    let report = run(&cluster, &format!("{RESTORE} replace")).ok();
    assert_eq!(run(&cluster, "kv get accounts ann").ok(), "100");
    run(&cluster, "kv get accounts bob").fails();
    assert_eq!(run(&cluster, "kv get visits today").ok(), "7");
    let (_, newer) = report.split_once("newer than the backup").unwrap();
    assert_has(newer, "configmap/later");
    assert_has(newer, "bucket visits");

    Advice::at(&report, "To undo the changes")
        .run(&cluster)
        .ok();
    assert_eq!(run(&cluster, "kv get accounts bob").ok(), "60");
}

fn a_restore_returns_when_the_restored_version_answers() {
    let cluster = cluster_on_node_a();
    let notes = Notes::start(&cluster, "notes", "a");
    // The pod is ready only some seconds after its start.
    let probe = json!({"tcpSocket": {"port": 8080}, "initialDelaySeconds": 3, "periodSeconds": 1});
    let container = json!({"op": "add", "path": "/spec/template/spec/containers/0/readinessProbe", "value": probe});
    let path = "/apis/apps/v1/namespaces/default/statefulsets/notes";
    let patch = json!([container]).to_string().into_bytes();
    let patched = cluster
        .http()
        .send("PATCH", path, "application/json-patch+json", patch);
    patched.unwrap().ok();
    cluster.until_ready("statefulset/notes");
    notes.add(&cluster, "monday");
    run(&cluster, "snapshot save a.backup").ok();
    notes.add(&cluster, "tuesday");

    let report = run(&cluster, &format!("{RESTORE} replace")).ok();
    let ready = || cluster.field("pod/notes-0", "/status/containerStatuses/0/ready");
    assert_eq!(ready(), "true");
    assert_eq!(cluster.read(&notes.url("")).ok().text, "monday\n");

    // The undo was saved while the workload was stopped.
    Advice::at(&report, "To undo the changes")
        .run(&cluster)
        .ok();
    assert_eq!(ready(), "true");
    assert_eq!(cluster.read(&notes.url("")).ok().text, "monday\ntuesday\n");
}

fn a_half_replaced_namespace_is_failing_until_its_restore_is_repeated() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    leave_half_replaced(&cluster);

    let refusal = run(&cluster, &format!("{RESTORE} keep")).fails();
    assert_has(&refusal, "repeat it with `--existing replace`");
    for object in HALF_REPLACED {
        assert_has(&refusal, object);
    }
    let incomplete = run(&cluster, "snapshot save half.backup").fails();
    assert_has(&incomplete, "waiting for a restore");
    let unchanged = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}}";
    cluster.write("web.yaml", &format!("---\n{unchanged}"));
    let waited = run(&cluster, "apply -f web.yaml --wait=1s");
    assert_eq!(waited.code, Some(1), "{waited:?}");
    assert_has(&(waited.stdout + &waited.stderr), "has not finished");

    let status = until_reported(&cluster);
    let repeat = Advice::at(&status, "snapshot restore FILE -n");
    let repeated = repeat.fill("FILE", "a.backup").run(&cluster).ok();
    assert!(!repeated.contains("To undo the changes"), "{repeated}");
    until_restored(&cluster, notes);
    run(&cluster, &format!("{RESTORE} keep")).ok();
}

fn another_member_refuses_to_keep_what_is_half_replaced_and_keeps_an_undo() {
    let [a, b, c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let notes = save_and_change(&a, "replicated");
    let backup = fs::read(a.path("a.backup")).unwrap();
    let post = |member: &Cluster, existing: &str| {
        let path = format!("/coracle/v1/namespaces/default/restore?existing={existing}");
        let http = member.http();
        let sent = http.send("POST", &path, "application/octet-stream", backup.clone());
        sent.unwrap()
    };
    leave_half_replaced(&a);
    until_reported(&b);

    until_reported(&c);
    let refusal = post(&c, "keep");
    assert_eq!(refusal.code, 422, "{refusal:?}");
    assert_has(&refusal.status(), "has not finished replacing");
    let report = post(&c, "replace").ok().json();
    until_restored(&c, notes);

    let undo = report["undo"].as_str().unwrap();
    let path = format!("/coracle/v1/namespaces/default/restore?undo={undo}");
    let undone = c
        .http()
        .send("POST", &path, "application/octet-stream", Vec::new());
    undone.unwrap().ok();
    notes.until_served(&c, &["monday", "tuesday"]);
    until_healthy(&c);
}

fn a_restore_can_be_given_up() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    leave_half_replaced(&cluster);
    for object in HALF_REPLACED {
        let explanation = run(&cluster, &format!("why {object}")).stdout;
        Advice::at(&explanation, "kubectl patch ")
            .run(&cluster)
            .ok();
    }
    notes.until_served(&cluster, &["monday", "tuesday"]);
    until_healthy(&cluster);
}

#[track_caller]
fn until_unchanged(cluster: &Cluster, notes: Notes) {
    notes.until_served(cluster, &["monday", "tuesday"]);
    until_healthy(cluster);
    for workload in ["deployment/web", "statefulset/notes"] {
        assert_eq!(cluster.field(workload, "/spec/replicas"), "1");
        assert_eq!(
            cluster.field(workload, "/spec/template/metadata/annotations/release"),
            "bad"
        );
    }
}

fn a_canceled_restore_starts_the_application_again() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    interrupt_restore(&cluster, "-INT");
    until_unchanged(&cluster, notes);
}

fn a_restore_that_fails_late_brings_the_old_data_back() {
    let cluster = cluster_on_node_a();
    let other = Notes::start_in("replicated", &cluster, "other", "a");
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": "idle:1"}]});
    for job in ["job/one", "job/two"] {
        cluster.create(
            job,
            json!({"spec": {"suspend": true, "template": {"spec": pod}}}),
        );
    }
    run(&cluster, "kv set default color red").ok();
    let notes = save_and_change(&cluster, "local");
    other.add(&cluster, "tuesday");
    run(&cluster, "kv set default color blue").ok();
    // Each Job fits on its own, so only the second one's creation fails.
    for job in ["job/one", "job/two"] {
        cluster.delete(job);
        cluster.until_gone(job);
    }
    cluster.create(
        "resourcequota/jobs",
        json!({"spec": {"hard": {"count/jobs.batch": "1"}}}),
    );
    eventually("the quota counts", || {
        let used = cluster.field("resourcequota/jobs", "/status/used/count~1jobs.batch");
        (used == "0").then_some(()).ok_or(used)
    });

    let failure = run(&cluster, &format!("{RESTORE} replace")).fails();
    assert_has(&failure, "nothing was restored");
    assert_has(&failure, "cannot restore job/two");
    until_unchanged(&cluster, notes);
    other.until_served(&cluster, &["tuesday"]);
    assert_eq!(run(&cluster, "kv get default color").ok(), "blue");
    assert_eq!(cluster.names("jobs"), [""; 0]);
}

fn a_restore_that_cannot_succeed_stops_nothing() {
    let cluster = cluster_on_node_a();
    cluster.create("configmap/prices", json!({"data": {"tea": "1"}}));
    let notes = save_and_change(&cluster, "local");
    cluster.patch(
        "configmap/prices",
        json!({"immutable": true, "data": {"tea": "2"}}),
    );
    cluster.patch("node/a", json!({"spec": {"unschedulable": true}}));
    let generation = || cluster.field("statefulset/notes", "/metadata/generation");
    let before = generation();

    let refusal = run(&cluster, &format!("{RESTORE} replace")).fails();
    assert_has(&refusal, "configmap/prices");
    assert_has(&refusal, "no ready, schedulable node");
    assert_eq!(generation(), before);
    cluster.patch("node/a", json!({"spec": {"unschedulable": null}}));
    until_unchanged(&cluster, notes);
}

fn the_undo_has_what_a_pod_saves_when_it_stops() {
    let cluster = cluster_on_node_a();
    let notes = Notes::start_with_hook(&cluster, "notes", "a", "farewell");
    run(&cluster, "snapshot save a.backup").ok();
    let replaced = run(&cluster, &format!("{RESTORE} replace")).ok();
    notes.until_served(&cluster, &[]);
    Advice::at(&replaced, "To undo the changes")
        .run(&cluster)
        .ok();
    notes.until_served(&cluster, &["farewell"]);
}

fn a_replaced_setting_restarts_its_user_and_a_finished_job_stays_finished() {
    let cluster = cluster_on_node_a();
    cluster.import("seed:1", &Guest::new().exit(0).wat());
    cluster.import("shop:1", &Guest::new().environment().sleep(600_000).wat());
    cluster.create("configmap/prices", json!({"data": {"TEA": "good"}}));
    let job = "{apiVersion: batch/v1, kind: Job, metadata: {name: seed},
        spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: 'seed:1'}]}}}}";
    cluster.apply(&format!("---\n{job}"));
    cluster.apply(
        "---\n{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: shop}, spec: {selector: {matchLabels: {app: shop}},
        template: {metadata: {labels: {app: shop}}, spec: {terminationGracePeriodSeconds: 1,
        containers: [{name: main, image: 'shop:1', envFrom: [{configMapRef: {name: prices}}]}]}}}}",
    );
    let until_logged = |text: &str| {
        eventually("the pod has read its setting", || {
            let log = cluster
                .read("/api/v1/namespaces/default/pods/shop-0/log")
                .text;
            log.contains(text).then_some(()).ok_or(log)
        });
    };
    let completion = || cluster.field("job/seed", "/status/completionTime");
    let completed = eventually("the Job is complete", || {
        Some(completion()).filter(|it| !it.is_empty()).ok_or(())
    });
    until_logged("TEA=good");
    run(&cluster, "snapshot save a.backup").ok();
    cluster.patch("configmap/prices", json!({"data": {"TEA": "bad"}}));
    cluster.delete("pod/shop-0");
    until_logged("TEA=bad");
    cluster.delete("job/seed");
    cluster.until_gone("job/seed");
    let pods = cluster.names("pods");

    run(&cluster, &format!("{RESTORE} replace")).ok();
    until_logged("TEA=good");
    cluster.apply(&format!("---\n{job}"));
    assert_eq!(completion(), completed);
    assert_eq!(cluster.field("job/seed", "/spec/suspend"), "false");
    assert!(cluster.names("pods").iter().all(|it| pods.contains(it)));
}
