//! Closes the cluster's ports in unknown networks.
//!
//! A member knows the networks in which it first had peers, those in which it has met a majority of
//! the voters, and those that its owner has allowed. Where it cannot tell routers apart, it must
//! also meet another voter each time that it returns to a known range.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use coracle_base::majority;
use coracle_disk::DataDirectory;
use coracle_engine::membership::known_networks::{KnownNetworks, NetworkId};
use coracle_network::exposure::LocalNetwork;
use tokio::time::{sleep, timeout};

use super::{Lan, POLL_INTERVAL, is_within};
use crate::credentials::CONTROL;

const FILE: &str = "networks.json";
/// The port of the discard service.
const DISCARD: u16 = 9;
/// Whether [`router_of`] works on this system.
const SEES_ROUTERS: bool = cfg!(target_os = "linux");
/// After such a gap between two checks, the machine has slept, and may be somewhere else.
const SLEEP_GAP: Duration = Duration::from_mins(1);

/// The networks that the machine has not left since the member last accepted them.
#[derive(Debug, Default)]
pub(super) struct Stay {
    /// The machine's IPv4 address in each.
    addresses: Vec<IpAddr>,
    /// By the wall clock, because the monotonic one may stop during sleep.
    checked: Option<SystemTime>,
}

impl Stay {
    fn update(&mut self, now: SystemTime, present: &[LocalNetwork]) {
        let before = self.checked.replace(now);
        let has_slept = before.is_some_and(|before| now > before + SLEEP_GAP);
        self.addresses
            .retain(|address| !has_slept && present.iter().any(|it| it.own.contains(address)));
    }

    fn insert(&mut self, network: &LocalNetwork) {
        if !self.contains(network) {
            self.addresses.extend(network.own.first());
        }
    }

    fn contains(&self, network: &LocalNetwork) -> bool {
        network.own.iter().any(|own| self.addresses.contains(own))
    }
}

/// Reads the known networks. If the file is damaged, no network is known.
pub(super) fn load(directory: &DataDirectory) -> Option<KnownNetworks> {
    let text = fs::read(directory.path().join(FILE));
    match text.and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(known) => Some(known),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, "cannot read {FILE}, so every network is unknown");
            Some(KnownNetworks::default())
        }
    }
}

impl Lan {
    /// Opens the ports in all networks that the machine is in now, and returns those that were
    /// closed.
    pub fn trust_networks(&self) -> Result<Vec<LocalNetwork>, coracle_disk::Error> {
        self.close_unknown_networks();
        let closed = self.exposure.closed.borrow().clone();
        for network in &closed {
            self.remember(network, &identify(network))?;
        }
        self.close_unknown_networks();
        Ok(closed)
    }

    pub(super) async fn follow_networks(&self) {
        loop {
            self.close_unknown_networks();
            let closed = self.exposure.closed.borrow().clone();
            for network in &closed {
                let id = identify(network);
                // The machine may move on while it dials.
                if self.has_enough_voters_in(network, &id).await && identify(network) == id {
                    self.remember_or_warn(network, &id);
                    self.close_unknown_networks();
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn close_unknown_networks(&self) {
        let mut open = Vec::new();
        let mut closed = Vec::new();
        // A sole member is its own majority wherever it goes.
        if !self.network.peer_table.others(self.network.me).is_empty() {
            let known = self.known.lock().clone();
            let present = self.local_networks();
            self.stay.lock().update(SystemTime::now(), &present);
            for network in present {
                let id = identify(&network);
                let is_certain = SEES_ROUTERS || self.stay.lock().contains(&network);
                if known
                    .as_ref()
                    .is_none_or(|known| is_certain && known.contains(&id))
                {
                    self.remember_or_warn(&network, &id);
                    open.push(network);
                } else {
                    closed.push(network);
                }
            }
        }
        *self.open.lock() = open;
        if *self.exposure.closed.borrow() != closed {
            self.exposure.closed.send_replace(closed);
        }
    }

    fn remember_or_warn(&self, network: &LocalNetwork, id: &NetworkId) {
        if let Err(error) = self.remember(network, id) {
            tracing::warn!(%error, "cannot save the list of known networks");
        }
    }

    fn remember(&self, network: &LocalNetwork, id: &NetworkId) -> Result<(), coracle_disk::Error> {
        self.stay.lock().insert(network);
        let mut known = self.known.lock();
        let before = known.clone();
        known.get_or_insert_default().insert(id);
        if *known == before {
            return Ok(());
        }
        let text = serde_json::to_vec_pretty(&*known).unwrap_or_default();
        self.directory.write_plain(FILE, &text)
    }

    /// Whether most voters are in a network, or any other voter if it looks like a known one. It
    /// takes new connections, because those from the previous network still look alive for some
    /// seconds.
    async fn has_enough_voters_in(&self, local: &LocalNetwork, id: &NetworkId) -> bool {
        let (_, voters) = self.replica.leader_and_voters();
        let mut others = 0;
        let peers: Vec<_> = self.network.working_addresses().collect();
        for (peer, address) in peers {
            if voters.contains(&peer) && is_within(local, &address) {
                let connecting = self.network.connect_at(peer, &address, CONTROL);
                let connected = timeout(POLL_INTERVAL, connecting).await;
                others += usize::from(matches!(connected, Ok(Ok(_))));
            }
        }
        let present = others + usize::from(voters.contains(&self.network.me));
        let looks_known = self.known.lock().as_ref().is_some_and(|it| it.contains(id));
        present >= majority(voters.len()) || (looks_known && others > 0)
    }
}

fn identify(network: &LocalNetwork) -> NetworkId {
    NetworkId {
        range: network.range.to_string(),
        router: router_of(network),
    }
}

/// Returns the hardware address of a network's router. Only Linux has these tables.
fn router_of(network: &LocalNetwork) -> Option<String> {
    const DEFAULT_ROUTE: &str = "00000000";
    const UNRESOLVED: &str = "0x0";
    let gateway = find_row("/proc/net/route", |row| match row {
        [interface, DEFAULT_ROUTE, gateway, ..] if *interface == network.interface => {
            let gateway = u32::from_str_radix(gateway, 16).ok()?;
            Some(Ipv4Addr::from(gateway.to_ne_bytes()))
        }
        _ => None,
    })?;
    let router = find_row("/proc/net/arp", |row| match row {
        [address, _, flags, hardware, _, interface] if *interface == network.interface => {
            (address.parse() == Ok(gateway) && *flags != UNRESOLVED).then(|| (*hardware).to_owned())
        }
        _ => None,
    });
    if router.is_none()
        && let Ok(socket) = UdpSocket::bind((*network.own.first()?, 0))
    {
        // Any packet makes the kernel look the router up, in time for the next check.
        let _ = socket.send_to(&[], (gateway, DISCARD));
    }
    router
}

fn find_row<T>(path: &str, read: impl Fn(&[&str]) -> Option<T>) -> Option<T> {
    let table = fs::read_to_string(path).ok()?;
    table
        .lines()
        .find_map(|line| read(&line.split_whitespace().collect::<Vec<_>>()))
}

#[cfg(test)]
mod tests {
    use coracle_network::Range;

    use super::*;

    #[test]
    fn a_stay_ends_when_the_address_goes_or_the_machine_sleeps() {
        let own = Ipv4Addr::new(192, 168, 1, 12);
        let home = [LocalNetwork {
            interface: "en0".into(),
            range: Range {
                network: own,
                prefix: 24,
            },
            own: vec![own.into()],
        }];
        let lasts = |gap: Duration, present: &[LocalNetwork]| {
            let mut stay = Stay::default();
            stay.update(SystemTime::UNIX_EPOCH, &home);
            stay.insert(&home[0]);
            stay.update(SystemTime::UNIX_EPOCH + gap, present);
            stay.contains(&home[0])
        };
        assert!(lasts(POLL_INTERVAL, &home));
        assert!(!lasts(POLL_INTERVAL, &[]));
        assert!(!lasts(SLEEP_GAP * 2, &home));
    }
}
