//! Checks that the fast paths, which edit a pod's stored text, give the same result as writing the
//! whole pod.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::Method::{Delete, Patch, Post};
use coracle_api::{Object, ObjectKey, UserInfo, canonical_json, resources};
use coracle_apiserver::WebhookScript as Script;
use coracle_store::{Transaction, Write};
use serde_json::Value::Null;
use serde_json::{Value, json};

use crate::harness::{Server, request};
use crate::policies::bind;
use crate::webhooks::{MUTATING, VALIDATING, hook};

const POD: &str = "/api/v1/namespaces/default/pods/p";

fn with_pod() -> Server {
    let mut server = Server::new();
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]});
    let pod = json!({"metadata": {"name": "p", "labels": {"a": "b"}}, "spec": spec});
    server.ok(Post, "/api/v1/namespaces/default/pods", pod);
    server
}

fn stored(server: &Server) -> Arc<Object> {
    Arc::clone(
        server
            .view()
            .object(&ObjectKey::new(resources::PODS, "default", "p"))
            .unwrap(),
    )
}

#[test]
fn a_patch_of_the_status_alone_equals_one_that_also_names_the_spec() {
    let state = |state: Value| json!({"containerStatuses": [{"name": "c", "state": state}]});
    let statuses = [
        json!({"phase": "Running", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}], "message": "\"}"}),
        json!({"conditions": [{"type": "Ready", "status": "True"}, {"type": "Ready.a", "status": "False"}]}),
        json!({"conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": "2026-01-01T01:00:00+01:00"}]}),
        json!({"conditions": [{"type": "Ready", "$patch": "delete"}]}),
        json!({"conditions": [{"type": "not a name"}]}),
        json!({"resourceClaimStatuses": [{"name": "a"}, {"name": "a b"}, {"name": "a\""}]}),
        json!({"phase": "Running"}),
        json!({"phase": 1}),
        json!({"reason": "r", "unknown": 1}),
        json!({"qosClass": "Guaranteed"}),
        json!({"qosClass": null, "podIP": null, "podIPs": null}),
        state(json!({"terminated": {"exitCode": 0}})),
        state(json!({"running": {}})),
        Value::Null,
    ];
    for (kind, managers) in [
        ("strategic-merge", 1),
        ("strategic-merge", 3),
        ("merge", 2),
        ("merge", 20),
    ] {
        let mut short = with_pod();
        let mut general = with_pod();
        let uid = short.get(POD)["metadata"]["uid"].clone();
        for (index, status) in statuses.iter().chain(&statuses).enumerate() {
            let send = |server: &mut Server, patch: Value| {
                server.advance(Duration::from_millis(400));
                let mut request = request(
                    Patch,
                    &format!("{POD}/status?fieldManager=m{}", index % managers),
                );
                request = request.content_type(if kind == "merge" {
                    "application/merge-patch+json"
                } else {
                    "application/strategic-merge-patch+json"
                });
                let response = server.response(request.json(patch));
                // A rejection may quote the patch.
                let body = response.is_success().then(|| response.value());
                (response.status, body, response.headers, stored(server))
            };
            assert_eq!(
                send(
                    &mut short,
                    json!({"metadata": {"uid": uid}, "status": status})
                ),
                send(&mut general, json!({"spec": {}, "status": status})),
                "{kind}: {status}"
            );
        }
    }
}

fn with_bound_pod() -> Server {
    let mut server = with_pod();
    server.ok(
        Post,
        &format!("{POD}/binding"),
        json!({"metadata": {"name": "p"}, "target": {"name": "n1"}}),
    );
    server
}

/// Sends a patch as the node agent does, and returns the status code.
fn report(server: &mut Server, node: &str, mut patch: Value) -> u16 {
    patch["metadata"]["uid"] = server.get(POD)["metadata"]["uid"].clone();
    let request = coracle_api::Request::new(Patch, format!("{POD}/status"), UserInfo::node(node));
    server
        .response(
            request
                .content_type("application/strategic-merge-patch+json")
                .json(patch),
        )
        .status
}

/// Gives the stored pod a `selfLink`. Only the general path decodes the metadata, and so drops it.
fn mark(server: &mut Server) {
    let old = stored(server);
    let mut pod = old.value(None);
    pod["metadata"]["selfLink"] = "kept".into();
    let write = Write::Put {
        key: old.key().clone(),
        body: Object::body_of(&mut pod),
        attributes: old.attributes().clone(),
    };
    server
        .apply(Transaction {
            writes: vec![write],
            ..Transaction::default()
        })
        .unwrap();
}

#[test]
fn the_report_of_a_node_takes_the_fast_path() {
    let mut server = with_bound_pod();
    mark(&mut server);

    let now = server.now.wall.rfc3339();
    let condition = |kind: &str| {
        json!({"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": now,
            "reason": null, "message": null, "observedGeneration": 1})
    };
    let mount =
        json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": "Disabled"});
    let container = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "started": true, "restartCount": 0,
        "lastState": {}, "state": {"running": {"startedAt": now}}, "containerID": "fake://c", "resources": {},
        "volumeMounts": [mount]});
    for phase in ["Pending", "Running"] {
        let status = json!({"phase": phase, "qosClass": "BestEffort", "startTime": now, "observedGeneration": 1,
            "hostIP": "10.0.0.1", "hostIPs": [{"ip": "10.0.0.1"}], "podIP": "10.42.0.2", "podIPs": [{"ip": "10.42.0.2"}],
            "conditions": [condition("Ready"), condition("PodScheduled"), {"type": "PodResizePending", "$patch": "delete"}],
            "containerStatuses": [container]});
        assert_eq!(report(&mut server, "n1", json!({"status": status})), 200);
        assert_eq!(stored(&server).attribute("status.phase"), phase);
        assert_eq!(server.get(POD)["metadata"]["selfLink"], "kept");
    }
    assert_eq!(
        report(
            &mut server,
            "n1",
            json!({"spec": {}, "status": {"reason": "r"}})
        ),
        200
    );
    assert!(server.get(POD)["metadata"]["selfLink"].is_null());
}

/// Reports a new status and returns how the server handled it: by the `short` path, by the
/// `general` path, or with a rejection.
fn path_of_a_report(server: &mut Server) -> &'static str {
    mark(server);
    let reason = format!("at {}", server.view().revision());
    match report(server, "n1", json!({"status": {"reason": reason}})) {
        200 if server.get(POD)["metadata"]["selfLink"].is_null() => "general",
        200 => "short",
        _ => "refused",
    }
}

/// Builds a list with one rule for all operations on a resource, plus extra fields.
fn rules(resource: &str, more: Value) -> Value {
    let mut rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]});
    rule.as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    json!([rule])
}

fn only_in(namespace: &str) -> Value {
    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}})
}

#[test]
fn a_report_leaves_the_fast_path_only_for_a_webhook_that_may_match_it() {
    let status_with = |more| json!({"rules": rules("pods/status", more)});
    for phase in [MUTATING, VALIDATING] {
        for (resource, more, path) in [
            ("configmaps", Null, "short"),
            ("pods", Null, "short"),
            ("*", Null, "short"),
            ("nodes/status", Null, "short"),
            (
                "pods/status",
                status_with(json!({"operations": ["CREATE", "DELETE"]})),
                "short",
            ),
            (
                "pods/status",
                status_with(json!({"apiGroups": ["example.com"]})),
                "short",
            ),
            (
                "pods/status",
                status_with(json!({"scope": "Cluster"})),
                "short",
            ),
            ("pods/status", only_in("other"), "short"),
            (
                "pods/status",
                json!({"objectSelector": {"matchLabels": {"a": "c"}}}),
                "general",
            ),
            (
                "pods/status",
                json!({"objectSelector": {"matchLabels": {"a": "b"}}}),
                "refused",
            ),
            ("pods/status", only_in("default"), "refused"),
            ("pods/*", Null, "refused"),
            ("*/status", Null, "refused"),
            ("*/*", Null, "refused"),
        ] {
            let mut server = with_bound_pod();
            hook(
                &mut server,
                phase,
                "a",
                resource,
                more.clone(),
                Script::deny("no"),
            );
            assert_eq!(
                path_of_a_report(&mut server),
                path,
                "{phase} {resource} {more}"
            );
        }
    }
}

#[test]
fn a_report_leaves_the_fast_path_only_where_both_a_policy_and_its_binding_may_match_it() {
    let fails = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'remove', path: '/a'}]"}});
    let named = |name: &str| rules("pods/status", json!({"resourceNames": [name]}));
    let updates = |list: &str, mut rules: Value| {
        // A mutating policy may not name deletions.
        rules[0]["operations"] = json!(["UPDATE"]);
        json!({list: rules})
    };
    for policy in [
        json!({"validations": [{"expression": "false"}]}),
        json!({"mutations": [fails]}),
    ] {
        for (resource, narrowed, path) in [
            ("configmaps", Null, "short"),
            (
                "pods/status",
                updates("resourceRules", rules("configmaps", Null)),
                "short",
            ),
            (
                "pods/status",
                updates("excludeResourceRules", rules("pods/*", Null)),
                "short",
            ),
            ("pods/status", only_in("other"), "short"),
            (
                "pods/status",
                updates("excludeResourceRules", named("p")),
                "general",
            ),
            (
                "pods/status",
                updates("excludeResourceRules", named("other")),
                "refused",
            ),
            (
                "pods/status",
                updates("resourceRules", named("p")),
                "refused",
            ),
            ("pods/status", Null, "refused"),
        ] {
            let mut server = with_bound_pod();
            bind(
                &mut server,
                "p",
                resource,
                policy.clone(),
                json!({"matchResources": narrowed}),
            );
            assert_eq!(
                path_of_a_report(&mut server),
                path,
                "{policy} {resource} {narrowed}"
            );
        }
    }
}

#[test]
fn the_next_report_follows_each_change_of_a_webhook_a_policy_or_a_namespace() {
    const POLICY: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/p";
    let mut server = with_bound_pod();
    bind(
        &mut server,
        "p",
        "configmaps",
        json!({"validations": [{"expression": "false"}]}),
        Null,
    );
    assert_eq!(path_of_a_report(&mut server), "short");

    let guarded = json!({"namespaceSelector": {"matchLabels": {"guarded": "yes"}}});
    hook(
        &mut server,
        VALIDATING,
        "a",
        "pods/status",
        guarded,
        Script::deny("no"),
    );
    assert_eq!(path_of_a_report(&mut server), "short");
    assert!(
        server
            .merge(
                "/api/v1/namespaces/default",
                json!({"metadata": {"labels": {"guarded": "yes"}}})
            )
            .is_success()
    );
    assert_eq!(path_of_a_report(&mut server), "refused");
    server.ok(Delete, &format!("{VALIDATING}/a"), json!({}));
    assert_eq!(path_of_a_report(&mut server), "short");

    let widened =
        json!({"spec": {"matchConstraints": {"resourceRules": rules("pods/status", Null)}}});
    assert!(server.merge(POLICY, widened).is_success());
    assert_eq!(path_of_a_report(&mut server), "refused");
}

#[test]
fn an_unrelated_mutating_webhook_leaves_a_creation_as_it_is_without_one() {
    // With a mutating chain, the server generates the name a second time.
    let created = |phase| {
        let mut server = Server::new();
        hook(&mut server, phase, "a", "secrets", Null, Script::allow());
        let pod = json!({"metadata": {"generateName": "p-"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        server.ok(Post, "/api/v1/namespaces/default/pods", pod)
    };
    assert_eq!(created(MUTATING), created(VALIDATING));
}

#[test]
fn a_node_reports_only_its_own_pod_and_within_the_limits() {
    let mut server = with_bound_pod();
    let before = stored(&server);
    for (node, patch, code) in [
        ("n2", json!({"status": {"phase": "Running"}}), 403),
        ("n1", json!({"metadata": {"labels": {"a": "c"}}}), 403),
        (
            "n1",
            json!({"status": {"resourceClaimStatuses": [{"name": "a", "resourceClaimName": "other"}]}}),
            403,
        ),
        (
            "n1",
            json!({"status": {"message": "x".repeat(3 << 20)}}),
            413,
        ),
    ] {
        assert_eq!(report(&mut server, node, patch), code);
    }
    assert_eq!(stored(&server), before);
}

#[test]
fn a_status_for_another_uid_is_refused() {
    let patch = json!({"metadata": {"uid": "other"}, "status": {"phase": "Running"}});
    assert!(
        !with_pod()
            .merge(&format!("{POD}/status"), patch)
            .is_success()
    );
}

#[test]
fn a_binding_stores_the_canonical_text_of_the_bound_pod() {
    let mut server = with_pod();
    let mut expected = stored(&server).value(None);
    let metadata =
        json!({"name": "p", "labels": {"metadata": "x"}, "annotations": {"note": "\"}"}});
    server.ok(
        Post,
        &format!("{POD}/binding"),
        json!({"metadata": metadata, "target": {"name": "n1"}}),
    );
    expected["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("resourceVersion");
    expected["metadata"]["labels"]["metadata"] = "x".into();
    expected["metadata"]["annotations"]["note"] = "\"}".into();
    expected["spec"]["nodeName"] = "n1".into();
    expected["status"]["conditions"] = json!([{"type": "PodScheduled", "status": "True", "lastProbeTime": null,
        "lastTransitionTime": server.now.wall.rfc3339(), "observedGeneration": 1}]);
    let bound = stored(&server);
    assert_eq!(bound.body().to_vec(), canonical_json(&expected));
    assert!(
        server
            .merge(POD, json!({"metadata": {"labels": {"a": "c"}}}))
            .is_success()
    );
    assert_eq!(bound.attributes(), stored(&server).attributes());
}
