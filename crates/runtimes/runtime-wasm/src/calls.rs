//! Calls to a component's exports: their errors, their values, and how they travel between members.
//! `run.rs` runs them, once `admission.rs` has found them an instance.
//!
//! A typed call is a closure that takes a store and an instance. On the pod's own member, the
//! closure gets the pod's instance. On any other member it gets an instance of a stub component,
//! whose functions send their arguments to the pod as a dynamic call.

pub(crate) mod callee;
pub(crate) mod error;
pub(crate) mod exports;
pub(crate) mod job;
pub(crate) mod library;
pub(crate) mod options;
pub(crate) mod run;
pub(crate) mod snapshot;
mod stalls;
pub(crate) mod start_record;
pub(crate) mod stub;
pub(crate) mod usage;
pub(crate) mod value;
pub(crate) mod world;
