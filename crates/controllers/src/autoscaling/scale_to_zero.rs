//! Stops idle Deployments. Each running one has a timer, and only its end makes the leader ask the
//! members for their traffic.
//!
//! The member that gets the next connection starts the Deployment again. A new leader starts all
//! timers anew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::scale_to_zero::{COMPONENT, IDLE_TIMES_PATH, IdleTimes, Scaled};
use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use coracle_api::{Object, ObjectKey, Response};
use coracle_base::{Instant, human_duration};
use coracle_store::View;

use crate::object::{notice, value_of, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Patch, Watch};

/// The least time between two questions to the members, however many timers end.
const ASK_REST: Duration = Duration::from_millis(250);
/// How many Deployments one answer decides. Their writes go out together, while the answer is
/// fresh.
const BATCH_MAX: usize = 100;
const FAILED: &str = "FailedScaleToZero";

/// The controller that stops annotated Deployments while no client calls their Services.
#[derive(Debug, Default)]
pub(crate) struct ScaleToZeroController {
    timers: BTreeMap<ObjectKey, Timer>,
    /// The time of the last question.
    asked: Option<Instant>,
}

#[derive(Debug)]
struct Timer {
    /// The Deployment at the timer's start. A new generation gets a new timer.
    scaled: Scaled,
    end: Instant,
    /// The answer since the timer's end. It is `None` inside if a living member did not answer.
    answer: Option<Arc<Option<IdleTimes>>>,
}

impl Controller for ScaleToZeroController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::of(DEPLOYMENTS, |_, object| {
            Vec::from_iter(Scaled::of(object).map(|scaled| scaled.key))
        })]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let old = self.timers.remove(key);
        let now = context.now.mono;
        let Some(object) = context.view.object(key) else {
            return Outcome::default();
        };
        let Some(scaled) = Scaled::of(object).filter(|scaled| scaled.replicas > 0) else {
            return Outcome::default();
        };
        let new = || Timer {
            end: now + scaled.idle_time,
            scaled,
            answer: None,
        };
        let timer = old
            .filter(|old| old.scaled.is_current(object))
            .unwrap_or_else(new);
        let timer = self.timers.entry(key.clone()).or_insert(timer);
        let mut actions = Vec::new();
        if let Some(answer) = timer.answer.take() {
            let rest;
            (actions, rest) = decide(context.view, object, &timer.scaled, Option::as_ref(&answer));
            timer.end = now + rest;
        }
        let due = self
            .asked
            .map_or(timer.end, |asked| timer.end.max(asked + ASK_REST));
        if due > now {
            return Outcome {
                requeue_after: Some(due.saturating_since(now)),
                ..actions.into()
            };
        }
        self.asked = Some(now);
        vec![Action::Get {
            key: key.clone(),
            path: IDLE_TIMES_PATH.into(),
            query: Vec::new(),
        }]
        .into()
    }

    fn fetched(&mut self, _key: &ObjectKey, _index: usize, response: &Response) -> Vec<ObjectKey> {
        let answer = Arc::new(
            serde_json::from_value(response.value())
                .ok()
                .filter(|_| response.is_success()),
        );
        let mut due: Vec<_> = self
            .timers
            .values_mut()
            .filter(|timer| Some(timer.end) <= self.asked)
            .collect();
        due.sort_by_key(|timer| timer.end);
        let serve = |timer: &mut Timer| {
            timer.answer = Some(Arc::clone(&answer));
            timer.scaled.key.clone()
        };
        due.into_iter().take(BATCH_MAX).map(serve).collect()
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        // The write also fails after a user's change, which is no news.
        let is_current = self.timers.get(object.key())?.scaled.is_current(object);
        is_current.then(|| warning(object, FAILED, &failure.status.message))
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.timers.remove(key);
    }
}

/// Stops the Deployment if it is idle. Also returns the time until the next question.
fn decide(
    view: &View,
    object: &Object,
    scaled: &Scaled,
    idle: Option<&IdleTimes>,
) -> (Vec<Action>, Duration) {
    let Some(idle) = idle else {
        return (Vec::new(), scaled.idle_time);
    };
    let services = view.list(&SERVICES, Some(&scaled.key.namespace));
    let services = services
        .filter(|service| value_of(view, service).is_some_and(|value| scaled.is_behind(&value)));
    let idle_time = |key: &ObjectKey| {
        idle.get(&*key.namespace)
            .and_then(|times| times.get(&*key.name))
            .copied()
    };
    let actions = match services
        .map(|service| idle_time(service.key()).unwrap_or(Duration::MAX))
        .min()
    {
        Some(least) if least < scaled.idle_time => {
            return (Vec::new(), scaled.idle_time.saturating_sub(least));
        }
        Some(_) => {
            let stop = Action::Patch {
                key: scaled.key.clone(),
                subresource: None,
                patch: Patch::Json(scaled.patch(0)),
            };
            let time = human_duration(scaled.idle_time);
            let message = format!(
                "Scaled from {} to 0 after {time} without a connection",
                scaled.replicas
            );
            stop.then(notice(object, "ScaledToZero", message)).into()
        }
        None => {
            let why = "No Service with a cluster IP selects the pods, so no connection could start them again";
            vec![warning(object, FAILED, why)]
        }
    };
    (actions, scaled.idle_time)
}

#[cfg(test)]
mod tests;
