//! HorizontalPodAutoscalers. A round takes two reconciles: the first queries the metrics APIs, and
//! the second decides.
//!
//! Source:
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#algorithm-details>.

mod behavior;
mod metric;
mod replicas;
mod selectors;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::HORIZONTAL_POD_AUTOSCALERS;
use coracle_api::typed::{Condition, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec};
use coracle_api::{Object, ObjectKey, Response, Uid};
use coracle_base::{Instant, LookupMap};
use serde_json::{Value, json};

use self::behavior::History;
use self::metric::Metric;
use self::replicas::Target;
use self::selectors::Selectors;
use crate::autoscaling::scale::Scale;
use crate::object::{conditions_of, count, notice, patch_status, read, set_condition, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Patch, Verb, Watch};

/// The time between rounds, as in Kubernetes.
const PERIOD: Duration = Duration::from_secs(15);
const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";

#[derive(Debug, Default)]
pub(crate) struct AutoscalerController {
    states: LookupMap<ObjectKey, State>,
    selectors: Selectors,
}

/// The in-memory state of one autoscaler. A new leader starts without it, and so waits a whole
/// stabilization window before scaling down.
#[derive(Debug, Default)]
struct State {
    uid: Option<Uid>,
    /// The spec in the last round, kept to detect changes because this kind has no generation.
    spec: Value,
    next_round: Instant,
    /// The metrics responses of this round, by metric index.
    responses: BTreeMap<usize, Response>,
    /// The last change of the scale with its reason, as Events quote it.
    change: String,
    history: History,
}

impl Controller for AutoscalerController {
    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::own(HORIZONTAL_POD_AUTOSCALERS)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, value)) = read(context.view, key) else {
            self.forget(key);
            return Outcome::default();
        };
        let state = self.states.entry(key.clone()).or_default();
        let now = context.now.mono;
        let spec = HorizontalPodAutoscaler(&value).spec();
        // The history of a recreated autoscaler, or of another target, says nothing about this one.
        if state.uid != object.metadata().uid
            || HorizontalPodAutoscalerSpec(&state.spec).scale_target_ref()
                != spec.scale_target_ref()
        {
            *state = State {
                uid: object.metadata().uid.clone(),
                ..State::default()
            };
        }
        if state.spec != *spec.json() {
            state.spec = spec.json().clone();
            state.next_round = now;
            state.responses.clear();
        }
        let conditions = conditions_of(&value);
        let mut round = Round {
            context,
            object: &object,
            spec,
            status: json!({}),
            conditions,
            actions: Vec::new(),
        };
        if let Some(failure) = context
            .refusals
            .last()
            .iter()
            .find(|failure| failure.target != *key)
        {
            // The rescale was rejected, so it must not count against the rate limits.
            state.history.undo_change();
            let message = format!(
                "the HPA controller was unable to update the target scale: {}",
                failure.status.message
            );
            round.set(ABLE, false, "FailedUpdateScale", &message);
        } else if now >= state.next_round {
            if let Some(questions) = round.run(state, &mut self.selectors) {
                return questions.into();
            }
            state.next_round = now + PERIOD;
            state.responses.clear();
        }
        if !round.conditions.is_empty() {
            round.status["conditions"] = round.conditions.into();
        }
        // Write the status after the rescale, so that it reports a new size only if the target has
        // it.
        let scaled = round
            .actions
            .iter()
            .filter(|action| action.verb() == Verb::Patch);
        let scaled: Vec<ObjectKey> = scaled.map(|action| action.target().clone()).collect();
        round
            .actions
            .extend(patch_status(&object, &value, round.status).map(|status| status.after(scaled)));
        Outcome {
            requeue_after: Some(state.next_round.saturating_since(now)),
            ..round.actions.into()
        }
    }

    fn fetched(&mut self, key: &ObjectKey, index: usize, response: &Response) -> Vec<ObjectKey> {
        if let Some(state) = self.states.get_mut(key) {
            state.responses.insert(index, response.clone());
        }
        Vec::new()
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        let message = &failure.status.message;
        if failure.target == *object.key() {
            return Some(warning(object, "FailedUpdateStatus", message));
        }
        Some(warning(
            object,
            "FailedRescale",
            format!(
                "{}; error: {message}",
                self.states.get(object.key())?.change
            ),
        ))
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.states.remove(key);
        self.selectors.set(key, None);
    }
}

/// A scaling decision in progress.
struct Round<'a> {
    context: Context<'a>,
    object: &'a Object,
    spec: HorizontalPodAutoscalerSpec<'a>,
    status: Value,
    conditions: Vec<Value>,
    actions: Vec<Action>,
}

impl Round<'_> {
    /// Makes the decision, or returns the metrics requests that it needs first.
    fn run(&mut self, state: &mut State, selectors: &mut Selectors) -> Option<Vec<Action>> {
        let view = self.context.view;
        let key = self.object.key();
        let spec = self.spec;
        let target = spec.scale_target_ref();
        let scale = Scale::of(
            view,
            &key.namespace,
            target.api_version(),
            target.kind(),
            target.name(),
        );
        selectors.set(
            key,
            scale
                .as_ref()
                .ok()
                .and_then(|scale| scale.selector.as_ref()),
        );
        let scale = match scale {
            Ok(scale) => scale,
            Err(error) => {
                self.fail(
                    ABLE,
                    "FailedGetScale",
                    &format!(
                        "the HPA controller was unable to get the target's current scale: {error}"
                    ),
                );
                return None;
            }
        };
        self.set(
            ABLE,
            true,
            "SucceededGetScale",
            "the HPA controller was able to get the target's current scale",
        );
        self.status["currentReplicas"] = count(scale.desired);
        let least = spec.min_replicas().unwrap_or(1);
        let most = spec.max_replicas();
        if scale.desired == 0 {
            self.status["desiredReplicas"] = 0.into();
            self.set(
                ACTIVE,
                false,
                "ScalingDisabled",
                "scaling is disabled since the replica count of the target is zero",
            );
        } else if let Some(overlapping) = selectors.overlapping(self.context.pods, key) {
            self.fail(
                ACTIVE,
                "AmbiguousSelector",
                &format!(
                    "the target's pods are controlled by multiple HPAs: {:?} selects some of them, too",
                    overlapping.name
                ),
            );
        } else if scale.desired > most {
            self.rescale(
                state,
                &scale,
                most,
                "Current number of replicas above Spec.MaxReplicas",
            );
        } else if scale.desired < least {
            self.rescale(
                state,
                &scale,
                least,
                "Current number of replicas below Spec.MinReplicas",
            );
        } else if let Some(selector) = &scale.selector {
            let metrics: Vec<Metric<'_>> = spec.metrics().map(Metric::of).collect();
            if state.responses.len() < metrics.len() {
                return Some(
                    metrics
                        .iter()
                        .map(|metric| metric.request(view, key, selector))
                        .collect(),
                );
            }
            self.follow(
                state,
                &metrics,
                &Target::of(self.context, &scale, selector, spec),
            );
        } else {
            self.fail(
                ACTIVE,
                "InvalidSelector",
                "the HPA target's scale is missing a selector",
            );
        }
        None
    }

    /// Scales to the largest size that any metric proposes, within the limits of `spec.behavior`.
    fn follow(&mut self, state: &mut State, metrics: &[Metric<'_>], target: &Target<'_>) {
        let mut statuses = Vec::new();
        let mut proposals = Vec::new();
        let mut failure = None;
        for (metric, response) in metrics.iter().zip(state.responses.values()) {
            match target.propose(metric, response) {
                Ok((replicas, current)) => {
                    statuses.push(metric.status(current));
                    proposals.push((replicas, metric.describe()));
                }
                Err(error) => {
                    statuses.push(json!({"type": ""}));
                    failure.get_or_insert((
                        metric.failure_reason,
                        format!("failed to get {}: {error}", metric.describe()),
                    ));
                }
            }
        }
        self.status["currentMetrics"] = statuses.into();
        let current = target.scale.desired;
        // A metric that could not be read might have asked for more replicas. So if one has failed,
        // the others may scale up, but not down.
        let largest = proposals
            .into_iter()
            .max()
            .filter(|(replicas, _)| failure.is_none() || *replicas >= current);
        let Some((proposal, name)) = largest else {
            if let Some((reason, error)) = failure {
                self.fail(
                    ACTIVE,
                    reason,
                    &format!("the HPA was unable to compute the replica count: {error}"),
                );
            }
            return;
        };
        self.actions
            .extend(failure.map(|(reason, error)| warning(self.object, reason, error)));
        self.set(
            ACTIVE,
            true,
            "ValidMetricFound",
            &format!("the HPA was able to successfully calculate a replica count from {name}"),
        );
        let now = self.context.now.mono;
        let (stable, (reason, message)) =
            state
                .history
                .stabilize(self.spec.behavior(), current, proposal, now);
        self.set(ABLE, true, reason, message);
        let (desired, (reason, message)) = state.history.limit(self.spec, current, stable, now);
        self.set("ScalingLimited", desired != stable, reason, message);
        let error = if desired > current {
            format!("{name} above target")
        } else {
            "All metrics below target".to_owned()
        };
        self.rescale(state, target.scale, desired, &error);
    }

    fn rescale(&mut self, state: &mut State, scale: &Scale, desired: i64, message: &str) {
        self.status["desiredReplicas"] = desired.into();
        if desired == scale.desired {
            return;
        }
        state.change = format!("New size: {desired}; reason: {message}");
        state
            .history
            .note_change(desired - scale.desired, self.context.now.mono);
        let patch = Patch::Merge(json!({"spec": {"replicas": desired}}));
        let write = Action::Patch {
            key: scale.object.key().clone(),
            subresource: Some("scale"),
            patch,
        };
        self.actions
            .extend(write.then(notice(self.object, "SuccessfulRescale", &state.change)));
        self.status["lastScaleTime"] = self.context.now.wall.rfc3339().into();
        self.set(
            ABLE,
            true,
            "SucceededRescale",
            &format!("the HPA controller was able to update the target scale to {desired}"),
        );
    }

    fn set(&mut self, condition: &str, holds: bool, reason: &str, message: &str) {
        set_condition(
            &mut self.conditions,
            condition,
            if holds { "True" } else { "False" },
            reason,
            message,
            self.context.now.wall,
        );
    }

    fn fail(&mut self, condition: &str, reason: &'static str, message: &str) {
        // Emit the Event only for a new message, not on every round.
        if !self
            .conditions
            .iter()
            .any(|known| Condition(known).message() == message)
        {
            self.actions.push(warning(self.object, reason, message));
        }
        self.set(condition, false, reason, message);
    }
}

#[cfg(test)]
mod tests;
