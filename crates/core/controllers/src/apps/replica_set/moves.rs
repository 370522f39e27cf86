//! A set's part in the moves that [`crate::relocation`] begins.

use std::time::Duration;

use coracle_api::well_known::MOVING_ANNOTATION;
use serde_json::json;

use super::status::Counts;
use crate::mobility::data_of;
use crate::node::NodeHealth;
use crate::object::{delete, notice, patch, warning};
use crate::pod::PodEntry;
use crate::relocation::allowed_surge;
use crate::workload::{Owner, min_ready};
use crate::{Action, Context};

/// How long a replacement may take to become available. After that, the old pod stays.
pub(super) const MOVE_TIME_MAX: Duration = Duration::from_mins(5);
/// How long a stand-in stays after its pod's node has returned. If that node has restarted, its pods
/// still look ready until it has reported on them.
pub(super) const DISMISSAL_DELAY: Duration = Duration::from_secs(5);
/// How often a set checks on a move, because it watches neither that time nor the nodes.
pub(super) const MOVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the moving pods without which the set still has enough available ones.
pub(super) fn replaced(context: Context<'_>, set: &Owner<'_>, counts: &Counts) -> Vec<PodEntry> {
    if counts.moving == 0 {
        return Vec::new();
    }
    let mut available = counts.available - counts.with_stand_in.available;
    let mut replaced = Vec::new();
    for entry in pods(context, set).filter(|entry| entry.is_moving() && !entry.has_stand_in()) {
        let own = usize::from(entry.is_available(min_ready(set.value), context.now.wall));
        if available >= counts.replicas + own {
            available -= own;
            replaced.push(entry.clone());
        }
    }
    replaced
}

/// Whether a pod has a stand-in that it still needs. That has no time limit, because it ends with
/// the pod's eviction or its node's return.
fn needs_stand_in(context: Context<'_>, entry: &PodEntry) -> bool {
    let node = || NodeHealth::under(context.view, &entry.object);
    entry.has_stand_in() && node().is_none_or(|node| node.is_suspect)
}

/// Returns the moving pods that wait for another pod or for their own readiness.
fn waiting<'a>(
    context: Context<'a>,
    set: &Owner<'_>,
) -> impl Iterator<Item = &'a PodEntry> + use<'a> {
    pods(context, set).filter(move |entry| entry.is_moving() && !needs_stand_in(context, entry))
}

/// Whether [`MOVE_TIME_MAX`] applies to any pod of the set.
pub(super) fn is_any_waiting(context: Context<'_>, set: &Owner<'_>, counts: &Counts) -> bool {
    counts.moving > 0 && waiting(context, set).next().is_some()
}

/// Deletes one stand-in after a false alarm, and leaves the pod that it stood in for as it was.
///
/// Nothing marks a stand-in, because it becomes an ordinary replica after a real loss. It is the
/// set's youngest pod on another node.
pub(super) fn dismiss_stand_in(
    context: Context<'_>,
    set: &Owner<'_>,
    counts: &Counts,
) -> Option<Vec<Action>> {
    if counts.with_stand_in.active == 0 {
        return None;
    }
    let is_available =
        |entry: &PodEntry| entry.is_available(min_ready(set.value), context.now.wall);
    // The pods of a node that was lost or has restarted take a while to become available again.
    let original = waiting(context, set).find(|it| it.has_stand_in() && is_available(it))?;
    let node = &original.pod.spec.node_name;
    // While the mark stays, the set would replace each stand-in that it deletes.
    let can_unmark = context.refusals.message(original.object.key()).is_none();
    let stand_in = pods(context, set)
        .filter(|it| it.is_active() && !it.is_moving() && it.pod.spec.node_name != *node)
        .max_by_key(|it| (it.object.metadata().creation_timestamp, !is_available(it)))
        .filter(|_| can_unmark && counts.active >= counts.desired);
    let Some(stand_in) = stand_in else {
        return Some(vec![unmark(original)]);
    };
    let name = &stand_in.object.key().name;
    let message = format!("Deleting the stand-in {name}, because node {node} responds again");
    let is_deleted = [stand_in.object.key().clone()];
    Some(vec![
        delete(&stand_in.object, None),
        unmark(original).after(is_deleted.clone()),
        notice(&original.object, "Staying", message).after(is_deleted),
    ])
}

fn unmark(entry: &PodEntry) -> Action {
    let unmarked = json!({"metadata": {"annotations": {MOVING_ANNOTATION: null}}});
    patch(&entry.object, None, unmarked)
}

/// Ends the moves that wait. Their sets then have surplus pods, and the unavailable ones go first.
pub(super) fn cancel(context: Context<'_>, set: &Owner<'_>) -> Vec<Action> {
    let cancel = |entry: &PodEntry| {
        let message = if !entry.has_stand_in() {
            "The pod stays, because no replacement has become available"
        } else if entry.is_available(min_ready(set.value), context.now.wall) {
            "The pod's node has returned, but its stand-in could not be deleted"
        } else {
            "The pod has not become available again since its node returned"
        };
        unmark(entry).then(warning(&entry.object, "FailedMove", message))
    };
    waiting(context, set).flat_map(cancel).collect()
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
