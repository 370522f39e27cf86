//! Pod scheduling as a pure state machine: filter, score and decide.
//!
//! A [`Scheduler`] observes changes, tracks the free resources of nodes, and returns [`Decision`]s.
//! It reads no clock and writes nothing. The engine executes each decision and reports the result.
//! All of the scheduler's state can be rebuilt from a view.

mod affinity;
mod cluster_view;
mod decision;
mod events;
mod filter;
mod pod_info;
mod preempt;
mod queue;
mod reasons;
mod resources;
mod runtimes;
mod scheduler;
mod score;
mod stay;
mod terms;
mod volumes;

pub use decision::{Decision, Victim};
pub use events::{SchedulerEvent, SeriesRecorder};
pub use runtimes::{Needs, NodeRuntimes};
pub use scheduler::{Forecast, Scheduler, allows, lasting_claims};
pub use stay::Stay;
