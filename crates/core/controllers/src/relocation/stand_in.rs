//! Starts stand-ins for the pods of a suspect node, and evicts nothing.
//!
//! A stand-in is the extra pod of a move whose old pod stays. If the node returns, the ReplicaSet
//! deletes the stand-in again. If it is lost, the old pod is evicted, and the stand-in remains.

use std::collections::BTreeMap;

use coracle_api::resources::{NODES, PODS};
use coracle_api::{Object, ObjectKey};

use super::{allowed_surge, begin_move, controller_of, count_pods};
use crate::mobility::{Occasion, reason_to_stay};
use crate::node::{NodeHealth, node_key};
use crate::node_lifecycle::plans::Plan;
use crate::pod::Move;
use crate::storage::replicated_volume::failover::RECHECK_INTERVAL;
use crate::{Context, Controller, Outcome, Watch};

#[derive(Debug, Default)]
pub(crate) struct StandInController;

impl Controller for StandInController {
    fn name(&self) -> &'static str {
        "stand-in-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(NODES),
            // A pod may be bound to a node just before that becomes suspect.
            Watch::of_latest(PODS, |view, pod| {
                let is_suspect = NodeHealth::under(view, pod).is_some_and(|node| node.is_suspect);
                Vec::from_iter(node_key(pod).filter(|_| is_suspect))
            }),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let view = context.view;
        let health = view.typed::<NodeHealth>(key);
        if !health.is_some_and(|node| node.is_suspect) {
            return Outcome::default();
        }
        let pods = view.indexed(&PODS, "spec.nodeName", &key.name);
        let candidates: Vec<&Object> = pods
            .filter_map(|pod| context.pods.pod(pod.key()))
            .filter(|entry| entry.is_active() && !entry.is_moving())
            .map(|entry| &*entry.object)
            .filter(|pod| reason_to_stay(view, pod, Occasion::Suspicion).is_none())
            .collect();
        if candidates.is_empty() {
            return Outcome::default();
        }

        // A stand-in takes no room that the node's other pods would get after its loss.
        let plan = Plan::new(context, &key.name);
        let is_harmless = !plan.preempts();
        let cause = format!("node {} does not respond", key.name);
        let mut moving_by_set: BTreeMap<&ObjectKey, usize> = BTreeMap::new();
        let mut actions = Vec::new();
        for pod in candidates {
            let Some(set) = controller_of(view, pod) else {
                continue;
            };
            let moving = moving_by_set
                .entry(set.key())
                .or_insert_with(|| count_pods(context, set, |it| it.moving));
            let has_room = is_harmless && plan.reason_to_stay(pod).is_none();
            if has_room && *moving < allowed_surge(view, set) {
                *moving += 1;
                actions.extend(begin_move(pod, Move::StandIn, &cause));
            }
        }
        Outcome {
            actions,
            // Another node may make room.
            requeue_after: Some(RECHECK_INTERVAL),
            ..Outcome::default()
        }
    }
}
