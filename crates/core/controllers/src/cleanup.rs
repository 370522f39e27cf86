//! The controllers that delete objects: expired ones, orphans and the contents of namespaces.

pub(crate) mod aggregated;
pub(crate) mod expiry;
pub(crate) mod garbage_collector;
pub(crate) mod namespace;
pub(crate) mod pod_garbage_collector;
