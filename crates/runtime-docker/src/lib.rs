//! The `Runtime` port on Docker Engine: pods as containers.
//!
//! It executes the decisions of `coracle-node`. So restarts, back-off and health are the same for
//! every runtime. It talks to the Engine through its socket and starts only `systemctl`, for the
//! limits of a whole pod.
//!
//! A pod is a sandbox container that holds its namespaces and its address on the node's bridge, and
//! containers that join it. Everything is found by its labels (`coracle.dev/...`). The containers
//! of a runtime that was killed run on and are taken over by the next, and nothing without those
//! labels is touched. The next runtime removes the leftovers of a killed in-memory cluster. Where
//! there is no Engine, the runtime says so and looks for it again.

// The node shares paths and namespaces with the Engine, so both must run on one Linux.
#![cfg(target_os = "linux")]

mod cgroup;
mod container;
mod datagrams;
mod engine;
mod engine_errors;
#[cfg(test)]
mod fake_engine;
mod helper;
mod images;
mod inside;
mod labels;
mod machine;
mod memory;
mod network;
mod options;
mod owner;
mod pod;
mod runtime;
mod sandbox_image;
mod shared;
mod sweep;
mod volume;
mod watch;

pub use helper::{HelperOptions, start_helper};
pub use images::DockerImage;
pub use images::copy::EngineImages;
pub use inside::{PodNetwork, PodVolume};
pub use machine::remove_files;
pub use network::reserve;
pub use options::{Connector, DEFAULT_SOCKET, DockerOptions};
pub use runtime::DockerRuntime;
