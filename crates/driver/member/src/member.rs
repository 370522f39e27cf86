//! One cluster member in this process: its control loop, log, API server and node.
//!
//! Several members may live in one process. Each has its own state, log, node and address.
//! [`Process`] holds the parts that they share.

mod process;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_disk::{DataDirectory, LogLock, Wal};
use coracle_engine::{AutopilotOptions, ControlPlane, ControlPlaneOptions, Priority};
use coracle_member_handle::inbox::Inbox;
use coracle_member_handle::metrics::Metrics;
use coracle_member_handle::reconciler::Reconciler;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::supervisor::watched;
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::node::{NodeLoop, NodeMessage};
use coracle_os::watch;
use coracle_peers::presence::monitor::Presence;
use coracle_peers::worker::Worker;
use coracle_peers::{Network, search};
use coracle_raft::MemberId;
use coracle_server::api_server::ApiServer;
use coracle_server::http::listen::Endpoints;
use coracle_server::http::{self, HttpServer};
use coracle_store::StoreOptions;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub use self::process::Process;
use crate::config::{ClusterClock, needs_daemon};
use crate::control_loop::{ControlLoop, Disk, PendingRequests};
use crate::life_cycle::steps::Stopper;
use crate::{start, stored_state};

/// The log size, in bytes, at which a sole in-memory member drops its applied entries.
const UNREAD_LOG_BYTES_MAX: usize = 1 << 20;

/// How long a shutdown waits for a task.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the node. A busy Docker Engine removes containers slowly.
const NODE_SHUTDOWN_WAIT: Duration = Duration::from_secs(75);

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
