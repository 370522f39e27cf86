//! Tools for testing controllers: a client with its own faults, and the search that tries one fault
//! after another. `coracle::testing::Search` and `coracle search` are its two entry points. They differ only
//! in the controller, which is a kube-rs future or a program, and in the clock.
//!
//! Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `controller`, `quiet` | the starts and restarts of a controller, and the wait for quiet |
//! | `client`, `objects` | everything that uses kube-rs, behind the feature `client` |
//! | `program` | a controller in another process |
//! | `search`, `pace` | the order of the runs, their limits, and their waits on each clock |
//! | `run`, `remains` | one run of a scenario, and its checks |
//! | `idle` | the check that a run without faults has exercised the controller |
//! | `plans` | the faults that earlier runs suggest |
//! | `compare`, `fields`, `lists`, `noise` | the differences of two states, and which ones count |
//! | `report` | the text of a failure |

#[cfg(feature = "client")]
pub mod client;
pub mod compare;
pub mod controller;
mod fields;
mod idle;
mod lists;
mod noise;
#[cfg(feature = "client")]
pub mod objects;
pub mod pace;
mod plans;
pub mod program;
mod quiet;
mod remains;
pub mod report;
pub mod run;
pub mod search;
