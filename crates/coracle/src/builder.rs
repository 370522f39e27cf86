//! The options for a cluster, which `coracle-member` uses to start it.

#[cfg(feature = "daemon")]
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::PodSecurityLevel;
use coracle_member::config::{ClusterClock, ClusterConfig};
use coracle_member::start;
use coracle_node::fake::Script;
use coracle_node_driver::images::Image;
#[cfg(feature = "daemon")]
use coracle_peers::join::JoinOptions;
use coracle_server::audit::AuditOptions;
use coracle_server::limits::Limits;
use futures_util::future::BoxFuture;

use crate::{Cluster, Error};

mod capacity;
#[cfg(feature = "wasm")]
mod code_cache;
mod functions;

/// Configures and starts a [`Cluster`]. By default, the cluster is in memory, has one node and
/// opens no socket.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use coracle::Cluster;
/// let cluster = Cluster::builder().nodes(0).fake_nodes(3).start().await?;
/// cluster
///     .wait_for("node/fake-2", coracle::Condition::Ready, Duration::from_mins(1))
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct ClusterBuilder {
    pub(crate) config: ClusterConfig,
    /// The manifests passed to [`Self::crd`], or the reason why one could not be serialized.
    crds: Vec<Result<Crd, CrdError>>,
}

#[derive(Clone, Debug)]
struct Crd {
    manifest: String,
    /// Applies the manifest. That needs all HTTP routes, so it is called through a pointer: only a
    /// program that installs a CRD then links those routes.
    apply: fn(&Cluster, String) -> BoxFuture<'_, Result<(), Error>>,
}

impl Crd {
    fn new(manifest: String) -> Self {
        Self {
            manifest,
            apply: |cluster, manifest| {
                Box::pin(async move { cluster.apply(manifest).await.map(drop) })
            },
        }
    }
}

/// A CRD that cannot be serialized.
#[derive(Clone, Debug, thiserror::Error)]
#[error("a CustomResourceDefinition cannot be serialized as JSON: {cause}")]
struct CrdError {
    cause: Arc<serde_json::Error>,
}

impl ClusterBuilder {
    /// Sets the number of members in this process: 1, 3, 5 or 7.
    ///
    /// Each member has its own log, API server and node. If the cluster listens, the members use
    /// consecutive ports. The cluster works as long as a majority is running; use
    /// [`Cluster::member`] to stop and start members. This is meant for experiments and tests,
    /// because the cluster does not survive the loss of the machine.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .members(3)
    ///     .start()
    ///     .await?;
    /// assert_eq!(cluster.members(), [1, 2, 3]);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn members(mut self, members: u64) -> Self {
        self.config.members = Some(members);
        self
    }

    /// Joins an existing cluster through the member at `address` (`HOST:PORT`), with a token from
    /// any member.
    ///
    /// The new member needs its own [data directory](Self::data_dir), and must
    /// [listen](Self::listen) on an address that the others can reach.
    ///
    /// Requires the `daemon` feature.
    ///
    /// If the directory already holds a member, that member restarts and the token may be empty. It
    /// then also looks for the other members at `address`, which helps when all of them have moved.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// # let temporary = tempfile::tempdir()?;
    /// # let directory = temporary.path();
    /// # let address = "127.0.0.1:1";
    /// # let token = "no token";
    /// // `coracle token create` on a member prints a token.
    /// let builder = Cluster::builder()
    ///     .data_dir(directory)
    ///     .listen("127.0.0.1:0".parse()?)
    ///     .join(address, token);
    /// match builder.start().await {
    ///     Ok(cluster) => cluster.stopped().await,
    ///     Err(error) => eprintln!("cannot join the cluster: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn join(mut self, address: impl Into<String>, token: impl Into<String>) -> Self {
        // Keep the effect of an earlier call to `worker`, so that the order of calls does not
        // matter.
        let worker = self.config.join.take().is_some_and(|join| join.worker);
        self.config.join = Some(JoinOptions {
            address: address.into(),
            token: token.into(),
            worker,
        });
        self
    }

    /// Joins as a worker, which only runs pods. A worker gets none of the cluster's keys, and only
    /// the objects that its pods need. It serves no Ingresses and rejects API requests from the
    /// host.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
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

    /// Sets the name of the member and its node. The default is the host name, or `coracle` for an
    /// in-memory cluster. A data directory keeps the name from its first start.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = Some(name.into());
        self
    }

    /// Sets how long a node may be unresponsive before it is considered lost, from 2 seconds to an
    /// hour. The default is 8 seconds for a full member, 12 for a worker, and Kubernetes' 50 for a
    /// fake node. The setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn node_grace(mut self, grace: Duration) -> Self {
        self.config
            .cluster_settings
            .insert("nodeGraceSeconds".into(), grace.as_secs().into());
        self
    }

    /// Sets how long pods without their own toleration stay bound to a lost node, up to a day. By
    /// default, they stay until a member has been silent for 30 seconds in all, and for Kubernetes'
    /// 300 on a fake node. The setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn pod_toleration(mut self, toleration: Duration) -> Self {
        self.config
            .cluster_settings
            .insert("podTolerationSeconds".into(), toleration.as_secs().into());
        self
    }

    /// Rejects new `externalIPs` on Services from all users, like Kubernetes'
    /// `DenyServiceExternalIPs` admission plugin. Otherwise, setting them requires the `create`
    /// verb on `services/externalips` at cluster scope. The setting is persistent and applies to
    /// the whole cluster.
    #[must_use]
    pub fn deny_service_external_ips(mut self, deny: bool) -> Self {
        self.config
            .cluster_settings
            .insert("denyServiceExternalIPs".into(), deny.into());
        self
    }

    /// Sets the Pod Security level for namespaces that lack the
    /// `pod-security.kubernetes.io/enforce` label, except `kube-system`. The default is privileged,
    /// as in Kubernetes. The setting is persistent and applies to new pods in the whole cluster.
    #[must_use]
    pub fn pod_security(mut self, level: PodSecurityLevel) -> Self {
        self.config
            .cluster_settings
            .insert("podSecurity".into(), level.as_str().into());
        self
    }

    /// Uses faster timings that suit a wired network. The leader sends heartbeats every 50 ms, and
    /// the election timeout is 200 to 350 ms instead of 600 to 1,200 ms. All members should use the
    /// same timings.
    #[must_use]
    pub fn lan(mut self) -> Self {
        self.config.lan = true;
        self
    }

    /// Sets how long [`Self::start`] waits before it fails. The default is 30 seconds. In a cluster
    /// of several machines, this includes waiting for a majority of the voters.
    ///
    /// A member that restarts and finds no majority does not fail. It starts the pods that it ran
    /// before after five seconds, and is returned when this time is over. Its plugins take calls,
    /// and everything that needs a majority fails until the others are back.
    #[must_use]
    pub fn start_timeout(mut self, timeout: Duration) -> Self {
        self.config.start_timeout = Some(timeout);
        self
    }

    /// Sets the number of real nodes in this process: 1, or 0 to run only the control plane and
    /// fake nodes.
    ///
    /// The default is 1. Under virtual time it is 0, unless the builder has an [image](Self::image)
    /// or a function. A node under virtual time has four cores and 8 GiB on any machine, unless you
    /// set [`Self::node_capacity`].
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.config.nodes = Some(nodes);
        self
    }

    /// Sets the number of additional fake nodes. They stay Ready and only pretend to run their
    /// pods.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .fake_nodes(2)
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata:
    ///   name: web
    /// spec:
    ///   containers:
    ///     - name: c
    ///       image: web
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/web", "phase=Running", Duration::from_mins(1)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn fake_nodes(mut self, nodes: usize) -> Self {
        self.config.fake_nodes = nodes;
        self
    }

    /// Scripts how an image's containers behave on fake nodes. They can exit, fail to pull, or
    /// become ready late. Without a script, they start immediately and run until they are stopped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// let script = coracle::testing::Script::pull_error("no such host");
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .fake_nodes(1)
    ///     .script("web", script)
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata:
    ///   name: web
    /// spec:
    ///   containers:
    ///     - name: c
    ///       image: web
    /// ";
    /// cluster.apply(pod).await?;
    /// let error = cluster
    ///     .wait_for("pod/web", "Ready", Duration::from_mins(1))
    ///     .await
    ///     .unwrap_err();
    /// assert!(error.to_string().contains("no such host"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn script(mut self, image: impl Into<String>, script: Script) -> Self {
        self.config.scripts.insert(image.into(), script);
        self
    }

    /// Handles calls to the named webhook with a script, so that a test needs no server or
    /// certificate. A webhook configuration still selects which requests it receives. A conversion
    /// webhook is named after its CustomResourceDefinition.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let script = coracle::testing::WebhookScript::deny("not today");
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .webhook("gate.example.com", script)
    ///     .start()
    ///     .await?;
    ///
    /// let configuration = "
    /// apiVersion: admissionregistration.k8s.io/v1
    /// kind: ValidatingWebhookConfiguration
    /// metadata:
    ///   name: gate
    /// webhooks:
    ///   - name: gate.example.com
    ///     sideEffects: None
    ///     admissionReviewVersions: [v1]
    ///     clientConfig:
    ///       url: https://gate
    ///     rules:
    ///       - operations: [CREATE]
    ///         apiGroups: ['']
    ///         apiVersions: [v1]
    ///         resources: [secrets]
    /// ";
    /// cluster.apply(configuration).await?;
    ///
    /// let secret = "
    /// apiVersion: v1
    /// kind: Secret
    /// metadata:
    ///   name: keys
    /// ";
    /// let error = cluster.apply(secret).await.unwrap_err();
    /// assert!(error.to_string().contains("not today"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn webhook(
        mut self,
        name: impl Into<String>,
        script: crate::testing::WebhookScript,
    ) -> Self {
        self.config.webhooks.insert(name.into(), script);
        self
    }

    /// Stores the cluster's state in this directory, which is created if needed. Without a data
    /// directory, the state is kept in memory.
    ///
    /// The first start fails unless the directory is empty, so give the cluster one of its own.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::Cluster;
    /// # let temporary = tempfile::tempdir()?;
    /// # let directory = temporary.path();
    /// let cluster = Cluster::builder()
    ///     .nodes(0)
    ///     .data_dir(directory)
    ///     .start()
    ///     .await?;
    ///
    /// let config_map = "
    /// apiVersion: v1
    /// kind: ConfigMap
    /// metadata:
    ///   name: notes
    /// ";
    /// cluster.apply(config_map).await?;
    /// cluster.shutdown().await?;
    ///
    /// let restarted = Cluster::builder()
    ///     .nodes(0)
    ///     .data_dir(directory)
    ///     .start()
    ///     .await?;
    /// restarted
    ///     .wait_for("configmap/notes", coracle::Condition::Exists, Duration::ZERO)
    ///     .await?;
    /// # restarted.shutdown().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(directory.into());
        self
    }

    /// Stores the encryption key of a new data directory in this directory instead of next to the
    /// data.
    ///
    /// The key encrypts the log, snapshots, node checkpoints and private keys with AES-256-GCM, so
    /// a copy of the data directory alone is unreadable. Container logs and images are not
    /// encrypted.
    ///
    /// This directory also records the data directory's path. If the data is missing later, for
    /// example because its disk is not mounted, the start fails instead of creating a new cluster.
    /// [`delete_data`](crate::delete_data) removes the record.
    #[must_use]
    pub fn key_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.key_dir = Some(directory.into());
        self
    }

    /// Hides a file or directory from every `hostPath` volume and PersistentVolume. The data and
    /// key directories are always hidden.
    ///
    /// Call this for each path where your application keeps the cluster's credentials. The path
    /// need not exist yet.
    #[must_use]
    pub fn protect(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.protected_paths.push(path.into());
        self
    }

    /// Serves the API over HTTPS at this address. Port 0 picks a free port. Without an address the
    /// cluster opens no socket.
    ///
    /// Requires the `daemon` feature.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// let cluster = Cluster::builder()
    ///     .nodes(0)
    ///     .listen("127.0.0.1:0".parse()?)
    ///     .start()
    ///     .await?;
    ///
    /// // A client needs the address, the CA certificate and a token.
    /// let address = cluster.address().unwrap();
    /// assert!(address.port() > 0);
    /// assert!(cluster.ca_certificate().contains("CERTIFICATE"));
    /// assert!(!cluster.token().is_empty());
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = Some(address);
        self
    }

    /// Selects the system's clock, which is the default, or virtual time for tests.
    #[must_use]
    pub fn clock(mut self, clock: ClusterClock) -> Self {
        self.config.clock = clock;
        self
    }

    /// Seeds the random number generator for UIDs, generated names and timeouts. The default is a
    /// random seed.
    ///
    /// Under virtual time, the seed fixes the whole run, including the output of guests, if each
    /// run has a new tokio runtime that starts paused. It also seeds this thread's `fastrand`,
    /// which kube-rs uses for jitter. The CAs and the tokens of pods depend on the seed only under
    /// virtual time.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let mut uids = Vec::new();
    /// for _ in 0..2 {
    ///     let cluster = Cluster::builder()
    ///         .clock(ClusterClock::Virtual)
    ///         .seed(7)
    ///         .start()
    ///         .await?;
    ///
    ///     let config_map = "
    /// apiVersion: v1
    /// kind: ConfigMap
    /// metadata:
    ///   name: notes
    /// ";
    ///     let applied = cluster.apply(config_map).await?;
    ///     uids.push(applied[0].object["metadata"]["uid"].clone());
    ///     cluster.shutdown().await?;
    /// }
    /// assert_eq!(uids[0], uids[1]);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.seed = Some(seed);
        self
    }

    /// Lets the [seed](Self::seed) vary how WebAssembly guests interleave, so that their races show
    /// up across seeds. One seed still gives the same run every time.
    ///
    /// The seed picks which runnable guest goes first and the length of its slice, and delays some
    /// wake-ups by 1 to 10 ms. A fault can then hit a guest between two of its calls, such as a
    /// sync and the reply. Without [`ClusterClock::Virtual`], [`Self::start`] fails.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let builder = Cluster::builder().clock(ClusterClock::Virtual).seed(7);
    /// let cluster = builder.shuffle_guests().start().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn shuffle_guests(mut self) -> Self {
        self.config.shuffles_guests = true;
        self
    }

    /// Makes guests compute `factor` times as fast under virtual time. The default is ten million
    /// instructions per virtual second, which is about 500 times slower than a real CPU. A test of
    /// a call's real timeout therefore needs a factor of that size.
    ///
    /// [`Self::start`] fails without [`ClusterClock::Virtual`], or unless the factor is from 1 to
    /// 1,000.
    #[must_use]
    pub fn cpu_speed(mut self, factor: u32) -> Self {
        self.config.cpu_speed = Some(factor);
        self
    }

    /// Sets how much real time a client may keep the virtual clock from advancing. The default is
    /// 20 seconds.
    ///
    /// A client that never waits keeps tokio's paused clock from advancing, which would hang the
    /// test. The cluster therefore stops once it has seen 1,000 requests at one virtual instant and
    /// this timeout has passed. Further requests, and dropping the cluster, then panic with a list
    /// of the most frequent requests. Raise the timeout if a test really does send that many
    /// requests without a pause.
    #[must_use]
    pub fn spin_timeout(mut self, timeout: Duration) -> Self {
        self.config.spin_timeout = Some(timeout);
        self
    }

    /// Installs a CustomResourceDefinition. It is established by the time [`Self::start`] returns.
    ///
    /// Takes a typed CRD such as kube's `Widget::crd()`, a JSON value, or a YAML string with one or
    /// more CRDs.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let boats = "
    /// apiVersion: apiextensions.k8s.io/v1
    /// kind: CustomResourceDefinition
    /// metadata:
    ///   name: boats.example.com
    /// spec:
    ///   group: example.com
    ///   scope: Namespaced
    ///   names:
    ///     plural: boats
    ///     kind: Boat
    ///   versions:
    ///     - name: v1
    ///       served: true
    ///       storage: true
    ///       schema:
    ///         openAPIV3Schema:
    ///           type: object
    /// ";
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .crd(boats)
    ///     .start()
    ///     .await?;
    ///
    /// let boat = "
    /// apiVersion: example.com/v1
    /// kind: Boat
    /// metadata:
    ///   name: ark
    /// ";
    /// cluster.apply(boat).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn crd(mut self, crd: impl serde::Serialize) -> Self {
        self.crds.push(match serde_json::to_value(crd) {
            Ok(serde_json::Value::String(yaml)) => Ok(Crd::new(yaml)),
            Ok(value) => Ok(Crd::new(value.to_string())),
            Err(error) => Err(CrdError {
                cause: Arc::new(error),
            }),
        });
        self
    }

    /// Adds a built-in WebAssembly image. Every node has it from the start, without an import.
    ///
    /// The bytes are a module or a component, in binary or text format. [`Self::start`] fails if
    /// they are anything else, or if the name is invalid.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// # #[cfg(feature = "wasm")] {
    /// // A real program would use `include_bytes!("once.wasm")`.
    /// let module: &[u8] = br#"(module (func (export "_start")))"#;
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .image("once", module)
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata: {name: once}
    /// spec: {restartPolicy: Never, containers: [{name: main, image: once}]}
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster
    ///     .wait_for("pod/once", coracle::Condition::Complete, Duration::from_mins(1))
    ///     .await?;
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

    /// Opens the node ports of Services on this address. The default is the address given to
    /// [`Self::listen`]. If neither is set, node ports stay closed.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn node_port_address(mut self, address: IpAddr) -> Self {
        self.config.node_port_address = Some(address);
        self
    }

    /// Serves the cluster's DNS at this address, over UDP and TCP. Port 0 picks a free port, which
    /// [`Cluster::dns_address`] returns. Pods do not need this option: WebAssembly pods resolve
    /// names in-process, and containers use the `kube-dns` Service.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn dns_address(mut self, address: SocketAddr) -> Self {
        self.config.dns_address = Some(address);
        self
    }

    /// Adds a DNS name, `*.DOMAIN` or an IP address to the API server's certificate, such as that
    /// of a router or a load balancer.
    ///
    /// The certificate always includes the member's name, the host name and the machine's
    /// addresses. It is regenerated on every start, so pass the names every time. [`Self::start`]
    /// fails if a name is malformed.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn tls_san(mut self, name: impl Into<String>) -> Self {
        self.config.tls_sans.push(name.into());
        self
    }

    /// Adds a resolver for names outside the cluster. If any are added, the machine's own resolvers
    /// are not used.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn dns_upstream(mut self, resolver: SocketAddr) -> Self {
        self.config.dns_upstreams.push(resolver);
        self
    }

    /// Makes Service and pod addresses reachable from this machine and its containers.
    ///
    /// This needs Linux and root. The cluster installs one nftables table, three iptables rules and
    /// three routes, and removes them when it stops. Only one process per machine can do this. The
    /// `coracle.dev/HostNetwork` node condition shows the current state.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn host_network(mut self) -> Self {
        self.config.host_network = true;
        self
    }

    /// Makes the machine wait for a moment before it sleeps, as the program `coracle` does.
    ///
    /// The member then pauses the containers with a replicated claim, which could otherwise keep the
    /// machine awake, and hands over its leadership, the shared address and its databases. This needs
    /// Linux with systemd-logind, and has no effect elsewhere.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn prepare_for_sleep(mut self) -> Self {
        self.config.prepares_for_sleep = true;
        self
    }

    /// Serves Ingresses over HTTP at this address, on every node. The socket is opened once the
    /// first Ingress exists.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn ingress_http(mut self, address: SocketAddr) -> Self {
        self.config.ingress_http = Some(address);
        self
    }

    /// Serves Ingresses over HTTPS at this address, on every node. The socket is opened once the
    /// first Ingress exists.
    ///
    /// Requires the `daemon` feature.
    #[cfg(feature = "daemon")]
    #[must_use]
    pub fn ingress_https(mut self, address: SocketAddr) -> Self {
        self.config.ingress_https = Some(address);
        self
    }

    /// Sets the limits on each member's clients, which keep one client from starving the others.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.config.limits = limits;
        self
    }

    /// Records HTTP requests in an audit log. Requests from this process's controllers, scheduler
    /// and nodes are not logged.
    #[must_use]
    pub fn audit(mut self, options: AuditOptions) -> Self {
        self.config.audit = Some(options);
        self
    }

    /// Lets users in the `system:masters` group inject [faults](crate::testing::Fault) into any
    /// client's requests to this process, through `/coracle/v1/faults`. This is meant for tests.
    /// Clients from `Cluster::test_client` do not need it.
    #[must_use]
    pub fn allow_faults(mut self) -> Self {
        self.config.allows_faults = true;
        self
    }

    /// Runs containers alongside WebAssembly, using the Docker Engine at this socket (usually
    /// `/var/run/docker.sock`).
    ///
    /// The Engine may start later: the node keeps retrying and reports the problem in a condition.
    /// The node removes its containers when the cluster stops. If the process is killed, they keep
    /// running and the next start adopts them.
    ///
    /// A pod runs on Docker if its RuntimeClass has the handler `docker` or `runc`, or if its first
    /// image is not WebAssembly. The node looks for an image in its own store first, then in
    /// Docker's, and then in the registry. This needs Linux and root.
    #[cfg(feature = "docker")]
    #[must_use]
    pub fn docker(mut self, socket: impl Into<PathBuf>) -> Self {
        self.config.docker = Some(socket.into());
        self
    }

    /// Configures how nodes reach registries, including mirrors, plain HTTP and CAs. By default,
    /// nodes use HTTPS, or HTTP for a registry on this machine. Under virtual time, nodes never
    /// contact a registry.
    ///
    /// Requires the `registry` feature.
    #[cfg(feature = "registry")]
    #[must_use]
    pub fn registries(mut self, registries: crate::Registries) -> Self {
        self.config.registries = registries;
        self
    }

    /// Provides a host interface that components on this process's nodes can import. See
    /// [`crate::component`] for an example.
    ///
    /// The nodes publish their interfaces as labels. A pod may only import one if its
    /// ServiceAccount has the `use` verb on it: `{apiGroups: [coracle.dev], resources:
    /// [interfaces], verbs: [use], resourceNames: ["acme:shop/stock"]}`.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn interface(mut self, interface: coracle_runtime_wasm::Interface) -> Self {
        self.config.interfaces.push(interface);
        self
    }

    /// Calls `report` with the usage of every call and compilation on this process's nodes, for
    /// example to bill tenants. That includes a call whose caller has dropped it, or is on another
    /// member.
    ///
    /// The function runs on the thread that ends the work, so it must not block.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn on_usage(
        mut self,
        report: impl Fn(crate::component::UsageReport<'_>) + Send + Sync + 'static,
    ) -> Self {
        self.config.usage_observer = Some(coracle_runtime_wasm::UsageObserver(Arc::new(report)));
        self
    }

    /// Calls [`Self::interface`] for each interface in a list, such as
    /// `coracle_spin::interfaces()`.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn interfaces(self, all: impl IntoIterator<Item = crate::component::Interface>) -> Self {
        all.into_iter().fold(self, Self::interface)
    }

    /// Lets this process's nodes run multi-component images in the given format, such as the one
    /// from the `coracle-spin` crate.
    ///
    /// The nodes also accept pods whose RuntimeClass has the format's handler. All members of a
    /// cluster need the same formats.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn application_format(
        mut self,
        format: impl coracle_runtime_wasm::ApplicationFormat + 'static,
    ) -> Self {
        self.config.formats.push(std::sync::Arc::new(format));
        self
    }

    /// Exports a trace of each request over OTLP/HTTP, if the environment variable
    /// `OTEL_EXPORTER_OTLP_ENDPOINT` is set. The other `OTEL_*` variables apply too, and one that
    /// cannot be honored is logged as a warning. [`Self::start`] fails if time is virtual.
    ///
    /// The cluster has its own exporter, and leaves OpenTelemetry's global state to your program.
    /// [`Cluster::shutdown`] exports the last spans.
    #[cfg(feature = "telemetry")]
    #[must_use]
    pub fn traces_from_env(mut self) -> Self {
        self.config.exports_traces = true;
        self
    }

    /// Lets every pod import every interface added with [`Self::interface`], without an RBAC grant.
    /// Use this only if the host trusts all of its pods.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn unrestricted_interfaces(mut self) -> Self {
        self.config.are_interfaces_unrestricted = true;
        self
    }

    /// Starts the cluster, and waits until the API server responds and the nodes of this process
    /// accept pods. A node that is not ready within five seconds only causes a warning.
    ///
    /// The cluster's tasks run on the current tokio runtime, which must keep running. A synchronous
    /// program uses [`block_on`](crate::block_on).
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::Cluster;
    /// // An even number of members is invalid.
    /// let error = Cluster::builder().members(2).start().await.unwrap_err();
    /// assert_eq!(error.kind(), coracle::ErrorKind::Invalid);
    ///
    /// let cluster = Cluster::builder().members(3).nodes(0).start().await?;
    /// cluster.shutdown().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the address is taken, the data directory is unusable or in use, its data is corrupt
    /// or too new, or the runtime cannot start. Also fails if an [image](Self::image) is not
    /// WebAssembly, or the API server rejects a CRD passed to [`Self::crd`].
    pub async fn start(self) -> Result<Cluster, Error> {
        self.start_boxed().await
    }

    fn start_boxed(mut self) -> BoxFuture<'static, Result<Cluster, Error>> {
        Box::pin(async move {
            let crds: Result<Vec<Crd>, CrdError> = self.crds.drain(..).collect();
            let crds =
                crds.map_err(|error| Error::new(crate::ErrorKind::Invalid, error.to_string()))?;
            let cluster = Cluster::new(start::start(self.config).await?);
            for Crd { manifest, apply } in crds {
                if let Err(error) = apply(&cluster, manifest).await {
                    // Dropping the cluster would not wait for it to stop, and the caller may retry
                    // right away. The first error is the one to report.
                    let _ = cluster.shutdown().await;
                    return Err(error);
                }
            }
            Ok(cluster)
        })
    }
}
