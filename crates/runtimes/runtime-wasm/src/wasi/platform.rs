//! What the instances of a container share, and the public handle to it.
//!
//! This module has no lifecycle rules: a guest's report becomes an event for the agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fmt, io, mem};

use coracle_api::annotations::capabilities::{Capability, DENIED_CAPABILITIES};
use coracle_api::phrases::WOULD_START_EMPTY;
use coracle_os::watch;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{
    ContainerId, ContainerSpec, DatabaseError, KeyValueCall, KeyValueError, KeyValueFuture,
    LOOPBACK_PORTS_MAX, RuntimeEvent, RuntimeHost, Sandbox, StreamDriver,
};
use coracle_sandbox::usage::Full;
use coracle_telemetry::host_span;
use coracle_volume::FileError;
use futures_util::TryFutureExt as _;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::cpu::account::Account;
use crate::cpu::placement::Spawner;
use crate::memory::ContainerMemory;
use crate::router::membership::Membership;
use crate::termination::TerminationRequest;
use crate::wasi::allowed_hosts::{HostFilter, InvalidAllowedHosts};
use crate::wasi::clients::Clients;
use crate::wasi::database::Database;
use crate::wasi::outgoing::HttpClient;
use crate::wasi::stdio::{Log, Outputs};

/// The least time between two changes of readiness, because the node writes each into the pod's
/// status.
const READINESS_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two reports of a refused store, because every request may open it.
const REFUSAL_INTERVAL: Duration = Duration::from_mins(5);

/// What keeps a container unready, whatever its probes say.
#[derive(Default)]
struct Unready {
    /// The guest has said so, or is still starting.
    is_reported: bool,
    /// The guest listens, but has not waited for a connection yet.
    awaits_accept: bool,
}

/// The state that a container's instances share.
pub(crate) struct Platform {
    pub(crate) container: ContainerId,
    pub(crate) host: Arc<dyn RuntimeHost>,
    /// The container's log, even if an instance has other streams.
    pub(crate) log: Log,
    /// The strongest termination request so far.
    pub(crate) termination: watch::Sender<TerminationRequest>,
    pub(crate) clients: Arc<Clients>,
    /// The hosts that its guests may call.
    pub(crate) hosts: HostFilter,
    /// The client for outgoing requests, created on first use.
    pub(crate) http: OnceLock<HttpClient>,
    /// The last readiness report and its time. A guest counts as ready before its first report.
    readiness: Mutex<(bool, Option<Instant>)>,
    unready: parking_lot::Mutex<Unready>,
    /// Whether the agent has been told that a guest has created a file.
    has_created_file: AtomicBool,
    /// The ports that the container's spec declares.
    ports: Vec<u16>,
    /// Whether the agent has been told that the container is listening.
    listens: AtomicBool,
    /// The first ports that its guests have listened on, and whether other pods can reach each.
    listeners: parking_lot::Mutex<BTreeMap<u16, bool>>,
    /// Whether hitting a disk limit has already been logged.
    has_hit_disk_limit: AtomicBool,
    /// Whether the failure of a replicated volume has already been logged.
    has_lost_volume: AtomicBool,
    /// When the node was last told that a guest was refused a new store.
    refusal_reported_at: parking_lot::Mutex<Option<Instant>>,
    /// The permits for syncs of replicated volumes, created on first use.
    pub(crate) volume_syncs: OnceLock<Arc<Semaphore>>,
}

impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Platform")
            .field("container", &self.container)
            .finish_non_exhaustive()
    }
}

impl Platform {
    /// Reports a store's error if it is the refusal to start empty. A guest may not show its errors,
    /// and only a change of the workload helps.
    fn report_refusal(&self, message: &str) {
        if !message.contains(WOULD_START_EMPTY) {
            return;
        }
        let mut reported_at = self.refusal_reported_at.lock();
        if reported_at.is_none_or(|at| at.elapsed() >= REFUSAL_INTERVAL) {
            *reported_at = Some(Instant::now());
            self.host.event(RuntimeEvent::StoreRefused {
                id: self.container.clone(),
                message: message.to_owned(),
            });
        }
    }

    /// Creates the shared state for a container, or for one of its components, which shares the
    /// container's `termination`. Fails if an annotation is malformed.
    pub(crate) fn new(
        host: &Arc<dyn RuntimeHost>,
        spec: &ContainerSpec,
        outputs: &Arc<Outputs>,
        component: Option<(Membership, watch::Sender<TerminationRequest>)>,
    ) -> Result<Self, InvalidAllowedHosts> {
        let log = Log::stderr(Arc::clone(host), spec.id.clone(), Arc::clone(outputs));
        let (component, termination) = component.unzip();
        Ok(Self {
            container: spec.id.clone(),
            host: Arc::clone(host),
            hosts: HostFilter::new(spec, component.map(Arc::new), log.clone())?,
            clients: Arc::default(),
            http: OnceLock::new(),
            log,
            termination: termination.unwrap_or_else(|| watch::Sender::new(TerminationRequest::No)),
            readiness: Mutex::new((true, None)),
            unready: parking_lot::Mutex::default(),
            has_created_file: AtomicBool::new(false),
            ports: spec.ports.clone(),
            listens: AtomicBool::new(false),
            listeners: parking_lot::Mutex::default(),
            has_hit_disk_limit: AtomicBool::new(false),
            refusal_reported_at: parking_lot::Mutex::default(),
            has_lost_volume: AtomicBool::new(false),
            volume_syncs: OnceLock::new(),
        })
    }

    /// Logs the first time that a disk limit or a replicated volume fails a guest's call. The guest
    /// itself sees only that the disk is full, or an I/O error.
    pub(crate) fn report_file_error(&self, error: &io::Error) {
        let Some(cause) = error.get_ref() else {
            return;
        };
        if let Some(
            FileError::NoMajority | FileError::DiskHangs | FileError::Fenced | FileError::Damaged,
        ) = cause.downcast_ref::<FileError>()
            && !self.has_lost_volume.swap(true, Ordering::Relaxed)
        {
            self.log
                .line(&format!("coracle: a replicated volume failed: {cause}"));
        }
        if let Some(full) = cause.downcast_ref::<Full>()
            && !self.has_hit_disk_limit.swap(true, Ordering::Relaxed)
        {
            self.log.line(&format!("coracle: {full}"));
        }
    }

    /// Tells the agent if a new listener changes which ports listen only on loopback. A port is
    /// never forgotten, so a guest cannot cause more than two reports for each.
    pub(crate) fn report_listener(&self, at: SocketAddr) {
        let mut listeners = self.listeners.lock();
        if listeners.len() >= LOOPBACK_PORTS_MAX && !listeners.contains_key(&at.port()) {
            return;
        }
        let hidden = |listeners: &BTreeMap<u16, bool>| -> Vec<u16> {
            let hidden = listeners.iter().filter(|(_, is_reachable)| !**is_reachable);
            hidden.map(|(port, _)| *port).collect()
        };
        let before = hidden(&listeners);
        *listeners.entry(at.port()).or_default() |= !at.ip().is_loopback();
        let ports = hidden(&listeners);
        if ports != before {
            let id = self.container.clone();
            self.host.event(RuntimeEvent::LoopbackPorts { id, ports });
        }
    }

    /// Records that a guest is about to listen on a port, and returns whether the container is now
    /// unready until [`Self::serves`]. A TCP probe succeeds as soon as there is a backlog, even if
    /// the rest of the guest's start then fails.
    pub(crate) fn listens_on(&self, port: u16) -> bool {
        let mut unready = self.unready.lock();
        if !self.ports.contains(&port) || self.listens.load(Ordering::Relaxed) {
            return false;
        }
        if !mem::replace(&mut unready.awaits_accept, true) {
            self.send_readiness(&unready);
        }
        true
    }

    /// Tells the agent, once, that the container is serving clients.
    pub(crate) fn serves(&self) {
        let mut unready = self.unready.lock();
        if mem::take(&mut unready.awaits_accept) {
            self.send_readiness(&unready);
        }
        if !self.listens.swap(true, Ordering::Relaxed) {
            self.host.event(RuntimeEvent::Listening {
                id: self.container.clone(),
            });
        }
    }

    /// Tells the agent whether the container is [stateless](RuntimeEvent::StateReported).
    pub(crate) fn report_state(&self, is_stateless: bool) {
        let id = self.container.clone();
        self.host
            .event(RuntimeEvent::StateReported { id, is_stateless });
    }

    /// Tells the agent, once, that a guest has created a file, which a later request may need.
    pub(crate) fn report_created_file(&self) {
        if !self.has_created_file.swap(true, Ordering::Relaxed) {
            self.report_state(false);
        }
    }

    /// Keeps the container unready while `start` runs, however long that takes. Afterwards the
    /// guest's own last report applies.
    pub(crate) async fn unready_during<T, E>(
        &self,
        start: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.report_ready(false);
        let started = start.await?;
        self.report_ready(self.readiness.lock().await.0);
        self.serves();
        Ok(started)
    }

    fn report_ready(&self, ready: bool) {
        let mut unready = self.unready.lock();
        unready.is_reported = !ready;
        self.send_readiness(&unready);
    }

    /// The caller's lock keeps the events in order.
    fn send_readiness(&self, unready: &Unready) {
        let ready = !unready.is_reported && !unready.awaits_accept;
        self.host.event(RuntimeEvent::ReadinessReported {
            id: self.container.clone(),
            ready,
        });
    }
}

/// A handle to a WebAssembly container, for use by the implementation of an interface. It is cheap
/// to clone.
///
/// The metadata is a snapshot from when the container was created.
#[derive(Clone, Debug)]
pub struct ContainerHandle(Arc<Handle>);

struct Handle {
    platform: Arc<Platform>,
    /// It is weak, because a host program may keep a handle after the container has exited.
    account: Weak<Account>,
    memory: ContainerMemory,
    services: Spawner,
    namespace: String,
    pod: String,
    service_account: String,
    address: IpAddr,
    metadata: coracle_runtime::PodMetadata,
    env: Vec<(String, String)>,
}

/// Leaves out the environment, which may hold Secrets.
impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}",
            self.namespace, self.pod, self.platform.container.container
        )
    }
}

impl ContainerHandle {
    pub(crate) fn new(
        platform: &Arc<Platform>,
        account: &Arc<Account>,
        services: &Spawner,
        sandbox: &Sandbox,
        spec: &ContainerSpec,
        env: &[(String, String)],
    ) -> Self {
        Self(Arc::new(Handle {
            platform: Arc::clone(platform),
            account: Arc::downgrade(account),
            memory: ContainerMemory(Arc::clone(&account.memory)),
            services: services.clone(),
            namespace: sandbox.namespace.clone(),
            pod: sandbox.name.clone(),
            service_account: sandbox.service_account.clone(),
            address: sandbox.address,
            metadata: spec.pod.clone(),
            env: env.to_vec(),
        }))
    }

    /// The container's name in its pod.
    pub fn name(&self) -> &str {
        &self.0.platform.container.container
    }

    /// The pod's namespace.
    pub fn namespace(&self) -> &str {
        &self.0.namespace
    }

    /// The pod's name.
    pub fn pod(&self) -> &str {
        &self.0.pod
    }

    /// The pod's UID.
    pub fn pod_uid(&self) -> &str {
        self.uid().as_str()
    }

    fn uid(&self) -> &coracle_api::Uid {
        &self.0.platform.container.pod
    }

    /// The pod's address.
    pub fn pod_ip(&self) -> IpAddr {
        self.0.address
    }

    /// The name of the pod's node.
    pub fn node(&self) -> &str {
        &self.0.metadata.node
    }

    /// The name of the pod's ServiceAccount. Use this and the namespace to identify the caller. Do
    /// not rely on labels, which a pod's author can choose freely.
    pub fn service_account(&self) -> &str {
        &self.0.service_account
    }

    /// The pod's labels.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.0.metadata.labels
    }

    /// The pod's annotations.
    pub fn annotations(&self) -> &BTreeMap<String, String> {
        &self.0.metadata.annotations
    }

    /// The name of the calling component, if the container runs an application.
    pub fn component(&self) -> Option<&str> {
        self.0
            .platform
            .hosts
            .component
            .as_ref()
            .map(|component| component.name.as_str())
    }

    /// The container's environment variables in order, including values from ConfigMaps and
    /// Secrets. A [component](Self::component) has only its own variables.
    pub fn env(&self) -> &[(String, String)] {
        &self.0.env
    }

    /// The container's memory, for the interfaces that come with Coracle.
    #[doc(hidden)]
    pub fn memory(&self) -> &ContainerMemory {
        &self.0.memory
    }

    /// Performs an operation on one of the pod's buckets, with the same permissions and limits as
    /// `wasi:keyvalue`. An empty name means `default`.
    ///
    /// A [component](Self::component) can access only the buckets that its application grants it.
    #[doc(hidden)]
    pub fn key_value(&self, bucket: &str, call: KeyValueCall, barrier: Barrier) -> KeyValueFuture {
        let name = if bucket.is_empty() { "default" } else { bucket };
        let component = self.0.platform.hosts.component.as_ref();
        if Capability::KeyValue.is_denied_by(self.annotations().get(DENIED_CAPABILITIES))
            || component.is_some_and(|component| !component.buckets.contains(name))
        {
            return Box::pin(std::future::ready(Err(KeyValueError::AccessDenied)));
        }
        let mut span = host_span(span_name(&call)).with("db.namespace", name);
        let host = &self.0.platform.host;
        let may_create = matches!(call, KeyValueCall::Open) || call.is_write();
        let pending = host.key_value(self.uid(), bucket, call, barrier);
        if !span.is_active() && !may_create {
            return pending;
        }
        let platform = Arc::clone(&self.0.platform);
        Box::pin(pending.inspect_err(move |error| {
            if let KeyValueError::Other(message) = error {
                platform.report_refusal(message);
            }
            span.fail(match error {
                KeyValueError::NoSuchStore => "no_such_store",
                KeyValueError::AccessDenied => "access_denied",
                KeyValueError::Other(_) => "other",
            });
        }))
    }

    /// Opens one of the pod's SQLite databases, and creates it if needed.
    ///
    /// # Errors
    ///
    /// Returns `AccessDenied` to a pod that is denied databases or the key-value store, and to a
    /// [component](Self::component) whose application does not grant it the label.
    #[doc(hidden)]
    pub async fn database(&self, label: &str) -> Result<Database, DatabaseError> {
        let platform = &self.0.platform;
        let component = platform.hosts.component.as_ref();
        let denied = self.annotations().get(DENIED_CAPABILITIES);
        if Capability::Databases.is_denied_by(denied) || Capability::KeyValue.is_denied_by(denied) {
            // The guest's error carries no message.
            platform.log.line(&format!(
                "coracle: the pod's annotation {DENIED_CAPABILITIES} denies databases"
            ));
            return Err(DatabaseError::AccessDenied);
        }
        if component.is_some_and(|component| !component.databases.contains(label)) {
            return Err(DatabaseError::AccessDenied);
        }
        let account = self.0.account.upgrade();
        let account = account.ok_or(DatabaseError::AccessDenied)?;
        // Any other runtime may be the host program's, which need not serve sockets.
        let driver = if self.0.services.is_current() {
            StreamDriver::Caller
        } else {
            StreamDriver::Member
        };
        let host = platform.host.databases()?;
        let opened = Database::open(host, self.uid(), label, account, driver).await;
        if let Err(DatabaseError::Unavailable(message)) = &opened {
            platform.report_refusal(message);
        }
        opened
    }

    /// Writes a line to the container's log. This waits if an attached client has stopped reading.
    pub async fn log(&self, line: &str) {
        self.0.platform.log.writable().await;
        self.0.platform.log.line(line);
    }

    /// Returns whether the container has been asked to terminate, or has exited.
    pub fn is_terminating(&self) -> bool {
        *self.0.platform.termination.borrow() >= TerminationRequest::Interrupt
    }

    /// Waits until [`Self::is_terminating`] is true.
    pub async fn terminating(&self) {
        // This cannot fail, because the handle keeps the sender alive.
        let _ = self
            .0
            .platform
            .termination
            .subscribe()
            .wait_for(|termination| *termination >= TerminationRequest::Interrupt)
            .await;
    }

    /// Reports whether the container is ready, in addition to its probes. A change is delayed until
    /// at least 100 ms after the previous one.
    pub async fn set_ready(&self, ready: bool) {
        let mut reported = self.0.platform.readiness.lock().await;
        if reported.0 == ready {
            return;
        }
        // The lock is held while sleeping, so concurrent reports are also spaced out.
        if let Some(at) = reported.1 {
            tokio::time::sleep_until(at + READINESS_INTERVAL).await;
        }
        *reported = (ready, Some(Instant::now()));
        self.0.platform.report_ready(ready);
    }
}

fn span_name(call: &KeyValueCall) -> &'static str {
    match call {
        KeyValueCall::Open => "keyvalue open",
        KeyValueCall::Get(_) => "keyvalue get",
        KeyValueCall::Set(_) => "keyvalue set",
        KeyValueCall::Delete(_) => "keyvalue delete",
        KeyValueCall::Keys { .. } => "keyvalue keys",
        KeyValueCall::Increment { .. } => "keyvalue increment",
        KeyValueCall::Swap { .. } => "keyvalue swap",
    }
}
