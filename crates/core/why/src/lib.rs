//! Explains a cluster in plain words: why an object is unhealthy, and the health of members, nodes
//! and pods.
//!
//! Every result is a function of an [`AuthorizedView`], which combines the cluster's state, the
//! time and the caller's permissions. The crate reads objects only through it, and never reads logs
//! itself. Instead, an [`Explanation`] lists the logs that it needs, and the driver calls again
//! with their contents.
//!
//! The test tools share one verdict, [`Untested`], which needs no view.

mod claim;
mod container;
mod copies;
mod crash;
mod explanation;
mod failovers;
mod finding;
mod history;
mod incidents;
mod ingress;
mod loopback;
mod members;
mod node;
mod outdated;
mod overload;
mod overview;
mod pod;
mod ports;
mod service;
mod survival;
#[doc(hidden)]
pub mod time;
mod untested;
mod value;
mod verdicts;
mod view;
mod workload;

#[doc(hidden)]
pub use copies::Lags;
#[doc(hidden)]
pub use crash::{has_go_panic, last_error, words_before_trap};
pub use explanation::{Advice, Explanation, KINDS, Log, TimelineEntry, Verdict, explain};
pub use failovers::WorkloadFailover;
pub use incidents::Incident;
#[doc(hidden)]
pub use members::Links;
pub use members::{Member, Members, Role};
#[doc(hidden)]
pub use node::{container_failure, fuse_failure};
pub use overview::{
    BackupState, Backups, BudgetUsage, Certificate, ClusterAddress, CopyRecord, CopyState,
    HealthSummary, Holder, Machine, NodePort, Observations, Overview, Problem, Section,
    UnhealthyObject, VolumeRecord, overview,
};
#[doc(hidden)]
pub use ports::{Ports, ports_of};
pub use survival::WorkloadRisk;
#[doc(hidden)]
pub use survival::risks_of_stop;
pub use untested::Untested;
#[doc(hidden)]
pub use value::{line, pluralize};
pub use verdicts::{ObjectVerdict, Verdicts, verdicts};
pub use view::{AuthorizedView, Permission};
pub use workload::{is_rolled_out, may_have_outdated_pods};
