//! Requests that would cost the cluster far more than their size.

use coracle_api::resources::CONFIG_MAPS;
use coracle_api::{Attributes, Method, ObjectKey, UserInfo, canonical_json};
use coracle_store::{Transaction, Write};
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, request};

const PODS: &str = "/api/v1/namespaces/default/pods";
const RESERVED: &str = "$serde_json::private::RawValue";

fn texts(count: usize) -> Value {
    (0..count).map(|number| format!("a.b/{number}")).collect()
}

/// Returns a server that holds a ConfigMap `old`, stored without validation.
fn server_with(mut object: Value) -> Server {
    for (field, value) in [("name", "old"), ("namespace", "default"), ("uid", "u")] {
        object["metadata"][field] = value.into();
    }
    let key = ObjectKey::new(CONFIG_MAPS, "default", "old");
    let write = Write::Put {
        key,
        body: canonical_json(&object).into(),
        attributes: Attributes::new(),
    };
    let mut server = Server::new();
    server
        .apply(Transaction {
            writes: vec![write],
            ..Transaction::default()
        })
        .unwrap();
    server
}

#[test]
fn a_key_that_the_parser_reserves_is_refused() {
    let volume =
        json!({"name": "v", "csi": {"driver": "a.b", "volumeAttributes": {RESERVED: "x"}}});
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}], "volumes": [volume]}});
    assert_eq!(Server::new().fails(Method::Post, PODS, pod).0, 400);
}

#[test]
fn a_stored_object_with_a_reserved_key_can_be_read_and_deleted() {
    let mut server = server_with(json!({"data": {RESERVED: "x"}}));
    let key = ObjectKey::new(CONFIG_MAPS, "default", "old");
    assert_eq!(
        server.view().object(&key).unwrap().value(None)["metadata"]["name"],
        "old"
    );
    assert_eq!(
        server
            .response(request(Method::Delete, &format!("{MAPS}/old")))
            .status,
        200
    );
}

#[test]
fn a_list_beyond_its_limit_is_refused_by_its_path() {
    let empty = |count| vec![json!({}); count];
    let containers = vec![json!({"ports": empty(501)}); 2];
    for (path, spec, expected) in [
        (
            PODS,
            json!({"initContainers": empty(257)}),
            "spec.initContainers: Too many: 257",
        ),
        (
            PODS,
            json!({"containers": [{"args": vec![""; 100_001]}]}),
            "at most 100000 items in all",
        ),
        (
            "/apis/apps/v1/namespaces/default/deployments",
            json!({"template": {"spec": {"containers": containers}}}),
            "spec.template.spec.containers.ports: Too many: 1002",
        ),
        (
            "/api/v1/namespaces/default/services",
            json!({"externalIPs": texts(257)}),
            "spec.externalIPs: Too many",
        ),
        (
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
            json!({"tls": empty(1_001)}),
            "spec.tls: Too many",
        ),
    ] {
        let (_, message) = Server::new().fails(
            Method::Post,
            path,
            json!({"metadata": {"name": "a"}, "spec": spec}),
        );
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_stored_list_beyond_its_limit_may_shrink_but_not_grow() {
    let with = |count| json!({"metadata": {"finalizers": texts(count)}});
    let mut server = server_with(with(300));
    assert_eq!(server.merge(&format!("{MAPS}/old"), with(301)).status, 422);
    assert_eq!(server.merge(&format!("{MAPS}/old"), with(299)).status, 200);
}

#[test]
fn a_strategic_merge_of_long_lists_is_refused() {
    let mut server = server_with(json!({"metadata": {"finalizers": texts(1)}}));
    for field in [
        "finalizers",
        "$setElementOrder/finalizers",
        "$deleteFromPrimitiveList/finalizers",
        "$retainKeys",
    ] {
        let patch = request(Method::Patch, &format!("{MAPS}/old"))
            .content_type("application/strategic-merge-patch+json");
        let response = server.response(patch.json(json!({"metadata": {field: texts(6_000)}})));
        assert_eq!(response.status, 413, "{field}");
    }
}

#[test]
fn a_role_that_multiplies_out_to_too_many_permissions_is_refused_unexpanded() {
    let mut server = Server::new();
    let group = "rbac.authorization.k8s.io";
    let roles = format!("/apis/{group}/v1/namespaces/default/roles");
    let role = |name: &str, rule: Value| json!({"metadata": {"name": name}, "rules": [rule]});
    server.ok(
        Method::Post,
        &roles,
        role(
            "maker",
            json!({"verbs": ["create"], "apiGroups": [group], "resources": ["roles"]}),
        ),
    );
    let binding = json!({"metadata": {"name": "maker"}, "subjects": [{"kind": "User", "name": "ann"}],
        "roleRef": {"apiGroup": group, "kind": "Role", "name": "maker"}});
    server.ok(
        Method::Post,
        &roles.replace("roles", "rolebindings"),
        binding,
    );
    let rule = json!({"verbs": texts(20), "apiGroups": texts(20), "resources": texts(20), "resourceNames": texts(20)});
    let mut create = request(Method::Post, &roles).json(role("large", rule));
    create.user = UserInfo {
        name: "ann".into(),
        ..UserInfo::default()
    };
    assert!(
        server
            .response(create)
            .failure()
            .unwrap()
            .message
            .ends_with("split the role")
    );
}

#[test]
fn a_binding_multiplies_neither_its_name_nor_its_rules_by_its_subjects() {
    let mut server = Server::new();
    let group = "rbac.authorization.k8s.io";
    let rule = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]});
    server.ok(
        Method::Post,
        &format!("/apis/{group}/v1/clusterroles"),
        json!({"metadata": {"name": "r"}, "rules": [rule]}),
    );
    let subjects = vec![json!({"kind": "User", "name": "ann"}); 100];
    let binding = json!({"metadata": {"name": "x".repeat(2_000)}, "subjects": subjects,
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "r"}});
    server.ok(
        Method::Post,
        &format!("/apis/{group}/v1/clusterrolebindings"),
        binding,
    );
    let mut review = |resource: &str, spec: Value| {
        let mut ask = request(
            Method::Post,
            &format!("/apis/authorization.k8s.io/v1/{resource}"),
        );
        ask.user = UserInfo {
            name: "ann".into(),
            ..UserInfo::default()
        };
        server.response(ask.json(json!({"spec": spec}))).value()["status"].take()
    };
    assert_eq!(
        review("selfsubjectrulesreviews", json!({"namespace": "default"}))["resourceRules"],
        json!([rule])
    );
    let access = review(
        "selfsubjectaccessreviews",
        json!({"resourceAttributes": {"verb": "get", "resource": "pods"}}),
    );
    assert!(access["reason"].as_str().unwrap().len() < 400);
}

#[test]
fn an_error_of_apply_does_not_repeat_a_long_text_for_each_field() {
    let long = "x".repeat(100_000);
    let keys = |prefix: &str, value: Value| -> Value {
        (0..50)
            .map(|number| (format!("{prefix}{number}"), value.clone()))
            .collect()
    };
    let entry = json!({"manager": "m", "operation": "Update", "apiVersion": long, "fieldsType": "FieldsV1",
        "fieldsV1": {"f:data": keys("f:k", json!({}))}});
    let mut server = server_with(json!({"metadata": {"managedFields": [entry]}}));
    let conflicts = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": keys("k", json!(""))});
    let misfits = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": long, "args": vec![1; 50]}]}});
    for (path, body, code) in [(MAPS, conflicts, 409), (PODS, misfits, 500)] {
        let apply = request(Method::Patch, &format!("{path}/old?fieldManager=other"));
        let response = server.response(
            apply
                .content_type("application/apply-patch+yaml")
                .json(body),
        );
        assert_eq!(
            (response.status, response.bytes().len() < 1 << 20),
            (code, true)
        );
    }
}

#[test]
fn match_label_keys_do_not_copy_a_label_that_is_too_long() {
    let term = json!({"labelSelector": {}, "topologyKey": "a", "matchLabelKeys": ["a"]});
    let affinity =
        json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let pod = json!({"metadata": {"name": "a", "labels": {"a": "x".repeat(64)}}, "spec": {"affinity": affinity}});
    let (_, message) = Server::new().fails(Method::Post, PODS, pod);
    assert_eq!(message.matches(&"x".repeat(64)).count(), 1, "{message}");
}
