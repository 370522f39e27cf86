//! Commands and signals that reach a member while it is stopping.

use std::process::{Child, Stdio};

use serde_json::json;

use crate::harness::{Advice, Cluster, Options, eventually, machines};
use crate::tests;

tests! {
    up_waits_for_a_stopping_member_and_starts_it_again: [],
    a_stopping_member_is_alive_but_not_ready: [],
    members_start_waits_for_a_stopping_member_and_starts_it_again: [],
    a_signal_to_the_member_that_stops_the_cluster_leaves_no_other_running: [Members(3)],
    a_member_that_has_had_a_signal_can_still_stop_the_cluster: [Members(3)],
    a_stopping_member_accepts_no_stop_of_another: [],
    down_says_what_may_still_run_if_the_member_that_stops_the_cluster_is_killed: [Members(3)],
}

/// Starts a pod that takes several seconds to stop, which is the time for a second command.
fn start_slow_pod(cluster: &Cluster, node: &str, seconds: u32) {
    let container = json!({
        "name": "web",
        "image": "coracle.dev/examples/web:v1",
        "env": [
            {"name": "DB_HOST", "value": "db"},
            {"name": "DB_USER", "value": "express"},
            {"name": "DB_PASSWORD", "value": "correct-horse"},
        ],
        "lifecycle": {"preStop": {"sleep": {"seconds": seconds}}},
    });
    let spec = json!({"nodeName": node, "containers": [container]});
    let pod = format!("pod/slow-{node}");
    cluster.create(&pod, json!({"spec": spec}));
    cluster.until_ready(&pod);
}

fn until_pod_is_stopping(cluster: &Cluster) {
    eventually("the pod is being stopped", || {
        let reasons = cluster.fields("events", "/reason");
        let is_stopping = reasons.iter().any(|reason| reason == "Killing");
        is_stopping.then_some(()).ok_or(reasons)
    });
}

fn begin(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.coracle_command(arguments);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

fn stopping_member() -> Cluster {
    let cluster = Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    });
    start_slow_pod(&cluster, "a", 8);
    cluster.send_signal("TERM");
    until_pod_is_stopping(&cluster);
    cluster
}

fn up_waits_for_a_stopping_member_and_starts_it_again() {
    let mut cluster = stopping_member();
    let defaults = ["--docker", "off", "--host-network", "off"];
    let up = cluster.coracle(&[&["up", "-d", "--data-dir", "data"], &defaults[..]].concat());
    assert!(cluster.wait_for_exit().success());
    let down = cluster.coracle(&["down", "--yes", "--data-dir", "data"]);
    assert_eq!(
        down.ok(),
        "Coracle has stopped on this machine.\n",
        "{up:?}"
    );
    up.ok();
}

fn a_stopping_member_is_alive_but_not_ready() {
    let cluster = stopping_member();
    let get = |path| {
        cluster
            .http()
            .send("GET", path, "text/plain", Vec::new())
            .unwrap()
    };
    assert_eq!(get("/readyz").code, 500);
    assert_eq!(get("/readyz/shutdown").code, 500);
    assert_eq!(get("/livez").code, 200);
}

fn members_start_waits_for_a_stopping_member_and_starts_it_again() {
    let cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    start_slow_pod(&cluster, &machines::row(&cluster, 3)[1], 8);
    let mut stop = begin(&cluster, &["members", "stop", "3", "--yes"]);
    until_pod_is_stopping(&cluster);
    cluster.coracle(&["members", "start", "3"]).ok();
    // The pod's first run has ended, so the stop is over.
    let pod = &cluster.get("/api/v1/namespaces/default/pods")["items"][0];
    let container = &pod["status"]["containerStatuses"][0];
    let is_first_run = container["restartCount"] == 0 && container["state"]["running"].is_object();
    assert!(!is_first_run, "{pod}");
    stop.wait().unwrap();
    assert_ne!(machines::row(&cluster, 3)[2], "down");
}

fn a_stopping_member_accepts_no_stop_of_another() {
    let cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    // The second stop would outlast the member that has to report its outcome.
    for id in [1, 2] {
        start_slow_pod(&cluster, &machines::row(&cluster, id)[1], 8);
    }
    let mut first = begin(&cluster, &["members", "stop", "1", "--yes"]);
    until_pod_is_stopping(&cluster);
    let second = cluster.coracle(&["members", "stop", "2", "--yes"]);
    first.wait().unwrap();
    // On a slow machine, the second command may come so late that another member serves it.
    if second.code != Some(0) {
        assert!(second.stderr.contains("is stopping"), "{second:?}");
        assert_ne!(machines::row(&cluster, 2)[2], "down");
    }
}

fn a_member_that_has_had_a_signal_can_still_stop_the_cluster() {
    let mut machines = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    // The second pod is still stopping when the first has exited.
    start_slow_pod(&machines[0], "a", 8);
    start_slow_pod(&machines[0], "c", 9);
    machines[0].send_signal("TERM");
    until_pod_is_stopping(&machines[1]);
    machines[0].coracle(&["down", "--all"]).ok();
    for machine in &mut machines {
        assert!(machine.wait_for_exit().success(), "{}", machine.output());
    }
}

fn stopping_cluster() -> ([Cluster; 3], Child) {
    let machines = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    start_slow_pod(&machines[0], "c", 8);
    let down = begin(&machines[0], &["down", "--all"]);
    until_pod_is_stopping(&machines[0]);
    (machines, down)
}

fn a_signal_to_the_member_that_stops_the_cluster_leaves_no_other_running() {
    let (mut machines, down) = stopping_cluster();
    machines[0].send_signal("TERM");
    let down = down.wait_with_output().unwrap();
    assert!(down.status.success(), "{down:?}");
    for machine in &mut machines {
        assert!(machine.wait_for_exit().success(), "{}", machine.output());
    }
}

fn down_says_what_may_still_run_if_the_member_that_stops_the_cluster_is_killed() {
    let ([mut a, mut b, mut c], down) = stopping_cluster();
    a.kill();
    let error = String::from_utf8(down.wait_with_output().unwrap().stderr).unwrap();
    let status = b.coracle(&["status"]);
    for member in ["b", "c"] {
        let warning = format!("Member {member} is stopping");
        assert!(status.stdout.contains(&warning), "{status:?}");
    }
    // The second command cannot know how the killed member has ended, and says so.
    let error = Advice::at(&error, "the other machines may still be running")
        .run(&b)
        .fails();
    assert!(error.contains("a may still be running"), "{error}");
    assert!(b.wait_for_exit().success() && c.wait_for_exit().success());
}
