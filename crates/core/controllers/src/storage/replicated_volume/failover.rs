//! Deletes the pods of a lost writer, so that their controllers replace them on another node.
//!
//! The volume fences the old pods if they are still running, so a wrong decision costs no synced
//! write. But it does cost whatever a pod had not saved yet, so a writer that is merely silent gets
//! its pods' [patience].

use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::NODE_SUSPICION;
use coracle_api::json::items;
use coracle_api::resources::{NODES, PODS};
use coracle_api::workload::end::VOLUME_FAILOVER;
use coracle_api::{Object, ObjectKey};
use coracle_base::Instant;
use coracle_store::View;
use coracle_volume::placement::{CopyState, PlacedCopy, Placement};

use super::{Situation, node_of, uses};
use crate::cleanup::pod_garbage_collector::{fail_and_force, force};
use crate::mobility::{Occasion, Stay, forecast_without, patience, staying_pods};
use crate::node::NodeHealth;
use crate::object::{delete, warning};
use crate::{Action, Context, Outcome};

/// How long a copy must stay broken before its pods are deleted. The delay keeps a report that is
/// withdrawn a moment later from causing a failover.
const FAILOVER_DELAY: Duration = Duration::from_secs(2);
/// How long the writer has to come back after a majority of the copies has, or after the leader's
/// machine woke up. Machines that start or wake together are never ready at the same moment.
pub(crate) const RETURN_GRACE: Duration = Duration::from_secs(10);
/// How often to check whether another node has made room for a pod.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The timers that delay a volume's failover, in case its writer comes back.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Since when the silence of the pods' node has made it suspect or lost.
    troubled_since: Option<Instant>,
    /// Since when it has been lost.
    lost_since: Option<Instant>,
    /// Whether the volume had no majority at the last reconcile.
    lacked_majority: bool,
    /// No failover starts before this time.
    not_before: Instant,
}

impl Timers {
    /// Notes that nodes began to come back at `at`, and gives the writer [`RETURN_GRACE`] to
    /// follow.
    pub(super) fn nodes_return(&mut self, at: Instant) {
        self.not_before = self.not_before.max(at + RETURN_GRACE);
    }
}

/// Why the pods of a claim cannot go on where they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// The copy is healthy, and its node is only giving it up. The node can still stop its pods
    /// gracefully.
    Released,
    /// The node has said that it stops, so this is no false alarm.
    Stopping,
    /// The copy has failed, or is not the writer. Its pods could save nothing by waiting.
    Broken,
    /// The writer does not respond. Its pods may be running, and go on if it returns.
    Silence,
}

impl Loss {
    fn of(situation: &Situation<'_>, host: &str) -> Self {
        let placement = situation.placement;
        let observed = &situation.observed;
        let Some(copy) = copy_of(placement, host) else {
            return Self::Broken;
        };
        if placement.is_healthy(copy, observed) {
            return Self::Released;
        }
        match observed.report_of(copy).map(|report| report.state) {
            Some(CopyState::Stopping) => Self::Stopping,
            Some(CopyState::Stalled | CopyState::Lost) => Self::Broken,
            _ if placement.writer != Some(copy.id) => Self::Broken,
            _ => Self::Silence,
        }
    }
}

/// Deletes the pods that use the volume if their node is lost and all of them can run elsewhere.
pub(super) fn replace_pods(
    context: Context<'_>,
    situation: &Situation<'_>,
    timers: &mut Timers,
) -> Outcome {
    let Situation {
        placement,
        observed,
        ..
    } = situation;
    let now = context.now.mono;
    let lacks_majority = placement.epoch > 0 && !placement.availability(observed).is_available();
    // The volume has just regained its majority, so machines are coming back, and the writer's may
    // be among them.
    if std::mem::replace(&mut timers.lacked_majority, lacks_majority) && !lacks_majority {
        timers.nodes_return(now);
    }
    let Some(host) = situation.host().filter(|host| is_lost(situation, host)) else {
        let node = situation.host().and_then(|host| observed.nodes.get(host));
        let is_suspect = node.is_some_and(|node| node.suspect);
        // A node that announces its sleep is suspect before its silence has even begun.
        let began = || {
            let key = ObjectKey::new(NODES, "", situation.host().unwrap_or_default());
            let health = context.view.typed::<NodeHealth>(&key);
            if health.is_some_and(|node| node.is_sleeping) {
                now + NODE_SUSPICION
            } else {
                now
            }
        };
        timers.troubled_since = is_suspect.then(|| timers.troubled_since.unwrap_or_else(began));
        timers.lost_since = None;
        return Outcome::default();
    };
    let troubled_since = *timers.troubled_since.get_or_insert(now);
    let lost_since = *timers.lost_since.get_or_insert(now);
    let pods: Vec<&Arc<Object>> = situation
        .pods
        .iter()
        .copied()
        .filter(|pod| node_of(pod) == host)
        .collect();
    let loss = Loss::of(situation, host);
    let due = match loss {
        Loss::Released | Loss::Stopping => lost_since,
        Loss::Broken => lost_since + FAILOVER_DELAY,
        Loss::Silence => {
            // A pod that waits without a limit blocks the failover below, with an Event.
            let default = context.view.settings().patience();
            let patiences = pods.iter().map(|pod| patience(context.view, pod));
            let longest = patiences.map(|time| time.unwrap_or(default)).max();
            // The silence began before anybody noticed it.
            troubled_since + longest.unwrap_or(default).saturating_sub(NODE_SUSPICION)
        }
    };
    let due = due.max(timers.not_before);
    if now < due {
        return Outcome {
            // The user may shorten the patience in the meantime.
            requeue_after: Some(due.saturating_since(now).min(RECHECK_INTERVAL)),
            ..Outcome::default()
        };
    }

    let claim = &situation.subject.key().name;
    let cause = format!("Node {host} can no longer write to claim {claim}");
    if let Some((pod, reason)) = first_staying(context.view, host, &pods, loss) {
        let name = &pod.key().name;
        let message = format!("{cause}, but pod {name} is not deleted. {reason}");
        return Outcome {
            actions: vec![
                warning(situation.subject, "FailoverBlocked", &message),
                warning(pod, "FailoverBlocked", &message),
            ],
            requeue_after: Some(RECHECK_INTERVAL),
            ..Outcome::default()
        };
    }
    let mut actions: Vec<Action> = Vec::new();
    for pod in pods {
        if loss == Loss::Released {
            actions.extend((!pod.is_terminating()).then(|| delete(pod, None)));
        } else if let Some(entry) = context.pods.pod(pod.key()) {
            actions.extend(fail_and_force(context, entry, VOLUME_FAILOVER, &cause));
            let message = format!("{cause}, so pod {} is deleted", pod.key().name);
            let event = warning(situation.subject, VOLUME_FAILOVER, message);
            actions.push(event.after([pod.key().clone()]));
        }
    }
    actions.into()
}

/// Completes a failover that a change of leader has interrupted.
///
/// A failover first marks a pod as failed, and then deletes it. If only the first write happened,
/// the pod's containers would keep running beside their replacements, so this deletes the pod.
pub(super) fn finish_interrupted(view: &View, claim: &ObjectKey) -> Vec<Action> {
    let is_marked = |pod: &Object| {
        let value = pod.value(None);
        let conditions = items(&value["status"], "conditions");
        conditions.iter().any(|it| it["reason"] == VOLUME_FAILOVER)
    };
    view.list(&PODS, Some(&claim.namespace))
        .filter(|pod| pod.attribute("status.phase") == "Failed" && uses(pod, claim))
        .filter(|pod| pod.metadata().deletion_grace_period_seconds != Some(0) && is_marked(pod))
        .map(|pod| force(pod.key(), pod.metadata().uid.clone()))
        .collect()
}

/// Returns the copy that the pods on a node write to, or are about to.
fn copy_of<'a>(placement: &'a Placement, host: &str) -> Option<&'a PlacedCopy> {
    match placement.writer_node() {
        Some(writer) if writer == host => placement.copy(placement.writer?),
        _ => placement.copy_on(host).filter(|copy| copy.store.is_some()),
    }
}

/// Whether another node should take over from `host`, the node of the claim's pods.
///
/// `host` is not always the writer. It may have failed right after a pod was bound to it, or the
/// volume may have been revived on another node since it failed.
fn is_lost(situation: &Situation<'_>, host: &str) -> bool {
    let placement = situation.placement;
    let observed = &situation.observed;
    let is_down = observed.nodes.get(host).is_some_and(|node| !node.ready);
    if let Some(copy) = copy_of(placement, host) {
        // The copies of a new volume start in any order, and one that is late has not failed.
        let report = observed.report_of(copy);
        let is_starting = report.is_none_or(|report| report.state == CopyState::Created);
        if placement.epoch == 0 && is_starting && !is_down {
            return false;
        }
        let assumed = Placement {
            writer: Some(copy.id),
            ..placement.clone()
        };
        return assumed.is_writer_lost(observed);
    }
    // A claim's first pod can be bound to a dead node that still looks ready. The volume then
    // starts on the other nodes, but gets no writer until that pod is replaced.
    is_down && placement.availability(observed).is_available()
}

/// Returns a pod that cannot move, and the reason. One such pod blocks the whole failover: it keeps
/// the volume on its node, so the replacements of the other pods could not start.
fn first_staying<'a>(
    view: &View,
    host: &str,
    pods: &[&'a Arc<Object>],
    loss: Loss,
) -> Option<(&'a Object, Stay)> {
    let active = pods.iter().copied().filter(|pod| !pod.is_terminating());
    let active: Vec<&Object> = active.map(AsRef::as_ref).collect();
    if active.is_empty() {
        return None;
    }
    let mut forecast = forecast_without(view, host);
    // A pod's toleration is about silence. It is no reason to stay with a copy that cannot write.
    let occasion = if loss == Loss::Silence {
        Occasion::Loss
    } else {
        Occasion::Stop
    };
    let mut staying = staying_pods(view, &mut forecast, &active, occasion);
    let reasons = active
        .into_iter()
        .filter_map(|pod| Some((pod, staying.remove(pod.key())?)));
    // Prefer the pod that is the cause to those that stay only because they share a claim with it.
    reasons.min_by_key(|(_, reason)| matches!(reason, Stay::SharedClaim(_)))
}
