//! Finds objects that should be gone at the end of a run. This check needs no second run.

use std::collections::BTreeSet;

use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::{Object, ObjectKey};
use coracle_base::Collect as _;
use coracle_server::fault::injector::Record;

use super::compare::{Comparison, Problem, State, is_derived};
use super::plans::{Seen, exchanges};

/// An object, as the journal names it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Named {
    resource: String,
    namespace: String,
    name: String,
}

impl Named {
    fn of(key: &ObjectKey) -> Self {
        Self {
            resource: key.resource.to_string(),
            namespace: key.namespace.to_string(),
            name: key.name.to_string(),
        }
    }
}

/// What the controller has done in a run.
#[derive(Default)]
struct Conduct {
    watched: BTreeSet<String>,
    /// The objects that it has created in response to the steps.
    created: BTreeSet<Named>,
    /// The objects that it has changed since the last deletion. It has cleaned them up and chosen
    /// to keep them, as it would a ConfigMap with an entry for each of its objects.
    kept: BTreeSet<Named>,
}

impl Conduct {
    fn of(journal: &[Record]) -> Self {
        let deletions = exchanges(journal).filter(|seen| seen.exchange.is_terminating);
        let last_deletion = deletions.map(|seen| seen.step).max();
        let mut conduct = Self::default();
        for Seen { step, exchange, .. } in exchanges(journal) {
            let subject = &exchange.subject;
            let outcome = &exchange.outcome;
            let named = Named {
                resource: subject.resource.clone(),
                namespace: subject.namespace.clone(),
                name: outcome.created.as_ref().unwrap_or(&subject.name).clone(),
            };
            if subject.verb == "watch" {
                conduct.watched.insert(named.resource);
            } else if outcome.code == Some(201) && step > 0 {
                conduct.created.insert(named);
            } else if outcome.has_changed && last_deletion.is_some_and(|last| step >= last) {
                conduct.kept.insert(named);
            }
        }
        conduct
    }
}

pub(crate) fn find(journal: &[Record], state: &State, comparison: &Comparison) -> Vec<Problem> {
    let conduct = Conduct::of(journal);
    let is_created = |key: &ObjectKey| conduct.created.contains(&Named::of(key));
    // The controller's input consists of the ownerless objects that it watches but did not create.
    let is_input =
        |key: &ObjectKey| conduct.watched.contains(&key.resource.to_string()) && !is_created(key);
    let emptied = state
        .deleted
        .iter()
        .filter(|key| is_input(key))
        .map(|key| &key.resource)
        .collect_set();
    let has_input = emptied.is_empty()
        || state
            .objects()
            .any(|object| emptied.contains(&object.key().resource) && !is_created(object.key()));
    // An owner reference alone is not enough, because the garbage collector ignores one that it
    // cannot resolve.
    let exists = |uid| {
        state
            .objects()
            .any(|object| object.metadata().uid.as_ref() == Some(&uid))
    };
    let may_stay = |object: &Object| {
        object
            .metadata()
            .owner_references
            .iter()
            .any(|owner| exists(owner.uid.clone()))
            || is_derived(object)
            || object.key().resource == PERSISTENT_VOLUME_CLAIMS
            || conduct.kept.contains(&Named::of(object.key()))
    };
    let mut problems = Vec::new();
    for object in state
        .objects()
        .filter(|object| !comparison.ignores(&state.view, object.key()))
    {
        let key = object.key();
        let finalizers = &object.metadata().finalizers;
        let words = if object.is_terminating() && !finalizers.is_empty() {
            format!("is never deleted, because it keeps the finalizers {finalizers:?}")
        } else if !has_input && is_created(key) && !may_stay(object) {
            "is left behind: the controller has created it, and the objects that it reconciles are gone".into()
        } else {
            continue;
        };
        problems.push(Problem::of(&state.view, key, &words));
    }
    problems
}
