//! A deterministic simulator. It drives Coracle's state machines under a virtual clock, with disk
//! and network faults drawn from a seed.
//!
//! [`TestCluster`] runs the same code as the production driver: the control plane, request handlers
//! and node agents. There are no threads, clocks or sockets, so a simulated hour takes milliseconds
//! and equal seeds give identical runs. Containers follow scripts. Invariants are checked after
//! every event, and a failure prints the seed and the command that replays it.

mod builder;
mod claims;
mod cluster;
mod data_directory;
mod disk;
mod history;
mod invariants;
mod linearizability;
mod machines;
mod manifest;
mod members;
mod mutation;
mod network;
mod node_config;
mod render;
pub mod seeds;
mod storage;
mod timeline;
mod totals;
mod trace;
pub mod volume;
mod world;

pub use builder::Builder;
pub use cluster::{Propagation, TestCluster};
pub use coracle_apiserver::WebhookScript;
pub use coracle_base::Rng;
pub use coracle_engine::Wants;
pub use coracle_node::fake::Script;
pub use coracle_raft::{MemberId, Role};
pub use history::{History, Outcome, Record, Ticket};
pub use members::{Side, Via, Who};
pub use mutation::Mutation;
pub use network::NetworkConditions;
pub use totals::{Class, Totals};
pub use volume::LinkSpeed;
pub use world::Backup;
