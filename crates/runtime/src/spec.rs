//! The specs of sandboxes, volumes and containers. They are plain data, and the agent has made all
//! decisions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use coracle_api::Uid;
use serde::{Deserialize, Serialize};

use super::{ContainerId, Login, PullPolicy, StorageLimits};

/// One of a node's runtimes, which makes sandboxes and runs containers.
///
/// The agent chooses it. A RuntimeClass, an annotation or the node's only runtime decides for the
/// whole pod. Otherwise each image decides for its container, by [`crate::ImageInfo::runtime`]. One
/// OCI container makes the sandbox Docker's, and WebAssembly joins it. So the greatest variant in a
/// pod owns the sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RuntimeKind {
    /// WebAssembly modules and components.
    Wasm,
    /// Containers of processes: OCI images on Docker Engine.
    Container,
    /// Async functions of the embedding program. Their sandbox takes no other kind of container.
    Function,
}

/// The pod that containers share: its names, its address, and the namespaces shared with its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// Which runtime makes it, and has the pod's address. Another one that is given it runs
    /// containers in that one's network, and asks
    /// [`RuntimeHost::open_port`](super::RuntimeHost::open_port) for the ports that they listen on.
    pub runtime: RuntimeKind,
    /// The pod's uid.
    pub pod: Uid,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's hostname.
    pub hostname: String,
    /// The names of the pod's address in its hosts file, the full one first.
    #[serde(default)]
    pub host_names: Vec<String>,
    /// The pod's address, chosen by the agent out of its node's range.
    pub address: IpAddr,
    /// The service account's name, for per-account data.
    pub service_account: String,
    /// The namespaces that its processes share with the node and with each other.
    pub namespaces: Namespaces,
    /// The resolver configuration. A runtime without a resolver looks names up in the process.
    pub resolver: Resolver,
    /// `hostAliases`: lines of its hosts file beside its own name.
    pub hosts: Vec<HostAlias>,
    /// Ports of the node that lead to it.
    pub host_ports: Vec<HostPort>,
    /// `securityContext.sysctls`.
    pub sysctls: BTreeMap<String, String>,
    /// `securityContext.fsGroup`: the group that owns its volumes.
    pub fs_group: Option<u32>,
}

impl Sandbox {
    /// A sandbox of a pod in its own namespaces, without a resolver, with its uid as all of its
    /// names.
    pub fn new(runtime: RuntimeKind, pod: Uid, address: IpAddr) -> Self {
        Self {
            runtime,
            namespace: "default".into(),
            name: pod.to_string(),
            hostname: pod.to_string(),
            host_names: vec![pod.to_string()],
            pod,
            address,
            service_account: "default".into(),
            namespaces: Namespaces::default(),
            resolver: Resolver::default(),
            hosts: Vec::new(),
            host_ports: Vec::new(),
            sysctls: BTreeMap::new(),
            fs_group: None,
        }
    }
}

/// Which Linux namespaces a pod's containers share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    /// `hostNetwork`: the node's network; the pod's address is the node's.
    pub host_network: bool,
    /// `hostPID`.
    pub host_pid: bool,
    /// `hostIPC`.
    pub host_ipc: bool,
    /// `shareProcessNamespace`: the containers see each other's processes.
    pub shared_processes: bool,
}

/// The contents of `/etc/resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolver {
    /// `nameserver` lines, as they are written.
    pub nameservers: Vec<String>,
    /// The domains of the `search` line.
    pub searches: Vec<String>,
    /// The `options` line, as in `ndots:5`.
    pub options: Vec<String>,
}

/// One of `hostAliases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAlias {
    /// The address.
    pub address: IpAddr,
    /// Its names.
    pub names: Vec<String>,
}

/// A port of the node that leads to a port of the pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The node's address that it is opened on; `None`: all of them.
    pub address: Option<IpAddr>,
    /// The port of the node.
    pub host_port: u16,
    /// The port of the pod.
    pub port: u16,
    /// Whether it is UDP; TCP otherwise.
    pub udp: bool,
}

/// One file of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFile {
    /// The path in the volume, with `/` between its parts; never absolute, never with `..`.
    pub path: String,
    /// The contents.
    pub contents: Bytes,
    /// The permission bits.
    pub mode: u32,
    /// The uid of the owner. The runtime sets it with mode 0600, if it has users and may change
    /// owners.
    pub owner: Option<u32>,
}

/// When the files of a persistent volume get the pod's `fsGroup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FsGroupChangePolicy {
    /// Before each pod starts.
    Always,
    /// Only if the volume's top folder lacks the group or its permissions.
    OnRootMismatch,
}

/// The source of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSource {
    /// A directory of the pod's own that starts empty and is removed with the pod.
    EmptyDir {
        /// The most it may hold, in bytes.
        size_limit: Option<u64>,
        /// `medium: Memory`: it is kept in memory, where the runtime can.
        in_memory: bool,
    },
    /// A file or a folder of the node. The agent sends it only to runtimes with the feature
    /// `HostPaths`.
    HostPath {
        /// The path on the node.
        path: String,
        /// `hostPath.type`: the kind of file to expect or create; empty: no check.
        expects: String,
        /// The node's absolute paths that the volume must not show. The runtime refuses a mount of
        /// one or of a path below it, and hides those below the mount. Empty for a claim's folder
        /// that the node itself made.
        protected: Vec<PathBuf>,
        /// `None`: the files keep their group, as those of a `hostPath` do in Kubernetes.
        fs_group: Option<FsGroupChangePolicy>,
        /// The capacity in bytes of a claim's directory that the node itself made. A runtime that
        /// sees the pod's writes enforces it.
        size_limit: Option<u64>,
    },
    /// Exactly these files, replaced as a whole whenever the command is given again.
    Files(Vec<VolumeFile>),
    /// The files of an image, read-only. The runtime pulls the image once for the pod, and a later
    /// command changes nothing.
    Image {
        /// The image as the pod names it.
        reference: String,
        /// Whether the node's own copy will do.
        policy: PullPolicy,
        /// The registry's users to try, in order.
        logins: Vec<Login>,
    },
}

/// A volume in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The volume's name in the pod.
    pub volume: String,
    /// Where the container sees it.
    pub path: String,
    /// A path inside the volume instead of its root.
    pub sub_path: Option<String>,
    /// Whether writes fail.
    pub read_only: bool,
    /// Whether mounts of the node made later show in the container, and its own on the node.
    pub propagation: Propagation,
}

/// `mountPropagation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// Neither way.
    #[default]
    None,
    /// The node's mounts show in the container.
    HostToContainer,
    /// Both ways.
    Bidirectional,
}

/// The security context of a container's processes. Only `read_only_root` applies to WebAssembly
/// guests and to functions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// `runAsUser`; `None`: the image's.
    pub user: Option<u32>,
    /// `runAsGroup`; `None`: the image's, or root's.
    pub group: Option<u32>,
    /// `supplementalGroups`, and `fsGroup` behind them.
    pub groups: Vec<u32>,
    /// `privileged`.
    pub privileged: bool,
    /// `capabilities.add`, as they are written in the pod.
    pub added_capabilities: Vec<String>,
    /// `capabilities.drop`.
    pub dropped_capabilities: Vec<String>,
    /// `allowPrivilegeEscalation: false`.
    pub no_new_privileges: bool,
    /// `readOnlyRootFilesystem`.
    pub read_only_root: bool,
    /// `seccompProfile`.
    pub seccomp: Profile,
    /// `appArmorProfile`.
    pub app_armor: Profile,
    /// `seLinuxOptions`, as in `level:s0:c1`.
    pub se_linux: Vec<String>,
    /// `procMount: Unmasked`.
    pub unmasked: bool,
}

/// A profile of seccomp or AppArmor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Profile {
    /// The runtime's own.
    #[default]
    RuntimeDefault,
    /// None.
    Unconfined,
    /// A profile of the node, by its name.
    Localhost(String),
}

/// A container's standard input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// `stdin`: it stays open for attaching clients.
    pub stdin: bool,
    /// `stdinOnce`: it is closed when the first attached client leaves.
    pub stdin_once: bool,
    /// `tty`: it is a terminal, and the output with it.
    pub tty: bool,
}

/// A container's resource limits. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Bytes of memory; a container that grows beyond ends as `OOMKilled`.
    pub memory: Option<u64>,
    /// `requests.memory` in bytes. When all guests' memory is used up, the guest furthest above its
    /// request ends.
    pub memory_request: u64,
    /// Thousandths of a core.
    pub cpu_millis: Option<u64>,
    /// `requests.cpu` in thousandths of a core: the container's weight under contention.
    pub cpu_weight: u64,
    /// Instructions for the container's whole life (`limits."coracle.dev/fuel"`).
    pub fuel: Option<u64>,
    /// Instructions per second (`limits."coracle.dev/fuel-per-second"`).
    pub fuel_per_second: Option<u64>,
    /// How willingly the kernel ends it when the machine is out of memory, from -1000 to 1000, by
    /// the pod's QoS class.
    pub oom_score_adjust: i16,
    /// The most processes and threads.
    pub processes: Option<u32>,
    /// The limits on the sum of the pod's containers. The runtime keeps those of the latest command
    /// for the whole pod.
    pub shared: SharedLimits,
}

/// `spec.resources.limits` of a pod whose containers run side by side. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLimits {
    /// Bytes of memory.
    pub memory: Option<u64>,
    /// Thousandths of a core.
    pub cpu_millis: Option<u64>,
}

impl SharedLimits {
    /// Whether the pod has any such limit.
    pub fn are_set(self) -> bool {
        self != Self::default()
    }
}

/// Checks a new memory limit of the `"container"` or the `"pod"` against the bytes in use.
///
/// # Errors
///
/// The kubelet's sentence, if the limit would end a running program.
pub fn check_memory_limit(subject: &str, limit: Option<u64>, used: u64) -> Result<(), String> {
    match limit {
        Some(limit) if limit < used => Err(format!(
            "attempting to set {subject} memory limit ({limit}) below current usage ({used})"
        )),
        _ => Ok(()),
    }
}

/// A container's expected course. Only a fake runtime needs it, because real programs decide when
/// they end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Course {
    /// It runs until it is stopped.
    #[default]
    Serves,
    /// It does its work and ends: its pod's `restartPolicy` is `Never` or `OnFailure`.
    Completes,
    /// The containers behind it wait for its end: it is an init container.
    Prepares,
    /// It runs as long as the others do: it is a sidecar, or was added for debugging.
    Accompanies,
}

/// Further metadata of a pod, for runtimes that can show it to programs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodMetadata {
    /// The node's name.
    pub node: String,
    /// Its labels, as they are when the container is created.
    pub labels: BTreeMap<String, String>,
    /// Its annotations, as they are when the container is created.
    pub annotations: BTreeMap<String, String>,
}

/// Everything a runtime needs to create a container; references are resolved already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Which instance.
    pub id: ContainerId,
    /// The container's runtime; `None`: the sandbox's.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// The image as the pod names it.
    pub image: String,
    /// `command` (empty: the image's own entry point).
    pub command: Vec<String>,
    /// `args`.
    pub args: Vec<String>,
    /// The environment, in order, references expanded.
    pub env: Vec<(String, String)>,
    /// `workingDir`.
    pub working_dir: Option<String>,
    /// The volumes.
    pub mounts: Vec<Mount>,
    /// The TCP ports that the container says it listens on; a `wasi:http` service is served on each
    /// (none: 8080).
    pub ports: Vec<u16>,
    /// Its limits.
    pub limits: Limits,
    /// Its disk limits, which never change.
    #[serde(default)]
    pub storage: StorageLimits,
    /// `terminationMessagePath`.
    pub termination_message_path: String,
    /// Its rights.
    pub security: Security,
    /// Its standard input.
    pub terminal: Terminal,
    /// `lifecycle.stopSignal`; `None`: the image's, or SIGTERM.
    pub stop_signal: Option<String>,
    /// Its pod.
    #[serde(default)]
    pub pod: PodMetadata,
    /// The container's expected course.
    #[serde(default)]
    pub course: Course,
}

impl ContainerSpec {
    /// A container that runs this image's entry point, with defaults for everything else.
    pub fn new(id: ContainerId, image: impl Into<String>) -> Self {
        Self {
            id,
            runtime: None,
            image: image.into(),
            command: Vec::new(),
            args: Vec::new(),
            env: Vec::new(),
            working_dir: None,
            mounts: Vec::new(),
            ports: Vec::new(),
            limits: Limits::default(),
            storage: StorageLimits::default(),
            termination_message_path: "/dev/termination-log".into(),
            security: Security::default(),
            terminal: Terminal::default(),
            stop_signal: None,
            pod: PodMetadata::default(),
            course: Course::default(),
        }
    }
}
