//! The controllers' view of a Node. It is narrow, because each change of a pod reads the pod's node.

use std::sync::Arc;

use coracle_api::resources::NODES;
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde::Deserialize;
use serde_json::Value;

use crate::object::{condition_status, list};

/// The state of a node as far as it affects its pods.
#[derive(Debug, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct NodeHealth {
    /// The status of the condition `Ready`, empty without it.
    pub(crate) ready: String,
    /// Whether it has a `NoExecute` taint.
    pub(crate) evicts: bool,
}

impl From<Value> for NodeHealth {
    fn from(node: Value) -> Self {
        Self {
            ready: condition_status(list(&node["status"]["conditions"]), "Ready").to_owned(),
            evicts: list(&node["spec"]["taints"]).iter().any(|taint| taint["effect"] == "NoExecute"),
        }
    }
}

impl NodeHealth {
    /// The health of the node that a pod is bound to.
    pub(crate) fn under(view: &View, pod: &Object) -> Option<Arc<Self>> {
        view.typed(&node_key(pod)?)
    }
}

/// The key of the node that a pod is bound to.
pub(crate) fn node_key(pod: &Object) -> Option<ObjectKey> {
    let name = pod.attribute("spec.nodeName");
    (!name.is_empty()).then(|| ObjectKey::new(NODES, "", name))
}
