//! Kubernetes light enough to embed: a cluster in your program.
//!
//! A [`Cluster`] runs WebAssembly plugins and pods inside your process. By default, it is in memory,
//! has one node and opens no socket. The examples on this page need these dependencies:
//!
//! ```toml
//! [dependencies]
//! coracle = { path = "../coracle/crates/coracle" } # your clone of Coracle
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//!
//! [dev-dependencies]
//! serde_json = "1"
//! tokio = { version = "1", features = ["test-util"] }
//!
//! [profile.dev.package."*"]
//! debug = false
//! debug-assertions = false
//! incremental = false
//!
//! [profile.dev.package]
//! cranelift-assembler-x64.opt-level = 2
//! cranelift-codegen.opt-level = 2
//! cranelift-frontend.opt-level = 2
//! regalloc2.opt-level = 2
//! wasmparser.opt-level = 2
//! wasmtime-internal-cranelift.opt-level = 2
//! winch-codegen.opt-level = 2
//! ```
//!
//! The profile's first table saves gigabytes of disk and most of the time of linking. The second
//! optimizes wasmtime's compilers, so that plugins deploy quickly in a debug build. Both affect
//! only dependencies, so your own code keeps its debug information.
//!
//! # A plugin
//!
//! A plugin is a component whose functions you call. It has no files or network unless you grant
//! them, and its memory and time are limited. Put this in `src/main.rs`, and run `cargo run`:
//!
//! ```
//! # #[cfg(feature = "wasm")]
//! coracle::bindgen!(Pricing {
//!     inline: "package acme:shop; world pricing { export quote: func(count: u32) -> u32; }",
//! });
//!
//! // A real host would read a `.wasm` file, built from Rust, Python, Go or C.
//! const PRICING: &str = r#"(component
//!     (core module $m
//!         (func (export "f") (param i32) (result i32) (i32.mul (local.get 0) (i32.const 150))))
//!     (core instance $i (instantiate $m))
//!     (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#;
//!
//! # #[cfg(feature = "wasm")]
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster = coracle::Cluster::builder().start().await?;
//!     let pricing = cluster.plugin::<Pricing>("pricing").wasm(PRICING).deploy().await?;
//!
//!     let cents = pricing.call(async |p, store| p.call_quote(store, 3).await).await?;
//!     println!("{cents} cents");
//! #   assert_eq!(cents, 450);
//!     cluster.shutdown().await?;
//!     Ok(())
//! }
//! # #[cfg(not(feature = "wasm"))]
//! # fn main() {}
//! ```
//!
//! The [`plugin`] module covers limits and updates, and [`component`] shows how to offer your own
//! functions to plugins.
//!
//! # A pod
//!
//! A pod is a program that runs by itself, such as a job or a server. Give the cluster its image,
//! and [apply](Cluster::apply) a Kubernetes manifest:
//!
//! ```
//! use std::time::Duration;
//!
//! use coracle::{Cluster, Condition};
//!
//! // This program exits at once. Build your own with `rustc --target wasm32-wasip2 job.rs`.
//! const JOB: &str = r#"(module (func (export "_start")))"#;
//! const POD: &str = "
//! apiVersion: v1
//! kind: Pod
//! metadata: {name: job}
//! spec:
//!   restartPolicy: Never
//!   containers: [{name: main, image: job}]
//! ";
//!
//! # #[cfg(feature = "wasm")]
//! #[tokio::main]
//! async fn main() -> Result<(), coracle::Error> {
//!     let cluster = Cluster::builder().start().await?;
//!     cluster.import_image("job", JOB).await?;
//!     cluster.apply(POD).await?;
//!     cluster.wait_for("pod/job", Condition::Complete, Duration::from_mins(1)).await?;
//!     cluster.shutdown().await
//! }
//! # #[cfg(not(feature = "wasm"))]
//! # fn main() {}
//! ```
//!
//! [`Cluster::logs`] reads a pod's output, and [`Cluster::http_client`] sends it requests.
//! [`Cluster::exits`] has its exit code and fuel. [`Cluster::api`] reads and deletes objects, and
//! reaches everything else that the server offers.
//!
//! # A test
//!
//! Under virtual time, the clock advances as soon as every task is waiting, so minutes pass in a
//! moment. Put this in `tests/restarts.rs`, and run `cargo test`:
//!
//! ```test_harness
//! use std::time::Duration;
//!
//! use coracle::{Cluster, ClusterClock, Condition};
//!
//! // This program exits at once, but its pod expects it to keep running.
//! const SERVER: &str = r#"(module (func (export "_start")))"#;
//! const POD: &str = "
//! apiVersion: v1
//! kind: Pod
//! metadata: {name: server}
//! spec:
//!   containers: [{name: main, image: server}]
//! ";
//!
//! # #[cfg(feature = "wasm")]
//! #[tokio::test(start_paused = true)]
//! async fn a_server_that_exits_restarts_with_growing_delays() -> Result<(), coracle::Error> {
//!     let cluster = Cluster::builder().clock(ClusterClock::Virtual).nodes(1).start().await?;
//!     let start = cluster.now();
//!     cluster.import_image("server", SERVER).await?;
//!     cluster.apply(POD).await?;
//!
//!     let restarted = Condition::when(|pod: &serde_json::Value| {
//!         pod["status"]["containerStatuses"][0]["restartCount"] == 6
//!     });
//!     cluster.wait_for("pod/server", restarted, Duration::from_mins(10)).await?;
//!     assert!(cluster.now() > start + Duration::from_mins(5));
//!     cluster.shutdown().await
//! }
//! ```
//!
//! The [`testing`] module has the other tools for tests, and the [`simulation`] module adds
//! faults of networks, machines and disks.
//!
//! # Stability
//!
//! This crate is the embedding API. The `coracle-*` crates that it depends on implement the
//! cluster, and have no stable API of their own. Items that these pages omit may change too.
//!
//! # Features
//!
//! The default features are enough to run local WebAssembly plugins inside your process.
//!
//! | feature | effect |
//! | --- | --- |
//! | `wasm` (default) | runs pods as WebAssembly, from images that the program adds |
//! | `ring` | provides the cryptography for TLS, which guests' HTTPS, `registry` and `daemon` need; leave it out if your program already enables a provider of rustls, as reqwest does |
//! | `registry` | pulls WebAssembly images from registries; includes `wasm` |
//! | `daemon` | serves clients and other machines: the HTTPS listener, joining, mDNS discovery, node ports, Ingresses, the DNS server and the dashboard |
//! | `docker` | runs pods on Docker Engine, on Linux; includes `wasm`, `registry` and `daemon` |
//! | `simulation` | provides `simulation::Simulation`, which runs an application under many seeds; includes `wasm` and tokio's `test-util` |
//! | `sqlite` | gives components SQLite databases on replicated volumes; includes `wasm` |
//! | `scheduled-backups` | saves backups on a schedule, in restic repositories, and reads them |
//! | `redis` | keeps the guests' keys on a Valkey or Redis server; includes `wasm` |
//! | `diagnostics` | records CPU profiles and core dumps of guests; includes `wasm` |
//! | `telemetry` | provides `ClusterBuilder::traces_from_env`, which exports traces with OpenTelemetry; includes `daemon` |
//! | `client` | provides an in-process `kube::Client` |
//! | `testing` | provides `testing::TestClient` and `testing::Search`, which find bugs in a controller; includes `client` and tokio's `test-util` |
//!
//! A method that needs a feature exists only with it. For example, nothing that would open a socket
//! compiles without `daemon`.
//!
//! Without `registry`, a pod whose image must be pulled waits in `ErrImagePull`, with a message
//! that names the feature.

#![warn(missing_docs, unnameable_types)]

#[cfg(all(feature = "docker", not(target_os = "linux")))]
compile_error!(
    "the feature `docker` needs Linux: enable it under [target.'cfg(target_os = \"linux\")'.dependencies]"
);

mod api_client;
mod builder;
#[doc(hidden)]
pub mod cli;
mod cluster;
#[cfg(feature = "wasm")]
pub mod component;
pub mod function;
#[cfg(feature = "wasm")]
pub mod plugin;
pub mod simulation;
pub mod testing;

pub use api_client::{ApiBody, ApiClient};
pub use builder::ClusterBuilder;
pub use cluster::{
    Cluster, ClusterMember, ContainerExit, ContainerMetrics, DataLoss, ImageSummary, LogLine,
    LogLines, Logs, MemberStatus,
};
pub use coracle_api::{Reason, Status};
pub use coracle_backup::{BackupSummary, inspect_backup, restore_backup};
pub use coracle_engine::recovery::namespace::Existing;
pub use coracle_manifest::condition::Condition;
pub use coracle_manifest::options::ApplyOptions;
pub use coracle_manifest::report::{Applied, ApplyOutcome};
pub use coracle_manifest::{IntoManifest, Manifest};
pub use coracle_member::config::ClusterClock;
pub use coracle_member::recovery::{Recovered, delete_data, recover, rotate_keys};
pub use coracle_member_handle::{ClusterResult, Error, ErrorKind, Location};
#[cfg(feature = "wasm")]
pub use coracle_node_driver::registries::Registries;
pub use coracle_os::task::block_on;
pub use coracle_routes::types::{NewerFiles, RestoredNamespace};
#[cfg(feature = "wasm")]
pub use coracle_runtime_wasm::ChildCompiler;
pub use coracle_server::audit::AuditOptions;
pub use coracle_server::limits::Limits;

/// A connection between the host or one of its functions and a Service or pod.
pub use coracle_runtime_function::Connection;
/// An HTTP client for the host and its functions.
pub use coracle_runtime_function::HttpClient;

/// The key or passphrase that decrypts a backup.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let file = directory.join("monday.backup");
/// let cluster = Cluster::builder()
///     .nodes(0)
///     .data_dir(directory.join("data"))
///     .start()
///     .await?;
/// cluster.save_backup(&file, None).await?;
///
/// // `Found` uses the key file that the member has written.
/// coracle::inspect_backup(&file, &coracle::BackupKey::Found)?;
/// # cluster.shutdown().await?;
/// # Ok(()) }
/// ```
pub use coracle_backup::BackupKey;

/// A Pod Security level, for [`ClusterBuilder::pod_security`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::{Cluster, ClusterClock};
/// let cluster = Cluster::builder()
///     .clock(ClusterClock::Virtual)
///     .pod_security(coracle::PodSecurityLevel::Restricted)
///     .start()
///     .await?;
///
/// let pod = "
/// apiVersion: v1
/// kind: Pod
/// metadata: {name: web}
/// spec:
///   containers: [{name: c, image: web}]
/// ";
/// let error = cluster.apply(pod).await.unwrap_err();
/// assert!(error.to_string().contains("violates PodSecurity"));
/// # Ok(()) }
/// ```
pub use coracle_api::cluster::settings::PodSecurityLevel;

/// The thresholds at which a node reports pressure and evicts pods.
///
/// ```
/// let text = "memory.available<200Mi,nodefs.available<5%";
/// let thresholds: coracle::EvictionThresholds = text.parse()?;
/// # #[cfg(feature = "wasm")]
/// let builder = coracle::Cluster::builder().eviction_hard(thresholds);
/// # Ok::<(), coracle::ParseThresholdsError>(())
/// ```
pub use coracle_node::EvictionThresholds;

pub use coracle_node::ParseThresholdsError;

/// The version of wasmtime that runs the pods. Pass `wasmtime_crate: coracle::wasmtime` to
/// `bindgen!`.
#[cfg(feature = "wasm")]
pub use coracle_runtime_wasm::wasmtime;

/// The health of a cluster. See [`Cluster::status`] and [`Cluster::why`].
pub mod health {
    pub use coracle_why::{
        Advice, BackupState, Backups, BudgetUsage, Certificate, ClusterAddress, CopyRecord,
        CopyState, Explanation, HealthSummary, Holder, Incident, Log, Machine, Member, Members,
        NodePort, Overview, Problem, Role, Section, TimelineEntry, UnhealthyObject, Verdict,
        VolumeRecord, WorkloadFailover, WorkloadRisk,
    };
}
