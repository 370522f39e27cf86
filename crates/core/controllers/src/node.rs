//! The controllers' view of a Node. It is kept small, because every pod change reads the pod's
//! node.

use std::sync::Arc;

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::resources::NODES;
use coracle_api::typed::{FromJson, List, Node, READY};
use coracle_api::well_known::{CONTROL_PLANE_ROLE, NODE_SLEEPING, NODE_STOPPING, WORKER_ROLE};
use coracle_api::workload::pod::is_declared;
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

/// The state of a node as far as it affects its pods.
#[derive(Debug, Deserialize)]
#[serde(from = "Parts")]
pub(crate) struct NodeHealth {
    /// The status of the `Ready` condition; empty if there is none.
    pub(crate) ready: String,
    /// Whether the node has a `NoExecute` taint.
    pub(crate) evicts: bool,
    /// Whether the node has begun an orderly stop.
    pub(crate) is_stopping: bool,
    /// See [`Node::is_sleeping`].
    pub(crate) is_sleeping: bool,
    /// See [`Node::is_suspect`].
    pub(crate) is_suspect: bool,
    /// Whether the node declares [`FEATURE_FAST_FAILOVER`].
    pub(crate) has_fast_failover: bool,
}

/// The fields that [`NodeHealth`] derives from.
#[derive(Deserialize)]
struct Parts {
    spec: Option<Lists>,
    status: Option<Lists>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Lists {
    taints: Value,
    conditions: Value,
    declared_features: Value,
}

impl From<Parts> for NodeHealth {
    fn from(node: Parts) -> Self {
        let spec = node.spec.unwrap_or_default();
        let status = node.status.unwrap_or_default();
        let parts = json!({
            "spec": {"taints": spec.taints},
            "status": {"declaredFeatures": status.declared_features},
        });
        let node = Node(&parts);
        let ready = List::from_json(&status.conditions).of_type(READY);
        Self {
            ready: ready.status().to_owned(),
            is_stopping: ready.reason() == NODE_STOPPING,
            is_sleeping: ready.reason() == NODE_SLEEPING,
            evicts: node.spec().taints().any(|it| it.effect == "NoExecute"),
            is_suspect: node.is_suspect(),
            has_fast_failover: is_declared(&parts, FEATURE_FAST_FAILOVER),
        }
    }
}

impl NodeHealth {
    /// Whether the node belongs to a member whose pods fail over, and is not ready.
    pub(crate) fn is_down_member(&self) -> bool {
        self.has_fast_failover && self.ready != "True"
    }

    /// The health of the node that a pod is bound to.
    pub(crate) fn under(view: &View, pod: &Object) -> Option<Arc<Self>> {
        view.typed(&node_key(pod)?)
    }
}

/// Whether a Node belongs to a full member or a worker. It needs no decoding.
pub(crate) fn is_member_node(node: &Object) -> bool {
    let labels = &node.metadata().labels;
    labels.contains_key(CONTROL_PLANE_ROLE) || labels.contains_key(WORKER_ROLE)
}

/// The key of the node that a pod is bound to.
pub(crate) fn node_key(pod: &Object) -> Option<ObjectKey> {
    let name = pod.attribute("spec.nodeName");
    (!name.is_empty()).then(|| ObjectKey::new(NODES, "", name))
}
