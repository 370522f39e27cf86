//! The members that run in this process: the final steps of startup, restarts, and shutdown.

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
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_engine::membership::registration::Register;
use coracle_engine::{MemberRecord, NodeSetInput, Wants};
use coracle_raft::MemberId;
use coracle_runtime::ContainerId;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub use self::connector::{Connector, TestListener};
use coracle_member_handle::supervisor::MemberCommand;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_node_driver::node::{NodeMessage, ShutdownScope};
use coracle_peers::presence;
use coracle_server::http::HttpServer;
use coracle_volume_driver::Unsaved;

use self::faults::ActiveFaults;
use self::reboots::Reboots;
use self::servers::{Servers, is_paused};
use self::spin::SpinDetector;
use crate::member::{Member, Process};
use crate::{data_plane, start};

/// How long a restarted member may take to find a leader and catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(30);

/// The cluster members that live in this process. Dropping the set stops them without waiting.
pub struct MemberSet {
    pub process: Arc<Process>,
    pub running: RwLock<BTreeMap<MemberId, Member>>,
    /// Killed and stopped members that may still be flushing their logs or removing their
    /// containers.
    shutting_down: Mutex<BTreeMap<MemberId, JoinHandle<()>>>,
    reboots: Reboots,
    active_faults: Mutex<ActiveFaults>,
    dns_address: Mutex<Option<SocketAddr>>,
    /// The members' servers, for clients inside this process.
    pub servers: Arc<Servers>,
    spin: Arc<SpinDetector>,
    /// What [`Self::shutdown`] could not save.
    unsaved: OnceLock<Vec<Unsaved>>,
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
        for (id, member) in &members {
            servers.set(*id, &member.server);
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
            shutting_down: Mutex::default(),
            reboots: Reboots::new(set.clone()),
            active_faults: Mutex::default(),
            dns_address: Mutex::default(),
            servers,
            spin,
            unsaved: OnceLock::new(),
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

    /// Starts the rest of a member after its control loop: the node, the listener and node ports.
    pub(crate) fn complete(
        &self,
        id: MemberId,
        listener: Option<(TcpListener, SocketAddr)>,
    ) -> BoxFuture<'_, ClusterResult<()>> {
        Box::pin(async move {
            let publisher = self
                .running
                .read()
                .get(&id)
                .map(|member| member.api.token_publisher(id));
            if let Some(publisher) = publisher {
                // Publish now, because a client may immediately use this member's token with
                // another member. If this fails, the background task retries and logs the error.
                let _ = publisher.publish().await;
            }
            self.start_node(id).await?;
            let mut members = self.running.write();
            members
                .get_mut(&id)
                .map_or(Ok(()), |member| self.start_rest(member, listener))
        })
    }

    /// Starts a member's node and Service ports, unless they are already running. Neither needs a
    /// majority.
    pub(crate) async fn start_node(&self, id: MemberId) -> ClusterResult<()> {
        // Take the member out of the map, because the lock cannot be held across an await. It is
        // put back even if the start fails.
        let Some(mut member) = self.running.write().remove(&id) else {
            return Ok(());
        };
        let starting = async {
            if member.nodes.is_none() {
                start::node::start(&self.process, &mut member).await?;
                if let Some(own) = data_plane::start(&self.process, &mut member).await? {
                    *self.dns_address.lock() = Some(own);
                }
            }
            Ok(())
        };
        let started = starting.await;
        self.running.write().insert(id, member);
        started
    }

    fn start_rest(
        &self,
        member: &mut Member,
        listener: Option<(TcpListener, SocketAddr)>,
    ) -> ClusterResult<()> {
        member.spawn(
            "the publication of the administrator's token",
            member.api.token_publisher(member.id).run(),
        );
        if let Some((listener, address)) = listener {
            member.serve(&self.process, listener, address)?;
        }
        start::node::start_removals(&self.process, member);
        if self.process.settings.has_controllers() {
            start::node::start_controllers(&self.process, member);
            member.spawn(
                "the sweeps of aggregated servers",
                coracle_server::extensions::sweep(Arc::clone(&member.api), member.reconciler()),
            );
        }
        member.spawn(
            "the checks of APIServices",
            coracle_server::extensions::check(Arc::clone(&member.api), member.reconciler()),
        );
        Ok(())
    }

    /// Lets a member save scheduled backups. One may be due at once, so call this after the nodes
    /// have started, or it would lack their claims.
    pub(crate) fn start_backups(&self, id: MemberId) {
        let mut running = self.running.write();
        // Neither a worker nor a cluster in memory has the key of scheduled backups.
        if let Some(member) = running.get_mut(&id)
            && self.process.directory.is_some()
            && !member.server.replica.is_worker
        {
            let server = Arc::clone(&member.server);
            let backups = coracle_server::backup_schedule::run(server, member.reconciler());
            member.spawn("the backup schedule", backups);
        }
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

    /// Lets the pods exit while the members still serve them, and other machines take over.
    async fn prepare_shutdown(&self) -> Vec<Unsaved> {
        // A cluster that has already stopped has failed, or has given the outcome to the client
        // that stopped it. The pods of a simulated one in memory leave nothing behind.
        let is_in_memory = self.process.directory.is_none();
        if self.process.shutdown.is_cancelled() || (is_in_memory && self.process.clock.is_virtual())
        {
            return Vec::new();
        }
        let nodes = &self.process.nodes;
        let unsaved = if is_in_memory {
            // It has no other machines, and its claims end with it.
            let scope = ShutdownScope::DataOutsideCluster;
            nodes.stop_pods_everywhere(scope).await
        } else {
            self.save_data().await
        };
        nodes.stop_pods_everywhere(ShutdownScope::All).await;
        unsaved
    }

    async fn save_data(&self) -> Vec<Unsaved> {
        let single = self
            .running
            .read()
            .values()
            .next()
            .map(|member| Arc::clone(&member.server));
        // Transferring leadership only helps if the other members outlive this process. A paused
        // member would never answer.
        if let Some(server) = single.filter(|it| self.process.is_single() && !is_paused(it)) {
            server.api.hand_over().await
        } else {
            self.server().api.save_claims().await
        }
    }

    /// Stops all members, and waits until their logs are written and their containers removed.
    /// Returns what could not be saved.
    pub async fn shutdown(&self) -> Vec<Unsaved> {
        let unsaved = self.prepare_shutdown().await;
        self.unsaved.get_or_init(|| unsaved.clone());
        self.process.shutdown.cancel();
        let members = std::mem::take(&mut *self.running.write());
        let stopping = members
            .into_values()
            .map(|member| member.stop(&self.process));
        futures_util::future::join_all(stopping).await;
        let shutting_down = std::mem::take(&mut *self.shutting_down.lock());
        futures_util::future::join_all(shutting_down.into_values()).await;
        if let Some(monitor) = &self.process.directory_monitor {
            // This is the last chance to save a key whose file has just been deleted.
            monitor.check(&self.server().supervisor).await;
            monitor.release();
        }
        // This comes after the members, so that it has the spans of the requests that have drained.
        if let Some(tracer) = self.process.tracer.clone() {
            let _ = coracle_os::task::spawn_blocking(move || tracer.shutdown()).await;
        }
        self.process.images.release();
        self.process.nodes.replicated.remove_temporary_directory();
        self.remove_virtual_disks();
        unsaved
    }

    /// Returns whether the members have stopped with everything saved, whoever stopped them.
    pub fn shutdown_outcome(&self) -> ClusterResult<()> {
        if let Some(failure) = self.failure() {
            return Err(Error::new(ErrorKind::Stopped, failure));
        }
        let unsaved: Vec<Unsaved> = if self.process.directory.is_some() {
            let servers = self.process.members().filter_map(|id| self.servers.of(id));
            servers
                .flat_map(|server| server.api.unsaved.get().cloned().unwrap_or_default())
                .collect()
        } else {
            // What an earlier stop of one member has lost was in claims, which end with the cluster.
            self.unsaved.get().cloned().unwrap_or_default()
        };
        let problems: Vec<String> = unsaved.iter().map(ToString::to_string).collect();
        check_saved(&problems)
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

    /// Stops a member at once, as a crash would.
    pub fn kill(&self, id: MemberId) {
        drop(self.end(id));
    }

    /// Stops the member in a task that `Cluster::shutdown` waits for. The channel closes when the
    /// member has stopped.
    fn end(&self, id: MemberId) -> oneshot::Receiver<()> {
        let (running, stopped) = oneshot::channel();
        let member = self.running.write().remove(&id);
        if let Some(member) = member {
            member.disconnect(&self.process);
            let process = Arc::clone(&self.process);
            let shutting_down = coracle_os::task::spawn(async move {
                member.stop(&process).await;
                drop(running);
            });
            self.shutting_down.lock().insert(id, shutting_down);
        }
        stopped
    }

    /// Hands over a member's volumes and leadership, stops it, and waits for it to finish.
    /// Fails if some data could not be saved, or some pods have not moved.
    pub async fn stop(&self, id: MemberId) -> ClusterResult<()> {
        let HandoverProblems { unsaved, unmoved } = self.hand_over(id).await;
        let _ = self.end(id).await;
        check_saved(&unsaved)?;
        if unmoved.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Timeout, unmoved.join("; ")))
    }

    async fn hand_over(&self, id: MemberId) -> HandoverProblems {
        let Ok(server) = self.server_of(id) else {
            return HandoverProblems::default();
        };
        let unsaved = server.api.hand_over().await;
        HandoverProblems {
            unsaved: unsaved.iter().map(ToString::to_string).collect(),
            unmoved: server.api.handover_report.lock().problems.clone(),
        }
    }

    /// Restarts a member, unless the whole cluster has stopped.
    pub async fn start(&self, id: MemberId) -> ClusterResult<()> {
        if self.process.shutdown.is_cancelled() {
            return Err(self.why_stopped());
        }
        self.restart(id).await
    }

    /// Stops and starts members at the request of clients. Never returns.
    pub async fn handle_commands(&self) {
        let mut orders = self.process.orders.1.lock().await;
        while let Some(order) = orders.recv().await {
            match order {
                MemberCommand::Stop(id, reply) => self.stop_for_client(id, reply).await,
                MemberCommand::Start(id) => {
                    if let Err(error) = self.start(id).await {
                        tracing::error!(member = id.0, %error, "cannot start a member");
                    }
                }
            }
        }
    }

    /// Like [`Self::stop`]. The reply comes early, because this member may have to deliver it.
    async fn stop_for_client(&self, id: MemberId, reply: oneshot::Sender<Vec<String>>) {
        let HandoverProblems { unsaved, unmoved } = self.hand_over(id).await;
        // The client may have gone away.
        let _ = reply.send([unsaved, unmoved].concat());
        let _ = self.end(id).await;
    }

    /// Waits until a member that was killed or stopped has finished.
    async fn until_stopped(&self, id: MemberId) {
        let shutting_down = self.shutting_down.lock().remove(&id);
        if let Some(shutting_down) = shutting_down {
            let _ = shutting_down.await;
        }
    }

    /// Restarts a stopped member, and waits until it has caught up and its node is ready.
    pub async fn restart(&self, id: MemberId) -> ClusterResult<()> {
        if self.server_of(id).is_ok() {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("member {} is already running", id.0),
            ));
        }
        // The previous instance may still hold the port and the lock on the log.
        self.until_stopped(id).await;
        let listener = match self.address_of(id) {
            Some(address) => Some((coracle_server::http::listen::bind(address).await?, address)),
            None => None,
        };
        let member = Member::begin(&self.process, id, self.address_of(id))?;
        let replica = Arc::clone(&member.server.replica);
        let mut views = replica.views.clone();
        self.servers.set(id, &member.server);
        self.running.write().insert(id, member);
        // Drop the view right away. It holds a lock that would block the control loop for the rest
        // of the start.
        let current = async { views.wait_for(start::is_bootstrapped).await.map(drop) };
        let started = match tokio::time::timeout(CATCH_UP_WAIT, current).await {
            Ok(Ok(())) => self.complete(id, listener).await,
            Ok(Err(_)) => Err(Error::new(
                ErrorKind::Stopped,
                format!("member {} was stopped", id.0),
            )),
            Err(_) => {
                let what = format!(
                    "member {} found no leader within {} s",
                    id.0,
                    CATCH_UP_WAIT.as_secs()
                );
                Err(Error::new(ErrorKind::Timeout, what))
            }
        };
        if started.is_err() {
            // A half-started member would block the next attempt. Report the first error.
            let _ = self.stop(id).await;
        } else if let Some(node) = self.process.node_of(id) {
            start::node::until_ready(&replica, vec![node]).await;
        }
        self.start_backups(id);
        started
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

/// The messages about the claims and the pods that a stopping member has left behind.
#[derive(Default)]
struct HandoverProblems {
    unsaved: Vec<String>,
    unmoved: Vec<String>,
}

fn check_saved(problems: &[String]) -> ClusterResult<()> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Unsaved, problems.join("; ")))
}
