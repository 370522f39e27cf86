//! The nodes that a replicated claim allows. One node writes at a time, so all pods of the claim
//! run together, on a node that has a current copy.

use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::NODES;
use coracle_api::storage::SELECTED_NODE;
use coracle_api::typed::PersistentVolumeClaim;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::NodeState;

use super::ClaimError;
use crate::cluster_view::{ClusterView, Node};
use crate::reasons::Refusal;

const NO_CURRENT_COPY: &str = "node(s) didn't have a current and reachable copy of the claim";

/// A bound replicated claim of the pod that is being scheduled.
#[derive(Debug)]
pub(super) struct Replicated {
    claim: Arc<str>,
    /// The nodes with a current copy. `None` allows all, because the volume has never been written
    /// and gets a copy wherever its first pod runs.
    current: Option<Vec<String>>,
    /// The node of the claim's other pods. Terminating ones do not count, because the writer moves
    /// as soon as they are gone.
    host: Option<Arc<str>>,
    /// The node on which the pod would start soonest: the current writer's, or else the one that
    /// was selected for the claim.
    pub(super) preferred: Option<String>,
}

impl Replicated {
    /// Works out which nodes the claim allows.
    ///
    /// # Errors
    ///
    /// Fails if no node can write, because the volume has no majority.
    pub(super) fn of(
        view: &View,
        cluster: &ClusterView,
        key: &ObjectKey,
        claim: PersistentVolumeClaim<'_>,
        volume: &ReplicatedVolume,
    ) -> Result<Self, ClaimError> {
        let placement = &volume.placement;
        let observed = volume
            .observe(|name| NodeState::stored(view.object(&ObjectKey::new(NODES, "", name))?));
        let availability = placement.availability(&observed);
        let is_written = placement.epoch > 0;
        if is_written && availability.voters > 0 && !availability.is_available() {
            return Err(ClaimError::NoMajority {
                claim: Arc::clone(&key.name),
                healthy: availability.healthy,
                copies: availability.voters,
            });
        }
        let current = is_written.then(|| {
            let candidates = placement.candidates(&observed).into_iter();
            candidates.map(|copy| copy.node.clone()).collect()
        });
        let writer = placement.writer_node();
        // The claim's pods can be on several nodes if they set `nodeName` themselves. Only those on
        // the writer's node can run, so prefer that node.
        let host = cluster
            .placed()
            .filter(|(node, other)| {
                node.spec.holds_copies() && !other.is_terminating && other.claims.contains(key)
            })
            .map(|(node, _)| &node.name)
            .max_by_key(|name| writer == Some(name.as_ref()));
        let selected = claim.metadata().annotations().get(SELECTED_NODE);
        Ok(Self {
            claim: Arc::clone(&key.name),
            current,
            host: host.cloned(),
            preferred: writer.or(selected).map(str::to_owned),
        })
    }

    /// Returns why the claim rules out a node, if it does.
    pub(super) fn refusal(&self, node: &Node) -> Option<Refusal> {
        if let Some(host) = self.host.as_ref().filter(|host| **host != node.name) {
            let claim = &self.claim;
            let reason =
                format!("node(s) couldn't share claim {claim:?} with its pods on {host:?}");
            return Some(Refusal::after(None, reason.into(), false));
        }
        let current = self.current.as_ref()?;
        let has_copy = current.iter().any(|name| **name == *node.name);
        (!has_copy).then(|| Refusal::unresolvable(NO_CURRENT_COPY))
    }
}
