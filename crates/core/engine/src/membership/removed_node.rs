//! Marks a removed member's node for deletion. The mark stays in the store until the Node and its
//! pods are deleted.
//!
//! The write that removes a member also sets the mark, so a crash cannot leave a Node behind.
//! [`crate::member_controller::RemovedNodes`] performs the deletions, because they need an API
//! server, and none is running during a restore or a recovery.

use coracle_api::cluster::settings::CLUSTERS;
use coracle_api::resources::NODES;
use coracle_api::{Attributes, ObjectKey, Reason, Status, canonical_json};
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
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

/// Keeps a removed member from registering its Node again in the moments before it stops. If the
/// transaction creates a Node, it commits only while the member's record is the same as in `view`.
///
/// # Errors
/// Fails with 403 if the transaction creates a Node and `view` shows the removal.
pub(crate) fn guard_registration(
    view: &View,
    member: MemberId,
    transaction: &mut Transaction,
) -> Result<(), Status> {
    let creates_node = transaction
        .preconditions
        .iter()
        .any(|it| matches!(it, Precondition::Absent(key) if key.resource == NODES));
    if !creates_node {
        return Ok(());
    }
    if MemberRecord::find(view, member).is_some_and(|own| own.wants == Wants::Removed) {
        let message = "a removed member has no Node";
        return Err(Status::failure(403, Some(Reason::Forbidden), message));
    }
    let unchanged = MemberRecord::unchanged(view, member);
    transaction.preconditions.push(unchanged);
    Ok(())
}

/// Returns the node that a mark refers to, or `None` if the key belongs to another object of the
/// same resource.
pub(crate) fn node_of(key: &ObjectKey) -> Option<&str> {
    key.name.strip_prefix(PREFIX)
}

fn key(node: &str) -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", &format!("{PREFIX}{node}"))
}
