//! Tests of controllers: a client with faults of its own, and the search that tries one fault after
//! another.
//!
//! | file | holds |
//! | --- | --- |
//! | `client.rs`, `quiet.rs` | the client, the restarts of its controller, and the wait for quiet |
//! | `search.rs` | the scenario, and the order of its runs |
//! | `plans.rs` | the faults that a run without faults suggests |
//! | `run.rs` | one run, and its checks |
//! | `compare.rs`, `fields.rs` | the differences of two states |
//! | `report.rs` | the words of a failure |

mod client;
mod compare;
mod fields;
mod objects;
mod plans;
mod quiet;
mod report;
mod run;
mod search;

pub use client::{ClientRequest, TestClient};
pub use objects::Objects;
pub use search::{Search, SearchFailure, SearchSummary};
