//! Several versions of a custom resource, and the conversion between them.

use coracle_api::Method;
use coracle_apiserver::WebhookScript;
use serde_json::{Value, json};

use super::{ACCEPTED, CRD, FOO, FOOS, causes, foo, version, yaml};
use crate::harness::{Server, names};

const FOOS_V2: &str = "/apis/ex.io/v2/namespaces/default/foos";
const FOO_V2: &str = "/apis/ex.io/v2/namespaces/default/foos/a";

/// Version `v1` has `spec.old`, and version `v2` has `spec.new`.
fn versions(storage: &str) -> [Value; 2] {
    [("v1", "old"), ("v2", "new")].map(|(name, field)| {
        let mut version = version(&format!(
            "properties: {{{field}: {{type: integer}}, both: {{type: integer}}}}"
        ));
        version["storage"] = (name == storage).into();
        version["name"] = name.into();
        version["selectableFields"] = json!([{"jsonPath": format!(".spec.{field}")}]);
        version
    })
}

fn converter(spoil: fn(&mut Value)) -> WebhookScript {
    WebhookScript::respond(move |request| {
        let mut objects = request["objects"].clone();
        for object in objects.as_array_mut().unwrap() {
            object["apiVersion"] = request["desiredAPIVersion"].clone();
            let spec = object["spec"].take();
            let renamed = [("old", "new"), ("new", "old"), ("both", "both")].into_iter();
            object["spec"] = renamed
                .filter_map(|(to, from)| Some((to, spec.get(from)?.clone())))
                .collect();
            spoil(object);
        }
        json!({"result": {"status": "Success"}, "convertedObjects": objects})
    })
}

/// A server with a conversion webhook, and the object `a` stored in `v1`.
fn converting() -> Server {
    let mut server = Server::defining(&versions("v1"));
    let webhook = yaml(
        "{conversionReviewVersions: [v1], clientConfig: {service: {namespace: default, name: convert}}}",
    );
    assert_eq!(
        causes(server.merge(
            CRD,
            json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}}})
        )),
        ACCEPTED
    );
    server
        .webhooks
        .insert("foos.ex.io".into(), converter(|_| {}));
    server.ok(Method::Post, FOOS, foo("a", "{old: 1}"));
    server
}

#[test]
fn without_a_webhook_a_version_keeps_the_fields_that_the_storage_version_knows() {
    let mut server = Server::defining(&versions("v1"));
    assert_eq!(
        server.get("/apis/ex.io")["preferredVersion"]["version"],
        "v2"
    );
    server.ok(Method::Post, FOOS, foo("a", "{old: 1, both: 1}"));
    let changed = server
        .merge(FOO_V2, yaml("{spec: {new: 2, both: 2}}"))
        .value();
    assert_eq!(
        json!([changed["apiVersion"], changed["spec"]]),
        yaml("[ex.io/v2, {both: 2}]")
    );
    assert_eq!(changed, server.get(FOO_V2));
}

#[test]
fn a_webhook_converts_reads_writes_and_lists_of_mixed_versions() {
    let mut server = converting();
    assert_eq!(
        server.reviews.len(),
        0,
        "the storage version needs no conversion"
    );
    assert_eq!(
        server.merge(FOO_V2, yaml("{spec: {new: 2}}")).value()["spec"],
        yaml("{new: 2}")
    );
    assert_eq!(server.get(FOO)["spec"], yaml("{old: 2}"));
    server.ok(Method::Post, FOOS, foo("b", "{old: 3}"));
    server.redefine(&versions("v2"));
    server.ok(Method::Post, FOOS, foo("c", "{old: 2}"));
    server.reviews.clear();
    assert_eq!(
        names(&server.get(&format!("{FOOS_V2}?fieldSelector=spec.new=2"))),
        ["a", "c"]
    );
    let [(_, review)] = &server.reviews[..] else {
        panic!("one call converts a list")
    };
    assert_eq!(review["request"]["objects"].as_array().unwrap().len(), 2);
    server.ok(Method::Delete, FOOS_V2, Value::Null);
    assert_eq!(names(&server.get(FOOS)), [""; 0]);
}

#[test]
fn an_update_without_a_change_migrates_an_object_once() {
    let mut server = converting();
    let touch = |server: &mut Server| {
        server.merge(FOO, json!({})).value()["metadata"]["resourceVersion"].clone()
    };
    let before = touch(&mut server);
    server.redefine(&versions("v2"));
    assert_eq!(
        server.get(CRD)["status"]["storedVersions"],
        yaml("[v1, v2]")
    );
    let migrated = touch(&mut server);
    assert!(migrated != before && touch(&mut server) == migrated);
    server.webhooks.clear();
    assert_eq!(server.get(FOO_V2)["spec"], yaml("{new: 1}"));
}

#[test]
fn a_failed_conversion_names_the_webhook_and_a_webhook_cannot_change_the_identity() {
    let mut server = converting();
    server.webhooks.clear();
    let (code, message) = server.fails(Method::Get, FOO_V2, Value::Null);
    let start = r#"conversion webhook for ex.io/v1, Kind=Foo failed: Post "https://convert.default.svc:443/"#;
    assert!(code == 500 && message.starts_with(start), "{message}");
    server.webhooks.insert(
        "foos.ex.io".into(),
        converter(|object| object["metadata"]["name"] = "b".into()),
    );
    assert!(
        server
            .fails(Method::Get, FOO_V2, Value::Null)
            .1
            .ends_with("must have the same name: a != b")
    );
    server.webhooks.insert(
        "foos.ex.io".into(),
        converter(|object| object["metadata"]["generation"] = 9.into()),
    );
    assert_eq!(server.get(FOO_V2)["metadata"]["generation"], 1);
}

#[test]
fn a_watch_converts_its_events_and_ends_when_the_crd_changes() {
    let mut server = converting();
    let mut watcher = server.watch(&format!(
        "{FOOS_V2}?watch=1&allowWatchBookmarks=1&fieldSelector=spec.new=1"
    ));
    server.change_foo("{old: 2}");
    let (events, closed) = server.poll(&mut watcher);
    let told: Value = events
        .iter()
        .map(|event| json!([event["type"], event["object"]["spec"]]))
        .collect();
    assert_eq!(
        (told, closed),
        (
            yaml("[[ADDED, {new: 1}], [BOOKMARK, null], [DELETED, {new: 1}]]"),
            false
        )
    );
    server.redefine(&versions("v2"));
    assert_eq!(server.poll(&mut watcher), (Vec::new(), true));
}

#[test]
fn an_admission_webhook_mutates_the_version_that_its_rule_names() {
    let mut server = converting();
    let configuration = yaml(
        "{metadata: {name: a}, webhooks: [{name: a.ex.io, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: 'https://a'}, \
         rules: [{operations: [CREATE], apiGroups: [ex.io], apiVersions: [v2], resources: [foos]}]}]}",
    );
    server.ok(
        Method::Post,
        "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        configuration,
    );
    server.webhooks.insert(
        "a.ex.io".into(),
        WebhookScript::patch(|_| yaml("[{op: replace, path: /spec/new, value: 7}]")),
    );
    assert_eq!(
        server.ok(Method::Post, FOOS, foo("b", "{old: 1}"))["spec"],
        yaml("{old: 7}")
    );
}

fn foo_v2(name: &str, spec: &str) -> Value {
    let mut object = foo(name, spec);
    object["apiVersion"] = "ex.io/v2".into();
    object
}

#[test]
fn managers_of_different_versions_contend_for_a_renamed_field() {
    let mut server = converting();
    let refusal = server
        .apply_as("new", FOO_V2, foo_v2("a", "{new: 2}"))
        .failure()
        .unwrap();
    assert!(
        refusal
            .message
            .ends_with(r#""probe" using ex.io/v1: .spec.old"#),
        "{refusal}"
    );
    assert_eq!(
        server
            .apply_as("new&force=true", FOO_V2, foo_v2("a", "{new: 2}"))
            .status,
        200
    );
    let record = server.merge(FOO, yaml("{spec: {old: 3}}")).value()["metadata"]["managedFields"]
        .to_string();
    assert!(
        record.contains("f:old") && !record.contains("f:new"),
        "{record}"
    );
}

#[test]
fn an_applier_that_changes_its_version_gives_up_a_renamed_field_unless_another_manager_owns_it() {
    let mut server = converting();
    for (name, left) in [("alone", "{both: 1}"), ("shared", "{new: 1, both: 1}")] {
        let path = format!("{FOOS_V2}/{name}");
        server.apply_as(
            "chart",
            &format!("{FOOS}/{name}"),
            foo(name, "{old: 1, both: 1}"),
        );
        if name == "shared" {
            server.apply_as("other", &path, foo_v2(name, "{new: 1}"));
        }
        assert_eq!(
            server
                .apply_as("chart", &path, foo_v2(name, "{both: 1}"))
                .value()["spec"],
            yaml(left)
        );
    }
}

#[test]
fn a_broken_webhook_stops_an_apply_but_no_update_of_the_storage_version() {
    let mut server = converting();
    server.merge(FOO_V2, yaml("{spec: {new: 2}}"));
    server.webhooks.clear();
    assert_eq!(
        server.apply_as("chart", FOO, foo("a", "{old: 3}")).status,
        500
    );
    assert_eq!(server.merge(FOO, yaml("{spec: {old: 3}}")).status, 200);
}
