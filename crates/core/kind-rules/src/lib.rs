//! The behavior of each kind: its defaults, its validation with Kubernetes' error messages, and its
//! table columns.
//!
//! A kind is described by a [`rules::Rules`] value. [`builtin::rules_of`] returns those of the
//! built-in kinds, and [`custom::rules`] compiles those of a CustomResourceDefinition. The request
//! handlers in `coracle-apiserver` call the rules. Nothing here parses a request or writes a
//! response.
//!
//! The authorizer also lives here, because it evaluates roles and bindings, and because several
//! kinds check the permissions of the user who writes an object.

pub mod authorize;
pub mod builtin;
pub mod client_config;
pub mod custom;
mod descriptions;
pub mod match_conditions;
pub mod plugins;
mod pod_defaults;
pub mod policy;
mod qos;
pub mod rules;
pub mod strategy;
mod table;
#[cfg(test)]
mod testing;
pub mod validation;
