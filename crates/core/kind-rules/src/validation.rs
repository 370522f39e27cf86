//! Validation with the same errors, in the same order, as Kubernetes. This module has the checks
//! for all kinds and the parts that several kinds share.
//!
//! The checks run on JSON that has already passed strict decoding, and treat a field of the wrong
//! type as absent. They never read the cluster's state: checks that need it belong to admission.

pub mod annotations;
pub mod field;
pub mod label;
pub mod meta;
pub use coracle_api::name;

pub(crate) mod admission;
pub(crate) mod claim;
pub(crate) mod container;
pub mod go_value;
pub(crate) mod ip;
pub(crate) mod placement;
pub(crate) mod pod_spec;
pub(crate) mod probe;
pub(crate) mod resources;
pub(crate) mod system;
pub(crate) mod volume;
