//! Coracle's benches: a cluster's performance, against the project's targets.
//!
//! Each module measures one thing and passes the result to the [`Report`], which prints it with its
//! target. `cluster.rs` runs them.

pub mod apply;
pub mod backup;
pub mod calls;
pub mod client;
pub mod containers;
pub mod definitions;
pub mod dev;
pub mod jobs;
pub mod languages;
pub mod library;
pub mod members;
pub mod mounts;
pub mod network;
pub mod overview;
pub mod peers;
pub mod plugins;
pub mod scale;
pub mod volumes;
pub mod wasm;

mod load;
mod objects;
mod program;
mod report;
mod rounds;

pub use report::{Report, Target};
