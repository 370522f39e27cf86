//! Starts stand-ins for the pods of a suspect node.
//!
//! A node that has been silent for a moment may well return, so it is too early to evict its pods.
//! A workload that is known to run well twice gets a stand-in: an extra pod on another node, which
//! serves while the old pod stays. If the node
//! returns, the ReplicaSet deletes the stand-in. If the node is lost, the old pod is evicted, and
//! the stand-in remains as its replacement.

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
            // The scheduler may bind a pod to a node just before the node becomes suspect.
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

        // Plan as if the node were lost, so that a stand-in does not take room that another of the
        // node's pods would then get. If the plan preempts a pod, start no stand-ins at all,
        // because a suspicion must be harmless if the node returns.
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
            // A pod that got no stand-in may fit later, when another node has room.
            requeue_after: Some(RECHECK_INTERVAL),
            ..Outcome::default()
        }
    }
}
