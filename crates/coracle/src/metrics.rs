//! The Prometheus metrics at `/metrics`: one registry a cluster, so that two clusters may live in one process.

use std::sync::Mutex;
use std::time::Duration;

use coracle_apiserver::{ServerOptions, store_quota};
use coracle_node::Heartbeat;
use coracle_store::View;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;

/// The methods with a label of their own. A client can invent any number of others.
const VERBS: [&str; 8] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "CONNECT"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    verb: &'static str,
    code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeLabels {
    node: String,
}

/// The cluster's metrics.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    requests: Family<RequestLabels, Counter>,
    durations: Histogram,
    revision: Gauge,
    log: Gauge,
    window: Gauge,
    objects: Gauge,
    size: Gauge,
    quota: Gauge,
    cache: Gauge,
    tasks: Gauge,
    memory: Family<NodeLabels, Gauge>,
    containers: Family<NodeLabels, Gauge>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let requests = Family::default();
        // From 0.1 ms to 6.5 s.
        let durations = Histogram::new(exponential_buckets(0.0001, 2.0, 17));
        let (revision, memory, containers) = (Gauge::default(), Family::default(), Family::default());
        registry.register("apiserver_request", "Requests by verb and code", requests.clone());
        registry.register("apiserver_request_duration_seconds", "Time to the head of the answer", durations.clone());
        registry.register("coracle_store_revision", "The revision of the newest view", revision.clone());
        registry.register("coracle_node_container_memory_bytes", "Memory of a node's containers", memory.clone());
        registry.register("coracle_node_containers", "Running containers of a node", containers.clone());
        let mut gauge = |name: &str, help: &str| {
            let gauge: Gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let log = gauge("coracle_raft_log_bytes", "Payloads of the log's entries in memory");
        let window = gauge("coracle_store_window_bytes", "Estimated size of the watch window");
        let objects = gauge("coracle_store_object_bytes", "Bodies of the stored objects");
        let size = gauge("coracle_store_size_bytes", "Estimated size of the stored objects, as the quota counts it");
        let quota = gauge("coracle_store_quota_bytes", "The size from which the store refuses new objects");
        let cache = gauge("coracle_store_cache_bytes", "Estimated size of the cache of typed values");
        let tasks = gauge("coracle_tasks", "Live tasks on the threads that serve requests");
        Self {
            registry: Mutex::new(registry),
            requests,
            durations,
            revision,
            log,
            window,
            objects,
            size,
            quota,
            cache,
            tasks,
            memory,
            containers,
        }
    }
}

impl Metrics {
    /// A request was answered.
    pub(crate) fn request(&self, verb: &str, code: u16, took: Duration) {
        let verb = VERBS.into_iter().find(|known| *known == verb).unwrap_or("other");
        self.requests.get_or_create(&RequestLabels { verb, code }).inc();
        self.durations.observe(took.as_secs_f64());
    }

    /// Records the container usage in a node's heartbeat.
    pub(crate) fn heartbeat(&self, node: &str, heartbeat: &Heartbeat) {
        let labels = NodeLabels { node: node.to_owned() };
        let memory: u64 = heartbeat.usage.values().map(|usage| usage.memory_bytes).sum();
        self.memory.get_or_create(&labels).set(i64::try_from(memory).unwrap_or(i64::MAX));
        self.containers.get_or_create(&labels).set(heartbeat.usage.len() as i64);
    }

    /// Records the bytes of the log in memory.
    pub(crate) fn log(&self, bytes: usize) {
        self.log.set(bytes as i64);
    }

    /// The text that Prometheus reads.
    pub(crate) fn text(&self, options: &ServerOptions, view: &View) -> String {
        self.revision.set(i64::try_from(view.revision().0).unwrap_or(i64::MAX));
        self.window.set(view.window_bytes() as i64);
        self.objects.set(view.total_bytes() as i64);
        self.size.set(view.size(None) as i64);
        self.quota.set(i64::try_from(store_quota::of(options, view)).unwrap_or(i64::MAX));
        self.cache.set(view.cache_bytes() as i64);
        self.tasks.set(Handle::try_current().map_or(0, |handle| handle.metrics().num_alive_tasks() as i64));
        let mut text = String::new();
        let registry = self.registry.lock().expect("nothing panics while it encodes");
        encode(&mut text, &registry).expect("a string takes everything");
        text
    }
}

#[cfg(test)]
mod tests {
    use coracle_store::{Store, StoreOptions};

    use super::*;

    #[test]
    fn invented_methods_share_one_label() {
        let metrics = Metrics::default();
        for verb in ["ONE", "TWO"] {
            metrics.request(verb, 405, Duration::ZERO);
        }
        let text = metrics.text(&ServerOptions::default(), &Store::new(StoreOptions::default()).view());
        assert!(text.contains(r#"{verb="other",code="405"} 2"#), "{text}");
    }
}
