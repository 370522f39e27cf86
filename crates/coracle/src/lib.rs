//! Kubernetes light enough to embed: a cluster in your program.
//!
//! ```no_run
//! # async fn example() -> Result<(), coracle::Error> {
//! use std::time::Duration;
//!
//! let cluster = coracle::Cluster::builder().start().await?; // in memory, one node, no socket
//! cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: hello}, data: {who: world}}").await?;
//! cluster.wait_for("namespace/default", "phase=Active", Duration::from_secs(1)).await?;
//! cluster.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! Under virtual time the same cluster, with its WebAssembly pods, runs on a test's own runtime. Time advances as soon as every task waits:
//!
//! ```no_run
//! # #[cfg(feature = "wasm")]
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), coracle::Error> {
//!     use std::time::Duration;
//!
//!     use coracle::{Cluster, ClusterClock};
//!
//!     let trap = br#"(module (func (export "_start") unreachable))"#;
//!     let cluster = Cluster::builder().clock(ClusterClock::Virtual).nodes(1).image("trap", trap.as_slice()).start().await?;
//!     cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: trap}, spec: {containers: [{name: c, image: trap}]}}").await?;
//!     tokio::time::sleep(Duration::from_mins(6)).await; // it was restarted after 0, 10, 20, 40, 80 and 160 seconds
//!     cluster.shutdown().await;
//!     Ok(())
//! }
//! # #[cfg(not(feature = "wasm"))]
//! # fn main() {}
//! ```
//!
//! The crate is the production driver around a pure machine. It has the clock, the sockets, the files and the threads, and
//! decides nothing about Kubernetes.
//!
//! | feature | effect |
//! | --- | --- |
//! | `wasm` (default) | runs pods as WebAssembly |
//! | `docker` | runs pods on Docker Engine; includes `wasm` |
//! | `client` | provides an in-process `kube::Client` |

#![cfg_attr(not(feature = "wasm"), allow(dead_code, reason = "only runtimes call these parts of the host"))]
#![cfg_attr(
    not(feature = "wasm"),
    allow(clippy::unused_self, reason = "without a runtime, these methods only report its absence")
)]
#![cfg_attr(not(feature = "docker"), allow(clippy::unused_async, reason = "only calls to Docker Engine await"))]

mod api_server;
mod audit;
mod auth;
mod backup;
mod brain;
mod builder;
mod claims;
mod clock;
mod cluster;
mod data_plane;
mod error;
mod extensions;
mod http;
mod identity;
mod images;
mod inbox;
mod join;
mod key_values;
mod limits;
mod logs;
mod member;
mod member_file;
mod member_health;
mod metrics;
mod node;
mod peers;
mod presence;
mod reconciler;
mod recovery;
#[cfg(feature = "wasm")]
mod registries;
mod replica;
mod restart;
mod scale_from_zero;
mod settings;
mod signer;
mod start;
mod supervisor;
mod system;
mod tls;
mod tokens;
mod tunnel;
mod usage;
#[cfg(feature = "wasm")]
mod volumes;

pub use audit::AuditOptions;
pub use backup::{BackupSummary, inspect_backup, restore_backup};
pub use builder::{ClusterBuilder, ClusterClock};
pub use claims::{LocalVolume, local_volumes};
pub use cluster::{Cluster, ClusterMember, ClusterResult, MemberStatus, object_path};
#[cfg(feature = "docker")]
pub use data_plane::help_host_network;
pub use error::{Error, ErrorKind};
pub use images::{Image, ImageDetails, ImageDirectory, ImageRecord};
pub use limits::Limits;
pub use member_file::{last_address, last_members};
#[cfg(feature = "docker")]
pub use recovery::delete_container_files;
pub use recovery::{Recovered, delete_data, recover, rotate_keys};
#[cfg(feature = "wasm")]
pub use registries::{Registries, push_image};
pub use tls::CertificateRequest;

/// The key or passphrase that opens a backup.
pub use coracle_disk::BackupKey;

/// The feature level of this version.
pub use coracle_engine::FEATURE_LEVEL;

/// A level of Pod Security, for [`ClusterBuilder::pod_security`].
pub use coracle_api::settings::PodSecurityLevel;

/// The scripted behaviour of containers on fake nodes.
pub use coracle_node::fake::Script;

/// The thresholds at which a node reports pressure and evicts pods.
pub use coracle_node::EvictionThresholds;

/// The scripted answers of a webhook in a test.
pub use coracle_apiserver::WebhookScript;

/// The types of requests and objects, for programs that talk to the cluster without a client library.
pub use coracle_api as api;

/// The answers of `/coracle/v1/why` and `/coracle/v1/status`.
pub use coracle_why as why;
