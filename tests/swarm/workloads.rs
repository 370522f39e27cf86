//! StatefulSets, DaemonSets, CronJobs and ReplicationControllers with the real API server,
//! scheduler and nodes.

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::{Propagation, Script, TestCluster};
use serde_json::{Value, json};

use crate::{mins, ready_pods, secs};

const RC: &str = "/api/v1/namespaces/default/replicationcontrollers/web";

fn cluster(nodes: usize, lines: &str) -> TestCluster {
    let mut c = TestCluster::members(1)
        .nodes(nodes)
        .seed(1)
        .script("slow", Script::ready_after(secs(5)))
        .build();
    c.apply(lines);
    c.advance(secs(5));
    c
}

fn at(c: &TestCluster, object: &str, pointer: &str) -> Value {
    c.get(object)
        .and_then(|found| found.pointer(pointer).cloned())
        .unwrap_or_default()
}

#[track_caller]
fn patch(c: &mut TestCluster, path: &str, body: Value) -> Value {
    let request = Request::new(Method::Patch, path, UserInfo::default());
    let response = c.request(
        request
            .content_type("application/strategic-merge-patch+json")
            .json(body),
    );
    assert_eq!(response.status, 200, "{}", response.value());
    c.advance(secs(5));
    response.value()
}

fn first_pod(c: &TestCluster) -> String {
    c.list("pods")[0]["metadata"]["name"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn restart_member(c: &mut TestCluster) {
    c.crash_member();
    c.advance(secs(1));
    c.restart_member();
    c.run_until_idle();
}

#[test]
fn a_rolling_update_keeps_its_pods_available_over_a_restart_of_the_member() {
    let surge = r#"spec.updateStrategy.rollingUpdate={"maxSurge":1,"maxUnavailable":0}"#;
    for (set, fields, least) in [
        ("sts/web", "replicas=3", 2),
        ("ds/web", "", 2),
        ("ds/web", surge, 3),
    ] {
        let mut c = cluster(3, &format!("{set} {fields}"));
        c.apply(&format!("{set} image=slow probe=1"));
        c.advance(secs(6));
        restart_member(&mut c);
        c.run_until_within(mins(2), |c| {
            assert!(ready_pods(c) >= least, "{set} {fields}");
            ready_pods(c) == 3
                && c.list("pods")
                    .iter()
                    .all(|pod| pod["spec"]["containers"][0]["image"] == "slow")
        });
        c.advance(mins(1));
        let revision = c.view().revision();
        c.advance(mins(1));
        assert_eq!(c.view().revision(), revision, "an idle set writes nothing");
    }
}

#[test]
fn a_headless_service_publishes_the_host_names_of_unready_pods() {
    let mut c = cluster(
        1,
        "service/db spec.clusterIP=None spec.publishNotReadyAddresses=true",
    );
    c.apply("sts/db image=slow probe=1 spec.serviceName=db");
    c.advance(secs(2));
    let slice = c
        .list("endpointslices")
        .into_iter()
        .find(|slice| slice["endpoints"][0]["hostname"] == "db-0")
        .unwrap();
    assert_eq!(
        (
            ready_pods(&c),
            &slice["endpoints"][0]["conditions"]["ready"]
        ),
        (0, &json!(true))
    );
}

#[test]
fn a_lost_node_keeps_its_daemon_and_its_stateful_pod_until_the_node_is_deleted() {
    let mut c = cluster(2, "sts/db \n ds/agent");
    let node = at(&c, "pod/db-0", "/spec/nodeName");
    c.kill_node(node.as_str().unwrap());
    c.advance(mins(8));
    assert_eq!(at(&c, "pod/db-0", "/spec/nodeName"), node);
    assert_eq!(
        c.list("pods")
            .iter()
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .count(),
        3
    );
    c.delete(
        &format!("node/{}", node.as_str().unwrap()),
        Propagation::Background,
    );
    c.advance(mins(2));
    assert_eq!((c.list("pods").len(), ready_pods(&c)), (2, 2));
}

#[test]
fn a_stateful_pod_that_its_node_refuses_is_replaced_until_it_runs() {
    let spec = json!({"nodeName": "fake-0", "containers": [{"name": "c", "image": "v1", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    // Only a fake node accepts host ports in a simulation.
    let mut c = TestCluster::members(1)
        .nodes(0)
        .fake_nodes(1)
        .seed(1)
        .build();
    c.apply(&format!("pod/rival spec={spec}"));
    c.run_until_within(secs(5), |c| ready_pods(c) == 1);
    c.apply(&format!("sts/db spec.template.spec={spec}"));
    c.advance(secs(10));
    assert_eq!(at(&c, "pod/db-0", "/status/reason"), "NodePorts");
    let mut datagrams = spec;
    datagrams["containers"][0]["ports"][0]["protocol"] = "UDP".into();
    c.apply(&format!("pod/datagrams spec={datagrams}"));
    c.run_until_within(secs(5), |c| ready_pods(c) == 2);
    c.delete("pod/rival", Propagation::Background);
    c.run_until_within(mins(1), |c| at(c, "sts/db", "/status/readyReplicas") == 1);
}

#[test]
fn a_daemon_that_a_client_marks_as_failed_is_replaced_even_on_a_cordoned_node() {
    let mut c = cluster(1, "ds/agent");
    c.apply("node/node-1 spec.unschedulable=true");
    let name = first_pod(&c);
    patch(
        &mut c,
        &format!("/api/v1/namespaces/default/pods/{name}/status"),
        json!({"status": {"phase": "Failed"}}),
    );
    assert_eq!((c.get(&format!("pod/{name}")), ready_pods(&c)), (None, 1));
}

#[test]
fn a_clients_condition_stays_in_the_status() {
    let mut c = cluster(1, "sts/a \n ds/b \n rc/web");
    for (group, object) in [
        ("apis/apps", "statefulsets/a"),
        ("apis/apps", "daemonsets/b"),
        ("api", "replicationcontrollers/web"),
    ] {
        let status =
            json!({"conditions": [{"type": "Checked", "status": "True"}], "observedGeneration": 0});
        patch(
            &mut c,
            &format!("/{group}/v1/namespaces/default/{object}/status"),
            json!({"status": status}),
        );
        assert_eq!(at(&c, object, "/status/observedGeneration"), 1, "{object}");
        assert_eq!(
            at(&c, object, "/status/conditions/0/type"),
            "Checked",
            "{object}"
        );
    }
}

#[test]
fn the_scale_subresource_names_the_selector_and_changes_the_pods() {
    for (set, path) in [
        ("rc/web", RC),
        (
            "sts/web",
            "/apis/apps/v1/namespaces/default/statefulsets/web",
        ),
    ] {
        let mut c = cluster(1, set);
        let scale = patch(
            &mut c,
            &format!("{path}/scale"),
            json!({"spec": {"replicas": 3}, "status": {"replicas": 0}}),
        );
        assert_eq!(
            scale["status"],
            json!({"replicas": 1, "selector": "app=web"})
        );
        assert_eq!(at(&c, set, "/status/readyReplicas"), 3);
    }
}

#[test]
fn a_replication_controller_adopts_and_releases_by_its_labels_and_orphans_by_default() {
    let mut c = cluster(1, "pod/web \n pod/other \n rc/web");
    assert_eq!(
        at(&c, "pod/web", "/metadata/ownerReferences/0/kind"),
        "ReplicationController"
    );
    assert_eq!(ready_pods(&c), 2);
    c.apply("pod/web metadata.labels.app=debug");
    c.advance(secs(5));
    assert_eq!(at(&c, "pod/web", "/metadata/ownerReferences"), Value::Null);
    c.request(Request::new(Method::Delete, RC, UserInfo::default()));
    c.advance(secs(5));
    assert_eq!((c.get("rc/web"), ready_pods(&c)), (None, 3));
}

#[test]
fn a_deleted_replication_controller_takes_the_pods_that_have_no_second_owner() {
    for propagation in [Propagation::Foreground, Propagation::Background] {
        let mut c = cluster(1, "rc/web replicas=3 \n rc/keeper replicas=0");
        let kept = format!("pod/{}", first_pod(&c));
        let uid = at(&c, "rc/keeper", "/metadata/uid");
        let keeper = json!([{"apiVersion": "v1", "kind": "ReplicationController", "name": "keeper", "uid": uid}]);
        c.apply(&format!("{kept} metadata.ownerReferences={keeper}"));
        c.delete("rc/web", propagation);
        c.run_until_within(mins(1), |c| c.get("rc/web").is_none());
        if matches!(propagation, Propagation::Background) {
            c.advance(secs(5));
        }
        assert_eq!(
            (
                c.list("pods").len(),
                at(&c, &kept, "/metadata/ownerReferences")
            ),
            (1, keeper)
        );
    }
}

#[test]
fn running_pods_in_an_ownership_cycle_are_all_deleted() {
    let mut c = cluster(1, "pod/a \n pod/b \n pod/c");
    for (pod, owner) in [("a", "b"), ("b", "c"), ("c", "a")] {
        let uid = at(&c, &format!("pod/{owner}"), "/metadata/uid");
        let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": owner, "uid": uid, "blockOwnerDeletion": true}]);
        c.apply(&format!("pod/{pod} metadata.ownerReferences={owners}"));
    }
    c.delete("pod/a", Propagation::Foreground);
    c.run_until_within(mins(1), |c| c.list("pods").is_empty());
}

#[test]
fn a_cron_job_starts_each_run_once_wherever_the_member_dies() {
    let mut c = TestCluster::members(1)
        .nodes(1)
        .seed(1)
        .script("work", Script::exits(secs(5), 0))
        .build();
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "work"}]});
    let spec = json!({"schedule": "*/1 * * * ?", "successfulJobsHistoryLimit": 9, "jobTemplate": {"spec": {"template": {"spec": pod}}}});
    c.apply(&json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "c"}, "spec": spec}).to_string());
    for run in 0..6 {
        c.run_until_within(secs(61), |c| c.list("jobs").len() > run);
        c.advance_events(2 * run as u64);
        restart_member(&mut c);
        c.advance(secs(20));
        assert_eq!(
            (c.list("jobs").len(), c.list("pods").len()),
            (run + 1, run + 1)
        );
        assert_eq!(
            at(&c, "cronjob/c", "/status/lastSuccessfulTime"),
            c.list("jobs")[run]["status"]["completionTime"]
        );
    }
    c.delete("cronjob/c", Propagation::Background);
    c.run_until_within(mins(1), |c| c.list("pods").is_empty());
}
