//! One cluster member in this process: its control loop, log, API server and node.
//!
//! Several members may live in one process. Each has its own state, log, node and address.
//! [`Process`] holds the parts that they share.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_apiserver::{OpenApi, ServerOptions};
use coracle_base::Rng;
use coracle_credentials::auth::Authenticator;
use coracle_credentials::keyring::Keyring;
use coracle_disk::{DataDirectory, LogLock, MemoryDisk, Wal};
use coracle_engine::membership::life_cycle::StoppingProcess;
use coracle_engine::{AutopilotOptions, ControlPlane, ControlPlaneOptions, Priority};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::inbox::Inbox;
use coracle_member_handle::member_file::{MemberFile, WorkerCertificates};
use coracle_member_handle::metrics::Metrics;
use coracle_member_handle::reconciler::Reconciler;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::supervisor::{Supervisor, watched};
use coracle_member_handle::{Error, ErrorKind};
use coracle_network::DataPlane;
use coracle_network::dialer::{Addresses, Balancer};
#[cfg(feature = "daemon")]
use coracle_network::dns::Upstream;
use coracle_network::faults::NetworkFaults;
#[cfg(all(feature = "daemon", target_os = "linux"))]
use coracle_network::host_network::Privileged;
use coracle_network::scale_to_zero::Scaler;
use coracle_network::services::OpenPorts;
use coracle_network::traffic::Traffic;
use coracle_node_driver::images::Images;
use coracle_node_driver::logs::LogStore;
use coracle_node_driver::node::{NodeLoop, NodeMessage, Nodes, StoreFaults};
use coracle_os::task::InlineGuard;
use coracle_os::watch;
use coracle_peers::credentials::{Credentials, member_key};
use coracle_peers::presence::advertised;
use coracle_peers::presence::monitor::Presence;
use coracle_peers::snapshot::Incoming;
use coracle_peers::worker::Worker;
use coracle_peers::{Network, Peers, search};
use coracle_raft::{Config, MemberId};
use coracle_runtime::activity::ActivityFeed;
use coracle_sandbox::virtual_disk::{NodeDisk, VirtualDisks};
use coracle_server::admit::Gate;
use coracle_server::api_server::extensions::Extensions;
use coracle_server::api_server::{ApiServer, ApiServerParts};
use coracle_server::audit::AuditLog;
use coracle_server::fair::PriorityLevels;
use coracle_server::fault::injector::Injector;
use coracle_server::http::listen::Endpoints;
use coracle_server::http::member_health::Origin;
use coracle_server::http::{self, Access, HttpServer};
use coracle_store::StoreOptions;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::config::{ClusterClock, ClusterConfig, needs_daemon};
use crate::control_loop::{ControlLoop, Disk, PendingRequests};
use crate::data_plane::{self, PodRoutes, WeakApi};
use crate::directory_monitor::DirectoryMonitor;
use crate::life_cycle::requests::{MemberCommand, Requests};
use crate::life_cycle::steps::Stopper;
use crate::{start, stored_state};

/// The log size, in bytes, at which a sole in-memory member drops its applied entries.
const UNREAD_LOG_BYTES_MAX: usize = 1 << 20;

/// How long a shutdown waits for a task.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the node. A busy Docker Engine removes containers slowly.
const NODE_SHUTDOWN_WAIT: Duration = Duration::from_secs(75);

/// The state shared by all members in a process. Only the code that starts and stops members uses
/// it.
#[expect(missing_debug_implementations, reason = "it holds the cluster's keys")]
pub struct Process {
    /// The process or helper that changes the host's network on behalf of the members.
    #[cfg(all(feature = "daemon", target_os = "linux"))]
    pub privileged: Arc<Privileged>,
    pub(crate) settings: ClusterConfig,
    pub keyring: Arc<Keyring>,
    pub directory: Option<DataDirectory>,
    pub(crate) directory_monitor: Option<Arc<DirectoryMonitor>>,
    pub clock: Clock,
    pub(crate) rng: Mutex<Rng>,
    pub peers: Arc<Peers>,
    pub nodes: Arc<Nodes>,
    pub images: Arc<Images>,
    pub logs: Arc<LogStore>,
    pub activity: ActivityFeed,
    pub(crate) open_ports: Arc<OpenPorts>,
    pub(crate) traffic: Arc<Traffic>,
    /// `None` if tracing is off.
    pub(crate) tracer: Option<Arc<dyn coracle_telemetry::Tracer>>,
    /// The faults in the traffic of pods, which exist only under virtual time.
    pub(crate) network_faults: Option<Arc<NetworkFaults>>,
    /// `None` unless time is virtual.
    pub(crate) store_faults: Option<Arc<StoreFaults>>,
    /// The state that members of an in-memory cluster keep while they are stopped.
    pub(crate) disks: Mutex<BTreeMap<MemberId, Arc<MemoryDisk>>>,
    /// The disks of the real nodes under virtual time.
    pub(crate) virtual_disks: Option<VirtualDisks>,
    /// The address of each member in this process. A restarted member reuses its address.
    pub(crate) addresses: RwLock<BTreeMap<MemberId, SocketAddr>>,
    /// This process's membership record, if it can be part of a multi-machine cluster.
    pub(crate) member_file: Option<MemberFile>,
    /// Cancelled when the process begins to prepare its stop. Its members still serve requests.
    pub(crate) stopping: CancellationToken,
    pub shutdown: CancellationToken,
    pub(crate) audit: Option<Arc<AuditLog>>,
    /// The faults injected for all clients, if administrators are allowed to inject them.
    pub(crate) faults: Option<Arc<Injector>>,
    /// Keeps blocking work on the runtime's own thread under virtual time.
    pub(crate) _inline_guard: Option<InlineGuard>,
    /// The error message of the first member that failed.
    pub(crate) failure: Arc<OnceLock<String>>,
    /// The queue of commands to stop and start this process's members.
    pub(crate) orders: (
        mpsc::Sender<MemberCommand>,
        tokio::sync::Mutex<mpsc::Receiver<MemberCommand>>,
    ),
}

/// A running member.
#[expect(
    missing_debug_implementations,
    reason = "it leads to the cluster's keys"
)]
pub struct Member {
    pub(crate) id: MemberId,
    pub(crate) api: Arc<ApiServer>,
    pub server: Arc<HttpServer>,
    pub(crate) stopper: Arc<Stopper>,
    /// The address at which others can reach this member's node.
    pub(crate) node_address: watch::Sender<Option<IpAddr>>,
    /// Whether the member is the leader.
    pub(crate) leads: watch::Receiver<bool>,
    /// The event queue of the node loop, once the loop is running.
    pub(crate) nodes: Option<mpsc::UnboundedSender<NodeMessage>>,
    control_loop: JoinHandle<()>,
    tasks: Vec<Task>,
    /// The lock on the log, or `None` if the state is in memory.
    lock: Option<LogLock>,
}

/// A task that lives as long as its member.
struct Task {
    name: &'static str,
    handle: JoinHandle<()>,
    /// How long a shutdown waits for this task.
    wait: Duration,
}

impl Process {
    /// Returns the IDs of the members in this process.
    pub fn members(&self) -> impl Iterator<Item = MemberId> + use<> {
        let first = self
            .member_file
            .as_ref()
            .map_or(1, |member_file| member_file.id.0);
        (first..first + self.settings.members_or_one()).map(MemberId)
    }

    /// The certificates of this process's member, if it is a worker.
    pub(crate) fn worker(&self) -> Option<&WorkerCertificates> {
        self.member_file.as_ref()?.worker.as_ref()
    }

    /// What identifies the cluster in multicast DNS.
    pub(crate) fn short_name(&self) -> String {
        match self.worker() {
            Some(worker) => worker.short_name.clone(),
            None => self.keyring.identity().short_name(),
        }
    }

    /// Sets up the peer network, if this process can have peers on other machines.
    pub(crate) fn connect(&self, address: Option<SocketAddr>) -> Result<(), Error> {
        let (Some(member_file), Some(directory), Some(address)) =
            (&self.member_file, &self.directory, address)
        else {
            return Ok(());
        };
        if cfg!(not(feature = "daemon")) {
            return Err(needs_daemon("listen"));
        }
        let key = member_key(directory)?;
        let credentials = match &member_file.worker {
            Some(certificates) => Credentials::of_worker(member_file.id, certificates, key)?,
            None => Credentials::new(member_file.id, &self.keyring.identity().peer_ca, key)?,
        };
        let incoming = Incoming::new(directory.clone());
        let network = Network::new(
            member_file.id,
            credentials,
            address.port(),
            incoming,
            self.shutdown.clone(),
        );
        network.peer_table.update(member_file.members.clone());
        for (member, address) in &member_file.forwarded {
            network
                .peer_table
                .add_hint(MemberId(*member), address.clone());
        }
        self.peers.connect(network);
        Ok(())
    }

    /// Returns the address of a member's node, where its node ports are open. Returns `None` if the
    /// member has no socket or its machine has no network.
    pub(crate) fn node_address(&self, id: MemberId) -> Option<IpAddr> {
        let listening = *self.addresses.read().get(&id)?;
        let advertised = coracle_peers::presence::advertised_for(listening)
            .into_iter()
            .next()?;
        advertised
            .parse()
            .ok()
            .map(|address: SocketAddr| address.ip())
    }

    /// Returns the name of a member, which is also the name of its node.
    pub(crate) fn name_of(&self, id: MemberId) -> String {
        self.member_file.as_ref().map_or_else(
            || start::name_of(&self.settings, id),
            |member_file| member_file.name.clone(),
        )
    }

    /// Returns the name of a member's real node, if it has one.
    pub(crate) fn node_of(&self, id: MemberId) -> Option<String> {
        let has_node = self.settings.has_controllers() && self.settings.has_node();
        has_node.then(|| self.name_of(id))
    }

    /// Returns whether this process runs a single member. Other members may still run on other
    /// machines.
    pub(crate) fn is_single(&self) -> bool {
        self.settings.members_or_one() == 1
    }

    /// Returns a member's data directory: the cluster's own, or a subdirectory if the process has
    /// several members.
    pub(crate) fn directory_of(&self, id: MemberId) -> Option<DataDirectory> {
        Some(
            self.directory
                .as_ref()?
                .of_member(id, self.settings.members_or_one()),
        )
    }

    /// Returns the disk of a real node under virtual time.
    pub(crate) fn virtual_disk_of(&self, node: &str) -> Option<NodeDisk> {
        Some(self.virtual_disks.as_ref()?.of_node(node))
    }

    fn raft(&self, id: MemberId) -> Config {
        let joined = self
            .member_file
            .as_ref()
            .is_some_and(|member_file| member_file.joined);
        let config = if joined {
            Config::joining(id)
        } else {
            Config::single(id)
        };
        // A member that joined learns the voters from the leader.
        let voters = if joined {
            Vec::new()
        } else {
            self.members().collect()
        };
        // Under virtual time no member stalls, and `Peers` knows of every failure.
        let config = Config {
            voters,
            quiesce: self.clock.is_virtual(),
            ..config
        };
        if self.settings.lan {
            config.lan()
        } else {
            config
        }
    }

    /// The gate for joining machines. Only a durable, listening member can have peers.
    fn gate(&self) -> Option<Gate> {
        self.peers.network().map(|_| Gate::default())
    }

    /// Whether a member's log outlives it, so that it can restart.
    pub(crate) fn keeps_log_of(&self, id: MemberId) -> bool {
        self.directory.is_some() || self.disk_of(id).is_some()
    }

    fn disk_of(&self, id: MemberId) -> Option<Arc<MemoryDisk>> {
        // Under virtual time, a fault can crash and reboot even the only node.
        let can_reboot = self.clock.is_virtual() && self.node_of(id).is_some();
        if self.is_single() && !can_reboot {
            return None;
        }
        let mut disks = self.disks.lock();
        Some(Arc::clone(disks.entry(id).or_default()))
    }

    pub(crate) fn rng(&self) -> Rng {
        self.rng.lock().fork()
    }

    fn api_server(
        &self,
        id: MemberId,
        replica: Arc<Replica>,
        options: Arc<ServerOptions>,
        rng: Rng,
    ) -> Arc<ApiServer> {
        let Self {
            settings,
            keyring,
            nodes,
            peers,
            ..
        } = self;
        let mut authenticator = Authenticator::new(Arc::clone(keyring), options.issuer.clone());
        if let Some(substitute) = &settings.substitute {
            for (token, user) in &substitute.static_tokens {
                authenticator.add_static_token(token, user.clone());
            }
        }
        let rng = Arc::new(Mutex::new(rng));
        let (pod_range, service_range) = data_plane::ranges(&options);
        let parts = ApiServerParts {
            replica: Arc::clone(&replica),
            options: Arc::clone(&options),
            rng: Arc::clone(&rng),
            keyring: Arc::clone(keyring),
            authenticator,
            extensions: Extensions::new(
                &settings.limits,
                settings.webhooks.clone(),
                Arc::clone(keyring),
            ),
            nodes: Arc::clone(nodes),
            peers: Arc::clone(peers),
        };
        ApiServer::new(parts, |api| DataPlane {
            node: self.name_of(id),
            views: replica.local_views.clone(),
            leads: replica.leads.clone(),
            pod_range,
            service_range,
            api_address: options.advertise.parse().ok(),
            is_isolated: self.clock.is_virtual(),
            faults: self.network_faults.clone(),
            pods: Arc::new(PodRoutes {
                nodes: Arc::clone(&self.nodes),
                peers: Arc::clone(&self.peers),
            }),
            api: Arc::new(WeakApi {
                api: api.clone(),
                clock: self.clock.clone(),
                rng: Arc::clone(&rng),
            }),
            balancer: Balancer::default(),
            addresses: Addresses::default(),
            buffers: coracle_network::ServiceBuffers::new(self.nodes.budgets.spare_memory()),
            exposure: Arc::default(),
            entrances: Arc::clone(&self.open_ports.entrances),
            traffic: Arc::clone(&self.traffic),
            tracer: self.tracer.clone(),
            lookup_threads: coracle_network::dialer::lookup_threads(&self.nodes.budgets),
            scaler: Scaler::default(),
            #[cfg(feature = "daemon")]
            upstream: Upstream::new(
                self.settings.dns_upstreams.clone(),
                service_range,
                &self.nodes.budgets,
            ),
            shutdown: replica.shutdown.clone(),
        })
    }

    fn http_server(
        &self,
        id: MemberId,
        api: &Arc<ApiServer>,
        stopper: &Arc<Stopper>,
        metrics: Arc<Metrics>,
    ) -> HttpServer {
        let supervisor = Arc::new(Supervisor {
            member: api.replica().shutdown.clone(),
            process: self.shutdown.clone(),
            is_single: self.is_single(),
            failure: Arc::clone(&self.failure),
            removed: AtomicBool::new(false),
        });
        HttpServer {
            api: Arc::clone(api),
            replica: Arc::clone(api.replica()),
            life_cycle: Arc::new(Requests {
                stopper: Arc::clone(stopper),
                supervisor: Arc::clone(&supervisor),
                process: StoppingProcess {
                    is_in_memory: self.directory.is_none(),
                    can_hand_over: self.is_single(),
                },
                process_stopping: self.stopping.clone(),
                orders: self.orders.0.clone(),
            }),
            supervisor,
            origin: Origin {
                id,
                started: self.clock.now().wall,
                data_dir: self
                    .settings
                    .data_dir
                    .as_ref()
                    .and_then(|directory| std::path::absolute(directory).ok()),
                certificate: OnceLock::new(),
                key_file_warning: self
                    .directory_monitor
                    .as_ref()
                    .map_or_else(Arc::default, |monitor| Arc::clone(&monitor.warning)),
            },
            access: Access {
                sessions: http::dashboard::Sessions::default(),
                is_envtest: self.settings.substitute.is_some(),
                requests: PriorityLevels::new(&self.settings.limits),
                watches: http::WatchPacer::default(),
                surveys: http::Surveys::default(),
                image_uploads: http::upload_slots(&self.nodes.budgets),
                backup_upload: tokio::sync::Mutex::default(),
                undos: coracle_backup::restore::KeptUndos::default(),
                audit: self.audit.clone(),
                gate: self.gate(),
            },
            key_directory: self
                .directory
                .as_ref()
                .and_then(|directory| Some(directory.sealer().path().parent()?.to_owned())),
            images: Arc::clone(&self.images),
            logs: Arc::clone(&self.logs),
            metrics,
            history: tokio::sync::Mutex::default(),
            faults: self.faults.clone(),
            keys_of_workers: coracle_node_driver::key_values::pods::Pods::new(Arc::clone(
                api.key_values(),
            )),
            open_ports: Arc::clone(&self.open_ports),
            node_port_address: self.settings.node_ports(),
        }
    }

    fn server_options(&self, address: Option<SocketAddr>) -> ServerOptions {
        let identity = self.keyring.identity();
        let mut options = ServerOptions {
            ca_certificate: identity.ca.certificate.clone(),
            x509: Some(coracle_credentials::signer::PARSER),
            front_proxy_ca_certificate: identity.front_proxy_ca().certificate.clone(),
            token_keys: identity.token_key.public_set().to_string(),
            advertise: address.map_or_else(String::new, |address| advertised(address).to_string()),
            openapi: Arc::new(
                self.settings
                    .descriptions
                    .map_or_else(OpenApi::default, OpenApi::described_by),
            ),
            memory: self.settings.member_memory(),
            ..self.settings.server_defaults()
        };
        if let Some(substitute) = &self.settings.substitute {
            substitute.configure(&mut options);
        }
        options
    }
}

impl Member {
    /// Starts a member's control loop from its stored state, without waiting for a leader.
    pub fn begin(
        process: &Process,
        id: MemberId,
        address: Option<SocketAddr>,
    ) -> Result<Self, Error> {
        if let (Some(_), Some(directory), Some(network)) = (
            process.worker(),
            &process.directory,
            process.peers.network(),
        ) {
            return Self::begin_worker(process, directory, network, address);
        }
        let mut rng = process.rng();
        let options = Arc::new(process.server_options(address));
        let mut plane_options = ControlPlaneOptions {
            raft: process.raft(id),
            autopilot: AutopilotOptions::default(),
            server: Arc::clone(&options),
            store: StoreOptions::default(),
            controllers: coracle_engine::default_controllers,
            seed: rng.next_u64(),
            snapshot_after: coracle_engine::SNAPSHOT_AFTER_BYTES,
            feature_level: process.settings.level(),
        };
        let store = plane_options.store.clone();
        let (control_loop, inputs) = Inbox::open();
        let mut lock = None;
        let metrics = Arc::new(Metrics::default());
        let (disk, restored) = match (process.directory_of(id), process.disk_of(id)) {
            (Some(directory), _) => {
                let opened = stored_state::open(&directory, Some(id), &store)?;
                lock = Some(opened.log.lock());
                let control_loop = control_loop.clone();
                let on_event = move |event: coracle_disk::Event| control_loop.blocking_send(event);
                let metrics = Arc::clone(&metrics);
                let timed = move |timed| metrics.disk(timed);
                (
                    Disk::File(Wal::start(directory, opened.log, on_event, timed)?),
                    opened.restored,
                )
            }
            (None, Some(disk)) => {
                let restored = disk
                    .found()
                    .map(|found| stored_state::in_memory(found, &store));
                (Disk::Memory(disk), restored)
            }
            (None, None) => {
                // Nothing reads this log, since there are no peers or restarts, and its snapshots
                // are free. So compact it early.
                plane_options.snapshot_after = UNREAD_LOG_BYTES_MAX;
                plane_options.raft.tail = 0;
                (Disk::None, None)
            }
        };
        let initial = start::initial_store(process, &options);
        let plane =
            ControlPlane::starting_from(initial, process.clock.now(), plane_options, restored);
        let (replica, publisher) = Replica::new(
            process.clock.clone(),
            control_loop.clone(),
            process.shutdown.child_token(),
        );
        let api = process.api_server(id, Arc::new(replica), options, rng);
        let stopper = Arc::new(Stopper::new(Arc::clone(&api), &process.stopping));
        let server = Arc::new(process.http_server(id, &api, &stopper, metrics));
        // A member in the same process cannot wait for space in a queue, so it sends to the longer
        // one.
        process
            .peers
            .join(id, control_loop.queue(Priority::Ordinary).clone());
        let control_loop = ControlLoop {
            id,
            plane,
            clock: process.clock.clone(),
            inputs,
            publisher,
            disk,
            peers: Arc::clone(&process.peers),
            store,
            api: Arc::clone(&api),
            supervisor: Arc::clone(&server.supervisor),
            requests: Handle::current(),
            last_step: process.clock.now(),
            waits: PendingRequests::default(),
        };
        let control_loop = spawn_control_loop(control_loop, process.settings.clock)?;
        let leads = api.replica().leads.clone();
        let node_address = watch::Sender::new(None);
        Ok(Self {
            id,
            api,
            server,
            stopper,
            node_address,
            leads,
            nodes: None,
            control_loop,
            tasks: Vec::new(),
            lock,
        })
    }

    /// Starts a worker, which has no control loop and an empty log.
    fn begin_worker(
        process: &Process,
        directory: &DataDirectory,
        network: &Arc<Network>,
        address: Option<SocketAddr>,
    ) -> Result<Self, Error> {
        if cfg!(not(feature = "daemon")) {
            return Err(needs_daemon("worker"));
        }
        let id = network.me;
        let lock = Some(coracle_disk::lock(directory)?.lock());
        let (sender, inbox) = Inbox::open();
        let (mut replica, publisher) = Replica::new(
            process.clock.clone(),
            sender,
            process.shutdown.child_token(),
        );
        replica.is_worker = true;
        let api = process.api_server(
            id,
            Arc::new(replica),
            Arc::new(process.server_options(address)),
            process.rng(),
        );
        let stopper = Arc::new(Stopper::new(Arc::clone(&api), &process.stopping));
        let server = Arc::new(process.http_server(id, &api, &stopper, Arc::default()));
        let supervisor = Arc::clone(&server.supervisor);
        let worker = Worker {
            replica: Arc::clone(api.replica()),
            network: Arc::clone(network),
            keyring: Arc::clone(&process.keyring),
            supervisor: Arc::clone(&supervisor),
            directory: directory.clone(),
            #[cfg(feature = "wasm")]
            interfaces: process
                .settings
                .interfaces
                .iter()
                .flat_map(|offered| offered.names().to_vec())
                .collect(),
            #[cfg(not(feature = "wasm"))]
            interfaces: Vec::new(),
            reached: watch::Sender::default(),
        };
        let control_loop = coracle_os::task::spawn(watched(
            "the worker",
            worker.run(inbox, publisher),
            move |reason| supervisor.fail(reason),
        ));
        let leads = api.replica().leads.clone();
        let node_address = watch::Sender::new(None);
        Ok(Self {
            id,
            api,
            server,
            stopper,
            node_address,
            leads,
            nodes: None,
            control_loop,
            tasks: Vec::new(),
            lock,
        })
    }

    /// Returns the handles for a controller that needs I/O.
    pub(crate) fn reconciler(&self) -> Reconciler {
        Reconciler::new(
            self.api.replica(),
            Arc::clone(&self.api.data_plane().api),
            &self.server.metrics,
        )
    }

    /// Spawns a task that lives as long as the member. If a bug terminates the task, the member
    /// stops and reports it, because it would otherwise look alive without working.
    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.watch(name, Box::pin(task), SHUTDOWN_WAIT);
    }

    /// Like [`Self::spawn`], but for the member's node loop.
    pub(crate) fn spawn_nodes(&mut self, nodes: NodeLoop) {
        // A stopping node removes containers and files after the log has closed. Hold the lock
        // until it finishes, or that cleanup could remove the containers of a restarted member.
        let lock = self.lock.clone();
        let run = async move {
            nodes.run().await;
            drop(lock);
        };
        self.watch("the node", Box::pin(run), NODE_SHUTDOWN_WAIT);
    }

    fn watch(&mut self, name: &'static str, task: BoxFuture<'static, ()>, wait: Duration) {
        let supervisor = Arc::clone(&self.server.supervisor);
        let task = pausable(&self.api, task);
        let handle = coracle_os::task::spawn(watched(name, task, move |reason| {
            supervisor.fail(reason);
        }));
        self.tasks.push(Task { name, handle, wait });
    }

    /// Serves HTTPS, and also peer connections if there is a peer network.
    pub(crate) fn serve(
        &mut self,
        process: &Process,
        listener: TcpListener,
        address: SocketAddr,
    ) -> Result<(), Error> {
        if cfg!(not(feature = "daemon")) {
            return Err(needs_daemon("listen"));
        }
        let server = Arc::clone(&self.server);
        let identity = process.keyring.identity();
        let member_file = process.directory.clone().zip(process.member_file.clone());
        let presence = Presence::new(
            identity.ca.clone(),
            process.peers.network().cloned(),
            member_file,
            self.id,
            address,
            server.api.options().ranges.service_network,
            &coracle_peers::presence::extra_names(
                &process.name_of(self.id),
                &coracle_peers::lan::host_name(&process.short_name()),
                &process.settings.tls_sans,
            ),
        )?;
        let _ = server
            .origin
            .certificate
            .set(Arc::clone(&presence.certificate));
        let substitute = process
            .settings
            .substitute
            .as_ref()
            .map(|substitute| substitute.tls(&identity.ca))
            .transpose()?;
        let endpoints = Endpoints {
            certificate: Arc::clone(&presence.certificate),
            substitute,
            network: process.peers.network().cloned(),
            test_client: None,
        };
        if let Some(network) = &endpoints.network {
            network.serve(Arc::<HttpServer>::downgrade(&server));
            let named = process
                .settings
                .join
                .as_ref()
                .map(|join| join.host_and_port().to_owned());
            let cluster = process.short_name();
            let searching = search::search(Arc::clone(network), cluster, address, named);
            self.spawn("member discovery", searching);
        }
        if !server.replica.is_worker {
            let history = http::dashboard::history::keep(Arc::clone(&server));
            self.spawn("the dashboard's history", history);
        }
        self.spawn(
            "the API listener",
            http::listen::serve(Arc::clone(&server), listener, endpoints),
        );
        self.spawn(
            "the address monitor",
            presence.run(Arc::clone(self.api.replica()), self.node_address.clone()),
        );
        Ok(())
    }

    /// Disconnects the member from its peers at once.
    pub(crate) fn disconnect(&self, process: &Process) {
        process.peers.leave(self.id);
        self.server.replica.shutdown.cancel();
    }

    /// Stops the member and waits until everything is written.
    pub async fn stop(self, process: &Process) {
        self.disconnect(process);
        let control_loop = Task {
            name: "the control loop",
            handle: self.control_loop,
            wait: SHUTDOWN_WAIT,
        };
        for Task { name, handle, wait } in self.tasks.into_iter().chain([control_loop]) {
            if tokio::time::timeout(wait, handle).await.is_err() {
                tracing::warn!(
                    member = self.id.0,
                    "{name} has not stopped within {} s",
                    wait.as_secs()
                );
            }
        }
    }
}

/// Under virtual time, makes a member's task stand still while a fault pauses the member's node.
fn pausable(api: &ApiServer, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    if !api.replica().clock.is_virtual() {
        return task;
    }
    let faults = Arc::clone(&api.nodes().machine_faults);
    let node = api.data_plane().node.clone();
    Box::pin(faults.run_unless_paused(node, api.replica().shutdown.clone(), task))
}

/// Runs the control loop on its own thread, or on the caller's runtime under virtual time.
fn spawn_control_loop(
    control_loop: ControlLoop,
    clock: ClusterClock,
) -> Result<JoinHandle<()>, Error> {
    if clock == ClusterClock::Virtual {
        let api = Arc::clone(&control_loop.api);
        let task = pausable(&api, Box::pin(control_loop.run()));
        return Ok(coracle_os::task::spawn(task));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| {
            Error::new(
                ErrorKind::Runtime,
                "cannot create the control loop's runtime",
            )
            .because(source)
        })?;
    if let Some(network) = control_loop.peers.network() {
        network.control_on(runtime.handle());
    }
    let supervisor = Arc::clone(&control_loop.supervisor);
    let (finished, done) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("coracle-control".into())
        .spawn(move || {
            runtime.block_on(control_loop.run());
            let _ = finished.send(());
        })
        .map_err(|source| {
            Error::new(ErrorKind::Runtime, "cannot start the control loop's thread").because(source)
        })?;
    Ok(coracle_os::task::spawn(async move {
        // The sender is dropped without sending only if the thread panicked.
        if done.await.is_err() {
            // The member cannot continue without its control loop. Its peers and its log still have
            // every write.
            supervisor.fail("a panic stopped the member; the log says where".into());
        }
    }))
}
