//! The controllers that publish the addresses of Services.

pub(crate) mod endpoint_slice;
pub(crate) mod endpoint_slice_mirroring;
pub(crate) mod endpoints;
pub(crate) mod service;
pub(crate) mod service_load_balancer;
