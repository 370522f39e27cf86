//! Admission policies with the controllers running.

use coracle_swarm::{Propagation, Script, TestCluster};
use serde_json::{Value, json};

use crate::{mins, secs};

const POLICY: &str = "validatingadmissionpolicy/small";

/// The example of the documentation.
fn example() -> &'static str {
    include_str!("../../docs/reference/extensions.md")
        .split("```")
        .nth(1)
        .unwrap()
        .trim_start_matches("yaml")
}

#[test]
fn each_generation_of_a_policy_gets_a_type_check() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply(example());
    c.run_until_converged();
    assert_eq!(
        c.get(POLICY).unwrap()["status"],
        json!({"observedGeneration": 1, "typeChecking": {}})
    );
    c.apply(example().replace("replicas <= 5", "nope <= 5").as_str());
    c.run_until_converged();
    let warning = "apps/v1, Kind=Deployment: ERROR: <input>:1:12: undefined field 'nope'\n | object.spec.nope <= 5\n | ...........^\n";
    let warnings = json!([{"fieldRef": "spec.validations[0].expression", "warning": warning}]);
    assert_eq!(
        c.get(POLICY).unwrap()["status"],
        json!({"observedGeneration": 2, "typeChecking": {"expressionWarnings": warnings}})
    );
}

/// Returns a cluster whose policy rejects an operation on those objects of a resource whose names
/// start with `keep`.
fn refusing(operation: &str, group: &str, resource: &str) -> TestCluster {
    let rule = json!({"apiGroups": [group], "apiVersions": ["v1"], "operations": [operation], "resources": [resource]});
    let validation =
        json!({"expression": "!request.name.startsWith('keep')", "message": "it is protected"});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "keep", "validationActions": ["Deny"]});
    let mut c = TestCluster::members(1)
        .nodes(1)
        .seed(1)
        .script("task", Script::exits(secs(1), 0))
        .build();
    for (kind, spec) in [
        ("ValidatingAdmissionPolicy", policy),
        ("ValidatingAdmissionPolicyBinding", binding),
    ] {
        let version = "admissionregistration.k8s.io/v1";
        c.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": "keep"}, "spec": spec}).to_string());
    }
    c
}

/// The Events or conditions with a reason that quote the policy.
fn quotes(list: &[Value], reason: &str) -> bool {
    list.iter().any(|one| {
        one["reason"] == reason && one["message"].as_str().unwrap().contains("it is protected")
    })
}

fn conditions(c: &TestCluster, object: &str) -> Vec<Value> {
    c.get(object).unwrap()["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

#[test]
fn a_cron_job_keeps_its_schedule_under_a_policy_that_protects_its_old_jobs() {
    let mut c = refusing("DELETE", "batch", "jobs");
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "task"}]});
    let spec = json!({"schedule": "* * * * *", "successfulJobsHistoryLimit": 0, "jobTemplate": {"spec": {"template": {"spec": pod}}}});
    c.apply(
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "keep"}, "spec": spec}).to_string(),
    );
    c.run_until_within(mins(5) + secs(1), |c| c.list("jobs").len() == 5);
    assert!(quotes(&c.list("events"), "FailedDelete"));
}

#[test]
fn a_namespace_with_a_protected_object_loses_the_others_and_has_a_condition() {
    let mut c = refusing("DELETE", "", "configmaps");
    c.apply(
        "namespace/shop\nconfigmap/keep namespace=shop\nconfigmap/other namespace=shop\nsecret/other namespace=shop",
    );
    c.delete("namespace/shop", Propagation::Background);
    c.run_until(|c| quotes(&conditions(c, "namespace/shop"), "ContentDeletionFailed"));
    let remaining = "Some resources are remaining: configmaps. has 1 resource instances";
    assert!(
        conditions(&c, "namespace/shop")
            .iter()
            .any(|condition| condition["message"] == remaining)
    );
    c.delete("validatingadmissionpolicy/keep", Propagation::Background);
    c.run_until(|c| c.get("namespace/shop").is_none());
}

#[test]
fn a_pod_whose_binding_is_refused_reports_it_and_is_bound_later() {
    let mut c = refusing("CREATE", "", "pods/binding");
    c.apply("pod/keep");
    c.run_until(|c| {
        quotes(&conditions(c, "pod/keep"), "SchedulerError")
            && quotes(&c.list("events"), "FailedScheduling")
    });
    c.delete("validatingadmissionpolicy/keep", Propagation::Background);
    c.run_until(|c| c.get("pod/keep").unwrap()["status"]["phase"] == "Running");
}

#[test]
fn a_policy_that_denies_a_node_its_status_causes_an_event_and_no_loop_of_writes() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply("deployment/web replicas=2 image=v1");
    c.run_until_converged();
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["nodes/status"]});
    let expression = "!request.userInfo.username.startsWith('system:node:')";
    let validation = json!({"expression": expression, "message": "it is protected"});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "keep", "validationActions": ["Deny"]});
    for (kind, spec) in [
        ("ValidatingAdmissionPolicy", policy),
        ("ValidatingAdmissionPolicyBinding", binding),
    ] {
        let version = "admissionregistration.k8s.io/v1";
        c.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": "keep"}, "spec": spec}).to_string());
    }
    c.cut_node("node-1");
    c.run_until(|c| crate::ready_pods(c) == 0);
    c.heal_node("node-1");

    let before = c.view().revision().0;
    for _ in 0..60 {
        c.run_for(secs(1));
        let writes = c.view().revision().0 - before;
        assert!(writes < 30, "{writes} writes");
    }
    assert!(quotes(&c.list("events"), "FailedNodeUpdate"));

    c.delete("validatingadmissionpolicy/keep", Propagation::Background);
    c.run_until(|c| crate::ready_pods(c) == 2);
}
