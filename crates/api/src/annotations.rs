//! Coracle's own annotations on pods, Deployments and Nodes.

pub mod calls;
pub mod interfaces;
pub mod outgoing;
pub mod scale_to_zero;
