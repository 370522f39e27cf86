//! Decides whether a pod may move to another node.
//!
//! Several mechanisms move pods: the eviction from a lost node, the failover of a claim, stand-ins,
//! the handover of a stopping node, and rebalancing. Standby images prepare for a move, and
//! `coracle status` and `coracle down` predict one. If each had its own rule, a prediction could
//! differ from what then happens. So they all ask this module whether a pod may move, and only
//! decide for themselves when to act.
//!
//! [`reason_to_stay`] looks at one pod. [`staying_pods`] looks at several, whose replacements
//! compete for the room on the other nodes.

mod patience;
mod references;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::cluster::quota::{Quota, Usage, check_room};
use coracle_api::cluster::settings::KUBERNETES_TOLERATION;
use coracle_api::resources::{
    DEPLOYMENTS, NODES, POD_DISRUPTION_BUDGETS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    RESOURCE_QUOTAS, STATEFUL_SETS,
};
use coracle_api::storage::data::{DataVolume, Place, PodData, Source};
use coracle_api::typed::{
    Job, PersistentVolume, PersistentVolumeClaim, Pod, PodDisruptionBudget, Workload,
};
use coracle_api::well_known::MOVING_ANNOTATION;
use coracle_api::workload::end::PodEnd;
use coracle_api::workload::pod::{STATELESS, is_terminal};
use coracle_api::workload::taint::{Taint, UNSCHEDULABLE, tolerations_of};
use coracle_api::{Fields, Object, ObjectKey, Quantity};
use coracle_scheduler::Forecast;
pub use coracle_scheduler::Stay;
use coracle_store::View;
use serde_json::Value;

pub use self::patience::{Takeover, takeover};
pub(crate) use self::patience::{Toleration, is_isolated, patience};
use crate::batch::job::is_last_attempt;
use crate::node::NodeHealth;
use crate::object::{selecting, uncached_value_of};
use crate::pod::Move;
use crate::relocation::{allowed_surge, controller_of, pods_of, replicas_of};

/// Why a pod would leave its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The node has been silent for a moment. The pod is probably still running, so its replacement
    /// must be able to run beside it.
    Suspicion,
    /// The node does not respond. The pod may still be running, and cannot be stopped.
    Loss,
    /// The node's member is shutting down gracefully, and waits for its pods to move.
    Stop,
    /// Another node has returned, and could take some of the replicas. Nothing is wrong with the
    /// pod, so it only moves if that loses no files and no availability.
    Rebalancing,
}

/// Returns why a pod must stay on its node even if the other nodes have room, or `None` if it may
/// move.
///
/// A machine that seems lost may only be asleep, and then continues with its pods when it wakes up.
/// Evicting a pod that gets no working replacement therefore gains nothing. At best the pod has to
/// restart, and at worst the pod or its data is lost.
pub fn reason_to_stay(view: &View, pod: &Object, occasion: Occasion) -> Option<Stay> {
    let subject = Subject::new(view, pod);
    let reason = subject.data_left_behind();
    let reason = reason.or_else(|| subject.lack_of_replacement());
    reason.or_else(|| match occasion {
        Occasion::Suspicion => subject.lack_of_stand_in(),
        Occasion::Rebalancing => subject.cost_of_rebalancing(),
        // A replicated claim rejects the old pod's writes once it has failed over, so the
        // replacement does not have to wait until that pod has stopped.
        Occasion::Loss if subject.is_fenced() => subject.toleration(),
        Occasion::Stop if subject.is_fenced() => None,
        Occasion::Loss => subject.must_stop_first().or_else(|| subject.toleration()),
        Occasion::Stop => subject.lack_of_handover(),
    })
}

/// Predicts which pods would be left without a working replacement if `pods` left their node.
///
/// The result can include pods of other nodes, if a replacement would preempt them. The caller must
/// have removed the node of `pods` from `forecast`. The replacements that fit are added to
/// `forecast`, where they take up room in later calls.
pub fn staying_pods(
    view: &View,
    forecast: &mut Forecast<'_>,
    pods: &[&Object],
    occasion: Occasion,
) -> BTreeMap<ObjectKey, Stay> {
    let mut staying = BTreeMap::new();
    let mut leaving = Vec::new();
    for pod in pods {
        match reason_to_stay(view, pod, occasion) {
            Some(reason) => _ = staying.insert(pod.key().clone(), reason),
            None => leaving.push(pod.key().clone()),
        }
    }
    staying.append(&mut forecast.replace_all(leaving));

    // Only one node can write to a replicated claim, so the pods that share a claim must either all
    // move or all stay.
    let mut users: BTreeMap<ObjectKey, Vec<&ObjectKey>> = BTreeMap::new();
    for pod in pods {
        for volume in data_of(view, pod).lasting() {
            if let (Place::Replicated, Source::Claim(claim)) = (volume.place, &volume.source) {
                users.entry(claim.clone()).or_default().push(pod.key());
            }
        }
    }
    // A pod that stays because of one claim keeps its other claims on the node too, and with them
    // their pods. Repeat until no further claim is affected.
    while let Some(claim) = users
        .iter()
        .find(|(_, pods)| pods.iter().any(|pod| staying.contains_key(*pod)))
        .map(|(claim, _)| claim.clone())
    {
        for pod in users.remove(&claim).unwrap_or_default() {
            let reason = Stay::SharedClaim(Arc::clone(&claim.name));
            staying.entry(pod.clone()).or_insert(reason);
        }
    }
    staying
}

/// Returns a forecast of the cluster without `node`, and without the members that are already down.
pub(crate) fn forecast_without<'a>(view: &'a View, node: &str) -> Forecast<'a> {
    let mut forecast = Forecast::new(view).without(node);
    for key in view.list(&NODES, None).map(|other| other.key()) {
        let health = view.typed::<NodeHealth>(key);
        if *key.name != *node && health.is_some_and(|health| health.is_down_member()) {
            forecast = forecast.without(&key.name);
        }
    }
    forecast
}

/// Whether a deleted pod is [given up](PodEnd::GivenUp), and may be replaced although it might still
/// be running.
///
/// A deleted pod normally remains until its node confirms that it has stopped. A lost node cannot
/// do that, so a controller that waited for the pod would wait until the machine returns.
pub(crate) fn is_given_up(view: &View, pod: &Object) -> bool {
    pod.key().resource == PODS && may_be_given_up(view, pod) && view.end_of(pod) == PodEnd::GivenUp
}

/// Whether a pod has been deleted on a lost member, and only its patience speaks against giving it
/// up.
pub(crate) fn may_be_given_up(view: &View, pod: &Object) -> bool {
    let is_lost = |node: Arc<NodeHealth>| node.is_down_member() && node.evicts;
    if !pod.is_terminating() || !NodeHealth::under(view, pod).is_some_and(is_lost) {
        return false;
    }
    let subject = Subject::new(view, pod);
    subject.data_left_behind().is_none() && subject.must_stop_first().is_none()
}

/// Whether a move would leave the pod's data behind, or give that data a second writer.
pub fn is_bound_to_data(view: &View, pod: &Object) -> bool {
    Subject::new(view, pod).data_left_behind().is_some()
}

/// Whether a pod has neither been deleted nor finished. Only such a pod has to move when its node
/// is lost.
pub fn is_active(pod: &Object) -> bool {
    !pod.is_terminating() && !is_terminal(pod.attribute("status.phase"))
}

/// Whether another pod stands in for this one or is about to, because its node is suspect.
pub fn has_stand_in(pod: &Object) -> bool {
    const ANNOTATIONS: Fields = Fields::Only(&[("annotations", Fields::All)]);
    let head = pod.fields(Fields::Only(&[("metadata", ANNOTATIONS)]));
    let mark = Pod(&head).metadata().annotations().get(MOVING_ANNOTATION);
    let marked = mark.zip(pod.metadata().uid.as_ref());
    is_active(pod) && marked.and_then(|(mark, uid)| Move::of_mark(mark, uid)) == Some(Move::StandIn)
}

/// Returns where a stored pod keeps its data.
pub(crate) fn data_of(view: &View, pod: &Object) -> PodData {
    Subject::new(view, pod).data
}

/// Whether the quotas of its namespace would admit another pod like this one.
pub(crate) fn has_quota_for_another(view: &View, pod: &Object) -> bool {
    let usage = Usage::of(&PODS, &uncached_value_of(pod));
    let mut quotas = view.list(&RESOURCE_QUOTAS, Some(&pod.key().namespace));
    quotas.all(|stored| {
        let quota = view.decode::<Quota>(stored);
        if !quota.is_some_and(|quota| quota.covers(&usage)) {
            return true;
        }
        let value = stored.value(None);
        let status = &value["status"];
        let amounts = usage.amounts.iter();
        let charged: Vec<_> = amounts
            .filter(|(name, amount)| !status["hard"][*name].is_null() && **amount > Quantity::ZERO)
            .map(|(name, amount)| (name.clone(), *amount))
            .collect();
        check_room(&stored.key().name, status, &charged).is_ok()
    })
}

/// A pod about which a decision is made.
struct Subject<'a> {
    view: &'a View,
    pod: &'a Object,
    value: Value,
    data: PodData,
}

impl<'a> Subject<'a> {
    fn new(view: &'a View, pod: &'a Object) -> Self {
        let value = uncached_value_of(pod);
        let data = PodData::of(Pod(&value), |key| {
            Some(uncached_value_of(view.object(key)?))
        });
        Self {
            view,
            pod,
            value,
            data,
        }
    }

    /// Whether the pod uses a replicated claim. After a failover, such a claim rejects the writes
    /// of the old node, which is called fencing.
    fn is_fenced(&self) -> bool {
        let mut volumes = self.data.lasting();
        volumes.any(|volume| volume.place == Place::Replicated)
    }

    /// Returns the first volume whose data a replacement on another node could not reach, or could
    /// not write to safely.
    fn data_left_behind(&self) -> Option<Stay> {
        // The scheduler can bind a pod to a dead node that still looks ready. Such a pod has never
        // started, so it has written no data there.
        let is_pending = self.pod.attribute("status.phase") == "Pending";
        if is_pending && Pod(&self.value).status().start_time().is_none() {
            return None;
        }
        self.data.lasting().find_map(|volume| {
            let DataVolume { source, place, .. } = volume;
            match (place, source) {
                (Place::Nowhere | Place::Replicated, _) => None,
                (_, Source::HostPath(path)) => Some(Stay::HostPath(path.clone())),
                (_, Source::Claim(claim)) if self.is_on_another_node(claim) => None,
                (Place::Machine, Source::Claim(claim)) => {
                    Some(Stay::LocalClaim(Arc::clone(&claim.name)))
                }
                (Place::Shared, Source::Claim(claim)) => {
                    Some(Stay::Unfenced(Arc::clone(&claim.name)))
                }
            }
        })
    }

    /// Whether a local claim is no longer on the pod's node, because it was moved or restored to
    /// another one. The pod then has to move in order to reach its data.
    fn is_on_another_node(&self, claim: &ObjectKey) -> bool {
        let claim = self.view.typed::<Value>(claim);
        let key = claim.and_then(|claim| PersistentVolumeClaim(&claim).volume_key());
        let volume = key.and_then(|key| self.view.typed::<Value>(&key));
        volume.is_some_and(|volume| {
            let node = PersistentVolume(&volume).local_node();
            node.is_some_and(|node| node != self.pod.attribute("spec.nodeName"))
        })
    }

    /// Returns why the pod's controller would create no replacement for another node, or why the
    /// replacement could not start.
    fn lack_of_replacement(&self) -> Option<Stay> {
        let Some(owner) = controller_of(self.view, self.pod) else {
            return Some(Stay::NoController);
        };
        let owner = uncached_value_of(owner);
        let template = Workload(&owner).spec().template().spec();
        if !template.node_name().is_empty() {
            return Some(Stay::NamedNode);
        }
        if self.is_owned_by("Job") && is_last_attempt(Job(&owner), Pod(&self.value)) {
            return Some(Stay::LastAttempt);
        }
        // A custom controller may have no template. Its next pod is then assumed to be like this one.
        let spec = template.present().unwrap_or(Pod(&self.value).spec());
        references::first_missing(self.view, &self.pod.key().namespace, spec)
    }

    fn is_owned_by(&self, kind: &str) -> bool {
        let owner = self.pod.metadata().controller();
        owner.is_some_and(|owner| owner.kind == kind)
    }

    /// Returns a reason if the controller replaces the pod only after it has stopped, which a lost
    /// node cannot confirm. That applies to a StatefulSet, and to a Job with
    /// `podReplacementPolicy: Failed`.
    fn must_stop_first(&self) -> Option<Stay> {
        let waits_for_exit = |job: &Object| {
            Job(&uncached_value_of(job)).spec().pod_replacement_policy() == Some("Failed")
        };
        let waits = self.is_owned_by("StatefulSet")
            || (self.is_owned_by("Job")
                && controller_of(self.view, self.pod).is_some_and(waits_for_exit));
        waits.then_some(Stay::MustStopFirst)
    }

    /// Returns a reason if the pod tolerates a lost node for longer than the default, which means
    /// that its author wants it to stay there.
    fn toleration(&self) -> Option<Stay> {
        let default = KUBERNETES_TOLERATION.max(self.view.settings().pod_toleration());
        match Toleration::of_lost_node(self.view, self.pod) {
            Toleration::Default => None,
            Toleration::Own(time) => (time > default).then_some(Stay::LongToleration(time)),
            Toleration::Unlimited => Some(Stay::NeverEvicted),
        }
    }

    /// Whether a second pod is known to do no harm beside this one, and to hold nothing that its
    /// deletion would lose.
    ///
    /// A workload with several replicas has to cope with both already. A single replica may be a
    /// queue in memory, or a script that must run once, unless its node reports that it is not.
    fn runs_well_twice(&self, set: &Object) -> bool {
        // During a rollout, a set has only some of its Deployment's replicas.
        let workload = controller_of(self.view, set).unwrap_or(set);
        let is_stateless =
            |pod: &Value| Pod(pod).status().conditions().of_type(STATELESS).is_true();
        // The new pod of a rollout may be bound to a machine that has just died. It has served
        // nobody, and only its predecessor can say what kind of program it is.
        let succeeds_stateless = || {
            let mut siblings = pods_of(self.view, workload).into_iter();
            Pod(&self.value).status().start_time().is_none()
                && siblings.any(|pod| is_stateless(&uncached_value_of(pod)))
        };
        replicas_of(workload) > 1
            || (!self.data.has_empty_dir && (is_stateless(&self.value) || succeeds_stateless()))
    }

    /// Returns why the pod cannot get a stand-in. A stand-in runs at the same time as the pod, so
    /// the two must not share data, and the workload and the quotas must allow an extra pod.
    fn lack_of_stand_in(&self) -> Option<Stay> {
        if self.data.place() != Place::Nowhere {
            return Some(Stay::HasFiles);
        }
        let set = controller_of(self.view, self.pod);
        let Some(set) = set.filter(|set| allowed_surge(self.view, set) > 0) else {
            return Some(Stay::NoSurge);
        };
        if !self.runs_well_twice(set) {
            return Some(Stay::MayHaveState);
        }
        self.toleration()
            .or_else(|| (!has_quota_for_another(self.view, self.pod)).then_some(Stay::Quota))
    }

    /// Returns why the pod cannot be replaced ahead of its node's shutdown.
    fn lack_of_handover(&self) -> Option<Stay> {
        if self.toleration() == Some(Stay::NeverEvicted) {
            return Some(Stay::NeverEvicted);
        }
        // A Job would count the deleted pod as a failure, and we cannot know how a custom
        // controller would react.
        let kinds = [REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS];
        let owner = controller_of(self.view, self.pod);
        let is_replica = owner.is_some_and(|owner| kinds.contains(&owner.key().resource));
        // The replacement of a pod that tolerates a cordon could be placed on the same node.
        let cordon = Taint::no_schedule(UNSCHEDULABLE);
        (!is_replica || cordon.is_tolerated(&tolerations_of(self.pod)))
            .then_some(Stay::NotHandedOver)
    }

    /// Returns what could be lost by moving a healthy pod only to spread the replicas.
    fn cost_of_rebalancing(&self) -> Option<Stay> {
        let view = self.view;
        if self.data != PodData::default() {
            return Some(Stay::HasFiles);
        }
        // The template of a Deployment's ReplicaSet does not change, so the replacement is like the
        // old pod. The template of any other set may have been edited since the pod was created,
        // and the replacement would then roll out that change unasked.
        let is_running_deployment = |owner: &Object| {
            owner.key().resource == DEPLOYMENTS
                && !Workload(&uncached_value_of(owner)).spec().paused()
        };
        let may_surge = |set: &Object| {
            controller_of(view, set).is_some_and(is_running_deployment)
                && allowed_surge(view, set) > 0
        };
        if !controller_of(view, self.pod).is_some_and(may_surge) {
            return Some(Stay::NoSurge);
        }
        // A budget whose status is older than its spec may allow fewer disruptions than it says.
        let forbids = |budget: &Arc<Object>| {
            let value = budget.value(None);
            let status = PodDisruptionBudget(&value).status();
            status.disruptions_allowed() <= 0
                || status.observed_generation() < budget.metadata().generation
        };
        let budgets = selecting(view, &POD_DISRUPTION_BUDGETS, self.pod);
        if budgets
            .iter()
            .filter_map(|key| view.object(key))
            .any(forbids)
        {
            return Some(Stay::Budget);
        }
        (!has_quota_for_another(view, self.pod)).then_some(Stay::Quota)
    }
}
