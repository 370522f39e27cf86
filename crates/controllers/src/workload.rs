//! The parts that all controllers of pods share: adopting and releasing, creating in slow start,
//! deleting by rank, revisions.
//!
//! Batches of new pods double while the API server refuses none, so a template that cannot run
//! costs one request at a time. The Events of created and deleted pods follow in the next
//! reconcile, when the result is known.

mod history;
mod hold;
mod rank;
pub(crate) mod slotted;

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::{POD, PODS, STATEFUL_SET};
use coracle_api::typed::{Workload, seconds};
use coracle_api::{GroupResource, Gvk, LabelSelector, Metadata, Object, ObjectKey};
use coracle_base::Rng;
use coracle_store::View;
use serde_json::{Value, json};

pub(crate) use self::history::{History, Revision, template_hash};
pub(crate) use self::hold::Hold;
pub(crate) use self::rank::first_to_go;
use crate::manager::ACTIONS_MAX;
use crate::object::{
    controller_key, controller_reference, delete, finalizers, from_template, notice,
    owner_references, patch, selecting, selector_of,
};
use crate::pod::PodEntry;
use crate::pod_index::members;
use crate::{Action, Context, PodIndex, Refusals, Verb};

/// How many pods are created or deleted at once. With their Events, they fill the actions that the
/// manager takes of a key.
pub(crate) const BATCH_MAX: usize = 50;
/// The bytes of the pods of one batch, going by the size of their owner. The writes of all other
/// clients wait behind a batch.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a workload rests per pod between two reconciles: it bounds the share of time that a
/// large one takes.
pub(crate) const REST_PER_POD: Duration = Duration::from_micros(20);
/// The longest beginning of a pod's name: with five random characters it is still a host name.
pub(crate) const PREFIX_MAX: usize = 58;

/// The keys of the workloads that a changed pod concerns: its controller, or the candidates to
/// adopt it.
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

/// A count, or a percentage of `all` that rounds up or down. `None` for an absent value.
pub(crate) fn share(value: &Value, all: i64, rounds_up: bool) -> Option<i64> {
    let Some(text) = value.as_str() else {
        return value.as_i64();
    };
    let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
    // A count of replicas is an int32, so sums and products of two fit.
    let hundredths = percent.saturating_mul(all).min(i64::from(i32::MAX) * 100);
    Some((hundredths + if rounds_up { 99 } else { 0 }).div_euclid(100))
}

/// An object that owns others. The methods about pods read its `spec.selector` and `spec.template`.
#[derive(Debug)]
pub(crate) struct Owner<'a> {
    pub(crate) object: &'a Object,
    pub(crate) value: &'a Value,
    pub(crate) gvk: Gvk,
    /// The finalizer that each of its pods gets.
    pub(crate) finalizer: Option<&'static str>,
}

impl Owner<'_> {
    /// Its pods, ended and terminating ones too. Adopts matching orphans, and releases pods that no
    /// longer match.
    pub(crate) fn claim(&self, index: &PodIndex, actions: &mut Vec<Action>) -> Vec<PodEntry> {
        self.claim_where(index, |_| true, PodEntry::is_active, actions)
    }

    /// The actions of [`Self::claim`], without a look at the pods that stay.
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
                    .filter(|entry| !entry.is_going() && may_adopt(entry)),
            );
        }
        pods.sort_by(|a, b| a.object.key().name.cmp(&b.object.key().name));
        // One more than the manager takes makes it ask again.
        pods.iter()
            .take(ACTIONS_MAX + 1)
            .map(|entry| self.set_owned(&entry.object, !self.controls(&entry.object)))
            .collect()
    }

    /// Whether it is the pod's controller.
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

    /// A pod from the template. The controller draws the name, so that the Event can name the pod.
    pub(crate) fn new_pod(&self, generate_name: &str, rng: &mut Rng) -> (ObjectKey, Value) {
        let key = self.draw_key(generate_name, rng);
        let pod = self.pod_of(
            Workload(self.value).spec().template().json(),
            generate_name,
            &key.name,
        );
        (key, pod)
    }

    /// Pods from the template without end, with free names. A large set draws a taken name often,
    /// and a refusal restarts its slow start.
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
        std::iter::repeat_with(move || self.draw_key(&generate_name, rng))
            .filter(move |key| view.object(key).is_none() && drawn.insert(key.name.clone()))
            .map(move |key| {
                let mut pod = model.clone();
                pod["metadata"]["name"] = (*key.name).into();
                (key, pod)
            })
    }

    fn draw_key(&self, generate_name: &str, rng: &mut Rng) -> ObjectKey {
        let prefix: String = generate_name.chars().take(PREFIX_MAX).collect();
        ObjectKey::new(
            PODS,
            &self.object.key().namespace,
            &format!("{prefix}{}", rng.name_suffix(5)),
        )
    }

    /// The pod of this name from a template.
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

    /// The new pods up to the first one that the selector excludes by a label of the controller's
    /// own. Such a pod would be released and replaced without end.
    pub(crate) fn selected(
        &self,
        pods: impl Iterator<Item = (ObjectKey, Value)>,
    ) -> impl Iterator<Item = (ObjectKey, Value)> {
        let selector = selector_of(self.value);
        pods.take_while(move |(_, pod)| selector.matches(&Metadata::of(pod).labels))
    }

    /// The message about a created or deleted pod. `verb` is `Create` or `Delete`.
    fn did(&self, verb: &str, pod: &ObjectKey) -> String {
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
    /// How many pods the last batch could create.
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

    /// The next batch has one pod.
    pub(crate) fn start_over(&mut self) {
        self.size = 0;
    }

    /// Records the Events of the last batch's successes. A refused creation restarts the slow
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
            self.start_over();
        }
        for pod in std::mem::take(&mut self.created) {
            if view.object(&pod).is_some() {
                actions.push(notice(
                    workload.object,
                    "SuccessfulCreate",
                    workload.did("Create", &pod),
                ));
            }
        }
        for pod in std::mem::take(&mut self.deleted) {
            if view.object(&pod).is_none_or(|pod| pod.is_terminating()) {
                actions.push(notice(
                    workload.object,
                    "SuccessfulDelete",
                    workload.did("Delete", &pod),
                ));
            }
        }
    }
}
