//! The dashboard's sign-in, and the connections, requests and history that it shows.

use serde::{Deserialize, Serialize};

/// The options of a dashboard link.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkRequest {
    /// How long the session lasts: 1 to 86,400 seconds, and eight hours by default.
    pub seconds: Option<u64>,
}

/// A one-time link to the dashboard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Links {
    /// The link at each address of the member, starting with the address of this request.
    pub links: Vec<String>,
    /// For how many seconds the link works.
    pub link_seconds: u64,
    /// The user that the link signs in.
    pub user: String,
    /// When the session expires, in RFC 3339.
    pub expires: String,
}

/// A request to sign in to the dashboard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SessionRequest {
    /// The code in the fragment of a link.
    pub code: String,
}

/// A dashboard session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewSession {
    /// A bearer token that only the dashboard's own origin may use.
    pub token: String,
    /// The user whose permissions the session has.
    pub user: String,
    /// When the session expires, in RFC 3339.
    pub expires: String,
}

/// The connections to the Services that the caller may list, summed over all members.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionList {
    /// One item for each pair of a Service and a client.
    pub items: Vec<ConnectionCount>,
    /// Whether every member has reported its counts.
    pub complete: bool,
}

/// The connections from one workload to one Service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionCount {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The client; `None` stands for all clients that are not pods.
    pub from: Option<Workload>,
    /// The number of connection attempts, including refused ones.
    pub connections: u64,
}

/// The topmost controller of a pod, or a pod without a controller.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Workload {
    /// The plural and the group, as in `deployments.apps`.
    pub resource: String,
    /// The workload's namespace.
    pub namespace: String,
    /// The workload's name.
    pub name: String,
}

/// Selects the request counts of one namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestParameters {
    /// The namespace. It is required.
    pub namespace: String,
}

/// The HTTP requests to the pods and Services that the caller may list.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestList {
    /// One item for each container, and for each pair of a Service and a member's Ingress.
    pub items: Vec<RequestCount>,
    /// The upper bounds of the latency buckets, in microseconds.
    pub bounds_micros: Vec<u64>,
    /// Whether every member has reported its counts.
    pub complete: bool,
}

/// The requests that one container or one Ingress has counted since it started.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestCount {
    /// `pods` for a container's counts, and `services` for those of an Ingress.
    pub resource: String,
    /// The name of the pod or Service.
    pub name: String,
    /// Identifies the counter, so that a client can subtract its earlier value.
    pub source: String,
    /// The number of all requests.
    pub requests: u64,
    /// The number of responses with a status of 500 or more.
    pub server_errors: u64,
    /// The number of requests in each latency bucket, followed by the number of slower ones.
    pub latencies: Vec<u64>,
}

/// Names the object whose history is wanted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryParameters {
    /// The object's namespace. It is required.
    pub namespace: String,
    /// The object's `metadata.uid`. It is required.
    pub uid: String,
}

/// The last day of an object, as far as one member has seen it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// The member's time, in seconds since 1970.
    pub now: i64,
    /// The length of each interval, in seconds.
    pub interval_seconds: i64,
    /// The upper bounds of the latency buckets, in microseconds.
    pub bounds_micros: Vec<u64>,
    /// A pod has its own series, and any other object has that of its workload. A Service has those
    /// of its first four workloads, and one for its requests through the Ingress. An object that
    /// has not been measured has none, and neither has one beyond the member's limit.
    pub series: Vec<Series>,
}

/// The measurements of one pod, or the sums for a workload's pods or a Service's Ingresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Series {
    /// The plural and the group, as in `deployments.apps`.
    pub resource: String,
    /// The object's name.
    pub name: String,
    /// The intervals in which the member was running, oldest first.
    pub intervals: Vec<Interval>,
}

/// What happened in one interval.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interval {
    /// The interval's start, in seconds since 1970.
    pub start: i64,
    /// For how many milliseconds the requests were counted.
    pub millis: u32,
    /// The number of requests in each latency bucket, followed by the number of slower ones.
    pub latencies: [u32; 15],
    /// The number of responses with a status of 500 or more.
    pub server_errors: u32,
    /// The highest CPU usage that was sampled, in thousandths of a CPU.
    pub cpu_millis: Option<u32>,
    /// The highest memory usage that was sampled, in KiB.
    pub memory_kib: Option<u32>,
    /// Whether a container restarted, or a pod was evicted or failed over.
    pub restart: bool,
    /// Whether the workload's pod template changed.
    pub rollout: bool,
}
