//! The controllers that change the number of a workload's replicas.

pub(crate) mod autoscaler;
pub(crate) mod scale;
pub(crate) mod scale_to_zero;
