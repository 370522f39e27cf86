//! The phrases by which `coracle why` recognizes a cause in a status message or an Event.
//!
//! Kubernetes gives such a message only a coarse reason, such as `ErrImagePull`, so the wording has
//! to convey the details. Both `why` and the component that writes the message take the phrase from
//! here. Nodes running older versions also write these phrases, so they must not be reworded.
//!
//! Phrases defined by Docker or a registry are outside our control, and `why` lists them itself.

/// The node's only copy of an imported image is damaged.
pub const IMPORT_AGAIN: &str = "import the image again";
/// The nodes that hold an imported image could not send it.
pub const NO_NODE_SENT_IMAGE: &str = "no node sent it";
/// An imported container image does not run on the node's CPU.
pub const OTHER_ARCHITECTURE: &str = "another architecture";
/// An image is something other than a WebAssembly program.
pub const NOT_WEBASSEMBLY: &str = "not WebAssembly";
/// Begins the message of a container that exceeded its node's memory rather than its own limit.
pub const NODE_MEMORY: &str = "the node's";
/// The message of a container that ended with its node.
pub const NODE_RESTARTED: &str = "The container could not be located after the node restarted";
/// The message of a container with data that was still running when its node's stop ended it.
pub const SAVE_CUT_SHORT: &str =
    "The container was killed while its node stopped, so it may not have saved its data";
/// The message of a container that its node stopped in order to give it a new image or size.
pub const STOPPED_FOR_CHANGE: &str = "The node stopped the container, because its spec changed";
/// Begins the message of a container that its node stopped because a probe or hook failed. The name
/// of that probe or hook follows.
pub const STOPPED_FOR_FAILING: &str = "The node stopped the container, because it failed its ";
/// Begins the message of a node whose Docker Engine responds, but whose containers fail the node's
/// check.
pub const CONTAINERS_FAIL: &str = "containers do not work";
/// A pod cannot mount a replicated claim on its node.
pub const NEEDS_FUSE: &str = "Linux containers need FUSE";
/// A pod is refused a new bucket or database. The error reaches a worker only as text.
pub const WOULD_START_EMPTY: &str = "would start without its data";

/// Follows `Pod NAME` in [`pod_waits`].
const WAITS: &str = "waits:";

/// The message of a StatefulSet that cannot create a pod until another object is deleted.
pub fn pod_waits(pod: &str, reason: &str) -> String {
    format!("Pod {pod} {WAITS} {reason}")
}

/// Returns whether a message is one of [`pod_waits`].
pub fn is_pod_waiting(message: &str) -> bool {
    message.starts_with("Pod ") && message.split(' ').nth(2) == Some(WAITS)
}

/// The scheduler's reasons why a pod does not fit on a node, in Kubernetes' words.
pub mod scheduling {
    pub const UNSCHEDULABLE: &str = "node(s) were unschedulable";
    pub const TAINTS: &str = "node(s) had untolerated taint(s)";
    pub const NODE_AFFINITY: &str = "node(s) didn't match Pod's node affinity/selector";
    pub const PORTS: &str = "node(s) didn't have free ports for the requested pod ports";
    pub const TOO_MANY_PODS: &str = "Too many pods";
    pub const SPREAD: &str = "node(s) didn't match pod topology spread constraints";
    pub const AFFINITY: &str = "node(s) didn't match pod affinity rules";
    pub const ANTI_AFFINITY: &str = "node(s) didn't match pod anti-affinity rules";
    pub const EXISTING_ANTI_AFFINITY: &str =
        "node(s) didn't satisfy existing pods anti-affinity rules";
    pub const NO_NODES: &str = "no nodes available to schedule pods";
    pub const FUSE: &str = "node(s) didn't have FUSE, which containers need for a replicated claim";
    pub const HOST_PATH: &str =
        "node(s) didn't have the files that the workload has written to its hostPath";
    /// Begins the reason about a missing runtime. The name of the handler follows.
    pub const RUNTIME: &str = "node(s) didn't have the runtime ";
    /// Begins the reason about a shortage. The name of the resource follows.
    pub const INSUFFICIENT: &str = "Insufficient ";
    pub const INSUFFICIENT_CPU: &str = "Insufficient cpu";
    pub const INSUFFICIENT_MEMORY: &str = "Insufficient memory";
    /// Begins the sentence about preemption, which follows the reasons.
    pub const PREEMPTION: &str = "preemption:";

    /// Returns the sentence with the reasons in a message, without its final period.
    pub fn reasons_in(message: &str) -> &str {
        let reasons = message.split(PREEMPTION).next().unwrap_or_default();
        reasons.trim_end_matches(['.', ' '])
    }

    /// Returns the first resource that the nodes lack, according to these reasons.
    pub fn lacking_resource(reasons: &str) -> Option<&str> {
        let (_, rest) = reasons.split_once(INSUFFICIENT)?;
        rest.split([',', ' ']).next()
    }
}
