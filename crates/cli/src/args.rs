//! The arguments.

pub(crate) mod envtest;
mod everyday;
mod manifests;
mod volume;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};

pub(crate) use everyday::{Background, Call, Output, Run, Service, Shell, Status, Why};
pub(crate) use manifests::{Apply, Credentials, Files};
pub(crate) use volume::{Claim, Volume};

/// Kubernetes light enough to embed: a cluster in one binary, with WebAssembly pods.
#[derive(Debug, Parser)]
#[command(name = "coracle", version, arg_required_else_help = true)]
pub(crate) struct Args {
    /// The format of Coracle's own log; RUST_LOG selects its lines
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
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
    /// Run the cluster as a systemd service
    #[command(subcommand)]
    Service(Service),
    /// Serve a WebAssembly file or an image, and print its address
    Run(Run),
    /// Apply manifests to a running cluster, after a check of all their objects
    Apply(Apply),
    /// Delete the objects of manifests
    Delete(Files),
    /// Print the address, the authority and a short-lived token for curl
    ///
    /// `eval "$(coracle credentials)"` sets CORACLE_SERVER, CORACLE_CA and CORACLE_TOKEN.
    Credentials(Credentials),
    /// Call a function that a pod's component exports
    Call(Call),
    /// List, read, write and clear the keys of WebAssembly guests
    Kv(crate::command::kv::Kv),
    /// Show members, nodes, pods in trouble, addresses, disk and certificates
    Status(Status),
    /// Explain why a pod, workload, Service, claim or node is unhealthy
    Why(Why),
    /// Print the versions of this program and of the cluster
    Version(Which),
    /// Print the completion script for a shell
    ///
    /// Put `source <(coracle completion bash)` into ~/.bashrc, and likewise for zsh. In fish:
    /// `coracle completion fish | source`.
    Completion {
        /// The shell
        shell: Shell,
    },
    /// Write the man pages into a folder
    Man {
        /// The folder, such as ~/.local/share/man/man1
        folder: PathBuf,
    },
    /// Print the names that complete a command line
    #[command(hide = true)]
    Names { words: Vec<String> },
    /// Import, list, push and remove images
    Image(Image),
    /// List, remove and promote members
    Members(Members),
    /// Show or change the settings of the whole cluster
    Settings(Settings),
    /// Point the kubeconfig at a member of the cluster
    Kubeconfig(Kubeconfig),
    /// Give other users access, or revoke it
    User(User),
    /// Replace the cluster's keys, or the key that encrypts its data
    Keys(Keys),
    /// Back up and restore a cluster
    Snapshot(Snapshot),
    /// Move the files of a claim to another node, or restore them from a backup
    #[command(subcommand)]
    Volume(Volume),
    /// Start a new cluster from a survivor after the majority is lost
    Recover(Recover),
    /// Print the log of a container, earlier instances included
    Logs(Logs),
    /// Open the dashboard in the browser
    Dashboard(crate::command::dashboard::Dashboard),
    /// Make a KUBEBUILDER_ASSETS folder in which Coracle stands in for etcd and kube-apiserver
    ///
    /// The command prints the folder: `KUBEBUILDER_ASSETS=$(coracle envtest bin/coracle) go test
    /// ./...`
    Envtest(envtest::Envtest),
    /// The programs of such a folder
    #[command(hide = true)]
    StandIn(envtest::StandIn),
    /// The privileged helper that changes the host's network when `up` may not
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    HostNetworkHelper,
}

/// Which cluster a command is about.
#[derive(Clone, Debug, Default, ClapArgs)]
#[command(next_help_heading = "Which cluster")]
pub(crate) struct Which {
    /// The cluster's data directory, instead of the kubeconfig's context `coracle`
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The kubeconfig file, instead of $KUBECONFIG or ~/.kube/config
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Up {
    /// Apply this manifest, or a folder of *.yaml, *.yml and *.json, once the cluster runs
    #[arg(short = 'f', long = "filename", value_name = "PATH")]
    pub(crate) manifests: Vec<PathBuf>,
    /// The address for the API and for other members; by default that of the last start, or
    /// 127.0.0.1:6443
    #[arg(long, value_name = "[ADDR:]PORT", value_parser = everyday::listen)]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) background: Background,
    /// The name of this member and its node; by default the host name. Later starts keep it
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Notice a lost leader within 0.35 s instead of 1.2 s; set it on all members of a wired
    /// network
    #[arg(long, help_heading = "Whole cluster")]
    pub(crate) lan: bool,
    /// The feature level that the program understands.
    #[arg(skip = coracle::program::FEATURE_LEVEL)]
    pub(crate) feature_level: u32,
    /// Keep the state in memory only; it is lost when the cluster stops
    #[arg(long, conflicts_with = "data_dir")]
    pub(crate) memory: bool,
    /// 1 runs a node on this machine; 0 runs only the API server and the controllers
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Node")]
    pub(crate) nodes: usize,
    /// The maximum number of pods on the node, like the kubelet's `maxPods`
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..=10_000), help_heading = "Node")]
    pub(crate) max_pods: u32,
    /// The call stack of each WebAssembly guest, from 256Ki to 256Mi; by default 4Mi
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Node")]
    pub(crate) guest_stack: Option<u64>,
    #[command(flatten)]
    pub(crate) pressure: Pressure,
    /// Run 1, 3, 5 or 7 members in this process, to try out failover
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        help_heading = "Whole cluster"
    )]
    pub(crate) members: u64,
    /// How long a node may be silent before it counts as lost: 2s to 1h; 50s in a new cluster
    #[arg(long, value_name = "TIME", value_parser = seconds, help_heading = "Whole cluster")]
    pub(crate) node_grace: Option<u64>,
    /// How long pods stay bound to a lost node: up to 1d; 300s in a new cluster
    #[arg(long, value_name = "TIME", value_parser = seconds, help_heading = "Whole cluster")]
    pub(crate) pod_toleration: Option<u64>,
    /// Refuse new `externalIPs` of Services to administrators, too
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = "Whole cluster")]
    pub(crate) deny_service_external_ips: Option<bool>,
    /// The Pod Security level of namespaces without their own: privileged, baseline or restricted
    #[arg(long, value_name = "LEVEL", help_heading = "Whole cluster")]
    pub(crate) pod_security: Option<coracle::PodSecurityLevel>,
    /// The maximum size of all stored objects, such as 2Gi; `auto` is an eighth of the smallest
    /// voter's memory
    #[arg(long, value_name = "SIZE", value_parser = quota, help_heading = "Whole cluster")]
    pub(crate) store_quota: Option<u64>,
    /// Let administrators inject faults into the requests and watches of clients, at
    /// /coracle/v1/faults; for tests only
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
    /// A file in the format of k3s' registries.yaml, with mirrors, plain HTTP and certificate
    /// authorities
    #[arg(long, value_name = "FILE", help_heading = "Node")]
    pub(crate) registries: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) network: Network,
    #[command(flatten)]
    pub(crate) audit: Audit,
    #[command(flatten)]
    pub(crate) which: Which,
}

/// Why macOS and Windows run no containers, and what does.
pub(crate) const NO_CONTAINERS: &str = "Containers need a member on Linux, beside its Docker Engine: instead of Docker Desktop, run one inside WSL 2, Lima or Colima.";

/// Where containers run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Docker {
    /// On the Engine at the usual socket, where this machine is a Linux.
    Auto,
    /// Nowhere.
    Off,
    /// On the Engine at this socket.
    At(PathBuf),
}

impl std::str::FromStr for Docker {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "off" => Ok(Self::Off),
            _ if !cfg!(target_os = "linux") => Err(NO_CONTAINERS.into()),
            path => match path.strip_prefix("unix://").unwrap_or(path) {
                path if path.starts_with('/') => Ok(Self::At(path.into())),
                _ => Err("expected `auto`, `off`, or the absolute path of a socket".into()),
            },
        }
    }
}

/// What of this machine's network the node uses.
#[derive(Clone, Debug, ClapArgs)]
#[command(next_help_heading = "Network")]
pub(crate) struct Network {
    /// Route this machine and its containers to the addresses of Services and pods. `auto` installs
    /// one nftables table, two iptables rules and two routes while the cluster runs. It needs
    /// Linux, and root or Docker Engine
    #[arg(long = "host-network", value_name = "WHEN", value_enum, default_value_t = HostNetwork::Auto)]
    pub(crate) host: HostNetwork,
    /// The address for Ingresses over HTTP: ADDR:PORT or off; by default port 80 at the address of
    /// the node ports
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) ingress_http: String,
    /// The address for Ingresses over HTTPS: ADDR:PORT or off; by default port 443
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) ingress_https: String,
    /// The addresses of pods instead of 10.42.0.0/16: /8 to /20, with a /24 for each node; the
    /// cluster keeps the range of its first start
    #[arg(long, value_name = "ADDR/BITS", value_parser = range)]
    pub(crate) pod_range: Option<(Ipv4Addr, u8)>,
    /// Serve the cluster's DNS at this address, too
    #[arg(long, value_name = "ADDR:PORT")]
    pub(crate) dns: Option<SocketAddr>,
    /// Ask this resolver for names outside the cluster instead of the machine's own; may be given
    /// several times
    #[arg(long, value_name = "ADDR:PORT")]
    pub(crate) dns_upstream: Vec<SocketAddr>,
    /// Add a DNS name or an address to the API's certificate, besides the host name and the
    /// machine's addresses; may be given several times
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) tls_san: Vec<String>,
}

fn range(text: &str) -> Result<(Ipv4Addr, u8), String> {
    let parts = text
        .split_once('/')
        .and_then(|(network, prefix)| network.parse().ok().zip(prefix.parse().ok()));
    parts.ok_or_else(|| "a range looks like 10.64.0.0/12".to_owned())
}

impl Network {
    /// Where Ingresses are served over HTTP, or HTTPS: as it was said, or at the usual port of an
    /// address.
    pub(crate) fn ingress(said: &str, usual: SocketAddr) -> Result<Option<SocketAddr>, String> {
        match said {
            "" => Ok(Some(usual)),
            "off" => Ok(None),
            address => address
                .parse()
                .map(Some)
                .map_err(|_| format!("{address:?} is neither ADDR:PORT nor off")),
        }
    }
}

/// Whether the machine's network is changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HostNetwork {
    Auto,
    Off,
}

/// Whether, and how much, is written down of requests.
#[derive(Debug, ClapArgs)]
#[command(next_help_heading = "Audit")]
pub(crate) struct Audit {
    /// Log every request to this file, as one Event of audit.k8s.io/v1 a line
    #[arg(id = "audit_log", long = "audit-log", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// A Policy of audit.k8s.io/v1 that selects the logged requests; by default the metadata of
    /// every request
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
    /// The join token, from `coracle token create` on a member. An existing member needs none: it
    /// only looks for the others at the address
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// Read the token from this file, so that `ps` does not show it; - is the standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(crate) token_file: Option<PathBuf>,
    /// Only run pods: the machine gets no vote, none of the cluster's keys, and only its own pods'
    /// Secrets
    #[arg(long)]
    pub(crate) worker: bool,
    /// The address for the API and for other members; by default that of the last start, or
    /// 0.0.0.0:6443
    #[arg(long, value_name = "[ADDR:]PORT", value_parser = everyday::listen)]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) background: Background,
    /// The name of this member and its node; by default the host name
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Notice a lost leader within 0.35 s instead of 1.2 s; set it if the other members have it
    #[arg(long, help_heading = "Whole cluster")]
    pub(crate) lan: bool,
    /// 1 runs a node on this machine; 0 runs none
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Node")]
    pub(crate) nodes: usize,
    /// The maximum number of pods on the node, like the kubelet's `maxPods`
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..=10_000), help_heading = "Node")]
    pub(crate) max_pods: u32,
    /// The call stack of each WebAssembly guest, from 256Ki to 256Mi; by default 4Mi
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
    /// A file in the format of k3s' registries.yaml, with mirrors, plain HTTP and certificate
    /// authorities
    #[arg(long, value_name = "FILE", help_heading = "Node")]
    pub(crate) registries: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) network: Network,
    #[command(flatten)]
    pub(crate) audit: Audit,
    #[command(flatten)]
    pub(crate) which: Which,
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
        /// How many machines may join with the token; by default any number
        #[arg(long, value_name = "N")]
        uses: Option<u64>,
        /// Admit only machines that join with --worker
        #[arg(long)]
        worker: bool,
        /// A note on the token's purpose
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        #[command(flatten)]
        which: Which,
    },
    /// List the tokens, without their secrets
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        which: Which,
    },
    /// Revoke a token; the members that joined with it stay
    #[command(alias = "delete")]
    Revoke {
        /// The token, or its id
        token: String,
        #[command(flatten)]
        which: Which,
    },
}

/// The options of a node whose machine runs short.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Pressure {
    /// The memory that pods cannot get, as in 512Mi; by default a quarter of the machine's or the
    /// cgroup's, and at most 2Gi
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Node")]
    pub(crate) reserved_memory: Option<u64>,
    /// When the node reports pressure and evicts pods, as in
    /// 'memory.available<200Mi,nodefs.available<5%'
    #[arg(long, value_name = "LIST", help_heading = "Node")]
    pub(crate) eviction_hard: Option<coracle::EvictionThresholds>,
}

/// The bytes of a quantity such as `512Mi`.
fn bytes(text: &str) -> Result<u64, String> {
    let bytes = text
        .parse::<coracle::api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    bytes.ok_or_else(|| "a size is a quantity such as 512Mi or 2Gi".into())
}

/// A time in seconds: a number and s, m, h or d.
fn seconds(text: &str) -> Result<u64, String> {
    let (number, factor) = match text.char_indices().last() {
        Some((at, 's')) => (&text[..at], 1),
        Some((at, 'm')) => (&text[..at], 60),
        Some((at, 'h')) => (&text[..at], 3_600),
        Some((at, 'd')) => (&text[..at], 86_400),
        _ => ("", 1),
    };
    let seconds = number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(factor));
    seconds.ok_or_else(|| "a time is a number and s, m, h or d, as in 24h".into())
}

/// The store's quota in bytes, or 0 for `auto`.
fn quota(text: &str) -> Result<u64, String> {
    if text == "auto" {
        return Ok(0);
    }
    let bytes = text
        .parse::<coracle::api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    bytes
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| "a size is `auto` or a quantity, as in 512Mi".into())
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Settings {
    /// How long a node may be silent before it counts as lost: 2s to 1h
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) node_grace: Option<u64>,
    /// How long new pods without their own toleration stay bound to a lost node: up to 1d
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) pod_toleration: Option<u64>,
    /// How long a voter may be silent before a member without a vote replaces it: 5s to 30d
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) voter_silence: Option<u64>,
    /// Refuse new `externalIPs` of Services to administrators, too; other users always need a
    /// ClusterRole for them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) deny_service_external_ips: Option<bool>,
    /// The Pod Security level of namespaces without their own, except kube-system: privileged,
    /// baseline or restricted
    #[arg(long, value_name = "LEVEL")]
    pub(crate) pod_security: Option<coracle::PodSecurityLevel>,
    /// The maximum size of all stored objects, such as 2Gi; `auto` is an eighth of the smallest
    /// voter's memory
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    pub(crate) store_quota: Option<u64>,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Kubeconfig {
    /// The id, name or address of the member to use; by default the current one
    #[arg(long, value_name = "MEMBER")]
    pub(crate) server: Option<String>,
    /// Print a kubeconfig with only this cluster, and change no file
    #[arg(long)]
    pub(crate) print: bool,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Down {
    /// Delete the cluster's data too, with the files of its claims
    #[arg(long)]
    pub(crate) delete_data: bool,
    /// Do not ask for confirmation
    #[arg(short = 'y', long)]
    pub(crate) yes: bool,
    /// The cluster's context, where several clusters run on this machine
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "data_dir",
        help_heading = "Which cluster"
    )]
    pub(crate) context: Option<String>,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Image {
    #[command(subcommand)]
    pub(crate) command: ImageCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import an image for all nodes: a WebAssembly module or component, a Spin application, or an
    /// archive of `docker save`
    Import {
        /// The name that pods use
        name: String,
        /// The .wasm or .wat file, the spin.toml, or the archive
        file: PathBuf,
        #[command(flatten)]
        which: Which,
    },
    /// Push a WebAssembly file to a registry, as the artifact that Wasm runtimes pull; no cluster
    /// needs to run
    Push {
        /// The name: registry, repository and tag
        name: String,
        /// The .wasm or .wat file
        file: PathBuf,
        /// A file in the format of k3s' registries.yaml; logins come from Docker's configuration
        #[arg(long, value_name = "FILE")]
        registries: Option<PathBuf>,
    },
    /// Show an image's interfaces and sizes
    Inspect {
        /// The image's name
        name: String,
        #[command(flatten)]
        which: Which,
    },
    /// List the images
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        which: Which,
    },
    /// Remove an image
    #[command(alias = "remove")]
    Rm {
        /// The image's name
        name: String,
        #[command(flatten)]
        which: Which,
    },
}

#[derive(Debug, ClapArgs)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Members {
    #[command(subcommand)]
    pub(crate) command: Option<MembersCommand>,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// Remove a member permanently; controllers replace its pods
    Remove {
        #[command(flatten)]
        one: OneMember,
        /// Do not ask, even if the member has volumes or may still run pods
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
    },
    /// Give a member a vote. Two voters are worse than one: the loss of either stops both
    Promote(OneMember),
    /// Stop a member
    Stop(OneMember),
    /// Restart a stopped member of `coracle up --members`
    Start(OneMember),
    /// Transfer the leadership to a member
    TransferLeader(OneMember),
}

#[derive(Debug, ClapArgs)]
pub(crate) struct OneMember {
    /// The member's id or name
    pub(crate) member: String,
    #[command(flatten)]
    pub(crate) which: Which,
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
    /// Revoke all certificates of a user; a later `user add` gives a valid one
    Revoke {
        /// The user's name, exactly as the certificates have it
        name: String,
        #[command(flatten)]
        which: Which,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct UserAdd {
    /// The user's name, as role bindings use it
    pub(crate) name: String,
    /// The group that the user is in
    #[arg(short, long)]
    pub(crate) group: Option<String>,
    /// Make the user the admin of this namespace, which is created if needed and gets the Pod
    /// Security level baseline
    #[arg(short, long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// How many days the certificate is valid
    #[arg(long, value_name = "N", default_value_t = 365)]
    pub(crate) days: u32,
    /// The file to write, instead of NAME.kubeconfig
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Keys {
    #[command(subcommand)]
    pub(crate) command: KeysCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Replace the authorities, the key of ServiceAccounts and all tokens of the running cluster
    ///
    /// Run this after you have removed a lost machine. Every user's certificate and every token
    /// ends at once. Pods keep running and get new tokens, and each member rewrites its own
    /// kubeconfig.
    Replace {
        /// Do not ask
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
        #[command(flatten)]
        which: Which,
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

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of the running cluster
    ///
    /// The file holds every object, Secrets included, and the cluster's own keys. A passphrase
    /// encrypts it, or else the cluster's data key, which `up` keeps in the configuration directory
    /// (`coracle/keys`). A restore needs that key or the passphrase. Keep a copy of the key apart
    /// from the backup.
    ///
    /// The file also holds the imported images and the files of local volumes. The command fails if
    /// it lacks one, and keeps the file.
    Save {
        /// The file to write
        file: PathBuf,
        /// Encrypt the backup with the passphrase in this file instead of the cluster's data key
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Leave out the images and the files of volumes
        #[arg(long)]
        state_only: bool,
        #[command(flatten)]
        which: Which,
    },
    /// Verify a backup and summarize its contents
    Inspect {
        /// The backup
        file: PathBuf,
        #[command(flatten)]
        key: BackupKey,
    },
    /// Create a one-member cluster from a backup, on any machine
    ///
    /// Clients keep their kubeconfig. Their watches expire, so they list again. Never restart the
    /// old members: they would form a second cluster with the same keys.
    Restore {
        /// The backup
        file: PathBuf,
        /// The data directory to create; it gets a new key
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        key: BackupKey,
    },
}

/// What opens a backup.
#[derive(Debug, ClapArgs)]
#[group(multiple = false)]
pub(crate) struct BackupKey {
    /// The data key of the saved cluster; by default the key file's path at the time of the backup
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// A file with the passphrase that the backup was saved with
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
}

/// Use it only if the other voters are lost for good. Stop the survivor first. It becomes the only
/// full member, with its whole log, and the workers stay. Writes that only the lost members had are
/// gone. Never restart those members with their old data.
#[derive(Debug, ClapArgs)]
pub(crate) struct Recover {
    /// Confirm that the other members are permanently lost
    #[arg(long, required = true)]
    pub(crate) force_new_cluster: bool,
    /// Do not ask for confirmation
    #[arg(short = 'y', long)]
    pub(crate) yes: bool,
    /// The survivor's data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The surviving member, if several share the directory; by default the one with the newest log
    #[arg(long, value_name = "ID")]
    pub(crate) member: Option<u64>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Logs {
    /// The pod, or KIND/NAME of a workload or a Service for its pod with the most restarts
    pub(crate) pod: String,
    /// The container, if the pod has several
    #[arg(short, long)]
    pub(crate) container: Option<String>,
    /// The namespace
    #[arg(short, long, default_value = "default")]
    pub(crate) namespace: String,
    /// An earlier instance: `first` is the first that failed, and 1 to 5 count back from the latest
    /// that ended
    #[arg(long, value_name = "first|1..5")]
    pub(crate) instance: Option<String>,
    /// Keep printing new lines
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Begin each line with its timestamp
    #[arg(long)]
    pub(crate) timestamps: bool,
    /// Print only this many last lines
    #[arg(long)]
    pub(crate) tail: Option<u64>,
    #[command(flatten)]
    pub(crate) which: Which,
}
