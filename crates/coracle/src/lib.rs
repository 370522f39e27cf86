//! Kubernetes light enough to embed: a cluster in your program.
//!
//! ```
//! # #[cfg(not(feature = "wasm"))]
//! # fn main() {}
//! # #[cfg(feature = "wasm")]
//! # #[tokio::main]
//! # async fn main() -> Result<(), coracle::Error> {
//! use std::time::Duration;
//!
//! let cluster = coracle::Cluster::builder().start().await?; // in memory, one node, no socket
//! cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: hello}, data: {who: world}}").await?;
//! cluster.wait_for("node/coracle", coracle::Condition::Ready, Duration::from_mins(1)).await?;
//! cluster.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! Under virtual time the same cluster, with its WebAssembly pods, runs on a test's own runtime.
//! Time advances as soon as every task waits:
//!
//! ```
//! # #[cfg(feature = "wasm")]
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), coracle::Error> {
//!     use std::time::Duration;
//!
//!     use coracle::{Cluster, ClusterClock};
//!
//!     let trap = br#"(module (func (export "_start") unreachable))"#;
//!     let cluster = Cluster::builder().clock(ClusterClock::Virtual).image("trap", trap.as_slice()).start().await?;
//!     cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: trap}, spec: {containers: [{name: c, image: trap}]}}").await?;
//!     tokio::time::sleep(Duration::from_mins(6)).await; // it was restarted after 0, 10, 20, 40, 80 and 160 seconds
//!     cluster.shutdown().await;
//!     Ok(())
//! }
//! # #[cfg(not(feature = "wasm"))]
//! # fn main() {}
//! ```
//!
//! The crate is the production driver around a pure machine. It has the clock, the sockets, the
//! files and the threads, and decides nothing about Kubernetes.
//!
//! | feature | effect |
//! | --- | --- |
//! | `wasm` (default) | runs pods as WebAssembly |
//! | `docker` | runs pods on Docker Engine; includes `wasm` |
//! | `client` | provides an in-process `kube::Client`, and `Search`, which finds the bugs of a controller |

#![cfg_attr(
    not(feature = "wasm"),
    allow(
        clippy::unused_self,
        reason = "without a runtime, these methods only report its absence"
    )
)]
#![cfg_attr(
    not(feature = "docker"),
    allow(clippy::unused_async, reason = "only calls to Docker Engine await")
)]

#[cfg(all(feature = "docker", not(target_os = "linux")))]
compile_error!(
    "the feature `docker` needs Linux: enable it under [target.'cfg(target_os = \"linux\")'.dependencies]"
);

mod api_server;
mod audit;
mod auth;
mod backup;
mod brain;
mod builder;
mod claims;
mod clock;
mod cluster;
#[cfg(feature = "wasm")]
pub mod component;
mod condition;
mod data_plane;
mod error;
mod extensions;
mod fault;
pub mod function;
mod http;
mod identity;
mod image_copies;
mod images;
mod inbox;
mod join;
mod key_values;
mod keyring;
mod limits;
mod logs;
mod manifest;
mod member;
mod member_file;
mod member_health;
mod metrics;
mod node;
mod peers;
mod presence;
#[doc(hidden)]
pub mod program;
mod reconciler;
mod recovery;
#[cfg(feature = "wasm")]
mod registries;
mod removal;
mod replica;
mod restart;
mod services;
mod settings;
mod signer;
mod stand_in;
mod start;
mod supervisor;
#[cfg(feature = "client")]
mod testing;
mod tls;
mod tokens;
mod transfer;
mod tunnel;
mod usage;
mod volumes;
mod worker;

pub use audit::AuditOptions;
pub use backup::{BackupSummary, inspect_backup, restore_backup};
pub use builder::{ClusterBuilder, ClusterClock};
pub use cluster::{Cluster, ClusterMember, ClusterResult, MemberStatus};
pub use condition::Condition;
pub use error::{Error, ErrorKind, Location};
pub use fault::{Effect, Fault};
pub use limits::Limits;
pub use manifest::options::ApplyOptions;
pub use manifest::report::{Applied, ApplyOutcome};
pub use manifest::{IntoManifest, Manifest};
pub use recovery::{Recovered, delete_data, recover, rotate_keys};
#[cfg(feature = "wasm")]
pub use registries::Registries;
#[cfg(feature = "client")]
pub use testing::ClientRequest;
#[cfg(feature = "client")]
pub use testing::Objects;
#[cfg(feature = "client")]
pub use testing::Search;
#[cfg(feature = "client")]
pub use testing::SearchFailure;
#[cfg(feature = "client")]
pub use testing::SearchSummary;
#[cfg(feature = "client")]
pub use testing::TestClient;

/// The connections and the HTTP client of the host and of its functions.
pub use coracle_runtime_function::Connection;
/// The connections and the HTTP client of the host and of its functions.
pub use coracle_runtime_function::HttpClient;

/// The key or passphrase that opens a backup.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let folder = temporary.path();
/// let file = folder.join("monday.backup");
/// let cluster = Cluster::builder().nodes(0).data_dir(folder.join("data")).start().await?;
/// cluster.save_backup(&file, None).await?;
/// coracle::inspect_backup(&file, &coracle::BackupKey::Found)?; // the data directory's own key
/// # cluster.shutdown().await;
/// # Ok(()) }
/// ```
pub use coracle_disk::BackupKey;

/// A level of Pod Security, for [`ClusterBuilder::pod_security`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::{Cluster, ClusterClock};
/// let cluster = Cluster::builder().clock(ClusterClock::Virtual).pod_security(coracle::PodSecurityLevel::Restricted).start().await?;
/// let error = cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: web}]}}").await.unwrap_err();
/// assert!(error.to_string().contains("violates PodSecurity"));
/// # Ok(()) }
/// ```
pub use coracle_api::cluster::settings::PodSecurityLevel;

/// The scripted behaviour of containers on fake nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::{Cluster, ClusterClock};
/// let script = coracle::Script::exits(std::time::Duration::from_secs(5), 3);
/// let cluster = Cluster::builder().clock(ClusterClock::Virtual).fake_nodes(1).script("once", script).start().await?;
/// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: once}, spec: {restartPolicy: Never, containers: [{name: c, image: once}]}}").await?;
/// cluster.wait_for("pod/once", "phase=Failed", std::time::Duration::from_mins(1)).await?;
/// # Ok(()) }
/// ```
pub use coracle_node::fake::Script;

/// The thresholds at which a node reports pressure and evicts pods.
///
/// ```
/// let thresholds: coracle::EvictionThresholds = "memory.available<200Mi,nodefs.available<5%".parse()?;
/// # #[cfg(feature = "wasm")]
/// let builder = coracle::Cluster::builder().eviction_hard(thresholds);
/// # Ok::<(), String>(())
/// ```
pub use coracle_node::EvictionThresholds;

/// The scripted answers of a webhook in a test.
///
/// ```
/// use serde_json::json;
///
/// let labels = coracle::WebhookScript::patch(|_request| json!([{"op": "add", "path": "/metadata/labels", "value": {"seen": "yes"}}]));
/// let builder = coracle::Cluster::builder().webhook("label.example.com", labels.after(std::time::Duration::from_secs(2)));
/// ```
pub use coracle_apiserver::WebhookScript;

/// The types of requests and objects, for programs that talk to the cluster without a client
/// library.
pub use coracle_api as api;

/// The version of wasmtime that runs the pods. Give `wasmtime_crate: coracle::wasmtime` to
/// `bindgen!`.
#[cfg(feature = "wasm")]
pub use coracle_runtime_wasm::wasmtime;

/// The answers of `/coracle/v1/why` and `/coracle/v1/status`.
pub use coracle_why as why;
