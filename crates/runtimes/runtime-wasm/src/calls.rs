//! Runs libraries, and the calls to their exports. `run.rs` runs a call
//! once `admission.rs` has found them an instance.
//!
//! A typed call is a closure that takes a store and an instance. On the pod's own member, the
//! closure gets the pod's instance. On any other member it gets an instance of a stub component,
//! whose functions send their arguments to the pod as a dynamic call.

mod bytes;
pub(crate) mod callee;
pub(crate) mod library;
pub(crate) mod run;
mod stalls;
pub(crate) mod start_record;
pub(crate) mod stub;
pub(crate) mod world;
