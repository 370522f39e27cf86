//! What a run reads from the cluster: whether the application is ready, and where its pods are.
//!
//! A run has a cluster of its own, so every workload in it belongs to the application.

pub(crate) mod workload;

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
};
use coracle_api::typed::{Container, CronJob, Job, Pod, Volume};
use coracle_api::{GroupResource, Object, ObjectKey, Uid, phrases};
use coracle_manifest::condition::{self, Condition, Progress};
use coracle_node_driver::trace::lineage;
use coracle_runtime::{FaultTarget, canonical_image_name};
use coracle_store::View;
use serde_json::Value;

use self::workload::Workload;
use crate::disruption::Disruption;
use crate::kind::FaultKind;
use crate::plan::Plan;
use crate::problem::Problem;

const WORKLOADS: [GroupResource; 5] = [
    DAEMON_SETS,
    DEPLOYMENTS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
];
/// The reasons for which a container waits without an image. No node of a simulation can pull one.
const IMAGE_PROBLEMS: [&str; 4] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
];
/// The maximum number of targets that an error lists.
const TARGETS_SHOWN: usize = 20;

pub(crate) fn target_of(pod: &Object) -> FaultTarget {
    FaultTarget::pod_in(&*pod.key().namespace, &*pod.key().name)
}

/// Returns `None` unless the object is a workload.
pub(crate) fn workload_target(key: &ObjectKey) -> Option<FaultTarget> {
    let kind = key.resource.resource.trim_end_matches('s');
    FaultTarget::workload(&key.namespace, kind, &key.name)
}

/// Returns the outermost workload among an object and its owners.
fn group_of(lineage: &[Arc<Object>]) -> Option<FaultTarget> {
    lineage
        .iter()
        .rev()
        .find_map(|object| workload_target(object.key()))
}

/// Parses an object through the view's cache, because a run looks again after every write.
pub(crate) fn value_of(view: &View, object: &Arc<Object>) -> Arc<Value> {
    view.decode(object).unwrap_or_default()
}

/// Returns an object that is not ready yet. Pods come first, because they explain the most.
pub(crate) fn unready(view: &View) -> Option<ObjectKey> {
    let is_starting = |pod: &Arc<Object>| {
        let pod = value_of(view, pod);
        !Pod(&pod).is_ready() && !Pod(&pod).is_terminal()
    };
    let is_rolling_out = |workload: &Arc<Object>| {
        Condition::RolledOut.progress(view, workload.key(), &value_of(view, workload))
            != Progress::Met
    };
    // A Job replaces a failed pod only after a backoff.
    let has_failed = |pod: &Arc<Object>| Pod(&value_of(view, pod)).status().phase() == "Failed";
    let awaits_pod = |job: &Arc<Object>| {
        let uid = job.metadata().uid.as_ref();
        uid.is_some_and(|uid| view.owned_by(uid).all(has_failed))
            && condition::of_applied(&JOBS, &value_of(view, job)) == Progress::Pending
    };
    let find = |resource: &GroupResource, is_unready: &dyn Fn(&Arc<Object>) -> bool| {
        let found = view.list(resource, None).find(|object| is_unready(object));
        found.map(|object| object.key().clone())
    };
    find(&PODS, &is_starting)
        .or_else(|| {
            WORKLOADS
                .iter()
                .find_map(|resource| find(resource, &is_rolling_out))
        })
        .or_else(|| find(&JOBS, &awaits_pod))
}

/// Returns the groups that have a Job in progress, and none that has finished.
pub(crate) fn unfinished(view: &View) -> BTreeSet<FaultTarget> {
    let mut in_progress = BTreeSet::new();
    let mut finished = BTreeSet::new();
    for job in view.list(&JOBS, None) {
        let group = group_of(&lineage(view, job));
        if Job(&value_of(view, job)).finished().is_some() {
            finished.extend(group);
        } else {
            in_progress.extend(group);
        }
    }
    // A CronJob may keep no history.
    for cron_job in view.list(&CRON_JOBS, None) {
        let value = value_of(view, cron_job);
        if CronJob(&value).status().last_successful_time().is_some() {
            finished.extend(workload_target(cron_job.key()));
        }
    }
    in_progress.retain(|group| !finished.contains(group));
    in_progress
}

/// Returns the name of an image that a container needs and the nodes lack.
pub(crate) fn missing_image(view: &View) -> Option<String> {
    view.list(&PODS, None).find_map(|pod| {
        let pod = value_of(view, pod);
        let mut statuses = Pod(&pod).status().init_and_main_statuses();
        let waiting =
            statuses.find(|status| IMAGE_PROBLEMS.contains(&status.state().waiting().reason()))?;
        // The spec has the name as the user has written it.
        let mut containers = Pod(&pod).spec().init_and_main_containers();
        let container = containers.find(|container| container.name() == waiting.name())?;
        Some(container.image().to_owned())
    })
}

/// Finds a container that its node has stopped because of a probe or a hook.
pub(crate) fn unhealthy_container(view: &View) -> Option<Problem> {
    view.list(&PODS, None).find_map(|object| {
        let pod = object.value(None);
        let mut statuses = Pod(&pod).status().init_and_main_statuses();
        statuses.find_map(|status| {
            let mut states = [status.state(), status.last_state()].into_iter();
            let probe = states.find_map(|state| {
                let message = state.terminated().message();
                message.strip_prefix(phrases::STOPPED_FOR_FAILING)
            })?;
            Some(Problem::Unhealthy {
                pod: target_of(object),
                container: status.name().to_owned(),
                probe: probe.to_owned(),
            })
        })
    })
}

/// The running pods and the nodes at time zero.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    /// The application's pods, and one for each workload that is expected to start some later.
    pub(crate) pods: Vec<PlacedPod>,
    /// The pods of the Jobs that are checks.
    pub(crate) checks: Vec<PlacedPod>,
    /// Whether those Jobs will have further pods, which may run on any node.
    pub(crate) has_later_checks: bool,
    nodes: Vec<FaultTarget>,
    pub(crate) workloads: Vec<Workload>,
    /// The application's workloads of all kinds, and its pods that have none.
    pub(crate) groups: BTreeSet<FaultTarget>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlacedPod {
    pub(crate) target: FaultTarget,
    /// Its outermost workload, or else the pod itself.
    pub(crate) group: FaultTarget,
    /// What the planner calls it: its own name if a replacement would keep that, or else `group`.
    pub(crate) role: FaultTarget,
    /// `None` for a pod that is yet to come.
    pub(crate) node: Option<String>,
    /// How many failures its work survives, or `None` if it is meant to run forever.
    pub(crate) retries: Option<u64>,
    pub(crate) owner: Option<Uid>,
    /// Whether the pod has a volume that it can write to.
    pub(crate) has_volume: bool,
    /// Whether the pod runs a function of the host instead of WebAssembly.
    pub(crate) is_function: bool,
    /// The workload that can replace the pod without a loss of data.
    pub(crate) workload: Option<Workload>,
}

impl PlacedPod {
    /// Reads a pod that is followed by its owners. `functions` are the canonical image names of the
    /// host's functions.
    pub(crate) fn of(lineage: &[Arc<Object>], functions: &[String]) -> Option<Self> {
        let is_function = |container: Container<'_>| {
            canonical_image_name(container.image()).is_ok_and(|name| functions.contains(&name))
        };
        let (object, owners) = lineage.split_first()?;
        let value = object.value(None);
        let pod = Pod(&value);
        let target = target_of(object);
        let group = group_of(owners).unwrap_or_else(|| target.clone());
        let owner_in = |resource| {
            owners
                .first()
                .filter(|owner| owner.key().resource == resource)
        };
        let keeps_name = owner_in(STATEFUL_SETS).is_some();
        Some(Self {
            role: if keeps_name { &target } else { &group }.clone(),
            target,
            group,
            node: Some(pod.spec().node_name().to_owned()),
            retries: retries(pod, owner_in(JOBS)),
            owner: object
                .metadata()
                .controller()
                .map(|owner| owner.uid.clone()),
            has_volume: pod.spec().volumes().any(is_writable),
            is_function: pod.spec().containers().any(is_function),
            workload: Workload::replacing(pod, owners),
        })
    }

    /// Returns a pod that stands for whichever pod of the same group comes next.
    pub(crate) fn successor(&self) -> Self {
        Self {
            target: self.group.clone(),
            role: self.group.clone(),
            node: None,
            owner: None,
            ..self.clone()
        }
    }

    pub(crate) fn can_suffer(&self, kind: FaultKind) -> bool {
        match kind {
            FaultKind::DiskErrors
            | FaultKind::DiskFull
            | FaultKind::SyncErrors
            | FaultKind::ShortWrites
            | FaultKind::TornAppends
            | FaultKind::LostNames => self.has_volume && !self.is_function,
            FaultKind::Pause
            | FaultKind::ClockSkew
            | FaultKind::StoreErrors
            | FaultKind::LostReplies
            | FaultKind::StoreLatency => !self.is_function,
            FaultKind::Eviction => self.workload.is_some(),
            FaultKind::Scaling => self.workload.as_ref().is_some_and(Workload::can_shrink),
            _ => true,
        }
    }

    pub(crate) fn is_covered_by(&self, target: &FaultTarget) -> bool {
        match target {
            FaultTarget::Node(node) => self.node.as_ref() == Some(node),
            FaultTarget::Workload(_) | FaultTarget::AllPods(_) => {
                target.workload_name() == self.group.workload_name()
            }
            _ => *target == self.target,
        }
    }
}

/// The reason why a plan does not fit a cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("the plan names {target}, but the targets are {known}")]
    Unknown { target: FaultTarget, known: String },
    #[error("`{0}` would hit a check's pod, of which only the network may fail")]
    HitsCheck(String),
    #[error("`{0}` applies to no workload of the manifest")]
    NoWorkload(String),
}

impl Topology {
    /// Reads the topology. `checks` are the Jobs that are checks.
    pub(crate) fn of(view: &View, checks: &[FaultTarget], functions: &[String]) -> Self {
        let nodes = view.list(&NODES, None);
        let mut topology = Self {
            nodes: nodes
                .map(|node| FaultTarget::node(&*node.key().name))
                .collect(),
            workloads: Workload::all(view),
            ..Self::default()
        };
        for resource in WORKLOADS.iter().chain(&[JOBS, CRON_JOBS]) {
            let workloads = view.list(resource, None);
            topology
                .groups
                .extend(workloads.filter_map(|object| group_of(&lineage(view, object))));
        }
        for object in view.list(&PODS, None) {
            let Some(placed) = PlacedPod::of(&lineage(view, object), functions) else {
                continue;
            };
            topology.groups.insert(placed.group.clone());
            let value = value_of(view, object);
            if Pod(&value).is_terminal() || Pod(&value).spec().node_name().is_empty() {
                continue;
            }
            if checks.contains(&placed.group) {
                topology.checks.push(placed);
            } else {
                topology.pods.push(placed);
            }
        }
        topology.groups.retain(|group| !checks.contains(group));
        topology
    }

    /// Adds a group that starts pods like this one after time zero.
    pub(crate) fn expect(&mut self, later: &PlacedPod) {
        self.groups.insert(later.group.clone());
        if self.pods.iter().all(|pod| pod.group != later.group) {
            self.pods.push(later.clone());
        }
    }

    /// Returns whether a target is the pod of a check, or a node on which one may run.
    pub(crate) fn covers_check(&self, target: &FaultTarget) -> bool {
        let may_get_check = self.has_later_checks && matches!(target, FaultTarget::Node(_));
        may_get_check || self.checks.iter().any(|pod| pod.is_covered_by(target))
    }

    /// Returns whether a disk fault or a pause of a target can affect this pod. Both spare
    /// functions. A pod that was created after time zero may be on any node.
    pub(crate) fn may_affect(&self, target: &FaultTarget, pod: &FaultTarget) -> bool {
        let mut known = self.pods.iter().chain(&self.checks);
        match known.find(|known| known.target == *pod) {
            Some(placed) => !placed.is_function && placed.is_covered_by(target),
            None => target == pod || matches!(target, FaultTarget::Node(_)),
        }
    }

    /// Rejects a fault that would have no effect, or that would make a check fail by itself.
    pub(crate) fn check(&self, plan: &Plan) -> Result<(), TargetError> {
        for planned in plan.faults() {
            self.check_fault(&planned.fault)?;
            if let Some(pod) = &planned.if_busiest {
                self.check_exists(pod)?;
            }
            if let Some(trigger) = &planned.trigger {
                self.check_exists(&trigger.pod)?;
            }
        }
        Ok(())
    }

    pub(crate) fn check_fault(&self, fault: &Disruption) -> Result<(), TargetError> {
        for target in fault.targets() {
            self.check_exists(target)?;
            if !fault.is_on_network() && self.covers_check(target) {
                return Err(TargetError::HitsCheck(fault.to_string()));
            }
        }
        if fault.targets().is_empty() && workload::changed(fault, &self.workloads).is_empty() {
            return Err(TargetError::NoWorkload(fault.to_string()));
        }
        Ok(())
    }

    fn check_exists(&self, target: &FaultTarget) -> Result<(), TargetError> {
        let pods = self.pods.iter().chain(&self.checks);
        let mut targets: Vec<&FaultTarget> = Vec::new();
        let named = pods.map(|pod| &pod.target).chain(&self.nodes);
        let checks = self.checks.iter().map(|pod| &pod.group);
        for known in named.chain(&self.groups).chain(checks) {
            if known == target || known.clone().all_pods() == *target {
                return Ok(());
            }
            if !targets.contains(&known) {
                targets.push(known);
            }
        }
        let mut known: Vec<String> = targets.iter().map(ToString::to_string).collect();
        if known.len() > TARGETS_SHOWN {
            known.truncate(TARGETS_SHOWN);
            known.push("and more".to_owned());
        }
        Err(TargetError::Unknown {
            target: target.clone(),
            known: known.join(", "),
        })
    }

    /// Three replicas on the nodes `a`, `b` and `c`, and a check on `a`.
    #[cfg(test)]
    pub(crate) fn example() -> Self {
        let pod = |name: &str, node: &str, owner: &str| PlacedPod {
            target: FaultTarget::pod(name),
            group: FaultTarget::Workload(owner.to_owned()),
            role: FaultTarget::pod(name),
            node: Some(node.to_owned()),
            retries: None,
            owner: Some(owner.into()),
            has_volume: true,
            is_function: false,
            workload: Some(Workload::example()),
        };
        Self {
            pods: vec![
                pod("db-0", "a", "statefulset/db"),
                pod("db-1", "b", "statefulset/db"),
                pod("db-2", "c", "statefulset/db"),
            ],
            checks: vec![pod("verify-x", "a", "job/verify")],
            has_later_checks: false,
            nodes: ["a", "b", "c"].map(FaultTarget::node).into(),
            workloads: vec![Workload::example()],
            groups: [Workload::example().target()].into(),
        }
    }
}

fn retries(pod: Pod<'_>, job: Option<&Arc<Object>>) -> Option<u64> {
    let limit = job.and_then(|job| Job(&job.value(None)).spec().backoff_limit());
    let limit = limit.map(i64::unsigned_abs);
    match pod.spec().restart_policy() {
        "Never" => Some(limit.unwrap_or(0)),
        // A Job fails as soon as the restarts in place reach its limit.
        "OnFailure" => Some(limit.unwrap_or(u64::MAX).saturating_sub(1)),
        _ => None,
    }
}

fn is_writable(volume: Volume<'_>) -> bool {
    volume.persistent_volume_claim().exists()
        || volume.ephemeral().exists()
        || volume.empty_dir().exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_must_name_existing_targets_and_spare_the_machine_of_a_check() {
        let check = |plan: &str| {
            let result = Topology::example().check(&plan.parse().unwrap());
            result.err().map(|error| error.to_string())
        };
        assert_eq!(check("partition verify-x from node/a at 1s for 1s"), None);
        assert_eq!(
            check("partition db-0 from db-3 at 1s for 1s").unwrap(),
            "the plan names db-3, but the targets are db-0, db-1, db-2, verify-x, node/a, \
             node/b, node/c, statefulset/db, job/verify"
        );
        for plan in [
            "update web:1 to web:2 at 1s",
            "scale deployment/db to 1 at 1s for 1s",
        ] {
            assert!(check(plan).unwrap().contains("applies to no workload"));
        }
        for plan in [
            "crash verify-x at 1s",
            "crash job/verify/* at 1s",
            "evict verify-x at 1s",
            "pause node/a at 1s for 1s",
        ] {
            assert!(check(plan).unwrap().contains("would hit a check's pod"));
        }
    }
}
