//! Coracle's own annotations on pods, Deployments and Nodes.

pub mod calls;
pub mod capabilities;
pub mod core_dump;
pub mod initialize;
pub mod interfaces;
pub mod outgoing;
pub mod scale_to_zero;

/// Returns the pod annotations that grant or deny access. They cannot change after the pod is
/// created.
pub fn immutable() -> impl Iterator<Item = &'static str> {
    outgoing::ANNOTATIONS
        .into_iter()
        .chain([capabilities::DENIED_CAPABILITIES])
}
