//! A member's Prometheus metrics at `/metrics`. They use the same names as etcd and kube-apiserver
//! where an equivalent exists.
//!
//! Only requests, disk times and peer traffic are counted here. Each scrape reads the other values
//! from the view and the control plane.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_api::Response;
use coracle_apiserver::{RequestLabels, ServerOptions, store_quota};
use coracle_controllers::QueueStatistics;
use coracle_disk::Timed;
use coracle_engine::Statistics;
use coracle_node::Heartbeat;
use coracle_raft::{MemberId, Role};
use coracle_store::View;
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use prometheus_client::registry::Registry;
use tokio::runtime::Handle;

/// The maximum number of per-resource series in each request metric. Custom resources come and go,
/// so the number of series would otherwise grow without limit.
const SERIES_MAX: usize = 2048;
/// A subset of kube-apiserver's buckets, in seconds, preceded by three shorter ones.
const REQUEST_BUCKETS: [f64; 15] = [
    0.000_25, 0.001, 0.002_5, 0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0,
];

/// A metric with one label.
type By<Metric> = Family<[(&'static str, String); 1], Metric>;

fn with<Metric: Clone + Default>(
    family: &By<Metric>,
    label: &'static str,
    value: impl fmt::Display,
) -> Metric {
    family.get_or_create_owned(&[(label, value.to_string())])
}

/// A request's labels, and its status code if the metric includes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Series(RequestLabels, Option<u16>);

impl EncodeLabelSet for Series {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        let Self(
            RequestLabels {
                verb,
                group,
                version,
                resource,
                subresource,
                scope,
            },
            code,
        ) = self;
        let names = [
            "verb",
            "group",
            "version",
            "resource",
            "subresource",
            "scope",
        ];
        let mut labels: Vec<(&str, &str)> = names
            .into_iter()
            .zip([*verb, group, version, resource, subresource, scope])
            .collect();
        let code = code.map(|code| code.to_string());
        labels.extend(code.as_deref().map(|code| ("code", code)));
        labels.encode(encoder)
    }
}

/// Counts the bytes exchanged with members on other machines.
#[derive(Debug, Default)]
pub struct PeerTraffic {
    sent: By<Counter>,
    received: By<Counter>,
}

impl PeerTraffic {
    pub fn sent(&self, to: MemberId) -> Counter {
        with(&self.sent, "To", to.0)
    }

    pub fn received(&self, from: MemberId) -> Counter {
        with(&self.received, "From", from.0)
    }
}

/// A guard that counts a request as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlight<'a>(&'a Gauge);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[derive(Debug)]
pub struct Metrics {
    requests: Family<Series, Counter>,
    durations: Family<Series, Histogram>,
    /// How often a request needed a new series.
    new_series: AtomicUsize,
    in_flight: By<Gauge>,
    /// The two series of `in_flight`.
    reading: Gauge,
    mutating: Gauge,
    commits: Histogram,
    snapshots: Histogram,
    /// The work queues of the controllers that need I/O.
    queues: Mutex<BTreeMap<&'static str, QueueStatistics>>,
    memory: By<Gauge>,
    containers: By<Gauge>,
}

impl Default for Metrics {
    fn default() -> Self {
        let in_flight = By::default();
        // etcd's buckets: from 1 ms to 8 s.
        let disk = || Histogram::new(exponential_buckets(0.001, 2.0, 14));
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(REQUEST_BUCKETS)),
            new_series: AtomicUsize::new(0),
            reading: with(&in_flight, "request_kind", "readOnly"),
            mutating: with(&in_flight, "request_kind", "mutating"),
            in_flight,
            commits: disk(),
            snapshots: disk(),
            queues: Mutex::default(),
            memory: By::default(),
            containers: By::default(),
        }
    }
}

impl Metrics {
    /// Counts a request as in flight.
    pub fn begin(&self, method: &http::Method) -> InFlight<'_> {
        let gauge = if method.is_safe() {
            &self.reading
        } else {
            &self.mutating
        };
        gauge.inc();
        InFlight(gauge)
    }

    /// Counts a request once its response starts. Beyond `SERIES_MAX`, a new series keeps only
    /// the verb and the status code.
    pub fn request(&self, labels: RequestLabels, code: u16, took: Duration) {
        let mut series = Series(labels, Some(code));
        if self
            .requests
            .get(&series)
            .map(|counter| counter.inc())
            .is_none()
        {
            if self.new_series.fetch_add(1, Ordering::Relaxed) >= SERIES_MAX {
                series.0 = RequestLabels {
                    verb: series.0.verb,
                    ..RequestLabels::default()
                };
            }
            self.requests.get_or_create(&series).inc();
        }
        self.durations
            .get_or_create(&Series(series.0, None))
            .observe(took.as_secs_f64());
    }

    /// Records the duration of a log commit or a snapshot.
    pub fn disk(&self, timed: Timed) {
        match timed {
            Timed::Commit(took) => self.commits.observe(took.as_secs_f64()),
            Timed::Snapshot(took) => self.snapshots.observe(took.as_secs_f64()),
        }
    }

    /// Records the queue statistics of a controller that needs I/O.
    pub(crate) fn queue(&self, name: &'static str, statistics: QueueStatistics) {
        self.queues.lock().insert(name, statistics);
    }

    /// Records the container usage in a node's heartbeat.
    pub fn heartbeat(&self, node: &str, heartbeat: &Heartbeat) {
        let memory: u64 = heartbeat
            .usage
            .values()
            .map(|usage| usage.memory_bytes)
            .sum();
        with(&self.memory, "node", node).set(signed(memory));
        with(&self.containers, "node", node).set(signed(heartbeat.usage.len()));
    }

    /// Renders the metrics in OpenMetrics format, after those that `registry` already has. `plane`
    /// is `None` if the control plane did not respond, in which case its metrics are omitted.
    pub fn text(
        &self,
        mut registry: Registry,
        options: &ServerOptions,
        view: &View,
        plane: Option<Statistics>,
        peers: Option<&PeerTraffic>,
    ) -> String {
        registry.register(
            "apiserver_request",
            "Requests by verb, resource and code",
            self.requests.clone(),
        );
        registry.register(
            "apiserver_request_duration_seconds",
            "Time until the response headers",
            self.durations.clone(),
        );
        registry.register(
            "apiserver_current_inflight_requests",
            "Requests in flight",
            self.in_flight.clone(),
        );
        registry.register(
            "etcd_disk_wal_fsync_duration_seconds",
            "Time of a commit to the log",
            self.commits.clone(),
        );
        let name = "etcd_debugging_snap_save_total_duration_seconds";
        registry.register(name, "Time to save a snapshot", self.snapshots.clone());
        registry.register(
            "coracle_node_container_memory_bytes",
            "Memory of a node's containers",
            self.memory.clone(),
        );
        registry.register(
            "coracle_node_containers",
            "Running containers of a node",
            self.containers.clone(),
        );
        let tasks = Handle::try_current().map_or(0, |handle| handle.metrics().num_alive_tasks());
        gauge(
            &mut registry,
            "coracle_tasks",
            "Live tasks on the threads that serve requests",
            tasks,
        );
        if let Some(PeerTraffic { sent, received }) = peers {
            registry.register(
                "etcd_network_peer_sent_bytes",
                "Messages to another member",
                sent.clone(),
            );
            registry.register(
                "etcd_network_peer_received_bytes",
                "Messages from another member",
                received.clone(),
            );
        }
        register_store(&mut registry, options, view);
        let mut queues = self.queues.lock().clone();
        if let Some(plane) = plane {
            register_raft(&mut registry, &plane);
            queues.extend(plane.queues);
        }
        register_queues(&mut registry, queues);
        let mut text = String::new();
        encode(&mut text, &registry).expect("a write to a string never fails");
        text
    }
}

/// Builds the response to a scrape. Like kube-apiserver, it uses OpenMetrics if the client asks for
/// it, and the Prometheus text format otherwise.
pub fn negotiate(open_metrics: String, accept: Option<&str>) -> Response {
    let (content_type, text) =
        if accept.is_some_and(|accept| accept.contains("application/openmetrics-text")) {
            (
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
                open_metrics,
            )
        } else {
            // The older format includes `_total` in a counter's name, and has no `# EOF` marker.
            let mut text = open_metrics.trim_end_matches("# EOF\n").to_owned();
            for name in open_metrics
                .lines()
                .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
            {
                for comment in ["HELP", "TYPE"] {
                    text = text.replacen(
                        &format!("# {comment} {name} "),
                        &format!("# {comment} {name}_total "),
                        1,
                    );
                }
            }
            ("text/plain; version=0.0.4; charset=utf-8", text)
        };
    Response {
        headers: vec![("content-type", content_type.into())],
        ..Response::text(200, text)
    }
}

fn signed(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: impl TryInto<i64>) {
    registry.register(name, help, ConstGauge::new(signed(value)));
}

fn register_store(registry: &mut Registry, options: &ServerOptions, view: &View) {
    for name in [
        "etcd_mvcc_db_total_size_in_bytes",
        "coracle_store_size_bytes",
    ] {
        gauge(
            registry,
            name,
            "Estimated size of the stored objects, as the quota counts it",
            view.size(None),
        );
    }
    for name in [
        "etcd_server_quota_backend_bytes",
        "coracle_store_quota_bytes",
    ] {
        gauge(
            registry,
            name,
            "The size from which the store refuses new objects",
            store_quota::of(options, view),
        );
    }
    gauge(
        registry,
        "coracle_store_revision",
        "The revision of the newest view",
        view.revision().0,
    );
    gauge(
        registry,
        "coracle_store_window_bytes",
        "Estimated size of the watch window",
        view.window_bytes(),
    );
    gauge(
        registry,
        "coracle_store_object_bytes",
        "Bodies of the stored objects",
        view.total_bytes(),
    );
    gauge(
        registry,
        "coracle_store_cache_bytes",
        "Estimated size of the cache of typed values",
        view.cache_bytes(),
    );
    let objects = By::<Gauge>::default();
    for resource in view.resources() {
        with(&objects, "resource", &resource).set(signed(view.count(&resource, None)));
    }
    registry.register(
        "apiserver_storage_objects",
        "Stored objects of a resource",
        objects,
    );
}

fn register_raft(
    registry: &mut Registry,
    Statistics {
        raft,
        log_bytes,
        counts,
        ..
    }: &Statistics,
) {
    gauge(
        registry,
        "etcd_server_has_leader",
        "Whether this member knows a leader",
        raft.leader.is_some(),
    );
    gauge(
        registry,
        "etcd_server_is_leader",
        "Whether this member leads",
        raft.role == Role::Leader,
    );
    gauge(
        registry,
        "etcd_server_is_learner",
        "Whether this member has no vote",
        raft.role == Role::Learner,
    );
    gauge(
        registry,
        "etcd_server_proposals_pending",
        "Writes that wait for their outcome",
        counts.proposals_pending,
    );
    gauge(registry, "coracle_raft_term", "The current term", raft.term);
    gauge(
        registry,
        "coracle_raft_log_bytes",
        "Payloads of the log's entries in memory",
        *log_bytes,
    );
    for (name, help, count) in [
        (
            "etcd_server_leader_changes_seen",
            "New leaders since this member's start",
            counts.leader_changes,
        ),
        (
            "etcd_server_proposals_committed",
            "The index of the last committed entry",
            raft.commit,
        ),
        (
            "etcd_server_proposals_applied",
            "The index of the last applied entry",
            raft.applied,
        ),
        (
            "etcd_server_proposals_failed",
            "Writes that were dropped, or whose outcome is unknown",
            counts.proposals_failed,
        ),
    ] {
        registry.register(name, help, ConstCounter::new(count));
    }
}

fn register_queues(registry: &mut Registry, queues: BTreeMap<&str, QueueStatistics>) {
    let depth = By::<Gauge>::default();
    let adds = By::<Counter>::default();
    let retries = By::<Counter>::default();
    for (name, queue) in queues {
        with(&depth, "name", name).set(signed(queue.depth));
        with(&adds, "name", name).inc_by(queue.adds);
        with(&retries, "name", name).inc_by(queue.retries);
    }
    registry.register("workqueue_depth", "Keys that wait for a controller", depth);
    registry.register("workqueue_adds", "Keys that became due", adds);
    registry.register(
        "workqueue_retries",
        "Keys that were delayed after a failure",
        retries,
    );
}

#[cfg(test)]
mod tests;
