//! The types that only tests need: scripts for fake nodes and webhooks, faults, and traces.
//!
//! The feature `testing` adds `TestClient` and `Search`, which find bugs in a controller. To test
//! an application instead, see [`crate::simulation`].

#[cfg(feature = "testing")]
mod search;

pub use coracle_node_driver::trace::{Trace, TraceEntry, TraceKind};
#[cfg(feature = "testing")]
pub use coracle_search::client::{ClientRequest, TestClient};
#[cfg(feature = "testing")]
pub use coracle_search::objects::Objects;
#[cfg(feature = "testing")]
pub use coracle_search::search::{SearchFailure, SearchSummary};
pub use coracle_server::fault::{Effect, Fault};
#[cfg(feature = "testing")]
pub use coracle_why::Untested;

#[cfg(feature = "testing")]
pub use self::search::Search;
pub use crate::cluster::faults::Faults;

/// The scripted behavior of containers on fake nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use coracle::{Cluster, ClusterClock};
/// let script = coracle::testing::Script::exits(Duration::from_secs(5), 3);
/// let cluster = Cluster::builder()
///     .clock(ClusterClock::Virtual)
///     .fake_nodes(1)
///     .script("once", script)
///     .start()
///     .await?;
///
/// let pod = "
/// apiVersion: v1
/// kind: Pod
/// metadata: {name: once}
/// spec:
///   restartPolicy: Never
///   containers: [{name: c, image: once}]
/// ";
/// cluster.apply(pod).await?;
/// cluster.wait_for("pod/once", "phase=Failed", Duration::from_mins(1)).await?;
/// # Ok(()) }
/// ```
pub use coracle_node::fake::Script;

/// The scripted responses of a webhook in a test.
///
/// ```
/// # use std::time::Duration;
/// use serde_json::json;
///
/// // Add a label to each object.
/// let script = coracle::testing::WebhookScript::patch(|_request| {
///     json!([{"op": "add", "path": "/metadata/labels", "value": {"seen": "yes"}}])
/// });
///
/// // Respond only after two seconds.
/// let script = script.after(Duration::from_secs(2));
/// let builder = coracle::Cluster::builder().webhook("label.example.com", script);
/// ```
pub use coracle_apiserver::WebhookScript;
