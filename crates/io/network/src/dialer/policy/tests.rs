//! A table of policies, and of the connections that they allow.

use serde_json::json;

use super::*;
use crate::testing::view_of;

/// Pods `web` and `db` in `shop`, `web` in `other`; and these policies in `shop`.
fn world(specs: &[Value]) -> View {
    let namespace = |name: &str| json!({"kind": "Namespace", "metadata": {"name": name, "labels": {"name": name}}});
    let pod = |namespace: &str, name: &str, last: u8| {
        json!({
            "kind": "Pod",
            "metadata": {"name": name, "namespace": namespace, "uid": format!("{namespace}-{name}"), "labels": {"app": name}},
            "spec": {"containers": [{"name": "c", "ports": [
                {"name": "http", "containerPort": 3000}, {"name": "http", "containerPort": 3001, "protocol": "UDP"}]}]},
            "status": {"podIP": format!("10.42.0.{last}")},
        })
    };
    let mut host = pod("shop", "host", 9);
    host["spec"]["hostNetwork"] = true.into();
    let mut objects = vec![
        namespace("shop"),
        namespace("other"),
        pod("shop", "web", 1),
        pod("shop", "db", 2),
        pod("other", "web", 3),
        host,
    ];
    for (index, spec) in specs.iter().enumerate() {
        objects.push(json!({"kind": "NetworkPolicy", "metadata": {"name": format!("p{index}"), "namespace": "shop"}, "spec": spec}));
    }
    view_of(&objects)
}

fn end(text: &str) -> End {
    match text {
        "node" => End::Node,
        text => text
            .parse()
            .map_or_else(|_| End::Pod(Uid::from(text)), End::Address),
    }
}

/// Each connection is written `from > to:port`, with a `/udp` suffix for UDP and a `!` prefix if it
/// is denied.
#[track_caller]
fn check_all(specs: &[Value], connections: &[&str]) {
    let view = world(specs);
    for connection in connections {
        let (expected, text) = connection
            .strip_prefix('!')
            .map_or((true, *connection), |rest| (false, rest));
        let (from, to) = text.split_once(" > ").unwrap();
        let (to, protocol) = to
            .strip_suffix("/udp")
            .map_or((to, Protocol::Tcp), |to| (to, Protocol::Udp));
        let (to, port) = to.rsplit_once(':').unwrap();
        let found = check(&view, &end(from), &end(to), port.parse().unwrap(), protocol);
        assert_eq!(found.is_ok(), expected, "{connection}: {found:?}");
    }
}

#[test]
fn two_pods_are_separate_unless_each_may_use_all_ports_of_the_other() {
    let from_web = json!([{"podSelector": {"matchLabels": {"app": "web"}}}]);
    let of_db =
        |rule: Value| json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]});
    let no_egress = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    for (specs, other, expected) in [
        (vec![], "shop-web", false),
        (vec![of_db(json!({"from": from_web}))], "shop-web", false),
        (vec![of_db(json!({"from": from_web}))], "other-web", true),
        (
            vec![of_db(json!({"ports": [{"port": 1}]}))],
            "shop-web",
            true,
        ),
        (vec![no_egress], "other-web", true),
    ] {
        let view = world(&specs);
        let [db, other] = ["shop-db", other].map(|uid| view.by_uid(&uid.into()).unwrap());
        assert_eq!(separates(&view, db, other), expected, "{specs:?}");
        assert_eq!(separates(&view, other, db), expected, "{specs:?}");
    }
}

#[test]
fn without_policies_everything_is_allowed() {
    check_all(
        &[],
        &[
            "other-web > shop-db:5432",
            "shop-db > 192.0.2.1:80",
            "203.0.113.1 > shop-web:80",
        ],
    );
}

#[test]
fn a_policy_without_rules_lets_nothing_in_but_what_comes_from_the_node() {
    let deny = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]});
    check_all(
        &[deny],
        &[
            "!shop-web > shop-db:1",
            "!192.0.2.1 > shop-db:1",
            "node > shop-db:1",
            "shop-db > shop-web:1",
            "shop-db > 192.0.2.1:1",
            "shop-db > shop-db:1",
            "other-web > shop-web:1",
        ],
    );
}

#[test]
fn an_empty_rule_lets_everything_in() {
    let allow = json!({"podSelector": {}, "ingress": [{}], "policyTypes": ["Ingress"]});
    check_all(
        &[allow],
        &["shop-web > shop-db:1", "192.0.2.1 > shop-db:1/udp"],
    );
}

#[test]
fn what_any_policy_allows_is_allowed() {
    let deny = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    let allow = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": 5432}]}]});
    check_all(
        &[deny, allow],
        &[
            "shop-web > shop-db:5432",
            "!shop-web > shop-db:5433",
            "!shop-web > shop-db:5432/udp",
            "!other-web > shop-db:5432",
            "!shop-db > shop-web:80",
        ],
    );
}

#[test]
fn peers_are_pods_of_the_own_namespace_or_of_selected_ones() {
    let from = |peer: Value| json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{"from": [peer]}]});
    let other = json!({"matchLabels": {"name": "other"}});
    check_all(
        &[from(json!({"podSelector": {}}))],
        &[
            "shop-web > shop-db:1",
            "!other-web > shop-db:1",
            "!192.0.2.1 > shop-db:1",
        ],
    );
    check_all(
        &[from(json!({"namespaceSelector": other}))],
        &["other-web > shop-db:1", "!shop-web > shop-db:1"],
    );
    check_all(
        &[from(json!({"namespaceSelector": {}}))],
        &[
            "other-web > shop-db:1",
            "shop-web > shop-db:1",
            "!10.9.9.9 > shop-db:1",
        ],
    );
    let both = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}});
    check_all(&[from(both)], &["!other-web > shop-db:1"]);
}

#[test]
fn ranges_of_addresses_have_exceptions_and_hold_pods_too() {
    let block = json!({"cidr": "10.42.0.0/16", "except": ["10.42.0.3/32"]});
    let policy = json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{"from": [{"ipBlock": block}]}]});
    check_all(
        &[policy],
        &[
            "shop-web > shop-db:1",
            "!other-web > shop-db:1",
            "10.42.7.7 > shop-db:1",
            "!192.0.2.1 > shop-db:1",
        ],
    );
}

#[test]
fn ports_are_numbers_ranges_or_names_of_the_target() {
    let ports = |ports: Value| json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{ "ports": ports }]});
    check_all(
        &[ports(json!([{"port": 80, "endPort": 90}]))],
        &[
            "shop-web > shop-db:80",
            "shop-web > shop-db:90",
            "!shop-web > shop-db:91",
        ],
    );
    check_all(
        &[ports(json!([{"port": "http"}]))],
        &["shop-web > shop-db:3000", "!shop-web > shop-db:3001"],
    );
    check_all(
        &[ports(json!([{"port": "http", "protocol": "UDP"}]))],
        &[
            "shop-web > shop-db:3001/udp",
            "!shop-web > shop-db:3000/udp",
        ],
    );
    check_all(
        &[ports(json!([{"protocol": "UDP"}]))],
        &["shop-web > shop-db:7/udp", "!shop-web > shop-db:7"],
    );
    check_all(
        &[ports(json!([{"protocol": "SCTP"}]))],
        &["!shop-web > shop-db:7"],
    );
}

#[test]
fn egress_is_about_what_the_pod_opens() {
    let policy = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Egress"], "egress": [
        {"to": [{"podSelector": {"matchLabels": {"app": "db"}}}], "ports": [{"port": "http"}]},
        {"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]},
    ]});
    check_all(
        &[policy],
        &[
            "shop-web > shop-db:3000",
            "!shop-web > shop-db:22",
            "shop-web > 192.0.2.7:443",
            "!shop-web > 198.51.100.1:443",
            "other-web > shop-web:1",
            "shop-web > shop-web:9",
            "!shop-web > other-web:3000",
        ],
    );
}

#[test]
fn both_egress_and_ingress_policies_apply() {
    let egress = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Egress"], "egress": [{}]});
    let ingress =
        json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]});
    check_all(
        &[egress, ingress],
        &["!shop-web > shop-db:1", "shop-web > other-web:1"],
    );
}

#[test]
fn a_pod_with_the_hosts_network_is_its_node() {
    let policy = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    check_all(
        &[policy],
        &["shop-host > 192.0.2.1:1", "192.0.2.1 > shop-host:1"],
    );
}

#[test]
fn a_denial_names_the_policy() {
    let view = world(&[json!({"podSelector": {}, "policyTypes": ["Ingress"]})]);
    let denied = check(&view, &end("other-web"), &end("shop-db"), 1, Protocol::Tcp).unwrap_err();
    assert_eq!(
        denied.to_string(),
        "NetworkPolicy shop/p0 allows no such ingress connection"
    );
}

#[test]
fn ranges_are_of_both_versions() {
    for (range, address, expected) in [
        ("10.0.0.0/8", "10.255.0.1", true),
        ("10.0.0.0/8", "11.0.0.1", false),
        ("0.0.0.0/0", "1.2.3.4", true),
        ("fd00::/8", "fd12::1", true),
        ("fd00::/8", "10.0.0.1", false),
        ("::/0", "fe80::1", true),
        ("nonsense", "1.2.3.4", false),
    ] {
        assert_eq!(
            is_within(range, address.parse().unwrap()),
            expected,
            "{range} {address}"
        );
    }
}

#[test]
fn the_rules_of_policies_are_addresses_and_ports() {
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [
            {"from": [{"podSelector": {"matchLabels": {"app": "web"}}}, {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.7/32"]}}],
             "ports": [{"port": "http"}, {"port": 80, "endPort": 90}, {"protocol": "UDP"}]},
        ],
        "egress": [{"to": [{"namespaceSelector": {"matchLabels": {"name": "other"}}}], "ports": [{"port": "http"}]}, {}]});
    let view = world(&[spec]);
    let pod = |uid: &str| view.by_uid(&Uid::from(uid)).unwrap();
    let address = |last: u8| Ipv4Addr::new(10, 42, 0, last);
    let open = Opening {
        peers: Some((
            BTreeSet::from([address(1)]),
            vec![("192.0.2.0/24".into(), vec!["192.0.2.7/32".into()])],
        )),
        ports: Some(vec![
            (Protocol::Tcp, 3000, 3000),
            (Protocol::Tcp, 80, 90),
            (Protocol::Udp, 0, u16::MAX),
        ]),
    };
    assert_eq!(openings(&view, pod("shop-db"), "ingress"), Some(vec![open]));
    let named = Opening {
        peers: Some((BTreeSet::from([address(3)]), Vec::new())),
        ports: Some(vec![(Protocol::Tcp, 3000, 3000)]),
    };
    assert_eq!(
        openings(&view, pod("shop-db"), "egress"),
        Some(vec![named, Opening::default()])
    );
    assert_eq!(openings(&view, pod("shop-web"), "ingress"), None);
    assert_eq!(about(&view, pod("shop-db")).count(), 2);
    let here: Vec<IpAddr> = pods_in(&view, |address| address != IpAddr::from([10, 42, 0, 3]))
        .map(|(_, at)| at)
        .collect();
    assert_eq!(
        here,
        [IpAddr::V4(address(2)), address(1).into()],
        "those of the host's network are the host"
    );
}

#[test]
fn a_pod_that_runs_on_after_its_forced_deletion_does_not_escape_the_policies() {
    let isolate = |direction: &str| [json!({"podSelector": {}, "policyTypes": [direction]})];
    check_all(
        &isolate("Egress"),
        &[
            "!deleted > 192.0.2.1:80",
            "!deleted > other-web:80",
            "other-web > deleted:80",
        ],
    );
    check_all(
        &isolate("Ingress"),
        &[
            "!other-web > deleted:80",
            "node > deleted:80",
            "deleted > 192.0.2.1:80",
        ],
    );
}

#[test]
fn a_policy_that_cannot_be_decoded_isolates_its_namespace() {
    let unreadable =
        json!({"podSelector": {}, "ingress": [{"ports": [{"port": 1, "endPort": 70_000}]}]});
    check_all(
        &[unreadable],
        &[
            "!other-web > shop-db:80",
            "!shop-db > 192.0.2.1:80",
            "other-web > 192.0.2.1:80",
        ],
    );
}

#[test]
fn an_address_that_a_worker_reports_is_exempt_from_policies_only_on_that_worker() {
    let node = |name: &str, role: &str, address: &str| {
        json!({
            "kind": "Node",
            "metadata": {"name": name, "labels": {format!("node-role.kubernetes.io/{role}"): ""}},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]},
        })
    };
    let view = view_of(&[
        node("here", "worker", "192.0.2.1"),
        node("member", "control-plane", "192.0.2.2"),
        node("worker", "worker", "198.51.100.1"),
    ]);
    let plane = crate::testing::plane(view.clone(), crate::dialer::tests::World::default(), None);
    let is_exempt = |address: &str| {
        matches!(
            crate::dialer::end_at(&plane, &view, address.parse().unwrap()),
            End::Node
        )
    };
    assert_eq!(
        ["192.0.2.1", "192.0.2.2", "198.51.100.1"].map(is_exempt),
        [true, true, false]
    );
}

/// The pod `far` has an overflow address of its node, and `liar` claims one of another node.
fn overflowing(spec: &Value) -> View {
    let pod = |name: &str, address: &str| {
        json!({
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "shop", "uid": name, "labels": {"app": name}},
            "spec": {"nodeName": "there"},
            "status": {"podIP": address},
        })
    };
    view_of(&[
        json!({"kind": "Node", "metadata": {"name": "there"}, "spec": {"podCIDR": "10.42.1.0/24"}}),
        pod("db", "10.42.1.128"),
        pod("far", "250.2.0.1"),
        pod("liar", "250.4.0.1"),
        json!({"kind": "NetworkPolicy", "metadata": {"name": "p", "namespace": "shop"}, "spec": spec}),
    ])
}

#[test]
fn a_range_that_covers_a_pod_cidr_also_covers_the_overflow_addresses_of_its_node() {
    for (block, is_allowed) in [
        (json!({"cidr": "10.42.0.0/16"}), true),
        (json!({"cidr": "10.42.1.0/24"}), true),
        (json!({"cidr": "250.2.0.1/32"}), true),
        (json!({"cidr": "10.42.2.0/24"}), false),
        (json!({"cidr": "10.42.1.128/32"}), false),
        (
            json!({"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}),
            false,
        ),
    ] {
        let view = overflowing(&json!({
            "podSelector": {"matchLabels": {"app": "db"}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"ipBlock": block}]}],
        }));
        let found = check(&view, &end("far"), &end("db"), 80, Protocol::Tcp);
        assert_eq!(found.is_ok(), is_allowed, "{block}");
    }
}

#[test]
fn an_overflow_address_leads_only_to_a_pod_of_the_node_that_it_belongs_to() {
    let view = overflowing(&json!({"podSelector": {}}));
    let plane = crate::testing::plane(view.clone(), crate::dialer::tests::World::default(), None);
    let end_at = |address: &str| crate::dialer::end_at(&plane, &view, address.parse().unwrap());
    assert_eq!(end_at("250.2.0.1"), end("far"));
    assert_ne!(end_at("250.4.0.1"), end("liar"));
    assert!(plane.is_in_cluster("250.4.0.1".parse().unwrap()));
}
