//! The terms between the controllers and the sweep of aggregated API servers, whose objects no view has.

use serde_json::Value;

use crate::Registry;

/// The condition of a terminating Namespace that the sweep writes. With the status `False`, no aggregated server has an object there.
pub const CONTENT_REMAINING: &str = "NamespaceAggregatedContentRemaining";

/// Whether an APIService leads to a server that may store objects.
///
/// The metrics APIs store none, so a broken metrics server holds up no deletion. Built-in groups stay with this server.
pub fn may_store(service: &Value) -> bool {
    let group = service["spec"]["group"].as_str().unwrap_or_default();
    service["spec"]["service"].is_object()
        && !group.ends_with(".metrics.k8s.io")
        && !Registry::builtin().is_reserved(group)
}
