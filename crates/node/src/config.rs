//! A node's configuration: its name, size, address range and versions. Given once, when the agent
//! is made.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use coracle_runtime::{Resolver, RuntimeKind};
use serde_json::Value;

use crate::{EvictionThresholds, RuntimeFeature};

/// A node's `status.capacity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Thousandths of a core.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// Pods.
    pub pods: u32,
}

impl Default for Capacity {
    /// One core, 1 GiB, and Kubernetes' 110 pods.
    fn default() -> Self {
        Self {
            cpu_millis: 1000,
            memory: 1 << 30,
            pods: 110,
        }
    }
}

/// One of a node's runtimes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuntimeInfo {
    /// The scheme of container ids: `wasmtime` of `wasmtime://<id>`.
    pub scheme: String,
    /// The runtime's optional features. [`RuntimeFeature`] lists the fields that need them.
    pub features: BTreeSet<RuntimeFeature>,
    /// The handlers of RuntimeClasses whose pods it runs; `None`: any.
    pub handlers: Option<BTreeSet<String>>,
}

impl RuntimeInfo {
    /// wasmtime, whose containers are given an input, a terminal and nothing else.
    pub fn wasm() -> Self {
        let handlers = Some(["wasm", "wasmtime"].map(str::to_owned).into());
        let features = BTreeSet::from([RuntimeFeature::Input, RuntimeFeature::Terminal]);
        Self {
            scheme: "wasmtime".into(),
            features,
            handlers,
        }
    }

    /// The functions of the embedding program, which have no input and no terminal.
    pub fn functions() -> Self {
        Self {
            scheme: "function".into(),
            features: BTreeSet::new(),
            handlers: Some(["function".to_owned()].into()),
        }
    }

    /// Docker Engine, with the features of Linux containers.
    pub fn docker() -> Self {
        let handlers = Some(["docker", "runc"].map(str::to_owned).into());
        Self {
            scheme: "docker".into(),
            features: RuntimeFeature::of_linux(),
            handlers,
        }
    }

    /// A fake runtime, which has every feature and takes every pod.
    pub fn fake() -> Self {
        Self {
            scheme: "fake".into(),
            features: RuntimeFeature::all(),
            handlers: None,
        }
    }
}

/// A node as its agent registers and runs it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The Node's name, which is also its hostname.
    pub name: String,
    /// Labels beside `kubernetes.io/hostname`, `kubernetes.io/arch` and `kubernetes.io/os`.
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    pub annotations: BTreeMap<String, String>,
    /// Taints to register with, as in `spec.taints`.
    pub taints: Vec<Value>,
    /// The capacity.
    pub capacity: Capacity,
    /// The bytes of `memory` and of `ephemeral-storage` that are not allocatable, eviction
    /// thresholds included.
    pub reserved: BTreeMap<&'static str, u64>,
    /// The thresholds for [`crate::Input::Measured`].
    pub eviction: EvictionThresholds,
    /// Whole units of other resources, by name: `ephemeral-storage`, devices.
    pub extended: BTreeMap<String, u64>,
    /// The pods' range: network and prefix length (8 to 30). Wasm pods have its upper half,
    /// containers the lower one.
    pub pod_range: (Ipv4Addr, u8),
    /// The node's own address: `InternalIP`, and `hostIP` of its pods.
    pub address: IpAddr,
    /// The port of the node's metrics at that address; 0 where only the API's proxy reaches them.
    pub port: u16,
    /// `amd64`, `arm64`, ...
    pub architecture: String,
    /// `linux`, `darwin`, `windows`.
    pub operating_system: String,
    /// `nodeInfo.osImage`.
    pub os_image: String,
    /// `nodeInfo.kernelVersion`.
    pub kernel_version: String,
    /// `nodeInfo.kubeletVersion`, as in `v1.36.0+coracle.1`.
    pub kubelet_version: String,
    /// `nodeInfo.containerRuntimeVersion`, as in `wasmtime://48.0.8`.
    pub container_runtime_version: String,
    /// `nodeInfo.machineID` and `systemUUID`.
    pub machine_id: String,
    /// `nodeInfo.bootID`: another one each time the agent starts.
    pub boot_id: String,
    /// Its runtimes. A pod that asks for none runs on the only one, or on those that its images are
    /// for.
    pub runtimes: BTreeMap<RuntimeKind, RuntimeInfo>,
    /// The node's own resolver. `dnsPolicy: Default` uses it, and the other policies forward to it.
    pub resolver: Resolver,
    /// The addresses of the cluster's DNS as containers reach it; empty: there is none, and pods
    /// get the node's resolver.
    pub cluster_dns: Vec<IpAddr>,
    /// The most processes of a container (`podPidsLimit`); `None`: as many as the machine lets.
    pub processes_max: Option<u32>,
    /// The domain of the cluster's names, as in `web.default.svc.cluster.local`.
    pub cluster_domain: String,
    /// Whether pods get the ServiceAccount tokens of their volumes; not where no container reads
    /// files.
    pub service_account_tokens: bool,
    /// Whether every bound claim counts as mounted, for a node whose containers open no file.
    pub pretends_volumes: bool,
    /// The absolute paths that no `hostPath` or PersistentVolume may show: the data and key
    /// directories, for example.
    pub protected_paths: Vec<PathBuf>,
    /// The absolute path of the folder in which the node makes the folders of claims, each with its
    /// PersistentVolume's name. Pods mount those although they are below a protected path.
    pub volumes_dir: Option<PathBuf>,
    /// Whether a passed probe holds until its container exits, and no pod uses the disk. The agent
    /// then repeats neither check.
    pub steady_containers: bool,
    /// Whether the agent gives checkpoints.
    pub checkpoints: bool,
    /// The longest wait of a crash loop (`crashLoopBackOff.maxContainerRestartPeriod`), 1 s to 300
    /// s.
    pub crash_loop_max: Duration,
}

impl NodeConfig {
    /// A node of this name with one core, 1 GiB, the range 10.42.0.0/24 and the address 127.0.0.1.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            taints: Vec::new(),
            capacity: Capacity::default(),
            reserved: BTreeMap::new(),
            eviction: EvictionThresholds::default(),
            extended: BTreeMap::new(),
            pod_range: (Ipv4Addr::new(10, 42, 0, 0), 24),
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 0,
            architecture: "amd64".into(),
            operating_system: "linux".into(),
            os_image: "Coracle".into(),
            kernel_version: "unknown".into(),
            kubelet_version: concat!("v1.36.0+coracle.", env!("CARGO_PKG_VERSION")).into(),
            container_runtime_version: "wasmtime://48".into(),
            machine_id: String::new(),
            boot_id: String::new(),
            runtimes: BTreeMap::from([(RuntimeKind::Wasm, RuntimeInfo::wasm())]),
            resolver: Resolver::default(),
            cluster_dns: Vec::new(),
            processes_max: None,
            cluster_domain: "cluster.local".into(),
            service_account_tokens: false,
            pretends_volumes: false,
            steady_containers: false,
            protected_paths: Vec::new(),
            volumes_dir: None,
            checkpoints: true,
            crash_loop_max: Duration::from_mins(5),
        }
    }

    /// A node whose only runtime pretends to run every pod.
    #[must_use]
    pub fn fake(mut self) -> Self {
        self.container_runtime_version = "fake://1".into();
        self.pretends_volumes = true;
        self.runtimes = BTreeMap::from([(RuntimeKind::Wasm, RuntimeInfo::fake())]);
        self
    }

    /// The amount of a resource that pods may request: thousandths for `cpu`, else whole units.
    pub fn allocatable(&self, resource: &str) -> u64 {
        let capacity = match resource {
            "cpu" => self.capacity.cpu_millis,
            "memory" => self.capacity.memory,
            other => self.extended.get(other).copied().unwrap_or_default(),
        };
        capacity.saturating_sub(self.reserved.get(resource).copied().unwrap_or_default())
    }

    /// The scheme of a runtime's container ids. An unknown runtime counts as the first.
    pub(crate) fn runtime_scheme(&self, runtime: Option<RuntimeKind>) -> &str {
        let info = runtime
            .and_then(|runtime| self.runtimes.get(&runtime))
            .or_else(|| self.runtimes.values().next());
        info.map_or("", |info| info.scheme.as_str())
    }

    /// The runtime of a node that has exactly one.
    pub(crate) fn only_runtime(&self) -> Option<RuntimeKind> {
        self.runtimes
            .keys()
            .next()
            .copied()
            .filter(|_| self.runtimes.len() == 1)
    }
}
