//! Which applies may be in flight together.

use coracle_api::cluster::settings::ClusterSettings;
use coracle_api::resources::{
    CONFIG_MAPS, DEPLOYMENTS, INGRESSES, NAMESPACES, ROLE_BINDINGS, SECRETS, SERVICE_ACCOUNTS,
    SERVICES,
};
use coracle_api::{GroupResource, Method, ObjectKey};
use coracle_apiserver::IndependentWrites;
use serde_json::{Value, json};

use crate::harness::Server;

struct Apply {
    key: ObjectKey,
    configuration: Value,
}

fn apply(resource: GroupResource, name: &str) -> Apply {
    Apply {
        key: ObjectKey::new(resource, "default", name),
        configuration: json!({}),
    }
}

fn ingress(name: &str, spec: Value) -> Apply {
    Apply {
        configuration: Value::from_iter([("spec", spec)]),
        ..apply(INGRESSES, name)
    }
}

fn rules(host: &str) -> Value {
    json!({"rules": [{"host": host}]})
}

/// Counts the first applies that are independent.
fn together(server: &Server, applies: impl IntoIterator<Item = Apply>) -> usize {
    let view = server.view();
    let mut writes = IndependentWrites::new(&server.options, &view);
    let joins = |it: &Apply| writes.add(it.key.clone(), it.configuration.to_string().as_bytes());
    applies.into_iter().take_while(joins).count()
}

fn maps() -> impl Iterator<Item = Apply> {
    (0..10).map(|number| apply(CONFIG_MAPS, &format!("m{number}")))
}

#[test]
fn only_different_objects_of_kinds_that_do_not_depend_on_each_other_go_together() {
    let server = Server::new();
    let then = |last| together(&server, maps().chain([last]));
    assert_eq!(then(apply(SECRETS, "m0")), 11);
    assert_eq!(then(apply(CONFIG_MAPS, "m0")), 10);
    assert_eq!(then(apply(SERVICE_ACCOUNTS, "a")), 10);
    assert_eq!(then(ingress("a", rules("a.example"))), 10);
    for resource in [DEPLOYMENTS, NAMESPACES, ROLE_BINDINGS, SERVICES] {
        assert_eq!(together(&server, [apply(resource, "a")]), 0);
    }
}

#[test]
fn large_objects_count_both_in_the_file_and_in_the_store() {
    let mut server = Server::new();
    let data = json!({"data": {"value": "x".repeat(400_000)}});
    let large = maps().map(|map| Apply {
        configuration: data.clone(),
        ..map
    });
    assert_eq!(together(&server, large), 2);
    for name in ["m0", "m1", "m2"] {
        let map = json!({"metadata": {"name": name}, "data": data["data"]});
        server.ok(Method::Post, "/api/v1/namespaces/default/configmaps", map);
    }
    assert_eq!(together(&server, maps()), 2);
}

#[test]
fn writes_that_a_quota_may_refuse_go_alone() {
    let mut server = Server::new();
    server.set(ClusterSettings {
        store_quota_bytes: 64 << 10,
        ..ClusterSettings::default()
    });
    assert!((1..10).contains(&together(&server, maps())));

    let mut server = Server::new();
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"configmaps": "5"}}});
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    server.ok(Method::Post, quotas, quota);
    assert_eq!(together(&server, maps()), 0);
}

#[test]
fn writes_that_a_webhook_may_see_go_alone() {
    for chain in ["mutating", "validating"] {
        for (resource, expected) in [("pods", 10), ("configmaps", 0), ("*", 0)] {
            let mut server = Server::new();
            let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource]});
            let configuration = json!({"metadata": {"name": "w"}, "webhooks": [{
                "name": "w.example.com", "clientConfig": {"service": {"namespace": "default", "name": "w"}},
                "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
            }]});
            let path =
                format!("/apis/admissionregistration.k8s.io/v1/{chain}webhookconfigurations");
            server.ok(Method::Post, &path, configuration);
            assert_eq!(together(&server, maps()), expected, "{chain} {resource}");
        }
    }
}

#[test]
fn ingresses_go_together_only_if_they_contest_no_host() {
    let mut server = Server::new();
    let stored = json!({"metadata": {"name": "first"}, "spec": rules("released.example")});
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    server.ok(Method::Post, ingresses, stored);
    let pair = |first, second| together(&server, [ingress("first", first), ingress("b", second)]);
    let own = || rules("a.example");
    assert_eq!(pair(own(), rules("b.example")), 2);
    assert_eq!(pair(own(), own()), 1);
    assert_eq!(pair(own(), rules("released.example")), 1);
    assert_eq!(pair(own(), rules("*.example")), 1);
    assert_eq!(pair(own(), json!({"tls": [{"hosts": ["a.example"]}]})), 1);
    assert_eq!(pair(own(), json!({"rules": 1})), 1);
    assert_eq!(pair(rules(""), json!({"defaultBackend": {}})), 1);
}
