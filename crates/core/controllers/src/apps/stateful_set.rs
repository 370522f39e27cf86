//! StatefulSets: pods with stable names and claims, created, deleted and updated in the order of
//! their ordinals.
//!
//! A pod is replaced only when its object is gone, so two pods never share an identity.
//! Source of the rules: <https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/>.

mod claims;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use coracle_api::phrases;
use coracle_api::resources::{
    CONTROLLER_REVISIONS, PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SET, STATEFUL_SETS,
};
use coracle_api::typed::{Pod, Workload, WorkloadSpec};
use coracle_api::well_known::CONTROLLER_REVISION_LABEL;
use coracle_api::{Object, ObjectKey};
use coracle_base::Collect as _;
use coracle_store::View;
use serde_json::{Value, json};

use crate::manager::ACTIONS_MAX;
use crate::object::{controller_key, count, label, patch, warning};
use crate::pod::PodEntry;
use crate::workload::slotted::{Kind, Round, Slotted};
use crate::workload::{BATCH_MAX, Batches, Revision, owners_of};
use crate::{Action, Context, Controller, Failure, Outcome, Verb, Watch};

const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

const KIND: Kind = Kind {
    gvk: STATEFUL_SET,
    hash_label: "controller.kubernetes.io/hash",
    label_of: Revision::name,
    is_member: |set, pod| split(pod.key()).is_some_and(|(name, _)| *name == *set.key().name),
    slot_of: |_, entry| entry.object.key().name.to_string(),
    failed_reason: "RecreatingFailedPod",
};

#[derive(Debug, Default)]
pub(crate) struct StatefulSetController(Slotted);

impl Controller for StatefulSetController {
    fn name(&self) -> &'static str {
        "statefulset-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(STATEFUL_SETS),
            Watch::of_metadata(PODS, sets_of_pod),
            Watch::of(CONTROLLER_REVISIONS, |view, revision| {
                owners_of(view, revision, &STATEFUL_SETS, "StatefulSet")
            }),
            Watch::of(PERSISTENT_VOLUME_CLAIMS, claims::sets_of),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        self.0
            .reconcile(&KIND, context, key, |round, batches, actions| {
                let set = Ordinals::of(round);
                let updates = set.retain_claims().chain(set.restore_labels());
                actions.extend(context.refusals.pick(updates, BATCH_MAX, Action::target));
                batches.delete(&set.to_delete(), context.refusals, actions);
                set.create(batches, actions);
                set.status()
            })
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        let set = &object.key().name;
        let target = &failure.target;
        let subject = match split(target) {
            Some(_) if target.resource == PODS => format!("Pod {}", target.name),
            Some((_, ordinal)) if target.resource == PERSISTENT_VOLUME_CLAIMS => {
                format!("Claim {} for Pod {set}-{ordinal}", target.name)
            }
            _ => return failure.warning(object),
        };
        let verb = match failure.verb {
            Verb::Create => "create",
            Verb::Delete => "delete",
            _ => "update",
        };
        let message = format!(
            "{verb} {subject} in StatefulSet {set} failed error: {}",
            failure.status.message
        );
        Some(warning(object, failure.describe().0, message))
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.0.forget(key);
    }
}

/// Splits a name such as `web-2` into its prefix and ordinal.
fn split(key: &ObjectKey) -> Option<(&str, i64)> {
    let (start, digits) = key
        .name
        .rsplit_once('-')
        .filter(|(_, digits)| *digits == "0" || !digits.starts_with('0'))?;
    Some((start, digits.parse::<u32>().ok()?.into()))
}

fn set_named(view: &View, namespace: &str, name: &str) -> Option<ObjectKey> {
    Some(ObjectKey::new(STATEFUL_SETS, namespace, name)).filter(|key| view.object(key).is_some())
}

/// Maps a pod to its controlling set, and to the set that needs the pod's name.
fn sets_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let named = split(pod.key()).and_then(|(name, _)| set_named(view, &pod.key().namespace, name));
    named
        .into_iter()
        .chain(controller_key(pod, &STATEFUL_SETS, "StatefulSet"))
        .collect()
}

/// A set with its pods by ordinal.
struct Ordinals<'a> {
    round: &'a Round<'a>,
    spec: WorkloadSpec<'a>,
    pods: BTreeMap<i64, &'a PodEntry>,
    /// The desired ordinals. There may be two billion, so every iteration must stop at the first
    /// missing pods.
    range: Range<i64>,
    /// The ordinals below this one stay at the current revision.
    partition: i64,
    /// The revision of the last complete rollout.
    current: &'a Revision,
    is_ordered: bool,
}

impl<'a> Ordinals<'a> {
    fn of(round: &'a Round<'a>) -> Self {
        let spec = Workload(round.set.value).spec();
        let status = Workload(round.set.value).status();
        let start = spec.ordinals().start();
        let current = round.history.older.iter().find(|revision| {
            status.current_revision() == revision.name() && Pod(revision.template()).spec().exists()
        });
        Self {
            round,
            spec,
            pods: round
                .pods
                .iter()
                .filter_map(|entry| Some((split(entry.object.key())?.1, entry)))
                .collect_map(),
            range: start..start + spec.replicas().unwrap_or(1),
            partition: start
                + spec
                    .update_strategy()
                    .rolling_update()
                    .partition()
                    .unwrap_or(0),
            current: current.unwrap_or(&round.history.newest),
            is_ordered: spec.pod_management_policy() != "Parallel",
        }
    }

    fn pod_key(&self, ordinal: i64) -> ObjectKey {
        let set = self.round.set.object.key();
        ObjectKey::new(PODS, &set.namespace, &format!("{}-{ordinal}", set.name))
    }

    fn is_available(&self, ordinal: i64) -> bool {
        self.pods
            .get(&ordinal)
            .is_some_and(|entry| self.round.is_available(entry))
    }

    fn first_unavailable(&self) -> Option<i64> {
        self.range
            .clone()
            .find(|ordinal| !self.is_available(*ordinal))
    }

    fn to_delete(&self) -> Vec<PodEntry> {
        let mut surplus: Vec<i64> = self
            .pods
            .keys()
            .copied()
            .filter(|ordinal| !self.range.contains(ordinal))
            .collect();
        let ordinals = if !self.is_ordered {
            surplus.extend(self.next_to_update());
            surplus
        } else if self.first_unavailable().is_some() {
            // `OrderedReady` neither scales down nor updates while a desired pod is unavailable.
            Vec::new()
        } else if let Some(highest) = surplus.pop() {
            // Pods are deleted from the highest ordinal down. If that pod is unavailable, it is
            // deleted only while all other surplus pods are available.
            let may_go = self.is_available(highest)
                || surplus.iter().all(|ordinal| self.is_available(*ordinal));
            Vec::from_iter(may_go.then_some(highest))
        } else {
            Vec::from_iter(self.next_to_update())
        };
        let pods = ordinals
            .iter()
            .rev()
            .map(|ordinal| self.pods[ordinal])
            .filter(|entry| entry.is_active());
        // A claim must get its owner before its pod is deleted. The write to the claim triggers
        // another reconcile.
        let may_go = |entry: &&PodEntry| {
            split(entry.object.key()).is_none_or(|(_, ordinal)| self.has_right_owners(ordinal))
        };
        self.round
            .terminated
            .iter()
            .chain(pods)
            .filter(may_go)
            .cloned()
            .collect()
    }

    /// Returns the highest outdated ordinal, once all pods above it are available. Both management
    /// policies update one pod at a time.
    fn next_to_update(&self) -> Option<i64> {
        if self.spec.update_strategy().r#type() == "OnDelete" {
            return None;
        }
        for ordinal in (self.partition..self.range.end).rev() {
            if !is_of(self.pods.get(&ordinal)?, &self.round.history.newest) {
                return Some(ordinal);
            }
            if !self.is_available(ordinal) {
                break;
            }
        }
        None
    }

    fn create(&self, batches: &mut Batches, actions: &mut Vec<Action>) {
        let set = &self.round.set;
        let open = match self.first_unavailable() {
            None => return,
            Some(first) if self.is_ordered => first..first + 1,
            Some(first) => first..self.range.end,
        };
        let mut blocker = None;
        let mut creations = Vec::new();
        let free = open
            .filter(|ordinal| !self.pods.contains_key(ordinal))
            .filter(|ordinal| {
                let Some(reason) = self.blocker(*ordinal) else {
                    return true;
                };
                blocker.get_or_insert_with(|| {
                    phrases::pod_waits(&self.pod_key(*ordinal).name, &reason)
                });
                false
            });
        batches.create(
            set.object,
            set.selected(free.map(|ordinal| self.new_pod(ordinal))),
            &mut creations,
        );
        actions.extend(blocker.map(|message| warning(set.object, "FailedCreate", message)));
        // An unscheduled pod may be waiting for a claim that was deleted after the pod was created.
        let unplaced = self
            .pods
            .range(self.range.clone())
            .filter_map(|(ordinal, entry)| {
                (entry.is_active() && entry.pod.spec.node_name.is_empty()).then_some(*ordinal)
            });
        let new = creations
            .iter()
            .filter_map(|action| Some(split(action.target())?.1));
        let claims = unplaced
            .chain(new)
            .flat_map(|ordinal| self.missing_claims(ordinal));
        let claims: Vec<Action> = claims.take(ACTIONS_MAX).collect();
        // A truncated list may lack claims of the new pods, so those pods wait for the next
        // reconcile.
        if claims.len() == ACTIONS_MAX {
            creations.clear();
        }
        actions.extend(claims);
        actions.extend(creations.into_iter().filter_map(|pod| {
            let (_, ordinal) = split(pod.target())?;
            Some(pod.after(self.claims(ordinal).map(|(_, claim)| claim)))
        }));
    }

    /// Returns the reason why the pod for an ordinal cannot be created now, if any.
    fn blocker(&self, ordinal: i64) -> Option<String> {
        if self
            .round
            .context
            .view
            .object(&self.pod_key(ordinal))
            .is_some()
        {
            return Some("a pod that does not belong to this StatefulSet has its name".into());
        }
        Some(format!(
            "its claim {} is being deleted",
            self.terminating_claim(ordinal)?.name
        ))
    }

    fn new_pod(&self, ordinal: i64) -> (ObjectKey, Value) {
        let revision = if ordinal < self.partition {
            self.current
        } else {
            &self.round.history.newest
        };
        let set = &self.round.set;
        let key = self.pod_key(ordinal);
        let mut pod = set.pod_of(
            revision.template(),
            &format!("{}-", set.object.key().name),
            &key.name,
        );
        let labels = &mut pod["metadata"]["labels"];
        labels[NAME_LABEL] = (*key.name).into();
        labels[INDEX_LABEL] = ordinal.to_string().into();
        labels[CONTROLLER_REVISION_LABEL] = revision.name().into();
        pod["spec"]["hostname"] = (*key.name).into();
        pod["spec"]["subdomain"] = self.spec.service_name().into();
        pod["spec"]["volumes"] = self.volumes(Pod(&pod).spec().volumes(), ordinal);
        (key, pod)
    }

    /// Restores the identity labels of adopted or edited pods. A Service can select a single pod by
    /// them.
    fn restore_labels(&self) -> impl Iterator<Item = Action> {
        let wrong = self
            .pods
            .iter()
            .filter(|(_, entry)| *label(&entry.object, NAME_LABEL) != *entry.object.key().name);
        wrong.map(|(ordinal, entry)| {
            let labels =
                json!({NAME_LABEL: &*entry.object.key().name, INDEX_LABEL: ordinal.to_string()});
            patch(&entry.object, None, json!({"metadata": {"labels": labels}}))
        })
    }

    fn status(&self) -> Value {
        let newest = &self.round.history.newest;
        let pods = |counts: &dyn Fn(&PodEntry) -> bool| {
            self.round
                .pods
                .iter()
                .filter(|entry| entry.is_active() && counts(entry))
                .count() as i64
        };
        let ready = pods(&|entry| entry.pod.is_ready());
        let updated = pods(&|entry| is_of(entry, newest));
        let is_complete =
            [self.pods.len() as i64, ready, updated] == [self.range.end - self.range.start; 3];
        let current = if is_complete { newest } else { self.current };
        json!({
            "replicas": self.pods.len(),
            "readyReplicas": count(ready),
            "availableReplicas": pods(&|entry| self.round.is_available(entry)),
            "currentReplicas": count(pods(&|entry| is_of(entry, current))),
            "updatedReplicas": count(updated),
            "currentRevision": current.name(),
            "updateRevision": newest.name(),
            "collisionCount": Workload(self.round.set.value).status().collision_count().unwrap_or(0),
        })
    }
}

fn is_of(entry: &PodEntry, revision: &Revision) -> bool {
    label(&entry.object, CONTROLLER_REVISION_LABEL) == revision.name()
}
