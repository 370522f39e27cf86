//! The API server in one process: a store, a clock and requests, without a driver.
//!
//! `recording` and `kinds` compare responses with those of real kube-apiservers. The other modules
//! test behavior that no recording covers.

mod aggregator;
mod behavior;
mod budgets;
mod custom;
mod default_account;
mod external_ips;
mod extras;
mod fast_paths;
mod harness;
mod hostile;
mod independent;
mod ingress_hosts;
mod invalid;
mod jobs;
mod kinds;
mod limits;
mod masking;
mod metrics;
mod plugins;
mod pod_security;
mod pods;
mod policies;
mod recording;
mod signing_requests;
mod store_quota;
mod subresources;
mod tokens;
mod watches;
mod webhooks;
mod writes;
