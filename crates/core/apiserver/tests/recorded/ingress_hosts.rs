//! An Ingress host belongs to the namespace that claimed it first.

use coracle_api::Method;
use coracle_api::ingress::{CONTROLLER, SHARED_HOSTS};
use serde_json::{Value, json};

use crate::harness::Server;

const CLASSES: &str = "/apis/networking.k8s.io/v1/ingressclasses";
const SHOP: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const OTHER: &str = "/apis/networking.k8s.io/v1/namespaces/other/ingresses";

fn ingress(name: &str, class: &str, host: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"ingressClassName": class, "rules": [{"host": host}]}})
}

/// Returns a server in which the namespace `other` has the oldest Ingresses, and `default` later
/// claimed a host and a wildcard.
fn server() -> Server {
    let mut server = Server::new();
    server.ok(
        Method::Post,
        "/api/v1/namespaces",
        json!({"metadata": {"name": "other"}}),
    );
    server.ok(
        Method::Post,
        CLASSES,
        json!({"metadata": {"name": "ours"}, "spec": {"controller": CONTROLLER}}),
    );
    server.ok(
        Method::Post,
        OTHER,
        ingress("old", "ours", "www.old.example"),
    );
    server.ok(
        Method::Post,
        OTHER,
        ingress("foreign", "nginx", "shop.example"),
    );
    server.ok(Method::Post, SHOP, ingress("shop", "ours", "shop.example"));
    server.ok(Method::Post, SHOP, ingress("all", "ours", "*.shop.example"));
    server
}

#[test]
fn another_namespace_gets_a_host_neither_by_a_new_ingress_nor_by_a_change_of_an_older_one() {
    let mut server = server();
    for host in [
        "shop.example",
        "*.example",
        "*.shop.example",
        "login.shop.example",
    ] {
        let (code, message) = server.fails(Method::Post, OTHER, ingress("new", "ours", host));
        assert!(
            code == 403 && message.contains(host) && message.contains(SHARED_HOSTS),
            "{code} {message}"
        );
    }
    for (name, spec) in [
        ("old", json!({"rules": [{"host": "shop.example"}]})),
        ("foreign", json!({"ingressClassName": "ours"})),
    ] {
        assert_eq!(
            server
                .merge(&format!("{OTHER}/{name}"), json!({"spec": spec}))
                .status,
            403,
            "{name}"
        );
    }
    server.ok(
        Method::Post,
        OTHER,
        ingress("second", "ours", "*.old.example"),
    );
    server.ok(
        Method::Post,
        SHOP,
        ingress("second", "ours", "shop.example"),
    );
}

#[test]
fn a_change_frees_only_the_hosts_that_it_removes() {
    let mut server = server();
    let list = |hosts: [&str; 2]| json!({"spec": {"rules": hosts.map(|it| json!({"host": it}))}});
    let shop = format!("{SHOP}/shop");
    for hosts in [["a.test", "b.test"], ["b.test", "c.test"]] {
        assert_eq!(server.merge(&shop, list(hosts)).status, 200);
    }
    for (host, code) in [
        ("*.test", 403),
        ("b.test", 403),
        ("c.test", 403),
        ("a.test", 201),
    ] {
        let response = server.send(Method::Post, OTHER, ingress("new", "ours", host));
        assert_eq!(response.status, code, "{host}");
    }
}

#[test]
fn admission_decodes_no_ingress_of_another_host() {
    let mut server = server();
    let mut create = |path, number: usize| {
        let host = format!("h{number}.example");
        server.ok(Method::Post, path, ingress(&host, "ours", &host));
        server.view().cache_bytes()
    };
    let cached = create(SHOP, 0);
    for number in 1..20 {
        assert_eq!(create([SHOP, OTHER][number % 2], number), cached);
    }
}

#[test]
fn a_host_is_free_once_it_is_shared_or_its_ingress_is_gone() {
    let mut server = server();
    let shared = json!({"metadata": {"annotations": {SHARED_HOSTS: "shop.example"}}});
    assert_eq!(server.merge(&format!("{CLASSES}/ours"), shared).status, 200);
    server.ok(
        Method::Post,
        OTHER,
        ingress("shared", "ours", "shop.example"),
    );
    server.ok(Method::Delete, &format!("{SHOP}/all"), json!({}));
    server.ok(
        Method::Post,
        OTHER,
        ingress("freed", "ours", "login.shop.example"),
    );
}
