//! Marks a removed member's node for deletion. The mark stays in the store until the Node and its
//! pods are deleted.
//!
//! The write that removes a member also sets the mark, so no crash leaves a Node behind.
//! [`crate::member_controller::RemovedNodes`] does the deletions, because they need an API server,
//! and a restore or a recovery has none.

use coracle_api::cluster::settings::CLUSTERS;
use coracle_api::{Attributes, Method, ObjectKey, Reason, Request, Status, canonical_json};
use coracle_raft::MemberId;
use coracle_store::{View, Write};
use serde_json::json;

use crate::{MemberRecord, Wants};

/// The prefix of a mark's name, which is followed by the node's name.
const PREFIX: &str = "removed-node-";

/// The write that marks a node for deletion.
pub fn mark(node: &str) -> Write {
    let key = key(node);
    let body = canonical_json(&json!({"metadata": {"name": &*key.name}})).into();
    Write::Put {
        key,
        body,
        attributes: Attributes::new(),
    }
}

/// Whether the deletion of a node or of its pods is still pending.
pub fn is_marked(view: &View, node: &str) -> bool {
    view.object(&key(node)).is_some()
}

/// Rejects a removed member's attempt to register its Node again in the moments before it stops.
///
/// The removal precedes the Node's deletion in the log, so a member that misses its Node also sees
/// its removal.
pub fn refusal_of_registration(view: &View, member: MemberId, request: &Request) -> Option<Status> {
    let is_registration = request.method == Method::Post && request.path == "/api/v1/nodes";
    let is_refused = is_registration
        && MemberRecord::find(view, member).is_some_and(|own| own.wants == Wants::Removed);
    is_refused
        .then(|| Status::failure(403, Some(Reason::Forbidden), "a removed member has no Node"))
}

/// The node that a mark names. `None` for the key of any other object of its resource.
pub(crate) fn node_of(key: &ObjectKey) -> Option<&str> {
    key.name.strip_prefix(PREFIX)
}

fn key(node: &str) -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", &format!("{PREFIX}{node}"))
}
