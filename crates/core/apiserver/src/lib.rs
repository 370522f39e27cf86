//! The REST semantics of the API server. Each request is a state machine over a `View` that ends in
//! a response, a transaction, a watch or a tunnel.
//!
//! This crate opens no sockets and never blocks. It describes the I/O that it needs as plain data
//! in [`Next`], and the driver resumes the machine with the result.
//!
//! A driver creates a [`RequestMachine`] for each request and calls [`RequestMachine::advance`]
//! until it yields a response, a watch or a tunnel. When the machine proposes a transaction, the
//! store applies it and the machine continues with a view that includes it. The driver polls a
//! [`Watcher`] with the current view whenever [`Watcher::last_change`] advances or the watcher's
//! deadline passes.

mod admission;
pub mod aggregator;
pub mod audit;
pub mod auth;
mod callout;
mod context;
mod custom;
mod decode;
mod derived;
mod discovery;
mod error;
mod health;
mod independent;
mod limits;
mod listing;
mod machine;
mod managed_fields;
mod matching;
mod node_lease;
mod openapi;
mod options;
mod proposal;
mod request;
mod request_info;
mod response;
mod review;
mod route;
mod step;
pub mod store_quota;
mod subresource;
mod tunnel;
mod verb;
mod watcher;
mod webhook;

/// Kubernetes' RBAC: the authorizer and its rules.
pub mod rbac {
    pub use coracle_kind_rules::authorize::{Authorizer, PolicyRule, node_rules, uncovered};

    pub use crate::auth::component_access::{
        GuestData, ImportError, check_call, check_exec, check_guest_data, check_images,
        check_imports,
    };
    pub use crate::route::{check_path, check_request};
}

pub use callout::Callout;
pub use coracle_kind_rules::builtin::request_der;
pub use coracle_kind_rules::client_config::ClientConfig;
pub use coracle_kind_rules::plugins::{Plugin, Plugins};
pub use coracle_kind_rules::strategy::{Components, Ranges, X509Error, X509Parser};
pub use derived::metrics::{ContainerRates, NodeUsage, Rates};
pub use independent::IndependentWrites;
pub use listing::Listing;
pub use machine::{Next, Proposed, RequestMachine, Resume};
pub use matching::index::AdmissionIndex;
pub use node_lease::Heartbeats;
pub use openapi::OpenApi;
pub use options::ServerOptions;
pub use request::labels::RequestLabels;
pub use request_info::RequestInfo;
pub use subresource::choose_container;
pub use tunnel::{LogOptions, SessionStreams, TunnelSpec};
pub use watcher::{WatchPoll, Watcher};
pub use webhook::{WebhookCall, WebhookError, WebhookOutcome, WebhookScript};
