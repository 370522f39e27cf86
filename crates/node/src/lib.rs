//! The node agent: pod workers, restart back-off, probes, status, volumes' contents.
//!
//! The agent decides, and a [`coracle_runtime::Runtime`] executes. The crate depends only on
//! `base`, `api` and `runtime`, so an agent can run on any machine. Wasm and Docker pods behave
//! alike because they share it.
//!
//! [`NodeAgent`] is a pure machine: [`Input`] in, [`Output`]s out, time as an argument. It reads no
//! clock and never waits.

mod address;
mod admission;
mod agent;
mod checkpoint;
mod config;
mod container;
mod context;
mod eviction;
pub mod fake;
mod input;
mod node_status;
mod objects;
mod output;
mod pod_worker;
mod probe;
mod reasons;
mod restart;
mod spec;
mod status;

mod volume;

pub use agent::NodeAgent;
pub use checkpoint::{Checkpoint, ContainerCheckpoint, ObjectCheckpoint, PodCheckpoint};
pub use config::{Capacity, NodeConfig, RuntimeInfo};
pub use eviction::pressure::{EvictionThresholds, Signal, Supplies, Supply};
pub use input::{Input, RequestId};
pub use output::{Heartbeat, Output};
pub use pod_worker::tokens::TokenCheckpoint;
pub use restart::Termination;
pub use spec::credentials::Keyring;
pub use spec::feature::RuntimeFeature;
