//! Finds the pods that use a volume, even after its claim is gone.

use std::sync::Arc;

use coracle_api::Object;
use coracle_api::resources::PODS;
use coracle_api::storage::{self, attribute};
use coracle_api::typed::Pod;
use coracle_api::workload::pod::is_terminal;
use coracle_base::Timestamp;
use coracle_store::View;

use super::persistent_volume::uses;

/// Returns the scheduled pods that may have a volume mounted, and have not terminated.
///
/// A pod names its claim, not its volume. If someone removes the claim's finalizer, the claim
/// disappears while the pod is running, and a new claim may take its name. The pods that started
/// before that still use the old volume.
pub fn volume_users(view: &View, volume: &Object) -> Vec<Arc<Object>> {
    let Some(claim) = storage::claim_of(volume) else {
        return Vec::new();
    };
    let successor = view
        .object(&claim)
        .filter(|claim| claim.attribute(attribute::VOLUME) != &*volume.key().name);
    let replaced_at = successor.and_then(|claim| claim.metadata().creation_timestamp);
    let is_user = |pod: &&Arc<Object>| {
        uses(pod, &claim)
            && !pod.attribute("spec.nodeName").is_empty()
            && !is_terminal(pod.attribute("status.phase"))
            && pod.metadata().deletion_grace_period_seconds != Some(0)
            && replaced_at.is_none_or(|replaced_at| start_of(pod) < Some(replaced_at))
    };
    let pods = view.list(&PODS, Some(&claim.namespace));
    pods.filter(is_user).cloned().collect()
}

fn start_of(pod: &Object) -> Option<Timestamp> {
    let started = Pod(&pod.value(None)).status().start_time();
    started.or(pod.metadata().creation_timestamp)
}
