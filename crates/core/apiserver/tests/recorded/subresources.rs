//! Binding, eviction, logs, scale and streams.

use coracle_api::resources::PODS;
use coracle_api::{Method, ObjectKey};
use coracle_apiserver::TunnelSpec;
use serde_json::{Value, json};

use crate::harness::{Reply, Server, names, request};

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";

/// Creates a pod that is running on a node.
fn running_pod(server: &mut Server) {
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    server.ok(Method::Post, PODS_PATH, pod);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    server.ok(Method::Post, &format!("{PODS_PATH}/p/binding"), binding);
    let state = json!({"name": "c", "state": {"running": {}}, "image": "i", "imageID": "i", "ready": true, "restartCount": 0});
    server.merge(
        &format!("{PODS_PATH}/p/status"),
        json!({"status": {"phase": "Running", "containerStatuses": [state]}}),
    );
}

#[test]
fn a_pod_is_bound_once_and_found_by_its_node() {
    let mut server = Server::new();
    running_pod(&mut server);
    let again = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n2"}});
    let (code, message) = server.fails(Method::Post, &format!("{PODS_PATH}/p/binding"), again);
    let expected = "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n1\"";
    assert_eq!((code, message.as_str()), (409, expected));
    let found = server.get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1");
    assert_eq!(names(&found), ["p"]);
    assert!(names(&server.get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn2")).is_empty());
}

#[test]
fn a_pod_whose_claim_is_being_deleted_is_not_bound() {
    let mut server = Server::new();
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    server.ok(
        Method::Post,
        claims,
        json!({"metadata": {"name": "data"}, "spec": spec}),
    );
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let spec = json!({"containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
    server.ok(
        Method::Post,
        PODS_PATH,
        json!({"metadata": {"name": "p"}, "spec": spec}),
    );
    server.ok(Method::Delete, &format!("{claims}/data"), Value::Null);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    let (code, message) = server.fails(Method::Post, &format!("{PODS_PATH}/p/binding"), binding);
    assert!(
        code == 409 && message.ends_with("\"data\" is being deleted"),
        "{code} {message}"
    );
}

#[test]
fn a_pod_gets_the_region_and_zone_of_its_node() {
    let mut server = Server::new();
    let place = json!({"topology.kubernetes.io/region": "r", "topology.kubernetes.io/zone": "z", "other": "o"});
    server.ok(
        Method::Post,
        "/api/v1/nodes",
        json!({"metadata": {"name": "n1", "labels": place}}),
    );
    running_pod(&mut server);
    let labels = server.get(&format!("{PODS_PATH}/p"))["metadata"]["labels"].clone();
    assert_eq!(
        labels,
        json!({"topology.kubernetes.io/region": "r", "topology.kubernetes.io/zone": "z"})
    );
    let own = json!({"topology.kubernetes.io/zone": "own"});
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]});
    let placed = server.ok(
        Method::Post,
        PODS_PATH,
        json!({"metadata": {"name": "q", "labels": own}, "spec": spec}),
    );
    let expected =
        json!({"topology.kubernetes.io/region": "r", "topology.kubernetes.io/zone": "own"});
    assert_eq!(placed["metadata"]["labels"], expected);
}

#[test]
fn a_scheduled_pod_is_deleted_gracefully_and_then_for_good() {
    let mut server = Server::new();
    running_pod(&mut server);
    let path = format!("{PODS_PATH}/p");
    let going = server.ok(Method::Delete, &path, Value::Null);
    assert_eq!(going["metadata"]["deletionGracePeriodSeconds"], 30);
    assert_eq!(going["metadata"]["generation"], 2);
    server.ok(Method::Delete, &path, json!({"gracePeriodSeconds": 0}));
    assert!(
        server
            .view()
            .object(&ObjectKey::new(PODS, "default", "p"))
            .is_none()
    );
}

#[test]
fn an_eviction_deletes_the_pod() {
    let mut server = Server::new();
    running_pod(&mut server);
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p", "namespace": "default"}});
    let answer = server.ok(Method::Post, &format!("{PODS_PATH}/p/eviction"), eviction);
    assert_eq!(answer["status"], "Success");
    assert!(server.get(&format!("{PODS_PATH}/p"))["metadata"]["deletionTimestamp"].is_string());
}

#[test]
fn a_log_is_read_from_the_node_that_has_it() {
    let mut server = Server::new();
    running_pod(&mut server);
    let Reply::Tunnel(TunnelSpec::Log {
        node,
        container,
        options,
        ..
    }) = server.run(request(
        Method::Get,
        &format!("{PODS_PATH}/p/log?follow=true&tailLines=5"),
    ))
    else {
        panic!("no log")
    };
    assert_eq!(
        (
            node.as_str(),
            container.as_str(),
            options.follow,
            options.tail_lines
        ),
        ("n1", "c", true, Some(5))
    );
    let (code, message) = server.fails(
        Method::Get,
        &format!("{PODS_PATH}/p/log?previous=true"),
        Value::Null,
    );
    assert_eq!(
        (code, message.as_str()),
        (
            400,
            "previous terminated container \"c\" in pod \"p\" not found"
        )
    );
    let (_, message) = server.fails(
        Method::Get,
        &format!("{PODS_PATH}/p/log?container=x"),
        Value::Null,
    );
    assert_eq!(message, "container x is not valid for pod p");
}

#[test]
fn an_unscheduled_pod_has_no_log_and_no_shell() {
    let mut server = Server::new();
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    server.ok(Method::Post, PODS_PATH, pod);
    let (code, message) = server.fails(
        Method::Get,
        &format!("{PODS_PATH}/p/portforward?ports=80"),
        Value::Null,
    );
    assert_eq!(
        (code, message.as_str()),
        (400, "pod p does not have a host assigned")
    );
    assert_eq!(
        server
            .send(Method::Get, &format!("{PODS_PATH}/p/log"), Value::Null)
            .status,
        204
    );
}

#[test]
fn a_scale_of_something_that_is_no_number_changes_nothing() {
    let mut server = Server::new();
    let labels = json!({"app": "d"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
    let path = "/apis/apps/v1/namespaces/default/deployments";
    server.ok(
        Method::Post,
        path,
        json!({"metadata": {"name": "d"}, "spec": spec}),
    );
    let scale = format!("{path}/d/scale");
    assert_eq!(
        server
            .merge(&scale, json!({"spec": {"replicas": "many"}}))
            .status,
        422
    );
    assert_eq!(
        server
            .merge(&scale, json!({"spec": {"replicas": -1}}))
            .status,
        422
    );
    assert_eq!(server.get(&scale)["spec"]["replicas"], 3);
    assert_eq!(
        server
            .merge(&scale, json!({"spec": {"replicas": 5}}))
            .value()["spec"]["replicas"],
        5
    );
    assert_eq!(
        server.get(&format!("{path}/d"))["metadata"]["generation"],
        2
    );
}

#[test]
fn an_unsupported_feature_says_so() {
    let mut server = Server::new();
    running_pod(&mut server);
    let (code, message) = server.fails(
        Method::Post,
        &format!("{PODS_PATH}/p/exec?command=ls"),
        Value::Null,
    );
    assert_eq!(
        (code, message.as_str()),
        (400, "you must specify at least 1 of stdin, stdout, stderr")
    );
    for path in ["/api/v1/nonsense", "/nonsense"] {
        let (code, message) = server.fails(Method::Get, path, Value::Null);
        assert_eq!(
            (code, message.as_str()),
            (404, "the server could not find the requested resource"),
            "{path}"
        );
    }
}

#[test]
fn a_malformed_list_of_allowed_hosts_is_refused_in_a_pod_and_in_a_template() {
    let mut server = Server::new();
    let metadata =
        json!({"name": "q", "annotations": {"coracle.dev/allowed-hosts": "ftp://example.com"}});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let template = json!({"metadata": {"name": "t"}, "template": pod});
    for (path, object) in [
        (PODS_PATH, pod),
        ("/api/v1/namespaces/default/podtemplates", template),
    ] {
        let (code, message) = server.fails(Method::Post, path, object);
        assert!(
            code == 422 && message.contains("annotations[coracle.dev/allowed-hosts]"),
            "{code} {message}"
        );
    }
}

#[test]
fn no_write_changes_the_annotations_about_a_pods_outgoing_connections() {
    let mut server = Server::new();
    let metadata = json!({"name": "p", "annotations": {"coracle.dev/allowed-hosts": "db"}});
    server.ok(
        Method::Post,
        PODS_PATH,
        json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}}),
    );
    for annotations in [
        json!({"coracle.dev/allowed-hosts": null}),
        json!({"coracle.dev/tls-ca-certificates": "secret/a"}),
        json!({"coracle.dev/tls-client-certificate": "a"}),
    ] {
        for path in ["p", "p/status"] {
            let change = json!({"metadata": {"annotations": annotations}});
            assert_eq!(
                server.merge(&format!("{PODS_PATH}/{path}"), change).status,
                422,
                "{path} {annotations}"
            );
        }
    }
    let metadata = json!({"name": "p", "annotations": {"coracle.dev/tls-client-certificate": "a"}});
    let binding = json!({"metadata": metadata, "target": {"kind": "Node", "name": "n1"}});
    let (_, message) = server.fails(Method::Post, &format!("{PODS_PATH}/p/binding"), binding);
    assert!(
        message.ends_with("may not be set by a binding"),
        "{message}"
    );
    assert_eq!(
        server
            .merge(
                &format!("{PODS_PATH}/p"),
                json!({"metadata": {"annotations": {"a": "b"}}})
            )
            .status,
        200
    );
}

#[test]
fn options_passes_through_a_proxy_for_a_user_with_all_verbs_and_nowhere_else() {
    let mut server = Server::new();
    running_pod(&mut server);
    server.merge(
        &format!("{PODS_PATH}/p/status"),
        json!({"status": {"podIP": "10.42.0.2"}}),
    );
    let services = "/api/v1/namespaces/default/services";
    server.ok(
        Method::Post,
        services,
        json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}}),
    );
    let proxy = format!("{PODS_PATH}/p/proxy/a");
    for path in [&proxy, &format!("{services}/s/proxy/a")] {
        assert!(
            matches!(server.run(request(Method::Options, path)), Reply::Tunnel(_)),
            "{path}"
        );
    }
    assert_eq!(
        server
            .response(request(Method::Options, &format!("{PODS_PATH}/p")))
            .status,
        405
    );
    let reader = server.user("reader", &["get", "create"], "pods/proxy", None);
    assert_eq!(
        server
            .send_as(&reader, Method::Options, &proxy, json!({}))
            .status,
        403
    );
}
