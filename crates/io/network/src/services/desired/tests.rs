//! Tests port selection against a store's view.

use coracle_api::{Attributes, canonical_json};
use coracle_base::Timestamp;
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};
use serde_json::{Value, json};

use super::*;

fn view(services: &[Value]) -> View {
    let mut store = Store::new(StoreOptions::default());
    let put = |object: &Value| {
        let key = ObjectKey::new(
            SERVICES,
            "shop",
            object["metadata"]["name"].as_str().unwrap(),
        );
        Write::Put {
            key,
            body: canonical_json(object).into(),
            attributes: Attributes::new(),
        }
    };
    let transaction = Transaction {
        writes: services.iter().map(put).collect(),
        ..Transaction::default()
    };
    store
        .apply(
            1,
            &Entry {
                time: Timestamp::EPOCH,
                transactions: vec![transaction],
            },
        )
        .remove(0)
        .unwrap();
    store.view()
}

fn service(name: &str, created: &str, spec: Value) -> Value {
    let time = format!("2026-11-22T10:00:{created}Z");
    json!({"metadata": {"name": name, "namespace": "shop", "creationTimestamp": time}, "spec": spec})
}

#[track_caller]
fn check(services: &[Value], address: &str, expected: &[&str]) -> DesiredPorts {
    let own = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
    let reserved = ReservedPorts {
        members: vec![([192, 0, 2, 2], 6443).into()],
    };
    let desired = desired(
        &view(services),
        address.parse().unwrap(),
        &own,
        &reserved,
        usize::MAX,
    );
    let one = |(host_port, behind): (&HostPort, &PortTarget)| {
        let protocol = if host_port.protocol == Protocol::Tcp {
            "tcp"
        } else {
            "udp"
        };
        let name = format!("{}:{}", behind.service.name, behind.port);
        format!(
            "{protocol} {}:{} {} {name}",
            host_port.address,
            host_port.port,
            behind.purpose.name()
        )
    };
    assert_eq!(
        desired.host_ports.iter().map(one).collect::<Vec<_>>(),
        expected
    );
    desired
}

#[test]
fn no_service_gets_the_port_of_ssh_or_of_a_member() {
    let ports = json!([{"port": 22}, {"port": 6443}, {"port": 5353, "protocol": "UDP"}, {"port": 22, "protocol": "UDP"}]);
    let spec = json!({"type": "LoadBalancer", "externalIPs": ["192.0.2.1"], "ports": ports});
    let open = [
        "udp 0.0.0.0:22 load balancer port web:22",
        "udp 192.0.2.1:22 external port web:22",
    ];
    let desired = check(&[service("web", "00", spec)], "0.0.0.0", &open);
    assert!(
        desired.conflicts.len() == 6
            && desired
                .conflicts
                .iter()
                .all(|(_, _, owner)| owner.is_none())
    );
}

#[test]
fn node_ports_are_opened_for_both_protocols() {
    let spec = json!({"type": "NodePort", "ports": [
        {"port": 80, "nodePort": 30080}, {"port": 53, "nodePort": 30053, "protocol": "UDP"},
        {"port": 9, "nodePort": 30009, "protocol": "SCTP"},
    ]});
    check(
        &[service("web", "00", spec)],
        "0.0.0.0",
        &[
            "udp 0.0.0.0:30053 node port web:53",
            "tcp 0.0.0.0:30080 node port web:80",
        ],
    );
}

#[test]
fn a_load_balancers_ports_are_opened_unless_somebody_else_balances_it() {
    let spec = |class: Value| {
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30999,
            "loadBalancerClass": class, "loadBalancerSourceRanges": ["192.0.2.0/24"], "ports": [{"port": 80}]})
    };
    let desired = check(
        &[
            service("web", "00", spec(Value::Null)),
            service("other", "00", spec("example.com/lb".into())),
        ],
        "0.0.0.0",
        &[
            "tcp 0.0.0.0:80 load balancer port web:80",
            "tcp 0.0.0.0:30999 health check node port other:0",
        ],
    );
    let balanced = desired
        .host_ports
        .values()
        .find(|behind| behind.purpose == Purpose::LoadBalancer)
        .unwrap();
    assert_eq!(*balanced.sources, ["192.0.2.0/24"]);
}

#[test]
fn the_older_service_wins_a_port_conflict() {
    let spec = || json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    let desired = check(
        &[service("a", "09", spec()), service("b", "01", spec())],
        "0.0.0.0",
        &["tcp 0.0.0.0:80 load balancer port b:80"],
    );
    let (host_port, behind, owner) = &desired.conflicts[0];
    assert_eq!(
        (
            host_port.port,
            &*behind.service.name,
            &*owner.as_ref().unwrap().name
        ),
        (80, "a", "b")
    );
}

#[test]
fn the_current_owner_wins_a_port_conflict_within_the_same_second() {
    let spec = || json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    let mut first = service("b", "01", spec());
    first["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    check(
        &[first, service("a", "01", spec())],
        "0.0.0.0",
        &["tcp 0.0.0.0:80 load balancer port b:80"],
    );
}

#[test]
fn external_addresses_of_this_machine_are_opened_where_node_ports_are_for_others_too() {
    let spec = json!({"type": "ClusterIP", "externalIPs": ["192.0.2.1", "192.0.2.2"], "ports": [{"port": 80}]});
    let services = [service("web", "00", spec)];
    check(
        &services,
        "0.0.0.0",
        &["tcp 192.0.2.1:80 external port web:80"],
    );
    check(&services, "127.0.0.1", &[]);
}

#[test]
fn the_youngest_service_loses_ports_when_the_machine_has_no_room() {
    let spec = |first: u16| json!({"type": "LoadBalancer", "ports": [{"port": first}, {"port": first + 1}]});
    let view = view(&[
        service("new", "02", spec(80)),
        service("old", "01", spec(90)),
    ]);
    let desired = desired(
        &view,
        "127.0.0.1".parse().unwrap(),
        &BTreeSet::new(),
        &ReservedPorts::default(),
        3,
    );
    assert_eq!(
        desired
            .host_ports
            .keys()
            .map(|host_port| host_port.port)
            .collect::<Vec<_>>(),
        [80, 90, 91]
    );
    assert_eq!(
        desired.over_limit,
        BTreeSet::from([ObjectKey::new(SERVICES, "shop", "new")])
    );
}

#[test]
fn udp_and_port_53_are_opened_on_each_address() {
    let ports = json!([{"port": 53}, {"port": 80}, {"port": 123, "protocol": "UDP"}]);
    let view = view(&[service(
        "web",
        "00",
        json!({"type": "LoadBalancer", "ports": ports}),
    )]);
    let own = ["192.0.2.1", "192.0.2.2", "fd00::1"]
        .map(|address| address.parse().unwrap())
        .into();
    let reserved = ReservedPorts {
        members: Vec::new(),
    };
    let with = |room| {
        desired(&view, [0, 0, 0, 0].into(), &own, &reserved, room).on_each_address(&own, room)
    };
    let open: Vec<_> = with(5)
        .host_ports
        .keys()
        .map(|host_port| format!("{}:{}", host_port.address, host_port.port))
        .collect();
    assert_eq!(
        open,
        [
            "0.0.0.0:80",
            "192.0.2.1:53",
            "192.0.2.1:123",
            "192.0.2.2:53",
            "192.0.2.2:123"
        ]
    );
    assert_eq!((with(4).host_ports.len(), with(4).over_limit.len()), (4, 1));
}
