//! Runs an application under many seeds with faults, and shrinks the first failure.
//! `coracle::simulation::Simulation` is the public entry point.
//!
//! Read the modules in this order. Only `run`, `watcher`, `client` and `pool` use a cluster, a
//! clock or a thread.
//!
//! | module | holds |
//! | --- | --- |
//! | `scenario`, `job`, `client` | the options, the Jobs that serve as checks, and the client of closures |
//! | `search` | the order of the runs: without faults, each seed, shrinking and replay |
//! | `pool` | the threads of the runs, and the detection of a run that stands still |
//! | `run` | one run: a new cluster, the application, a plan and the checks |
//! | `application` | what a run reads from the cluster: readiness, and the targets of faults |
//! | `cron` | the times at which the clock starts, so that CronJobs run |
//! | `disruption`, `trigger`, `plan` | faults, the calls that they wait for, and their times |
//! | `kind`, `planner` | the plan of a seed |
//! | `watcher` | what the pods do during a run, and the triggers that this fires |
//! | `roster` | the pods that come and go, and which of them a fault picks |
//! | `shrink` | the search for a smaller plan |
//! | `situation`, `exercise` | the evidence: what programs mark, and what the faults have caused |
//! | `problem`, `timeline`, `report` | the ways to fail, and their text and picture |

mod application;
mod client;
mod cron;
mod disruption;
mod exercise;
mod job;
mod kind;
mod plan;
mod planner;
mod pool;
mod problem;
mod profile;
mod report;
mod roster;
mod run;
mod scenario;
mod search;
mod shrink;
mod situation;
mod timeline;
mod trigger;
mod watcher;

pub use client::{RetryingClient, retrying_client};
pub use disruption::Disruption;
pub use exercise::Exercise;
pub use kind::{FaultKind, ParseFaultKindError};
pub use plan::{Plan, PlanError, PlannedFault};
pub use report::{Detail, Finding, Progress, SimulationError, Summary};
pub use scenario::{CheckResult, Closure, Driver, Options};
pub use search::simulate;
pub use situation::Occurrences;
pub use trigger::Trigger;
