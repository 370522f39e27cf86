//! Explains a cluster in plain words: why an object is unhealthy, and the health of members, nodes
//! and pods.
//!
//! Every answer is a function of a [`Sight`]: a state, a time, and the caller's permissions. The
//! crate reads objects through it only. It reads no log itself. An [`Explanation`] names the logs
//! that it needs, and the driver asks again with their lines.

mod claim;
mod container;
mod crash;
mod explanation;
mod finding;
mod history;
mod members;
mod node;
mod overview;
mod pod;
mod service;
mod sight;
mod value;
mod workload;

pub use explanation::{Advice, Explanation, KINDS, Log, Moment, Verdict, explain};
pub use members::{Member, Members, Role};
pub use overview::{Certificate, Machine, NodePort, Overview, Tally, Unwell, overview};
pub use sight::{Permission, Sight};
pub use value::relative;
pub use workload::is_rolled_out;
