//! A set's part in the moves that [`crate::relocation`] begins.

use std::time::Duration;

use coracle_api::well_known::MOVING_ANNOTATION;
use serde_json::json;

use super::status::Counts;
use crate::mobility::data_of;
use crate::node::NodeHealth;
use crate::object::{patch, warning};
use crate::pod::PodEntry;
use crate::relocation::allowed_surge;
use crate::workload::{Owner, min_ready};
use crate::{Action, Context};

/// How long a replacement may take to become available. After that, the old pod stays.
pub(super) const MOVE_TIME_MAX: Duration = Duration::from_mins(5);
/// How often a set checks on a move, because it watches neither that time nor the nodes.
pub(super) const MOVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the moving pods without which the set still has enough available ones.
pub(super) fn replaced(context: Context<'_>, set: &Owner<'_>, counts: &Counts) -> Vec<PodEntry> {
    if counts.moving == 0 {
        return Vec::new();
    }
    let mut available = counts.available;
    let mut replaced = Vec::new();
    for entry in pods(context, set).filter(|entry| entry.is_moving()) {
        let since = entry.pod.available_at(min_ready(set.value));
        let own = usize::from(since.is_some_and(|since| since <= context.now.wall));
        if available >= counts.replicas + own {
            available -= own;
            replaced.push(entry.clone());
        }
    }
    replaced
}

/// Ends all moves. The replacements are then surplus, and go first because they are unavailable.
pub(super) fn cancel(context: Context<'_>, set: &Owner<'_>) -> Vec<Action> {
    let cancel = |entry: &PodEntry| {
        let unmarked = json!({"metadata": {"annotations": {MOVING_ANNOTATION: null}}});
        let message = "The pod stays, because no replacement has become available";
        patch(&entry.object, None, unmarked).then(warning(&entry.object, "FailedMove", message))
    };
    let moving = pods(context, set).filter(|entry| entry.is_moving());
    moving.flat_map(cancel).collect()
}

/// Whether a set that allows no extra pod has one that is still exiting, either on a stopping node
/// or on files that nothing fences. A node holds back its own pods in that case, but a replacement
/// on another node could reach the same files through a NAS. A lost node confirms no exit.
pub(super) fn awaits_exit(context: Context<'_>, set: &Owner<'_>, counts: &Counts) -> bool {
    let is_unfenced = |entry: &PodEntry| data_of(context.view, &entry.object).has_unfenced_writes();
    let is_exiting = |entry: &PodEntry| {
        entry.is_terminating()
            && !entry.pod.is_terminal()
            && NodeHealth::under(context.view, &entry.object).is_some_and(|node| {
                node.is_stopping || (node.ready == "True" && is_unfenced(entry))
            })
    };
    counts.terminating > 0
        && counts.active < counts.desired
        && allowed_surge(context.view, set.object) == 0
        && pods(context, set).any(is_exiting)
}

pub(super) fn pods<'a>(
    context: Context<'a>,
    set: &Owner<'_>,
) -> impl Iterator<Item = &'a PodEntry> + use<'a> {
    let cohorts = context.pods.controlled_by(set.object).into_iter();
    cohorts.flat_map(|(_, cohort)| cohort.pods())
}
