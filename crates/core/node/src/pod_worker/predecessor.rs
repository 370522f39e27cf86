//! Keeps a pod from starting while another one is still exiting on the same files.
//!
//! A ReplicaSet replaces a pod as soon as its deletion begins, and a database that is saving would
//! then share its directory with its successor. The node decides this, because only it knows about
//! a pod that was deleted by force, and because the two pods may have different owners.

use coracle_api::Uid;
use coracle_api::events::EventType;
use coracle_api::storage::data::{PodData, Source};
use coracle_api::typed::Pod;

use super::{PodWorker, Step};
use crate::context::Context;
use crate::reasons;
use crate::spec::pod_spec::PodView;

/// A terminating pod that writes to the same data as a new one.
#[derive(Debug)]
pub(crate) struct Predecessor {
    pub(crate) uid: Uid,
    name: String,
    source: Source,
}

/// Returns the claims and the paths to which a pod writes.
pub(super) fn written_by(pod: &PodView) -> Box<[Source]> {
    // The claims' volumes may not be known yet. They only determine where the data is kept, which
    // does not matter here, so the lookup can return `None`.
    let volumes = PodData::of(Pod(pod.value()), |_| None).volumes.into_iter();
    let written = volumes.filter(|volume| volume.is_written);
    written.map(|volume| volume.source).collect()
}

impl PodWorker {
    pub(crate) fn is_exiting(&self) -> bool {
        matches!(self.step, Step::Stopping { .. }) && self.has_running_container()
    }

    /// Returns the pod among `others` that this one must wait for before it starts.
    pub(crate) fn find_predecessor<'a>(
        &self,
        others: impl Iterator<Item = &'a Self>,
    ) -> Option<Predecessor> {
        if self.written.is_empty() || !self.is_preparing() || self.has_running_container() {
            return None;
        }
        // Only pods of the same namespace count, so that one tenant cannot delay the pods of
        // another.
        let is_neighbor = |other: &Self| other.pod.namespace() == self.pod.namespace();
        let mut exiting = others.filter(|other| other.is_exiting() && is_neighbor(other));
        exiting.find_map(|other| {
            let source = self.written.iter().find(|it| other.written.contains(it))?;
            Some(Predecessor {
                uid: other.pod.uid.clone(),
                name: other.pod.name().to_owned(),
                source: source.clone(),
            })
        })
    }

    /// Holds the containers back, or releases them if there is no predecessor any more.
    pub(crate) fn wait_for(
        &mut self,
        predecessor: Option<&Predecessor>,
        context: &mut Context<'_>,
    ) {
        let was_waiting = std::mem::replace(&mut self.has_predecessor, predecessor.is_some());
        if let Some(Predecessor { name, source, .. }) = predecessor
            && !was_waiting
        {
            let message = format!("Waiting for pod {name} to exit, because it writes to {source}");
            let reason = reasons::WAITING_FOR_EXIT;
            context.event(&self.pod, None, EventType::Normal, reason, message);
        }
    }
}
