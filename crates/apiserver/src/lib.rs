//! REST semantics: a request is a machine over a `View` that ends in a response, a transaction, a watch or a tunnel.
//!
//! This crate opens no socket and never waits. It returns its IO needs as plain data in [`Next`], and the driver
//! resumes the machine with the result.
//!
//! A driver makes a [`RequestMachine`] for each request and calls [`RequestMachine::advance`] until it answers, watches or tunnels.
//! The store settles a proposed transaction, and the machine continues from a view that has it. A [`Watcher`] is polled with the
//! current view whenever [`Watcher::last_change`] has moved, or the time it named has come.

mod admission;
pub mod aggregator;
mod answer;
pub mod audit;
mod authorize;
mod bounds;
mod callout;
mod context;
mod custom;
mod decode;
mod derived;
mod discovery;
mod error;
mod external_ips;
mod health;
pub mod kinds;
mod limit_ranger;
mod machine;
mod managed_fields;
mod metrics;
mod node_lease;
mod openapi;
mod openid;
mod options;
mod pod_security;
mod quota;
mod request;
mod review;
mod route;
pub mod rules;
pub mod service_account;
pub mod store_quota;
pub mod strategy;
mod subresource;
pub mod validation;
mod verb;
mod watcher;
mod webhook;

/// Kubernetes' RBAC: the authorizer and its rules.
pub mod rbac {
    pub use crate::authorize::{Authorizer, PolicyRule, check_path, node_rules, uncovered};
    pub use crate::route::check_request;
}

pub use answer::Listing;
pub use callout::Callout;
pub use kinds::signing_request::request_der;
pub use machine::{LogOptions, Next, Proposed, RequestMachine, Resume, SessionStreams, TunnelSpec};
pub use metrics::{ContainerRates, NodeUsage, Rates};
pub use node_lease::Heartbeats;
pub use openapi::OpenApi;
pub use options::{ServerOptions, X509Parser};
pub use watcher::{WatchPoll, Watcher};
pub use webhook::{ClientConfig, WebhookCall, WebhookOutcome, WebhookScript};
