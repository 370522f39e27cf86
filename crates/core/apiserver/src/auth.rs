//! Identities and permissions: ServiceAccount tokens, reviews and the RBAC rules of components.

pub(crate) mod component_access;
pub(crate) mod openid;
pub(crate) mod review;
pub mod service_account;
