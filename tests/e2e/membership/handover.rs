//! A member that stops in good order moves its pods first.

use serde_json::json;

use crate::harness::{Client, Cluster, Connections, Load, Options, eventually, machines};
use crate::tests;

tests! {
    one_replica_answers_every_request_while_two_machines_stop_in_turn: [Members(3)],
    down_fails_if_a_move_does_not_finish: [Members(2)],
    a_stop_that_would_end_a_workload_names_it_and_needs_a_confirmation: [Members(2)],
}

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        ports: [{containerPort: 3000}]
        env:
        - {name: DB_HOST, value: db}
        - {name: DB_USER, value: express}
        - {name: DB_PASSWORD, value: correct-horse}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 3000, nodePort: 30983}]
";

fn cordon(cluster: &Cluster, node: &str, is_cordoned: bool) {
    cluster.patch(node, json!({"spec": {"unschedulable": is_cordoned}}));
}

fn one_replica_answers_every_request_while_two_machines_stop_in_turn() {
    let [a, mut b, c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    c.until_ready("node");
    cordon(&c, "node/b", true);
    cordon(&c, "node/c", true);
    c.apply(WEB);
    c.create_pod(
        "bare",
        "coracle.dev/examples/web:v1",
        json!({"nodeName": "a"}),
    );
    c.until_ready("deployment/web");
    let clients = [Connections::OnePerRequest, Connections::KeptAlive].map(|connections| Client {
        address: format!("{}:30983", c.ip()),
        path: "/",
        connections,
    });
    // A pod is Ready a moment before the node port routes to it.
    Load::begin(clients.clone()).end("");
    let load = Load::begin(clients);

    cordon(&c, "node/b", false);
    let refusal = a.coracle(&["down"]).fails();
    assert!(
        refusal.contains("pod/bare: The pod has no controller."),
        "{refusal}"
    );
    assert!(!refusal.contains("deployment/web"), "{refusal}");
    let down = a.coracle(&["down", "--yes"]);
    let nodes = c.fields("pods?labelSelector=app", "/spec/nodeName");
    assert_eq!(nodes, ["b"], "{down:?}");
    for line in [
        "a: moving default/web",
        "warning: a: cannot move default/bare",
    ] {
        assert!(down.stderr.contains(line), "{down:?}");
    }
    down.ok();

    // This stop ends the majority.
    cordon(&c, "node/c", false);
    assert!(b.signal("TERM").success(), "{}", b.output());
    for line in [
        "b: moving default/web",
        "without b, the cluster has no majority",
    ] {
        assert!(b.output().contains(line), "{}", b.output());
    }
    for responses in load.end("Hello") {
        assert!(responses.failures.is_empty(), "{responses:?}");
    }
}

fn down_fails_if_a_move_does_not_finish() {
    let mut a = Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    });
    let b = a.joined(&machines::token(&a), &["--name", "b"]);
    cordon(&a, "node/a", true);
    a.apply(&WEB.replace(", nodePort: 30983", ""));
    a.until_ready("deployment/web");
    // No replacement becomes available.
    a.patch("deployment/web", json!({"spec": {"minReadySeconds": 500}}));
    cordon(&a, "node/a", false);
    std::thread::scope(|scope| {
        let down = scope.spawn(|| b.coracle(&["down"]));
        eventually("the move begins", || {
            let log = b.output();
            log.contains("moving default/web").then_some(()).ok_or(log)
        });
        a.kill();
        let error = down.join().unwrap().fails();
        assert!(error.contains("while still moving default/web"), "{error}");
    });
}

fn a_stop_that_would_end_a_workload_names_it_and_needs_a_confirmation() {
    let a = Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    });
    let mut shed = a.joined(&machines::token(&a), &["--name", "shed", "--worker"]);
    a.until_ready("node");
    cordon(&a, "node/a", true);
    a.apply(&WEB.replace(", nodePort: 30983", ""));
    a.until_ready("deployment/web");
    let on_worker = shed.coracle(&["down", "--data-dir", "data"]).fails();
    let on_member = a.coracle(&["members", "stop", "shed"]).fails();
    // A worker sees only the direct owners of its pods.
    assert!(on_worker.contains("replicaset/web-"), "{on_worker}");
    assert!(on_member.contains("deployment/web"), "{on_member}");
    for refusal in [on_worker, on_member] {
        assert!(refusal.contains("It fits nowhere else"), "{refusal}");
        assert!(refusal.contains("pass --yes"), "{refusal}");
    }

    cordon(&a, "node/a", false);
    eventually("the worker sees the room, and stops unasked", || {
        let down = shed.coracle(&["down", "--data-dir", "data"]);
        let has_asked = down.stderr.contains("pass --yes");
        if has_asked {
            Err(down.stderr)
        } else {
            Ok(down.ok())
        }
    });
    assert!(shed.wait_for_exit().success());
    assert_eq!(a.fields("pods", "/spec/nodeName"), ["a"]);
}
