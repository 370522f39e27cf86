//! What a connection to a Service needs to know when the machine of one of its pods falls silent.
//!
//! A new connection [waits](expects_replacement) for the pod that takes over. An open one is
//! [ended](end_when) once that pod serves, so that its client connects again.

pub(crate) mod update;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::resources::{DEPLOYMENTS, NODES, PODS, REPLICA_SETS, STATEFUL_SETS};
use coracle_api::selector::Labels as _;
use coracle_api::storage::claims_of;
use coracle_api::typed::{Node, Workload};
use coracle_api::well_known::{CONTROL_PLANE_ROLE, WORKER_ROLE};
use coracle_api::workload::pod::{is_declared, is_terminal};
use coracle_api::workload::taint::UNREACHABLE;
use coracle_api::{Fields, GroupResource, Object, ObjectKey, Revision, Uid};
use coracle_base::Timestamp;
use coracle_runtime::ByteStream;
use coracle_store::{Change, View};
use futures_io::{AsyncRead, AsyncWrite};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

/// How long a replacement, or the pod of a node that has returned, may take to serve.
const START_MAX: Duration = Duration::from_mins(1);

/// How long after a node has become suspect its pods may still be failing over.
fn failover_max(view: &View) -> Duration {
    view.settings().patience() + START_MAX
}

/// The pods that a Service selects.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) selector: &'a BTreeMap<String, String>,
}

impl Selection<'_> {
    fn contains(self, pod: &Object) -> bool {
        *pod.key().namespace == *self.namespace && pod.metadata().labels.has_all(self.selector)
    }

    /// Returns the pods that have not ended, including those that are being deleted.
    fn pods(self, view: &View) -> Vec<&Arc<Object>> {
        let pods = view.list(&PODS, Some(self.namespace));
        pods.filter(|pod| self.contains(pod) && !is_terminal(pod.attribute("status.phase")))
            .collect()
    }

    /// Whether some workload is about to create such a pod, if there is none.
    fn is_wanted(self, view: &View) -> bool {
        let wants_pods = |workload: &Arc<Object>| {
            view.decode::<Value>(workload).is_some_and(|value| {
                let spec = Workload(&value).spec();
                let labels = spec.template().metadata().labels();
                spec.replicas() != Some(0)
                    && !workload.is_terminating()
                    && labels.has_all(self.selector)
            })
        };
        [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS]
            .iter()
            .any(|resource| view.list(resource, Some(self.namespace)).any(wants_pods))
    }
}

/// What the cluster says about a node. The view caches this for each version of the Node.
#[derive(Debug, Deserialize)]
#[serde(from = "Value")]
struct NodeRecord {
    fails_over: bool,
    is_suspect: bool,
    is_stopping: bool,
    ready_since: Option<Timestamp>,
}

impl From<Value> for NodeRecord {
    fn from(value: Value) -> Self {
        let node = Node(&value);
        let ready_since = node.ready().last_transition_time();
        Self {
            fails_over: is_declared(&value, FEATURE_FAST_FAILOVER),
            is_suspect: node.is_suspect(),
            is_stopping: node.is_stopping(),
            ready_since: ready_since.filter(|_| node.is_ready()),
        }
    }
}

fn record_of(view: &View, node: &str) -> Option<Arc<NodeRecord>> {
    view.typed(&ObjectKey::new(NODES, "", node))
}

/// Whether the cluster would notice within seconds that this node is silent.
pub(crate) fn fails_over(view: &View, node: &str) -> bool {
    record_of(view, node).is_some_and(|record| record.fails_over)
}

/// See [`Node::is_suspect`].
pub(crate) fn is_suspect(view: &View, node: &str) -> bool {
    record_of(view, node).is_some_and(|record| record.is_suspect)
}

/// Whether a node stops in an orderly way.
pub(crate) fn is_stopping(view: &View, node: &str) -> bool {
    record_of(view, node).is_some_and(|record| record.is_stopping)
}

/// Whether a pod with a claim is on a node that stops in an orderly way. The node lets such a pod save
/// and exit before anybody deletes it, and reports nothing of that.
pub(crate) fn exits_with_node(view: &View, node: &str, pod: &Uid) -> bool {
    let has_claim = |pod: &Arc<Object>| claims_of(pod).next().is_some();
    record_of(view, node).is_some_and(|record| record.fails_over && record.is_stopping)
        && view.by_uid(pod).is_some_and(has_claim)
}

/// Returns since when a version of a Node has been suspect, if it is.
fn suspect_since(node: &Object) -> Option<Timestamp> {
    const FEATURES: Fields = Fields::Only(&[("declaredFeatures", Fields::All)]);
    // The labels save decoding thousands of fake nodes.
    let labels = &node.metadata().labels;
    if !labels.contains_key(CONTROL_PLANE_ROLE) && !labels.contains_key(WORKER_ROLE) {
        return None;
    }
    let value = node.fields(Fields::Only(&[("spec", Fields::All), ("status", FEATURES)]));
    let node = Some(Node(&value)).filter(|node| node.is_suspect())?;
    let taints = node.spec().taints().filter(|it| it.key == UNREACHABLE);
    taints.filter_map(|taint| taint.time_added).min()
}

/// Returns the changes of a resource, as far back as the watch window reaches.
fn recent_changes(view: &View, resource: &GroupResource) -> Vec<Change> {
    view.changes_after(resource, Revision(0))
        .or_else(|expired| view.changes_after(resource, expired.oldest))
        .unwrap_or_default()
}

/// Returns the pods that have been removed, as far back as the watch window reaches.
fn removed_pods(view: &View) -> impl Iterator<Item = Arc<Object>> + use<> {
    let history = recent_changes(view, &PODS).into_iter();
    history.filter_map(|change| change.old.filter(|_| change.new.is_none()))
}

/// The last time that a node was suspect.
#[derive(Debug)]
struct Outage {
    began: Timestamp,
    /// The pods that the node has, and those that have recently been deleted from it.
    pods: Vec<Arc<Object>>,
}

/// The nodes whose pods may still be recovering from an outage.
#[derive(Debug)]
struct Outages(BTreeMap<Arc<str>, Outage>);

impl Outages {
    /// Also reads the recent history. A member that restarts or is removed is no longer suspect,
    /// but its pods are not ready yet, and an evicted pod may be gone before another serves.
    fn of(view: &View) -> Self {
        let history = recent_changes(view, &NODES);
        let earlier = history.iter().filter_map(|change| change.old.as_ref());
        let mut outages = BTreeMap::new();
        for node in earlier.chain(view.list(&NODES, None)) {
            if let Some(began) = suspect_since(node) {
                let pods = Vec::new();
                outages.insert(Arc::clone(&node.key().name), Outage { began, pods });
            }
        }
        if outages.is_empty() {
            return Self(outages);
        }

        for pod in removed_pods(view).chain(view.list(&PODS, None).cloned()) {
            if let Some(outage) = outages.get_mut(pod.attribute("spec.nodeName")) {
                outage.pods.push(pod);
            }
        }
        Self(outages)
    }

    /// Returns the start of the earliest outage that has hit a selected pod, and whose pods may
    /// still be being replaced.
    fn replacing_since(
        &self,
        view: &View,
        selection: Selection<'_>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        self.0
            .values()
            .filter(|outage| now < outage.began + failover_max(view))
            .filter(|outage| outage.pods.iter().any(|pod| selection.contains(pod)))
            .map(|outage| outage.began)
            .min()
    }

    /// Whether a node's outage has begun or ended only recently.
    fn disturbs(&self, view: &View, node: &str, now: Timestamp) -> bool {
        self.0.get(node).is_some_and(|Outage { began, .. }| {
            let ended = record_of(view, node).and_then(|record| record.ready_since);
            now < *began + failover_max(view) || ended.is_some_and(|ended| now < ended + START_MAX)
        })
    }
}

/// Keeps the [`Outages`] until a Node changes, because each held connection asks again and again.
#[derive(Debug, Default)]
pub(crate) struct OutageCache(Mutex<Option<(Revision, Arc<Outages>)>>);

impl OutageCache {
    fn get(&self, view: &View) -> Arc<Outages> {
        let revision = view.last_change(&NODES);
        let mut cached = self.0.lock();
        cached.take_if(|(read_at, _)| *read_at < revision);
        let (_, outages) = cached.get_or_insert_with(|| (revision, Arc::new(Outages::of(view))));
        Arc::clone(outages)
    }
}

/// Whether a Service with this selector lacks a pod only because a machine has just fallen silent.
/// That is not so if it simply has no pods, or if they fail for a reason of their own.
pub(crate) fn expects_replacement(
    view: &View,
    cache: &OutageCache,
    selection: Selection<'_>,
    now: Timestamp,
) -> bool {
    let outages = cache.get(view);
    let is_disturbed = |node: &str| outages.disturbs(view, node, now);
    if !outages.0.keys().any(|node| is_disturbed(node)) {
        return false;
    }
    let replacing_since = outages.replacing_since(view, selection, now);
    let mut pods = selection.pods(view);
    pods.retain(|pod| !pod.is_terminating());
    if !pods.is_empty() {
        return pods.iter().any(|pod| {
            let created = pod.metadata().creation_timestamp;
            let may_be_replacement = replacing_since.is_some_and(|since| created >= Some(since));
            may_be_replacement || is_disturbed(pod.attribute("spec.nodeName"))
        });
    }

    // The old pod may have been deleted, and its replacement not created yet.
    replacing_since.is_some() && selection.is_wanted(view)
}

/// Wraps a stream so that a read or write that waits fails once `end` completes.
pub(crate) fn end_when(stream: ByteStream, end: BoxFuture<'static, ()>) -> ByteStream {
    let end = end.shared();
    Box::pin(Ending {
        stream,
        while_reading: End(Some(end.clone())),
        while_writing: End(Some(end)),
    })
}

/// Each direction has its own [`End`], because two different tasks may be waiting.
struct Ending {
    stream: ByteStream,
    while_reading: End,
    while_writing: End,
}

/// Holds `None` once the end has come.
struct End(Option<Shared<BoxFuture<'static, ()>>>);

impl End {
    /// Returns the result of a poll of the stream, or the error that replaces its wait.
    fn unless_ready<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        self.0.take_if(|end| end.poll_unpin(cx).is_ready());
        if self.0.is_some() {
            return Poll::Pending;
        }
        let message = "the pod's machine does not respond, and another pod serves in its place";
        Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, message)))
    }
}

impl AsyncRead for Ending {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let polled = self.stream.as_mut().poll_read(cx, buffer);
        self.while_reading.unless_ready(polled, cx)
    }
}

impl AsyncWrite for Ending {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = self.stream.as_mut().poll_write(cx, bytes);
        self.while_writing.unless_ready(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = self.stream.as_mut().poll_write_vectored(cx, buffers);
        self.while_writing.unless_ready(polled, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.as_mut().poll_flush(cx);
        self.while_writing.unless_ready(polled, cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.as_mut().poll_close(cx);
        self.while_writing.unless_ready(polled, cx)
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::cluster::settings::PATIENCE;
    use serde_json::json;

    use super::*;
    use crate::testing::view_after_deleting;

    /// When the node `silent` became suspect.
    const SUSPECTED: Duration = Duration::from_hours(1);

    fn at(time: Duration) -> Timestamp {
        Timestamp::EPOCH + time
    }

    fn pod(node: &str, created: Duration) -> Value {
        let created = at(created).rfc3339();
        json!({
            "kind": "Pod",
            "metadata": {"namespace": "default", "name": "web", "labels": {"app": "web"}, "creationTimestamp": created},
            "spec": {"nodeName": node},
        })
    }

    fn set(replicas: u32) -> Value {
        json!({
            "kind": "ReplicaSet",
            "metadata": {"namespace": "default", "name": "web"},
            "spec": {"replicas": replicas, "template": {"metadata": {"labels": {"app": "web"}}}},
        })
    }

    /// Whether a Service that selects this object waits, so long after the suspicion. One of its
    /// pods has been evicted from the silent node.
    fn waits(object: Value, after: Duration) -> bool {
        waits_after_eviction_of("web", object, after)
    }

    /// Like [`waits`], but the evicted pod belonged to the application `app`.
    fn waits_after_eviction_of(app: &str, object: Value, after: Duration) -> bool {
        let evicted = json!({
            "kind": "Pod",
            "metadata": {"namespace": "default", "name": "evicted", "labels": {"app": app}},
            "spec": {"nodeName": "silent"},
        });
        let taint = json!({"key": UNREACHABLE, "effect": "NoSchedule", "timeAdded": at(SUSPECTED).rfc3339()});
        let node = json!({
            "kind": "Node",
            "metadata": {"name": "silent", "labels": {CONTROL_PLANE_ROLE: ""}},
            "spec": {"taints": [taint]},
            "status": {"declaredFeatures": [FEATURE_FAST_FAILOVER]},
        });
        let selector = BTreeMap::from([("app".into(), "web".into())]);
        let view = view_after_deleting(&[node, object, evicted.clone()], &[evicted]);
        expects_replacement(
            &view,
            &OutageCache::default(),
            Selection {
                namespace: "default",
                selector: &selector,
            },
            at(SUSPECTED + after),
        )
    }

    #[test]
    fn a_service_waits_through_each_step_of_a_failover_but_not_for_ever() {
        for step in [pod("silent", Duration::ZERO), set(1), pod("", SUSPECTED)] {
            assert!(waits(step.clone(), Duration::ZERO), "{step}");
            assert!(waits(step.clone(), PATIENCE), "{step}");
            assert!(!waits(step.clone(), PATIENCE + START_MAX), "{step}");
        }
    }

    #[test]
    fn a_service_that_had_no_pod_on_the_silent_node_does_not_wait_for_its_new_ones() {
        for step in [set(1), pod("", SUSPECTED), pod("healthy", SUSPECTED)] {
            let waits = waits_after_eviction_of("shop", step.clone(), Duration::ZERO);
            assert!(!waits, "{step}");
        }
    }

    #[test]
    fn a_service_without_pods_or_with_troubles_of_its_own_does_not_wait() {
        assert!(!waits(set(0), Duration::ZERO));
        assert!(!waits(pod("healthy", Duration::ZERO), Duration::ZERO));
    }
}
