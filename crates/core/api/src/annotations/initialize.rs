//! The pod annotation that initializes an HTTP component once, instead of in each request.

/// The name of a function that the component of the pod's first container exports. It applies from
/// that container's next start.
pub const INITIALIZE: &str = "coracle.dev/initialize";
