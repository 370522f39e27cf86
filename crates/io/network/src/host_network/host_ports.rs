//! Closes the host ports of containers in unknown networks. The Engine serves them, so the checks of
//! [`crate::exposure`] never see their clients.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use coracle_api::resources::PODS;
use coracle_api::typed::{HostPort, Pod, PortProtocol};
use coracle_store::View;

use super::ruleset::chain;
use crate::exposure::LocalNetwork;

/// The chain's priority: after connection tracking, and before the Engine's address translation.
const PRIORITY: i32 = -150;

/// The host ports of a node's pods, and the interfaces on which they are closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClosedPorts {
    interfaces: BTreeSet<String>,
    ports: BTreeSet<HostPort>,
}

impl ClosedPorts {
    pub(super) fn of(view: &View, node: &str, unknown: &[LocalNetwork]) -> Self {
        if unknown.is_empty() {
            return Self::default();
        }
        let mut ports = BTreeSet::new();
        for pod in view.indexed(&PODS, "spec.nodeName", node) {
            ports.extend(Pod(&pod.value(None)).spec().host_ports());
        }
        let interfaces = unknown.iter().map(|it| it.interface.clone()).collect();
        Self { interfaces, ports }
    }

    /// Adds a chain to the table. Replies to the connections that this machine opens still pass.
    pub(super) fn write(&self, text: &mut String) {
        if self.interfaces.is_empty() {
            return;
        }
        let hook = format!("type filter hook prerouting priority {PRIORITY}");
        chain(text, "unknown_networks", &hook, |text| {
            for interface in &self.interfaces {
                let inbound = format!("iifname {interface:?} ct direction original");
                // A neighbor can also route to a container's own address through this machine.
                let _ = writeln!(text, "    {inbound} ip daddr @bridges drop");
                for port in &self.ports {
                    let protocol = match port.protocol {
                        PortProtocol::Tcp => "tcp",
                        PortProtocol::Udp => "udp",
                        PortProtocol::Sctp => "sctp",
                    };
                    let _ = writeln!(text, "    {inbound} {protocol} dport {} drop", port.number);
                }
            }
        });
    }
}
