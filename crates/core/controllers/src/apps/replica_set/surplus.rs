//! Chooses the pods to delete when a set is scaled down. A large set ranks its pods once for many
//! batches.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::Instant;

use super::status::Counts;
use crate::Context;
use crate::pod::PodEntry;
use crate::pod_index::members;
use crate::workload::{BATCH_MAX, Owner, min_ready, pods_to_delete};

/// A ranking covers one in this many pods, so that the cost per deletion is independent of the
/// set's size.
const RANKED_ONE_IN: usize = 10;
/// How long a ranking stays valid. Deletion costs and the pods that share a node change over time.
const RANKING_TTL: Duration = Duration::from_secs(10);

/// The unused remainder of a set's last ranking.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    next: VecDeque<ObjectKey>,
    until: Instant,
}

impl Ranking {
    /// Returns the next batch of the `surplus` pods. After a rejection it returns all of them, so
    /// that the batch can skip the rejected ones.
    pub(super) fn take(
        &mut self,
        context: Context<'_>,
        set: &Owner<'_>,
        counts: &Counts,
        surplus: usize,
    ) -> Vec<PodEntry> {
        let size = if context.refusals.is_empty() {
            surplus.min(BATCH_MAX)
        } else {
            surplus
        };
        let min_ready = min_ready(set.value);
        let now = context.now;
        if now.mono < self.until && self.next.len() >= size {
            let pods = self
                .next
                .drain(..size)
                .filter_map(|key| context.pods.pod(&key));
            let batch: Vec<PodEntry> = pods
                .filter(|entry| entry.is_active() && set.controls(&entry.object))
                .cloned()
                .collect();
            // A rolling update relies on unavailable pods being deleted first, so the cached
            // ranking is used only if that still holds.
            let unavailable = batch
                .iter()
                .filter(|entry| !entry.is_available(min_ready, now.wall));
            if !batch.is_empty()
                && unavailable.count() == batch.len().min(counts.active - counts.available)
            {
                return batch;
            }
        }
        let mut active = members(context.pods.controlled_by(set.object));
        active.retain(PodEntry::is_active);
        let share = active.len() / RANKED_ONE_IN;
        let mut ranked = pods_to_delete(
            context,
            set.object,
            min_ready,
            &active,
            if share > BATCH_MAX {
                share.max(size)
            } else {
                size
            },
        );
        self.next = ranked
            .iter()
            .skip(size)
            .map(|entry| entry.object.key().clone())
            .collect();
        self.until = now.mono + RANKING_TTL;
        ranked.truncate(size);
        ranked
    }
}
