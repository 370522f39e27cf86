//! Custom resource behavior that the recording does not cover: schema changes, CEL rules, apply and
//! the published documents.

mod versions;

use coracle_api::{Method, Response};
use serde_json::{Value, json};

use crate::harness::{Server, bytes, names, request};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/foos.ex.io";
const FOOS: &str = "/apis/ex.io/v1/namespaces/default/foos";
const FOO: &str = "/apis/ex.io/v1/namespaces/default/foos/a";

fn yaml(text: &str) -> Value {
    coracle_api::codec::yaml::parse(text.as_bytes()).unwrap()
}

/// Returns a served and stored version `v1`. `spec` holds the schema keywords for the `spec` field,
/// in YAML flow style.
fn version(spec: &str) -> Value {
    let properties = json!({
        "spec": yaml(&format!("{{type: object, {spec}}}")),
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}})
}

fn definition(versions: &[Value]) -> Value {
    let names =
        json!({"kind": "Foo", "plural": "foos", "shortNames": ["fo"], "categories": ["all"]});
    json!({"metadata": {"name": "foos.ex.io"}, "spec": {"group": "ex.io", "scope": "Namespaced", "names": names, "versions": versions}})
}

fn foo(name: &str, spec: &str) -> Value {
    json!({"apiVersion": "ex.io/v1", "kind": "Foo", "metadata": {"name": name}, "spec": yaml(spec)})
}

/// Returns the causes of a rejection, or none for a success.
#[track_caller]
fn causes(response: Response) -> Vec<String> {
    let Some(status) = response.failure() else {
        return Vec::new();
    };
    assert_eq!(status.code, 422, "{status}");
    let causes = status.details.unwrap().causes.into_iter();
    causes
        .map(|cause| format!("{}: {}", cause.field, cause.message))
        .collect()
}

const ACCEPTED: [&str; 0] = [];

impl Server {
    /// Does the work of the naming controller for a new CRD.
    pub(crate) fn establish(&mut self, definition: &Value) {
        let conditions =
            ["NamesAccepted", "Established"].map(|name| json!({"type": name, "status": "True"}));
        let status = json!({"status": {"acceptedNames": definition["spec"]["names"], "conditions": conditions}});
        let path = format!(
            "{CRDS}/{}/status",
            definition["metadata"]["name"].as_str().unwrap()
        );
        assert_eq!(causes(self.merge(&path, status)), ACCEPTED);
    }

    #[track_caller]
    fn defining(versions: &[Value]) -> Self {
        let mut server = Self::new();
        let created = server.ok(Method::Post, CRDS, definition(versions));
        server.establish(&created);
        server
    }

    #[track_caller]
    fn redefine(&mut self, versions: &[Value]) {
        assert_eq!(
            causes(self.merge(CRD, json!({"spec": {"versions": versions}}))),
            ACCEPTED
        );
    }

    /// Sends a server-side apply. `manager` may be followed by more query parameters.
    fn apply_as(&mut self, manager: &str, path: &str, config: Value) -> Response {
        let patch = request(Method::Patch, &format!("{path}?fieldManager={manager}"));
        self.response(
            patch
                .content_type("application/apply-patch+yaml")
                .json(config),
        )
    }

    #[track_caller]
    fn try_foo(&mut self, spec: &str) -> Vec<String> {
        causes(self.send(
            Method::Post,
            &format!("{FOOS}?dryRun=All"),
            foo("tried", spec),
        ))
    }

    #[track_caller]
    fn change_foo(&mut self, spec: &str) -> Vec<String> {
        causes(self.merge(FOO, json!({"spec": yaml(spec)})))
    }

    fn apply_foo(&mut self, manager: &str, spec: &str) -> Response {
        let request = request(Method::Patch, FOO).query("fieldManager", manager);
        self.response(
            request
                .content_type("application/apply-patch+yaml")
                .json(foo("a", spec)),
        )
    }
}

#[test]
fn an_applied_empty_object_meets_its_requirement_and_gets_its_defaults() {
    let automated = "{type: object, properties: {heal: {type: boolean}, prune: {type: boolean, default: false}}}";
    let mut server = Server::defining(&[version(&format!(
        "required: [automated], properties: {{automated: {automated}}}"
    ))]);
    let [_, second] = ["{automated: {heal: true}}", "{automated: {}}"].map(|spec| {
        let apply = request(Method::Patch, &format!("{FOO}?fieldManager=m"))
            .content_type("application/apply-patch+yaml");
        server.response(apply.json(foo("a", spec))).value()
    });
    assert_eq!(
        second["spec"],
        json!({"automated": {"prune": false}}),
        "{second}"
    );
}

#[test]
fn discovery_and_scale_answer_as_a_real_server_did() {
    let mut scaled = version("properties: {size: {type: integer}}");
    scaled["subresources"]["scale"] = yaml(
        "{specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.sel}",
    );
    let mut server = Server::defining(&[scaled]);
    let recorded = r#"[{"name":"foos","singularName":"foo","namespaced":true,"kind":"Foo","verbs":["delete","deletecollection","get","list","patch","create","update","watch"],"shortNames":["fo"],"categories":["all"],"storageVersionHash":"Ic0/Fpq4BGQ="},
        {"name":"foos/status","singularName":"","namespaced":true,"kind":"Foo","verbs":["get","patch","update"]},
        {"name":"foos/scale","singularName":"","namespaced":true,"group":"autoscaling","version":"v1","kind":"Scale","verbs":["get","patch","update"]}]"#;
    assert_eq!(server.get("/apis/ex.io/v1")["resources"], yaml(recorded));
    server.ok(Method::Post, FOOS, foo("a", "{size: 1}"));
    server.merge(
        &format!("{FOO}/status"),
        yaml("{metadata: {labels: {a: b}}, status: {size: 9, sel: a=b}}"),
    );
    let scale = server
        .merge(&format!("{FOO}/scale"), yaml("{spec: {replicas: 3}}"))
        .value();
    assert_eq!(
        json!([scale["spec"], scale["status"]]),
        yaml("[{replicas: 3}, {replicas: 9, selector: a=b}]")
    );
    let stored = server.get(FOO);
    assert_eq!(
        json!([
            stored["spec"],
            stored["metadata"]["generation"],
            stored["metadata"]["labels"]
        ]),
        yaml("[{size: 3}, 2, null]")
    );

    let mut kindless = request(Method::Post, FOOS);
    kindless.body = bytes(r#"{"metadata":{"name":"b"},"spec":{"replicas":2}}"#);
    assert_eq!(
        server.response(kindless).failure().unwrap().message,
        r#"the object provided is unrecognized (must be of type Foo): Object 'Kind' is missing in '{"metadata":{"name":"b"},"spec":{"replicas":2}}' ({"metadata":{"name":"b"},"spec ...)"#
    );
}

#[test]
fn each_keyword_refuses_a_value_with_the_message_of_kubernetes() {
    for (schema, valid, invalid, cause) in [
        (
            "type: integer, format: int32",
            "3",
            "3000000000",
            "Checked value must be of type integer with format int32 in spec.x",
        ),
        (
            "type: string, format: date",
            "'2026-01-31'",
            "soon",
            r#"spec.x in body must be of type date: "soon""#,
        ),
        (
            "type: string, pattern: '^a+$'",
            "aa",
            "ab",
            "spec.x in body should match '^a+$'",
        ),
        (
            "type: string, minLength: 2",
            "ää",
            "ä",
            "should be at least 2 chars long",
        ),
        (
            "type: number, maximum: 2.0, exclusiveMaximum: true",
            "1.5",
            "2",
            "should be less than 2",
        ),
        (
            "type: number, enum: [1.0]",
            "1.0",
            "2",
            r#"Unsupported value: 2: supported values: "1""#,
        ),
        (
            "type: number, multipleOf: 0.1",
            "0.3",
            "0.35",
            "should be a multiple of 0.1",
        ),
        (
            "type: array, items: {type: integer}, x-kubernetes-list-type: set",
            "[1, 2]",
            "[1, 1]",
            "spec.x[1]: Duplicate value: 1",
        ),
        (
            "type: array, items: {type: integer}",
            "[1]",
            "[null]",
            r#"spec.x[0] in body must be of type integer: "null""#,
        ),
        (
            "type: object, additionalProperties: {type: string}, maxProperties: 1",
            "{a: b}",
            "{a: b, c: d}",
            "must have at most 1 item",
        ),
        (
            "type: integer, oneOf: [{minimum: 1}, {minimum: 2}]",
            "1",
            "2",
            "(oneOf). Found 2 valid alternatives",
        ),
        (
            "type: integer, not: {enum: [2]}",
            "1",
            "2",
            r#""spec.x" must not validate the schema (not)"#,
        ),
        (
            "type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true",
            "{apiVersion: v1, kind: Pod, metadata: {labels: {a: b}}}",
            "{apiVersion: v1}",
            "spec.x.kind: Required value",
        ),
    ] {
        let mut server = Server::defining(&[version(&format!("properties: {{x: {{{schema}}}}}"))]);
        assert_eq!(
            server.try_foo(&format!("{{x: {valid}}}")),
            ACCEPTED,
            "{schema}"
        );
        let found = server.try_foo(&format!("{{x: {invalid}}}"));
        assert!(
            found.len() == 1 && found[0].ends_with(cause),
            "{schema}: {found:?}"
        );
    }
}

#[test]
fn null_is_dropped_before_the_defaults_apply_unless_it_is_nullable() {
    let mut defined = version(
        "properties: {a: {type: string}, b: {type: string, default: x}, c: {type: string, default: x, nullable: true}}",
    );
    defined["schema"]["openAPIV3Schema"]["properties"]["status"]["default"] =
        yaml("{phase: Pending}");
    let created = Server::defining(&[defined]).ok(
        Method::Post,
        FOOS,
        foo("a", "{a: null, b: null, c: null}"),
    );
    assert_eq!(
        json!([created["spec"], created["status"]]),
        yaml("[{b: x, c: null}, {phase: Pending}]")
    );
}

#[test]
fn a_field_selector_finds_an_object_that_is_older_than_the_default() {
    let mut server = Server::defining(&[version("properties: {dropped: {type: string}}")]);
    server.ok(Method::Post, FOOS, foo("a", "{dropped: x}"));
    let mut later = version("properties: {color: {type: string, default: red}}");
    later["selectableFields"] = yaml("[{jsonPath: .spec.color}]");
    server.redefine(&[later]);
    server.ok(Method::Post, FOOS, foo("b", "{color: blue}"));
    assert_eq!(
        names(&server.get(&format!("{FOOS}?fieldSelector=spec.color=red"))),
        ["a"]
    );
    let mut watcher = server.watch(&format!("{FOOS}?watch=1&fieldSelector=spec.color=red"));
    let specs: Value = server
        .poll(&mut watcher)
        .0
        .iter()
        .map(|event| event["object"]["spec"].clone())
        .collect();
    assert_eq!(specs, yaml("[{color: red}]"));
}

#[test]
fn an_update_may_keep_an_invalid_value_but_a_new_required_field_refuses_every_change_beside_it() {
    let schema = |limit: &str| {
        format!(
            "properties: {{other: {{type: integer}}, added: {{type: string}}, list: {{type: array, maxItems: 9, x-kubernetes-list-type: map, \
             x-kubernetes-list-map-keys: [k], items: {{type: object, required: [k], properties: {{k: {{type: string}}, v: {{type: integer, {limit}}}}}}}}}}}"
        )
    };
    for limit in [
        "maximum: 5",
        "x-kubernetes-validations: [{rule: self <= 5}]",
    ] {
        let mut server = Server::defining(&[version(&schema(""))]);
        server.ok(Method::Post, FOOS, foo("a", "{list: [{k: a, v: 7}]}"));
        server.redefine(&[version(&schema(limit))]);
        assert_eq!(
            server.change_foo("{other: 1, list: [{k: b, v: 1}, {k: a, v: 7}]}"),
            ACCEPTED
        );
        assert!(
            server.change_foo("{list: [{k: a, v: 6}]}")[0]
                .starts_with("spec.list[0].v: Invalid value: 6")
        );
        server.redefine(&[version(&format!("required: [added], {}", schema("")))]);
        assert_eq!(
            server.change_foo("{other: 2}"),
            ["spec.added: Required value"]
        );
        assert_eq!(
            causes(server.merge(FOO, yaml("{metadata: {labels: {a: b}}}"))),
            ACCEPTED
        );
    }
}

#[test]
fn rules_see_the_old_value_and_choose_their_message_reason_and_field() {
    let mut server = Server::defining(&[version(
        r#"properties: {size: {type: integer}, name: {type: string, maxLength: 9}}, x-kubernetes-validations: [
            {rule: self.size > oldSelf.size},
            {rule: "oldSelf.hasValue() || self.size == 1", optionalOldSelf: true, message: start small},
            {rule: self.size < 9, messageExpression: "self.name + ' is too large'", reason: FieldValueForbidden, fieldPath: .size}]"#,
    )]);
    assert_eq!(
        server.try_foo("{size: 2}"),
        ["spec: Invalid value: start small"]
    );
    server.ok(Method::Post, FOOS, foo("a", "{size: 1, name: it}"));
    assert_eq!(server.change_foo("{size: 2}"), ACCEPTED);
    assert_eq!(
        server.change_foo("{size: 2}"),
        ["spec: Invalid value: failed rule: self.size > oldSelf.size"]
    );
    assert_eq!(
        server.change_foo("{size: 9}"),
        ["spec.size: Forbidden: it is too large"]
    );
}

#[test]
fn a_crd_that_cannot_be_served_is_refused() {
    let mut server = Server::new();
    for (schema, cause) in [
        (
            "type: array, items: {type: string}, x-kubernetes-validations: [{rule: 'self.all(a, self.all(b, a == b))'}]",
            "estimated rule cost exceeds budget by factor of more than 100x",
        ),
        (
            "type: array, maxItems: 3, items: {type: integer, x-kubernetes-validations: [{rule: self == oldSelf}]}",
            "oldSelf cannot be used on the uncorrelatable portion",
        ),
        (
            "type: integer, default: 1, x-kubernetes-validations: [{rule: self > 1}]",
            "default: Invalid value: 1: failed rule: self > 1",
        ),
        (
            "type: integer, default: 1, x-kubernetes-validations: [{rule: self > oldSelf}]",
            "default: Invalid value: 1: failed rule: self > oldSelf",
        ),
        (
            "type: object, additionalProperties: true, properties: {a: {type: string, maxLength: 1000, \
             x-kubernetes-validations: [{rule: \"self.contains('a')\"}]}}",
            "estimated rule cost exceeds budget by factor of 42.0x",
        ),
        (
            "type: object, default: {a: 1}",
            "must not have unknown fields",
        ),
        (
            "type: integer, anyOf: [{type: integer}]",
            "anyOf[0].type: Forbidden: must be empty to be structural",
        ),
        (
            "type: array, items: [{type: string}]",
            "items must be a schema object and not an array",
        ),
    ] {
        let found = causes(server.send(
            Method::Post,
            CRDS,
            definition(&[version(&format!("properties: {{x: {{{schema}}}}}"))]),
        ));
        assert!(
            found[0].starts_with("spec.validation.openAPIV3Schema.properties[spec].properties[x]")
                && found[0].contains(cause),
            "{found:?}"
        );
    }
    let own = yaml(
        &definition(&[version("")])
            .to_string()
            .replace("ex.io", "coracle.dev"),
    );
    assert!(
        causes(server.send(Method::Post, CRDS, own))[0]
            .ends_with("is a group of the server itself")
    );
}

#[test]
fn an_unusual_schema_that_kubernetes_accepts_is_accepted() {
    let mut server = Server::new();
    for schema in [
        r#"type: string, maxLength: 300, x-kubernetes-validations: [{rule: "matches(url(self).getEscapedPath(), '^/v1$')"}]"#,
        "type: array, items: {type: string}, x-kubernetes-list-type: set, default: [a, a]",
        "x-kubernetes-int-or-string: true, default: 0.5",
        "type: object, anyOf: [{additionalProperties: false}]",
    ] {
        let crd = definition(&[version(&format!("properties: {{x: {{{schema}}}}}"))]);
        let response = server.send(Method::Post, &format!("{CRDS}?dryRun=All"), crd);
        assert_eq!(causes(response), ACCEPTED, "{schema}");
    }
}

#[test]
fn a_hostile_object_ends_in_a_short_refusal() {
    let large = "x".repeat(1 << 20);
    let mut defined = version("properties: {list: {type: array, items: {type: string}}}");
    defined["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["list"]["items"]["default"] =
        large.into();
    let mut object = foo("a", "{}");
    object["spec"]["list"] = vec![Value::Null; 20_000].into();
    assert_eq!(
        causes(Server::defining(&[defined]).send(Method::Post, FOOS, object)).len(),
        100
    );
}

#[test]
fn apply_merges_by_the_list_and_map_types_of_the_schema() {
    let mut server = Server::defining(&[version(
        "properties: {sets: {type: object, additionalProperties: {type: array, x-kubernetes-list-type: set, items: {type: integer}}}, \
         whole: {type: object, x-kubernetes-map-type: atomic, additionalProperties: {type: integer}}, \
         open: {type: object, x-kubernetes-preserve-unknown-fields: true, properties: {known: {type: integer}}}}",
    )]);
    server.apply_foo("one", "{sets: {a: [1]}, whole: {a: 1}, open: {a: 1}}");
    let both = server
        .apply_foo("two", "{sets: {a: [2]}, open: {b: 2}}")
        .value();
    assert_eq!(
        both["spec"],
        yaml("{sets: {a: [1, 2]}, whole: {a: 1}, open: {a: 1, b: 2}}")
    );
    assert_eq!(server.apply_foo("two", "{whole: {b: 2}}").status, 409);
    assert_eq!(
        server.apply_foo("one", "{}").value()["spec"],
        yaml("{sets: {a: [2]}, open: {b: 2}}")
    );
    assert!(
        server
            .apply_foo("one", "{other: 1}")
            .failure()
            .unwrap()
            .message
            .ends_with(".spec.other: field not declared in schema")
    );
    let mut twice = request(Method::Patch, FOO)
        .query("fieldManager", "one")
        .content_type("application/apply-patch+yaml");
    twice.body = bytes("spec:\n  a: 1\n  a: 2\n");
    assert!(
        server
            .response(twice)
            .failure()
            .unwrap()
            .message
            .ends_with(r#"line 3: key "a" already set in map"#)
    );
}

#[test]
fn the_openapi_documents_follow_the_crd() {
    let mut server = Server::defining(&[version("")]);
    let address = |server: &mut Server| {
        server.get("/openapi/v3")["paths"]["apis/ex.io/v1"]["serverRelativeURL"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let before = address(&mut server);
    server.redefine(&[version(
        "required: [a], properties: {a: {type: string, nullable: true, description: A.}}",
    )]);
    assert_eq!(server.send(Method::Get, &before, Value::Null).status, 301);
    let after = address(&mut server);
    let v3 = &server.get(&after)["components"]["schemas"]["io.ex.v1.Foo"];
    assert_eq!(
        v3["x-kubernetes-group-version-kind"],
        yaml("[{group: ex.io, version: v1, kind: Foo}]")
    );
    assert_eq!(
        v3["properties"]["spec"]["properties"]["a"]["nullable"],
        true
    );
    let v2 = &server.get("/openapi/v2")["definitions"];
    assert_eq!(
        v2["io.ex.v1.Foo"]["properties"]["spec"],
        yaml("{type: object, properties: {a: {description: A.}}}")
    );
    assert_eq!(
        v2["io.k8s.api.core.v1.Pod"]["properties"]["spec"]["$ref"],
        "#/definitions/io.k8s.api.core.v1.PodSpec"
    );
}

#[test]
fn a_request_for_a_resource_that_is_not_served_says_why() {
    let mut server = Server::new();
    let why = |server: &mut Server, path: &str| {
        let (code, message) = server.fails(Method::Get, path, Value::Null);
        assert_eq!(code, 404);
        message
            .replace(r#"the server could not find the requested resource: CustomResourceDefinition "foos.ex.io" "#, "")
    };
    assert_eq!(why(&mut server, FOOS), "does not exist; install it first");
    let created = server.ok(Method::Post, CRDS, definition(&[version("")]));
    assert_eq!(
        why(&mut server, FOOS),
        "is not established; its conditions say why"
    );
    let earlier = server.view();
    server.establish(&created);
    assert_eq!(
        why(&mut server, "/apis/ex.io/v2/foos"),
        r#"does not serve version "v2""#
    );
    assert!(
        earlier.registry().by_name("fo").is_none(),
        "an older view keeps its own registry"
    );
}

#[test]
fn of_two_groups_with_the_same_plural_the_first_by_name_wins() {
    let mut server = Server::defining(&[version("")]);
    let younger = server.ok(
        Method::Post,
        CRDS,
        yaml(
            &definition(&[version("")])
                .to_string()
                .replace("ex.io", "a.io"),
        ),
    );
    server.establish(&younger);
    let groups = server.get("/apis")["groups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|group| group["name"].clone())
        .collect::<Vec<_>>();
    assert!(
        groups.ends_with(&["a.io".into(), "ex.io".into()]),
        "{groups:?}"
    );
    assert_eq!(
        server
            .view()
            .registry()
            .by_name("foos")
            .unwrap()
            .group_resource
            .group,
        "a.io"
    );
}

#[test]
fn no_object_is_created_once_the_deletion_of_its_crd_is_in_the_log() {
    let mut server = Server::defining(&[version("")]);
    let deletion = server.proposed(request(Method::Delete, CRD));
    server.meanwhile(deletion);
    let refusal = r#"foos.ex.io "a" is forbidden: create not allowed while custom resource definition is terminating"#;
    for _ in ["racing", "afterwards"] {
        assert_eq!(
            server.fails(Method::Post, FOOS, foo("a", "{}")),
            (403, refusal.to_owned())
        );
    }
}

#[test]
fn a_crd_in_protobuf_keeps_its_items_and_additional_properties() {
    // Protobuf allows a two-byte varint even for a small number.
    let varint = |number: usize| [number as u8 | 0x80, (number >> 7) as u8];
    let field = |number: usize, parts: &[&[u8]]| {
        let content = parts.concat();
        [
            &varint(number << 3 | 2)[..],
            &varint(content.len()),
            &content,
        ]
        .concat()
    };
    let text = |number, text: &str| field(number, &[text.as_bytes()]);
    let map = field(
        1,
        &[
            &text(5, "object"),
            &field(30, &[&[1 << 3, 1], &field(2, &[&text(5, "string")])]),
        ],
    );
    let property = field(
        29,
        &[
            &text(1, "list"),
            &field(2, &[&text(5, "array"), &field(24, &[&map])]),
        ],
    );
    let schema = field(4, &[&field(1, &[&text(5, "object"), &property])]);
    let version = field(7, &[&text(1, "v1"), &[3 << 3, 1], &schema]);
    let names = field(3, &[&text(1, "foos"), &text(4, "Foo")]);
    let spec = field(
        2,
        &[&text(1, "ex.io"), &names, &text(4, "Cluster"), &version],
    );
    let body = [
        &b"k8s\0"[..],
        &field(2, &[&field(1, &[&text(1, "foos.ex.io")]), &spec]),
    ]
    .concat();
    let mut sent = request(Method::Post, CRDS).content_type("application/vnd.kubernetes.protobuf");
    sent.body = coracle_api::Body::Bytes(body.into());
    let created = Server::new().response(sent).value();
    assert_eq!(
        created["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["list"],
        yaml("{type: array, items: {type: object, additionalProperties: {type: string}}}"),
        "{created}"
    );
}

#[test]
fn an_apply_of_a_scale_contends_for_the_replicas_of_the_object() {
    let mut scaled = version("properties: {size: {type: integer}, other: {type: integer}}");
    scaled["subresources"]["scale"] =
        yaml("{specReplicasPath: .spec.size, statusReplicasPath: .status.size}");
    let mut server = Server::defining(&[scaled]);
    let path = format!("{FOO}/scale");
    let scale = yaml("{apiVersion: autoscaling/v1, kind: Scale, spec: {replicas: 3}}");
    server.apply_as("chart", FOO, foo("a", "{size: 1, other: 1}"));
    assert_eq!(
        server
            .apply_as("scaler", &path, foo("a", "{size: 3}"))
            .status,
        400
    );
    assert_eq!(server.apply_as("scaler", &path, scale.clone()).status, 409);
    assert_eq!(
        server.apply_as("scaler&force=true", &path, scale).value()["spec"]["replicas"],
        3
    );
    assert_eq!(server.get(FOO)["spec"], yaml("{size: 3, other: 1}"));
    let refusal = server
        .apply_as("chart", FOO, foo("a", "{size: 1}"))
        .failure()
        .unwrap();
    assert!(
        refusal
            .message
            .ends_with(r#""scaler" with subresource "scale": .spec.size"#),
        "{refusal}"
    );
}

#[test]
fn openapi_v2_shows_a_kind_that_keeps_unknown_fields_as_a_bare_object() {
    let mut open = version("");
    open["schema"]["openAPIV3Schema"]["x-kubernetes-preserve-unknown-fields"] = true.into();
    let expected = yaml(
        "{type: object, x-kubernetes-group-version-kind: [{group: ex.io, version: v1, kind: Foo}]}",
    );
    assert_eq!(
        Server::defining(&[open]).get("/openapi/v2")["definitions"]["io.ex.v1.Foo"],
        expected
    );
}

#[test]
fn an_apply_is_refused_for_a_null_that_a_create_drops() {
    let mut server = Server::defining(&[version(
        "properties: {volumes: {type: array, items: {type: string}}, mode: {type: string, default: safe}, note: {type: string, nullable: true}}",
    )]);
    assert_eq!(server.try_foo("{volumes: null}"), ACCEPTED);
    // The first round would create the object, and the second would change it.
    for _ in 0..2 {
        let refusal = r#"spec.volumes: Invalid value: "null": spec.volumes in body must be of type array: "null""#;
        assert_eq!(
            causes(server.apply_foo("helm", "{volumes: null}")),
            [refusal]
        );
        assert_eq!(
            server.apply_foo("helm", "{mode: null, note: null}").value()["spec"],
            yaml("{mode: safe, note: null}")
        );
    }
}

#[test]
fn an_enum_refuses_null_even_where_it_lists_null() {
    let mut server = Server::defining(&[version(
        "properties: {x: {type: string, nullable: true, enum: [A, B, null]}}",
    )]);
    assert_eq!(server.try_foo("{x: A}"), ACCEPTED);
    assert_eq!(
        server.try_foo("{x: null}"),
        [r#"spec.x: Unsupported value: null: supported values: "A", "B", "null""#]
    );
}

#[test]
fn the_scale_of_a_custom_object_takes_no_strategic_merge_patch() {
    let mut scaled = version("properties: {size: {type: integer}}");
    scaled["subresources"]["scale"] =
        yaml("{specReplicasPath: .spec.size, statusReplicasPath: .status.size}");
    let mut server = Server::defining(&[scaled]);
    server.ok(Method::Post, FOOS, foo("a", "{size: 1}"));
    let patch = request(Method::Patch, &format!("{FOO}/scale"))
        .content_type("application/strategic-merge-patch+json");
    assert_eq!(
        server
            .response(patch.json(yaml("{spec: {replicas: 3}}")))
            .status,
        415
    );
}

/// The expected responses are those of kube-apiserver 1.34.3, and the 1.36 sources agree.
#[test]
fn an_integer_is_checked_against_the_integer_part_of_a_bound() {
    let mut server = Server::defining(&[version(
        "properties: {half: {type: number, multipleOf: 0.5}, low: {type: number, maximum: 1.5, exclusiveMaximum: true}, whole: {type: integer, maximum: 1.5}}",
    )]);
    assert_eq!(server.try_foo("{half: 1.5, low: 1.25}"), ACCEPTED);
    assert!(server.try_foo("{half: 1}")[0].ends_with("must be positive: 0"));
    assert!(server.try_foo("{low: 1}")[0].ends_with("should be less than 1"));
    assert!(server.try_foo("{whole: 1}")[0].contains("boundary value must be of type integer"));
}

#[test]
fn an_apply_drops_a_null_without_a_type_and_a_merge_patch_those_in_its_lists() {
    let mut server = Server::defining(&[version(
        "properties: {x: {x-kubernetes-preserve-unknown-fields: true}}",
    )]);
    assert_eq!(
        server.apply_foo("m", "{x: null}").value()["spec"],
        json!({})
    );
    assert_eq!(server.change_foo("{x: [{a: null, b: 1}, null]}"), ACCEPTED);
    assert_eq!(server.get(FOO)["spec"]["x"], json!([{"b": 1}, null]));
}

#[test]
fn a_rule_takes_no_leap_second_for_a_time() {
    let rule = "x-kubernetes-validations: [{rule: '!format.datetime().validate(self).hasValue()'}]";
    let mut server = Server::defining(&[version(&format!(
        "properties: {{x: {{type: string, maxLength: 30, {rule}}}}}"
    ))]);
    assert_eq!(
        ["59", "60"].map(|second| server
            .try_foo(&format!("{{x: '2016-12-31T23:59:{second}Z'}}"))
            .len()),
        [0, 1]
    );
}
