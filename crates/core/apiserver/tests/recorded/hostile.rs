//! Attempts to store an unreadable body.

use coracle_api::resources::SERVICES;
use coracle_api::{Attributes, Method, ObjectKey};
use coracle_store::{Refused, Transaction, Write};
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, bytes, config_map, request};

const SERVICE: &str = "/api/v1/namespaces/default/services/web";

/// Managed fields that nest `levels` deep.
fn managed(levels: usize) -> Value {
    let fields = (0..levels).fold(json!({}), |value, _| json!({ "f:x": value }));
    json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields}])
}

fn service() -> Value {
    json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}], "selector": {"app": "web"}}})
}

#[test]
fn a_body_that_nests_too_deeply_is_refused_whatever_way_it_comes() {
    let mut server = Server::new();
    let with_fields = |mut object: Value| {
        object["metadata"]["managedFields"] = managed(110);
        object
    };
    server.ok(Method::Post, MAPS, config_map("a", "1"));
    let before = server.view().revision();
    let map = format!("{MAPS}/a");
    let path = "/metadata/managedFields";
    let wrapped = json!([{"op": "add", "path": path, "value": managed(60)},
        {"op": "copy", "from": "/metadata/managedFields/0/fieldsV1", "path": format!("{path}/0/fieldsV1{}", "/f:x".repeat(59))}]);
    let patch =
        |kind: &str| request(Method::Patch, &map).content_type(&format!("application/{kind}"));
    let fields = json!({"metadata": {"managedFields": managed(110)}});
    let ways = [
        request(Method::Post, MAPS).json(with_fields(config_map("b", "1"))),
        request(Method::Post, &format!("{MAPS}?dryRun=All"))
            .json(with_fields(config_map("b", "1"))),
        request(Method::Put, &map).json(with_fields(config_map("a", "2"))),
        request(Method::Put, &format!("{map}?dryRun=All")).json(with_fields(config_map("a", "2"))),
        patch("merge-patch+json").json(fields.clone()),
        patch("strategic-merge-patch+json").json(fields),
        patch("json-patch+json").json(json!([{"op": "add", "path": path, "value": managed(110)}])),
        patch("json-patch+json").json(wrapped),
    ];
    for way in ways {
        let shown = format!("{:?} {:?}", way.method, way.headers);
        let response = server.response(way);
        let status = response
            .failure()
            .unwrap_or_else(|| panic!("{shown} succeeded"));
        assert!(
            matches!(status.code, 400 | 422),
            "{shown}: {}",
            status.message
        );
    }
    assert_eq!(server.view().revision(), before);
    let deep = format!(
        r#"{{"metadata":{{"name":"c","annotations":{}"#,
        "[".repeat(100_000)
    );
    let mut way = request(Method::Post, MAPS).content_type("application/json");
    way.body = bytes(&deep);
    assert_eq!(server.response(way).status, 400);
}

#[test]
fn an_object_cannot_grow_beyond_what_a_client_could_send_back() {
    let mut server = Server::new();
    let deployment = "/apis/apps/v1/namespaces/default/replicasets";
    let container =
        |name: String| json!({"name": name, "image": "i", "args": ["x".repeat(1 << 20)]});
    let mut set = json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container("c0".into())]}}}});
    server.ok(Method::Post, deployment, set.take());
    let mut codes = Vec::new();
    for number in 1..5 {
        let add = json!([{"op": "add", "path": "/spec/template/spec/containers/-", "value": container(format!("c{number}"))}]);
        let patch = request(Method::Patch, &format!("{deployment}/a"))
            .content_type("application/json-patch+json")
            .json(add);
        codes.push(server.response(patch).status);
    }
    assert_eq!(codes, [200, 413, 413, 413]);
}

#[test]
fn the_store_refuses_such_a_body_too() {
    let mut server = Server::new();
    let created = server.ok(
        Method::Post,
        "/api/v1/namespaces/default/services",
        service(),
    );
    let mut body = created.clone();
    for field in ["kind", "apiVersion"] {
        body.as_object_mut().unwrap().remove(field);
    }
    body["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("resourceVersion");
    body["metadata"]["managedFields"] = managed(1_000);
    let key = ObjectKey::new(SERVICES, "default", "web");
    let write = Write::Put {
        key: key.clone(),
        body: coracle_api::canonical_json(&body).into(),
        attributes: Attributes::new(),
    };
    let applied = server.apply(Transaction {
        writes: vec![write],
        ..Transaction::default()
    });
    assert_eq!(applied.unwrap_err(), Refused::Malformed(key));
    assert_eq!(server.get(SERVICE), created);
}
