//! Translates NetworkPolicies into nftables rules for traffic that bypasses the Dialer: between
//! containers on one bridge, and between containers and the outside.
//!
//! If the node cannot install them, the policies get Events.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use coracle_api::events::{EventRecord, EventType};
use coracle_api::resources::{NAMESPACES, NETWORK_POLICIES, PODS};
use coracle_api::{ObjectKey, Revision};
use coracle_base::Collect as _;
use coracle_store::View;

use super::queue::{FORWARDED, QUEUED};
use crate::dialer::{self, Opening, Protocol};
use crate::reporter::Reporter;
use crate::{DataPlane, Range};

/// The maximum number of addresses in one rule. A larger rule allows nothing and logs a warning.
const ADDRESSES_MAX: usize = 4_096;
/// The component that reports the Events.
const COMPONENT: &str = "network-policy";

/// The rules for a local container pod that policies select.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodRules {
    address: Ipv4Addr,
    /// The allowed ingress and egress. `None` allows all traffic.
    ingress: Option<Vec<Opening>>,
    egress: Option<Vec<Opening>>,
}

/// The revisions that the policy rules depend on.
pub(super) fn changes(view: &View) -> [Revision; 3] {
    // Without policies, changes to pods and namespaces need not wake the caller.
    if view.count(&NETWORK_POLICIES, None) == 0 {
        return [
            view.last_change(&NETWORK_POLICIES),
            Revision(0),
            Revision(0),
        ];
    }
    [NETWORK_POLICIES, PODS, NAMESPACES].map(|resource| view.last_change(&resource))
}

/// The policy rules of the containers on these bridges.
pub(super) fn of(view: &View, bridges: &[Range]) -> Vec<PodRules> {
    if view.count(&NETWORK_POLICIES, None) == 0 {
        return Vec::new();
    }
    let here = |address: IpAddr| bridges.iter().any(|bridge| bridge.contains(address));
    let pod_rules = |(pod, address)| {
        let IpAddr::V4(address) = address else {
            return None;
        };
        let [ingress, egress] =
            ["ingress", "egress"].map(|direction| dialer::openings(view, pod, direction));
        (ingress.is_some() || egress.is_some()).then_some(PodRules {
            address,
            ingress,
            egress,
        })
    };
    let mut rules: Vec<PodRules> = dialer::pods_in(view, here).filter_map(pod_rules).collect();
    rules.sort_unstable_by_key(|pod_rules| pod_rules.address);
    rules
}

/// Writes one chain for each isolated direction of a pod, and the chain that jumps to them.
pub(super) fn write(text: &mut String, rules: &[PodRules]) {
    if rules.is_empty() {
        return;
    }
    let mut jumps = String::new();
    for PodRules {
        address,
        ingress,
        egress,
    } in rules
    {
        let name = format!("{:08x}", u32::from(*address));
        // The sender's policies come first, as in the Dialer.
        for (direction, from, to, openings) in [
            ("out", "saddr", "daddr", egress),
            ("in", "daddr", "saddr", ingress),
        ] {
            let Some(openings) = openings else { continue };
            let _ = writeln!(text, "  chain {direction}_{name} {{");
            for opening in openings {
                lines(opening, to, text);
            }
            text.push_str("    meta l4proto tcp reject with tcp reset\n    reject\n  }\n");
            let _ = writeln!(jumps, "    ip {from} {address} jump {direction}_{name}");
        }
    }
    text.push_str("  chain policies {\n    type filter hook forward priority -5; policy accept;\n");
    // The Dialer has applied the policies to a SYN that it forwards. A SYN that has passed the queue
    // without a verdict gets here only through the entry of an earlier connection.
    let _ = writeln!(text, "    meta mark {FORWARDED} accept");
    let _ = writeln!(text, "    meta mark {QUEUED} drop");
    let _ = writeln!(text, "    ct state established,related accept\n{jumps}  }}");
}

/// Writes the rules for an opening. `side` is the field that holds the peer's address.
fn lines(opening: &Opening, side: &str, text: &mut String) {
    let mut peers = Vec::new();
    match &opening.peers {
        None => peers.push(String::new()),
        Some((addresses, _)) if addresses.len() > ADDRESSES_MAX => {
            tracing::warn!(
                addresses = addresses.len(),
                "a rule of a NetworkPolicy selects too many pods: it opens nothing"
            );
        }
        Some((addresses, ranges)) => {
            if !addresses.is_empty() {
                let all: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                peers.push(format!("ip {side} {{ {} }} ", all.join(", ")));
            }
            let range = |text: &String| Range::parse(text);
            for (network, except) in ranges {
                let Some(network) = range(network) else {
                    continue;
                };
                let without = except
                    .iter()
                    .filter_map(range)
                    .map(|except| format!("ip {side} != {except} "));
                peers.push(format!(
                    "ip {side} {network} {}",
                    without.collect::<String>()
                ));
            }
        }
    }
    // Use `return` and not `accept`, so that the other pod's chain is checked too.
    for peer in peers {
        let Some(ports) = &opening.ports else {
            let _ = writeln!(text, "    {peer}return");
            continue;
        };
        for (protocol, first, last) in ports {
            let protocol = if *protocol == Protocol::Tcp {
                "tcp"
            } else {
                "udp"
            };
            let _ = writeln!(text, "    {peer}{protocol} dport {first}-{last} return");
        }
    }
}

/// Reports Events on NetworkPolicies that this node cannot enforce.
#[derive(Debug)]
pub(super) struct Unenforced {
    plane: Arc<DataPlane>,
    reporter: Reporter,
    reported: BTreeSet<(ObjectKey, Revision)>,
}

impl Unenforced {
    pub(super) fn new(plane: &Arc<DataPlane>) -> Self {
        Self {
            plane: Arc::clone(plane),
            reporter: Reporter::new(plane, COMPONENT),
            reported: BTreeSet::new(),
        }
    }

    /// Reports why each policy that selects a container of this node is not fully enforced, once
    /// per version of the policy.
    pub(super) async fn report(&mut self, view: &View, reason: &str) {
        if view.count(&NETWORK_POLICIES, None) == 0 {
            self.reported.clear();
            return;
        }
        let bridge = super::own_bridge(view, &self.plane.node);
        let here = |address: IpAddr| bridge.is_some_and(|bridge| bridge.contains(address));
        let policies = dialer::pods_in(view, here)
            .flat_map(|(pod, _)| dialer::about(view, pod).cloned().collect::<Vec<_>>())
            .collect_set();
        let mut reported = BTreeSet::new();
        for key in policies {
            let Some(policy) = view.object(&key) else {
                continue;
            };
            let version = (key.clone(), policy.revision());
            if !self.reported.contains(&version) {
                let message = format!(
                    "node {} does not hold its containers to it among themselves and to the outside: {reason}",
                    self.plane.node
                );
                let uid = policy.metadata().uid.as_ref();
                let record =
                    EventRecord::new(&key, uid, EventType::Warning, "NotEnforced", message);
                self.reporter.report(&record).await;
            }
            reported.insert(version);
        }
        self.reported = reported;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_pod_has_a_chain_a_direction_that_ends_in_a_refusal() {
        let peers = (
            BTreeSet::from([Ipv4Addr::new(10, 42, 1, 5)]),
            vec![
                ("192.0.2.0/24".to_owned(), vec!["192.0.2.7/32".to_owned()]),
                ("fd00::/8".to_owned(), Vec::new()),
            ],
        );
        let opening = Opening {
            peers: Some(peers),
            ports: Some(vec![(Protocol::Tcp, 80, 90)]),
        };
        let pod_rules = PodRules {
            address: Ipv4Addr::new(10, 42, 1, 2),
            ingress: Some(vec![opening]),
            egress: Some(vec![Opening::default()]),
        };
        let mut text = String::new();
        write(&mut text, &[pod_rules]);
        assert_eq!(
            text,
            "  chain out_0a2a0102 {\n    return\n    meta l4proto tcp reject with tcp reset\n    reject\n  }\n  \
             chain in_0a2a0102 {\n    ip saddr { 10.42.1.5 } tcp dport 80-90 return\n    \
             ip saddr 192.0.2.0/24 ip saddr != 192.0.2.7/32 tcp dport 80-90 return\n    \
             meta l4proto tcp reject with tcp reset\n    reject\n  }\n  \
             chain policies {\n    type filter hook forward priority -5; policy accept;\n    \
             meta mark 1668219395 accept\n    meta mark 1668219393 drop\n    \
             ct state established,related accept\n    ip saddr 10.42.1.2 jump out_0a2a0102\n    \
             ip daddr 10.42.1.2 jump in_0a2a0102\n  }\n"
        );
        let mut nothing = String::new();
        write(&mut nothing, &[]);
        assert_eq!(nothing, "");
    }
}
