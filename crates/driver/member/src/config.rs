//! The options with which a process starts its members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use coracle_apiserver::{Ranges, ServerOptions};
use coracle_member_handle::{Error, ErrorKind};
use coracle_node::Capacity;
use coracle_node::fake::Script;
use coracle_node_driver::images::Image;
use coracle_peers::join::JoinOptions;
use coracle_runtime::canonical_image_name;
use coracle_runtime_function::Function;
use coracle_server::audit::AuditOptions;
use coracle_server::limits::Limits;

#[cfg(feature = "wasm")]
mod code_cache;

#[cfg(feature = "wasm")]
pub use code_cache::CodeCache;

/// The maximum number of functions per host. Every name is listed in an annotation on the host's
/// Node.
const FUNCTIONS_MAX: usize = 256;

/// The clock that a cluster runs on.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::{Cluster, ClusterClock};
/// let cluster = Cluster::builder().clock(ClusterClock::Virtual).start().await?;
/// let began = cluster.now();
/// tokio::time::sleep(std::time::Duration::from_mins(10)).await; // takes a moment
/// assert_eq!(cluster.now().duration_since(began)?.as_secs(), 600);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterClock {
    /// The machine's clock.
    #[default]
    System,
    /// tokio's clock. Everything runs inline on the caller's current_thread runtime. With a paused
    /// clock (`#[tokio::test(start_paused = true)]`), time advances as soon as every task waits.
    ///
    /// Such a cluster lives in memory and opens no sockets, because disks and networks do not
    /// follow virtual time. Names outside the cluster do not resolve, outside addresses are
    /// unreachable, and options that need a socket are rejected. Its wall clock starts at
    /// 2026-01-01T00:00:00Z.
    ///
    /// With an image or `nodes(1)`, the cluster also runs WebAssembly pods. Guests share the
    /// caller's runtime, sleep on its clock, and get random numbers from the seed. They run ten
    /// million instructions per virtual second, so the node can probe, limit and stop a spinning
    /// guest. Simulating an hour of spinning takes minutes, while an idle hour takes a fraction of
    /// a second.
    Virtual,
}

/// The options of a cluster, not yet validated. `coracle::ClusterBuilder` fills them in, and its
/// methods document each one. `None` selects the default.
#[derive(Clone, Debug, Default)]
pub struct ClusterConfig {
    pub members: Option<u64>,
    pub nodes: Option<usize>,
    pub fake_nodes: usize,
    pub scripts: BTreeMap<String, Script>,
    pub webhooks: BTreeMap<String, coracle_apiserver::WebhookScript>,
    pub data_dir: Option<PathBuf>,
    pub key_dir: Option<PathBuf>,
    pub protected_paths: Vec<PathBuf>,
    pub listen: Option<SocketAddr>,
    pub tls_sans: Vec<String>,
    pub clock: ClusterClock,
    /// The time at which a virtual clock starts. It must not precede the default, at which the
    /// prebuilt objects were created.
    pub clock_start: Option<coracle_base::Timestamp>,
    pub seed: Option<u64>,
    pub records_trace: bool,
    pub shuffles_guests: bool,
    /// How many times faster than usual guests compute under virtual time.
    pub cpu_speed: Option<u32>,
    /// Whether containers restart with little or no backoff, so that a simulation sees many
    /// recoveries.
    pub restarts_quickly: bool,
    pub images: Vec<Image>,
    pub capacity: Option<Capacity>,
    /// The host's functions, each with its image name exactly as the host wrote it.
    pub functions: Vec<(String, coracle_runtime_function::Function)>,
    /// The names of the Services added with `ClusterBuilder::service`.
    pub services: std::collections::BTreeSet<String>,
    pub spin_timeout: Option<Duration>,
    pub pod_range: Option<(Ipv4Addr, u8)>,
    pub max_pods: Option<u32>,
    #[cfg(feature = "wasm")]
    pub guest_stack: Option<u64>,
    #[cfg(feature = "wasm")]
    pub code_cache: CodeCache,
    pub reserved_memory: Option<u64>,
    pub eviction: coracle_node::EvictionThresholds,
    pub node_port_address: Option<IpAddr>,
    pub dns_address: Option<SocketAddr>,
    pub dns_upstreams: Vec<SocketAddr>,
    pub host_network: bool,
    pub ingress_http: Option<SocketAddr>,
    pub ingress_https: Option<SocketAddr>,
    pub descriptions: Option<fn() -> String>,
    pub limits: Limits,
    pub join: Option<JoinOptions>,
    pub name: Option<String>,
    pub lan: bool,
    pub feature_level: Option<u32>,
    /// Cluster-wide settings, keyed by their field names in the cluster's own object.
    pub cluster_settings: serde_json::Map<String, serde_json::Value>,
    pub start_timeout: Option<Duration>,
    pub audit: Option<AuditOptions>,
    pub substitute: Option<crate::envtest::Substitute>,
    pub allows_faults: bool,
    pub exports_traces: bool,
    pub prepares_for_sleep: bool,
    #[cfg(feature = "docker")]
    pub docker: Option<PathBuf>,
    #[cfg(feature = "docker")]
    pub host_network_helper: Option<Vec<String>>,
    #[cfg(feature = "wasm")]
    pub compiler: Option<coracle_runtime_wasm::ChildCompiler>,
    #[cfg(feature = "wasm")]
    pub usage_observer: Option<coracle_runtime_wasm::UsageObserver>,
    #[cfg(feature = "wasm")]
    pub registries: coracle_node_driver::registries::Registries,
    #[cfg(feature = "wasm")]
    pub interfaces: Vec<coracle_runtime_wasm::Interface>,
    #[cfg(feature = "wasm")]
    pub formats: Vec<std::sync::Arc<dyn coracle_runtime_wasm::ApplicationFormat>>,
    #[cfg(feature = "wasm")]
    pub are_interfaces_unrestricted: bool,
}

/// The largest factor on the speed of the virtual CPU. It then runs about as fast as a real one.
const CPU_SPEED_MAX: u32 = 1_000;

/// Checks a factor on the speed of the virtual CPU.
pub fn check_cpu_speed(factor: u32) -> Result<(), Error> {
    if (1..=CPU_SPEED_MAX).contains(&factor) {
        return Ok(());
    }
    let message = format!("the CPU speed must be from 1 to {CPU_SPEED_MAX}");
    Err(Error::new(ErrorKind::Invalid, message))
}

/// The error for a method of `ClusterBuilder` that this build cannot honor.
///
/// [`ClusterConfig::check_features`] returns it before anything starts. The functions that open
/// sockets return it behind `if cfg!(..)` too, so that rustc generates no code for their bodies.
pub(crate) fn needs_daemon(method: &str) -> Error {
    let message = format!("`ClusterBuilder::{method}` needs Coracle's feature `daemon`");
    Error::new(ErrorKind::Invalid, message)
}

/// The reason why a [`ClusterConfig`] is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("the cluster keeps its pod range {network}/{prefix}: start without another")]
    PodRangeChanged { network: Ipv4Addr, prefix: u8 },
    #[error("the pod range {network}/{prefix} {problem}")]
    InvalidPodRange {
        network: Ipv4Addr,
        prefix: u8,
        problem: PodRangeProblem,
    },
    #[error(
        "{0:?} cannot be the name of a Service: at most 63 lower case letters, digits and '-', starting with a letter"
    )]
    InvalidServiceName(String),
    #[error("the function {image:?} needs an image name: {cause}")]
    InvalidFunctionName {
        image: String,
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{0:?} names both a function and a WebAssembly image")]
    AmbiguousImage(String),
    #[error("the function {0:?} needs a real node: leave out `nodes(0)`")]
    FunctionWithoutNode(String),
    #[error("a host may have at most {FUNCTIONS_MAX} functions and services")]
    TooManyFunctions,
    #[error(
        "{requested} fake nodes do not fit: the addresses of their pods suffice for {limit} nodes"
    )]
    TooManyFakeNodes { requested: usize, limit: usize },
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::new(ErrorKind::Invalid, error.to_string())
    }
}

/// What makes a pod range unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PodRangeProblem {
    #[error("needs a prefix of 8 to 20 bits")]
    PrefixLength,
    #[error("does not start at its first address")]
    Unaligned,
    #[error("has reserved addresses")]
    Reserved,
    #[error("overlaps the range of Services")]
    OverlapsServices,
}

impl ClusterConfig {
    /// Rejects options that need a feature missing from this build.
    pub(crate) fn check_features(&self) -> Result<(), Error> {
        if cfg!(not(feature = "daemon"))
            && let Some(method) = self.socket_option()
        {
            return Err(needs_daemon(method));
        }
        // The two listeners of the Ingress share one setup, which includes its certificate.
        let tls_listeners = [self.listen, self.ingress_http, self.ingress_https];
        if tls_listeners.iter().any(Option::is_some) {
            coracle_credentials::tls::try_provider()
                .map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
        }
        Ok(())
    }

    /// Returns the builder's method for an option that is set and needs a socket.
    pub(crate) fn socket_option(&self) -> Option<&'static str> {
        let options = [
            ("join", self.join.is_some()),
            ("listen", self.listen.is_some()),
            ("node_port_address", self.node_port_address.is_some()),
            ("ingress_http", self.ingress_http.is_some()),
            ("ingress_https", self.ingress_https.is_some()),
            ("dns_address", self.dns_address.is_some()),
            ("dns_upstream", !self.dns_upstreams.is_empty()),
            ("host_network", self.host_network),
            ("traces_from_env", self.exports_traces),
        ];
        options
            .into_iter()
            .find_map(|(method, is_set)| is_set.then_some(method))
    }

    /// The feature level that the members advertise.
    pub(crate) fn level(&self) -> u32 {
        self.feature_level.unwrap_or(coracle_engine::FEATURE_LEVEL)
    }

    /// Whether each member has a node that runs pods.
    pub(crate) fn has_node(&self) -> bool {
        let has_programs = !self.images.is_empty() || !self.functions.is_empty();
        self.nodes.map_or(
            self.clock == ClusterClock::System || has_programs,
            |nodes| nodes > 0,
        )
    }

    /// The number of members in this process.
    pub(crate) fn members_or_one(&self) -> u64 {
        self.members.unwrap_or(1)
    }

    /// The address on which node ports listen, or `None` if they stay closed.
    pub(crate) fn node_ports(&self) -> Option<IpAddr> {
        self.node_port_address.or_else(|| {
            self.listen
                .filter(|_| self.substitute.is_none())
                .map(|address| address.ip())
        })
    }

    /// Whether the cluster runs controllers, rather than acting only as kube-apiserver.
    pub(crate) fn has_controllers(&self) -> bool {
        self.substitute
            .as_ref()
            .is_none_or(|substitute| substitute.components.controllers)
    }

    /// Each member's share of the machine's memory. This is `None` under virtual time, where the
    /// cluster must not depend on the machine.
    pub(crate) fn member_memory(&self) -> Option<u64> {
        let memory = (self.clock == ClusterClock::System)
            .then(coracle_os::machine::memory)
            .flatten()?;
        Some(memory.capacity / self.members_or_one())
    }

    /// The API server's default options, with the chosen pod range.
    pub(crate) fn server_defaults(&self) -> ServerOptions {
        let usual = ServerOptions::default();
        let (pod_network, pod_prefix) = self
            .pod_range
            .unwrap_or((usual.ranges.pod_network, usual.ranges.pod_prefix));
        ServerOptions {
            ranges: Ranges {
                pod_network,
                pod_prefix,
                ..usual.ranges
            },
            ..usual
        }
    }

    /// Adopts the cluster's stored pod range, and fails if a different one was requested.
    pub(crate) fn follow_pod_range(
        &mut self,
        stored: Option<(Ipv4Addr, u8)>,
    ) -> Result<(), ConfigError> {
        let requested = std::mem::replace(&mut self.pod_range, stored);
        let Ranges {
            pod_network,
            pod_prefix,
            ..
        } = self.server_defaults().ranges;
        if requested.is_some_and(|requested| requested != (pod_network, pod_prefix)) {
            return Err(ConfigError::PodRangeChanged {
                network: pod_network,
                prefix: pod_prefix,
            });
        }
        self.check_pod_range()
    }

    /// Rejects an unusable pod range.
    pub(crate) fn check_pod_range(&self) -> Result<(), ConfigError> {
        let Some((network, prefix)) = self.pod_range else {
            return Ok(());
        };
        let first = u32::from(network);
        let usual = ServerOptions::default();
        // Two CIDR ranges overlap exactly when they agree on all bits of the shorter prefix.
        let common_bits = (first ^ u32::from(usual.ranges.service_network)).leading_zeros();
        let problem = if !(8..=20).contains(&prefix) {
            PodRangeProblem::PrefixLength
        } else if first << prefix != 0 {
            PodRangeProblem::Unaligned
        } else if matches!(network.octets()[0], 0 | 127 | 224..) {
            PodRangeProblem::Reserved
        } else if common_bits >= u32::from(prefix.min(usual.ranges.service_prefix)) {
            PodRangeProblem::OverlapsServices
        } else {
            return Ok(());
        };
        Err(ConfigError::InvalidPodRange {
            network,
            prefix,
            problem,
        })
    }

    /// The capacity of a real node, with `usual` as the default.
    pub(crate) fn capacity_or(&self, usual: impl FnOnce() -> Capacity) -> Capacity {
        let capacity = self.capacity.unwrap_or_else(usual);
        Capacity {
            pods: self.max_pods.unwrap_or(capacity.pods),
            ..capacity
        }
    }

    /// Returns the functions by canonical image name. The error identifies a function or Service
    /// that the node could not run.
    pub(crate) fn checked_functions(&self) -> Result<BTreeMap<String, Function>, ConfigError> {
        let is_valid = |name: &str| {
            coracle_api::selector::is_dns_label(name) && name.starts_with(char::is_alphabetic)
        };
        if let Some(name) = self.services.iter().find(|name| !is_valid(name)) {
            return Err(ConfigError::InvalidServiceName(name.clone()));
        }
        let mut functions = BTreeMap::new();
        for (image, function) in &self.functions {
            let name =
                canonical_image_name(image).map_err(|cause| ConfigError::InvalidFunctionName {
                    image: image.clone(),
                    cause: cause.into(),
                })?;
            if self
                .images
                .iter()
                .any(|other| canonical_image_name(&other.name).as_ref() == Ok(&name))
            {
                return Err(ConfigError::AmbiguousImage(image.clone()));
            }
            if self.nodes == Some(0) {
                return Err(ConfigError::FunctionWithoutNode(image.clone()));
            }
            functions.insert(name, function.clone());
        }
        if functions.len() > FUNCTIONS_MAX {
            return Err(ConfigError::TooManyFunctions);
        }
        Ok(functions)
    }
}
