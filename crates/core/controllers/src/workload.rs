//! Logic shared by all controllers of pods: adoption and release, slow-start creation, deletion by
//! rank, and revisions.
//!
//! Batches of new pods double in size as long as the API server rejects none, so an invalid
//! template costs only one request at a time. The Events for created and deleted pods are emitted
//! in the next reconcile, when the result is known.

pub(crate) mod history;
mod hold;
mod rank;
pub(crate) mod slotted;

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::{POD, PODS, STATEFUL_SET};
use coracle_api::typed::{Workload, seconds};
use coracle_api::{GroupResource, Gvk, LabelSelector, Metadata, Object, ObjectKey};
use coracle_base::{OrderBy as _, Rng};
use coracle_store::View;
use serde_json::{Value, json};

pub(crate) use self::history::{History, Revision, template_hash};
pub(crate) use self::hold::Hold;
pub(crate) use self::rank::pods_to_delete;
use crate::manager::ACTIONS_MAX;
use crate::object::{
    controller_key, controller_reference, delete, finalizers, from_template, notice,
    owner_references, patch, selecting, selector_of,
};
use crate::pod::PodEntry;
use crate::pod_index::members;
use crate::{Action, Context, PodIndex, Refusals, Verb};

/// The maximum number of pods created or deleted at once. Together with their Events, they fill the
/// manager's limit of actions per key.
pub(crate) const BATCH_MAX: usize = 50;
/// The maximum size of a batch of pods in bytes, estimated from the size of their owner. All other
/// clients' writes wait behind a batch.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// The minimum pause between two reconciles of a workload, per pod. It limits the share of time
/// that a large workload takes.
pub(crate) const REST_PER_POD: Duration = Duration::from_micros(20);
/// The maximum length of a pod name's prefix, so that it is still a valid hostname with five random
/// characters appended.
pub(crate) const PREFIX_MAX: usize = 58;

/// Returns the workloads affected by a change to a pod: its controller, or the candidates to adopt
/// it.
pub(crate) fn owners_of(
    view: &View,
    pod: &Object,
    resource: &GroupResource,
    kind: &str,
) -> Vec<ObjectKey> {
    if pod.metadata().controller().is_some() {
        return controller_key(pod, resource, kind).into_iter().collect();
    }
    if pod.metadata().labels.is_empty() {
        Vec::new()
    } else {
        selecting(view, resource, pod)
    }
}

/// How long a pod has to be ready before it is available.
pub(crate) fn min_ready(set: &Value) -> Duration {
    seconds(Workload(set).spec().min_ready_seconds())
}

/// Resolves a count, or a percentage of `all` rounded up or down. Returns `None` if the value is
/// absent.
pub(crate) fn share(value: &Value, all: i64, rounds_up: bool) -> Option<i64> {
    let Some(text) = value.as_str() else {
        return value.as_i64();
    };
    let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
    // Clamp to an int32, like any replica count, so that the sum or product of two results cannot
    // overflow.
    let hundredths = percent.saturating_mul(all).min(i64::from(i32::MAX) * 100);
    Some((hundredths + if rounds_up { 99 } else { 0 }).div_euclid(100))
}

/// An object that owns others. The methods about pods read its `spec.selector` and `spec.template`.
#[derive(Debug)]
pub(crate) struct Owner<'a> {
    pub(crate) object: &'a Object,
    pub(crate) value: &'a Value,
    pub(crate) gvk: Gvk,
    /// The finalizer to add to each of the owner's pods.
    pub(crate) finalizer: Option<&'static str>,
}

impl Owner<'_> {
    /// Returns the owner's pods, including terminated and terminating ones. Adds actions that adopt
    /// matching orphans and release pods that no longer match.
    pub(crate) fn claim(&self, index: &PodIndex, actions: &mut Vec<Action>) -> Vec<PodEntry> {
        self.claim_where(index, |_| true, PodEntry::is_active, actions)
    }

    /// Returns only the actions of [`Self::claim`], without visiting the pods that the owner keeps.
    pub(crate) fn claims(&self, index: &PodIndex) -> Vec<Action> {
        self.transfers(
            index,
            &selector_of(self.value),
            Vec::new(),
            PodEntry::is_active,
        )
    }

    fn claim_where(
        &self,
        index: &PodIndex,
        is_member: impl Fn(&Object) -> bool,
        may_adopt: fn(&PodEntry) -> bool,
        actions: &mut Vec<Action>,
    ) -> Vec<PodEntry> {
        let selector = selector_of(self.value);
        let matching = index
            .controlled_by(self.object)
            .into_iter()
            .filter(|(labels, _)| selector.matches(labels));
        let (pods, strangers): (Vec<_>, Vec<_>) = members(matching)
            .into_iter()
            .partition(|entry| is_member(&entry.object));
        actions.extend(self.transfers(index, &selector, strangers, |entry| {
            is_member(&entry.object) && may_adopt(entry)
        }));
        pods
    }

    /// Releases `pods` and each pod that no longer matches, and adopts matching orphans.
    fn transfers(
        &self,
        index: &PodIndex,
        selector: &LabelSelector,
        mut pods: Vec<PodEntry>,
        may_adopt: impl Fn(&PodEntry) -> bool,
    ) -> Vec<Action> {
        pods.extend(members(
            index
                .controlled_by(self.object)
                .into_iter()
                .filter(|(labels, _)| !selector.matches(labels)),
        ));
        if !self.object.is_terminating() {
            let orphans = index.orphans(&self.object.key().namespace, selector);
            pods.extend(
                orphans
                    .into_iter()
                    .filter(|entry| !entry.is_terminating() && may_adopt(entry)),
            );
        }
        pods.order_by(|a, b| a.object.key().name.cmp(&b.object.key().name));
        // Return one more action than the manager takes, so that it reconciles the key again.
        pods.iter()
            .take(ACTIONS_MAX + 1)
            .map(|entry| self.set_owned(&entry.object, !self.controls(&entry.object)))
            .collect()
    }

    /// Whether this owner is the pod's controller.
    pub(crate) fn controls(&self, pod: &Object) -> bool {
        pod.metadata()
            .controller()
            .is_some_and(|reference| Some(&reference.uid) == self.object.metadata().uid.as_ref())
    }

    fn set_owned(&self, pod: &Object, owned: bool) -> Action {
        let uid = self.object.metadata().uid.as_ref();
        let own = owned.then(|| controller_reference(self.object, &self.gvk));
        let mut metadata =
            json!({"ownerReferences": owner_references(pod, |other| Some(&other.uid) != uid, own)});
        if let Some(name) = self.finalizer {
            metadata["finalizers"] = finalizers(&pod.metadata().finalizers, name, owned);
        }
        patch(pod, None, json!({"metadata": metadata}))
    }

    /// Builds a pod from the template. The controller generates the name itself, so that the Event
    /// can name the pod.
    pub(crate) fn new_pod(&self, generate_name: &str, rng: &mut Rng) -> (ObjectKey, Value) {
        let key = self.generate_key(generate_name, rng);
        let pod = self.pod_of(
            Workload(self.value).spec().template().json(),
            generate_name,
            &key.name,
        );
        (key, pod)
    }

    /// Returns an endless iterator of pods from the template, with unused names. A large set would
    /// otherwise often pick a taken name, and each rejection restarts its slow start.
    pub(crate) fn new_pods(
        &self,
        view: &View,
        rng: &mut Rng,
    ) -> impl Iterator<Item = (ObjectKey, Value)> {
        let generate_name = format!("{}-", self.object.key().name);
        let model = self.pod_of(
            Workload(self.value).spec().template().json(),
            &generate_name,
            "",
        );
        let mut drawn = BTreeSet::new();
        std::iter::repeat_with(move || self.generate_key(&generate_name, rng))
            .filter(move |key| view.object(key).is_none() && drawn.insert(key.name.clone()))
            .map(move |key| {
                let mut pod = model.clone();
                pod["metadata"]["name"] = (*key.name).into();
                (key, pod)
            })
    }

    fn generate_key(&self, generate_name: &str, rng: &mut Rng) -> ObjectKey {
        let prefix: String = generate_name.chars().take(PREFIX_MAX).collect();
        ObjectKey::new(
            PODS,
            &self.object.key().namespace,
            &format!("{prefix}{}", rng.name_suffix(5)),
        )
    }

    /// Builds a pod with this name from a template.
    pub(crate) fn pod_of(&self, template: &Value, generate_name: &str, name: &str) -> Value {
        let mut pod = from_template(template, &POD, name);
        let metadata = &mut pod["metadata"];
        metadata["generateName"] = generate_name.into();
        metadata["namespace"] = (*self.object.key().namespace).into();
        metadata["ownerReferences"] = json!([controller_reference(self.object, &self.gvk)]);
        if let Some(name) = self.finalizer {
            metadata["finalizers"] = finalizers(&Metadata::of(template).finalizers, name, true);
        } else if let Some(listed) = template["metadata"].get("finalizers") {
            metadata["finalizers"] = listed.clone();
        }
        pod
    }

    /// Passes on new pods until one fails to match the selector, which a label added by the
    /// controller can cause. Such a pod would be released and replaced endlessly.
    pub(crate) fn selected(
        &self,
        pods: impl Iterator<Item = (ObjectKey, Value)>,
    ) -> impl Iterator<Item = (ObjectKey, Value)> {
        let selector = selector_of(self.value);
        pods.take_while(move |(_, pod)| selector.matches(&Metadata::of(pod).labels))
    }

    /// Returns the Event message for a created or deleted pod. `verb` is `Create` or `Delete`.
    fn event_message(&self, verb: &str, pod: &ObjectKey) -> String {
        if self.gvk == STATEFUL_SET {
            return format!(
                "{} Pod {} in StatefulSet {} successful",
                verb.to_lowercase(),
                pod.name,
                self.object.key().name
            );
        }
        format!("{verb}d pod: {}", pod.name)
    }
}

/// The pods that a controller creates and deletes for one workload, remembered between reconciles.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    /// The size limit of the last batch of creations.
    size: usize,
    created: BTreeSet<ObjectKey>,
    deleted: BTreeSet<ObjectKey>,
}

impl Batches {
    /// Creates as many of these pods as the slow start allows.
    pub(crate) fn create(
        &mut self,
        owner: &Object,
        pods: impl Iterator<Item = (ObjectKey, Value)>,
        actions: &mut Vec<Action>,
    ) {
        self.size = (self.size * 2).clamp(1, BATCH_MAX);
        let fitting = (BATCH_BYTES_MAX / owner.body().len()).max(1);
        for (key, object) in pods.take(self.size.min(fitting)) {
            self.created.insert(key.clone());
            actions.push(Action::Create { key, object });
        }
    }

    /// Deletes the first batch of these pods.
    pub(crate) fn delete(
        &mut self,
        pods: &[PodEntry],
        refusals: &Refusals,
        actions: &mut Vec<Action>,
    ) {
        for entry in refusals.pick(pods, BATCH_MAX, |entry| entry.object.key()) {
            self.deleted.insert(entry.object.key().clone());
            actions.push(delete(&entry.object, None));
        }
    }

    /// Restarts the slow start, so that the next batch has one pod.
    pub(crate) fn reset(&mut self) {
        self.size = 0;
    }

    /// Emits Events for the successes of the last batch. A rejected creation restarts the slow
    /// start.
    pub(crate) fn report(
        &mut self,
        context: Context<'_>,
        workload: &Owner<'_>,
        actions: &mut Vec<Action>,
    ) {
        let view = context.view;
        for failure in context
            .refusals
            .last()
            .iter()
            .filter(|failure| failure.verb == Verb::Create)
        {
            self.created.remove(&failure.target);
            self.reset();
        }
        for pod in std::mem::take(&mut self.created) {
            if view.object(&pod).is_some() {
                actions.push(notice(
                    workload.object,
                    "SuccessfulCreate",
                    workload.event_message("Create", &pod),
                ));
            }
        }
        for pod in std::mem::take(&mut self.deleted) {
            if view.object(&pod).is_none_or(|pod| pod.is_terminating()) {
                actions.push(notice(
                    workload.object,
                    "SuccessfulDelete",
                    workload.event_message("Delete", &pod),
                ));
            }
        }
    }
}
