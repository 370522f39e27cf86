//! The pod annotation that initializes an HTTP component once, instead of in each request.

/// The annotation whose value names the initializing function. The component of the pod's first
/// container must export it. A change applies from that container's next start.
pub const INITIALIZE: &str = "coracle.dev/initialize";
