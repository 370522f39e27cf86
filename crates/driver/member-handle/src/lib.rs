//! The foundation that every part of a running member shares: its replica of the state, its clock,
//! its metrics and the error type.
//!
//! Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `replica`, `inbox` | reads, proposals and updates from any thread, and the queues of the control loop behind them |
//! | `clock` | the system's clock, or a virtual one |
//! | `supervisor` | how a member stops after a fault or its removal |
//! | `reconciler` | the loop that runs a controller which needs IO |
//! | `lost_containers` | the pod statuses that predate a restart of their node |
//! | `member_file` | the member's identity on disk |
//! | `opaque` | the pointer that keeps a member's types out of a host's debug information |
//! | `metrics`, `error` | the Prometheus metrics, and the library's error type |

pub mod clock;
mod error;
pub mod inbox;
pub mod lost_containers;
pub mod member_file;
pub mod metrics;
pub mod opaque;
pub mod reconciler;
pub mod replica;
pub mod supervisor;

pub use error::{ClusterResult, Error, ErrorKind, Location};
