//! The garbage collector. It deletes objects whose owners are gone, and completes deletions that
//! wait for dependents.
//!
//! It works on owner references alone, across all resources including custom ones; the store
//! maintains the graph. An owner counts as gone only if a GET for it would return 404, or if the
//! collector saw its deletion. The rules follow
//! <https://kubernetes.io/docs/concepts/architecture/garbage-collection/>.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{JOBS, NODES};
use coracle_api::{FOREGROUND, ORPHAN, Object, ObjectKey, OwnerReference, Uid};
use coracle_store::View;
use serde_json::json;

use crate::cleanup::aggregated;
use crate::manager::ACTIONS_MAX;
use crate::mobility::is_given_up;
use crate::node_lifecycle::taint_eviction::given_up_pods;
use crate::object::{
    delete_unchanged, is_held_by, owner_references, patch, set_finalizer, warning,
};
use crate::{Action, Context, Controller, Outcome, Watch};

/// How often to recheck that an aggregated server still exists, while an owner waits for the sweep
/// of such servers.
const SWEEP_WAIT: Duration = Duration::from_secs(30);
/// How often the collector looks again for an owner whose kind is not served. Kubernetes refreshes
/// discovery at the same interval.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// How many deleted custom objects the collector remembers.
const DELETED_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct GarbageCollector {
    /// The most recently deleted custom objects that had dependents, each with its namespace. If
    /// their CRD is deleted too, their kind is no longer served, and the collector could not
    /// otherwise tell that these owners are gone.
    deleted: BTreeMap<Uid, Arc<str>>,
    /// The keys of `deleted`, the oldest first.
    order: VecDeque<Uid>,
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "generic-garbage-collector"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            // A deleted pod is given up by a change of its status.
            Watch::every(affected_keys)
                .when(|old, new| new.is_terminating() || old.metadata() != new.metadata()),
            Watch::of_latest(NODES, |view, node| {
                let pods = given_up_pods(view, node).into_iter();
                pods.flat_map(|pod| affected_keys(view, pod)).collect()
            }),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(object) = context.view.object(key) else {
            return Outcome::default();
        };
        if is_held_by(object, ORPHAN) {
            return orphan_dependents(context, object);
        }
        if is_held_by(object, FOREGROUND) {
            return delete_dependents(context.view, object).into();
        }
        if object.is_terminating() || object.metadata().owner_references.is_empty() {
            return Outcome::default();
        }
        collect(context.view, object, &self.deleted)
    }

    fn deleted(&mut self, view: &View, object: &Object) {
        let Some(uid) = &object.metadata().uid else {
            return;
        };
        if view.owned_by(uid).next().is_some()
            && !view.registry().is_reserved(&object.key().resource.group)
        {
            self.deleted
                .insert(uid.clone(), Arc::clone(&object.key().namespace));
            self.order.push_back(uid.clone());
        }
        if self.order.len() > DELETED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.deleted.remove(&oldest);
        }
    }
}

/// Returns the objects to check after a change: the object itself unless its owners are intact, its
/// dependents if it is deleted or waiting for them, and the owners that are waiting for it.
fn affected_keys(view: &View, object: &Object) -> Vec<ObjectKey> {
    let metadata = object.metadata();
    let mut keys = Vec::new();
    let is_last = |owner: &Object| is_held_by(owner, FOREGROUND) || is_held_by(owner, ORPHAN);
    let mut is_in_doubt = is_last(object);
    for reference in &metadata.owner_references {
        let owner = view.by_uid(&reference.uid);
        is_in_doubt |= owner.is_none_or(|owner| {
            is_last(owner)
                || owner.key().namespace != object.key().namespace
                || *owner.key().name != reference.name
        });
        keys.extend(
            owner
                .filter(|owner| is_last(owner))
                .map(|owner| owner.key().clone()),
        );
    }
    if is_in_doubt {
        keys.insert(0, object.key().clone());
    }
    if let Some(uid) = &metadata.uid
        && (is_last(object) || view.by_uid(uid).is_none())
    {
        // A dependent that is already terminating needs no further action, unless it waits for its
        // own dependents.
        let open = view
            .owned_by(uid)
            .filter(|one| !one.is_terminating() || is_last(one));
        keys.extend(open.map(|dependent| dependent.key().clone()));
    }
    keys
}

/// The state of a referenced owner.
#[derive(Clone, Copy, PartialEq)]
enum Owner {
    /// The owner exists and is not waiting for its dependents.
    Present,
    /// The dependent's namespace, or the cluster, has no such object.
    Gone,
    /// The owner is gone for this dependent, but exists in another namespace.
    InOtherNamespace,
    /// The owner waits for the deletion of its dependents.
    Waiting,
    /// The cluster does not serve the owner's kind in that version, so the collector cannot look
    /// for it.
    Unserved,
    /// A cluster-scoped object names a namespaced owner, so the collector has no namespace to look
    /// in.
    Namespaced,
}

fn owner_of(view: &View, dependent: &Object, reference: &OwnerReference) -> Owner {
    let found = view.by_uid(&reference.uid);
    let namespace = &dependent.key().namespace;
    let is_reachable =
        |owner: &Object| owner.key().namespace.is_empty() || owner.key().namespace == *namespace;
    if let Some(owner) =
        found.filter(|owner| is_reachable(owner) && *owner.key().name == reference.name)
    {
        return if is_held_by(owner, FOREGROUND) {
            Owner::Waiting
        } else {
            Owner::Present
        };
    }
    let (group, version) = reference
        .api_version
        .split_once('/')
        .unwrap_or(("", &reference.api_version));
    if aggregated::servers(view).any(|service| service["spec"]["group"] == group) {
        // The objects of an aggregated server are in no view. Leave this reference to the sweep,
        // which asks that server.
        return Owner::Present;
    }
    match view.registry().by_gvk(group, version, &reference.kind) {
        None => Owner::Unserved,
        Some(resource) if resource.namespaced && namespace.is_empty() => Owner::Namespaced,
        Some(_) if found.is_some_and(|owner| !is_reachable(owner)) => Owner::InOtherNamespace,
        Some(_) => Owner::Gone,
    }
}

/// Whether the collector is about to delete an object, because all its owners are gone.
pub(crate) fn is_garbage(view: &View, object: &Object) -> bool {
    let references = &object.metadata().owner_references;
    let is_gone = |reference| {
        matches!(
            owner_of(view, object, reference),
            Owner::Gone | Owner::InOtherNamespace
        )
    };
    !references.is_empty() && references.iter().all(is_gone)
}

/// Deletes an object that has no remaining owner. Otherwise, removes its references to owners that
/// are gone.
fn collect(view: &View, object: &Arc<Object>, deleted: &BTreeMap<Uid, Arc<str>>) -> Outcome {
    let mut lost = Vec::new();
    let mut waiting = false;
    let mut outcome = Outcome::default();
    let references = &object.metadata().owner_references;
    let was_deleted = |reference: &OwnerReference| {
        deleted
            .get(&reference.uid)
            .is_some_and(|namespace| namespace.is_empty() || *namespace == object.key().namespace)
    };
    for reference in references {
        let owner = owner_of(view, object, reference);
        waiting |= owner == Owner::Waiting;
        match owner {
            Owner::Present | Owner::Namespaced => {}
            Owner::Unserved if !was_deleted(reference) => {
                outcome.requeue_after = Some(DISCOVERY_PERIOD);
            }
            Owner::Unserved | Owner::Gone | Owner::InOtherNamespace | Owner::Waiting => {
                lost.push(reference);
            }
        }
        if matches!(owner, Owner::InOtherNamespace | Owner::Namespaced) {
            outcome.actions.push(invalid_namespace(object, reference));
        }
    }
    if lost.len() < references.len() {
        if !lost.is_empty() {
            outcome
                .actions
                .push(without_references(object, |reference| {
                    lost.contains(&reference)
                }));
        }
        return outcome;
    }
    let has_dependents = object
        .metadata()
        .uid
        .as_ref()
        .is_some_and(|uid| view.owned_by(uid).next().is_some());
    // If an owner is waiting in the foreground, the deletion must cascade in the foreground too.
    let propagation = if object.metadata().has_finalizer(ORPHAN) {
        "Orphan"
    } else if object.metadata().has_finalizer(FOREGROUND) || (waiting && has_dependents) {
        "Foreground"
    } else {
        "Background"
    };
    // The revision precondition makes the deletion fail if the object has gained an owner in the
    // meantime.
    outcome
        .actions
        .push(delete_unchanged(object, Some(propagation)));
    outcome
}

/// Warns about an owner that cannot be in the object's namespace.
fn invalid_namespace(object: &Object, reference: &OwnerReference) -> Action {
    let own = &object.key().namespace;
    let message = format!(
        "ownerRef [{}/{}, namespace: {own}, name: {}, uid: {}] does not exist in namespace {own:?}",
        reference.api_version, reference.kind, reference.name, reference.uid
    );
    warning(object, "OwnerRefInvalidNamespace", message)
}

/// Handles `Orphan` deletion: removes the dependents' references to the owner, then the owner's
/// finalizer.
fn orphan_dependents(Context { view, refusals, .. }: Context<'_>, owner: &Arc<Object>) -> Outcome {
    let Some(uid) = &owner.metadata().uid else {
        return Outcome::default();
    };
    let dependents: Vec<Action> = refusals
        .pick(view.owned_by(uid), ACTIONS_MAX, |dependent| dependent.key())
        .into_iter()
        .map(|dependent| without_references(dependent, |reference| reference.uid == *uid))
        .collect();
    if !dependents.is_empty() {
        return dependents.into();
    }
    // An aggregated server may have dependents too, so the sweep removes the finalizer.
    if aggregated::servers(view).next().is_some() {
        return Outcome {
            requeue_after: Some(SWEEP_WAIT),
            ..Outcome::default()
        };
    }
    vec![set_finalizer(owner, ORPHAN, false)].into()
}

/// Handles `Foreground` deletion: removes the owner's finalizer once no blocking dependent is left.
fn delete_dependents(view: &View, owner: &Arc<Object>) -> Vec<Action> {
    let Some(uid) = &owner.metadata().uid else {
        return Vec::new();
    };
    let waiting = waiting_for(view, owner);
    let blocks = |dependent: &Arc<Object>| {
        let references = &dependent.metadata().owner_references;
        let blocks = references
            .iter()
            .any(|reference| reference.uid == *uid && reference.block_owner_deletion == Some(true));
        // A Job's successor may be a migration, which must not run beside this one.
        blocks
            && (owner.key().resource == JOBS || !is_given_up(view, dependent))
            && dependent
                .metadata()
                .uid
                .as_ref()
                .is_none_or(|uid| !waiting.contains(uid))
    };
    // The dependents are deleted under their own keys, which are queued together with the owner's.
    // Only the last step happens here.
    if view.owned_by(uid).any(blocks) {
        Vec::new()
    } else {
        vec![set_finalizer(owner, FOREGROUND, false)]
    }
}

/// Returns the owners that are waiting, transitively, for an object's deletion. An owner that is
/// also the object's dependent forms a cycle. In that case neither may wait for the other, or both
/// would stay forever.
fn waiting_for(view: &View, object: &Object) -> BTreeSet<Uid> {
    let mut waiting = BTreeSet::new();
    let owners = |object: &Object| -> Vec<Uid> {
        let references = object.metadata().owner_references.iter();
        references
            .filter(|owner| owner.block_owner_deletion == Some(true))
            .map(|owner| owner.uid.clone())
            .collect()
    };
    let mut next = owners(object);
    while let Some(uid) = next.pop() {
        let Some(owner) = view
            .by_uid(&uid)
            .filter(|owner| is_held_by(owner, FOREGROUND))
        else {
            continue;
        };
        if waiting.insert(uid) {
            next.extend(owners(owner));
        }
    }
    waiting
}

fn without_references(object: &Object, drop: impl Fn(&OwnerReference) -> bool) -> Action {
    let retained = owner_references(object, |reference| !drop(reference), None);
    patch(
        object,
        None,
        json!({"metadata": {"ownerReferences": retained}}),
    )
}

#[cfg(test)]
mod tests;
