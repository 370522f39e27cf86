//! Responses that the recording lacks: unserved kinds, many warnings and the addresses of Services.

use coracle_api::Method::{Delete, Get, Post, Put};
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, names};

#[test]
fn a_404_says_that_a_kind_of_kubernetes_has_another_version_or_is_not_served() {
    let mut server = Server::new();
    for (path, words) in [
        (
            "/apis/extensions/v1beta1/ingresses",
            "Coracle serves ingresses only in networking.k8s.io/v1",
        ),
        (
            "/api/v1/componentstatuses",
            "Coracle does not serve componentstatuses",
        ),
    ] {
        let message = format!("the server could not find the requested resource: {words}");
        assert_eq!(server.fails(Get, path, Value::Null), (404, message));
    }
}

#[test]
fn the_last_of_many_warnings_counts_those_that_would_break_a_client() {
    let mut object: Value = (0..100)
        .map(|number| (format!("unknown{number}"), number))
        .collect();
    object["metadata"] = json!({"name": "a"});
    let response = Server::new().send(Post, MAPS, object);
    assert!(response.is_success() && response.headers.len() < 70);
    assert_eq!(
        response.headers.last().unwrap().1,
        r#"299 - "further warnings are not shown: 36""#
    );
}

#[test]
fn an_ip_address_comes_and_goes_with_its_service() {
    const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
    let mut server = Server::new();
    let service = json!({"metadata": {"name": "web"}, "spec": {"clusterIP": "10.43.0.7", "ports": [{"port": 80}]}});
    server.ok(Post, "/api/v1/namespaces/default/services", service);
    assert_eq!(names(&server.get(ADDRESSES)), ["10.43.0.7"]);
    assert_eq!(
        server.get(&format!("{ADDRESSES}/10.43.0.7"))["spec"]["parentRef"]["name"],
        "web"
    );
    server.ok(
        Delete,
        "/api/v1/namespaces/default/services/web",
        Value::Null,
    );
    assert!(names(&server.get(ADDRESSES)).is_empty());
}

#[test]
fn a_cluster_scoped_object_loses_the_namespace_that_it_states() {
    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let mut server = Server::new();
    let path = format!("{ROLES}/a");
    let role = json!({"metadata": {"name": "a", "namespace": "default"}});
    let created = server.ok(Post, ROLES, role.clone());
    assert!(created["metadata"]["namespace"].is_null());
    assert_eq!(server.ok(Put, &path, role.clone()), created);
    assert_eq!(server.merge(&path, role).value(), created);
}
