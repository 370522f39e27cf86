//! The node agent: pod workers, restart backoff, probes, status and volume contents.
//!
//! The agent decides, and a [`coracle_runtime::Runtime`] executes. This crate depends only on
//! `base`, `api` and `runtime`, so an agent can run on any machine. Wasm and Docker pods behave
//! alike because they share this code.
//!
//! [`NodeAgent`] is a pure state machine that turns an [`Input`] into [`Output`]s. It takes the
//! time as an argument, never reads a clock, and never blocks.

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
pub use agent::shutdown::{ShutdownProgress, ShutdownScope};
pub use checkpoint::{
    Checkpoint, CheckpointError, ContainerCheckpoint, ObjectCheckpoint, PodCheckpoint, Save,
};
pub use config::{Capacity, NodeConfig, RuntimeInfo};
pub use eviction::pressure::{
    Availability, EvictionThresholds, Measurements, ParseThresholdsError, Signal,
};
pub use input::{Input, RequestId};
pub use output::{Heartbeat, Output};
pub use pod_worker::tokens::TokenCheckpoint;
pub use reasons::exit_reason;
pub use restart::Termination;
pub use spec::credentials::{DockerConfigError, Keyring, pull_logins};
pub use spec::feature::RuntimeFeature;
