//! Detects a status that promises more than a client would find.
//!
//! A node writes the status of a pod, and several controllers then copy it to workloads and
//! EndpointSlices, each at its own pace. So a wait also checks the pods behind a status.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::{PODS, REPLICA_SETS, SERVICES};
use coracle_api::typed::{Pod, Service, Workload};
use coracle_api::{Fields, LabelSelector, Object, ObjectKey, Uid};
use coracle_base::Collect as _;
use coracle_member_handle::lost_containers::LostContainers;
use coracle_store::View;
use serde::Deserialize;
use serde_json::Value;

use super::{ReadyEndpoint, WORKLOADS, builtin_kind, ready_endpoints};

const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

/// The selector of a Service, in a form that the view can cache.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct PodSelector(LabelSelector);

impl From<Value> for PodSelector {
    fn from(service: Value) -> Self {
        let selector = Service(&service).pod_selector();
        Self(selector.unwrap_or_else(LabelSelector::nothing))
    }
}

/// Returns whether the status of a pod, workload or Service still counts a lost container.
pub(crate) fn predates_restart(view: &View, lost: &LostContainers, object: &Object) -> bool {
    let key = object.key();
    if key.resource == PODS {
        lost.is_outdated(object)
    } else if key.resource == SERVICES {
        has_only_lost_endpoints(view, lost, key)
    } else {
        WORKLOADS.contains(&&*builtin_kind(&key.resource)) && counts_lost_pods(view, lost, object)
    }
}

fn has_only_lost_endpoints(view: &View, lost: &LostContainers, service: &ObjectKey) -> bool {
    let is_lost = |endpoint: &ReadyEndpoint| {
        let pod = view.by_uid(&endpoint.pod).filter(|pod| lost.affects(pod));
        pod.is_some_and(|pod| lost.is_outdated(pod) || (endpoint.is_serving && !is_ready(pod)))
    };
    let endpoints = ready_endpoints(view, service);
    !endpoints.is_empty() && endpoints.iter().all(is_lost)
}

fn counts_lost_pods(view: &View, lost: &LostContainers, workload: &Object) -> bool {
    let pods = pods_of(view, workload);
    if !pods.iter().any(|pod| lost.affects(pod)) {
        return false;
    }
    if pods.iter().any(|pod| lost.is_outdated(pod)) {
        return true;
    }
    // The node has reported every pod, but the controller may not have counted them again.
    let value = workload.fields(STATUS);
    let status = Workload(&value).status();
    let counted = status.ready_replicas().max(status.number_ready());
    let ready = pods.iter().filter(|pod| is_ready(pod)).count();
    usize::try_from(counted).is_ok_and(|counted| counted > ready)
}

/// Returns whether a workload has rolled out, but a Service that selects one of its ready pods does
/// not list that pod yet. A client of the Service would find no endpoint, or only an old pod.
pub(crate) fn awaits_endpoints(view: &View, key: &ObjectKey, workload: &Value) -> bool {
    let kind = builtin_kind(&key.resource);
    if !WORKLOADS.contains(&&*kind) || !coracle_why::is_rolled_out(&kind, workload) {
        return false;
    }
    let Some(object) = view.object(key) else {
        return false;
    };
    let mut pods = pods_of(view, object);
    pods.retain(|pod| !pod.is_terminating() && !pod.attribute("status.podIP").is_empty());
    // The EndpointSlices of a terminating Service no longer change.
    view.list(&SERVICES, Some(&key.namespace))
        .any(|service| !service.is_terminating() && misses_a_pod(view, service, &pods))
}

/// Returns whether a Service selects a ready pod that is not among its ready endpoints.
fn misses_a_pod(view: &View, service: &Arc<Object>, pods: &[&Arc<Object>]) -> bool {
    let Some(selector) = view.decode::<PodSelector>(service) else {
        return false;
    };
    let mut selected = pods
        .iter()
        .filter(|pod| selector.0.matches(&pod.metadata().labels))
        .peekable();
    if selected.peek().is_none() {
        return false;
    }
    let endpoints = ready_endpoints(view, service.key());
    let listed: BTreeSet<&Uid> = endpoints.iter().map(|endpoint| &endpoint.pod).collect_set();
    selected.any(|pod| {
        let uid = pod.metadata().uid.as_ref();
        uid.is_some_and(|uid| !listed.contains(uid)) && is_ready(pod)
    })
}

/// Returns the pods that a workload owns, directly or through ReplicaSets.
fn pods_of<'a>(view: &'a View, workload: &Object) -> Vec<&'a Arc<Object>> {
    let mut owned = owned_by(view, workload);
    let sets = owned
        .iter()
        .filter(|object| object.key().resource == REPLICA_SETS);
    let of_sets: Vec<_> = sets.flat_map(|set| owned_by(view, set)).collect();
    owned.extend(of_sets);
    owned.retain(|object| object.key().resource == PODS);
    owned
}

/// Returns an owner's dependents. An object in another namespace may name the owner too, but does
/// not belong to it.
fn owned_by<'a>(view: &'a View, owner: &Object) -> Vec<&'a Arc<Object>> {
    let Some(uid) = &owner.metadata().uid else {
        return Vec::new();
    };
    view.owned_by(uid)
        .filter(|object| object.key().namespace == owner.key().namespace)
        .collect()
}

fn is_ready(pod: &Object) -> bool {
    Pod(&pod.fields(STATUS)).is_ready()
}
