//! Quotas, LimitRanges, disruption budgets and old autoscalers, in states that a recording without
//! controllers could not reach.

use coracle_api::Method;
use coracle_store::Entry;
use serde_json::{Value, json};

use crate::harness::{Server, request};

const CORE: &str = "/api/v1/namespaces/default";
const PODS: &str = "/api/v1/namespaces/default/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

fn pod(name: &str, resources: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i", "resources": resources}]}})
}

#[track_caller]
fn create(server: &mut Server, collection: &str, name: &str, spec: Value, status: Value) {
    server.ok(
        Method::Post,
        collection,
        json!({"metadata": {"name": name}, "spec": spec}),
    );
    assert!(
        server
            .merge(
                &format!("{collection}/{name}/status"),
                json!({"status": status})
            )
            .is_success()
    );
}

#[test]
fn concurrent_writes_fill_a_quota_exactly_and_do_not_conflict() {
    let mut server = Server::new();
    let hard = json!({"limits.memory": "1Gi"});
    create(
        &mut server,
        &format!("{CORE}/resourcequotas"),
        "q",
        json!({"hard": hard}),
        json!({"hard": hard, "used": {"limits.memory": "0"}}),
    );
    let sized = |name| pod(name, json!({"limits": {"memory": "300Mi"}}));
    server.ok(Method::Post, &format!("{PODS}?dryRun=All"), sized("dry"));
    let proposals = ["a", "b", "c", "d"]
        .map(|name| server.proposed(request(Method::Post, PODS).json(sized(name))));
    let entry = Entry {
        transactions: proposals.to_vec(),
        ..Entry::at(server.now.wall)
    };
    assert_eq!(Entry::decode(&entry.encode()).unwrap(), entry);
    assert_eq!(
        proposals.map(|one| server.apply(one).is_ok()),
        [true, true, true, false]
    );
    let exceeded = "pods \"d\" is forbidden: exceeded quota: q, requested: limits.memory=300Mi, used: limits.memory=900Mi, limited: limits.memory=1Gi";
    assert_eq!(
        server.fails(Method::Post, PODS, sized("d")),
        (403, exceeded.into())
    );
    assert!(
        server
            .fails(Method::Post, PODS, pod("e", json!({})))
            .1
            .ends_with("failed quota: q: must specify limits.memory for: c")
    );
    assert!(
        server
            .merge(
                &format!("{PODS}/a"),
                json!({"metadata": {"labels": {"costs": "nothing"}}})
            )
            .is_success()
    );
}

#[test]
fn a_limit_range_defaults_a_container_and_limits_the_whole_pod() {
    let mut server = Server::new();
    let limits = json!([
        {"type": "Container", "default": {"cpu": "500m", "memory": "500Mi"}, "defaultRequest": {"cpu": "100m", "memory": "200Mi"}},
        {"type": "Pod", "max": {"memory": "1Gi"}},
    ]);
    server.ok(
        Method::Post,
        &format!("{CORE}/limitranges"),
        json!({"metadata": {"name": "r"}, "spec": {"limits": limits}}),
    );
    let made = server.ok(
        Method::Post,
        PODS,
        pod(
            "a",
            json!({"limits": {"cpu": "300m"}, "requests": {"memory": "150Mi"}}),
        ),
    );
    let filled = json!({"limits": {"cpu": "300m", "memory": "500Mi"}, "requests": {"cpu": "300m", "memory": "150Mi"}});
    assert_eq!(made["spec"]["containers"][0]["resources"], filled);
    let containers = ["a", "b", "c"].map(|name| json!({"name": name, "image": "i"}));
    let large = json!({"metadata": {"name": "b"}, "spec": {"containers": containers}});
    assert!(
        server
            .fails(Method::Post, PODS, large.clone())
            .1
            .ends_with("maximum memory usage per Pod is 1Gi, but limit is 1500Mi")
    );
    server.ok(Method::Delete, &format!("{CORE}/limitranges"), Value::Null);
    server.ok(Method::Post, PODS, large);
}

/// Returns a server with the running pods `a` and `b`, covered by one budget.
fn guarded(ready: &str, policy: &str, [healthy, desired]: [i64; 2]) -> Server {
    let mut server = Server::new();
    for name in ["a", "b"] {
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
        create(
            &mut server,
            PODS,
            name,
            pod(name, json!({}))["spec"].take(),
            status,
        );
    }
    let status = json!({"observedGeneration": 1, "currentHealthy": healthy, "desiredHealthy": desired, "disruptionsAllowed": (healthy - desired).max(0)});
    create(
        &mut server,
        BUDGETS,
        "all",
        json!({"selector": {}, "unhealthyPodEvictionPolicy": policy}),
        status,
    );
    server
}

#[test]
fn two_evictions_never_spend_one_disruption() {
    let mut server = guarded("True", "IfHealthyBudget", [2, 1]);
    server.ok(
        Method::Post,
        &format!("{PODS}/a/eviction?dryRun=All"),
        json!({}),
    );
    let first =
        server.proposed(request(Method::Post, &format!("{PODS}/a/eviction")).json(json!({})));
    server.meanwhile(first);
    let refusal = server
        .send(Method::Post, &format!("{PODS}/b/eviction"), json!({}))
        .value();
    let cause = json!({"reason": "DisruptionBudget", "message": "The disruption budget all needs 1 healthy pods and has 1 currently"});
    assert_eq!(
        (&refusal["code"], &refusal["details"]["causes"][0]),
        (&json!(429), &cause)
    );
    server.ok(Method::Post, &format!("{PODS}/a/eviction"), json!({}));
}

#[test]
fn an_unready_pod_goes_only_while_the_budget_is_met_and_wants_a_pod() {
    for (policy, counts, code) in [
        ("IfHealthyBudget", [1, 1], 201),
        ("IfHealthyBudget", [1, 2], 429),
        ("IfHealthyBudget", [0, 0], 429),
        ("AlwaysAllow", [0, 0], 201),
    ] {
        let answer = guarded("False", policy, counts).send(
            Method::Post,
            &format!("{PODS}/a/eviction"),
            json!({}),
        );
        assert_eq!(answer.status, code, "{policy} {counts:?}");
    }
}

#[test]
fn an_update_in_version_1_keeps_the_fields_of_version_2() {
    let mut server = Server::new();
    let [v1, v2] = ["v1", "v2"].map(|version| {
        format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers")
    });
    let metric = json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3, "behavior": {}, "metrics": [
        {"type": "External", "external": {"metric": metric, "target": {"type": "Value", "value": "3"}}},
        {"type": "Object", "object": {"describedObject": target, "metric": metric, "target": {"type": "AverageValue", "averageValue": "3"}}},
        {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}}},
    ]});
    let current = json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 7, "averageValue": "7m"}}});
    create(
        &mut server,
        &v2,
        "h",
        spec,
        json!({"currentMetrics": [current], "conditions": [{"type": "AbleToScale", "status": "True"}]}),
    );
    let mut watch = server.watch(&format!("{v1}?watch=1"));
    let v1 = format!("{v1}/h");
    let v2 = format!("{v2}/h");
    let mut old = server.get(&v1);
    let before = server.get(&v2);
    assert_eq!(server.poll(&mut watch).0[0]["object"], old);
    assert_eq!(
        json!([
            old["spec"]["targetCPUUtilizationPercentage"],
            old["status"]["currentCPUUtilizationPercentage"]
        ]),
        json!([60, 7])
    );
    server.ok(Method::Put, &v1, old.clone());
    server.ok(Method::Put, &format!("{v1}/status"), old.clone());
    assert_eq!(server.get(&v2), before);
    old["metadata"]["annotations"]["autoscaling.alpha.kubernetes.io/behavior"] =
        r#"{"ScaleUp": 7}"#.into();
    server.ok(Method::Put, &v1, old);
    assert_eq!(server.get(&v2)["spec"]["behavior"], Value::Null);
}

#[test]
fn managers_of_an_autoscaler_conflict_and_give_up_fields_across_versions() {
    let mut server = Server::new();
    let mut apply = |version: &str, manager: &str, mut spec: Value| {
        spec["scaleTargetRef"] =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        spec["maxReplicas"] = 3.into();
        let version = format!("autoscaling/{version}");
        let path = format!(
            "/apis/{version}/namespaces/default/horizontalpodautoscalers/h?fieldManager={manager}"
        );
        let body = json!({"apiVersion": version, "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"}, "spec": spec});
        server
            .response(
                request(Method::Patch, &path)
                    .content_type("application/apply-patch+yaml")
                    .json(body),
            )
            .value()
    };
    let cpu = |percent: i64| json!([{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}}]);
    let old = json!({"targetCPUUtilizationPercentage": 70});
    let new = json!({"metrics": cpu(60)});
    assert_eq!(apply("v2", "new", new.clone())["spec"]["metrics"], cpu(60));
    assert_eq!(
        apply("v1", "old", old.clone())["details"]["causes"][0]["field"],
        ".spec.metrics"
    );
    assert_eq!(
        apply("v1", "old&force=true", old)["spec"]["targetCPUUtilizationPercentage"],
        70
    );
    assert_eq!(
        apply("v2", "new", new)["details"]["causes"][0]["field"],
        ".spec.targetCPUUtilizationPercentage"
    );
    assert_eq!(
        apply("v2", "old", json!({}))["spec"]["metrics"],
        cpu(80),
        "the default returns"
    );
}
