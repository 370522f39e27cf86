//! Ports on members' machines that no Service may use. A Service on one of them could cut off the
//! cluster or lock out the machine's owner.

use std::net::{IpAddr, SocketAddr};

use coracle_store::View;

use crate::DataPlane;
use crate::dialer::Protocol;
use crate::dns::MULTICAST_PORT;

/// The TCP port of SSH.
const SSH: u16 = 22;

/// The reserved ports, from the addresses at which the members listen.
#[derive(Debug, Default)]
pub(crate) struct ReservedPorts {
    pub(crate) members: Vec<SocketAddr>,
}

impl ReservedPorts {
    pub(crate) fn of(plane: &DataPlane) -> Self {
        Self {
            members: plane
                .api
                .member_addresses()
                .into_iter()
                .chain(plane.api_address)
                .collect(),
        }
    }

    /// Whether a port is reserved on every member's machine.
    pub(crate) fn has(&self, port: u16, protocol: Protocol) -> bool {
        match protocol {
            Protocol::Tcp => port == SSH || self.members.iter().any(|member| member.port() == port),
            Protocol::Udp => port == MULTICAST_PORT,
        }
    }

    /// Whether a destination is a reserved port of a member's machine. Other addresses have no
    /// reserved ports.
    pub(crate) fn covers(
        &self,
        plane: &DataPlane,
        view: &View,
        to: SocketAddr,
        protocol: Protocol,
    ) -> bool {
        let is_member = |address: IpAddr| self.members.iter().any(|member| member.ip() == address);
        let is_shared = || {
            view.settings()
                .shared_address()
                .is_some_and(|shared| to.ip() == shared)
        };
        self.has(to.port(), protocol)
            && (is_member(to.ip()) || is_shared() || plane.addresses.is_node(view, to.ip()))
    }
}
