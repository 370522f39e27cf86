//! The shared reconcile of workloads whose pods each fill a slot: an ordinal of a StatefulSet, or a
//! node of a DaemonSet.
//!
//! It claims the pods, maintains the revisions, backs off failed pods per slot, and writes the
//! status. Each kind decides what to do with its slots.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::typed::WorkloadStatus;
use coracle_api::well_known::CONTROLLER_REVISION_LABEL;
use coracle_api::{Gvk, Object, ObjectKey, Uid};
use coracle_store::View;
use serde_json::Value;

use super::{Batches, History, Hold, Owner, REST_PER_POD, Revision, min_ready};
use crate::object::{label, patch_status, read, warning};
use crate::pod::PodEntry;
use crate::{Action, Context, Outcome};

/// The parameters that differ between workload kinds.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) gvk: Gvk,
    /// The label of a ControllerRevision that holds its hash.
    pub(crate) hash_label: &'static str,
    /// The value of [`CONTROLLER_REVISION_LABEL`] for the pods of a revision.
    pub(crate) label_of: fn(&Revision) -> &str,
    /// Whether a selected pod (the second argument) may belong to the set (the first).
    pub(crate) is_member: fn(&Object, &Object) -> bool,
    /// The name of a pod's slot.
    pub(crate) slot_of: fn(&View, &PodEntry) -> String,
    /// The reason of the Event about a failed pod that is replaced.
    pub(crate) failed_reason: &'static str,
}

/// The state of a set in one reconcile, from which the StatefulSet or DaemonSet controller decides
/// what to do.
#[derive(Debug)]
pub(crate) struct Round<'a> {
    pub(crate) context: Context<'a>,
    pub(crate) set: Owner<'a>,
    pub(crate) history: History,
    /// All pods of the set.
    pub(crate) pods: Vec<PodEntry>,
    /// The terminated pods whose backoff has expired. The StatefulSet or DaemonSet controller
    /// deletes them.
    pub(crate) terminated: Vec<PodEntry>,
}

impl Round<'_> {
    /// Whether the pod is active and has been ready for `minReadySeconds`.
    pub(crate) fn is_available(&self, entry: &PodEntry) -> bool {
        entry.is_active() && self.until_available(entry) == Some(Duration::ZERO)
    }

    fn until_available(&self, entry: &PodEntry) -> Option<Duration> {
        Some(
            entry
                .pod
                .available_at(min_ready(self.set.value))?
                .saturating_since(self.context.now.wall),
        )
    }
}

#[derive(Debug, Default)]
struct Progress {
    uid: Option<Uid>,
    batches: Batches,
    /// The backoff of each slot whose pod failed recently.
    holds: BTreeMap<String, Hold>,
}

/// A controller's in-memory state for its sets. A new leader starts without it, which shortens
/// backoffs.
#[derive(Debug, Default)]
pub(crate) struct Slotted(BTreeMap<ObjectKey, Progress>);

impl Slotted {
    /// Reconciles a set. `decide` adds the actions on pods and returns the status fields.
    pub(crate) fn reconcile(
        &mut self,
        kind: &Kind,
        context: Context<'_>,
        key: &ObjectKey,
        decide: impl FnOnce(&Round<'_>, &mut Batches, &mut Vec<Action>) -> Value,
    ) -> Outcome {
        let Context {
            view, pods, now, ..
        } = context;
        let Some((object, value)) = read(view, key).filter(|(set, _)| !set.is_terminating()) else {
            self.forget(key);
            return Outcome::default();
        };
        let progress = self.0.entry(key.clone()).or_default();
        // A set recreated under the same name must not inherit the old one's backoffs.
        if progress.uid != object.metadata().uid {
            *progress = Progress {
                uid: object.metadata().uid.clone(),
                ..Progress::default()
            };
        }
        let set = Owner {
            object: &object,
            value: &value,
            gvk: kind.gvk.clone(),
            finalizer: None,
        };
        let mut actions = Vec::new();
        // Adopt terminated orphans too. One still occupies its slot's name, so the set must own it
        // in order to replace it.
        let pods = set.claim_where(
            pods,
            |pod| (kind.is_member)(&object, pod),
            |_| true,
            &mut actions,
        );
        if !actions.is_empty() {
            return actions.into();
        }
        progress.batches.report(context, &set, &mut actions);
        let history = match History::of(view, &set, kind.hash_label) {
            Ok(history) => history,
            Err(first) => return [actions, first].concat().into(),
        };
        let mut terminated = Vec::new();
        let mut waits = Vec::new();
        let mut events = Vec::new();
        for entry in pods
            .iter()
            .filter(|entry| entry.pod.is_terminal() && !entry.is_terminating())
        {
            let hold = progress
                .holds
                .entry((kind.slot_of)(view, entry))
                .or_default();
            if let Some((wait, _)) = hold.note(now, &object, std::slice::from_ref(entry)) {
                waits.push(wait);
            } else {
                let message = format!(
                    "Replacing pod {}: its phase is {}",
                    entry.object.key().name,
                    entry.pod.status.phase
                );
                events.push(warning(set.object, kind.failed_reason, message));
                terminated.push(entry.clone());
            }
        }
        progress.holds.retain(|_, hold| hold.is_recent(now));
        let round = Round {
            context,
            set,
            history,
            pods,
            terminated,
        };
        let mut changes = Vec::new();
        let mut status = decide(&round, &mut progress.batches, &mut changes);
        status["observedGeneration"] = object.metadata().generation.into();
        let used = round
            .pods
            .iter()
            .map(|entry| label(&entry.object, CONTROLLER_REVISION_LABEL));
        let pruned = round.history.prune(
            &value,
            &used
                .chain([WorkloadStatus(&status).current_revision()])
                .collect(),
            kind.label_of,
        );
        let rest = if changes.is_empty() {
            progress.batches.reset();
            REST_PER_POD * round.pods.len() as u32
        } else {
            Duration::ZERO
        };
        // Prune only after the status is written, because the stored status may still name one of
        // these revisions as current.
        let pruned = pruned
            .into_iter()
            .map(|deletion| deletion.after([key.clone()]));
        actions.extend(
            patch_status(&object, &value, status)
                .into_iter()
                .chain(changes)
                .chain(events)
                .chain(pruned),
        );
        waits.extend(
            round
                .pods
                .iter()
                .filter_map(|entry| round.until_available(entry))
                .filter(|wait| !wait.is_zero()),
        );
        Outcome {
            actions,
            requeue_after: waits.into_iter().min(),
            rest,
        }
    }

    /// See [`crate::Controller::forget`].
    pub(crate) fn forget(&mut self, key: &ObjectKey) {
        self.0.remove(key);
    }
}
