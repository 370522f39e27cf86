//! Creates the Node, or brings the metadata of an existing one up to date.

use coracle_api::annotations::interfaces::IMAGE_IMPORTS;
use coracle_api::cluster::images::CONTAINER_IMAGES;
use coracle_api::{Method, Request, UserInfo};
use serde_json::{Value, json};

use super::object::{metadata, stale_labels, status};
use super::{NodeReport, Sent};
use crate::context::{Context, Purpose};

/// The progress of the Node's registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Registration {
    /// The Node needs to be created.
    #[default]
    Missing,
    /// The Node already exists, and its labels and annotations need updating.
    Found,
    /// The Node is registered.
    Done,
}

impl NodeReport {
    pub(super) fn register(&mut self, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let (network, prefix) = config.pod_range;
        let range = format!("{network}/{prefix}");
        let mut node = json!({
            "kind": "Node",
            "apiVersion": "v1",
            "metadata": metadata(config),
            "spec": {"podCIDR": range, "podCIDRs": [range]},
            "status": status(config, false, self, context.now.wall),
        });
        if !config.taints.is_empty() {
            node["spec"]["taints"] = json!(config.taints);
        }
        let request =
            Request::new(Method::Post, "/api/v1/nodes", UserInfo::node(&config.name)).json(node);
        context.request(Purpose::RegisterNode, request);
        self.in_flight = Some(Sent::Creation);
    }

    pub(super) fn update_labels(&mut self, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let mut metadata = metadata(config);
        if config.follows_object
            && let Some(labels) = metadata["labels"].as_object_mut()
        {
            labels.retain(|key, _| !context.shared.node_labels.contains_key(key));
        }
        // A different binary may have run this node before, with other interfaces and images. A
        // null in a merge patch deletes the key.
        for key in stale_labels(context) {
            metadata["labels"][key] = Value::Null;
        }
        for key in [IMAGE_IMPORTS, CONTAINER_IMAGES]
            .into_iter()
            .filter(|key| !config.annotations.contains_key(*key))
        {
            metadata["annotations"][key] = Value::Null;
        }
        let request = Request::new(
            Method::Patch,
            format!("/api/v1/nodes/{}", config.name),
            UserInfo::node(&config.name),
        )
        .content_type("application/merge-patch+json")
        .json(json!({"metadata": metadata}));
        context.request(Purpose::RegisterNode, request);
        self.in_flight = Some(Sent::Metadata);
    }
}
