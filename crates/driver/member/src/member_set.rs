//! The members that run in this process: which of them run, and how clients and faults reach
//! them. `life_cycle` starts and stops them.

mod connector;
mod disk_faults;
mod faults;
mod machine_faults;
mod network;
mod reboots;
mod servers;
mod spin;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_engine::membership::registration::Register;
use coracle_engine::{MemberRecord, NodeSetInput, Wants};
use coracle_raft::MemberId;
use coracle_runtime::ContainerId;
use parking_lot::{Mutex, RwLock};

pub use self::connector::{Connector, TestListener};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_node_driver::node::NodeMessage;
use coracle_peers::presence;
use coracle_server::http::HttpServer;

use self::faults::ActiveFaults;
use self::reboots::Reboots;
use self::servers::Servers;
pub(crate) use self::servers::is_paused;
use self::spin::SpinDetector;
use crate::life_cycle::Stops;
use crate::member::{Member, Process};
use crate::start;

/// The cluster members that live in this process. Dropping the set stops them without waiting.
pub struct MemberSet {
    pub process: Arc<Process>,
    pub running: RwLock<BTreeMap<MemberId, Member>>,
    pub(crate) stops: Stops,
    reboots: Reboots,
    active_faults: Mutex<ActiveFaults>,
    pub(crate) dns_address: Mutex<Option<SocketAddr>>,
    /// The members' servers, for clients inside this process.
    pub servers: Arc<Servers>,
    spin: Arc<SpinDetector>,
}

impl std::fmt::Debug for MemberSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberSet")
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}

impl MemberSet {
    pub(crate) fn new(process: Arc<Process>, members: BTreeMap<MemberId, Member>) -> Arc<Self> {
        let servers = Arc::new(Servers::default());
        let stops = Stops::default();
        for (id, member) in &members {
            servers.set(*id, &member.server);
            stops.register(member);
        }
        let stop = process.shutdown.clone();
        let failure = Arc::clone(&process.failure);
        let spin = Arc::new(SpinDetector::new(
            process.clock.clone(),
            process.settings.spin_timeout,
            stop,
            failure,
        ));
        Arc::new_cyclic(|set| Self {
            process,
            running: RwLock::new(members),
            stops,
            reboots: Reboots::new(set.clone()),
            active_faults: Mutex::default(),
            dns_address: Mutex::default(),
            servers,
            spin,
        })
    }

    /// Returns the server of the first running member. If none is running, this is a stopped
    /// member's server, which can only report that it is stopping.
    pub fn server(&self) -> Arc<HttpServer> {
        self.servers.best()
    }

    /// Creates or updates the member list's records for the members in this process.
    pub(crate) async fn list_members(&self) -> ClusterResult<()> {
        let network = self.process.peers.network();
        if self.process.is_single() && network.is_none() {
            return Ok(());
        }
        for id in self.process.members() {
            let address = self.process.addresses.read().get(&id).copied();
            let record = MemberRecord {
                id,
                name: self.process.name_of(id),
                addresses: match (network, address) {
                    (Some(_), Some(address)) => presence::advertised_for(address),
                    (_, address) => address.iter().map(ToString::to_string).collect(),
                },
                wants: Wants::Voter,
                identity: network
                    .map_or_else(String::new, |network| network.credentials.identity()),
            };
            self.server().replica.update(Register(record)).await?;
        }
        Ok(())
    }

    pub(crate) async fn until_bootstrapped(&self, timeout: Duration) -> ClusterResult<()> {
        let mut views = self.server().replica.views.clone();
        let late = |_| {
            format!(
                "the API server did not start within {} s",
                timeout.as_secs_f32()
            )
        };
        let is_ready = if self.process.settings.has_controllers() {
            start::is_bootstrapped
        } else {
            start::has_roles
        };
        let started = tokio::time::timeout(timeout, views.wait_for(is_ready))
            .await
            .map_err(late);
        started
            .map_err(|late| Error::new(ErrorKind::Timeout, late))?
            .map(drop)
            .map_err(|_| self.why_stopped())
    }

    pub fn why_stopped(&self) -> Error {
        if self.was_removed() {
            return Error::new(ErrorKind::Stopped, self.advice_for_removed());
        }
        Error::new(
            ErrorKind::Stopped,
            self.failure().unwrap_or("the cluster has stopped"),
        )
    }

    /// Returns one line of advice for the owner of a member that [was removed](Self::was_removed):
    /// how to rejoin, and which claims rejoining destroys.
    pub fn advice_for_removed(&self) -> String {
        coracle_node_driver::claims::advice_for_removed(self.process.settings.data_dir.as_deref())
    }

    /// Whether the member stopped because it was removed from its cluster.
    pub fn was_removed(&self) -> bool {
        self.server()
            .supervisor
            .removed
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The id of the leader, if it runs in this process.
    pub fn leader(&self) -> Option<u64> {
        self.running
            .read()
            .values()
            // A paused member cannot notice that it has lost the leadership.
            .find(|member| *member.leads.borrow() && !is_paused(&member.server))
            .map(|member| member.id.0)
    }

    /// The address of a running member, or else of a stopped one. `None` without a listener.
    pub fn address(&self) -> Option<SocketAddr> {
        let addresses = self.process.addresses.read();
        let running = self.running.read();
        running
            .keys()
            .find_map(|id| addresses.get(id))
            .or_else(|| addresses.values().next())
            .copied()
    }

    /// The address of the DNS server, once it is listening.
    pub fn dns_address(&self) -> Option<SocketAddr> {
        *self.dns_address.lock()
    }

    /// The fault that stopped the cluster, if any.
    pub fn failure(&self) -> Option<&str> {
        self.process.failure.get().map(String::as_str)
    }

    /// The server of a member. Fails with [`ErrorKind::Stopped`] if the member is not running.
    pub fn server_of(&self, id: MemberId) -> ClusterResult<Arc<HttpServer>> {
        let members = self.running.read();
        let stopped = || {
            Error::new(
                ErrorKind::Stopped,
                format!("member {} is not running", id.0),
            )
        };
        members
            .get(&id)
            .map(|member| Arc::clone(&member.server))
            .ok_or_else(stopped)
    }

    /// Returns a member's listen address, even while the member is stopped.
    pub fn address_of(&self, id: MemberId) -> Option<SocketAddr> {
        self.process.addresses.read().get(&id).copied()
    }

    /// Kills the containers that a pod's status shows as running, whichever member runs its node.
    /// Returns `false` if there are none, or if the node is on another machine.
    pub fn kill_containers(&self, pod: Pod<'_>) -> bool {
        let node = pod.spec().node_name();
        let statuses = pod.status().init_and_main_statuses();
        let containers: Vec<_> = statuses
            .filter(|status| status.state().running().exists())
            .map(|status| ContainerId {
                pod: pod.metadata().uid().into(),
                container: status.name().to_owned(),
                instance: status.restart_count() as u32,
            })
            .collect();
        if containers.is_empty() || self.process.peers.remote_member(node).is_some() {
            return false;
        }
        let running = self.running.read();
        for nodes in running.values().filter_map(|member| member.nodes.as_ref()) {
            for container in &containers {
                let _ = nodes.send(NodeMessage::Input(NodeSetInput::Kill(
                    node.into(),
                    container.clone(),
                )));
            }
        }
        true
    }
}

impl Drop for MemberSet {
    fn drop(&mut self) {
        self.process.shutdown.cancel();
        // Clients may keep the process's state alive for longer.
        self.process.images.release();
        self.remove_virtual_disks();
        if let Some(monitor) = &self.process.directory_monitor {
            monitor.release();
        }
        self.spin.fail_the_test();
    }
}
