//! APIServices: their condition, and the contract between the controllers and the sweep of
//! aggregated API servers.

use coracle_base::Timestamp;
use serde_json::{Value, json};

use crate::Registry;

/// The group of the metrics API. This server serves it, unless an available APIService takes it
/// over.
pub const METRICS_GROUP: &str = "metrics.k8s.io";
/// The reason in the `Available` condition of an APIService without a Service.
pub const LOCAL_REASON: &str = "Local";
/// The message that accompanies [`LOCAL_REASON`].
pub const LOCAL_MESSAGE: &str = "Local APIServices are always available";

/// The condition that the sweep sets on a terminating Namespace. The status `False` means that no
/// aggregated server has objects left in it.
pub const CONTENT_REMAINING: &str = "NamespaceAggregatedContentRemaining";

/// Whether an APIService points to a server that may store objects.
///
/// The metrics APIs store nothing, so a broken metrics server does not block deletions. Built-in
/// groups are always served locally.
pub fn may_store(service: &Value) -> bool {
    let group = service["spec"]["group"].as_str().unwrap_or_default();
    service["spec"]["service"].is_object()
        && !group.ends_with(".metrics.k8s.io")
        && !Registry::builtin().is_reserved(group)
}

/// The status of a local APIService.
pub fn local_status(since: Timestamp) -> Value {
    json!({"conditions": [
        {"type": "Available", "status": "True", "lastTransitionTime": since.rfc3339(), "reason": LOCAL_REASON, "message": LOCAL_MESSAGE},
    ]})
}
