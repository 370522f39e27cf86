//! The descriptions of types and fields that `kubectl explain` shows.
//!
//! Kubernetes' own descriptions come from k8s-openapi, which is slow to compile. They are only
//! included with the `descriptions` feature. Other builds show a placeholder that says so.

#[cfg(feature = "descriptions")]
mod kubernetes;
#[cfg(any(test, not(feature = "descriptions")))]
mod placeholders;

#[cfg(feature = "descriptions")]
pub(crate) use kubernetes::text;
#[cfg(not(feature = "descriptions"))]
pub(crate) use placeholders::text;
