//! The parts that all members of one process share, and from which each builds its servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use coracle_apiserver::{OpenApi, ServerOptions};
use coracle_base::Rng;
use coracle_credentials::auth::Authenticator;
use coracle_credentials::keyring::Keyring;
use coracle_disk::{DataDirectory, MemoryDisk};
use coracle_engine::membership::life_cycle::StoppingProcess;
use coracle_member_handle::Error;
use coracle_member_handle::clock::Clock;
use coracle_member_handle::member_file::{MemberFile, WorkerCertificates};
use coracle_member_handle::metrics::Metrics;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::supervisor::Supervisor;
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
use coracle_node_driver::node::{Nodes, StoreFaults};
use coracle_os::task::InlineGuard;
use coracle_peers::credentials::{Credentials, member_key};
use coracle_peers::presence::advertised;
use coracle_peers::snapshot::Incoming;
use coracle_peers::{Network, Peers};
use coracle_raft::{Config, MemberId};
use coracle_runtime::activity::ActivityFeed;
use coracle_sandbox::virtual_disk::{NodeDisk, VirtualDisks};
use coracle_server::admit::Gate;
use coracle_server::api_server::extensions::Extensions;
use coracle_server::api_server::{ApiServer, ApiServerParts};
use coracle_server::audit::AuditLog;
use coracle_server::fair::PriorityLevels;
use coracle_server::fault::injector::Injector;
use coracle_server::http::member_health::Origin;
use coracle_server::http::{self, Access, HttpServer};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::config::{ClusterConfig, needs_daemon};
use crate::data_plane::{self, PodRoutes, WeakApi};
use crate::directory_monitor::DirectoryMonitor;
use crate::life_cycle::requests::{MemberCommand, Requests};
use crate::life_cycle::steps::Stopper;
use crate::start;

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

    pub(super) fn raft(&self, id: MemberId) -> Config {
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

    pub(super) fn disk_of(&self, id: MemberId) -> Option<Arc<MemoryDisk>> {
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

    pub(super) fn api_server(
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

    pub(super) fn http_server(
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

    pub(super) fn server_options(&self, address: Option<SocketAddr>) -> ServerOptions {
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
