//! Generates the `nft -f` input for Coracle's nftables table, which redirects cluster traffic to
//! this process. This module does no I/O.
//!
//! The rules name nothing outside the table. They redirect only the host and its containers, never
//! traffic from other machines.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use super::host_ports::ClosedPorts;
use super::policy_rules::{self, PodRules};
use super::queue::{QUEUED, REFUSED};
use crate::Range;

/// The name of Coracle's table.
pub(crate) const TABLE: &str = "coracle";
/// The priority of the NAT chains, which run before Docker's.
const NAT: i32 = -105;
/// The priority of the marking chains. They run before iptables' `raw` table, which queues the
/// marked packets. Connection tracking comes later, so it finds the entry that a verdict creates.
const MARKING: i32 = -305;

/// The ranges to redirect, and their target ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The ranges of services and pods.
    pub(crate) cluster: Vec<Range>,
    /// External addresses of services, each with its ports.
    pub(crate) external: Vec<(Ipv4Addr, u16)>,
    /// The ranges of the containers on this host, which are reachable without redirection.
    pub(crate) bridges: Vec<Range>,
    /// The ranges that other programs or clusters route, which are never redirected. They may overlap.
    pub(crate) neighbors: Vec<Range>,
    /// The policies between containers, and between them and the outside.
    pub(crate) rules: Vec<PodRules>,
    /// The ports of containers that unknown networks must not reach.
    pub(crate) host_ports: ClosedPorts,
    /// The port on which this process accepts connections.
    pub(crate) tcp: u16,
    /// A port of this process that does not listen.
    pub(crate) closed: u16,
    /// The port on which this process receives datagrams for any destination.
    pub(crate) udp: u16,
    /// The UDP destinations with a dedicated socket, and that socket's port.
    pub(crate) datagrams: Vec<((Ipv4Addr, u16), u16)>,
}

/// Returns a script that replaces the whole table.
pub(crate) fn ruleset(plan: &Plan) -> String {
    // Declare the table first, so that `delete` succeeds even if it did not exist.
    let mut text =
        format!("table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{\n");
    let cluster = join(&plan.cluster);
    set(&mut text, "cluster", "ipv4_addr", "interval", &cluster);
    set(
        &mut text,
        "bridges",
        "ipv4_addr",
        "interval",
        &join(&plan.bridges),
    );
    set(
        &mut text,
        "neighbours",
        "ipv4_addr",
        "interval; auto-merge",
        &join(&plan.neighbors),
    );
    let gateways: Vec<Ipv4Addr> = plan.bridges.iter().map(|bridge| bridge.gateway()).collect();
    set(&mut text, "gateways", "ipv4_addr", "", &join(&gateways));
    let external: Vec<String> = plan
        .external
        .iter()
        .map(|(address, port)| format!("{address} . {port}"))
        .collect();
    set(
        &mut text,
        "external",
        "ipv4_addr . inet_service",
        "",
        &external.join(", "),
    );

    let led: Vec<String> = plan
        .datagrams
        .iter()
        .map(|((address, port), to)| format!("{address} . {port} : {to}"))
        .collect();
    let elements = if led.is_empty() {
        String::new()
    } else {
        format!(" elements = {{ {} }};", led.join(", "))
    };
    let _ = writeln!(
        text,
        "  map ports {{ type ipv4_addr . inet_service : inet_service;{elements} }}"
    );

    // The reverse path check excludes packets with a spoofed source address.
    let from_container = "ip saddr @bridges fib saddr . iif oif exists";
    let to_own = "meta l4proto udp redirect to :ip daddr . udp dport map @ports";
    // Containers on one bridge reach each other directly. Only their DNS traffic is redirected.
    let within = plan
        .bridges
        .iter()
        .map(|bridge| format!("ip saddr {bridge} ip daddr {bridge}"))
        .collect();
    for (name, hook, from, direct) in [
        ("containers", "prerouting", from_container, within),
        ("host", "output", "", vec!["ip daddr @bridges".to_owned()]),
    ] {
        let connections = |text: &mut String, action: &str| {
            for packets in &direct {
                let _ = writeln!(text, "    {packets} return");
            }
            let _ = writeln!(text, "    ip daddr @neighbours return");
            let _ = writeln!(
                text,
                "    {from} ip daddr @cluster meta l4proto tcp {action}"
            );
            let _ = writeln!(text, "    {from} ip daddr . tcp dport @external {action}");
        };
        chain(
            &mut text,
            &format!("{name}_syn"),
            &format!("type filter hook {hook} priority {MARKING}"),
            |text| {
                // Leave another program's mark alone, because it may select the packet's route.
                text.push_str(
                    "    tcp flags & (syn | ack) != syn return\n    meta mark != 0 return\n",
                );
                connections(text, &format!("meta mark set {QUEUED}"));
            },
        );
        chain(
            &mut text,
            name,
            &format!("type nat hook {hook} priority {NAT}"),
            |text| {
                // On a bridge, the reset of `reject` would skip the translation.
                let _ = writeln!(
                    text,
                    "    meta mark {REFUSED} meta l4proto tcp redirect to :{}",
                    plan.closed
                );
                let _ = writeln!(text, "    {from} {to_own}");
                let _ = writeln!(
                    text,
                    "    ip saddr @bridges ip daddr @gateways tcp dport 53 redirect to :{}",
                    plan.tcp
                );
                connections(text, &format!("redirect to :{}", plan.tcp));
                let _ = writeln!(
                    text,
                    "    {from} ip daddr @cluster meta l4proto udp redirect to :{}",
                    plan.udp
                );
            },
        );
    }
    policy_rules::write(&mut text, &plan.rules);
    plan.host_ports.write(&mut text);
    text.push_str("}\n");
    text
}

fn join(items: &[impl ToString]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

fn set(text: &mut String, name: &str, kind: &str, flags: &str, elements: &str) {
    let _ = write!(text, "  set {name} {{ type {kind};");
    if !flags.is_empty() {
        let _ = write!(text, " flags {flags};");
    }
    if !elements.is_empty() {
        let _ = write!(text, " elements = {{ {elements} }};");
    }
    text.push_str(" }\n");
}

pub(super) fn chain(text: &mut String, name: &str, hook: &str, rules: impl FnOnce(&mut String)) {
    let _ = writeln!(text, "  chain {name} {{\n    {hook}; policy accept;");
    rules(text);
    text.push_str("  }\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> Plan {
        let range = |text: &str| Range::parse(text).unwrap();
        Plan {
            cluster: vec![range("10.42.0.0/16"), range("10.43.0.0/16")],
            external: vec![(Ipv4Addr::new(192, 0, 2, 7), 80)],
            bridges: vec![range("10.42.1.0/24").lower_half()],
            neighbors: vec![range("10.42.7.0/25")],
            rules: Vec::new(),
            host_ports: ClosedPorts::default(),
            tcp: 4001,
            closed: 4000,
            udp: 4002,
            datagrams: vec![((Ipv4Addr::new(10, 43, 0, 10), 53), 4003)],
        }
    }

    #[test]
    fn the_table_is_replaced_as_a_whole_and_names_nothing_else() {
        let text = ruleset(&plan());
        assert!(
            text.starts_with(
                "table inet coracle\ndelete table inet coracle\ntable inet coracle {\n"
            ),
            "{text}"
        );
        assert_eq!(text.matches("table ").count(), 3);
        assert!(
            text.contains(
                "set bridges { type ipv4_addr; flags interval; elements = { 10.42.1.0/25 }; }"
            ),
            "{text}"
        );
        assert!(
            text.contains(
                "set neighbours { type ipv4_addr; flags interval; auto-merge; elements = { 10.42.7.0/25 }; }"
            ),
            "{text}"
        );
        assert_eq!(
            text.matches("ip daddr @neighbours return").count(),
            4,
            "{text}"
        );
        assert!(
            text.contains("set gateways { type ipv4_addr; elements = { 10.42.1.1 }; }"),
            "{text}"
        );
        assert!(
            text.contains("ip saddr 10.42.1.0/25 ip daddr 10.42.1.0/25 return"),
            "{text}"
        );
        assert!(
            text.contains("elements = { 10.43.0.10 . 53 : 4003 };"),
            "{text}"
        );
    }

    #[test]
    fn without_containers_only_the_host_is_routed() {
        let text = ruleset(&Plan {
            bridges: Vec::new(),
            external: Vec::new(),
            ..plan()
        });
        assert!(
            text.contains("set bridges { type ipv4_addr; flags interval; }"),
            "{text}"
        );
        assert!(
            text.contains("ip daddr @cluster meta l4proto tcp redirect to :4001"),
            "{text}"
        );
    }
}
