//! Disruption budgets, quotas and autoscaler limits, with their controllers.

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::{Script, TestCluster};
use serde_json::{Value, json};

use crate::storage::{apply, assert_has_event, claim, delete, field, merge};
use crate::{hours, mins, ready_pods, secs};

fn cluster(lines: &str) -> TestCluster {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.script("slow", Script::ready_after(hours(1)));
    c.script("brief", Script::exits(secs(10), 0));
    apply(&mut c, lines);
    c
}

fn post(c: &mut TestCluster, path: &str, body: Value) -> u16 {
    c.request(
        Request::new(
            Method::Post,
            format!("/api/v1/namespaces/default/{path}"),
            UserInfo::default(),
        )
        .json(body),
    )
    .status
}

/// Tries to evict every pod. Returns the status codes.
fn drain(c: &mut TestCluster) -> Vec<u16> {
    c.list("pods")
        .iter()
        .map(|pod| {
            post(
                c,
                &format!(
                    "pods/{}/eviction",
                    pod["metadata"]["name"].as_str().unwrap()
                ),
                json!({}),
            )
        })
        .collect()
}

#[test]
fn evictions_follow_the_budget_as_it_changes() {
    let mut c = cluster("deployment/web replicas=3\npdb/b spec.selector.matchLabels.app=web");
    for (bound, codes) in [
        ("spec.minAvailable=3", [429; 3]),
        ("spec.minAvailable=50%", [201, 429, 429]),
        ("spec.minAvailable=null spec.maxUnavailable=0", [429; 3]),
        ("spec.maxUnavailable=50%", [201, 201, 429]),
    ] {
        apply(&mut c, &format!("pdb/b {bound}"));
        assert_eq!(drain(&mut c), codes, "{bound}");
        c.run_until_converged();
    }
    delete(&mut c, "pdb/b");
    assert_eq!(drain(&mut c), [201; 3]);
}

#[test]
fn the_only_replica_stays_while_unready_unless_the_policy_allows_eviction() {
    let mut c =
        cluster("deployment/web image=slow probe=1\npdb/b spec.selector={} spec.maxUnavailable=1");
    assert_eq!(
        (field(&c, "pdb/b", "/status/desiredHealthy"), drain(&mut c)),
        (json!(0), vec![429])
    );
    apply(&mut c, "pdb/b spec.unhealthyPodEvictionPolicy=AlwaysAllow");
    assert_eq!(drain(&mut c), [201]);
}

#[test]
fn a_pod_that_a_client_lists_as_disrupted_is_unhealthy_for_two_minutes() {
    let mut c = cluster("pod/a\npod/b\npdb/b spec.selector={} spec.minAvailable=1");
    let listed = json!({"a": field(&c, "pod/a", "/metadata/creationTimestamp")});
    merge(
        &mut c,
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets/b/status",
        json!({"status": {"disruptedPods": listed}}),
    );
    for expected in [json!([listed, 0]), json!([null, 1])] {
        c.advance(mins(1));
        let status = field(&c, "pdb/b", "/status");
        assert_eq!(
            json!([status["disruptedPods"], status["disruptionsAllowed"]]),
            expected
        );
    }
}

#[test]
fn preemption_spares_a_pod_that_a_budget_protects() {
    let mut c = cluster(
        "pod/a cpu=2\npod/b cpu=2\npdb/b spec.selector.matchLabels.app=b spec.minAvailable=1\npc/high value=9",
    );
    c.apply("pod/urgent cpu=2 spec.priorityClassName=high");
    c.run_until_within(mins(1), |c| {
        field(c, "pod/urgent", "/status/phase") == "Running"
    });
    assert!(c.get("pod/a").is_none() && c.get("pod/b").is_some());
}

#[test]
fn a_quota_counts_an_object_from_its_creation_to_its_deletion() {
    for (line, name, before, with) in [
        ("secret/x", "secrets", "0", "1"),
        ("cm/x", "configmaps", "1", "2"),
        ("quota/x", "resourcequotas", "1", "2"),
        ("rs/x replicas=0", "count/replicasets.apps", "0", "1"),
        (
            r#"rc/x replicas=0 image=i spec.template.metadata.labels.a=b"#,
            "replicationcontrollers",
            "0",
            "1",
        ),
        (
            "service/x spec.type=NodePort",
            "services.nodeports",
            "0",
            "1",
        ),
        ("pod/x cpu=500m", "cpu", "0", "500m"),
        (
            "pod/x limits=ephemeral-storage:3Gi",
            "ephemeral-storage",
            "0",
            "3Gi",
        ),
        (
            "pod/x limits=example.com/dongle:2",
            "requests.example.com/dongle",
            "0",
            "2",
        ),
        (
            &claim("x", ""),
            "local.storageclass.storage.k8s.io/requests.storage",
            "0",
            "1Gi",
        ),
    ] {
        let mut c = cluster(&format!("quota/q spec.hard={}", json!({name: with})));
        let object = line.split(' ').next().unwrap();
        let used = |c: &TestCluster| field(c, "quota/q", "/status/used")[name].take();
        assert_eq!(used(&c), before, "{name}");
        c.apply(line);
        assert_eq!(used(&c), with, "admission charges {name}");
        c.advance(secs(1));
        assert_eq!(used(&c), with, "the controller counts {name}");
        delete(&mut c, object);
        assert_eq!(used(&c), before, "{name}");
    }
}

#[test]
fn scopes_choose_the_pods_and_a_finished_pod_gives_its_share_back() {
    let scopes = [
        "BestEffort",
        "NotBestEffort",
        "Terminating",
        "NotTerminating",
    ];
    let selector = json!([{"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}]);
    let mut c = cluster(&format!(
        "pc/high value=9\nquota/q4 spec.hard.pods=9 spec.scopeSelector.matchExpressions={selector}"
    ));
    for (index, scope) in scopes.iter().enumerate() {
        c.apply(&format!(
            "quota/q{index} spec.hard.pods=9 spec.scopes=[{scope:?}]"
        ));
    }
    let used = |c: &TestCluster| {
        c.list("quota")
            .iter()
            .map(|quota| quota["status"]["used"]["pods"].clone())
            .collect::<Vec<_>>()
    };
    apply(
        &mut c,
        "pod/a\npod/b spec.priorityClassName=high\npod/c cpu=1 spec.activeDeadlineSeconds=99 image=brief restartPolicy=Never",
    );
    assert_eq!(used(&c), ["2", "1", "1", "2", "1"]);
    c.advance(secs(15));
    assert_eq!(used(&c), ["2", "0", "0", "2", "1"]);
}

#[test]
fn a_replica_set_stops_at_the_quota_and_a_false_status_is_corrected() {
    let mut c = cluster(r#"quota/q spec.hard={"pods":20,"services.nodeports":0}"#);
    apply(&mut c, "rs/web replicas=40");
    assert_eq!(c.list("pods").len(), 20);
    assert_eq!(
        field(&c, "rs/web", "/status/conditions/0/type"),
        "ReplicaFailure"
    );
    assert_eq!(
        post(
            &mut c,
            "services",
            json!({"metadata": {"name": "s"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}})
        ),
        403
    );
    apply(&mut c, "rs/web replicas=20");
    assert_eq!(field(&c, "rs/web", "/status/conditions"), Value::Null);
    let before = field(&c, "quota/q", "/status");
    assert_eq!(
        merge(
            &mut c,
            "/api/v1/namespaces/default/resourcequotas/q/status",
            json!({"status": {"hard": {"cpu": 2}, "used": null}})
        ),
        200
    );
    c.advance(secs(1));
    assert_eq!(field(&c, "quota/q", "/status"), before);
}

#[test]
fn an_autoscaler_reaches_its_minimum_before_it_has_a_metric() {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let mut c = cluster(&format!(
        "deployment/web\nhpa/h spec.minReplicas=3 spec.maxReplicas=5 spec.scaleTargetRef={target}"
    ));
    assert_eq!(ready_pods(&c), 3);
    c.advance(mins(1));
    assert_has_event(&c, "hpa/h", "FailedGetResourceMetric x1");
}
