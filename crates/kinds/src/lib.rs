//! The meaning of each kind: its defaults, its validation in Kubernetes' words, and its columns.
//!
//! A kind is a [`rules::Rules`] value: [`builtin::rules_of`] has those of Kubernetes, and
//! [`custom::rules`] compiles those of a CustomResourceDefinition. The verbs of `coracle-apiserver`
//! call the rules. Nothing here parses a request or writes a response.
//!
//! The authorizer lives here too: it evaluates roles and bindings, and several kinds ask it about
//! the writer of an object.

pub mod authorize;
pub mod builtin;
pub mod client_config;
pub mod custom;
mod descriptions;
pub mod match_conditions;
mod pod_defaults;
pub mod policy;
mod qos;
pub mod rules;
pub mod strategy;
mod table;
#[cfg(test)]
mod testing;
pub mod validation;
