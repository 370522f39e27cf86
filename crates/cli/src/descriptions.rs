//! The descriptions of types and fields that `kubectl explain` shows.
//!
//! Kubernetes' own texts come from k8s-openapi, which takes long to compile. So only a build with
//! the feature `descriptions` has them, and any other build says so in their place.

#[cfg(feature = "descriptions")]
mod kubernetes;
#[cfg(any(test, not(feature = "descriptions")))]
mod placeholders;

#[cfg(feature = "descriptions")]
pub(crate) use kubernetes::text;
#[cfg(not(feature = "descriptions"))]
pub(crate) use placeholders::text;
