//! Deletes a removed member's Node and pods, after the removal has marked them for deletion.

use std::sync::Arc;
use std::time::Duration;

use coracle_engine::member_controller::RemovedNodes;
use coracle_engine::membership::removed_node;
use coracle_member_handle::reconciler::Reconciler;
use coracle_member_handle::replica::Replica;
use futures_util::future::BoxFuture;
use futures_util::stream;

/// How long `coracle members remove` waits for the deletion of the Node and its pods.
const DELETION_TIMEOUT: Duration = Duration::from_secs(20);

/// Deletes the Nodes and the pods of removed members, until this member stops.
pub fn delete_nodes(
    controller: RemovedNodes,
    reconciler: Reconciler,
    replica: Arc<Replica>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let replica = &replica;
        let unmark = |transaction| async move {
            replica
                .propose_with_retry(transaction)
                .await
                .is_ok_and(|outcome| outcome.is_ok())
        };
        reconciler.run(controller, stream::empty(), unmark).await;
    })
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
    tokio::time::timeout(DELETION_TIMEOUT, deleted)
        .await
        .unwrap_or(false)
}
