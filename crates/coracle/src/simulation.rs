//! Faults for applications under virtual time.
//!
//! [`Faults::inject`](crate::testing::Faults::inject) inflicts one [`WorkloadFault`]. With the
//! `simulation` feature, `Simulation` runs a manifest under many seeds, each with faults of its
//! own, and shrinks the first failure. See `docs/guides/simulation.md` for a guide.

#[cfg(feature = "simulation")]
mod builder;

pub use coracle_runtime::{FaultId, FaultTarget, Link, ParseFaultError, WorkloadFault};
#[cfg(feature = "simulation")]
pub use coracle_simulation::{
    CheckResult, Detail, Exercise, FaultKind, Finding, Occurrences, ParseFaultKindError, Plan,
    PlanError, Progress, RetryingClient, SimulationError, Summary,
};
#[cfg(feature = "simulation")]
pub use coracle_why::Untested;

#[cfg(feature = "simulation")]
pub use self::builder::Simulation;
