//! The options of a cluster. `coracle-member` starts a cluster from them.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::PodSecurityLevel;
use coracle_member::config::{ClusterClock, ClusterConfig};
use coracle_member::start;
use coracle_node::fake::Script;
use coracle_node_driver::images::Image;
use coracle_peers::join::JoinOptions;
use coracle_server::audit::AuditOptions;
use coracle_server::limits::Limits;

use crate::{Cluster, Error};

mod capacity;
#[cfg(feature = "wasm")]
mod code_cache;
mod functions;

/// Settings of a cluster. The default is a cluster in memory with one node and no socket.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// let cluster = Cluster::builder().nodes(0).fake_nodes(3).start().await?;
/// cluster.wait_for("node/fake-2", coracle::Condition::Ready, std::time::Duration::from_mins(1)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct ClusterBuilder {
    pub(crate) config: ClusterConfig,
    /// The manifests of [`Self::crd`], or the reason why one does not serialise.
    definitions: Vec<Result<String, String>>,
}

impl ClusterBuilder {
    /// The number of members in this process: 1, 3, 5 or 7. The cluster works while a majority runs
    /// ([`Cluster::member`] stops and starts them). Each member has its own log, API server and
    /// node. In a listening cluster they use consecutive ports. This is for trials and tests: the
    /// cluster does not survive the loss of the machine.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).members(3).start().await?;
    /// assert_eq!(cluster.members(), [1, 2, 3]);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn members(mut self, members: u64) -> Self {
        self.config.members = Some(members);
        self
    }

    /// Joins the cluster of the member at this address (`HOST:PORT`), with a token from any member.
    /// The new member needs its own data directory, and an address at which the others reach it
    /// ([`Self::data_dir`], [`Self::listen`]).
    ///
    /// Requires the feature `daemon`.
    ///
    /// If the directory already holds a member, that member restarts and the token may be empty. It
    /// also looks for the other members at the address, which helps when all of them have moved.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// # let temporary = tempfile::tempdir()?;
    /// # let folder = temporary.path();
    /// # let (address, token) = ("127.0.0.1:1", "no token");
    /// // `coracle token create` on a member prints a token.
    /// let builder = Cluster::builder().data_dir(folder).listen("127.0.0.1:0".parse()?).join(address, token);
    /// match builder.start().await {
    ///     Ok(cluster) => cluster.stopped().await,
    ///     Err(error) => eprintln!("this machine is no member: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn join(mut self, address: impl Into<String>, token: impl Into<String>) -> Self {
        let worker = self.config.join.take().is_some_and(|join| join.worker);
        self.config.join = Some(JoinOptions {
            address: address.into(),
            token: token.into(),
            worker,
        });
        self
    }

    /// Joins as a worker, which only runs pods. It gets none of the cluster's keys, and only the
    /// objects that its pods need. It serves no Ingress, and refuses the host's requests.
    #[must_use]
    pub fn worker(mut self) -> Self {
        let join = self.config.join.get_or_insert_with(|| JoinOptions {
            address: String::new(),
            token: String::new(),
            worker: true,
        });
        join.worker = true;
        self
    }

    /// The name of the member and of its node. The default is the host name, or `coracle` in
    /// memory. The data directory keeps the name of the first start.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = Some(name.into());
        self
    }

    /// How long a node may be silent before it counts as lost: 2 seconds to an hour, and 50 seconds
    /// by default, as in Kubernetes. The setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn node_grace(mut self, grace: Duration) -> Self {
        self.config
            .cluster_settings
            .insert("nodeGraceSeconds".into(), grace.as_secs().into());
        self
    }

    /// How long pods without their own toleration stay bound to a lost node: up to a day, and 300
    /// seconds by default, as in Kubernetes. The setting is persistent and applies to new pods in
    /// the whole cluster.
    #[must_use]
    pub fn pod_toleration(mut self, toleration: Duration) -> Self {
        self.config
            .cluster_settings
            .insert("podTolerationSeconds".into(), toleration.as_secs().into());
        self
    }

    /// Refuses new `externalIPs` of Services to every user, like Kubernetes' admission plugin
    /// `DenyServiceExternalIPs`. Otherwise they need the verb `create` on `services/externalips` in
    /// the whole cluster. The setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn deny_service_external_ips(mut self, deny: bool) -> Self {
        self.config
            .cluster_settings
            .insert("denyServiceExternalIPs".into(), deny.into());
        self
    }

    /// The level of Pod Security in namespaces without the label
    /// `pod-security.kubernetes.io/enforce`, except `kube-system`. The default is privileged, as in
    /// Kubernetes. The setting is persistent and applies to new pods in the whole cluster.
    #[must_use]
    pub fn pod_security(mut self, level: PodSecurityLevel) -> Self {
        self.config
            .cluster_settings
            .insert("podSecurity".into(), level.as_str().into());
        self
    }

    /// Uses the timings of a wired network. The leader sends heartbeats every 50 ms, and the
    /// election timeout is 200 to 350 ms instead of 600 to 1,200 ms. All members should use the
    /// same timings.
    #[must_use]
    pub fn lan(mut self) -> Self {
        self.config.lan = true;
        self
    }

    /// How long [`Self::start`] waits before it fails; 30 seconds by default. In a cluster of
    /// several machines it waits for a majority of the voters.
    #[must_use]
    pub fn start_timeout(mut self, timeout: Duration) -> Self {
        self.config.start_timeout = Some(timeout);
        self
    }

    /// The number of real nodes in this process: 1, or 0 for only the control plane and fake nodes.
    /// The default is 1, and 0 under virtual time without an [image](Self::image) or a function.
    /// Under virtual time a node has four cores and 8 GiB on any machine, unless
    /// [`Self::node_capacity`] changes that.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.config.nodes = Some(nodes);
        self
    }

    /// The number of additional fake nodes. They stay Ready and only pretend to run their pods.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).fake_nodes(2).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: web}]}}").await?;
    /// cluster.wait_for("pod/web", "phase=Running", std::time::Duration::from_mins(1)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn fake_nodes(mut self, nodes: usize) -> Self {
        self.config.fake_nodes = nodes;
        self
    }

    /// Scripts the containers of an image on fake nodes: they may exit, fail to pull, or become
    /// ready late. Without a script they start at once and run until they are stopped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let script = coracle::Script::pull_error("no such host");
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).fake_nodes(1).script("web", script).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: web}]}}").await?;
    /// let error = cluster.wait_for("pod/web", "Ready", std::time::Duration::from_mins(1)).await.unwrap_err();
    /// assert!(error.to_string().contains("no such host"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn script(mut self, image: impl Into<String>, script: Script) -> Self {
        self.config.scripts.insert(image.into(), script);
        self
    }

    /// The script answers the calls of the webhook with this name, so that a test needs no server
    /// and no certificate. A webhook configuration still says which requests it gets. A conversion
    /// webhook has the name of its CustomResourceDefinition.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let script = coracle::WebhookScript::deny("not today");
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).webhook("gate.example.com", script).start().await?;
    /// cluster.apply("{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: gate},
    ///     webhooks: [{name: gate.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: 'https://gate'},
    ///     rules: [{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [secrets]}]}]}").await?;
    /// let error = cluster.apply("{apiVersion: v1, kind: Secret, metadata: {name: keys}}").await.unwrap_err();
    /// assert!(error.to_string().contains("not today"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn webhook(mut self, name: impl Into<String>, script: crate::WebhookScript) -> Self {
        self.config.webhooks.insert(name.into(), script);
        self
    }

    /// Keeps the state in this directory, and creates it if needed. Without a directory the cluster
    /// is in memory.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// # let temporary = tempfile::tempdir()?;
    /// # let folder = temporary.path();
    /// let cluster = Cluster::builder().nodes(0).data_dir(folder).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: notes}}").await?;
    /// cluster.shutdown().await;
    ///
    /// let again = Cluster::builder().nodes(0).data_dir(folder).start().await?;
    /// again.wait_for("configmap/notes", coracle::Condition::Exists, std::time::Duration::ZERO).await?;
    /// # again.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(directory.into());
        self
    }

    /// Keeps the encryption key of a new data directory in this directory instead of beside the
    /// data.
    ///
    /// The key encrypts the log, snapshots, node checkpoints and private keys (AES-256-GCM). A copy
    /// of the data directory alone is unreadable. Container logs and images are not encrypted.
    #[must_use]
    pub fn key_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.key_dir = Some(directory.into());
        self
    }

    /// Hides a file or a folder from every pod's `hostPath` and PersistentVolume, as the data and
    /// key directories always are.
    ///
    /// Name each place where the program keeps the cluster's credentials. The path need not exist
    /// yet.
    #[must_use]
    pub fn protect(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.protected_paths.push(path.into());
        self
    }

    /// Serves the API over HTTPS at this address. Port 0 picks a free port. Without an address the
    /// cluster opens no socket.
    ///
    /// Requires the feature `daemon`.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// let cluster = Cluster::builder().nodes(0).listen("127.0.0.1:0".parse()?).start().await?;
    /// // A client needs these three.
    /// let (address, authority, token) = (cluster.address().unwrap(), cluster.ca_certificate(), cluster.token());
    /// assert!(address.port() > 0 && authority.contains("CERTIFICATE") && !token.is_empty());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = Some(address);
        self
    }

    /// Sets the cluster's clock.
    #[must_use]
    pub fn clock(mut self, clock: ClusterClock) -> Self {
        self.config.clock = clock;
        self
    }

    /// Seeds the random generator for uids, generated names and timeouts, so that a run under
    /// virtual time repeats. The default is a random seed. Keys and tokens never come from it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let mut uids = Vec::new();
    /// for _ in 0..2 {
    ///     let cluster = Cluster::builder().clock(ClusterClock::Virtual).seed(7).start().await?;
    ///     let applied = cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: notes}}").await?;
    ///     uids.push(applied[0].object["metadata"]["uid"].clone());
    ///     cluster.shutdown().await;
    /// }
    /// assert_eq!(uids[0], uids[1]);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.seed = Some(seed);
        self
    }

    /// How much real time a client may keep the virtual clock from advancing; 20 seconds by
    /// default.
    ///
    /// A client that never waits holds tokio's paused clock, and its test would hang. So after a
    /// thousand requests at one virtual instant and this time, the cluster stops. Each request and
    /// the cluster's drop then panic, and name the most frequent requests. Raise the time for a
    /// test that really sends that much without a pause.
    #[must_use]
    pub fn spin_timeout(mut self, timeout: Duration) -> Self {
        self.config.spin_timeout = Some(timeout);
        self
    }

    /// Installs a CustomResourceDefinition, which is established when [`Self::start`] returns.
    ///
    /// Takes a typed definition such as kube's `Widget::crd()`, a JSON value, or a string of YAML
    /// with one or more definitions.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let boats = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: boats.example.com},
    ///     spec: {group: example.com, scope: Namespaced, names: {plural: boats, kind: Boat},
    ///            versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}";
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).crd(boats).start().await?;
    /// cluster.apply("{apiVersion: example.com/v1, kind: Boat, metadata: {name: ark}}").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn crd(mut self, definition: impl serde::Serialize) -> Self {
        self.definitions
            .push(match serde_json::to_value(definition) {
                Ok(serde_json::Value::String(yaml)) => Ok(yaml),
                Ok(value) => Ok(value.to_string()),
                Err(error) => Err(format!(
                    "a CustomResourceDefinition cannot be serialized as JSON: {error}"
                )),
            });
        self
    }

    /// Adds a built-in WebAssembly image. Every node has it from the start, without an import.
    ///
    /// The bytes are a module or a component, binary or text. [`Self::start`] refuses other bytes,
    /// and an invalid name.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # #[cfg(feature = "wasm")] {
    /// let program: &[u8] = br#"(module (func (export "_start")))"#; // or include_bytes!("once.wasm")
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).image("once", program).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: once}, spec: {restartPolicy: Never, containers: [{name: c, image: once}]}}").await?;
    /// cluster.wait_for("pod/once", coracle::Condition::Complete, std::time::Duration::from_mins(1)).await?;
    /// # }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn image(mut self, name: impl Into<String>, bytes: impl Into<Arc<[u8]>>) -> Self {
        self.config.images.push(Image {
            name: name.into(),
            bytes: bytes.into(),
        });
        self
    }

    /// Opens the node ports of Services on this address. The default is the address of
    /// [`Self::listen`]; without either they stay closed.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn node_port_address(mut self, address: IpAddr) -> Self {
        self.config.node_port_address = Some(address);
        self
    }

    /// Serves the cluster's DNS at this address, over UDP and TCP; port 0 picks a free port
    /// ([`Cluster::dns_address`]). Pods do not need this option: WebAssembly pods resolve names in
    /// the process, and containers ask the Service `kube-dns`.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn dns_address(mut self, address: SocketAddr) -> Self {
        self.config.dns_address = Some(address);
        self
    }

    /// Adds a DNS name, `*.DOMAIN` or an IP address to the API server's certificate, such as that
    /// of a router or a load balancer.
    ///
    /// The certificate always has the member's name, the host name and the machine's addresses.
    /// Each start makes a new one, so give the names at each start. The start fails if a name is
    /// malformed.
    #[must_use]
    pub fn tls_san(mut self, name: impl Into<String>) -> Self {
        self.config.tls_sans.push(name.into());
        self
    }

    /// Adds a resolver for names outside the cluster. Such resolvers replace the machine's own.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn dns_upstream(mut self, resolver: SocketAddr) -> Self {
        self.config.dns_upstreams.push(resolver);
        self
    }

    /// Routes this machine and its containers to the addresses of Services and pods. That needs
    /// Linux and root. The cluster installs one nftables table, two iptables rules and two routes,
    /// and removes them when it stops. Only one process of a machine can do so. The node condition
    /// `coracle.dev/HostNetwork` shows the state.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn host_network(mut self) -> Self {
        self.config.host_network = true;
        self
    }

    /// Serves Ingresses over HTTP at this address, on every node. The socket opens with the first
    /// Ingress.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn ingress_http(mut self, address: SocketAddr) -> Self {
        self.config.ingress_http = Some(address);
        self
    }

    /// Serves Ingresses over HTTPS at this address, on every node. The socket opens with the first
    /// Ingress.
    ///
    /// Requires the feature `daemon`.
    #[must_use]
    pub fn ingress_https(mut self, address: SocketAddr) -> Self {
        self.config.ingress_https = Some(address);
        self
    }

    /// Bounds the clients of each member, so that no client starves the others.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.config.limits = limits;
        self
    }

    /// Records HTTP requests in an audit log. The log omits the controllers, the scheduler and the
    /// nodes of this process.
    #[must_use]
    pub fn audit(mut self, options: AuditOptions) -> Self {
        self.config.audit = Some(options);
        self
    }

    /// Lets users of the group `system:masters` inject [faults](crate::Fault) into any client's
    /// requests to this process, at `/coracle/v1/faults`. This is for tests. The clients of
    /// `Cluster::test_client` do not need it.
    #[must_use]
    pub fn allow_faults(mut self) -> Self {
        self.config.allows_faults = true;
        self
    }

    /// Runs containers beside WebAssembly, on the Docker Engine that listens at this socket
    /// (usually `/var/run/docker.sock`). The Engine may start later: the node keeps trying, and
    /// reports the problem in a condition. The node removes its containers when the cluster stops.
    /// They survive a kill of the process, and the next start adopts them.
    ///
    /// A pod is a container when its RuntimeClass says so (handlers `docker` and `runc`), or when
    /// its first image is not WebAssembly. The node checks its own store first, then Docker's, and
    /// then the registry. This is for Linux, as root.
    #[cfg(feature = "docker")]
    #[must_use]
    pub fn docker(mut self, socket: impl Into<PathBuf>) -> Self {
        self.config.docker = Some(socket.into());
        self
    }

    /// Configures how nodes reach registries: mirrors, plain HTTP and certificate authorities. By
    /// default nodes use HTTPS, and HTTP for a registry on this machine. Under virtual time nodes
    /// contact no registry.
    ///
    /// Requires the feature `registry`.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn registries(mut self, registries: crate::Registries) -> Self {
        self.config.registries = registries;
        self
    }

    /// Offers interfaces of this program to the components on this process's nodes.
    /// [`coracle_node_driver::component`] has an example.
    ///
    /// The nodes publish them as labels. A pod may import one only if its ServiceAccount has the
    /// verb `use` on it: `{apiGroups: [coracle.dev], resources: [interfaces], verbs: [use],
    /// resourceNames: ["acme:shop/stock"]}`.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn interface(mut self, interface: coracle_runtime_wasm::Interface) -> Self {
        self.config.interfaces.push(interface);
        self
    }

    /// Lets this process's nodes run images with several components in this format, such as that of
    /// the crate `coracle-spin`.
    ///
    /// The nodes also take the pods of RuntimeClasses with the format's handler. Every member of a
    /// cluster needs the same formats.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn application_format(
        mut self,
        format: impl coracle_runtime_wasm::ApplicationFormat + 'static,
    ) -> Self {
        self.config.formats.push(std::sync::Arc::new(format));
        self
    }

    /// Lets every pod import every interface of [`Self::interface`] without a grant, for a host
    /// that trusts all its pods.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn unrestricted_interfaces(mut self) -> Self {
        self.config.are_interfaces_unrestricted = true;
        self
    }

    /// Starts the cluster, and returns when the API server answers.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// let error = Cluster::builder().members(2).start().await.unwrap_err();
    /// assert_eq!(error.kind(), coracle::ErrorKind::Invalid);
    /// Cluster::builder().members(3).nodes(0).start().await?.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// When the address is taken, the directory is unusable or in use, its data is damaged or too
    /// new, or the runtime fails to start. Also when an [image](Self::image) is no WebAssembly, or
    /// the API server refuses a definition of [`Self::crd`].
    pub async fn start(mut self) -> Result<Cluster, Error> {
        let manifests: Result<Vec<String>, String> = self.definitions.drain(..).collect();
        let manifests = manifests.map_err(|why| Error::new(crate::ErrorKind::Invalid, why))?;
        let cluster = Cluster::new(Arc::new(start::start(self.config).await?));
        for manifest in manifests {
            if let Err(error) = cluster.apply(&manifest).await {
                cluster.shutdown().await;
                return Err(error);
            }
        }
        Ok(cluster)
    }
}
