//! Scales idle Deployments to zero. Each running Deployment has a timer, and the leader asks the
//! members about their traffic only when one expires.
//!
//! The member that receives the next connection scales the Deployment up again. A new leader
//! restarts all timers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::scale_to_zero::{COMPONENT, IDLE_TIMES_PATH, IdleTimes, Scaled};
use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use coracle_api::{Object, ObjectKey, Response};
use coracle_base::{Instant, OrderBy as _, human_duration};
use coracle_store::View;

use crate::object::{notice, value_of, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Patch, Watch};

/// The minimum time between two queries to the members, however many timers expire.
const QUERY_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The maximum number of Deployments decided by one response. Their writes are sent together, while
/// the response is fresh.
const BATCH_MAX: usize = 100;
const FAILED: &str = "FailedScaleToZero";

/// The controller that stops annotated Deployments while no client calls their Services.
#[derive(Debug, Default)]
pub(crate) struct ScaleToZeroController {
    timers: BTreeMap<ObjectKey, Timer>,
    /// The time of the last query.
    last_query: Option<Instant>,
}

#[derive(Debug)]
struct Timer {
    /// The Deployment as it was when the timer started. A new generation gets a new timer.
    scaled: Scaled,
    end: Instant,
    /// The response received since the timer expired. The inner value is `None` if a live member
    /// did not respond.
    idle_times: Option<Arc<Option<IdleTimes>>>,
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
            idle_times: None,
        };
        let timer = old
            .filter(|old| old.scaled.is_current(object))
            .unwrap_or_else(new);
        let timer = self.timers.entry(key.clone()).or_insert(timer);
        let mut actions = Vec::new();
        if let Some(idle_times) = timer.idle_times.take() {
            let rest;
            (actions, rest) = decide(
                context.view,
                object,
                &timer.scaled,
                Option::as_ref(&idle_times),
            );
            timer.end = now + rest;
        }
        let due = self.last_query.map_or(timer.end, |last_query| {
            timer.end.max(last_query + QUERY_INTERVAL_MIN)
        });
        if due > now {
            return Outcome {
                requeue_after: Some(due.saturating_since(now)),
                ..actions.into()
            };
        }
        self.last_query = Some(now);
        vec![Action::Get {
            key: key.clone(),
            path: IDLE_TIMES_PATH.into(),
            query: Vec::new(),
        }]
        .into()
    }

    fn fetched(&mut self, _key: &ObjectKey, _index: usize, response: &Response) -> Vec<ObjectKey> {
        let idle_times = Arc::new(
            serde_json::from_value(response.value())
                .ok()
                .filter(|_| response.is_success()),
        );
        // The response is valid only for timers that had expired when the query was sent.
        let mut due: Vec<_> = self
            .timers
            .values_mut()
            .filter(|timer| Some(timer.end) <= self.last_query)
            .collect();
        due.order_by_key(|timer| timer.end);
        let serve = |timer: &mut Timer| {
            timer.idle_times = Some(Arc::clone(&idle_times));
            timer.scaled.key.clone()
        };
        due.into_iter().take(BATCH_MAX).map(serve).collect()
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        // The write also fails if a user has just changed the Deployment, which is not worth a
        // warning.
        let is_current = self.timers.get(object.key())?.scaled.is_current(object);
        is_current.then(|| warning(object, FAILED, &failure.status.message))
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.timers.remove(key);
    }
}

/// Scales the Deployment to zero if it is idle. Also returns the time until the next query.
fn decide(
    view: &View,
    object: &Object,
    scaled: &Scaled,
    idle: Option<&IdleTimes>,
) -> (Vec<Action>, Duration) {
    // A member that did not respond may have seen traffic, so wait for another full period.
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
            let reason = "No Service with a cluster IP selects the pods, so no connection could start them again";
            vec![warning(object, FAILED, reason)]
        }
    };
    (actions, scaled.idle_time)
}

#[cfg(test)]
mod tests;
