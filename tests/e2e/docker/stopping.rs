//! How containers with data exit: in a stop, in the order of their services, and before a successor.

use std::fs;

use coracle_api::annotations::compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL};
use serde_json::{Value, json};

use super::container_data::{APPLY, cluster_on, coracle};
use crate::harness::{Cluster, Docker, Engine, IMAGE, eventually, machines};
use crate::membership::sleep::replicated_claim;
use crate::tests;

tests! {
    an_engine_that_stops_beside_the_member_lets_a_database_save: [Docker, OwnDocker, Fuse],
    down_lets_a_bind_mount_be_saved_and_fails_if_it_has_to_kill: [Compose, Docker],
    services_stop_in_the_reverse_order_of_their_dependencies: [Compose, Docker],
    down_all_keeps_that_order_across_machines: [Docker, Members(2)],
    a_removal_waits_until_a_bind_mount_is_saved: [Docker, Members(2)],
    a_deleted_database_exits_before_its_successor_starts: [Compose, Docker],
    a_database_that_exits_with_0_on_its_signal_runs_again_after_a_whole_or_a_broken_off_stop: [Compose, Docker],
}

/// A service that notes its start in the file `files/log`, and its exit some seconds after SIGTERM.
fn service(name: &str, exit_seconds: u32) -> Value {
    let on_signal = format!("sleep {exit_seconds}; echo {name}-exits >>/files/log; exit 0");
    let script = format!("trap '{on_signal}' TERM; echo {name} >>/files/log; sleep 9999 & wait");
    json!({
        "image": IMAGE,
        "pull_policy": "never",
        "command": ["sh", "-c", script],
        "volumes": ["./files:/files"],
        "stop_grace_period": "1m",
    })
}

#[track_caller]
fn apply(cluster: &Cluster, services: &Value) {
    let project = json!({"name": "default", "services": services});
    cluster.write("compose.yaml", &project.to_string());
    coracle(cluster, APPLY).ok();
}

fn log(cluster: &Cluster) -> Vec<String> {
    let text = fs::read_to_string(cluster.path("files/log")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[track_caller]
fn until_log_has(cluster: &Cluster, count: usize) -> Vec<String> {
    eventually("the services write their lines", || {
        let lines = log(cluster);
        if lines.len() >= count {
            Ok(lines)
        } else {
            Err(lines)
        }
    })
}

fn down_lets_a_bind_mount_be_saved_and_fails_if_it_has_to_kill() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    let mut late = service("late", 9999);
    late["stop_grace_period"] = "1s".into();
    apply(&cluster, &json!({"db": service("db", 12), "late": late}));
    until_log_has(&cluster, 2);

    let error = coracle(&cluster, "down").fails();
    assert!(error.contains("the pod default/late-"), "{error}");
    assert!(!error.contains("default/db-"), "{error}");
    assert_eq!(log(&cluster)[2..], ["db-exits"]);
}

fn services_stop_in_the_reverse_order_of_their_dependencies() {
    let docker = Docker::new();
    let mut cluster = cluster_on(&docker);
    let mut worker = service("worker", 2);
    worker["depends_on"] = json!(["queue"]);
    let services = json!({"queue": service("queue", 0), "worker": worker});

    apply(&cluster, &services);
    until_log_has(&cluster, 2);
    coracle(&cluster, "delete -f compose.yaml").ok();
    assert_eq!(log(&cluster)[2..], ["worker-exits", "queue-exits"]);

    apply(&cluster, &services);
    until_log_has(&cluster, 6);
    assert!(cluster.signal("TERM").success(), "{}", cluster.output());
    assert_eq!(log(&cluster)[6..], ["worker-exits", "queue-exits"]);
}

/// Starts a second machine, which shares the Engine.
fn join(cluster: &Cluster, docker: &Docker) -> Cluster {
    let arguments = ["--name", &docker.node, "--docker", docker.socket()];
    let member = cluster.joined(&machines::token(cluster), &arguments);
    cluster.until_ready(&format!("node/{}", docker.node));
    member
}

/// Returns the pod of a [`service`] on one node.
fn pod_on(cluster: &Cluster, docker: &Docker, name: &str, exit_seconds: u32) -> Value {
    let mount = json!({"name": "files", "mountPath": "/files"});
    let command = &service(name, exit_seconds)["command"];
    let files = json!({"path": cluster.path("files"), "type": "DirectoryOrCreate"});
    json!({"spec": {
        "nodeName": docker.node,
        "terminationGracePeriodSeconds": 90,
        "volumes": [{"name": "files", "hostPath": files}],
        "containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": "Never", "command": command, "volumeMounts": [mount]}],
    }})
}

fn down_all_keeps_that_order_across_machines() {
    let [first, second] = [Docker::new(), Docker::new()];
    let cluster = cluster_on(&first);
    let _other = join(&cluster, &second);
    for (name, docker, exit_seconds, dependencies) in [
        ("db", &first, 0, ""),
        ("api", &second, 1, "db"),
        ("web", &first, 3, "api,db"),
    ] {
        let mut pod = pod_on(&cluster, docker, name, exit_seconds);
        let labels = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: name});
        pod["metadata"] = json!({"labels": labels, "annotations": {DEPENDS_ON: dependencies}});
        cluster.create(&format!("pod/{name}"), pod);
    }
    until_log_has(&cluster, 3);

    coracle(&cluster, "down --all").ok();
    assert_eq!(log(&cluster)[3..], ["web-exits", "api-exits", "db-exits"]);
}

fn a_removal_waits_until_a_bind_mount_is_saved() {
    let [first, second] = [Docker::new(), Docker::new()];
    let cluster = cluster_on(&first);
    let _leaving = join(&cluster, &second);
    cluster.create("pod/db", pod_on(&cluster, &second, "db", 3));
    until_log_has(&cluster, 1);

    let removal = coracle(&cluster, &format!("members remove {} --yes", second.node));
    assert!(removal.stderr.contains("up to 90 s"), "{removal:?}");
    removal.ok();
    assert_eq!(log(&cluster), ["db", "db-exits"]);
}

fn a_deleted_database_exits_before_its_successor_starts() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    apply(&cluster, &json!({"db": service("db", 5)}));
    until_log_has(&cluster, 1);
    cluster.delete(&format!("pod/{}", cluster.names("pods")[0]));
    assert_eq!(until_log_has(&cluster, 3), ["db", "db-exits", "db"]);
}

fn a_database_that_exits_with_0_on_its_signal_runs_again_after_a_whole_or_a_broken_off_stop() {
    let docker = Docker::new();
    let mut cluster = cluster_on(&docker);
    let arguments = ["--name", &docker.node, "--docker", docker.socket()];
    // The second service keeps the stop from ending.
    let services = json!({"db": service("db", 2), "slow": service("slow", 9999)});
    apply(&cluster, &json!({"db": services["db"]}));
    until_log_has(&cluster, 1);
    coracle(&cluster, "down").ok();
    cluster.wait_for_exit();
    cluster.start(&arguments);
    assert_eq!(until_log_has(&cluster, 3), ["db", "db-exits", "db"]);

    apply(&cluster, &services);
    until_log_has(&cluster, 4);
    cluster.send_signal("TERM");
    until_log_has(&cluster, 5);
    cluster.kill();
    cluster.start(&arguments);
    assert_eq!(until_log_has(&cluster, 6)[3..], ["slow", "db-exits", "db"]);
}

/// At a power-off, systemd stops both at once, unless the member has a system unit.
fn an_engine_that_stops_beside_the_member_lets_a_database_save() {
    let mut engine = Engine::new(None);
    let docker = Docker::at(&engine.host());
    let mut cluster = cluster_on(&docker);
    cluster.create("persistentvolumeclaim/data", replicated_claim(&json!({})));
    // This save takes longer than the Engine's default of ten seconds.
    let script = "save() { trap '' TERM; sleep 14; echo saved >/data/state; sync; exit; }; \
                  trap save TERM; echo db $(cat /data/state) >>/files/log; sleep 9999 & wait";
    let mut db = pod_on(&cluster, &docker, "db", 0);
    db["spec"]["terminationGracePeriodSeconds"] = 1000.into();
    db["spec"]["containers"][0]["command"][2] = script.into();
    let push = |list: &mut Value, item| list.as_array_mut().unwrap().push(item);
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    push(&mut db["spec"]["volumes"], claim);
    let mount = json!({"name": "data", "mountPath": "/data"});
    push(&mut db["spec"]["containers"][0]["volumeMounts"], mount);
    db["spec"]["nodeName"].take();
    cluster.create("pod/db", db);
    let mut late = pod_on(&cluster, &docker, "late", 9999);
    late["spec"]["terminationGracePeriodSeconds"] = 2.into();
    cluster.create("pod/late", late);
    // The exit of its sandbox would kill this one.
    let mut shared = pod_on(&cluster, &docker, "shared", 2);
    shared["spec"]["terminationGracePeriodSeconds"] = 10.into();
    shared["spec"]["shareProcessNamespace"] = true.into();
    cluster.create("pod/shared", shared);
    until_log_has(&cluster, 3);
    for pod in ["pod/db", "pod/late", "pod/shared"] {
        cluster.until_ready(pod);
    }

    engine.send_signal("TERM");
    cluster.signal("TERM");
    engine.wait_for_exit();
    assert!(log(&cluster).contains(&"shared-exits".into()));

    engine.start();
    cluster.start(&["--docker", docker.socket()]);
    eventually("the database finds its save", || {
        let lines = log(&cluster);
        lines
            .contains(&"db saved".into())
            .then_some(())
            .ok_or(lines)
    });
    let status = eventually("the status names the pod that was killed", || {
        let status = coracle(&cluster, "status").stdout;
        let is_named = status.contains("Pod default/late was killed while its node stopped");
        if is_named { Ok(status) } else { Err(status) }
    });
    assert_eq!(status.matches("was killed").count(), 1, "{status}");
    cluster.request("DELETE", "pod/db", &json!({"gracePeriodSeconds": 1}));
}
