//! The specs of sandboxes, volumes and containers. They are plain data, in which the agent has
//! already made every decision.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Uid;
use serde::{Deserialize, Serialize};

use super::{ContainerId, Login, PullPolicy, StorageLimits};

/// One of a node's runtimes, which creates sandboxes and runs containers.
///
/// The agent chooses the runtime. A RuntimeClass, an annotation or the node's only runtime applies
/// to the whole pod. Otherwise each container follows its image's [`crate::ImageInfo::runtime`]. A
/// single Linux container puts the sandbox on Docker, and WebAssembly containers then join it. The
/// greatest variant in a pod therefore owns the sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RuntimeKind {
    /// WebAssembly modules and components.
    Wasm,
    /// Linux containers: OCI images on Docker Engine.
    Container,
    /// Async functions of the embedding application. Their sandbox accepts no other kind of
    /// container.
    Function,
}

/// The environment that a pod's containers share: its names, its address and its namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The runtime that creates the sandbox and holds the pod's address. Any other runtime that
    /// receives the sandbox runs its containers in that network, and gets their listening ports
    /// from [`RuntimeHost::open_port`](super::RuntimeHost::open_port).
    pub runtime: RuntimeKind,
    pub pod: Uid,
    pub namespace: String,
    pub name: String,
    pub hostname: String,
    /// The names for the pod's address in its hosts file, with the fully qualified one first.
    #[serde(default)]
    pub host_names: Vec<String>,
    /// The pod's address, which the agent allocates from the node's range.
    pub address: IpAddr,
    /// The ServiceAccount's name, for per-account data.
    pub service_account: String,
    /// The namespaces that the pod's processes share with the node and with each other.
    pub namespaces: Namespaces,
    /// The resolver configuration. A runtime without a resolver looks up names in process.
    pub resolver: Resolver,
    /// `hostAliases`: additional lines for the pod's hosts file.
    pub hosts: Vec<HostAlias>,
    /// The node's ports that are forwarded to the pod.
    pub host_ports: Vec<HostPort>,
    /// `securityContext.sysctls`.
    pub sysctls: BTreeMap<String, String>,
    /// `securityContext.fsGroup`: the group that owns the pod's volumes.
    pub fs_group: Option<u32>,
    /// How long the containers have to exit if the runtime stops them without the agent, as Docker
    /// Engine does when it stops. `None` is the runtime's default.
    #[serde(default)]
    pub stop_timeout: Option<Duration>,
}

impl Sandbox {
    /// Creates a sandbox with its own namespaces and no resolver, using the pod's UID for all of
    /// its names.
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
            stop_timeout: None,
        }
    }
}

/// Which Linux namespaces a pod's containers share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    /// `hostNetwork`: the pod uses the node's network and address.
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
    /// The addresses on the `nameserver` lines, verbatim.
    pub nameservers: Vec<String>,
    /// The domains of the `search` line.
    pub searches: Vec<String>,
    /// The `options` line, as in `ndots:5`.
    pub options: Vec<String>,
}

/// One of `hostAliases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAlias {
    pub address: IpAddr,
    pub names: Vec<String>,
}

/// A port on the node that is forwarded to a port of the pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The node's address to listen on, or `None` for all of them.
    pub address: Option<IpAddr>,
    /// The port on the node.
    pub host_port: u16,
    /// The port in the pod.
    pub port: u16,
    /// Whether the protocol is UDP rather than TCP.
    pub udp: bool,
}

/// One file of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFile {
    /// The relative, `/`-separated path in the volume. It never contains `..`.
    pub path: String,
    pub contents: Bytes,
    /// The permission bits.
    pub mode: u32,
    /// The owner's UID. A runtime that has users and may change ownership applies it along with
    /// mode 0600.
    pub owner: Option<u32>,
}

/// When the files of a persistent volume get the pod's `fsGroup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FsGroupChangePolicy {
    /// Before each pod starts.
    Always,
    /// Only if the volume's root directory has the wrong group or permissions.
    OnRootMismatch,
}

/// The source of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSource {
    /// A directory that starts empty and is removed with the pod.
    EmptyDir {
        /// The size limit in bytes.
        size_limit: Option<u64>,
        /// `medium: Memory`: keep the volume in memory if the runtime can.
        in_memory: bool,
    },
    /// A file or directory on the node. A runtime without the `HostPaths` feature only gets the
    /// directories that the node has created for claims.
    HostPath {
        /// The path on the node.
        path: String,
        /// `hostPath.type`: the kind of file to expect or create. Empty means no check.
        expects: String,
        /// The node's absolute paths that the volume must not expose. The runtime rejects a mount
        /// at or beneath such a path, and masks those beneath the mount. This is empty for a
        /// claim's directory that the node itself created.
        protected: Vec<PathBuf>,
        /// If `None`, the files keep their group, as those of a `hostPath` do in Kubernetes.
        fs_group: Option<FsGroupChangePolicy>,
        /// The capacity in bytes of a claim's directory that the node itself created. Runtimes that
        /// can see the pod's writes enforce it.
        size_limit: Option<u64>,
    },
    /// Exactly these files, replaced as a whole each time the command is sent.
    Files(Vec<VolumeFile>),
    /// Like `Files`, but they may hold a Secret or a token, and so must not reach the disk.
    SecretFiles(Vec<VolumeFile>),
    /// The files of an image, read-only. The runtime pulls the image once for the pod, and a later
    /// command changes nothing.
    Image {
        /// The image as the pod names it.
        reference: String,
        /// Decides whether the node's own copy is sufficient.
        policy: PullPolicy,
        /// The registry logins to try, in order.
        logins: Vec<Login>,
    },
    /// A replicated volume whose writer is this node. Only a runtime with the `ReplicatedVolumes`
    /// feature gets one. If the volume cannot be mounted yet, the command fails and the agent sends
    /// it again. When the epoch changes, the agent first stops all of the pod's containers, and
    /// then sends the command with the new epoch, which replaces the mount.
    Replicated {
        /// The PersistentVolume's `volumeHandle`.
        volume: String,
        /// The epoch in which the control plane made this node the writer.
        epoch: u64,
        /// If `None`, the files keep their group.
        fs_group: Option<FsGroupChangePolicy>,
    },
}

/// A volume mount in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The volume's name in the pod.
    pub volume: String,
    /// The mount path in the container.
    pub path: String,
    /// A path inside the volume to mount instead of its root.
    pub sub_path: Option<String>,
    pub read_only: bool,
    /// Whether later mounts propagate between the node and the container.
    pub propagation: Propagation,
}

/// `mountPropagation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// Mounts do not propagate.
    #[default]
    None,
    /// The node's mounts propagate to the container.
    HostToContainer,
    /// Mounts propagate in both directions.
    Bidirectional,
}

/// The security context of a container's processes. Only `read_only_root` applies to WebAssembly
/// guests and to functions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// `runAsUser`, or `None` for the image's user.
    pub user: Option<u32>,
    /// `runAsGroup`, or `None` for the image's group, which defaults to root.
    pub group: Option<u32>,
    /// `supplementalGroups`, followed by `fsGroup`.
    pub groups: Vec<u32>,
    /// `privileged`.
    pub privileged: bool,
    /// `capabilities.add`, as written in the pod.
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

/// A seccomp or AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Profile {
    /// The runtime's default profile.
    #[default]
    RuntimeDefault,
    /// No profile.
    Unconfined,
    /// A named profile on the node.
    Localhost(String),
}

/// A container's standard input and terminal settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// `stdin`: standard input stays open for clients that attach.
    pub stdin: bool,
    /// `stdinOnce`: standard input is closed when the first attached client disconnects.
    pub stdin_once: bool,
    /// `tty`: standard input and output are a terminal.
    pub tty: bool,
}

/// A container's resource limits. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The memory limit in bytes. A container that exceeds it terminates as `OOMKilled`.
    pub memory: Option<u64>,
    /// `requests.memory` in bytes. When the memory for all guests runs out, the guest furthest
    /// above its request is killed.
    pub memory_request: u64,
    /// The CPU limit in millicores.
    pub cpu_millis: Option<u64>,
    /// `requests.cpu` in millicores, which is the container's weight under contention.
    pub cpu_weight: u64,
    /// The instruction budget for the container's lifetime (`limits."coracle.dev/fuel"`).
    pub fuel: Option<u64>,
    /// Instructions per second (`limits."coracle.dev/fuel-per-second"`).
    pub fuel_per_second: Option<u64>,
    /// The `oom_score_adj`, from -1000 to 1000, derived from the pod's QoS class. The kernel kills
    /// containers with higher scores first.
    pub oom_score_adjust: i16,
    /// The maximum number of processes and threads.
    pub processes: Option<u32>,
    /// The limits on the pod's containers combined. The runtime applies those from the latest
    /// command to the whole pod.
    pub shared: SharedLimits,
}

/// `spec.resources.limits` of a pod with several concurrent containers. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLimits {
    /// The memory limit in bytes.
    pub memory: Option<u64>,
    /// The CPU limit in millicores.
    pub cpu_millis: Option<u64>,
}

impl SharedLimits {
    /// Returns whether any limit is set.
    pub fn are_set(self) -> bool {
        self != Self::default()
    }
}

/// A new memory limit is below the current usage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("attempting to set {subject} memory limit ({limit}) below current usage ({used})")]
pub struct MemoryLimitError {
    subject: &'static str,
    limit: u64,
    used: u64,
}

/// Checks a new memory limit against the current usage. `subject` is `"container"` or `"pod"`.
///
/// # Errors
///
/// Fails with the kubelet's message if the limit is below the usage.
pub fn check_memory_limit(
    subject: &'static str,
    limit: Option<u64>,
    used: u64,
) -> Result<(), MemoryLimitError> {
    match limit {
        Some(limit) if limit < used => Err(MemoryLimitError {
            subject,
            limit,
            used,
        }),
        _ => Ok(()),
    }
}

/// How a container is expected to run. Only fake runtimes need this, because real programs decide
/// for themselves when to exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunMode {
    /// Runs until it is stopped.
    #[default]
    LongRunning,
    /// Runs to completion, because the pod's `restartPolicy` is `Never` or `OnFailure`.
    ToCompletion,
    /// An init container, which must exit before later containers start.
    Init,
    /// A sidecar or debugging container, which runs as long as the others do.
    Sidecar,
}

/// Additional pod metadata, for runtimes that can expose it to programs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodMetadata {
    pub node: String,
    /// The pod's labels at the time when the container is created.
    pub labels: BTreeMap<String, String>,
    /// The pod's annotations at the time when the container is created.
    pub annotations: BTreeMap<String, String>,
}

/// Everything that a runtime needs to create a container, with all references already resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub id: ContainerId,
    /// The container's runtime, or `None` for the sandbox's.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// The image as the pod names it.
    pub image: String,
    /// `command`, or empty for the image's entry point.
    pub command: Vec<String>,
    /// `args`.
    pub args: Vec<String>,
    /// The environment variables in order, with references expanded.
    pub env: Vec<(String, String)>,
    /// `workingDir`.
    pub working_dir: Option<String>,
    pub mounts: Vec<Mount>,
    /// The TCP ports that the container declares. A `wasi:http` service is served on each, or on
    /// 8080 if there are none.
    pub ports: Vec<u16>,
    pub limits: Limits,
    /// The disk limits, which never change.
    #[serde(default)]
    pub storage: StorageLimits,
    /// `terminationMessagePath`.
    pub termination_message_path: String,
    pub security: Security,
    pub terminal: Terminal,
    /// `lifecycle.stopSignal`, or `None` for the image's stop signal, which defaults to `SIGTERM`.
    pub stop_signal: Option<String>,
    #[serde(default)]
    pub pod: PodMetadata,
    #[serde(default)]
    pub run_mode: RunMode,
    /// The name of a function that an HTTP component runs once. All instances then start from the
    /// state that it left. This is only set for the WebAssembly runtime.
    #[serde(default)]
    pub initializer: Option<String>,
}

impl ContainerSpec {
    /// Creates a spec that runs this image's entry point, with defaults for everything else.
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
            run_mode: RunMode::default(),
            initializer: None,
        }
    }
}
