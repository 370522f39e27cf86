//! Deletes the Node and the pods of each removed member, so that their controllers replace the
//! pods. Claims and volumes stay.
//!
//! Every full member runs this controller, so a leader with an older version causes no delay. Each
//! deletion has a UID precondition, so it is safe to repeat.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::{NODES, PODS};
use coracle_api::{Method, Object, ObjectKey, Request, UserInfo};
use coracle_controllers::Watch;
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::json;

use super::{Context, MemberController, Requeue, Step};
use crate::membership::removed_node;
use crate::{CLUSTERS, MemberRecord, Wants};

const USER: &str = "system:coracle:members";

/// The controller of one member. Its keys are the marks of [`removed_node`].
#[derive(Debug)]
pub struct RemovedNodes {
    id: MemberId,
    name: String,
    /// The marks whose failure has already been logged.
    reported: BTreeSet<ObjectKey>,
}

/// One attempt to delete a node and its pods.
struct Attempt {
    mark: Arc<Object>,
    /// The first error. It does not stop the other deletions.
    failure: Option<String>,
}

type Next = Step<RemovedNodes>;

impl MemberController for RemovedNodes {
    const NAME: &'static str = "removed-nodes";
    /// The transaction that deletes a mark.
    type Call = Transaction;
    /// Whether it was applied.
    type CallResult = bool;

    fn watches() -> Vec<Watch> {
        vec![Watch::own(CLUSTERS)]
    }

    fn reconcile(&mut self, Context { view, .. }: Context<'_>, key: &ObjectKey) -> Next {
        let Some((mark, node)) = view.object(key).zip(removed_node::node_of(key)) else {
            self.reported.remove(key);
            return Step::end(Requeue::OnChange);
        };
        let attempt = Attempt {
            mark: Arc::clone(mark),
            failure: None,
        };
        if node.is_empty() || self.has_member(view, node) {
            return self.finish(attempt);
        }
        // Delete the Node first, or the scheduler would put the replacement pods on it.
        let Some(object) = view.object(&ObjectKey::new(NODES, "", node)) else {
            return self.delete_pods(attempt, pods_on(view, node));
        };
        let node = node.to_owned();
        delete(
            attempt,
            format!("/api/v1/nodes/{node}"),
            object,
            move |this, view, attempt| this.delete_pods(attempt, pods_on(view, &node)),
        )
    }
}

impl RemovedNodes {
    /// The controller of the member with this id and name.
    pub fn new(id: MemberId, name: String) -> Self {
        Self {
            id,
            name,
            reported: BTreeSet::new(),
        }
    }

    /// Whether a current member has the node's name, for example after a restore on a machine with
    /// the old name. That member takes over the Node and its pods, so they must not be deleted.
    fn has_member(&self, view: &View, node: &str) -> bool {
        // A member without a listening address does not write its name into the list.
        let is_removed =
            MemberRecord::find(view, self.id).is_some_and(|own| own.wants == Wants::Removed);
        let is_other =
            |it: &MemberRecord| it.id != self.id && it.wants != Wants::Removed && it.name == node;
        (self.name == node && !is_removed) || MemberRecord::all(view).iter().any(is_other)
    }

    fn delete_pods(&mut self, attempt: Attempt, mut pods: Vec<Arc<Object>>) -> Next {
        let Some(pod) = pods.pop() else {
            return self.finish(attempt);
        };
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            pod.key().namespace,
            pod.key().name
        );
        delete(attempt, path, &pod, move |this, _, attempt| {
            this.delete_pods(attempt, pods)
        })
    }

    /// Deletes the mark, or retries everything if a deletion failed.
    fn finish(&mut self, Attempt { mark, failure }: Attempt) -> Next {
        let key = mark.key().clone();
        if let Some(cause) = failure {
            if self.reported.insert(key.clone()) {
                let node = removed_node::node_of(&key);
                tracing::warn!(
                    node,
                    cause,
                    "the Node or a pod of a removed member is not deleted yet"
                );
            }
            return Step::end(Requeue::Retry);
        }
        let transaction = Transaction {
            preconditions: vec![Precondition::At(key.clone(), mark.revision())],
            writes: vec![Write::Delete { key }],
            ..Transaction::default()
        };
        Next::call(transaction, |_, _, is_applied| {
            Step::end(if is_applied {
                Requeue::OnChange
            } else {
                Requeue::Retry
            })
        })
    }
}

fn pods_on(view: &View, node: &str) -> Vec<Arc<Object>> {
    view.indexed(&PODS, "spec.nodeName", node)
        .cloned()
        .collect()
}

/// Deletes an object without a grace period. No node will confirm that a pod has terminated, and
/// the pod's tokens must expire now.
fn delete(
    mut attempt: Attempt,
    path: String,
    object: &Object,
    then: impl FnOnce(&mut RemovedNodes, &View, Attempt) -> Next + Send + 'static,
) -> Next {
    let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": object.metadata().uid}});
    let request = Request::new(Method::Delete, path, UserInfo::admin(USER)).json(options);
    Next::request(request, move |this, context, response| {
        // A 404 or 409 is not a failure. Either another member deleted the object first, or the
        // name now belongs to a new object.
        let refusal = response
            .failure()
            .filter(|status| !matches!(status.code, 404 | 409));
        attempt.failure = attempt.failure.or(refusal.map(|status| status.message));
        then(this, context.view, attempt)
    })
}
