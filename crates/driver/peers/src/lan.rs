//! How clients in the local network reach the cluster: at its shared address (`holder`), by its
//! name (`name`), and only in networks that the member knows (`known`).

mod holder;
mod known;
#[cfg(feature = "daemon")]
mod name;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_disk::DataDirectory;
use coracle_engine::membership::known_networks::KnownNetworks;
use coracle_member_handle::replica::Replica;
use coracle_network::Range;
use coracle_network::exposure::{Exposure, LocalNetwork};
use coracle_network::services::OpenPorts;
use coracle_os::watch;
use futures_util::future::BoxFuture;
use if_addrs::{IfAddr, Interface};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub use self::holder::Obstacle;
use crate::{Network, presence};

/// The interval between checks of the machine's networks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the host name of the cluster with this short name.
pub fn host_name(short_name: &str) -> String {
    format!("coracle-{short_name}.local")
}

/// A member's report about its local networks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LanReport {
    /// Why the member cannot hold the shared address, if the cluster has one.
    pub obstacle: Option<Obstacle>,
    /// An unknown network, in which the member has closed its ports.
    pub closed: Option<Range>,
    /// Whether the member should answer to the cluster's name, but another program has the port.
    pub is_name_blocked: bool,
}

/// A member's part in its local networks.
#[derive(Debug)]
pub struct Lan {
    network: Arc<Network>,
    replica: Arc<Replica>,
    exposure: Arc<Exposure>,
    ports: Arc<OpenPorts>,
    directory: DataDirectory,
    listening: SocketAddr,
    name: String,
    /// `None` until the member has been in a network with peers.
    known: Mutex<Option<KnownNetworks>>,
    stay: Mutex<known::Stay>,
    /// The known networks that the machine was in at the last check, if the member has peers.
    open: Mutex<Vec<LocalNetwork>>,
    obstacle: Mutex<Option<Obstacle>>,
    is_name_blocked: AtomicBool,
    /// Canceled when an orderly stop begins.
    leaving: CancellationToken,
    /// Whether the machine sleeps, or is about to.
    is_asleep: watch::Sender<bool>,
}

impl Lan {
    /// Closes the unknown networks at once, so call this before any port opens.
    pub fn new(
        network: Arc<Network>,
        replica: Arc<Replica>,
        exposure: Arc<Exposure>,
        ports: Arc<OpenPorts>,
        directory: DataDirectory,
        listening: SocketAddr,
        name: String,
    ) -> Arc<Self> {
        let lan = Self {
            known: Mutex::new(known::load(&directory)),
            network,
            replica,
            exposure,
            ports,
            directory,
            listening,
            name,
            stay: Mutex::default(),
            open: Mutex::default(),
            obstacle: Mutex::default(),
            is_name_blocked: AtomicBool::new(false),
            leaving: CancellationToken::new(),
            is_asleep: watch::Sender::new(false),
        };
        lan.close_unknown_networks();
        Arc::new(lan)
    }

    /// Runs until the member stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let tasks = async {
                #[cfg(feature = "daemon")]
                let naming = self.answer_to_name();
                #[cfg(not(feature = "daemon"))]
                let naming = std::future::ready(());
                tokio::join!(self.follow_networks(), self.hold_address(), naming);
            };
            self.replica.shutdown.run_until_cancelled(tasks).await;
        })
    }

    /// The cluster's name under `.local`, if it has several machines and this one is in a known
    /// network. A restored cluster has none until its owner says so.
    pub fn name(&self) -> Option<&str> {
        let is_withheld = coracle_engine::ClusterRecord::of(&self.replica.view()).withholds_name;
        (!is_withheld && !self.open.lock().is_empty()).then_some(&self.name)
    }

    /// The facts for `coracle status`.
    pub fn report(&self) -> LanReport {
        LanReport {
            obstacle: *self.obstacle.lock(),
            closed: self.exposure.closed.borrow().first().map(|it| it.range),
            is_name_blocked: self.is_name_blocked.load(Ordering::Relaxed),
        }
    }

    /// Returns the networks in which the member listens. A tunnel, such as a VPN's, is none.
    fn local_networks(&self) -> Vec<LocalNetwork> {
        let interfaces = presence::interfaces();
        let listened = match self.listening.ip() {
            all if all.is_unspecified() => presence::reachable_addresses(&interfaces, all),
            one => vec![one],
        };
        let network_of = |interface: &Interface| {
            let IfAddr::V4(address) = &interface.addr else {
                return None;
            };
            let ipv6 = interfaces
                .iter()
                .filter(|other| other.name == interface.name)
                .map(Interface::ip)
                .filter(IpAddr::is_ipv6);
            Some(LocalNetwork {
                interface: interface.name.clone(),
                range: Range {
                    network: address.ip & address.netmask,
                    prefix: address.prefixlen,
                },
                own: std::iter::once(interface.ip()).chain(ipv6).collect(),
            })
        };
        interfaces
            .iter()
            .filter(|it| it.is_oper_up() && !it.is_p2p() && listened.contains(&it.ip()))
            .filter_map(network_of)
            .collect()
    }

    fn shared_address(&self) -> Option<Ipv4Addr> {
        self.replica.view().settings().shared_address()
    }
}

/// Whether an `ADDRESS:PORT` is in a network.
fn is_within(network: &LocalNetwork, address: &str) -> bool {
    let address = address.parse::<SocketAddr>();
    address.is_ok_and(|address| network.range.contains(address.ip()))
}
