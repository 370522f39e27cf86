//! Behaviors that Kubernetes' conformance suite once found missing, and that involve several parts
//! of a cluster.

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::{Propagation, Script, TestCluster};
use serde_json::{Value, json};

use crate::{mins, ready_pods, secs};

const WIDGETS: &str = "example.com/widgets";

fn cluster() -> TestCluster {
    TestCluster::members(1).nodes(1).seed(1).build()
}

#[track_caller]
fn patch(c: &mut TestCluster, path: &str, body: Value) {
    let request = Request::new(
        Method::Patch,
        format!("/api/v1/{path}"),
        UserInfo::admin("admin"),
    );
    assert_eq!(
        c.request(
            request
                .content_type("application/strategic-merge-patch+json")
                .json(body)
        )
        .failure(),
        None
    );
    c.advance(secs(5));
}

fn spec(mut spec: Value, mut container: Value) -> Value {
    container["name"] = "c".into();
    container["image"] = "v1".into();
    spec["containers"] = json!([container]);
    spec
}

#[track_caller]
fn pod(c: &mut TestCluster, name: &str, spec: &Value) {
    c.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    );
    c.advance(secs(5));
}

fn status(c: &TestCluster, object: &str) -> Value {
    c.get(object).unwrap_or_default()["status"].take()
}

fn condition(c: &TestCluster, object: &str, kind: &str) -> Value {
    let status = status(c, object);
    status["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|one| one["type"] == kind)
        .cloned()
        .unwrap_or_default()
}

/// Returns the spec of a pod with this priority that requests widgets.
fn taking(c: &mut TestCluster, priority: u32, widgets: u32) -> Value {
    let name = format!("p{priority}");
    c.apply(&json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": priority}).to_string());
    spec(
        json!({"priorityClassName": name}),
        json!({"resources": {"limits": {WIDGETS: widgets.to_string()}}}),
    )
}

#[test]
fn a_resource_in_the_capacity_of_a_node_is_allocatable_until_it_is_removed() {
    let mut c = cluster();
    for amount in [json!("4"), json!("2"), Value::Null] {
        patch(
            &mut c,
            "nodes/node-1/status",
            json!({"status": {"capacity": {WIDGETS: amount}}}),
        );
        assert_eq!(status(&c, "node/node-1")["allocatable"][WIDGETS], amount);
    }
}

#[test]
fn preemption_takes_only_the_pods_that_it_needs_and_each_of_them_once() {
    let mut c = cluster();
    patch(
        &mut c,
        "nodes/node-1/status",
        json!({"status": {"capacity": {WIDGETS: "20"}}}),
    );
    for (priority, widgets) in [(1, 4), (2, 6), (3, 9)] {
        let labels = json!({"set": priority.to_string()});
        let template =
            json!({"metadata": {"labels": labels}, "spec": taking(&mut c, priority, widgets)});
        let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": format!("r{priority}")},
            "spec": {"selector": {"matchLabels": labels}, "template": template}});
        c.apply(&set.to_string());
    }
    c.run_until(|c| ready_pods(c) == 3);
    let urgent = taking(&mut c, 4, 10);
    pod(&mut c, "urgent", &urgent);
    c.advance(mins(1));
    let phases: Vec<Value> = c
        .list("pods")
        .iter()
        .map(|pod| pod["status"]["phase"].clone())
        .collect();
    assert_eq!(phases, ["Pending", "Pending", "Running", "Running"]);
    let created = |set| {
        c.show(&format!("replicaset/{set} events"))
            .matches("SuccessfulCreate")
            .count()
    };
    assert_eq!(["r1", "r2", "r3"].map(created), [2, 2, 1]);
}

#[test]
fn a_pod_that_a_critical_pod_preempts_keeps_the_reason_after_it_terminates() {
    let mut c = cluster();
    patch(
        &mut c,
        "nodes/node-1/status",
        json!({"status": {"capacity": {WIDGETS: "1"}}}),
    );
    let mut spec = taking(&mut c, 1, 1);
    pod(&mut c, "low", &spec);
    patch(
        &mut c,
        "namespaces/default/pods/low",
        json!({"metadata": {"finalizers": ["example.com/keep"]}}),
    );
    spec["priorityClassName"] = "system-cluster-critical".into();
    pod(&mut c, "critical", &spec);
    c.run_until(|c| status(c, "pod/critical")["phase"] == "Running");
    assert_eq!(
        condition(&c, "pod/low", "DisruptionTarget")["reason"],
        "PreemptionByScheduler"
    );
}

#[test]
fn a_host_port_on_all_addresses_conflicts_with_the_same_port_on_one() {
    let mut c = cluster();
    for (name, address, protocol, placed) in [
        ("a", "0.0.0.0", "TCP", "True"),
        ("b", "192.0.2.1", "TCP", "False"),
        ("c", "192.0.2.1", "UDP", "True"),
    ] {
        let ports =
            json!([{"containerPort": 80, "hostPort": 80, "hostIP": address, "protocol": protocol}]);
        pod(&mut c, name, &spec(json!({}), json!({"ports": ports})));
        assert_eq!(
            condition(&c, &format!("pod/{name}"), "PodScheduled")["status"],
            placed,
            "{name}"
        );
    }
}

#[test]
fn the_scheduler_and_the_node_agree_on_the_host_ports_that_a_pod_takes() {
    let port = |address, protocol| json!([{"containerPort": 80, "hostPort": 80, "hostIP": address, "protocol": protocol}]);
    let main = |ports| spec(json!({}), json!({"ports": ports}));
    let init = |restart_policy: Option<&str>| {
        let init = json!({"name": "init", "image": "v1", "restartPolicy": restart_policy, "ports": port("", "TCP")});
        spec(json!({"initContainers": [init]}), json!({}))
    };
    for (case, rival, is_placed) in [
        ("a sidecar", init(Some("Always")), false),
        ("an init container that ends", init(None), true),
        ("another protocol", main(port("", "SCTP")), true),
        ("all addresses of IPv6", main(port("::", "TCP")), false),
    ] {
        // Only a fake node accepts host ports in a simulation.
        let mut c = TestCluster::members(1)
            .nodes(0)
            .fake_nodes(1)
            .seed(1)
            .build();
        pod(&mut c, "holder", &main(port("192.0.2.1", "TCP")));
        pod(&mut c, "rival", &rival);
        assert_ne!(
            c.get("pod/rival").unwrap()["status"]["phase"],
            "Failed",
            "{case}"
        );
        assert_eq!(
            condition(&c, "pod/rival", "PodScheduled")["status"] == "True",
            is_placed,
            "{case}"
        );
    }
}

#[test]
fn running_pods_that_own_each_other_are_collected_after_a_foreground_deletion() {
    let mut c = cluster();
    let circle = [("a", "c"), ("b", "a"), ("c", "b")];
    for (name, _) in circle {
        pod(&mut c, name, &spec(json!({}), json!({})));
    }
    for (name, owner) in circle {
        let uid = c.get(&format!("pod/{owner}")).unwrap()["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": owner, "uid": uid, "blockOwnerDeletion": true});
        patch(
            &mut c,
            &format!("namespaces/default/pods/{name}"),
            json!({"metadata": {"ownerReferences": [owner]}}),
        );
    }
    c.delete("pod/a", Propagation::Foreground);
    c.run_until_within(secs(30), |c| c.list("pods").is_empty());
}

#[test]
fn containers_behind_a_failing_init_container_wait_for_the_pod_to_initialize() {
    let mut c = cluster();
    c.script("fails", Script::exits(secs(0), 1));
    let init = json!([{"name": "first", "image": "fails"}, {"name": "second", "image": "v1"}]);
    for (name, policy, phase, restarts) in
        [("a", "Always", "Pending", 3), ("b", "Never", "Failed", 0)]
    {
        pod(
            &mut c,
            name,
            &spec(
                json!({"restartPolicy": policy, "initContainers": init}),
                json!({}),
            ),
        );
        c.advance(secs(30));
        let name = format!("pod/{name}");
        let status = status(&c, &name);
        assert_eq!(
            json!([
                status["phase"],
                status["initContainerStatuses"][0]["restartCount"]
            ]),
            json!([phase, restarts])
        );
        for waiting in [
            &status["initContainerStatuses"][1],
            &status["containerStatuses"][0],
        ] {
            assert_eq!(waiting["state"]["waiting"]["reason"], "PodInitializing");
        }
        assert_eq!(
            condition(&c, &name, "Initialized")["message"],
            "containers with incomplete status: [first second]"
        );
    }
}

#[test]
fn an_annotation_completes_a_sub_path_in_a_pod_without_a_token() {
    let mut c = cluster();
    let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/v", "subPathExpr": "$(PART)"}],
        "env": [{"name": "PART", "valueFrom": {"fieldRef": {"fieldPath": "metadata.annotations['part']"}}}]});
    pod(
        &mut c,
        "p",
        &spec(
            json!({"automountServiceAccountToken": false, "volumes": [{"name": "v"}]}),
            container,
        ),
    );
    for (part, ready) in [("..", 0), ("/tmp", 0), ("logs", 1)] {
        patch(
            &mut c,
            "namespaces/default/pods/p",
            json!({"metadata": {"annotations": {"part": part}}}),
        );
        assert_eq!(ready_pods(&c), ready, "{part}");
    }
}

#[test]
fn a_container_with_a_new_image_runs_again_though_its_policy_would_not_restart_it() {
    let mut c = cluster();
    c.script("v1", Script::runs());
    c.script(
        "v2",
        Script {
            pull_takes: Some(secs(1)),
            ..Script::runs()
        },
    );
    pod(
        &mut c,
        "p",
        &spec(json!({"restartPolicy": "OnFailure"}), json!({})),
    );
    patch(
        &mut c,
        "namespaces/default/pods/p",
        json!({"spec": {"containers": [{"name": "c", "image": "v2"}]}}),
    );
    assert_eq!(
        (ready_pods(&c), &status(&c, "pod/p")["observedGeneration"]),
        (1, &json!(2))
    );
}
