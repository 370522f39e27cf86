//! `externalIPs` in a cluster that denies them.

use coracle_api::settings::ClusterSettings;
use coracle_api::{Attributes, Method, canonical_json};
use coracle_store::{Transaction, Write};
use serde_json::{Value, json};

use crate::harness::Server;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const WEB: &str = "/api/v1/namespaces/default/services/web";

fn service(name: &str, addresses: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], "externalIPs": addresses}})
}

/// A server with a Service that has two external addresses, which no other may have from now on.
fn denying() -> Server {
    let mut server = Server::new();
    server.ok(Method::Post, SERVICES, service("web", &["192.0.2.1", "192.0.2.2"]));
    let settings = ClusterSettings { deny_service_external_ips: true, ..ClusterSettings::default() };
    let body = canonical_json(&settings.body()).into();
    let put = Write::Put { key: ClusterSettings::key(), body, attributes: Attributes::new() };
    server.apply(Transaction { writes: vec![put], ..Transaction::default() }).unwrap();
    server
}

#[test]
fn a_service_gets_no_external_address_where_they_are_denied() {
    let mut server = denying();
    let denied = |name: &str| {
        let why = "Use of external IPs is denied by admission control";
        (403, format!("services {name:?} is forbidden: {why}"))
    };
    assert_eq!(server.fails(Method::Post, SERVICES, service("mine", &["192.0.2.1"])), denied("mine"));
    server.ok(Method::Post, SERVICES, service("plain", &[]));
    for addresses in [&["192.0.2.3"][..], &["192.0.2.1", "192.0.2.2", "192.0.2.3"]] {
        let patched = server.merge(WEB, json!({"spec": {"externalIPs": addresses}}));
        let status = patched.failure().expect("an address is new");
        assert_eq!((status.code, status.message), denied("web"));
    }
}

#[test]
fn a_service_keeps_the_external_addresses_that_it_has_and_may_give_them_up() {
    let mut server = denying();
    for addresses in [&["192.0.2.2", "192.0.2.1"][..], &["192.0.2.2"], &[]] {
        let patched =
            server.merge(WEB, json!({"metadata": {"labels": {"a": "b"}}, "spec": {"externalIPs": addresses}}));
        assert!(patched.is_success(), "{:?}", patched.failure());
    }
    let patched = server.merge(WEB, json!({"spec": {"externalIPs": ["192.0.2.2"]}}));
    assert_eq!(patched.status, 403, "what was given up is new again");
}
