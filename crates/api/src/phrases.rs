//! The phrases by which `coracle why` recognizes a cause in a status message or an Event.
//!
//! Kubernetes gives such a message only a coarse reason, such as `ErrImagePull`, so the wording has
//! to convey the details. Both `why` and the component that writes the message take the phrase from
//! here. Nodes running older versions also write these phrases, so they must not be reworded.
//!
//! Phrases defined by Kubernetes, Docker or a registry are outside our control, and `why` lists
//! them itself.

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
/// Follows `Pod NAME` when a StatefulSet cannot create that pod until another object is deleted.
pub const POD_WAITS: &str = "waits:";
