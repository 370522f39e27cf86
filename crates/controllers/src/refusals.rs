//! The writes that the API server refused for one key, as the manager remembers them for the
//! controller.
//!
//! A reconcile has room for a limited number of actions. Refused ones go last, so that they never
//! take all of that room.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::PODS;
use coracle_api::{Object, ObjectKey, Reason, Status};
use coracle_store::View;

use crate::manager::ACTIONS_MAX;
use crate::object::warning;
use crate::{Action, Verb};

/// How much of a refusal's message the manager keeps for each object. A webhook chooses that text.
const MESSAGE_CHARS_MAX: usize = 512;

/// An action that the API server refused.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// The verb of the failed action.
    pub verb: Verb,
    /// The action's object. Its name is empty if the server was to generate it.
    pub target: ObjectKey,
    /// The answer.
    pub status: Status,
}

impl Failure {
    /// Whether the refusal deserves an Event. A conflict, a lost leader and a terminating namespace
    /// do not.
    pub fn is_lasting(&self) -> bool {
        let mut causes = self
            .status
            .details
            .iter()
            .flat_map(|details| &details.causes);
        self.status.reason == Some(Reason::AlreadyExists)
            || !(matches!(self.status.code, 404 | 409 | 503 | 504)
                || causes.any(|cause| cause.reason == "NamespaceTerminating"))
    }

    /// `FailedCreate`, `FailedDelete` or `FailedUpdate`, and a message. For pods these are
    /// Kubernetes' words.
    pub(crate) fn describe(&self) -> (&'static str, String) {
        let (reason, doing) = match self.verb {
            Verb::Create => ("FailedCreate", "creating"),
            Verb::Delete => ("FailedDelete", "deleting"),
            _ => ("FailedUpdate", "updating"),
        };
        let ObjectKey { resource, name, .. } = &self.target;
        let why = &self.status.message;
        if self.changes_pod_count() {
            return (reason, format!("Error {doing}: {why}"));
        }
        (reason, format!("Error {doing} {resource} {name:?}: {why}"))
    }

    /// Whether the action creates or deletes a pod.
    pub(crate) fn changes_pod_count(&self) -> bool {
        self.target.resource == PODS && matches!(self.verb, Verb::Create | Verb::Delete)
    }

    /// The Warning in the words of [`Self::describe`]. A name that a client took first needs none.
    pub(crate) fn warning(&self, object: &Object) -> Option<Action> {
        let (reason, message) = self.describe();
        (self.status.reason != Some(Reason::AlreadyExists))
            .then(|| warning(object, reason, message))
    }
}

/// The refusals of one controller's key. A new leader starts without them.
#[derive(Debug, Default)]
pub struct Refusals {
    /// Those of the previous reconcile.
    last: Vec<Failure>,
    /// The stored objects whose last write met a lasting refusal.
    objects: BTreeMap<ObjectKey, Refused>,
    /// How many lists of actions have finished.
    rounds: u64,
}

#[derive(Debug)]
struct Refused {
    /// The round of the last attempt.
    round: u64,
    code: u16,
    /// The first message with that code. A condition that quoted each new message would wake its
    /// controller without end.
    message: String,
}

impl Refusals {
    /// The refusals of the previous reconcile's writes. Exactly one reconcile gets each of them.
    pub fn last(&self) -> &[Failure] {
        &self.last
    }

    /// Whether no stored object has a lasting refusal.
    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Why the API server keeps refusing to change or delete an object.
    pub(crate) fn message(&self, object: &ObjectKey) -> Option<&str> {
        self.objects
            .get(object)
            .map(|refused| refused.message.as_str())
    }

    /// At most `most` of these items: first those without a refusal, then those whose refusal is
    /// the oldest.
    pub(crate) fn pick<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        most: usize,
        key: impl Fn(&T) -> &ObjectKey,
    ) -> Vec<T> {
        let mut picked = Vec::new();
        let mut refused = Vec::new();
        for item in items {
            match self.objects.get(key(&item)) {
                _ if picked.len() == most => return picked,
                Some(known) => refused.push((known.round, item)),
                None => picked.push(item),
            }
        }
        refused.sort_by_key(|(round, _)| *round);
        let room = most - picked.len();
        picked.extend(refused.into_iter().take(room).map(|(_, item)| item));
        picked
    }

    /// Cuts a list to [`ACTIONS_MAX`]. The writes to refused objects, and the actions that depend
    /// on those, are cut first.
    pub(crate) fn cut(&self, actions: Vec<Action>) -> Vec<Action> {
        let mut deferred = BTreeSet::new();
        let (late, mut first): (Vec<_>, Vec<_>) = actions.into_iter().partition(|action| {
            let target = action.target();
            let is_write = action.verb().is_write();
            let is_late = (is_write
                && (self.objects.contains_key(target) || deferred.contains(target)))
                || action
                    .prerequisites()
                    .iter()
                    .any(|object| deferred.contains(object));
            if is_late && is_write {
                deferred.insert(target.clone());
            }
            is_late
        });
        first.extend(late);
        first.truncate(ACTIONS_MAX);
        first
    }

    /// Takes the results of a reconcile's writes. Returns whether one more object is refused.
    pub(crate) fn note(&mut self, written: &[ObjectKey], failures: Vec<Failure>) -> bool {
        for object in written
            .iter()
            .filter(|object| failures.iter().all(|failure| failure.target != **object))
        {
            self.objects.remove(object);
        }
        let before = self.objects.len();
        self.rounds += 1;
        for Failure { target, status, .. } in failures
            .iter()
            .filter(|one| one.verb != Verb::Create && one.is_lasting())
        {
            let known = self
                .objects
                .remove(target)
                .filter(|known| known.code == status.code);
            let message = known.map_or_else(
                || status.message.chars().take(MESSAGE_CHARS_MAX).collect(),
                |one| one.message,
            );
            self.objects.insert(
                target.clone(),
                Refused {
                    round: self.rounds,
                    code: status.code,
                    message,
                },
            );
        }
        self.last = failures;
        self.objects.len() > before
    }

    /// Forgets the refusals that a reconcile has seen, and the objects that are gone.
    pub(crate) fn prune(&mut self, view: &View) {
        self.last.clear();
        self.objects
            .retain(|object, _| view.object(object).is_some());
    }
}

#[cfg(test)]
mod tests;
