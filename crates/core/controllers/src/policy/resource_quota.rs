//! Recomputes the usage of each ResourceQuota, which releases the amounts of deleted and finished
//! objects.
//!
//! Admission charges a quota in the same transaction as the object. A recount from before that
//! charge is rejected as a conflict, so no charge is lost.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::quota::{Amounts, Quota, Usage};
use coracle_api::resources::{
    PERSISTENT_VOLUME_CLAIMS, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, SERVICES,
};
use coracle_api::typed::ResourceQuota;
use coracle_api::{Object, ObjectKey, Quantity};
use coracle_store::View;
use serde_json::{Map, Value, json};

use crate::mobility::is_given_up;
use crate::object::{patch, read, value_of};
use crate::pod::PodEntry;
use crate::{Context, Controller, Outcome, PodIndex, Watch};

/// The minimum pause after a recount, per object read.
const REST_PER_OBJECT: Duration = Duration::from_micros(100);

#[derive(Debug)]
pub(crate) struct ResourceQuotaController;

impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::own(RESOURCE_QUOTAS), Watch::every(quotas_of)]
    }

    fn reconcile(
        &mut self,
        Context {
            view, pods, now, ..
        }: Context<'_>,
        key: &ObjectKey,
    ) -> Outcome {
        let Some(((object, value), quota)) = read(view, key).zip(view.typed::<Quota>(key)) else {
            return Outcome::default();
        };
        let hard = ResourceQuota(&value).spec().hard().json();
        let namespace = Some(&*key.namespace);
        let mut used = Map::new();
        let mut outcome = Outcome::default();
        for (resource, names) in &quota.names {
            let count = view.count(resource, namespace);
            let mut sums = Amounts::new();
            if [PODS, SERVICES, PERSISTENT_VOLUME_CLAIMS, RESOURCE_CLAIMS].contains(resource) {
                outcome.rest += REST_PER_OBJECT * count as u32;
                for one in view.list(resource, namespace) {
                    let Some(usage) = usage_of(view, pods, one).filter(|usage| quota.covers(usage))
                    else {
                        continue;
                    };
                    // A pod on a lost node is never confirmed as stopped. Release its resources
                    // after the grace period, or as soon as it is given up, so that it does not block
                    // its replacement.
                    let end = one
                        .metadata()
                        .deletion_timestamp
                        .filter(|_| *resource == PODS);
                    let left = end.map(|end| end.saturating_since(now.wall));
                    let is_overdue = left == Some(Duration::ZERO) || is_given_up(view, one);
                    outcome.requeue_after = outcome
                        .requeue_after
                        .into_iter()
                        .chain(left.filter(|_| !is_overdue))
                        .min();
                    for (name, amount) in &usage.amounts {
                        if names.contains(name) && (!is_overdue || name == "count/pods") {
                            let sum = sums.entry(name.clone()).or_default();
                            *sum = sum.plus(*amount);
                        }
                    }
                }
            } else if quota.covers(&Usage::default()) {
                // Other resources are limited only by their count, so their objects need not be
                // read.
                sums.extend(
                    names
                        .iter()
                        .map(|name| (name.clone(), Quantity::from_units(count as i64))),
                );
            }
            used.extend(names.iter().map(|name| {
                (
                    name.clone(),
                    sums.remove(name)
                        .unwrap_or_default()
                        .written_like(&hard[name])
                        .into(),
                )
            }));
        }
        let hard = difference(
            ResourceQuota(&value).status().hard().json(),
            hard.as_object().cloned().unwrap_or_default(),
        );
        let used = difference(ResourceQuota(&value).status().used().json(), used);
        if !hard.is_empty() || !used.is_empty() {
            outcome.actions.push(patch(
                &object,
                Some("status"),
                json!({"status": {"hard": hard, "used": used}}),
            ));
        }
        outcome
    }
}

fn quotas_of(view: &View, object: &Object) -> Vec<ObjectKey> {
    let ObjectKey {
        resource,
        namespace,
        ..
    } = object.key();
    let counts_it = |quota: &&Arc<Object>| {
        view.decode::<Quota>(quota)
            .is_some_and(|quota| quota.names.contains_key(resource))
    };
    view.list(&RESOURCE_QUOTAS, Some(namespace))
        .filter(counts_it)
        .map(|quota| quota.key().clone())
        .collect()
}

fn usage_of(view: &View, pods: &PodIndex, object: &Arc<Object>) -> Option<Arc<Usage>> {
    if object.key().resource == PODS {
        return pods.pod(object.key()).map(PodEntry::usage);
    }
    value_of(view, object).map(|value| Arc::new(Usage::of(&object.key().resource, &value)))
}

/// The merge patch that turns one list of amounts into another.
fn difference(old: &Value, mut new: Map<String, Value>) -> Map<String, Value> {
    for name in old.as_object().into_iter().flat_map(Map::keys) {
        new.entry(name).or_insert(Value::Null);
    }
    new.retain(|name, amount| old[name] != *amount);
    new
}
