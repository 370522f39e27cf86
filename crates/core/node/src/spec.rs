//! Interprets a pod's spec: environment, DNS, security context, resources and credentials.

pub(crate) mod budget;
pub(crate) mod credentials;
pub(crate) mod downward;
pub(crate) mod env;
pub(crate) mod feature;
pub(crate) mod pod_spec;
pub(crate) mod resolver;
pub(crate) mod security;
pub(crate) mod size;
