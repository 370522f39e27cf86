//! Tests the inputs of the rules against a store's view. End-to-end tests cover the rules
//! themselves.

use super::*;
use crate::dialer::tests::World;
use crate::testing::{self, view_of};

fn node(name: &str, range: &str, boot: &str, address: &str) -> Value {
    json!({"kind": "Node", "metadata": {"name": name}, "spec": {"podCIDR": range}, "status": {
        "nodeInfo": {"bootID": boot}, "addresses": [{"type": "InternalIP", "address": address}]}})
}

#[test]
fn the_condition_names_foreign_routes_but_not_the_bridges_of_other_clusters() {
    let ranges = [Range::parse("10.42.0.0/16").unwrap(), OVERFLOW];
    let routes = [
        json!({"dst": "10.42.2.0/25", "dev": "coracle0a2a0200"}),
        json!({"dst": "10.42.3.0/25", "dev": "coracle-veth"}),
        json!({"dst": "250.0.0.0/8", "dev": "fan-250"}),
    ];
    let foreign = tools::foreign_routes(&routes, &ranges, &[]);
    assert_eq!(foreign.len(), 3);
    assert_eq!(describe_yielded(&foreign[..1]), None);
    assert_eq!(
        describe_yielded(&foreign).unwrap(),
        ", except at the addresses of 10.42.3.0/25 dev coracle-veth, 250.0.0.0/8 dev fan-250"
    );
}

#[test]
fn containers_of_all_nodes_that_booted_with_this_one_are_reached_without_us() {
    let view = view_of(&[
        node("a", "10.42.0.0/24", "x", "192.0.2.1"),
        node("b", "10.42.1.0/24", "x", "192.0.2.1"),
        node("c", "10.42.2.0/24", "y", "192.0.2.1"),
        node("d", "10.42.4.0/24", "x", "192.0.2.2"),
        node("new", "10.42.3.0/24", "", "192.0.2.1"),
    ]);
    let text = |own: &str| {
        bridges(&view, own)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    assert_eq!(text("a"), ["10.42.0.0/25", "10.42.1.0/25"]);
    assert_eq!(text("c"), ["10.42.2.0/25"]);
    assert_eq!(
        text("new"),
        ["10.42.3.0/25"],
        "who has not said anything is alone"
    );
    let is_gateway = |address: &str| {
        crate::dialer::Addresses::default().is_gateway(&view, address.parse().unwrap())
    };
    assert!(is_gateway("10.42.2.1") && !is_gateway("10.42.2.2"));
}

#[test]
fn external_addresses_lead_into_the_cluster_by_their_ports() {
    let view = view_of(&[
        json!({"kind": "Service", "metadata": {"name": "web", "namespace": "shop"}, "spec": {
        "externalIPs": ["192.0.2.7", "fd00::7"], "ports": [{"port": 80}, {"port": 443}]}}),
    ]);
    let plane = testing::plane(view.clone(), World::default(), None);
    assert_eq!(
        external(&plane, &view),
        [
            ("192.0.2.7".parse().unwrap(), 80),
            ("192.0.2.7".parse().unwrap(), 443)
        ]
    );
}

#[test]
fn no_rule_redirects_the_own_ports_of_a_member_or_a_node() {
    let service = json!({"kind": "Service", "metadata": {"name": "web", "namespace": "shop"}, "spec": {
        "externalIPs": ["127.0.0.1", "192.0.2.1", "192.0.2.2"],
        "ports": [{"port": 22}, {"port": 6443}, {"port": 5353, "protocol": "UDP"}]}});
    let view = view_of(&[service, node("a", "10.42.0.0/24", "x", "192.0.2.1")]);
    let plane = testing::plane(view.clone(), World::default(), None);
    assert_eq!(external(&plane, &view), []);
    assert_eq!(datagrams(&plane, &view), BTreeSet::new());
}
