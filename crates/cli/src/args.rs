//! The command-line arguments. Doc comments on commands and options are the text of `--help`.

pub(crate) mod envtest;
mod everyday;
mod manifests;
pub(crate) mod search;
pub(crate) mod simulate;
mod snapshot;
mod volume;
mod workload;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};

use crate::connection::{self, Connection};
use crate::member_options::{MemberOptions, resettable};

pub(crate) use crate::terminal::{LogFormat, Output};
pub(crate) use everyday::{Background, Call, Service, Shell, Status, Why};
pub(crate) use manifests::{Apply, ComposeOptions, Credentials, Delete, Files};
pub(crate) use snapshot::{BackupKey, Backups, Existing, SnapshotCommand};
pub(crate) use volume::{Claim, Volume, VolumeExport, VolumePurge, VolumeRestore};
pub(crate) use workload::{Dev, List, Run, WorkloadOptions};

/// Kubernetes light enough to embed: a cluster in one binary, with WebAssembly pods.
#[derive(Debug, Parser)]
#[command(name = "coracle", version, arg_required_else_help = true)]
pub(crate) struct Args {
    /// The format of Coracle's own log. Set RUST_LOG to filter it
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster on this machine and keep it running until Ctrl-C
    Up(Up),
    /// Join this machine to a cluster and keep it running until Ctrl-C
    Join(Join),
    /// Create, list and revoke the tokens that let machines join
    Token(Token),
    /// Stop Coracle on this machine and keep its state
    Down(Down),
    /// Run the cluster as a service that starts automatically
    #[command(subcommand)]
    Service(Service),
    /// Serve a WebAssembly file or an image, and print its address
    Run(Run),
    /// Build and run the project in this directory, and again after every change
    ///
    /// The command knows a spin.toml, a Dockerfile and a Cargo project; for anything else, pass
    /// --build and --file. It starts a temporary cluster if none is running. Ctrl-C removes the
    /// program.
    Dev(Dev),
    /// List the workloads, with their ready pods and addresses
    #[command(alias = "ls")]
    List(List),
    /// Validate manifests or a Compose file, and apply them to a running cluster
    Apply(Apply),
    /// Delete a program, an object, or the objects listed in manifests
    Delete(Delete),
    /// Print the server address, CA and a short-lived token for curl
    ///
    /// `eval "$(coracle credentials)"` sets CORACLE_SERVER, CORACLE_CA and CORACLE_TOKEN.
    Credentials(Credentials),
    /// Call a function that a pod's component exports
    Call(Call),
    /// List, read, write and clear the keys of WebAssembly guests
    Kv(crate::command::kv::Kv),
    /// Run SQL statements or migrations in a workload's SQLite database, or import or export it
    Sql(crate::command::sql::Sql),
    /// Show what is failing or at risk, and exit with code 3 if something needs attention
    Status(Status),
    /// Explain why a pod, workload, Service, Ingress, claim or node is unhealthy
    Why(Why),
    /// Print the client and cluster versions
    Version(ClusterSelector),
    /// Print the completion script for a shell
    ///
    /// For bash, add `source <(coracle completion bash)` to ~/.bashrc; zsh works the same way. For
    /// fish, run `coracle completion fish | source`.
    Completion {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write the man pages to a directory
    Man {
        /// The output directory, such as ~/.local/share/man/man1
        directory: PathBuf,
    },
    /// Print completion candidates for a command line
    #[command(hide = true)]
    Names { words: Vec<String> },
    /// Import, list, push and remove images
    Image(Image),
    /// List, remove and promote members
    Members(Members),
    /// Show or change cluster-wide settings
    Settings(Settings),
    /// Point the kubeconfig at a member of the cluster
    Kubeconfig(Kubeconfig),
    /// Grant or revoke access for other users
    User(User),
    /// Replace the cluster's keys, or the key that encrypts its data
    Keys(Keys),
    /// Back up and restore a cluster
    Snapshot(Snapshot),
    /// List claims and their copies, move their files, or restore them
    #[command(subcommand)]
    Volume(Volume),
    /// Start a new cluster from a surviving member after quorum is lost
    Recover(Recover),
    /// Print a container's log, including that of earlier instances
    Logs(Logs),
    /// Record where a running WebAssembly guest spends its CPU time, for the Firefox Profiler
    Profile(crate::command::diagnostics::Profile),
    /// Save the memory of a WebAssembly guest that has trapped
    ///
    /// A node keeps the last core dump of each container whose pod has the annotation
    /// coracle.dev/core-dump: "true".
    CoreDump(crate::command::diagnostics::Diagnosed),
    /// Open the dashboard in the browser
    Dashboard(crate::command::dashboard::Dashboard),
    /// Find an application's bugs by running it under many seeds with faults
    ///
    /// Each seed runs the manifests on a new cluster under virtual time, and injects faults of the
    /// network, the machines and the disks. No running cluster is needed. The exit code is 0 if all
    /// seeds pass, 1 if one fails, and 2 if something was not tested or the simulation cannot run.
    Simulate(simulate::Simulate),
    /// Find a controller's bugs by running it through a scenario with faults
    ///
    /// The program gets a cluster in memory through $KUBECONFIG, and is killed and restarted. The
    /// search uses the real clock, so a replay repeats the faults but not the program's own timing.
    /// The exit code is 0 if it finds no bug, 1 if it finds one, and 2 if something was not tested
    /// or it cannot run.
    Search(search::Search),
    /// Create a KUBEBUILDER_ASSETS directory in which Coracle replaces etcd and kube-apiserver
    ///
    /// The command prints the directory's path: `KUBEBUILDER_ASSETS=$(coracle envtest bin/coracle)
    /// go test ./...`
    Envtest(envtest::Envtest),
    /// Act as etcd or kube-apiserver in a directory created by `coracle envtest`
    #[command(hide = true)]
    StandIn(envtest::StandIn),
    /// Run the privileged helper that configures the host network when `up` lacks permission
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    HostNetworkHelper,
}

/// The options that select a cluster.
#[derive(Clone, Debug, Default, ClapArgs)]
#[command(next_help_heading = "Cluster selection")]
pub(crate) struct ClusterSelector {
    /// Select the cluster by its data directory instead of the kubeconfig context `coracle`
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The kubeconfig file to use instead of $KUBECONFIG or ~/.kube/config
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
}

/// The option `--namespace` of a command that works in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, ClapArgs)]
pub(crate) struct NamespaceOption {
    /// The namespace. Defaults to that of the kubeconfig's context, or `default`
    #[arg(
        id = "namespace",
        short = 'n',
        long = "namespace",
        value_name = "NAMESPACE"
    )]
    pub(crate) given: Option<String>,
}

impl NamespaceOption {
    /// Returns the namespace of a command that is connected.
    pub(crate) fn on<'a>(&'a self, connection: &'a Connection) -> &'a str {
        let given = self.given.as_deref();
        given.unwrap_or(connection.default_namespace())
    }

    /// Returns the namespace of a command that is not connected. Fails if that takes the
    /// kubeconfig, and it cannot be read.
    pub(crate) fn resolve(&self, selector: &ClusterSelector) -> anyhow::Result<String> {
        match &self.given {
            Some(given) => Ok(given.clone()),
            None => connection::default_namespace(selector),
        }
    }
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Up {
    /// Apply this manifest, Compose file, or directory of *.yaml, *.yml and *.json files, once the
    /// cluster is up
    #[arg(short = 'f', long = "filename", value_name = "PATH")]
    pub(crate) manifests: Vec<PathBuf>,
    /// The address to listen on for API clients and other members. Defaults to the previous
    /// address, or 127.0.0.1:6443
    #[arg(long, value_name = "[ADDR:]PORT", value_parser = everyday::listen)]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) background: Background,
    /// Return a remembered option to its default, as in `--reset audit-log`. Can be repeated
    #[arg(long, value_name = "OPTION", value_delimiter = ',', value_parser = resettable(), hide_possible_values = true)]
    pub(crate) reset: Vec<String>,
    /// The options to remember, as text.
    #[arg(skip)]
    pub(crate) options: MemberOptions,
    /// The name of this member and its node, which is kept across restarts. Defaults to the host
    /// name
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Detect a failed leader within 0.35 s instead of 1.2 s. On a wired network, set this on all
    /// members
    #[arg(long, help_heading = "Cluster-wide")]
    pub(crate) lan: bool,
    /// The feature level that this binary supports.
    #[arg(skip = coracle::cli::FEATURE_LEVEL)]
    pub(crate) feature_level: u32,
    /// Keep the state in memory only; it is lost when the cluster stops
    #[arg(long, conflicts_with = "data_dir")]
    pub(crate) memory: bool,
    /// Set to 1 to run a node on this machine, or 0 to run only the API server and the controllers
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Node")]
    pub(crate) nodes: usize,
    /// The maximum number of pods on the node, like the kubelet's `maxPods`
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..=10_000), help_heading = "Node")]
    pub(crate) max_pods: u32,
    /// The stack size of each WebAssembly guest, from 256Ki to 256Mi. Defaults to 4Mi
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Node")]
    pub(crate) guest_stack: Option<u64>,
    #[command(flatten)]
    pub(crate) pressure: Pressure,
    /// Run 1, 3, 5 or 7 members in this process, to try out failover
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        help_heading = "Cluster-wide"
    )]
    pub(crate) members: u64,
    /// How long a node may be unresponsive before it is considered lost, from 2s to 1h. Defaults to
    /// 8s in a new cluster
    #[arg(long, value_name = "TIME", value_parser = seconds, help_heading = "Cluster-wide")]
    pub(crate) node_grace: Option<u64>,
    /// How long pods stay bound to a lost node, up to 1d. Unless set, until it has been silent
    /// for 30s
    #[arg(long, value_name = "TIME", value_parser = seconds, help_heading = "Cluster-wide")]
    pub(crate) pod_toleration: Option<u64>,
    /// Reject new `externalIPs` on Services, even from administrators
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = "Cluster-wide")]
    pub(crate) deny_service_external_ips: Option<bool>,
    /// The default Pod Security level for namespaces: privileged, baseline or restricted
    #[arg(long, value_name = "LEVEL", help_heading = "Cluster-wide")]
    pub(crate) pod_security: Option<coracle::PodSecurityLevel>,
    /// The maximum total size of stored objects, such as 2Gi. `auto` is one eighth of the smallest
    /// voter's memory
    #[arg(long, value_name = "SIZE", value_parser = quota, help_heading = "Cluster-wide")]
    pub(crate) store_quota: Option<u64>,
    /// Let administrators inject faults into client requests and watches through
    /// /coracle/v1/faults. For testing only
    #[arg(long)]
    pub(crate) allow_faults: bool,
    /// Add fake nodes, which report their pods as running but run nothing
    #[arg(long, value_name = "N", default_value_t = 0, help_heading = "Node")]
    pub(crate) fake_nodes: usize,
    /// The Docker Engine for containers: `auto`, `off`, or the path of its socket. `auto` uses the
    /// default socket on Linux
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "auto",
        help_heading = "Node"
    )]
    pub(crate) docker: Docker,
    /// A file in the format of k3s's registries.yaml that configures mirrors, plain HTTP and CAs
    #[arg(long, value_name = "FILE", help_heading = "Node")]
    pub(crate) registries: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) network: Network,
    #[command(flatten)]
    pub(crate) audit: Audit,
    #[command(flatten)]
    pub(crate) backups: Backups,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

/// Explains why containers do not run on macOS and Windows, and what to do instead.
pub(crate) const NO_CONTAINERS: &str = "Containers need a member on Linux, next to its Docker Engine. Instead of using Docker Desktop, run one inside WSL 2, Lima or Colima.";

/// An option's value that cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("{}", NO_CONTAINERS)]
    NoContainers,
    #[error("expected `auto`, `off`, or the absolute path of a socket")]
    Docker,
    #[error("expected a CIDR range such as 10.64.0.0/12")]
    Range,
    #[error("{0:?} is neither ADDR:PORT nor off")]
    Ingress(String),
    #[error("expected a size such as 512Mi or 2Gi")]
    Size,
    #[error("expected a positive number, which may end in m (thousandths), k, M or G")]
    Amount,
    #[error("expected a number followed by s, m, h or d, such as 24h")]
    Duration,
    #[error("expected `auto` or a size such as 512Mi")]
    Quota,
    #[error("expected an effect such as crash, error, lag, restart or apiOutage")]
    Effect,
    #[error("expected NAME=VALUE")]
    Variable,
    #[error("expected NAME=FILE")]
    ImageFile,
    #[error("expected two images as OLD=NEW")]
    Update,
    #[error("expected job/NAME, NAMESPACE/job/NAME or `crash`")]
    Check,
    #[error(
        "expected 6443 or localhost:6443 for this machine only, 0.0.0.0:6443 for the network, or IP:PORT"
    )]
    Listen,
}

/// Where containers run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Docker {
    /// Use the Engine at the default socket if this machine runs Linux.
    Auto,
    /// Do not run containers.
    Off,
    /// Use the Engine at this socket.
    At(PathBuf),
}

impl std::str::FromStr for Docker {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text {
            "auto" => Ok(Self::Auto),
            "off" => Ok(Self::Off),
            _ if !cfg!(target_os = "linux") => Err(ParseError::NoContainers),
            path => match path.strip_prefix("unix://").unwrap_or(path) {
                path if path.starts_with('/') => Ok(Self::At(path.into())),
                _ => Err(ParseError::Docker),
            },
        }
    }
}

/// The node's network options.
#[derive(Clone, Debug, ClapArgs)]
#[command(next_help_heading = "Network")]
pub(crate) struct Network {
    /// Make Service and pod addresses reachable from this machine and its containers. `auto`
    /// installs one nftables table, three iptables rules and three routes while the cluster runs.
    /// Requires Linux, and either root or Docker Engine
    #[arg(long = "host-network", value_name = "WHEN", value_enum, default_value_t = HostNetwork::Auto)]
    pub(crate) host: HostNetwork,
    /// Where to serve Ingresses over HTTP: ADDR:PORT or off. Defaults to port 80 on the node port
    /// address
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) ingress_http: String,
    /// Where to serve Ingresses over HTTPS: ADDR:PORT or off. Defaults to port 443
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) ingress_https: String,
    /// The pod address range, from /8 to /20; each node gets a /24. Defaults to 10.42.0.0/16, and
    /// cannot change after the first start
    #[arg(long, value_name = "ADDR/BITS", value_parser = range)]
    pub(crate) pod_range: Option<(Ipv4Addr, u8)>,
    /// Also serve the cluster DNS on this address
    #[arg(long, value_name = "ADDR:PORT")]
    pub(crate) dns: Option<SocketAddr>,
    /// Resolve names outside the cluster with this server instead of the machine's resolver. Can be
    /// repeated
    #[arg(long, value_name = "ADDR:PORT")]
    pub(crate) dns_upstream: Vec<SocketAddr>,
    /// Add a DNS name or IP address to the API server's certificate, in addition to the machine's
    /// host name and addresses. Can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) tls_san: Vec<String>,
}

fn range(text: &str) -> Result<(Ipv4Addr, u8), ParseError> {
    let parts = text
        .split_once('/')
        .and_then(|(network, prefix)| network.parse().ok().zip(prefix.parse().ok()));
    parts.ok_or(ParseError::Range)
}

impl Network {
    /// Parses the value of `--ingress-http` or `--ingress-https`. An empty value selects `default`,
    /// and `off` returns `None`.
    pub(crate) fn ingress(
        value: &str,
        default: SocketAddr,
    ) -> Result<Option<SocketAddr>, ParseError> {
        match value {
            "" => Ok(Some(default)),
            "off" => Ok(None),
            address => address
                .parse()
                .map(Some)
                .map_err(|_| ParseError::Ingress(address.to_owned())),
        }
    }
}

/// Whether Coracle configures the host network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HostNetwork {
    Auto,
    Off,
}

/// The audit logging options.
#[derive(Debug, ClapArgs)]
#[command(next_help_heading = "Audit")]
pub(crate) struct Audit {
    /// Log every request to this file, as one audit.k8s.io/v1 Event per line
    #[arg(id = "audit_log", long = "audit-log", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// An audit.k8s.io/v1 Policy that selects what to log. By default, the metadata of every
    /// request is logged
    #[arg(
        id = "audit_policy",
        long = "audit-policy",
        value_name = "FILE",
        requires = "audit_log"
    )]
    pub(crate) policy: Option<PathBuf>,
    /// The size in MiB at which the audit log rotates
    #[arg(
        id = "audit_maxsize",
        long = "audit-log-maxsize",
        value_name = "N",
        default_value_t = 100
    )]
    pub(crate) maxsize: u64,
    /// How many rotated audit logs to keep
    #[arg(
        id = "audit_maxbackup",
        long = "audit-log-maxbackup",
        value_name = "N",
        default_value_t = 10
    )]
    pub(crate) maxbackup: usize,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Join {
    /// The address of any member of the cluster
    #[arg(value_name = "ADDR:PORT")]
    pub(crate) address: String,
    /// The join token, from `coracle token create` on a member. An existing member needs no token,
    /// and only uses the address to find the others
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// Read the token from this file, or from stdin with -
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(crate) token_file: Option<PathBuf>,
    /// Join as a worker, which only runs pods. It gets no vote, none of the cluster's keys, and
    /// only the Secrets of its own pods
    #[arg(long)]
    pub(crate) worker: bool,
    /// The address to listen on for API clients and other members. Defaults to the previous
    /// address, or 0.0.0.0:6443
    #[arg(long, value_name = "[ADDR:]PORT", value_parser = everyday::listen)]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) background: Background,
    /// Return a remembered option to its default, as in `--reset audit-log`. Can be repeated
    #[arg(long, value_name = "OPTION", value_delimiter = ',', value_parser = resettable(), hide_possible_values = true)]
    pub(crate) reset: Vec<String>,
    /// The options to remember, as text.
    #[arg(skip)]
    pub(crate) options: MemberOptions,
    /// The name of this member and its node. Defaults to the host name
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Detect a failed leader within 0.35 s instead of 1.2 s. Set this if the other members use it
    #[arg(long, help_heading = "Cluster-wide")]
    pub(crate) lan: bool,
    /// Set to 1 to run a node on this machine, or 0 to run no node
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Node")]
    pub(crate) nodes: usize,
    /// The maximum number of pods on the node, like the kubelet's `maxPods`
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..=10_000), help_heading = "Node")]
    pub(crate) max_pods: u32,
    /// The stack size of each WebAssembly guest, from 256Ki to 256Mi. Defaults to 4Mi
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Node")]
    pub(crate) guest_stack: Option<u64>,
    #[command(flatten)]
    pub(crate) pressure: Pressure,
    /// The Docker Engine for containers: `auto`, `off`, or the path of its socket. `auto` uses the
    /// default socket on Linux
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "auto",
        help_heading = "Node"
    )]
    pub(crate) docker: Docker,
    /// A file in the format of k3s's registries.yaml that configures mirrors, plain HTTP and CAs
    #[arg(long, value_name = "FILE", help_heading = "Node")]
    pub(crate) registries: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) network: Network,
    #[command(flatten)]
    pub(crate) audit: Audit,
    #[command(flatten)]
    pub(crate) backups: Backups,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Token {
    #[command(subcommand)]
    pub(crate) command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print it
    Create {
        /// How long the token is valid, such as 90s, 30m, 24h or 7d
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = seconds)]
        ttl: u64,
        /// How many machines may join with the token. Unlimited by default
        #[arg(long, value_name = "N")]
        uses: Option<u64>,
        /// Admit only machines that join with --worker
        #[arg(long)]
        worker: bool,
        /// A description of what the token is for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// List the tokens, without their secrets
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Revoke a token. Members that already joined with it are not affected
    #[command(alias = "delete")]
    Revoke {
        /// The token or its ID
        token: String,
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

/// The options for a node under resource pressure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Pressure {
    /// The amount of memory to withhold from pods, such as 512Mi. Defaults to a quarter of the
    /// machine's or cgroup's memory, up to 2Gi
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Node")]
    pub(crate) reserved_memory: Option<u64>,
    /// The thresholds at which the node reports pressure and evicts pods, such as
    /// 'memory.available<200Mi,nodefs.available<5%'
    #[arg(long, value_name = "LIST", help_heading = "Node")]
    pub(crate) eviction_hard: Option<coracle::EvictionThresholds>,
}

/// Parses a quantity such as `512Mi` into bytes.
fn bytes(text: &str) -> Result<u64, ParseError> {
    let bytes = text
        .parse::<coracle_api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    bytes.ok_or(ParseError::Size)
}

/// Parses a number followed by s, m, h or d into seconds.
fn seconds(text: &str) -> Result<u64, ParseError> {
    let seconds = match text.strip_suffix('d') {
        Some(days) => days
            .parse::<u64>()
            .ok()
            .and_then(|days| days.checked_mul(86_400)),
        None => coracle_base::parse_duration(text)
            .filter(|time| time.subsec_nanos() == 0)
            .map(|time| time.as_secs()),
    };
    seconds.ok_or(ParseError::Duration)
}

/// Parses the store quota into bytes. Returns 0 for `auto`.
fn quota(text: &str) -> Result<u64, ParseError> {
    if text == "auto" {
        return Ok(0);
    }
    let bytes = text
        .parse::<coracle_api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    // Zero is reserved for `auto`.
    bytes.filter(|bytes| *bytes > 0).ok_or(ParseError::Quota)
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Settings {
    /// How long a node may be unresponsive before it is considered lost, from 2s to 1h
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) node_grace: Option<u64>,
    /// How long pods without their own toleration stay bound to a lost node, up to 1d
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) pod_toleration: Option<u64>,
    /// How long a voter may be unresponsive before a non-voting member replaces it, from 5s to 30d
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) voter_silence: Option<u64>,
    /// Reject new `externalIPs` on Services, even from administrators. Other users always need a
    /// ClusterRole to set them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) deny_service_external_ips: Option<bool>,
    /// The default Pod Security level for namespaces other than kube-system: privileged, baseline
    /// or restricted
    #[arg(long, value_name = "LEVEL")]
    pub(crate) pod_security: Option<coracle::PodSecurityLevel>,
    /// The maximum total size of stored objects, such as 2Gi. `auto` is one eighth of the smallest
    /// voter's memory
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    pub(crate) store_quota: Option<u64>,
    /// How long nodes keep the files of deleted and replaced claims, up to 365d. This also applies
    /// to the files that they keep now, so 0s destroys them all
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) volume_retention: Option<u64>,
    /// Do not ask before a shorter retention destroys kept files
    #[arg(short = 'y', long, requires = "volume_retention")]
    pub(crate) yes: bool,
    /// The proxies from which the Ingress accepts X-Forwarded-For and X-Forwarded-Proto: addresses
    /// and CIDR ranges separated by commas, or `none`
    #[arg(long, value_name = "RANGES", value_delimiter = ',')]
    pub(crate) trusted_proxies: Option<Vec<String>>,
    /// A free IPv4 address of the members' network, or `none`. One live member holds it, and serves
    /// the API, the Ingress and published ports there
    #[arg(long, value_name = "IP")]
    pub(crate) address: Option<String>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
    #[command(flatten)]
    pub(crate) backups: Backups,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Kubeconfig {
    /// The ID, name or address of the member to use, or the cluster's shared address or name.
    /// Defaults to the current server
    #[arg(long, value_name = "MEMBER")]
    pub(crate) server: Option<String>,
    /// Print a kubeconfig for this cluster alone instead of changing any file
    #[arg(long)]
    pub(crate) print: bool,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Down {
    /// Stop the members on all machines, after their pods have saved their data
    #[arg(long, conflicts_with = "delete_data")]
    pub(crate) all: bool,
    /// Also delete the cluster's data, including the files of its claims
    #[arg(long)]
    pub(crate) delete_data: bool,
    /// Do not ask for confirmation, even if workloads would end with this machine
    #[arg(short = 'y', long)]
    pub(crate) yes: bool,
    /// The kubeconfig context of the cluster to stop, if several run on this machine
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "data_dir",
        help_heading = "Cluster selection"
    )]
    pub(crate) context: Option<String>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Image {
    #[command(subcommand)]
    pub(crate) command: ImageCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import an image for all nodes: a WebAssembly module or component, a Spin application, or a
    /// `docker save` archive
    Import {
        /// The image name that pods will refer to
        name: String,
        /// The .wasm or .wat file, the spin.toml, the directory of static files, or the archive
        file: PathBuf,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Push a WebAssembly file to a registry as an artifact that Wasm runtimes can pull. Does not
    /// need a running cluster
    Push {
        /// The image name, including registry, repository and tag
        name: String,
        /// The .wasm or .wat file, the spin.toml, or the directory of static files
        file: PathBuf,
        /// A file in the format of k3s's registries.yaml. Credentials come from Docker's
        /// configuration
        #[arg(long, value_name = "FILE")]
        registries: Option<PathBuf>,
    },
    /// Show an image's routes, interfaces and sizes
    Inspect {
        /// The image's name
        name: String,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// List the images
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Remove an image
    #[command(alias = "rm")]
    Remove {
        /// The image's name
        name: String,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Remove the imported images that no pod or workload refers to. Needs a running cluster
    Prune {
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

#[derive(Debug, ClapArgs)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Members {
    #[command(subcommand)]
    pub(crate) command: Option<MembersCommand>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// Remove a member permanently; controllers replace its pods
    Remove {
        #[command(flatten)]
        one: OneMember,
        /// Do not ask for confirmation, even if the member has volumes or may still be running pods
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
    },
    /// Make a member a voter. Two voters are worse than one, because losing either stops the
    /// cluster
    Promote(OneMember),
    /// Serve this machine's node ports and Ingress in the unknown network that it is in
    TrustNetwork(ClusterSelector),
    /// Stop a member
    Stop {
        #[command(flatten)]
        one: OneMember,
        /// Do not ask for confirmation, even if workloads would end with the member
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
    },
    /// Restart a stopped member of `coracle up --members`
    Start(OneMember),
    /// Transfer leadership to a member
    TransferLeader(OneMember),
}

#[derive(Debug, ClapArgs)]
pub(crate) struct OneMember {
    /// The member's ID or name
    pub(crate) member: String,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct User {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Write a kubeconfig with a client certificate for a user
    Add(UserAdd),
    /// Revoke all of a user's certificates. A later `user add` issues a valid one again
    Revoke {
        /// The user name, exactly as it appears in the certificates
        name: String,
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct UserAdd {
    /// The user name that role bindings refer to
    pub(crate) name: String,
    /// The group that the user belongs to
    #[arg(short, long)]
    pub(crate) group: Option<String>,
    /// Make the user an admin of this namespace. It is created if needed and gets the baseline Pod
    /// Security level
    #[arg(short, long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// How many days the certificate is valid
    #[arg(long, value_name = "N", default_value_t = 365)]
    pub(crate) days: u32,
    /// The file to write, or - for stdout. Defaults to NAME.kubeconfig
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Keys {
    #[command(subcommand)]
    pub(crate) command: KeysCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Replace the CAs, the ServiceAccount signing key and all tokens of the running cluster
    ///
    /// Run this after removing a lost machine. All user certificates and tokens become invalid
    /// immediately. Pods keep running and get new tokens, and each member rewrites its own
    /// kubeconfig.
    Replace {
        /// Do not ask for confirmation
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Encrypt the data of a stopped cluster with a new key
    Rotate {
        /// The cluster's data directory
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

/// Use this only if the other voters are permanently lost, and stop the surviving member first. It
/// becomes the only full member and keeps its whole log. Workers stay in the cluster. Writes that
/// reached only the lost members are gone. Never restart those members with their old data.
#[derive(Debug, ClapArgs)]
pub(crate) struct Recover {
    /// Confirm that the other members are permanently lost
    #[arg(long, required = true)]
    pub(crate) force_new_cluster: bool,
    /// Do not ask for confirmation
    #[arg(short = 'y', long)]
    pub(crate) yes: bool,
    /// The surviving member's data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The surviving member, if several share the directory. Defaults to the one with the newest
    /// log
    #[arg(long, value_name = "ID")]
    pub(crate) member: Option<u64>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Logs {
    /// NAME or KIND/NAME of a pod, or of a workload or Service to select its pod with the most
    /// restarts
    #[arg(required_unless_present = "all_pods")]
    pub(crate) pod: Option<String>,
    /// The container, if the pod has several
    #[arg(short, long)]
    pub(crate) container: Option<String>,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    /// Show an earlier instance of the container: `first` is the first one that failed, and 1 to 5
    /// count back from the most recently terminated one
    #[arg(long, value_name = "first|1..5")]
    pub(crate) instance: Option<String>,
    /// Show the previous instance of the container, as kubectl does
    #[arg(short, long, conflicts_with_all = ["instance", "all_pods"])]
    pub(crate) previous: bool,
    /// Show all pods of the workload or Service together, each line with its pod and container.
    /// Without a name, show those of the namespace, such as a Compose project
    #[arg(long, conflicts_with = "instance")]
    pub(crate) all_pods: bool,
    /// Keep printing new lines
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Begin each line with its timestamp
    #[arg(long)]
    pub(crate) timestamps: bool,
    /// Print only this many of the most recent lines
    #[arg(long)]
    pub(crate) tail: Option<u64>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}
