//! Counts this process's connections to Services. Scale to zero uses the idle times, and the
//! dashboard shows the callers. The Ingress also counts its requests to each Service here.
//!
//! The counts stay in memory: a connection writes nothing to the log.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_api::resources::SERVICES;
use coracle_api::{ObjectKey, Uid};
use coracle_base::Collect as _;
use coracle_runtime::{ByteStream, ContainerId, HttpUsage};
use coracle_store::View;
use coracle_telemetry::HttpMonitor;
use futures_io::{AsyncRead, AsyncWrite};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How many callers of one Service are remembered. A new caller replaces the one with the oldest
/// call.
const CALLERS_MAX: usize = 32;
/// How many deleted Services are remembered before a sweep drops them.
const DELETED_MAX: usize = 256;

/// The traffic counters of a process, shared by its members.
#[derive(Debug, Default)]
pub struct Traffic {
    connections: Mutex<BTreeMap<ObjectKey, Counters>>,
    /// The Ingress's routes own the monitors, so a Service's counts go with its last rule.
    requests: Mutex<BTreeMap<ObjectKey, Weak<HttpMonitor>>>,
}

#[derive(Debug)]
struct Counters {
    open: usize,
    /// When the last connection closed.
    closed: Instant,
    /// For each workload, when its last connection started and how many it has made.
    callers: BTreeMap<Option<ObjectKey>, (Instant, u64)>,
}

impl Counters {
    fn unused(now: Instant) -> Self {
        Self {
            open: 0,
            closed: now,
            callers: BTreeMap::new(),
        }
    }
}

/// The use of one Service through one process.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ServiceTraffic {
    pub namespace: String,
    pub name: String,
    /// The time since the last connection ended; zero while one is open. It is relative, because
    /// the clocks of members differ.
    pub idle: Duration,
    /// The most recent callers, 32 at most.
    pub callers: Vec<Caller>,
}

/// The connections of one workload to a Service.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Caller {
    /// `None` stands for all clients that are not pods.
    pub workload: Option<Workload>,
    /// The number of connection attempts, including refused ones.
    pub connections: u64,
}

/// The topmost controller of a pod, or a pod without one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Workload {
    /// The plural and the group, as in `deployments.apps`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

/// The HTTP requests that one node has counted in one place.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Requests {
    pub node: String,
    pub counted_at: CountedAt,
    pub usage: HttpUsage,
}

/// Where a node counts HTTP requests.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum CountedAt {
    /// A `wasi:http` guest.
    Container(ContainerId),
    /// The Ingress, for one Service.
    Ingress { namespace: String, service: String },
}

impl Traffic {
    /// Counts a connection from a pod or another client as open until the result is dropped.
    pub(crate) fn begin(
        self: &Arc<Self>,
        view: &View,
        service: &ObjectKey,
        pod: Option<&Uid>,
    ) -> Open {
        let now = Instant::now();
        let pod = pod.and_then(|pod| view.by_uid(pod));
        let caller = pod.map(|pod| view.workload_of(pod).key().clone());
        let mut services = self.connections.lock();
        // Sweep only when enough deleted Services have piled up, to keep connections cheap.
        if !services.contains_key(service)
            && services.len() >= view.count(&SERVICES, None) + DELETED_MAX
        {
            services.retain(|key, counters| counters.open > 0 || view.object(key).is_some());
        }
        let unused = || Counters::unused(now);
        let Counters { open, callers, .. } = services.entry(service.clone()).or_insert_with(unused);
        *open += 1;
        if callers.len() >= CALLERS_MAX
            && !callers.contains_key(&caller)
            && let Some(oldest) = callers
                .iter()
                .min_by_key(|(_, (last, _))| *last)
                .map(|(key, _)| key.clone())
        {
            callers.remove(&oldest);
        }
        let calls = callers.entry(caller).or_insert((now, 0));
        *calls = (now, calls.1 + 1);
        Open {
            traffic: Arc::clone(self),
            service: service.clone(),
        }
    }

    /// Restarts the idle time of a Service, without counting a connection.
    pub(crate) fn mark_active(&self, service: &ObjectKey) {
        let now = Instant::now();
        let mut services = self.connections.lock();
        let unused = || Counters::unused(now);
        services
            .entry(service.clone())
            .or_insert_with(unused)
            .closed = now;
    }

    /// The Services that clients have called since the process started.
    pub fn report(&self) -> Vec<ServiceTraffic> {
        let caller = |(key, (_, connections)): (&Option<ObjectKey>, &(Instant, u64))| Caller {
            workload: key.as_ref().map(|key| Workload {
                resource: key.resource.to_string(),
                namespace: key.namespace.to_string(),
                name: key.name.to_string(),
            }),
            connections: *connections,
        };
        let service = |(key, counters): (&ObjectKey, &Counters)| ServiceTraffic {
            namespace: key.namespace.to_string(),
            name: key.name.to_string(),
            idle: if counters.open > 0 {
                Duration::ZERO
            } else {
                counters.closed.elapsed()
            },
            callers: counters.callers.iter().map(caller).collect(),
        };
        self.connections.lock().iter().map(service).collect()
    }

    /// Returns the monitors for the Ingress's requests to these Services. A Service keeps its
    /// monitor as long as an earlier result holds it.
    #[cfg(feature = "daemon")]
    pub(crate) fn monitors<'a>(
        &self,
        services: impl Iterator<Item = &'a ObjectKey>,
    ) -> BTreeMap<ObjectKey, Arc<HttpMonitor>> {
        let mut known = self.requests.lock();
        known.retain(|_, monitor| monitor.strong_count() > 0);
        let mut monitors = BTreeMap::new();
        for service in services {
            let entry = known.entry(service.clone()).or_default();
            let monitor = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&monitor);
            monitors.insert(service.clone(), monitor);
        }
        monitors
    }

    /// The counts of the Services that this process's Ingress has sent requests to.
    pub fn ingress_requests(&self) -> BTreeMap<ObjectKey, HttpUsage> {
        let known = self.requests.lock();
        let counts = known.iter().filter_map(|(service, monitor)| {
            let usage = monitor.upgrade()?.usage()?;
            Some((service.clone(), usage))
        });
        counts.collect_map()
    }
}

/// One open connection in the counters.
#[derive(Debug)]
pub(crate) struct Open {
    traffic: Arc<Traffic>,
    service: ObjectKey,
}

impl Open {
    /// Keeps the connection counted for as long as the stream lives.
    pub(crate) fn with(self, stream: ByteStream) -> ByteStream {
        guarded(stream, self)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(counters) = self.traffic.connections.lock().get_mut(&self.service) {
            counters.open -= 1;
            counters.closed = Instant::now();
        }
    }
}

/// Keeps a value for as long as the stream lives.
pub(crate) fn guarded(stream: ByteStream, guard: impl Send + Unpin + 'static) -> ByteStream {
    Box::pin(Guarded {
        stream,
        _guard: guard,
    })
}

struct Guarded<T> {
    stream: ByteStream,
    _guard: T,
}

impl<T: Unpin> AsyncRead for Guarded<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_read(cx, buffer)
    }
}

impl<T: Unpin> AsyncWrite for Guarded<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_close(cx)
    }
}
