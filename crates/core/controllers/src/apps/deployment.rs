//! Deployments: rollouts from one pod template to the next, through ReplicaSets.
//!
//! Each reconcile advances the rollout by one step and reports its status. It never takes two
//! steps, because the next one depends on the result of this one. The rules follow
//! <https://kubernetes.io/docs/concepts/workloads/controllers/deployment/>.

use std::sync::Arc;

use coracle_api::resources::{DEPLOYMENT, DEPLOYMENTS, NODES, PODS, REPLICA_SETS};
use coracle_api::typed::{Workload, WorkloadSpec, WorkloadStatus};
use coracle_api::workload::pod::is_terminal;
use coracle_api::{Fields, Object, ObjectKey};
use coracle_base::{Collect as _, OrderBy as _};
use coracle_store::{ORPHANED_IN, View};
use serde_json::{Value, json};

use crate::node_lifecycle::taint_eviction::given_up_pods;
use crate::object::{
    conditions_of, controller_key, controller_reference, notice, owner_references, patch,
    selector_of, uncached_value_of, warning,
};
use crate::workload::owners_of;
use crate::{Action, Context, Controller, Failure, Outcome, Verb, Watch};

mod revision;
mod rollout;
mod scale;
mod status;

pub(crate) use self::rollout::surge_and_unavailable;

#[derive(Debug, Default)]
pub(crate) struct DeploymentController;

impl Controller for DeploymentController {
    fn name(&self) -> &'static str {
        "deployment-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(DEPLOYMENTS),
            Watch::of(REPLICA_SETS, |view, set| {
                owners_of(view, set, &DEPLOYMENTS, "Deployment")
            }),
            Watch::of_metadata(PODS, recreating_deployment_of_pod).when(|old, new| {
                // A deleted pod is given up by a change of its status.
                is_terminal(new.attribute("status.phase"))
                    || new.is_terminating()
                    || old.metadata() != new.metadata()
            }),
            Watch::of_latest(NODES, |view, node| {
                let pods = given_up_pods(view, node).into_iter();
                pods.flat_map(|pod| recreating_deployment_of_pod(view, pod))
                    .collect()
            }),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(object) = context.view.object(key) else {
            return Outcome::default();
        };
        let value = uncached_value_of(object);
        if selector_of(&value).is_everything() {
            return reject_empty_selector(object, &value);
        }
        let (sets, claims) = claim(context.view, object, &value);
        // Settle ownership first. The rollout continues once the view includes these patches.
        if !claims.is_empty() {
            return claims.into();
        }
        let mut rollout = Rollout::new(context, object, &value, sets);
        rollout.step();
        rollout.outcome()
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        match failure.verb {
            Verb::Create => Some(warning(
                object,
                status::CREATE_ERROR,
                status::create_error(failure),
            )),
            _ => failure.warning(object),
        }
    }
}

/// Maps a pod to its Deployment if that uses `Recreate`. Only this strategy waits for pods; the
/// others rely on the ReplicaSets' status.
fn recreating_deployment_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    const STRATEGY: Fields = Fields::Only(&[("spec", Fields::Only(&[("strategy", Fields::All)]))]);
    let recreating = || {
        let set = view.by_uid(&pod.metadata().controller()?.uid)?;
        let key = controller_key(set, &DEPLOYMENTS, "Deployment")?;
        let deployment = view.object(&key)?.fields(STRATEGY);
        (recreates(&deployment)).then_some(key)
    };
    recreating().into_iter().collect()
}

fn recreates(deployment: &Value) -> bool {
    Workload(deployment).spec().strategy().r#type() == "Recreate"
}

fn reject_empty_selector(object: &Object, value: &Value) -> Outcome {
    let message = "This deployment is selecting all pods. A non-empty selector is required.";
    let mut actions = vec![warning(object, "SelectingAll", message)];
    if Workload(value).status().observed_generation() < object.metadata().generation {
        actions.push(patch(
            object,
            Some("status"),
            json!({"status": {"observedGeneration": object.metadata().generation}}),
        ));
    }
    actions.into()
}

/// Returns the Deployment's ReplicaSets, oldest first, and the patches that adopt matching orphans
/// and release sets that no longer match.
fn claim(view: &View, object: &Object, value: &Value) -> (Vec<ReplicaSet>, Vec<Action>) {
    let selector = selector_of(value);
    let own = &object.metadata().uid;
    let is_terminating = object.is_terminating();
    let mut sets = Vec::new();
    let mut claims = Vec::new();
    for set in claimable(view, object) {
        let metadata = set.metadata();
        let matches = || selector.matches(&metadata.labels);
        let without_own =
            || owner_references(set, |reference| Some(&reference.uid) != own.as_ref(), None);
        match metadata.controller() {
            Some(reference) if Some(&reference.uid) != own.as_ref() => {}
            Some(_) if matches() => sets.push(ReplicaSet::of(set)),
            Some(_) => claims.push(patch(
                set,
                None,
                json!({"metadata": {"ownerReferences": without_own()}}),
            )),
            None if !matches() || is_terminating || metadata.deletion_timestamp.is_some() => {}
            None => {
                let own = controller_reference(object, &DEPLOYMENT);
                let references = owner_references(set, |_| true, Some(own));
                claims.push(patch(
                    set,
                    None,
                    json!({"metadata": {"ownerReferences": references}}),
                ));
            }
        }
    }
    sets.order_by_key(|set| {
        (
            set.object.metadata().creation_timestamp,
            set.object.key().clone(),
        )
    });
    (sets, claims)
}

/// Returns the ReplicaSets that a Deployment owns and the orphans of its namespace, in name order.
/// The namespace may have thousands of other sets.
fn claimable<'a>(view: &'a View, object: &Object) -> Vec<&'a Arc<Object>> {
    let namespace = &object.key().namespace;
    let uid = object.metadata().uid.as_ref();
    let owned = uid
        .into_iter()
        .flat_map(|uid| view.owned_by(uid))
        .filter(|set| set.key().resource == REPLICA_SETS && set.key().namespace == *namespace);
    let orphans = view.indexed(&REPLICA_SETS, ORPHANED_IN, namespace);
    // A set with an owner that is not its controller is in both lists.
    let by_key = owned
        .chain(orphans)
        .map(|set| (set.key(), set))
        .collect_map();
    by_key.into_values().collect()
}

/// A ReplicaSet of the Deployment.
#[derive(Clone, Debug)]
struct ReplicaSet {
    object: Arc<Object>,
    value: Arc<Value>,
    /// `spec.replicas` as stored.
    replicas: i64,
    /// The `spec.replicas` that this reconcile wants.
    target: i64,
}

impl ReplicaSet {
    fn of(object: &Arc<Object>) -> Self {
        let value = Arc::new(uncached_value_of(object));
        let replicas = Workload(&value).spec().replicas().unwrap_or(1);
        Self {
            object: Arc::clone(object),
            value,
            replicas,
            target: replicas,
        }
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        Workload(&self.value).metadata().annotations().get(name)
    }

    fn status(&self) -> WorkloadStatus<'_> {
        Workload(&self.value).status()
    }

    /// Returns the number of available pods that will remain. After a set is scaled down, its
    /// status still counts the pods that it is about to delete.
    fn available(&self) -> i64 {
        self.status().available_replicas().min(self.replicas)
    }
}

/// One reconcile of a deployment.
#[derive(Debug)]
struct Rollout<'a> {
    context: Context<'a>,
    object: &'a Object,
    value: &'a Value,
    /// Every set, oldest first.
    sets: Vec<ReplicaSet>,
    /// The index of the set that has the Deployment's current template.
    new: Option<usize>,
    replicas: i64,
    max_surge: i64,
    max_unavailable: i64,
    conditions: Vec<Value>,
    actions: Vec<Action>,
    /// The patch of the Deployment's own revision annotation, which is sent last.
    numbering: Option<Action>,
    /// The set whose creation the status announces.
    announced: Option<ObjectKey>,
    outcome: Outcome,
}

impl<'a> Rollout<'a> {
    fn new(
        context: Context<'a>,
        object: &'a Object,
        value: &'a Value,
        sets: Vec<ReplicaSet>,
    ) -> Self {
        let replicas = Workload(value).spec().replicas().unwrap_or(1);
        let (max_surge, max_unavailable) = surge_and_unavailable(value, replicas);
        let new = sets
            .iter()
            .position(|set| revision::same_template(&set.value, value));
        let conditions = conditions_of(value);
        Self {
            context,
            object,
            value,
            sets,
            new,
            replicas,
            max_surge,
            max_unavailable,
            conditions,
            actions: Vec::new(),
            numbering: None,
            announced: None,
            outcome: Outcome::default(),
        }
    }

    /// Advances the rollout by one step and reports the resulting status.
    fn step(&mut self) {
        if self.object.is_terminating() {
            return self.report();
        }
        self.note_pause();
        if self.is_paused() || self.was_scaled() {
            self.keep_revisions(false);
            self.scale();
            if self.is_paused() {
                self.clean_up();
            }
            self.apply_targets();
            return self.report();
        }
        if recreates(self.value) {
            self.recreate();
        } else {
            self.roll();
        }
    }

    fn spec(&self) -> WorkloadSpec<'a> {
        Workload(self.value).spec()
    }

    /// The sum of one count over the statuses of all sets.
    fn sum<'s>(&'s self, count: impl Fn(WorkloadStatus<'s>) -> i64) -> i64 {
        self.sets.iter().map(|set| count(set.status())).sum()
    }

    fn is_paused(&self) -> bool {
        self.spec().paused()
    }

    /// Whether a set with pods was sized for a different replica count than the Deployment now has.
    fn was_scaled(&self) -> bool {
        let desired = self.replicas;
        self.sets.iter().filter(|set| set.replicas > 0).any(|set| {
            set.annotation(revision::DESIRED)
                .and_then(|text| text.parse::<i64>().ok())
                .is_some_and(|n| n != desired)
        })
    }

    fn old(&self) -> impl Iterator<Item = usize> + use<> {
        let new = self.new;
        (0..self.sets.len()).filter(move |index| Some(*index) != new)
    }

    /// The desired pods of all sets together.
    fn total(&self) -> i64 {
        self.sets.iter().map(|set| set.target).sum()
    }

    /// Patches the sets whose size changes, and records the annotations that later distinguish
    /// scaling from a rollout.
    fn apply_targets(&mut self) {
        let mut actions = Vec::new();
        for set in &self.sets {
            let annotations = self.size_annotations();
            let stale = set.target > 0
                && annotations
                    .as_object()
                    .into_iter()
                    .flatten()
                    .any(|(name, value)| set.annotation(name) != value.as_str());
            if set.target == set.replicas && !stale {
                continue;
            }
            let body =
                json!({"metadata": {"annotations": annotations}, "spec": {"replicas": set.target}});
            actions.push(patch(&set.object, None, body));
            if set.target != set.replicas {
                actions.push(self.scaling_event(set.object.key(), set.replicas, set.target));
            }
        }
        self.actions.extend(actions);
    }

    fn size_annotations(&self) -> Value {
        let max = self.replicas + self.max_surge;
        json!({revision::DESIRED: self.replicas.to_string(), revision::MAX: max.to_string()})
    }

    fn scaling_event(&self, set: &ObjectKey, from: i64, to: i64) -> Action {
        let direction = if to > from { "up" } else { "down" };
        let message = format!(
            "Scaled {direction} replica set {} from {from} to {to}",
            set.name
        );
        notice(self.object, "ScalingReplicaSet", message).after([set.clone()])
    }

    fn deadline(&self) -> Option<std::time::Duration> {
        let seconds = u64::try_from(self.spec().progress_deadline_seconds()?).ok()?;
        // As in Kubernetes, `i32::MAX` means no deadline.
        (seconds != i32::MAX as u64).then(|| std::time::Duration::from_secs(seconds))
    }

    fn outcome(mut self) -> Outcome {
        self.outcome.actions = self.actions;
        self.outcome.actions.extend(self.numbering);
        self.outcome
    }

    /// Returns the subject of condition messages: the new set, or the Deployment if there is none
    /// yet.
    fn subject(&self) -> String {
        match self.new {
            Some(index) => format!("ReplicaSet {:?}", self.sets[index].object.key().name),
            None => format!("Deployment {:?}", self.object.key().name),
        }
    }
}

#[cfg(test)]
mod tests;
