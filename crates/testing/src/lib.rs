//! Tools for testing controllers: a client with its own faults, and the parts of the search that
//! tries one fault after another. `coracle::Search` is the public entry point and orders the runs.
//!
//! Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `client`, `quiet` | the client, the restarts of its controller, and the wait for quiet |
//! | `run`, `objects` | one run of a scenario, and its checks |
//! | `idle` | the check that a run without faults has exercised the controller |
//! | `plans` | the faults that a run without faults suggests |
//! | `compare`, `fields` | the differences of two states |
//! | `report` | the text of a failure |

pub mod client;
pub mod compare;
mod fields;
pub mod idle;
pub mod objects;
pub mod plans;
mod quiet;
pub mod report;
pub mod run;
