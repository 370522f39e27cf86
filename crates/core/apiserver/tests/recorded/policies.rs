//! Validating and mutating admission policies.

use coracle_api::Method::{Delete, Post, Put};
use coracle_api::{Response, UserInfo};
use serde_json::Value::Null;
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, config_map, request};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DENIED: &str = "ValidatingAdmissionPolicy 'p' with binding 'p' denied request: ";

fn named(name: &str, defaults: Value, spec: &Value) -> Value {
    let mut object = json!({"metadata": {"name": name}, "spec": defaults});
    object["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().cloned().unwrap_or_default());
    object
}

fn constraints(group: &str, resource: &str) -> Value {
    json!({"resourceRules": [{"operations": ["*"], "apiGroups": [group], "apiVersions": ["v1"], "resources": [resource]}]})
}

/// Writes a policy for a resource and a binding of the same name. A policy with `mutations` is a
/// mutating one.
pub(crate) fn bind(server: &mut Server, name: &str, resource: &str, policy: Value, binding: Value) {
    let phase = if policy["mutations"].is_null() {
        "validating"
    } else {
        "mutating"
    };
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let defaults =
        json!({"matchConstraints": constraints(group, resource), "reinvocationPolicy": "Never"});
    server.ok(
        Post,
        &format!("{GROUP}/{phase}admissionpolicies"),
        named(name, defaults, &policy),
    );
    let defaults = json!({"policyName": name, "validationActions": ["Deny"]});
    server.ok(
        Post,
        &format!("{GROUP}/{phase}admissionpolicybindings"),
        named(name, defaults, &binding),
    );
}

fn with(resource: &str, policy: Value, binding: Value) -> Server {
    let mut server = Server::new();
    bind(&mut server, "p", resource, policy, binding);
    server
}

fn requires(expression: &str) -> Value {
    json!({"validations": [{"expression": expression}]})
}

fn applies(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

fn patches(expression: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
}

fn pod() -> Value {
    json!({"metadata": {"generateName": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

/// Returns the message of the policy `p` about a new object.
#[track_caller]
fn denial(server: &mut Server, path: &str, object: Value) -> String {
    let (_, message) = server.fails(Post, path, object);
    message
        .split_once("denied request: ")
        .expect(&message)
        .1
        .to_owned()
}

/// Lets the user `ann` use some verbs on all resources.
fn grant(server: &mut Server, verb: &str) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": verb});
    let rules = json!([{"verbs": [verb], "apiGroups": ["*"], "resources": ["*"]}]);
    server.ok(
        Post,
        &format!("{rbac}/clusterroles"),
        json!({"metadata": metadata, "rules": rules}),
    );
    let binding = json!({
        "metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": verb}, "subjects": [{"kind": "User", "name": "ann"}],
    });
    server.ok(Post, &format!("{rbac}/clusterrolebindings"), binding);
}

fn post_as_ann(server: &mut Server, path: &str, object: Value) -> Response {
    let mut request = request(Post, path).json(object);
    request.user = UserInfo {
        name: "ann".into(),
        ..UserInfo::default()
    };
    server.response(request)
}

#[test]
fn a_policy_denies_until_its_binding_is_deleted() {
    let mut server = with("configmaps", requires("object.metadata.name != 'm'"), Null);
    server.ok(Post, MAPS, config_map("other", "1"));
    let status = server.send(Post, MAPS, config_map("m", "1")).value();
    let why = format!("{DENIED}failed expression: object.metadata.name != 'm'");
    assert_eq!(
        status["message"],
        format!("configmaps \"m\" is forbidden: {why}")
    );
    assert_eq!(
        json!([
            status["code"],
            status["reason"],
            status["details"]["causes"]
        ]),
        json!([422, "Invalid", [{"message": why}]])
    );
    server.ok(
        Delete,
        &format!("{GROUP}/validatingadmissionpolicybindings/p"),
        json!({}),
    );
    server.ok(Post, MAPS, config_map("m", "1"));
}

#[test]
fn expressions_see_the_request_the_old_object_the_namespace_and_variables() {
    let policy = json!({
        "matchConditions": [{"name": "changes", "expression": "request.operation != 'CREATE'"}],
        "variables": [{"name": "unused", "expression": "1 / 0"}, {"name": "ns", "expression": "namespaceObject.metadata.name"}],
        "validations": [{
            "expression": "object != null && object.data == oldObject.data", "reason": "Forbidden", "message": "frozen",
            "messageExpression": "variables.ns + '/' + object.metadata.name",
        }],
    });
    let mut server = with("configmaps", policy, Null);
    let map = format!("{MAPS}/m");
    server.ok(Post, MAPS, config_map("m", "1"));
    server.ok(Put, &map, config_map("m", "1"));
    let forbidden = |why: &str| (403, format!("configmaps \"m\" is forbidden: {DENIED}{why}"));
    assert_eq!(
        server.fails(Put, &map, config_map("m", "2")),
        forbidden("default/m")
    );
    assert_eq!(server.fails(Delete, &map, json!({})), forbidden("frozen"));
}

#[test]
fn the_failure_policy_decides_about_errors_and_not_about_denials() {
    let validations = json!([{"expression": "object.nope == 1"}, {"expression": "request.name != 'bad'", "message": "bad"}]);
    let mut server = with("configmaps", json!({"validations": validations}), Null);
    let why = "expression 'object.nope == 1' resulted in error: no such key: nope";
    assert_eq!(denial(&mut server, MAPS, config_map("m", "1")), why);
    server.merge(
        &format!("{GROUP}/validatingadmissionpolicies/p"),
        json!({"spec": {"failurePolicy": "Ignore"}}),
    );
    server.ok(Post, MAPS, config_map("m", "1"));
    assert_eq!(denial(&mut server, MAPS, config_map("bad", "1")), "bad");
}

#[test]
fn a_binding_may_warn_and_audit_in_place_of_denying() {
    let mut policy = requires("false");
    policy["auditAnnotations"] = json!([{"key": "name", "valueExpression": "request.name"}, {"key": "no", "valueExpression": "null"}]);
    let mut server = with(
        "configmaps",
        policy,
        json!({"validationActions": ["Warn", "Audit"]}),
    );
    let response = server.send(Post, MAPS, config_map("m", "1"));
    assert_eq!(response.status, 201);
    let warning = "Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': failed expression: false";
    assert_eq!(
        response
            .headers
            .iter()
            .filter(|(_, value)| *value == format!("299 - {warning:?}"))
            .count(),
        1
    );
    let value = |key: &str| {
        response
            .annotations
            .iter()
            .find(|(found, _)| found == key)
            .map(|(_, value)| value.as_str())
    };
    assert_eq!((value("p/name"), value("p/no")), (Some("m"), None));
    assert!(
        value("validation.policy.admission.k8s.io/validation_failure")
            .unwrap()
            .contains(r#""expressionIndex":0"#)
    );
}

#[test]
fn a_policy_runs_for_each_selected_parameter_in_the_namespace_of_the_request() {
    let policy = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "!has(params.data)", "messageExpression": "params.kind + ' ' + params.metadata.name"}],
    });
    let mut server = with(
        "pods",
        policy,
        json!({"paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}}),
    );
    server.ok(
        Post,
        "/api/v1/namespaces/kube-public/configmaps",
        config_map("elsewhere", "1"),
    );
    assert!(
        denial(&mut server, PODS, pod())
            .starts_with("failed to configure binding: no params found")
    );
    server.ok(Post, MAPS, json!({"metadata": {"name": "a"}}));
    server.ok(Post, PODS, pod());
    server.ok(Post, MAPS, config_map("b", "1"));
    assert_eq!(denial(&mut server, PODS, pod()), "ConfigMap b");
    server.merge(
        &format!("{GROUP}/validatingadmissionpolicies/p"),
        json!({"spec": {"paramKind": {"kind": "Nope"}}}),
    );
    assert!(
        denial(&mut server, PODS, pod()).ends_with("referenced by paramKind: '/v1, Kind=Nope'")
    );
}

#[test]
fn only_a_reader_of_the_parameters_may_name_them() {
    let mut server = Server::new();
    grant(&mut server, "create");
    let spec = json!({"matchConstraints": constraints("", "pods"), "paramKind": {"apiVersion": "v1", "kind": "Secret"}});
    let reference = json!({"paramRef": {"name": "s", "parameterNotFoundAction": "Allow"}});
    let objects = [
        ("policies", named("p", spec, &requires("true"))),
        (
            "policybindings",
            named(
                "p",
                json!({"policyName": "p", "validationActions": ["Deny"]}),
                &reference,
            ),
        ),
    ];
    let codes = |server: &mut Server| {
        objects.clone().map(|(plural, object)| {
            post_as_ann(
                server,
                &format!("{GROUP}/validatingadmission{plural}"),
                object,
            )
            .status
        })
    };
    assert_eq!(codes(&mut server), [422, 422]);
    grant(&mut server, "get");
    assert_eq!(codes(&mut server), [201, 201]);
}

#[test]
fn the_authorizer_answers_for_the_user_or_for_a_service_account() {
    let expression = "authorizer.requestResource.check('bless').allowed() \
        && !authorizer.serviceAccount('default', 'x').group('').resource('pods').check('bless').allowed()";
    let mut server = with("configmaps", requires(expression), Null);
    grant(&mut server, "create");
    assert_eq!(
        post_as_ann(&mut server, MAPS, config_map("m", "1")).status,
        422
    );
    grant(&mut server, "bless");
    assert_eq!(
        post_as_ann(&mut server, MAPS, config_map("m", "1")).status,
        201
    );
}

#[test]
fn a_policy_guards_webhook_configurations_and_never_policies() {
    let mut server = with("*.admissionregistration.k8s.io", requires("false"), Null);
    let path = format!("{GROUP}/validatingwebhookconfigurations");
    assert_eq!(
        denial(&mut server, &path, json!({"metadata": {"name": "w"}})),
        "failed expression: false"
    );
    server.ok(
        Delete,
        &format!("{GROUP}/validatingadmissionpolicies/p"),
        json!({}),
    );
}

#[test]
fn a_rule_for_deployments_does_not_see_their_scale() {
    let mut server = with(
        "deployments.apps",
        requires("object.spec.replicas < 3"),
        Null,
    );
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let labels = json!({"a": "b"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod()["spec"]}});
    server.ok(Post, path, named("d", spec, &Null));
    assert_eq!(
        server
            .merge(&format!("{path}/d"), json!({"spec": {"replicas": 5}}))
            .status,
        422
    );
    assert_eq!(
        server
            .merge(&format!("{path}/d/scale"), json!({"spec": {"replicas": 5}}))
            .status,
        200
    );
}

#[test]
fn mutations_merge_by_key_and_see_the_defaults_of_earlier_ones() {
    let mutations = [
        applies("Object{spec: Object.spec{containers: [Object.spec.containers{name: 'side', image: 's:1'}]}}"),
        patches(
            "[JSONPatch{op: 'add', path: '/metadata/labels', value: {}}] + object.spec.containers.map(c, JSONPatch{
                op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('pull/' + c.name), value: c.imagePullPolicy})",
        ),
    ];
    let created = with("pods", json!({"mutations": mutations}), Null).ok(Post, PODS, pod());
    assert_eq!(
        created["metadata"]["labels"],
        json!({"pull/c": "Always", "pull/side": "IfNotPresent"})
    );
}

#[test]
fn an_apply_configuration_may_not_set_keys_of_an_atomic_map() {
    let mutations = [applies(
        "Object{spec: Object.spec{nodeSelector: {'a': 'b'}}}",
    )];
    let status = with("pods", json!({"mutations": mutations}), Null)
        .send(Post, PODS, pod())
        .value();
    let message = "policy 'p' with binding 'p' denied request: error applying patch: invalid ApplyConfiguration: \
                   may not mutate atomic arrays, maps or structs: .spec.nodeSelector";
    assert_eq!(
        json!([status["code"], status["reason"], status["message"]]),
        json!([403, "Invalid", message])
    );
    let mut lenient = with(
        "pods",
        json!({"mutations": mutations, "failurePolicy": "Ignore"}),
        Null,
    );
    assert_eq!(lenient.ok(Post, PODS, pod())["spec"]["nodeSelector"], Null);
}

#[test]
fn a_json_patch_whose_test_fails_is_left_out() {
    let patch = patches(
        "[JSONPatch{op: 'remove', path: '/data'}, JSONPatch{op: 'test', path: '/metadata/name', value: 'a'}]",
    );
    let mut server = with("configmaps", json!({"mutations": [patch]}), Null);
    assert!(server.ok(Post, MAPS, config_map("a", "1"))["data"].is_null());
    assert!(server.ok(Post, MAPS, config_map("b", "1"))["data"].is_object());
    assert!(
        denial(&mut server, MAPS, json!({"metadata": {"name": "c"}}))
            .starts_with("JSON Patch: remove operation")
    );
}

#[test]
fn a_mutation_that_does_not_fit_the_kind_is_refused() {
    for (mutation, code, part) in [
        (
            applies("Object{nope: 1}"),
            403,
            ".nope: field not declared in schema",
        ),
        (
            applies("Object{metadata: Object.spec{}}"),
            403,
            r#"unexpected type name "Object.spec", expected "Object.metadata""#,
        ),
        (
            patches("[JSONPatch{op: 'add', path: '/nope', value: 1}]"),
            500,
            r#"unknown field "nope""#,
        ),
    ] {
        let found = with("configmaps", json!({"mutations": [mutation]}), Null).fails(
            Post,
            MAPS,
            config_map("m", "1"),
        );
        assert!(found.0 == code && found.1.contains(part), "{found:?}");
    }
}

#[test]
fn a_policy_runs_again_after_a_later_change_if_it_asks_for_that() {
    let appends = |letter: &str| {
        [applies(&format!(
            "Object{{data: {{'log': object.data.?log.orValue('') + '{letter}'}}}}"
        ))]
    };
    let mut server = with(
        "configmaps",
        json!({"mutations": appends("p"), "reinvocationPolicy": "IfNeeded"}),
        Null,
    );
    bind(
        &mut server,
        "q",
        "configmaps",
        json!({"mutations": appends("q")}),
        Null,
    );
    assert_eq!(
        server.ok(Post, MAPS, config_map("m", "1"))["data"]["log"],
        "pqp"
    );
}

#[test]
fn a_custom_resource_is_mutated_and_type_checked_and_may_be_a_parameter() {
    let mut server = Server::new();
    let foos = "/apis/ex.io/v1/foos";
    let schema =
        json!({"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}});
    let spec = json!({
        "group": "ex.io", "scope": "Cluster", "names": {"kind": "Foo", "plural": "foos"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let definition = server.ok(
        Post,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        named("foos.ex.io", spec, &Null),
    );
    server.establish(&definition);
    let sized = |name: &str| json!({"apiVersion": "ex.io/v1", "kind": "Foo", "metadata": {"name": name}, "size": 3});
    server.ok(Post, foos, sized("factor"));
    let policy = json!({
        "paramKind": {"apiVersion": "ex.io/v1", "kind": "Foo"}, "mutations": [applies("Object{size: object.size * params.size}")],
    });
    bind(
        &mut server,
        "p",
        "foos.ex.io",
        policy,
        json!({"paramRef": {"name": "factor", "parameterNotFoundAction": "Deny"}}),
    );
    assert_eq!(server.ok(Post, foos, sized("a"))["size"], 9);

    bind(
        &mut server,
        "p",
        "foos.ex.io",
        requires("object.size > object.metadata.labels.a"),
        Null,
    );
    let observed = json!({"status": {"observedGeneration": 1}});
    let policy = server
        .merge(
            &format!("{GROUP}/validatingadmissionpolicies/p/status"),
            observed,
        )
        .value();
    let warning = policy["status"]["typeChecking"]["expressionWarnings"][0]["warning"]
        .as_str()
        .unwrap();
    let first = "ex.io/v1, Kind=Foo: ERROR: <input>:1:13: found no matching overload for '_>_' applied to '(int, string)'";
    assert_eq!(warning.lines().next(), Some(first));
}
