//! A restore with `--existing replace` that stops after it has held the workloads.

use std::fs;

use serde_json::json;

use crate::harness::{Advice, Cluster, CommandOutput, Guest, Notes, Options, eventually, machines};
use crate::tests;

tests! {
    an_interrupted_replacement_is_failing_until_it_is_repeated: [WasmTargets],
    another_member_refuses_to_keep_what_the_route_has_half_replaced: [WasmTargets, Members(3)],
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

/// Runs a restore while all nodes are cordoned, so that it stops just before it fills a claim.
fn interrupted<T>(cluster: &Cluster, restore: impl FnOnce() -> T) -> T {
    let patch_nodes = |spec| {
        for node in cluster.names("nodes") {
            cluster.patch(&format!("node/{node}"), json!({"spec": spec}));
        }
    };
    patch_nodes(json!({"unschedulable": true}));
    let outcome = restore();
    patch_nodes(json!({"unschedulable": null}));
    assert_eq!(cluster.field("deployment/web", "/spec/replicas"), "0");
    outcome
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

fn an_interrupted_replacement_is_failing_until_it_is_repeated() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    interrupted(&cluster, || {
        run(&cluster, &format!("{RESTORE} replace")).fails()
    });

    let refusal = run(&cluster, &format!("{RESTORE} keep")).fails();
    assert_has(&refusal, "repeat it with `--existing replace`");
    for object in HALF_REPLACED {
        assert_has(&refusal, object);
    }
    let unchanged = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}}";
    cluster.write("web.yaml", &format!("---\n{unchanged}"));
    let waited = run(&cluster, "apply -f web.yaml --wait=1s");
    assert_eq!(waited.code, Some(1), "{waited:?}");
    assert_has(&(waited.stdout + &waited.stderr), "has not finished");

    let status = until_reported(&cluster);
    let repeat = Advice::at(&status, "snapshot restore FILE -n");
    repeat.fill("FILE", "a.backup").run(&cluster).ok();
    until_restored(&cluster, notes);
    run(&cluster, &format!("{RESTORE} keep")).ok();
}

fn another_member_refuses_to_keep_what_the_route_has_half_replaced() {
    let [a, b, c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let notes = save_and_change(&a, "replicated");
    let backup = fs::read(a.path("a.backup")).unwrap();
    let post = |member: &Cluster, existing: &str| {
        let path = format!("/coracle/v1/namespaces/default/restore?existing={existing}");
        let http = member.http();
        let sent = http.send("POST", &path, "application/octet-stream", backup.clone());
        sent.unwrap()
    };
    let failure = interrupted(&b, || post(&b, "replace"));
    assert_has(&failure.status(), "no ready, schedulable node");

    until_reported(&c);
    let refusal = post(&c, "keep");
    assert_eq!(refusal.code, 422, "{refusal:?}");
    assert_has(&refusal.status(), "has not finished replacing");
    post(&c, "replace").ok();
    until_restored(&c, notes);
}

fn a_restore_can_be_given_up() {
    let cluster = cluster_on_node_a();
    let notes = save_and_change(&cluster, "local");
    interrupted(&cluster, || {
        run(&cluster, &format!("{RESTORE} replace")).fails()
    });
    for object in HALF_REPLACED {
        let explanation = run(&cluster, &format!("why {object}")).stdout;
        Advice::at(&explanation, "To give up the restore")
            .run(&cluster)
            .ok();
    }
    notes.until_served(&cluster, &["monday", "tuesday"]);
    until_healthy(&cluster);
}
