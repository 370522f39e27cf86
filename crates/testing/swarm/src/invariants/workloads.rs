//! The invariants of StatefulSets, Jobs, CronJobs, DaemonSets, budgets, quotas and finalizers.
//!
//! They hold only for well-behaved clients, so a run must opt in. Such a client forces no deletion,
//! and deletes no Node or claim. It creates no pod for a controller, lowers no quota, and changes
//! no limit of a Job or a budget.

mod at_rest;
mod budgets;
mod claims;
mod creations;
mod ordinals;
#[cfg(test)]
mod tests;

use coracle_api::Object;
use coracle_api::resources::{JOBS, PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_runtime::RuntimeEvent;
use coracle_store::{Change, View};
use serde_json::Value;

use super::one_instance::OneInstance;
use super::stand_ins::has_stand_in;
use super::{Broken, Checked};
use crate::{Class, Totals};

pub(crate) use at_rest::unfinished;

#[derive(Debug, Default)]
pub(crate) struct Workloads {
    ordinals: ordinals::Ordinals,
    creations: creations::Creations,
    claims: claims::Claims,
    budgets: budgets::Budgets,
    /// Counts the changes that were checked, by class.
    pub(crate) totals: Totals,
}

impl Workloads {
    /// Checks the invariants after a change to the store.
    pub(super) fn changed(
        &mut self,
        view: &View,
        changes: &[Change],
        running: &OneInstance,
    ) -> Checked {
        for change in changes {
            if let Some(class) = class_of(change) {
                self.totals.add(class, 1);
            }
            if let (None, Some(new)) = (&change.old, &change.new) {
                let full = creations::quotas(view, new).filter(|(used, hard)| used == hard);
                self.totals.add(Class::FullQuotas, full.count() as u64);
            }
            finalizers_hold(change)?;
            self.ordinals.changed(change);
            self.creations.changed(view, change)?;
        }
        self.claims.changed(view, changes, running)?;
        self.budgets.changed(view, changes)
    }

    /// Checks an event from a node's runtime.
    pub(super) fn runtime(&self, event: &RuntimeEvent, running: &OneInstance) -> Checked {
        self.ordinals.runtime(event, running)
    }
}

/// Checks that an object with finalizers is never deleted immediately. The finalizers' owners must
/// first see it terminating.
fn finalizers_hold(change: &Change) -> Checked {
    let (Some(old), None) = (&change.old, &change.new) else {
        return Ok(());
    };
    let holds = old.metadata().finalizers.is_empty() || is_terminating(old);
    require(holds, "finalizers hold an object", || {
        format!("{} went with {:?}", old.key(), old.metadata().finalizers)
    })
}

/// The class in which a change counts.
fn class_of(change: &Change) -> Option<Class> {
    let object = change.object()?;
    let resource = &object.key().resource;
    let marks = [&change.old, &change.new].map(|pod| pod.as_deref().map(has_stand_in));
    match marks {
        [Some(false), Some(true)] => return Some(Class::StandIns),
        [Some(true), Some(false)] => return Some(Class::FalseAlarms),
        _ => {}
    }
    match (
        change.old.is_some(),
        change.new.is_some(),
        controller_kind(object),
    ) {
        (false, _, "StatefulSet") if *resource == PODS => Some(Class::StatefulPods),
        (false, _, "DaemonSet") if *resource == PODS => Some(Class::DaemonPods),
        (false, _, "Job") => Some(Class::JobPods),
        (false, _, "CronJob") if *resource == JOBS => Some(Class::CronRuns),
        (_, false, "StatefulSet" | "Pod") if *resource == PERSISTENT_VOLUME_CLAIMS => {
            Some(Class::CollectedClaims)
        }
        (_, false, _) if resource.group == "example.com" => Some(Class::FinalizedObjects),
        _ => budgets::evicted(change).map(|_| Class::Evictions),
    }
}

fn require(holds: bool, property: &'static str, violation: impl FnOnce() -> String) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(Broken {
            property,
            violation: violation(),
        })
    }
}

/// The kind of an object's controller; empty without one.
fn controller_kind(object: &Object) -> &str {
    object
        .metadata()
        .controller()
        .map_or("", |owner| &owner.kind)
}

fn is_terminating(object: &Object) -> bool {
    object.metadata().deletion_timestamp.is_some()
}

/// The condition of this type, if it is true.
fn condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions
        .iter()
        .find(|condition| condition["type"] == name && condition["status"] == "True")
}

fn is_finished(job: &Value) -> bool {
    condition(job, "Complete")
        .or(condition(job, "Failed"))
        .is_some()
}

/// A count in an object, where an absent one is zero.
fn number(value: &Value) -> usize {
    value
        .as_u64()
        .or_else(|| value.as_str()?.parse().ok())
        .unwrap_or(0) as usize
}
