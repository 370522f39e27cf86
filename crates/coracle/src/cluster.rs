//! A running cluster, as an embedding program sees it.

mod diagnosis;
#[cfg(test)]
mod starting;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, SystemTime};

use coracle_api::registry::Registry;
use coracle_api::{Method, Request, Response, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_engine::{Input, MemberRecord, Wants};
use coracle_raft::MemberId;
use coracle_store::View;
use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::http::HttpServer;
use crate::member::{Member, Process};
use crate::supervisor::Order;
use crate::{ClusterBuilder, Error, ErrorKind, data_plane, presence, start};

/// How long a member that starts again may take to hear of a leader and to catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(30);
/// How long a transfer of the lead may take.
const LEAD_WAIT: Duration = Duration::from_secs(10);
/// How long the controller may take to accept or refuse the names of a CustomResourceDefinition.
const NAMES_WAIT: Duration = Duration::from_secs(30);
/// Why locks are not poisoned.
const UNBROKEN: &str = "nothing panics while it holds the lock";

/// The result of an operation on a cluster.
pub type ClusterResult<T> = Result<T, Error>;

/// A running cluster. Dropping it stops it without waiting; [`Self::shutdown`] waits until everything is written.
pub struct Cluster {
    process: Arc<Process>,
    members: RwLock<BTreeMap<MemberId, Member>>,
    /// Killed and stopped members that may still be flushing their logs or removing their containers.
    ending: Mutex<BTreeMap<MemberId, JoinHandle<()>>>,
    /// Where the DNS is served.
    dns_address: Mutex<Option<SocketAddr>>,
    /// The member that was asked last: it answers, if only that it stops, when none runs.
    last: Mutex<Arc<HttpServer>>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("address", &self.address()).finish_non_exhaustive()
    }
}

impl Cluster {
    /// A builder with the default options: in memory, one node, no socket.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    pub(crate) fn new(process: Arc<Process>, members: BTreeMap<MemberId, Member>) -> Self {
        let first = members.values().next().map(|member| Arc::clone(&member.server));
        let last = Mutex::new(first.expect("a cluster has a member"));
        Self { process, members: RwLock::new(members), ending: Mutex::default(), dns_address: Mutex::default(), last }
    }

    /// The first member that runs.
    pub(crate) fn server(&self) -> Arc<HttpServer> {
        let mut last = self.last.lock().expect(UNBROKEN);
        if let Some(member) = self.members.read().expect(UNBROKEN).values().next() {
            *last = Arc::clone(&member.server);
        }
        Arc::clone(&last)
    }

    /// Puts the members of a new cluster into its list.
    pub(crate) async fn list_members(&self) -> ClusterResult<()> {
        let network = self.process.peers.network();
        if self.process.is_single() && network.is_none() {
            return Ok(());
        }
        for id in self.process.members() {
            let server = self.server();
            let view = server.replica.view();
            let address = self.process.addresses.read().expect(UNBROKEN).get(&id).copied();
            let found = MemberRecord::find(&view, id);
            let mut record = MemberRecord {
                id,
                name: self.process.name_of(id),
                addresses: match (network, address) {
                    (Some(_), Some(address)) => presence::told_of(address),
                    (_, address) => address.iter().map(ToString::to_string).collect(),
                },
                wants: found.as_ref().map_or(Wants::Voter, |found| found.wants),
                identity: network.map_or_else(String::new, |network| network.credentials.identity()),
            };
            if let Some(found) = found.as_ref().filter(|_| record.addresses.is_empty()) {
                // A machine without a network keeps its recorded addresses.
                record.addresses.clone_from(&found.addresses);
            }
            // After a restore or recovery, the record describes another machine. After a start at a new address, it has the old address.
            let transaction = match &found {
                None => record.create(&view),
                Some(found) if *found != record => record.update(&view),
                Some(_) => None,
            };
            if let Some(transaction) = transaction {
                // An earlier start may have added the record already.
                server.replica.propose(transaction).await.map(drop)?;
            }
        }
        Ok(())
    }

    /// Starts the rest of a member after its brain: the node, the listener and node ports.
    pub(crate) fn complete(
        &self,
        id: MemberId,
        listener: Option<(TcpListener, SocketAddr)>,
    ) -> BoxFuture<'_, ClusterResult<()>> {
        Box::pin(async move {
            let Some(mut member) = self.members.write().expect(UNBROKEN).remove(&id) else { return Ok(()) };
            let completed = self.start_rest(&mut member, listener).await;
            self.members.write().expect(UNBROKEN).insert(id, member);
            completed
        })
    }

    async fn start_rest(&self, member: &mut Member, listener: Option<(TcpListener, SocketAddr)>) -> ClusterResult<()> {
        start::node::start(&self.process, member).await?;
        if let Some((listener, address)) = listener {
            member.serve(&self.process, listener, address)?;
        }
        member.spawn(
            "the sweeps of aggregated servers",
            crate::extensions::sweeps::run(Arc::clone(&member.api), member.reconciler()),
        );
        member.spawn(
            "the checks of APIServices",
            crate::extensions::availability::check(Arc::clone(&member.api), member.reconciler()),
        );
        if let Some(own) = data_plane::start(&self.process, member).await? {
            *self.dns_address.lock().expect(UNBROKEN) = Some(own);
        }
        Ok(())
    }

    /// Whether the cluster has removed this process's member.
    pub fn was_removed(&self) -> bool {
        self.server().supervisor.removed.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether other machines can join: the cluster keeps its state, listens, and has one member in this process.
    pub fn can_grow(&self) -> bool {
        self.process.peers.network().is_some()
    }

    /// The ids of this process's members, including stopped ones.
    pub fn members(&self) -> Vec<u64> {
        self.process.members().map(|id| id.0).collect()
    }

    /// One member of the cluster, by its id; 1 is the first.
    ///
    /// # Panics
    ///
    /// When there is no such member.
    #[track_caller]
    pub fn member(&self, id: u64) -> ClusterMember<'_> {
        let id = MemberId(id);
        assert!(self.process.members().any(|member| member == id), "the cluster has no member {}", id.0);
        ClusterMember { cluster: self, id }
    }

    /// The leader, as far as the running members know.
    pub fn leader(&self) -> Option<u64> {
        self.members.read().expect(UNBROKEN).values().find(|member| *member.leads.borrow()).map(|member| member.id.0)
    }

    pub(crate) async fn until_bootstrapped(&self, timeout: Duration) -> ClusterResult<()> {
        self.until(timeout, "the API server did not start", start::is_bootstrapped).await
    }

    async fn until(&self, timeout: Duration, what: &str, reached: impl FnMut(&View) -> bool) -> ClusterResult<()> {
        let mut views = self.server().replica.views.clone();
        match tokio::time::timeout(timeout, views.wait_for(reached)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) if self.was_removed() => Err(Error::new(ErrorKind::Stopped, self.advice_for_removed())),
            Ok(Err(_)) => Err(Error::new(ErrorKind::Stopped, self.failure().unwrap_or("the cluster has stopped"))),
            Err(_) => Err(Error::new(ErrorKind::Timeout, format!("{what} within {} s", timeout.as_secs_f32()))),
        }
    }

    /// One line for the owner of a member that [was removed](Self::was_removed): how to join anew, and which claims that destroys.
    pub fn advice_for_removed(&self) -> String {
        crate::claims::advice_for_removed(self.process.settings.data_dir.as_deref())
    }

    /// The API server's HTTPS address; `None` without [`ClusterBuilder::listen`].
    pub fn address(&self) -> Option<SocketAddr> {
        let addresses = self.process.addresses.read().expect(UNBROKEN);
        let running = self.members.read().expect(UNBROKEN);
        running.keys().find_map(|id| addresses.get(id)).or_else(|| addresses.values().next()).copied()
    }

    /// The address of the cluster's DNS server; `None` without [`ClusterBuilder::dns_address`].
    pub fn dns_address(&self) -> Option<SocketAddr> {
        *self.dns_address.lock().expect(UNBROKEN)
    }

    /// Why this process cannot route the host's network ([`ClusterBuilder::host_network`]); `None` if nothing prevents it.
    pub fn host_network_missing(&self) -> Option<String> {
        #[cfg(target_os = "linux")]
        return self.process.privileged.missing();
        #[cfg(not(target_os = "linux"))]
        return Some("routes from this machine and its containers to Services and pods need Linux".into());
    }

    /// The bearer token of the user `admin`.
    pub fn token(&self) -> &str {
        &self.process.identity.token
    }

    /// The certificate of the cluster's authority, PEM.
    pub fn ca_certificate(&self) -> &str {
        &self.process.identity.authority.certificate
    }

    /// The cluster's wall time, which the timestamps of objects use. Under [`crate::ClusterClock::Virtual`] it differs from the machine's.
    pub fn now(&self) -> SystemTime {
        let since = self.process.clock.now().wall.saturating_since(Timestamp::EPOCH);
        SystemTime::UNIX_EPOCH + since
    }

    /// Makes a request as the user `admin` and waits for its whole answer. Watches and logs are streams, so they need a client instead.
    pub async fn request(&self, mut request: Request) -> Response {
        if request.user == UserInfo::default() {
            request.user = UserInfo::admin("admin");
        }
        self.server().api.respond(request).await
    }

    /// Applies every object of a YAML or JSON text, in order, as `kubectl apply --server-side` does, with the field manager
    /// `coracle`. Objects without a namespace go to `default`. A CustomResourceDefinition is established before the next object
    /// is applied.
    ///
    /// # Errors
    ///
    /// For invalid YAML, an unserved kind, a definition whose names are in use, and the API server's first refusal. The objects
    /// before it stay.
    pub async fn apply(&self, manifest: &str) -> ClusterResult<Vec<Value>> {
        let documents = coracle_api::yaml::parse_documents(manifest.as_bytes())
            .map_err(|source| Error::new(ErrorKind::Invalid, source.to_string()))?;
        let mut applied = Vec::new();
        for document in documents {
            let path = path_in(&self.server().replica.view().registry(), &document)?;
            let request = Request::new(Method::Patch, path, UserInfo::admin("admin"))
                .query("fieldManager", "coracle")
                .query("force", "true")
                .query("fieldValidation", "Strict")
                .content_type("application/apply-patch+yaml")
                .json(document);
            let response = self.server().api.respond(request).await;
            if let Some(status) = response.failure() {
                return Err(Error::api(&status));
            }
            let object = response.value();
            if object["apiVersion"] == "apiextensions.k8s.io/v1" {
                self.until_established(object["metadata"]["name"].as_str().unwrap_or_default()).await?;
            }
            applied.push(object);
        }
        Ok(applied)
    }

    async fn until_established(&self, name: &str) -> ClusterResult<()> {
        let what = format!("CustomResourceDefinition {name:?} is not established");
        let mut conflict = None;
        let decided = |view: &View| {
            view.registry().definition_named(name).is_some_and(|definition| {
                conflict = definition.conflict().map(str::to_owned);
                conflict.is_some() || definition.is_accepted()
            })
        };
        self.until(NAMES_WAIT, &what, decided).await?;
        conflict.map_or(Ok(()), |why| Err(Error::new(ErrorKind::Api, format!("{what}: {why}"))))
    }

    /// Waits until an object has a true condition (`Available`) or a status value (`phase=Running`, `readyReplicas=3`).
    /// Name the object as `deployment/web`, or with a namespace as `shop/deployment/web`.
    ///
    /// # Errors
    ///
    /// When `timeout` passes first, or the kind is not served. After a timeout the error says whether the object exists,
    /// its status, why its pods do not run, and the last warnings among their Events.
    pub async fn wait_for(&self, object: &str, condition: &str, timeout: Duration) -> ClusterResult<()> {
        let parts: Vec<&str> = object.split('/').collect();
        let (namespace, kind, name) = match parts.as_slice() {
            [kind, name] => ("default", *kind, *name),
            [namespace, kind, name] => (*namespace, *kind, *name),
            _ => return Err(Error::new(ErrorKind::Invalid, format!("{object:?} is not KIND/NAME"))),
        };
        let registry = self.server().replica.view().registry();
        let resource = registry.by_name(kind).ok_or_else(|| {
            Error::new(ErrorKind::Invalid, format!("the server doesn't have a resource type {kind:?}"))
        })?;
        let namespace = if resource.namespaced { namespace } else { "" };
        let key = coracle_api::ObjectKey::new(resource.group_resource.clone(), namespace, name);
        let met = |view: &View| view.object(&key).is_some_and(|object| is_met(&object.value(None), condition));
        self.until(timeout, &format!("{object} is not {condition}"), met).await.map_err(|error| match error.kind() {
            ErrorKind::Timeout => {
                Error::new(ErrorKind::Timeout, format!("{error}{}", diagnosis::of(&self.server().replica.view(), &key)))
            }
            _ => error,
        })
    }

    /// Gives the cluster's nodes an image: a WebAssembly module or component, binary or text.
    ///
    /// # Errors
    ///
    /// When the bytes are not WebAssembly, the name is invalid, or the cluster has no node that runs WebAssembly.
    pub fn add_image(&self, name: &str, bytes: &[u8]) -> ClusterResult<()> {
        self.process.images.import(name, bytes).map(|_| ()).map_err(|status| Error::api(&status))
    }

    /// Saves every acknowledged write into a new file that only this user may read. [`crate::restore_backup`] restores it on any
    /// machine. The file holds the cluster's keys. The passphrase encrypts it, or else the data directory's key.
    ///
    /// # Errors
    ///
    /// When the file exists or cannot be written, an in-memory cluster gets no passphrase, or the cluster has no leader.
    pub async fn save_backup(&self, file: &Path, passphrase: Option<&str>) -> ClusterResult<()> {
        let pieces = self.server().save(passphrase.map(str::to_owned)).await.map_err(|status| Error::api(&status))?;
        let path = file.to_owned();
        let written = tokio::task::spawn_blocking(move || coracle_disk::write_backup(&path, pieces));
        let written = written.await;
        let written =
            written.map_err(|source| Error::new(ErrorKind::Stopped, "the backup was not written").because(source))?;
        written.map_err(Error::from)
    }

    /// A `kube::Client` that talks to the cluster without a socket, as the user `admin`.
    #[cfg(feature = "client")]
    pub fn client(&self) -> kube::Client {
        client_of(self.server())
    }

    /// The members as this process sees them. The call sends nothing.
    ///
    /// A follower keeps no connection to a worker, and counts it as present.
    pub fn member_health(&self) -> coracle_why::Members {
        self.server().member_health()
    }

    /// Why a member of this process failed, if one did: a disk error or unreadable data. That member has stopped, and a one-member cluster
    /// with it.
    pub fn failure(&self) -> Option<&str> {
        self.process.failure.get().map(String::as_str)
    }

    /// Waits until a client stops the cluster, or the cluster fails ([`Self::failure`]).
    pub async fn stopped(&self) {
        self.process.shutdown.cancelled().await;
    }

    /// Stops and starts members when clients ask (`coracle members stop`), and never returns. The cluster refuses such requests unless a task runs
    /// this function.
    pub async fn take_orders(&self) {
        let mut orders = self.process.orders.1.lock().await;
        while let Some(order) = orders.recv().await {
            let (id, done) = match order {
                Order::Stop(id) => {
                    self.member(id.0).stop().await;
                    (id, Ok(()))
                }
                Order::Start(id) => (id, self.member(id.0).start().await),
            };
            if let Err(error) = done {
                tracing::error!(member = id.0, %error, "a member does not start");
            }
        }
    }

    /// Stops the nodes and the API server and waits until everything is written. With a data directory, the next start has the whole state.
    ///
    /// A node removes its containers first. After 75 seconds the shutdown logs a warning and continues.
    pub async fn shutdown(self) {
        let single = self.members.read().expect(UNBROKEN).values().next().map(|member| Arc::clone(&member.server));
        if let Some(server) = single.filter(|_| self.process.is_single()) {
            server.replica.hand_over().await;
        }
        self.process.shutdown.cancel();
        let members = std::mem::take(&mut *self.members.write().expect(UNBROKEN));
        let stopping = members.into_values().map(|member| member.stop(&self.process));
        futures_util::future::join_all(stopping).await;
        let ending = std::mem::take(&mut *self.ending.lock().expect(UNBROKEN));
        futures_util::future::join_all(ending.into_values()).await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.process.shutdown.cancel();
    }
}

#[cfg(feature = "client")]
fn client_of(server: Arc<HttpServer>) -> kube::Client {
    use tower::ServiceExt as _;
    let trusted = crate::http::Trusted(UserInfo::admin("admin"));
    let router = crate::http::router(server);
    let service = router.map_request(move |request: ::http::Request<kube::client::Body>| {
        let mut request = request.map(axum::body::Body::new);
        request.extensions_mut().insert(trusted.clone());
        request
    });
    kube::Client::new(service, "default")
}

/// A member's Raft status.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// The member's current term.
    pub term: u64,
    /// The index of the last entry that the member knows to be committed.
    pub commit: u64,
    /// The index of the last entry that the member has applied.
    pub applied: u64,
}

/// One member of a cluster.
#[derive(Clone, Copy)]
pub struct ClusterMember<'a> {
    cluster: &'a Cluster,
    id: MemberId,
}

impl std::fmt::Debug for ClusterMember<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterMember").field("id", &self.id.0).finish_non_exhaustive()
    }
}

impl ClusterMember<'_> {
    fn server(&self) -> ClusterResult<Arc<HttpServer>> {
        let members = self.cluster.members.read().expect(UNBROKEN);
        let stopped = || Error::new(ErrorKind::Stopped, format!("member {} is not running", self.id.0));
        members.get(&self.id).map(|member| Arc::clone(&member.server)).ok_or_else(stopped)
    }

    /// Whether the member is running.
    pub fn is_running(&self) -> bool {
        self.server().is_ok()
    }

    /// Whether the member is the leader.
    pub fn is_leader(&self) -> bool {
        self.server().is_ok_and(|server| *server.replica.leads.borrow())
    }

    /// The member's HTTPS address; `None` if the cluster does not listen.
    pub fn address(&self) -> Option<SocketAddr> {
        self.cluster.process.addresses.read().expect(UNBROKEN).get(&self.id).copied()
    }

    /// A `kube::Client` of this member, without a socket, as the user `admin`.
    ///
    /// # Errors
    ///
    /// When the member is not running.
    #[cfg(feature = "client")]
    pub fn client(&self) -> ClusterResult<kube::Client> {
        Ok(client_of(self.server()?))
    }

    /// Makes a request to this member as the user `admin` and waits for its whole answer.
    ///
    /// # Errors
    ///
    /// When the member is not running.
    pub async fn request(&self, mut request: Request) -> ClusterResult<Response> {
        if request.user == UserInfo::default() {
            request.user = UserInfo::admin("admin");
        }
        Ok(self.server()?.api.respond(request).await)
    }

    /// The member's Raft status.
    ///
    /// # Errors
    ///
    /// When the member is not running.
    pub async fn status(&self) -> ClusterResult<MemberStatus> {
        let stopped = || Error::new(ErrorKind::Stopped, format!("member {} is not running", self.id.0));
        let status = self.server()?.replica.status().await.ok_or_else(stopped)?;
        Ok(MemberStatus {
            role: format!("{:?}", status.role).to_lowercase(),
            term: status.term,
            commit: status.commit,
            applied: status.applied,
        })
    }

    /// Transfers the leadership to this member, and waits until it leads.
    ///
    /// # Errors
    ///
    /// When the member is not running, or is not the leader after ten seconds. It may lag too far, or have no vote.
    pub async fn lead(&self) -> ClusterResult<()> {
        let server = self.server()?;
        server.replica.brain.send(Input::TransferLead(self.id)).await;
        let mut leads = server.replica.leads.clone();
        let led = tokio::time::timeout(LEAD_WAIT, leads.wait_for(|leads| *leads)).await;
        match led {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Error::new(ErrorKind::Timeout, format!("member {} did not become the leader", self.id.0))),
        }
    }

    /// Kills the member. It falls silent, leaves open requests unanswered, and loses its node's pods. It keeps its durable state,
    /// also in an in-memory cluster. Does nothing to a stopped member.
    pub fn kill(&self) {
        drop(self.end());
    }

    /// Stops the member in a task that [`Cluster::shutdown`] waits for. The channel closes when the member has stopped.
    fn end(&self) -> oneshot::Receiver<()> {
        let (running, ended) = oneshot::channel();
        let member = self.cluster.members.write().expect(UNBROKEN).remove(&self.id);
        if let Some(member) = member {
            member.cut(&self.cluster.process);
            let process = Arc::clone(&self.cluster.process);
            let ending = tokio::spawn(async move {
                member.stop(&process).await;
                drop(running);
            });
            self.cluster.ending.lock().expect(UNBROKEN).insert(self.id, ending);
        }
        ended
    }

    /// Stops the member and waits until everything is written. A leader first transfers its leadership if it can. Does nothing to a stopped member.
    pub async fn stop(&self) {
        if let Ok(server) = self.server() {
            server.replica.hand_over().await;
        }
        let _ = self.end().await;
    }

    /// Restarts the member from its durable state, and returns when it has caught up and has its node. In an in-memory cluster, import
    /// its images again.
    ///
    /// # Errors
    ///
    /// When the member is already running, its address is in use, its data is unusable, or it finds no leader in time.
    pub async fn start(&self) -> ClusterResult<()> {
        let (cluster, id) = (self.cluster, self.id);
        if self.is_running() {
            return Err(Error::new(ErrorKind::Invalid, format!("member {} is already running", id.0)));
        }
        let ending = cluster.ending.lock().expect(UNBROKEN).remove(&id);
        if let Some(ending) = ending {
            let _ = ending.await;
        }
        let listener = match self.address() {
            Some(address) => Some((crate::http::listen::bind(address).await?, address)),
            None => None,
        };
        let member = Member::begin(&cluster.process, id, self.address())?;
        let mut views = member.server.replica.views.clone();
        cluster.members.write().expect(UNBROKEN).insert(id, member);
        // The view comes with a lock, which would stop the brain for the rest of the start.
        let current = async { views.wait_for(start::is_bootstrapped).await.map(drop) };
        let started = match tokio::time::timeout(CATCH_UP_WAIT, current).await {
            Ok(Ok(())) => cluster.complete(id, listener).await,
            Ok(Err(_)) => Err(Error::new(ErrorKind::Stopped, format!("member {} was stopped", id.0))),
            Err(_) => {
                let what = format!("member {} found no leader within {} s", id.0, CATCH_UP_WAIT.as_secs());
                Err(Error::new(ErrorKind::Timeout, what))
            }
        };
        if started.is_err() {
            // Half a member would be in the way of the next try.
            self.stop().await;
        }
        started
    }
}

/// The API path of a manifest's object. An object without a namespace goes to `default`.
///
/// # Errors
///
/// When the object lacks `apiVersion`, `kind` or a name, or its kind is not built in.
pub fn object_path(object: &Value) -> ClusterResult<String> {
    path_in(&Registry::builtin(), object)
}

fn path_in(registry: &Registry, object: &Value) -> ClusterResult<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (api_version, kind) = (text(&object["apiVersion"]), text(&object["kind"]));
    let name = text(&object["metadata"]["name"]);
    if api_version.is_empty() || kind.is_empty() || name.is_empty() {
        let message = "an object of the manifest has no apiVersion, no kind or no metadata.name";
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let version = coracle_api::GroupVersion::parse(&api_version);
    let resource = version.as_ref().and_then(|v| registry.by_gvk(&v.group, &v.version, &kind));
    let Some(resource) = resource else {
        let is_custom = version.is_some_and(|version| registry.may_define(&version.group));
        let advice = if is_custom {
            "install its CustomResourceDefinition first".to_owned()
        } else {
            registry.why_unserved(&kind).unwrap_or_else(|| format!("Coracle does not serve {kind}"))
        };
        let message = format!("no matches for kind {kind:?} in version {api_version:?}; {advice}");
        return Err(Error::new(ErrorKind::Api, message));
    };
    let root = if resource.group_resource.group.is_empty() {
        format!("/api/{api_version}")
    } else {
        format!("/apis/{api_version}")
    };
    let plural = &resource.group_resource.resource;
    if !resource.namespaced {
        return Ok(format!("{root}/{plural}/{name}"));
    }
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
    Ok(format!("{root}/namespaces/{namespace}/{plural}/{name}"))
}

/// Whether an object has a condition (`Available`, `Available=False`) or a status field of a value (`phase=Running`).
fn is_met(object: &Value, condition: &str) -> bool {
    let (name, wanted) = condition.split_once('=').unwrap_or((condition, "True"));
    let status = &object["status"];
    // A condition counts only when it refers to the current generation.
    let generation = object["metadata"]["generation"].as_i64().unwrap_or(0);
    let observed = status["observedGeneration"].as_i64().unwrap_or(generation);
    if observed < generation {
        return false;
    }
    let has = |condition: &Value| {
        let is_current = condition["observedGeneration"].as_i64().is_none_or(|observed| observed >= generation);
        condition["type"] == name
            && condition["status"] == wanted
            && (is_current || status["observedGeneration"].is_i64())
    };
    let is_field = match &status[name] {
        Value::String(text) => text == wanted,
        Value::Null => false,
        other => serde_json::from_str::<Value>(wanted).is_ok_and(|wanted| wanted == *other),
    };
    is_field || status["conditions"].as_array().is_some_and(|conditions| conditions.iter().any(has))
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::api(&status)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use coracle_node::{NodeAgent, NodeConfig};
    use coracle_runtime::{Connecting, Opening, Runtime, RuntimeCommand, SessionSpec, StreamSpec};

    use super::*;
    use crate::ClusterClock;
    use crate::node::{Joining, News};

    /// A runtime that takes a minute to remove its containers.
    #[derive(Debug, Default)]
    struct Slow {
        is_clean: AtomicBool,
    }

    impl Runtime for Slow {
        fn command(&self, _command: RuntimeCommand) {}

        fn open(&self, _spec: StreamSpec) -> Connecting {
            Box::pin(std::future::pending())
        }

        fn session(&self, _spec: SessionSpec) -> Opening {
            Box::pin(std::future::pending())
        }

        fn shutdown(&self) -> BoxFuture<'_, ()> {
            Box::pin(async {
                tokio::time::sleep(Duration::from_mins(1)).await;
                self.is_clean.store(true, Ordering::Relaxed);
            })
        }
    }

    async fn with_a_slow_runtime(builder: ClusterBuilder) -> (Cluster, Arc<Slow>) {
        let cluster = builder.nodes(0).start().await.unwrap();
        let news =
            start::node::start_loop(&cluster.process, cluster.members.write().unwrap().values_mut().next().unwrap());
        let slow = Arc::new(Slow::default());
        let agent = NodeAgent::new(NodeConfig::new("slow"), None, cluster.server().api.fork_rng());
        let joining = Joining { agent, runtime: slow.clone(), keeper: None };
        news.send(News::Join(Box::new(joining))).unwrap();
        while cluster.process.nodes.runtime("slow").is_none() {
            tokio::task::yield_now().await;
        }
        (cluster, slow)
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_until_a_slow_runtime_has_removed_its_containers() {
        let (cluster, slow) = with_a_slow_runtime(Cluster::builder().clock(ClusterClock::Virtual)).await;
        cluster.shutdown().await;
        assert!(slow.is_clean.load(Ordering::Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_for_a_member_whose_stop_was_abandoned() {
        let (cluster, slow) = with_a_slow_runtime(Cluster::builder().clock(ClusterClock::Virtual)).await;
        assert!(tokio::time::timeout(Duration::from_secs(5), cluster.member(1).stop()).await.is_err());
        cluster.shutdown().await;
        assert!(slow.is_clean.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn a_data_directory_is_in_use_until_the_node_has_removed_its_containers() {
        let directory = tempfile::tempdir().unwrap();
        let (cluster, _) = with_a_slow_runtime(Cluster::builder().data_dir(directory.path())).await;
        let mut views = cluster.server().replica.views.clone();
        drop(cluster);
        // The brain ends after it has closed the log.
        while views.changed().await.is_ok() {}
        let error = Cluster::builder().nodes(0).data_dir(directory.path()).start().await.unwrap_err();
        assert!(error.to_string().ends_with("is in use by another process"), "{error}");
    }
}
