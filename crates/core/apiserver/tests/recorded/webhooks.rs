//! Admission webhooks, answered by scripts.

use std::time::Duration;

use coracle_api::Method::{Delete, Get, Patch, Post, Put};
use coracle_api::{Reason, Request, Response, UserInfo};
use coracle_apiserver::{TunnelSpec, WebhookScript as Script};
use serde_json::Value::Null;
use serde_json::{Value, json};

use crate::harness::{MAPS, Reply, Server, config_map, names, request};

pub(crate) const MUTATING: &str =
    "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
pub(crate) const VALIDATING: &str =
    "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const MAP: &str = "/api/v1/namespaces/default/configmaps/m";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// Registers the webhook `<name>.example.com` for all operations on a resource, with further
/// fields.
pub(crate) fn hook(
    server: &mut Server,
    phase: &str,
    name: &str,
    resource: &str,
    more: Value,
    script: Script,
) {
    let mut webhook = json!({
        "name": format!("{name}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "hooks", "name": name, "path": "/admit"}},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}],
    });
    webhook
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    server.ok(
        Post,
        phase,
        json!({"metadata": {"name": name}, "webhooks": [webhook]}),
    );
    server
        .webhooks
        .insert(format!("{name}.example.com"), script);
}

/// A server with the one webhook `a.example.com`.
fn with(phase: &str, resource: &str, more: Value, script: Script) -> Server {
    let mut server = Server::new();
    hook(&mut server, phase, "a", resource, more, script);
    server
}

fn adds(path: &'static str, value: Value) -> Script {
    Script::patch(move |_| json!([{"op": "add", "path": path, "value": value}]))
}

/// Returns one field of each AdmissionRequest sent so far.
fn seen(server: &Server, pointer: &str) -> Value {
    server
        .reviews
        .iter()
        .map(|(_, review)| {
            review["request"]
                .pointer(pointer)
                .cloned()
                .unwrap_or_default()
        })
        .collect()
}

/// The first letters of the webhooks that were called.
fn called(server: &Server) -> String {
    server.reviews.iter().map(|(name, _)| &name[..1]).collect()
}

fn annotation<'a>(response: &'a Response, key: &str) -> Option<&'a str> {
    response
        .annotations
        .iter()
        .find(|(found, _)| found == key)
        .map(|(_, value)| value.as_str())
}

fn pod() -> Value {
    json!({"metadata": {"name": "p", "labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

#[test]
fn a_webhook_sees_every_way_of_writing_once_and_no_read() {
    for phase in [MUTATING, VALIDATING] {
        let mut server = with(phase, "configmaps", Null, Script::allow());
        server.ok(Post, MAPS, config_map("m", "1"));
        server.get(MAP);
        server.ok(Put, MAP, config_map("m", "2"));
        server.merge(&format!("{MAP}?dryRun=All"), config_map("m", "3"));
        server.ok(Delete, MAP, json!({"propagationPolicy": "Background"}));
        let apply = request(Patch, &format!("{MAP}?fieldManager=me"))
            .content_type("application/apply-patch+yaml");
        server.response(
            apply.json(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}})),
        );
        assert_eq!(
            seen(&server, "/operation"),
            json!(["CREATE", "UPDATE", "UPDATE", "DELETE", "CREATE"])
        );
        assert_eq!(
            seen(&server, "/object/data/k"),
            json!(["1", "2", "3", null, null])
        );
        assert_eq!(
            seen(&server, "/oldObject/data/k"),
            json!([null, "1", "2", "2", null])
        );
        assert_eq!(
            seen(&server, "/dryRun"),
            json!([false, false, true, false, false])
        );
        assert_eq!(seen(&server, "/userInfo/username")[0], "admin");
        let options = json!({"apiVersion": "meta.k8s.io/v1", "kind": "DeleteOptions", "propagationPolicy": "Background"});
        assert_eq!(seen(&server, "/options")[3], options);
    }
}

#[test]
fn a_denial_names_the_webhook_and_is_400_without_a_code_of_failure() {
    for (status, code, end) in [
        (Null, 400, " without explanation"),
        (
            json!({"code": 200, "reason": "an unwanted key"}),
            400,
            ": an unwanted key",
        ),
        (
            json!({"code": 422, "reason": "Invalid", "message": "no"}),
            422,
            ": no",
        ),
    ] {
        let script = Script::respond(move |_| json!({"allowed": false, "status": status}));
        let mut server = with(
            VALIDATING,
            "configmaps",
            json!({"failurePolicy": "Ignore"}),
            script,
        );
        let message = format!("admission webhook \"a.example.com\" denied the request{end}");
        assert_eq!(
            server.fails(Post, MAPS, config_map("m", "1")),
            (code, message)
        );
        assert_eq!(server.fails(Get, MAP, Null).0, 404);
    }
}

#[test]
fn a_failed_call_stops_the_request_only_where_the_policy_says_so() {
    let url = "Post \"https://a.hooks.svc:443/admit?timeout=1s\"";
    let body = |code, text: &'static str| Script::error(code, text);
    for (script, why) in [
        (
            Script::unreachable(),
            &*format!("{url}: connect: connection refused"),
        ),
        (
            Script::allow().after(Duration::from_secs(5)),
            &*format!("{url}: context deadline exceeded"),
        ),
        (body(404, ""), "could not find the requested resource"),
        (body(200, "<html>"), "json parse error"),
        (body(200, "[]"), "webhook response was absent"),
        (Script::error(200, "[".repeat(10_000)), "recursion limit"),
        (
            Script::error(200, "0".repeat(13 << 20)),
            "the response is larger",
        ),
        (
            Script::respond(|_| json!({"allowed": true, "uid": "other"})),
            "got \"other\"",
        ),
        (
            Script::respond(|_| json!({"allowed": true, "patch": "W10="})),
            "but not response.patchType",
        ),
        (Script::patch(|_| json!({})), "undecodable patch"),
    ] {
        let mut server = with(
            MUTATING,
            "configmaps",
            json!({"timeoutSeconds": 1}),
            script.clone(),
        );
        let status = server
            .send(Post, MAPS, config_map("m", "1"))
            .failure()
            .unwrap();
        let is_named = status
            .message
            .contains("failed calling webhook \"a.example.com\"");
        assert!(
            status.is(Reason::InternalError) && is_named && status.message.contains(why),
            "{status:?}"
        );
        let mut server = with(
            MUTATING,
            "configmaps",
            json!({"timeoutSeconds": 1, "failurePolicy": "Ignore"}),
            script,
        );
        let created = server.send(Post, MAPS, config_map("m", "1"));
        let noted = annotation(
            &created,
            "failed-open.mutation.webhook.admission.k8s.io/round_0_index_0",
        );
        assert_eq!((created.status, noted), (201, Some("a.example.com")));
    }
}

#[test]
fn a_patch_may_be_a_list_of_bytes_and_v1beta1_needs_no_envelope() {
    let patch = br#"[{"op":"add","path":"/data/k","value":"2"}]"#.to_vec();
    let answer = json!({"response": {"allowed": true, "patch": patch}}).to_string();
    let script = Script::error(200, answer);
    let mut server = with(
        MUTATING,
        "configmaps",
        json!({"admissionReviewVersions": ["v2", "v1beta1", "v1"]}),
        script,
    );
    assert_eq!(
        server.ok(Post, MAPS, config_map("m", "1"))["data"]["k"],
        "2"
    );
    assert_eq!(
        server.reviews[0].1["apiVersion"],
        "admission.k8s.io/v1beta1"
    );
}

#[test]
fn mutating_webhooks_run_in_order_and_again_if_needed_and_validating_ones_in_parallel() {
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    let second = Duration::from_secs(1);
    let mut server = Server::new();
    hook(
        &mut server,
        MUTATING,
        "c",
        "configmaps",
        again.clone(),
        adds("/data/k", json!("c")).after(second),
    );
    hook(
        &mut server,
        MUTATING,
        "b",
        "configmaps",
        Null,
        adds("/data/k", json!("b")).after(second),
    );
    hook(
        &mut server,
        MUTATING,
        "a",
        "configmaps",
        again,
        Script::allow().after(second),
    );
    for name in ["v", "w"] {
        hook(
            &mut server,
            VALIDATING,
            name,
            "configmaps",
            Null,
            Script::allow().after(second),
        );
    }
    let began = server.now.mono;
    server.ok(Post, MAPS, config_map("m", "1"));
    assert_eq!(called(&server), "abcavw");
    assert_eq!(
        seen(&server, "/object/data/k"),
        json!(["1", "1", "b", "c", "c", "c"])
    );
    assert_eq!(server.now.mono.saturating_since(began), 5 * second);
}

#[test]
fn the_server_names_an_object_after_mutation_and_stores_what_validation_saw() {
    let mut server = with(MUTATING, "configmaps", Null, Script::allow());
    hook(
        &mut server,
        VALIDATING,
        "v",
        "configmaps",
        Null,
        Script::allow().after(Duration::from_secs(3)),
    );
    let stored = server.ok(Post, MAPS, json!({"metadata": {"generateName": "m-"}}));
    for field in ["name", "uid", "creationTimestamp"] {
        assert_eq!(
            seen(&server, &format!("/object/metadata/{field}")),
            json!([null, stored["metadata"][field]])
        );
    }
}

#[test]
fn an_injected_container_gets_defaults_and_the_token_and_loses_unknown_fields() {
    let mut server = with(
        MUTATING,
        "pods",
        Null,
        adds(
            "/spec/initContainers",
            json!([{"name": "init", "image": "i", "odd": 1}]),
        ),
    );
    let spec = &server.ok(Post, PODS, pod())["spec"];
    let init = &spec["initContainers"][0];
    assert_eq!(
        (&init["terminationMessagePolicy"], &init["odd"]),
        (&json!("File"), &Null)
    );
    assert_eq!(
        init["volumeMounts"][0]["name"],
        spec["volumes"][0]["name"].as_str().unwrap()
    );
    assert_eq!(
        seen(&server, "/object/spec/volumes"),
        json!([spec["volumes"]])
    );
}

#[test]
fn a_mutation_cannot_move_or_break_an_object() {
    for (path, value, code) in [
        ("/metadata/namespace", json!("kube-system"), 400),
        ("/metadata/name", json!("other"), 400),
        ("/metadata", Null, 400),
        ("/data/a b", json!("1"), 422),
        ("/data", json!(7), 500),
        ("/kind", json!("Secret"), 500),
        ("/no/where", json!(1), 500),
        ("", json!([]), 500),
    ] {
        let mut server = Server::new();
        server.ok(Post, MAPS, config_map("m", "1"));
        hook(
            &mut server,
            MUTATING,
            "a",
            "configmaps",
            json!({"failurePolicy": "Ignore"}),
            adds(path, value),
        );
        assert_eq!(
            server.fails(Put, MAP, config_map("m", "2")).0,
            code,
            "{path}"
        );
        assert!(
            server
                .fails(Delete, MAP, Null)
                .1
                .contains("attempted to modify the object")
        );
    }
}

#[test]
fn after_a_conflict_the_webhook_sees_the_newer_object() {
    let mut server = Server::new();
    server.ok(Post, MAPS, config_map("m", "1"));
    let other = server.proposed(request(Put, MAP).json(config_map("m", "2")));
    hook(
        &mut server,
        VALIDATING,
        "a",
        "configmaps",
        Null,
        Script::allow(),
    );
    server.meanwhile(other);
    assert_eq!(server.merge(MAP, config_map("m", "3")).status, 200);
    assert_eq!(seen(&server, "/oldObject/data/k"), json!(["1", "2"]));
}

#[test]
fn each_object_of_a_deleted_collection_is_admitted_also_in_a_dry_run() {
    let script =
        Script::respond(|asked| json!({"allowed": asked["oldObject"]["data"]["k"] != "keep"}));
    let mut server = with(VALIDATING, "configmaps", Null, script);
    for (name, value) in [("a", "1"), ("b", "1"), ("c", "keep")] {
        server.ok(Post, MAPS, config_map(name, value));
    }
    for (query, left) in [("?dryRun=All", "abc"), ("", "c")] {
        server.reviews.clear();
        assert_eq!(server.fails(Delete, &format!("{MAPS}{query}"), Null).0, 400);
        assert_eq!(seen(&server, "/name"), json!(["a", "b", "c"]));
        assert_eq!(names(&server.get(MAPS)).concat(), left);
    }
}

#[test]
fn a_rule_for_deployments_does_not_see_their_scale() {
    let mut server = Server::new();
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": pod()});
    server.ok(Post, path, json!({"metadata": {"name": "d"}, "spec": spec}));
    hook(
        &mut server,
        VALIDATING,
        "a",
        "deployments",
        Null,
        Script::deny("no"),
    );
    hook(
        &mut server,
        MUTATING,
        "b",
        "*/scale",
        Null,
        adds("/spec/replicas", json!(3)),
    );
    server.merge(&format!("{path}/d/scale"), json!({"spec": {"replicas": 9}}));
    assert_eq!(server.get(&format!("{path}/d"))["spec"]["replicas"], 3);
    assert_eq!(
        seen(&server, "/kind"),
        json!([{"group": "autoscaling", "version": "v1", "kind": "Scale"}])
    );
    assert_eq!(seen(&server, "/object/kind"), json!(["Scale"]));
}

#[test]
fn subresources_and_connections_are_admitted_with_their_own_kinds() {
    let mut server = with(VALIDATING, "*/*", Null, Script::allow());
    hook(
        &mut server,
        MUTATING,
        "b",
        "pods/exec",
        Null,
        adds("/command/0", json!("audit")),
    );
    server.ok(Post, PODS, pod());
    server.ok(
        Post,
        &format!("{PODS}/p/binding"),
        json!({"target": {"name": "n"}}),
    );
    let exec = server.run(request(Get, &format!("{PODS}/p/exec?stdout=1&command=sh")));
    assert!(
        matches!(exec, Reply::Tunnel(TunnelSpec::Session { command: Some(words), .. }) if words == ["audit", "sh"])
    );
    server.run(request(Get, &format!("{PODS}/p/portforward")));
    server.ok(Post, &format!("{PODS}/p/eviction"), json!({}));
    server.ok(
        Post,
        "/api/v1/namespaces/default/serviceaccounts/default/token",
        json!({"spec": {}}),
    );
    let kinds = [
        "Pod",
        "Binding",
        "PodExecOptions",
        "PodExecOptions",
        "PodPortForwardOptions",
        "Eviction",
        "TokenRequest",
    ];
    assert_eq!(
        (seen(&server, "/kind/kind"), seen(&server, "/object/kind")),
        (json!(kinds), json!(kinds))
    );
    hook(
        &mut server,
        VALIDATING,
        "c",
        "pods/attach",
        Null,
        Script::deny("no"),
    );
    assert_eq!(
        server
            .fails(
                Post,
                &format!("{PODS}/p/attach?stdin=true&container=c"),
                Null
            )
            .0,
        403
    );
    let options =
        json!({"apiVersion": "v1", "kind": "PodAttachOptions", "stdin": true, "container": "c"});
    assert_eq!(
        server.reviews.last().unwrap().1["request"]["object"],
        options
    );
}

#[test]
fn selectors_look_at_the_namespace_and_at_both_objects() {
    let selector = json!({"matchLabels": {"a": "b"}});
    let labels = |value: &str| json!({"metadata": {"labels": {"a": value}}});
    let mut server = with(
        VALIDATING,
        "*",
        json!({"namespaceSelector": selector}),
        Script::allow(),
    );
    hook(
        &mut server,
        VALIDATING,
        "o",
        "configmaps",
        json!({"objectSelector": selector}),
        Script::allow(),
    );
    server.ok(Post, MAPS, config_map("m", "1"));
    for value in ["b", "c", "d"] {
        server.merge(MAP, labels(value));
    }
    assert_eq!(called(&server), "oo");
    server.merge("/api/v1/namespaces/default", labels("b"));
    server.ok(Delete, MAP, Null);
    server.ok(Post, "/api/v1/nodes", json!({"metadata": {"name": "n"}}));
    assert_eq!(called(&server), "ooaaa");
}

#[test]
fn an_equivalent_resource_is_converted_there_and_back_unless_the_policy_is_exact() {
    let rules = json!([{"operations": ["CREATE"], "apiGroups": ["events.k8s.io"], "apiVersions": ["v1"], "resources": ["events"]}]);
    let mut server = with(
        MUTATING,
        "",
        json!({"rules": rules}),
        adds("/note", json!("new")),
    );
    hook(
        &mut server,
        VALIDATING,
        "b",
        "",
        json!({"rules": rules, "matchPolicy": "Exact"}),
        Script::deny("no"),
    );
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "message": "old"});
    assert_eq!(
        server.ok(Post, "/api/v1/namespaces/default/events", event)["message"],
        "new"
    );
    let shown =
        ["/object/note", "/kind/group", "/requestKind/group"].map(|field| seen(&server, field));
    assert_eq!(json!(shown), json!([["old"], ["events.k8s.io"], [""]]));
}

#[test]
fn a_false_match_condition_skips_the_webhook_and_a_failing_one_follows_the_policy() {
    let conditions = json!([
        {"name": "data", "expression": "object.data.k == '1'"},
        {"name": "name", "expression": "object.metadata.name != 'skip-me'"},
        {"name": "user", "expression": "authorizer.group('').resource('pods').check('get').allowed()"},
        {"name": "account", "expression": "!authorizer.serviceAccount('a', 'b').path('/metrics').check('get').allowed()"},
    ]);
    for (policy, code) in [("Fail", 403), ("Ignore", 201)] {
        let more = json!({"matchConditions": conditions, "failurePolicy": policy});
        let mut server = with(MUTATING, "configmaps", more, Script::allow());
        server.ok(Post, MAPS, config_map("m", "1"));
        server.ok(Post, MAPS, json!({"metadata": {"name": "skip-me"}}));
        assert_eq!(
            server
                .send(Post, MAPS, json!({"metadata": {"name": "empty"}}))
                .status,
            code
        );
        assert_eq!(seen(&server, "/name"), json!(["m"]));
    }
}

#[test]
fn warnings_and_annotations_arrive_once_and_within_limits() {
    let warnings: Vec<String> = (0..1000).map(|number| (number / 2).to_string()).collect();
    let script = Script::respond(
        move |_| json!({"allowed": false, "warnings": warnings, "auditAnnotations": {"k": "v"}}),
    );
    let mut server = with(VALIDATING, "configmaps", Null, script);
    hook(
        &mut server,
        MUTATING,
        "b",
        "configmaps",
        Null,
        adds("/data/k", json!("2")),
    );
    let denied = server.send(Post, MAPS, config_map("m", "1"));
    let warnings: Vec<_> = denied
        .headers
        .iter()
        .filter(|(name, _)| *name == "warning")
        .collect();
    assert_eq!(
        (warnings.len(), warnings[1].1.as_str()),
        (64, "299 - \"1\"")
    );
    assert_eq!(annotation(&denied, "a.example.com/k"), Some("v"));
    assert!(
        annotation(&denied, "mutation.webhook.admission.k8s.io/round_0_index_0")
            .unwrap()
            .contains("\"mutated\":true")
    );
}

#[test]
fn a_broken_webhook_for_everything_stops_neither_its_removal_nor_the_bootstrap_nor_a_node() {
    let mut server = with(MUTATING, "*/*", Null, Script::unreachable());
    hook(
        &mut server,
        VALIDATING,
        "b",
        "*/*",
        Null,
        Script::unreachable(),
    );
    assert_eq!(server.fails(Post, MAPS, config_map("m", "1")).0, 500);
    for (path, user) in [
        (MAPS, UserInfo::admin("system:apiserver")),
        ("/api/v1/nodes", UserInfo::node("n")),
    ] {
        assert_eq!(
            server
                .response(Request::new(Post, path, user).json(json!({"metadata": {"name": "n"}})))
                .status,
            201
        );
    }
    server.ok(Delete, &format!("{MUTATING}/a"), Null);
    server.ok(Delete, VALIDATING, Null);
    server.ok(Post, MAPS, config_map("m", "1"));
}

#[test]
fn a_custom_resource_is_mutated_in_the_version_of_the_rule_and_pruned_afterwards() {
    const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const FISH: &str = "/apis/sea.example.com/v1/fish";
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object",
        "properties": {"name": {"type": "string"}, "fins": {"type": "integer", "default": 2}}}}}});
    let versions = ["v1", "v2"].map(
        |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema}),
    );
    let definition = json!({"metadata": {"name": "fish.sea.example.com"}, "spec": {"group": "sea.example.com",
        "scope": "Cluster", "names": {"plural": "fish", "kind": "Fish"}, "versions": versions}});
    let mut server = with(
        VALIDATING,
        "customresourcedefinitions",
        Null,
        Script::deny("no"),
    );
    assert_eq!(server.fails(Post, CRDS, definition.clone()).0, 403);
    server.ok(Delete, VALIDATING, Null);
    let definition = server.ok(Post, CRDS, definition);
    server.establish(&definition);
    let rules = json!([{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v2"], "resources": ["fish"]}]);
    hook(
        &mut server,
        MUTATING,
        "b",
        "",
        json!({"rules": rules}),
        adds("/spec", json!({"name": "nemo", "odd": 1})),
    );
    let fish = server.ok(
        Post,
        FISH,
        json!({"apiVersion": "sea.example.com/v1", "kind": "Fish", "metadata": {"name": "f"}}),
    );
    assert_eq!(fish["spec"], json!({"name": "nemo", "fins": 2}));
    assert_eq!(seen(&server, "/object/apiVersion")[1], "sea.example.com/v2");
    hook(
        &mut server,
        VALIDATING,
        "c",
        "fish",
        Null,
        Script::deny("no"),
    );
    assert_eq!(server.fails(Put, &format!("{FISH}/f"), fish).0, 403);
    assert_eq!(server.fails(Delete, &format!("{FISH}/f"), Null).0, 403);
    assert_eq!(
        server.get("/apis/apiregistration.k8s.io/v1/apiservices/v2.sea.example.com")["spec"]["versionPriority"],
        100
    );
}

#[test]
fn a_mutating_webhook_sees_the_defaults_of_a_limit_range() {
    let mut server = with(MUTATING, "pods", Null, Script::allow());
    let spec = json!({"limits": [{"type": "Container", "default": {"cpu": "500m"}}]});
    server.ok(
        Post,
        "/api/v1/namespaces/default/limitranges",
        json!({"metadata": {"name": "r"}, "spec": spec}),
    );
    server.ok(Post, PODS, pod());
    assert_eq!(
        seen(&server, "/object/spec/containers/0/resources/limits/cpu"),
        json!(["500m"])
    );
}

#[test]
fn a_mutating_webhook_sees_the_default_class_of_a_claim_in_both_rounds() {
    let removes = Script::patch(|_| json!([{"op": "remove", "path": "/spec/storageClassName"}]));
    let mut server = with(
        MUTATING,
        "persistentvolumeclaims",
        json!({"reinvocationPolicy": "IfNeeded"}),
        removes,
    );
    let metadata = json!({"name": "usual", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
    server.ok(
        Post,
        "/apis/storage.k8s.io/v1/storageclasses",
        json!({"metadata": metadata, "provisioner": "example.com/disk"}),
    );
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let made = server.ok(
        Post,
        "/api/v1/namespaces/default/persistentvolumeclaims",
        json!({"metadata": {"name": "c"}, "spec": spec}),
    );
    assert_eq!(
        seen(&server, "/object/spec/storageClassName"),
        json!(["usual", "usual"])
    );
    assert_eq!(
        made["metadata"]["finalizers"],
        json!(["kubernetes.io/pvc-protection"])
    );
}
