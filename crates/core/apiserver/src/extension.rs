//! The ways to extend the API: custom resources, aggregated API servers and webhooks.

pub mod aggregator;
pub(crate) mod callout;
pub(crate) mod custom;
pub(crate) mod webhook;
