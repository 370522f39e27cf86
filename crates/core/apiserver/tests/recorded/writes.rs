//! Rules common to all writes: warnings, explicit resource versions, dry runs, and objects stored
//! under older rules.

use coracle_api::resources::{INGRESSES, SERVICES};
use coracle_api::{Attributes, Method, ObjectKey, canonical_json};
use coracle_store::{Transaction, Write};
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, request};

const PODS: &str = "/api/v1/namespaces/default/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const SERVICES_PATH: &str = "/api/v1/namespaces/default/services";

/// Server-side apply by a manager.
#[track_caller]
fn apply(server: &mut Server, path: &str, body: Value) -> Value {
    let request = request(Method::Patch, &format!("{path}?fieldManager=m"));
    let response = server.response(
        request
            .content_type("application/apply-patch+yaml")
            .json(body),
    );
    assert!(
        response.is_success(),
        "{path}: {}",
        String::from_utf8_lossy(&response.bytes())
    );
    response.value()
}

#[test]
fn only_an_object_that_is_accepted_has_warnings() {
    let mut server = Server::new();
    let pod = |name: &str| {
        let env = json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
        json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i", "env": env}]}})
    };
    for (name, status, expected) in [("p", 201, 1), ("P", 422, 0)] {
        let response = server.send(Method::Post, PODS, pod(name));
        let warnings = response
            .headers
            .iter()
            .filter(|(name, _)| *name == "warning")
            .count();
        assert_eq!((response.status, warnings), (status, expected));
    }
}

#[test]
fn version_zero_states_no_version() {
    let mut server = Server::new();
    let lease =
        json!({"metadata": {"name": "l", "resourceVersion": "0"}, "spec": {"holderIdentity": "a"}});
    server.ok(Method::Post, LEASES, lease.clone());
    let (code, message) = server.fails(Method::Put, &format!("{LEASES}/l"), lease);
    assert_eq!(code, 422);
    assert!(
        message.ends_with(
            "metadata.resourceVersion: Invalid value: 0: must be specified for an update"
        ),
        "{message}"
    );
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "resourceVersion": "0"}});
    assert!(apply(&mut server, &format!("{MAPS}/m"), map)["metadata"]["uid"].is_string());
}

#[test]
fn an_apply_creates_an_object_whatever_version_it_states() {
    let mut server = Server::new();
    let mut apply = |query: &str| {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "resourceVersion": "999999"}});
        let patch = request(Method::Patch, &format!("{MAPS}/m?fieldManager=m{query}"));
        server.response(patch.content_type("application/apply-patch+yaml").json(map))
    };
    assert_eq!(apply("&dryRun=All").status, 201);
    let created = apply("");
    assert_eq!(created.status, 201);
    assert_ne!(created.value()["metadata"]["resourceVersion"], "999999");
    assert_eq!(
        apply("").status,
        409,
        "the version is a precondition once the object exists"
    );
}

#[test]
fn no_patch_without_a_version_takes_a_held_lease() {
    let mut server = Server::new();
    let path = format!("{LEASES}/l");
    let held = json!({"holderIdentity": "a"});
    server.ok(
        Method::Post,
        LEASES,
        json!({"metadata": {"name": "l"}, "spec": held}),
    );
    for version in [json!("0"), json!(""), Value::Null] {
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "l", "resourceVersion": version}, "spec": {"holderIdentity": "b"}});
        let operations = json!([{"op": "replace", "path": "/metadata/resourceVersion", "value": version},
            {"op": "replace", "path": "/spec/holderIdentity", "value": "b"}]);
        for (kind, query, body) in [
            ("apply-patch+yaml", "?fieldManager=b&force=true", &lease),
            ("merge-patch+json", "", &lease),
            ("strategic-merge-patch+json", "", &lease),
            ("json-patch+json", "", &operations),
        ] {
            let patch = request(Method::Patch, &format!("{path}{query}"))
                .content_type(&format!("application/{kind}"));
            let response = server.response(patch.json(body.clone()));
            let field = response.value()["details"]["causes"][0]["field"].take();
            assert_eq!(
                (response.status, field),
                (422, json!("metadata.resourceVersion")),
                "{kind} with {version}"
            );
        }
    }
    assert_eq!(server.get(&path)["spec"], held);
    assert_eq!(
        server
            .merge(&path, json!({"spec": {"holderIdentity": "b"}}))
            .status,
        200
    );
}

#[test]
fn a_dry_run_shows_the_address_that_a_service_would_get() {
    let mut server = Server::new();
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let path = format!("{SERVICES_PATH}?dryRun=All");
    let tried = server.ok(Method::Post, &path, service.clone());
    assert!(
        tried["spec"]["clusterIP"].is_string() && tried["spec"]["ports"][0]["nodePort"].is_number(),
        "{tried}"
    );
    assert!(
        server
            .view()
            .object(&ObjectKey::new(SERVICES, "default", "s"))
            .is_none()
    );
    let stored = server.ok(Method::Post, SERVICES_PATH, service.clone());
    let mut other = service;
    other["metadata"]["name"] = "t".into();
    other["spec"]["clusterIP"] = stored["spec"]["clusterIP"].clone();
    let (code, message) = server.fails(Method::Post, &path, other);
    assert_eq!(code, 422);
    assert!(
        message.ends_with("provided IP is already allocated"),
        "{message}"
    );
}

#[test]
fn a_service_gives_up_its_node_ports_with_its_type_and_its_ports() {
    let mut server = Server::new();
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": ports}});
    let mut stored = server.ok(Method::Post, SERVICES_PATH, service);
    stored["spec"]["type"] = "ClusterIP".into();
    stored["spec"]["ports"].as_array_mut().unwrap().remove(1);
    let changed = server.ok(Method::Put, &format!("{SERVICES_PATH}/s"), stored);
    assert_eq!(
        changed["spec"]["ports"],
        json!([{"name": "a", "port": 80, "protocol": "TCP", "targetPort": 80}])
    );
    assert!(server.view().allocations("node-ports").is_empty());
}

#[test]
fn a_pod_without_tolerations_can_be_applied_twice() {
    let mut server = Server::new();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"tolerations": [], "containers": [{"name": "c", "image": "i"}]}});
    let path = format!("{PODS}/p");
    let first = apply(&mut server, &path, pod.clone());
    assert_eq!(first["spec"]["tolerations"].as_array().unwrap().len(), 2);
    assert_eq!(apply(&mut server, &path, pod), first);
}

#[test]
fn an_entry_of_a_map_stays_though_it_is_applied_without_a_value() {
    let mut server = Server::new();
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "labels": {"l": null},
        "annotations": {"a": null}}, "data": {"a": null, "b": "x"}, "immutable": null});
    for _ in 0..2 {
        let applied = apply(&mut server, &format!("{MAPS}/m"), map.clone());
        let metadata = &applied["metadata"];
        assert_eq!(
            (&applied["data"], &applied["immutable"]),
            (&json!({"a": "", "b": "x"}), &Value::Null)
        );
        assert_eq!(
            (&metadata["labels"], &metadata["annotations"]),
            (&json!({"l": ""}), &json!({"a": ""}))
        );
    }
    let resources = json!({"limits": {"memory": null, "cpu": "1"}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}});
    let applied = apply(&mut server, &format!("{PODS}/p"), pod);
    assert_eq!(
        applied["spec"]["containers"][0]["resources"]["limits"],
        json!({"memory": "0", "cpu": "1"})
    );
}

#[test]
fn a_field_that_is_applied_as_null_has_its_default_again() {
    let mut server = Server::new();
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = |replicas: Value| {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
            "spec": {"replicas": replicas, "selector": {"matchLabels": {"a": "b"}}, "template": template}})
    };
    let path = "/apis/apps/v1/namespaces/default/deployments/d";
    assert_eq!(
        apply(&mut server, path, deployment(json!(3)))["spec"]["replicas"],
        3
    );
    assert_eq!(
        apply(&mut server, path, deployment(Value::Null))["spec"]["replicas"],
        1
    );
}

#[test]
fn what_was_stored_under_other_rules_can_still_be_changed() {
    let mut server = Server::new();
    let key = ObjectKey::new(INGRESSES, "default", "old");
    let backend = json!({"service": {"name": "s", "port": {"number": 80}}});
    let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "old", "namespace": "default", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"rules": [{"host": "UPPER", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]}});
    let write = Write::Put {
        key,
        body: canonical_json(&object).into(),
        attributes: Attributes::new(),
    };
    server
        .apply(Transaction {
            writes: vec![write],
            ..Transaction::default()
        })
        .unwrap();
    let path = "/apis/networking.k8s.io/v1/namespaces/default/ingresses/old";
    assert_eq!(
        server
            .merge(path, json!({"metadata": {"labels": {"a": "b"}}}))
            .status,
        200
    );
    let worse = json!({"spec": {"rules": [{"host": "*"}]}});
    assert_eq!(server.merge(path, worse).status, 422);
}

#[test]
fn a_review_is_no_table() {
    let mut server = Server::new();
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let mut table = request(Method::Post, path).json(review);
    table.accept = Some("application/json;as=Table;v=v1;g=meta.k8s.io".into());
    assert_eq!(server.response(table).status, 406);
}

#[test]
fn a_patch_sets_the_member_that_it_replaces_though_there_is_none() {
    let mut server = Server::new();
    server.ok(
        Method::Post,
        MAPS,
        json!({"metadata": {"name": "m"}, "data": {"a": "1"}}),
    );
    let patch = |path: &str| {
        let body = json!([{"op": "replace", "path": path, "value": "2"}]);
        request(Method::Patch, &format!("{MAPS}/m"))
            .content_type("application/json-patch+json")
            .json(body)
    };
    assert_eq!(
        server.response(patch("/data/b")).value()["data"],
        json!({"a": "1", "b": "2"})
    );
    assert_eq!(server.response(patch("/binaryData/b")).status, 422);
}
