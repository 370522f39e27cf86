//! The removal of a member. `coracle members remove`, a recovery and a restore all use
//! [`MemberRecord::remove`].
//!
//! That write revokes the member's credentials and marks its node. A controller then deletes the
//! Node and its pods.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::NODES;
use coracle_engine::MemberRecord;
use coracle_engine::member_controller::RemovedNodes;
use coracle_engine::membership::removed_node;
use coracle_replica::member_file::CONTROL_PLANE_ROLE;
use coracle_replica::reconciler::Reconciler;
use coracle_replica::replica::Replica;
use coracle_store::{Entry, Store, Transaction};
use futures_util::stream;

/// How long `coracle members remove` waits for the deletion of the Node and its pods.
const DELETION_WAIT: Duration = Duration::from_secs(20);

/// Removes members from a state that no process runs.
pub fn remove_offline(store: &mut Store, term: u64, members: &[MemberRecord]) {
    for member in members {
        if let Some(transaction) = member.remove(&store.view()) {
            apply(store, term, transaction);
        }
    }
}

/// Removes every member from the state of a backup.
pub fn remove_all_offline(store: &mut Store, term: u64) {
    let view = store.view();
    let members = MemberRecord::all(&view);
    remove_offline(store, term, &members);
    if members.is_empty() {
        // A cluster that cannot grow has no list, so only the Node names its member. Fake nodes
        // report no runtime handlers.
        let nodes = view.list(&NODES, None).filter(|node| {
            node.metadata().labels.contains_key(CONTROL_PLANE_ROLE)
                && node.value(None)["status"]["runtimeHandlers"].is_array()
        });
        let writes = nodes
            .map(|node| removed_node::mark(&node.key().name))
            .collect();
        apply(
            store,
            term,
            Transaction {
                writes,
                ..Transaction::default()
            },
        );
    }
}

fn apply(store: &mut Store, term: u64, transaction: Transaction) {
    let entry = Entry {
        transactions: vec![transaction],
        ..Entry::at(store.view().time())
    };
    for result in store.apply(term, &entry) {
        result.expect("the preconditions are those of the newest view, and nothing else writes");
    }
}

/// Deletes the Nodes and the pods of removed members, until this member stops.
pub async fn delete_nodes(controller: RemovedNodes, reconciler: Reconciler, replica: Arc<Replica>) {
    let replica = &replica;
    let unmark = |transaction| async move {
        replica
            .propose_to_a_leader(transaction)
            .await
            .is_ok_and(|outcome| outcome.is_ok())
    };
    reconciler.run(controller, stream::empty(), unmark).await;
}

/// Waits until a removed member's Node and pods are deleted. Returns false if that takes too long,
/// or this member stops first.
pub async fn until_node_is_deleted(replica: &Replica, node: &str) -> bool {
    let mut views = replica.views.clone();
    let deleted = async {
        views
            .wait_for(|view| !removed_node::is_marked(view, node))
            .await
            .is_ok()
    };
    tokio::time::timeout(DELETION_WAIT, deleted)
        .await
        .unwrap_or(false)
}
