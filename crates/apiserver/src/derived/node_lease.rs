//! The Leases of nodes: `kube-node-lease` shows each node's last heartbeat, though heartbeats are
//! never stored.
//!
//! Reads and watches derive them from the heartbeats in memory. A stored Lease with a node's name
//! takes precedence. Writes do not see derived Leases.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use coracle_api::resources::{LEASES, NODES};
use coracle_api::{Attributes, GroupResource, Object, ObjectKey};
use coracle_base::Timestamp;
use coracle_store::View;
use serde_json::json;

/// Where the Leases are.
const NAMESPACE: &str = "kube-node-lease";
/// The kubelet's default lease duration.
const DURATION_SECONDS: i64 = 40;

/// Whether a list or a watch of a resource in a namespace (`None`: all) includes the nodes' Leases.
pub(crate) fn are_among(resource: &GroupResource, namespace: Option<&str>) -> bool {
    *resource == LEASES && namespace.is_none_or(|namespace| namespace == NAMESPACE)
}

/// The time of each node's last heartbeat, shared between the receiver of heartbeats and the
/// request handlers.
#[derive(Clone, Debug, Default)]
pub struct Heartbeats(Arc<RwLock<BTreeMap<String, Timestamp>>>);

impl Heartbeats {
    /// Notes a sign of life of a node, if there is such a Node: a stranger's must not fill the
    /// memory.
    pub fn note(&self, view: &View, node: &str, now: Timestamp) {
        let exists = |node: &str| view.object(&ObjectKey::new(NODES, "", node)).is_some();
        if !exists(node) {
            return;
        }
        let mut heard = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if heard.insert(node.to_owned(), now).is_none() && heard.len().is_power_of_two() {
            // Forgets deleted nodes. A look at every new node would be quadratic.
            heard.retain(|node, _| exists(node));
        }
    }

    /// The Lease of a node, made up; `None` for a Lease of another kind, a node that is not there
    /// or was never heard of.
    pub(crate) fn lease(&self, view: &View, key: &ObjectKey) -> Option<Arc<Object>> {
        if key.resource != LEASES || &*key.namespace != NAMESPACE {
            return None;
        }
        let heard = *self
            .0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&*key.name)?;
        Self::lease_of(
            view,
            view.object(&ObjectKey::new(NODES, "", &key.name))?,
            heard,
        )
    }

    /// The Lease that a Node has after a heartbeat at this time.
    pub(crate) fn lease_of(view: &View, node: &Object, heard: Timestamp) -> Option<Arc<Object>> {
        let key = ObjectKey::new(LEASES, NAMESPACE, &node.key().name);
        let name = &*key.name;
        let metadata = node.metadata();
        let uid = metadata.uid.as_ref()?.as_str();
        let mut value = json!({
            "metadata": {
                "name": name,
                "namespace": NAMESPACE,
                "uid": format!("{uid}-lease"),
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}],
            },
            "spec": {
                "holderIdentity": name,
                "leaseDurationSeconds": DURATION_SECONDS,
                "renewTime": heard.rfc3339_micro(),
            },
        });
        if let Some(created) = metadata.creation_timestamp {
            value["metadata"]["creationTimestamp"] = json!(created.rfc3339());
        }
        Some(Arc::new(Object::new(
            key,
            view.revision(),
            value,
            Attributes::new(),
        )))
    }

    /// The derived Leases of a resource and namespace (`None`: all), in key order.
    pub(crate) fn leases(
        &self,
        view: &View,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> Vec<Arc<Object>> {
        if !are_among(resource, namespace) {
            return Vec::new();
        }
        let keys = view
            .list(&NODES, None)
            .map(|node| ObjectKey::new(LEASES, NAMESPACE, &node.key().name));
        keys.filter(|key| view.object(key).is_none())
            .filter_map(|key| self.lease(view, &key))
            .collect()
    }
}
