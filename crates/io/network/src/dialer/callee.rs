//! Selects the pods for a call to a component's export. A call is routed like a connection, but
//! needs no port, and prefers the pods of its own node.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{DEPLOYMENTS, NODES, PODS, REPLICA_SETS, SERVICES, STATEFUL_SETS};
use coracle_api::selector::Labels as _;
use coracle_api::{Object, ObjectKey, Uid, typed};
use coracle_runtime::OpenError;
use coracle_store::View;
use serde::Deserialize;
use tokio::time::Instant;

use super::endpoints::{self, ANY_PORT, Endpoint};
use super::{ServicePort, Via, WhileTerminating, count, is_silent};
use crate::DataPlane;
use crate::scale_to_zero::Hold;
use crate::traffic::Open;

/// The reasons for which a container waits during a normal start.
const STARTING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// The scheduler's longest backoff, after which it has tried a waiting pod on a new node.
const RESCHEDULING_MAX: Duration = Duration::from_secs(10);

/// A Service, a pod or a workload that a member calls.
#[derive(Clone, Debug)]
pub struct Callee(ServicePort);

/// A pod to try.
#[derive(Clone, Debug)]
pub struct CalleePod {
    /// The name of the pod's node.
    pub node: String,
    pub pod: Uid,
    /// Whether the pod accepts the call while it is being deleted.
    pub while_terminating: WhileTerminating,
}

/// The pods that can take a call, in the order in which to try them: those of the caller's node
/// first, and those of unresponsive members last.
#[derive(Debug, Default)]
pub struct CallRoute {
    pub pods: Vec<CalleePod>,
    /// How many of the pods run on the caller's node.
    pub local_count: usize,
    /// The endpoint of each pod.
    endpoints: Vec<Endpoint>,
    affinity: Option<Duration>,
}

impl CallRoute {
    /// Returns whether the calls should stay with one pod, instead of taking turns.
    pub fn has_affinity(&self) -> bool {
        self.affinity.is_some()
    }
}

/// Counts a call as an open connection to its Service, until this is dropped.
#[derive(Debug)]
pub struct OpenCall {
    _open: Open,
}

/// Whether it is worth waiting for a target whose pods have not taken a call. The variants are
/// ordered by how promising they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// Every pod fails or is going away, or the target wants no pods.
    Failing,
    /// A Service selects no pod, but its workload may just have been created.
    NoPods,
    /// A pod's status says that it is ready.
    Ready,
    /// A pod is being created or started.
    Starting,
    /// A Deployment behind the Service is starting after it had scaled to zero.
    ScalingUp,
}

/// The outlook of a single pod. The view caches this for each version of the pod.
#[derive(Debug, Deserialize)]
#[serde(from = "serde_json::Value")]
struct PodOutlook {
    outlook: Outlook,
    is_unschedulable: bool,
}

impl From<serde_json::Value> for PodOutlook {
    fn from(pod: serde_json::Value) -> Self {
        let pod = typed::Pod(&pod);
        let status = pod.status();
        let is_unschedulable = status.conditions().of_type("PodScheduled").status() == "False";
        let is_stuck = status.init_and_main_statuses().any(|container| {
            let reason = container.state().waiting().reason();
            !reason.is_empty() && !STARTING_REASONS.contains(&reason)
        });
        let outlook = if pod.is_ready() {
            Outlook::Ready
        } else if pod.is_terminal() || is_unschedulable || is_stuck {
            Outlook::Failing
        } else {
            Outlook::Starting
        };
        Self {
            outlook,
            is_unschedulable,
        }
    }
}

impl Callee {
    /// Creates a callee as seen from `node`, so that `internalTrafficPolicy` and
    /// `trafficDistribution` apply.
    pub fn new(target: ObjectKey, node: &str) -> Self {
        Self(ServicePort {
            via: Via::Inside(node.to_owned()),
            ..ServicePort::for_api_server(target, ANY_PORT)
        })
    }

    /// Returns the pods that can take a call now. Each new route starts with another pod.
    ///
    /// # Errors
    ///
    /// Fails if there is no such pod.
    pub fn route(&self, plane: &DataPlane) -> Result<CallRoute, OpenError> {
        let candidates = endpoints::candidates(&plane.view(), &self.0);
        let mut candidates = candidates.map_err(|reason| OpenError::other(reason.to_string()))?;
        let of_pods = candidates.endpoints.iter().filter(|one| one.pod.is_some());
        candidates.endpoints = of_pods.cloned().collect();
        if candidates.endpoints.is_empty() {
            return Err(OpenError::other("no endpoint is a pod"));
        }
        let affinity = candidates.affinity;
        let order = plane.balancer.order(&self.0, candidates, Instant::now());
        let mut endpoints: Vec<Endpoint> = order.collect();
        endpoints.sort_by_cached_key(|endpoint| {
            let (node, _) = endpoint.pod.as_ref()?;
            Some((*node != plane.node, is_silent(plane, endpoint)))
        });
        let pod_of = |endpoint: &Endpoint| {
            let (node, pod) = endpoint.pod.clone()?;
            Some(CalleePod {
                node,
                pod,
                while_terminating: endpoint.while_terminating,
            })
        };
        let pods: Vec<CalleePod> = endpoints.iter().filter_map(pod_of).collect();
        Ok(CallRoute {
            local_count: pods.iter().filter(|pod| pod.node == plane.node).count(),
            pods,
            endpoints,
            affinity,
        })
    }

    /// Counts a call to a Service, which keeps it from scaling to zero.
    pub fn begin_call(&self, plane: &DataPlane) -> Option<OpenCall> {
        let is_service = self.0.service.resource == SERVICES;
        is_service.then(|| OpenCall {
            _open: count(plane, &self.0),
        })
    }

    /// Records that a pod of the route has taken a call, so that session affinity sticks to it.
    pub fn taken(&self, plane: &DataPlane, route: &CallRoute, index: usize) {
        if route.has_affinity() {
            let endpoint = &route.endpoints[index];
            let balancer = &plane.balancer;
            balancer.connected(&self.0, endpoint, route.affinity, Instant::now());
        }
    }

    /// Starts the target if it has scaled to zero, and returns what a waiting call can expect.
    pub fn demand(&self, plane: &DataPlane) -> Outlook {
        let target = &self.0.service;
        if target.resource != SERVICES {
            return workload_outlook(plane, &plane.view(), target);
        }
        let mut hold = Hold::new(plane, &self.0);
        let view = hold.demand();
        if hold.expects_pods {
            return Outlook::ScalingUp;
        }
        service_outlook(plane, &view, target)
    }
}

fn service_outlook(plane: &DataPlane, view: &View, key: &ObjectKey) -> Outlook {
    let service = endpoints::service(view, key);
    let Some(selector) = service.as_ref().and_then(|it| it.spec.selector.as_ref()) else {
        return Outlook::Failing;
    };
    let is_selected = |pod: &&Arc<Object>| pod.metadata().labels.has_all(selector);
    let pods = view.list(&PODS, Some(&key.namespace)).filter(is_selected);
    best_outlook(plane, view, pods).unwrap_or(Outlook::NoPods)
}

fn workload_outlook(plane: &DataPlane, view: &View, key: &ObjectKey) -> Outlook {
    if let Some(outlook) = best_outlook(plane, view, endpoints::pods_of(view, key)) {
        return outlook;
    }
    let workload = view.object(key);
    let workload = workload.filter(|workload| workload.metadata().deletion_timestamp.is_none());
    match workload {
        Some(workload) if [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS].contains(&key.resource) => {
            if workload.value(None)["spec"]["replicas"] == 0 {
                Outlook::Failing
            } else {
                Outlook::Starting
            }
        }
        Some(_) => Outlook::NoPods,
        None => Outlook::Failing,
    }
}

/// Returns the most promising outlook among the pods that are not being deleted, if there are any.
fn best_outlook<'a>(
    plane: &DataPlane,
    view: &View,
    pods: impl IntoIterator<Item = &'a Arc<Object>>,
) -> Option<Outlook> {
    pods.into_iter()
        .filter(|pod| pod.metadata().deletion_timestamp.is_none())
        .filter_map(|pod| view.decode::<PodOutlook>(pod))
        .map(|pod| {
            if pod.is_unschedulable && has_new_node(plane, view) {
                Outlook::Starting
            } else {
                pod.outlook
            }
        })
        .max()
}

/// Returns whether a node has become ready so recently that the scheduler may not have tried it.
fn has_new_node(plane: &DataPlane, view: &View) -> bool {
    let now = plane.api.now().wall;
    view.list(&NODES, None).any(|node| {
        let node = node.value(None);
        let ready = typed::Node(&node).ready();
        let is_recent = |since| now.saturating_since(since) < RESCHEDULING_MAX;
        ready.is_true() && ready.last_transition_time().is_some_and(is_recent)
    })
}
