//! The host's functions and tower services as the cluster sees them: a Node's metadata, Services
//! and DaemonSets.

use std::collections::BTreeSet;

use coracle_api::resources::NODES;
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_node::NodeConfig;
use coracle_runtime::{FUNCTIONS_ANNOTATION, HOST_SERVICE_LABEL};
use coracle_store::View;
use serde_json::{Map, Value, json};

/// The port of a host's Service, and of its pods.
pub const PORT: u16 = 80;
/// The label that selects a Service's pods.
const POD_LABEL: &str = "coracle.dev/host-service";

/// The image name of a Service's function.
pub fn image(name: &str) -> String {
    format!("coracle.dev/host/{name}")
}

/// Makes the node advertise its host's functions to the scheduler, and its services to their
/// DaemonSets.
pub(crate) fn describe<'a>(
    config: &mut NodeConfig,
    functions: impl Iterator<Item = &'a String>,
    services: &BTreeSet<String>,
) {
    let names = functions.map(String::as_str).collect::<Vec<_>>().join(",");
    config
        .annotations
        .extend((!names.is_empty()).then(|| (FUNCTIONS_ANNOTATION.to_owned(), names)));
    config.labels.extend(
        services
            .iter()
            .map(|name| (format!("{HOST_SERVICE_LABEL}{name}"), "true".to_owned())),
    );
}

/// Builds the request that removes a Node's stale function and service metadata, left from an
/// earlier start of its host. This is needed because the agent only ever adds metadata.
pub(crate) fn cleanup_request(view: &View, config: &NodeConfig) -> Option<Request> {
    let node = view.object(&ObjectKey::new(NODES, "", &config.name))?;
    let is_stale = |label: &&String| {
        label.starts_with(HOST_SERVICE_LABEL) && !config.labels.contains_key(*label)
    };
    // In a merge patch, null deletes a key.
    let labels: Map<_, _> = node
        .metadata()
        .labels
        .keys()
        .filter(is_stale)
        .map(|label| (label.clone(), Value::Null))
        .collect();
    let functions = json!(config.annotations.get(FUNCTIONS_ANNOTATION));
    if labels.is_empty()
        && node.value(None)["metadata"]["annotations"][FUNCTIONS_ANNOTATION] == functions
    {
        return None;
    }
    let request = Request::new(
        Method::Patch,
        format!("/api/v1/nodes/{}", config.name),
        UserInfo::node(&config.name),
    );
    let patch =
        json!({"metadata": {"labels": labels, "annotations": {FUNCTIONS_ANNOTATION: functions}}});
    Some(
        request
            .content_type("application/merge-patch+json")
            .json(patch),
    )
}

/// Builds the requests that apply a Service and its DaemonSet. They do not force conflicts, so they
/// never take a field from another manager.
pub(crate) fn applications(name: &str) -> [Request; 2] {
    let labels = json!({POD_LABEL: name});
    let metadata = json!({"name": name, "namespace": "default"});
    let container = json!({
        "name": name, "image": image(name), "imagePullPolicy": "Never", "ports": [{"name": "http", "containerPort": PORT}],
        // The `restricted` Pod Security level requires these.
        "securityContext": {
            "runAsNonRoot": true, "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
        },
    });
    let pod = json!({"nodeSelector": {format!("{HOST_SERVICE_LABEL}{name}"): "true"}, "containers": [container]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": {"selector": labels, "ports": [{"name": "http", "port": PORT}]}});
    let daemon_set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata,
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}});
    [
        ("/api/v1", "services", service),
        ("/apis/apps/v1", "daemonsets", daemon_set),
    ]
    .map(|(root, resource, object)| {
        Request::new(
            Method::Patch,
            format!("{root}/namespaces/default/{resource}/{name}"),
            UserInfo::admin("admin"),
        )
        .query("fieldManager", "coracle-host")
        .content_type("application/apply-patch+yaml")
        .json(object)
    })
}
