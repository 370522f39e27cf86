//! Predicts which workloads would be left without a working pod if one more node were lost.
//!
//! The prediction starts from the present pods, so it omits a workload that has none. It assumes
//! that registries still serve their images.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, PODS, kind_of};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::workload::pod::is_terminal;
use coracle_api::{Object, ObjectKey, storage};
use coracle_controllers::scope::Owner;
use coracle_controllers::{Obstacle, is_never_evicted, needed_host_path, obstacle_to_replacing};
use coracle_scheduler::{Forecast, Misfit, lasting_claims};
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use serde::{Deserialize, Serialize};

use crate::value::line;
use crate::{AuthorizedView, Members, copies, pod};

/// The size of the largest cluster that gets a prediction. Each request schedules all of its pods
/// again, and may compare each of them with each database.
const NODES_MAX: usize = 32;
const PODS_MAX: usize = 1000;
const VOLUMES_MAX: usize = 250;

/// Workloads that would not survive the loss of one node, for the same reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkloadRisk {
    /// The node's name.
    pub node: String,
    /// The namespace of the workloads.
    pub namespace: String,
    /// The kind and name of each workload, such as `deployment/photos`.
    pub subjects: Vec<String>,
    /// The reason in one sentence.
    pub cause: String,
}

/// Why neither a pod nor a replacement would work.
#[derive(Clone, Debug, thiserror::Error)]
enum Cause {
    #[error("Its claim {0} is local to that machine.")]
    LocalClaim(Arc<str>),
    #[error("Its claim {0} would have no majority of copies.")]
    TooFewCopies(Arc<str>),
    #[error("It shares claim {0} with a pod that cannot move.")]
    SharedClaim(Arc<str>),
    #[error("It mounts {0} from that machine.")]
    HostPath(String),
    #[error("The cluster would have no majority, so no pod would be replaced.")]
    NoMajority,
    #[error("Its pod {0}.")]
    NotReplaced(Obstacle),
    #[error("A StatefulSet without a replicated claim waits for its machine to return.")]
    StatefulSet,
    #[error("Its pod tolerates a lost node without a time limit.")]
    NeverEvicted,
    #[error(transparent)]
    Misfit(Misfit),
}

/// An unfinished pod on a working node.
struct Placed<'a> {
    object: &'a Object,
    workload: &'a ObjectKey,
    is_healthy: bool,
    /// The claims that its replacement would get, which excludes ephemeral ones.
    claims: BTreeSet<ObjectKey>,
    /// It is costly, and only needed if a database is at risk.
    database_owner: OnceCell<Owner>,
}

impl<'a> Placed<'a> {
    fn new(view: &AuthorizedView<'_>, state: &'a View, object: &'a Object) -> Self {
        Self {
            object,
            workload: state.workload_of(object).key(),
            is_healthy: pod::looks_healthy(view, object),
            claims: lasting_claims(state, object),
            database_owner: OnceCell::new(),
        }
    }

    fn is_on(&self, node: &str) -> bool {
        self.object.attribute("spec.nodeName") == node
    }

    fn uses(&self, state: &View, claim: &Claim<'_>) -> bool {
        if !claim.is_database {
            return self.claims.contains(claim.object.key());
        }
        let owner = || Owner::of_pod(state, self.object);
        claim.object.key().namespace == self.workload.namespace
            && self
                .database_owner
                .get_or_init(owner)
                .may_open(claim.object)
    }
}

/// A bound claim.
struct Claim<'a> {
    object: &'a Object,
    is_database: bool,
    is_replicated: bool,
    /// Whether the volume is a path on whichever node runs the pod.
    is_host_path: bool,
    /// The nodes without any one of which the files are unavailable.
    needs: Vec<String>,
}

impl<'a> Claim<'a> {
    fn of_volume(view: &AuthorizedView<'_>, state: &'a View, volume: &Object) -> Option<Self> {
        let object: &Object = state.object(&storage::claim_of(volume)?)?;
        let value = volume.value(None);
        let volume = PersistentVolume(&value);
        if volume.status().phase() != "Bound" {
            return None;
        }
        let replicated = ReplicatedVolume::of(volume);
        let mut needs = Vec::from_iter(volume.local_node().map(str::to_owned));
        if let Some(replicated) = &replicated {
            let observed = copies::observe(view, replicated)?;
            for name in observed.nodes.keys() {
                let mut after = observed.clone();
                after.nodes.get_mut(name)?.ready = false;
                if !replicated.placement.availability(&after).is_available() {
                    needs.push(name.clone());
                }
            }
        }
        Some(Self {
            object,
            is_database: PersistentVolumeClaim(&object.value(None)).is_database(),
            is_replicated: replicated.is_some(),
            is_host_path: volume.spec().host_path().exists() || volume.spec().local().exists(),
            needs,
        })
    }

    fn name(&self) -> Arc<str> {
        Arc::clone(&self.object.key().name)
    }
}

/// The cluster before the loss.
struct Cluster<'a> {
    state: &'a View,
    members: &'a Members,
    forecast: Forecast<'a>,
    pods: BTreeMap<&'a ObjectKey, Placed<'a>>,
    claims: Vec<Claim<'a>>,
}

/// Returns the risks of the workloads in `namespace`, or in all if it is empty, ordered by node.
/// Returns `None` if the cluster is too large, or the caller may not read enough of it.
pub(crate) fn risks(view: &AuthorizedView<'_>, namespace: &str) -> Option<Vec<WorkloadRisk>> {
    let state = view.for_scheduling()?;
    let scope = Some(namespace).filter(|name| !name.is_empty());
    if state.count(&PODS, scope) == 0 {
        return Some(Vec::new());
    }
    if state.count(&NODES, None) > NODES_MAX
        || state.count(&PODS, None) > PODS_MAX
        || state.count(&PERSISTENT_VOLUMES, None) > VOLUMES_MAX
    {
        view.skip(format!(
            "the workloads at risk: there are more than {NODES_MAX} nodes, {PODS_MAX} pods or {VOLUMES_MAX} volumes"
        ));
        return None;
    }
    let mut forecast = Forecast::new(state);
    let mut working = Vec::new();
    for node in state.list(&NODES, None) {
        let name = &*node.key().name;
        if pod::node_problem(view, name).is_some() {
            forecast = forecast.without(name);
        } else {
            working.push(name);
        }
    }
    let pods = state
        .list(&PODS, None)
        .filter(|pod| working.contains(&pod.attribute("spec.nodeName")))
        .filter(|pod| !pod.is_terminating() && !is_terminal(pod.attribute("status.phase")))
        .map(|pod| (pod.key(), Placed::new(view, state, pod)));
    let claims = state
        .list(&PERSISTENT_VOLUMES, None)
        .filter_map(|volume| Claim::of_volume(view, state, volume));
    let cluster = Cluster {
        state,
        members: view.members?,
        forecast,
        pods: pods.collect(),
        claims: claims.collect(),
    };
    let mut risks: Vec<_> = working
        .iter()
        .flat_map(|node| cluster.risks(node))
        .collect();
    risks.retain(|risk| scope.is_none_or(|name| risk.namespace == name));
    Some(risks)
}

impl Cluster<'_> {
    fn risks(&self, node: &str) -> Vec<WorkloadRisk> {
        let stopped = self.stopped_pods(node);
        let mut causes = BTreeMap::new();
        let mut surviving = BTreeSet::new();
        for pod in self.pods.values() {
            if let Some(cause) = stopped.get(pod.object.key()) {
                causes.insert(pod.workload, cause);
            } else if pod.is_healthy || pod.is_on(node) {
                surviving.insert(pod.workload);
            }
        }
        causes.retain(|workload, _| !surviving.contains(workload));
        let mut risks: Vec<WorkloadRisk> = Vec::new();
        for (workload, cause) in causes {
            let cause = line(&cause.to_string());
            let namespace = workload.namespace.to_string();
            match risks
                .iter_mut()
                .find(|it| it.namespace == namespace && it.cause == cause)
            {
                Some(alike) => alike.subjects.push(subject(workload)),
                None => risks.push(WorkloadRisk {
                    node: node.to_owned(),
                    namespace,
                    subjects: vec![subject(workload)],
                    cause,
                }),
            }
        }
        risks
    }

    /// Returns the pods, on any node, that would stop working and get no replacement.
    fn stopped_pods(&self, node: &str) -> BTreeMap<ObjectKey, Cause> {
        let mut stopped = BTreeMap::new();
        let mut evicted = Vec::new();
        for pod in self.pods.values() {
            if let Some(cause) = self
                .claim_failure(pod, node)
                .or_else(|| self.tie(pod, node))
            {
                stopped.insert(pod.object.key().clone(), cause);
            } else if pod.is_on(node) {
                evicted.push(pod);
            }
        }
        let keys = evicted.iter().map(|pod| pod.object.key().clone()).collect();
        for (pod, misfit) in self.forecast.without(node).replace_all(keys) {
            stopped.insert(pod, Cause::Misfit(misfit));
        }
        // A claim fails over with all of its pods or not at all.
        for claim in self.claims.iter().filter(|claim| claim.is_replicated) {
            let mounts = |pod: &Placed<'_>| pod.claims.contains(claim.object.key());
            let mut staying = stopped.keys().filter_map(|key| self.pods.get(key));
            if evicted.iter().any(|pod| mounts(pod)) && staying.any(mounts) {
                for pod in evicted.iter().filter(|pod| mounts(pod)) {
                    let cause = Cause::SharedClaim(claim.name());
                    stopped.entry(pod.object.key().clone()).or_insert(cause);
                }
            }
        }
        stopped
    }

    /// Returns the failure of a claim or a database that the pod uses.
    fn claim_failure(&self, pod: &Placed<'_>, node: &str) -> Option<Cause> {
        let fails = |claim: &&Claim<'_>| {
            claim.needs.iter().any(|name| name == node) || (claim.is_host_path && pod.is_on(node))
        };
        let mut failing = self.claims.iter().filter(fails);
        let claim = failing.find(|claim| pod.uses(self.state, claim))?;
        Some(if claim.is_replicated {
            Cause::TooFewCopies(claim.name())
        } else {
            Cause::LocalClaim(claim.name())
        })
    }

    /// Returns what ties a pod to this node, however much room the others have.
    fn tie(&self, pod: &Placed<'_>, node: &str) -> Option<Cause> {
        if !pod.is_on(node) {
            return None;
        }
        if let Some(path) = needed_host_path(pod.object) {
            return Some(Cause::HostPath(path));
        }
        if let Some(obstacle) = obstacle_to_replacing(self.state, pod.object) {
            return Some(Cause::NotReplaced(obstacle));
        }
        if !self.members.has_majority_without(node) {
            return Some(Cause::NoMajority);
        }
        // A claim's failover removes its pods without an eviction.
        let mut replicated = self.claims.iter().filter(|claim| claim.is_replicated);
        if replicated.any(|claim| pod.claims.contains(claim.object.key())) {
            return None;
        }
        if pod.object.metadata().controller()?.kind == "StatefulSet" {
            return Some(Cause::StatefulSet);
        }
        is_never_evicted(pod.object).then_some(Cause::NeverEvicted)
    }
}

fn subject(workload: &ObjectKey) -> String {
    match kind_of(&workload.resource) {
        Some(gvk) => format!("{}/{}", gvk.kind.to_lowercase(), workload.name),
        None => format!("{}/{}", workload.resource.resource, workload.name),
    }
}
