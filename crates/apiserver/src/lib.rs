//! REST semantics: a request is a machine over a `View` that ends in a response, a transaction, a watch or a tunnel.
//!
//! This crate opens no socket and never waits. It returns its IO needs as plain data in [`Next`], and the driver
//! resumes the machine with the result.
//!
//! A driver makes a [`RequestMachine`] for each request and calls [`RequestMachine::advance`] until it answers, watches or tunnels.
//! The store applies a proposed transaction, and the machine continues from a view that has it. A [`Watcher`] is polled with the
//! current view whenever [`Watcher::last_change`] has moved, or the time it named has come.

mod admission;
pub mod aggregator;
mod answer;
pub mod audit;
mod bounds;
mod callout;
mod component_access;
mod context;
mod custom;
mod decode;
mod derived;
mod discovery;
mod error;
mod health;
mod listing;
mod machine;
mod managed_fields;
mod metrics;
mod node_lease;
mod openapi;
mod openid;
mod options;
mod proposal;
mod request;
mod review;
mod route;
pub mod service_account;
mod step;
pub mod store_quota;
mod subresource;
mod tunnel;
mod verb;
mod watcher;
mod webhook;

/// Kubernetes' RBAC: the authorizer and its rules.
pub mod rbac {
    pub use coracle_kinds::authorize::{Authorizer, PolicyRule, node_rules, uncovered};

    pub use crate::component_access::{check_call, check_imports, check_key_values};
    pub use crate::route::{check_path, check_request};
}

pub use admission::index::AdmissionIndex;
pub use callout::Callout;
pub use coracle_kinds::builtin::request_der;
pub use coracle_kinds::client_config::ClientConfig;
pub use coracle_kinds::strategy::{Components, Ranges, X509Parser};
pub use listing::Listing;
pub use machine::{Next, Proposed, RequestMachine, Resume};
pub use metrics::{ContainerRates, NodeUsage, Rates};
pub use node_lease::Heartbeats;
pub use openapi::OpenApi;
pub use options::ServerOptions;
pub use request::info::RequestInfo;
pub use request::labels::RequestLabels;
pub use tunnel::{LogOptions, SessionStreams, TunnelSpec};
pub use watcher::{WatchPoll, Watcher};
pub use webhook::{WebhookCall, WebhookOutcome, WebhookScript};
