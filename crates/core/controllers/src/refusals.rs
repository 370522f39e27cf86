//! The writes that the API server rejected for one key, which the manager keeps for the controller.
//!
//! A reconcile can take only a limited number of actions. Previously rejected ones come last, so
//! that they never crowd out the others.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::PODS;
use coracle_api::{Object, ObjectKey, Reason, Status};
use coracle_base::OrderBy as _;
use coracle_store::View;

use crate::manager::ACTIONS_MAX;
use crate::object::warning;
use crate::{Action, Verb};

/// The maximum number of characters of a rejection message kept per object. A webhook may choose
/// that message.
const MESSAGE_CHARS_MAX: usize = 512;

/// An action that the API server rejected.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// The verb of the failed action.
    pub verb: Verb,
    /// The action's object. Its name is empty if the server was to generate it.
    pub target: ObjectKey,
    /// The API server's response.
    pub status: Status,
}

impl Failure {
    /// Whether the rejection is persistent enough to deserve an Event. A conflict, a lost leader or
    /// a terminating namespace is not.
    pub fn is_persistent(&self) -> bool {
        let mut causes = self
            .status
            .details
            .iter()
            .flat_map(|details| &details.causes);
        self.status.reason == Some(Reason::AlreadyExists)
            || !(matches!(self.status.code, 404 | 409 | 503 | 504)
                || causes.any(|cause| cause.reason == "NamespaceTerminating"))
    }

    /// Returns the reason (`FailedCreate`, `FailedDelete` or `FailedUpdate`) and a message. For
    /// pods, the wording is Kubernetes'.
    pub(crate) fn describe(&self) -> (&'static str, String) {
        let (reason, doing) = match self.verb {
            Verb::Create => ("FailedCreate", "creating"),
            Verb::Delete => ("FailedDelete", "deleting"),
            _ => ("FailedUpdate", "updating"),
        };
        let ObjectKey { resource, name, .. } = &self.target;
        let message = &self.status.message;
        if self.changes_pod_count() {
            return (reason, format!("Error {doing}: {message}"));
        }
        (
            reason,
            format!("Error {doing} {resource} {name:?}: {message}"),
        )
    }

    /// Whether the action creates or deletes a pod.
    pub(crate) fn changes_pod_count(&self) -> bool {
        self.target.resource == PODS && matches!(self.verb, Verb::Create | Verb::Delete)
    }

    /// Returns a Warning Event worded by [`Self::describe`], or `None` if a client merely took the
    /// name first.
    pub(crate) fn warning(&self, object: &Object) -> Option<Action> {
        let (reason, message) = self.describe();
        (self.status.reason != Some(Reason::AlreadyExists))
            .then(|| warning(object, reason, message))
    }
}

/// The rejections for one key of a controller. A new leader starts without them.
#[derive(Debug, Default)]
pub struct Refusals {
    /// The rejections from the previous reconcile.
    last: Vec<Failure>,
    /// The stored objects whose last write was persistently rejected.
    objects: BTreeMap<ObjectKey, Refused>,
    /// How many lists of actions have finished.
    rounds: u64,
}

#[derive(Debug)]
struct Refused {
    /// The round of the last attempt.
    round: u64,
    code: u16,
    /// The first message that came with `code`. Later messages are ignored: a controller may copy
    /// the message into a condition, and each changed condition would trigger another reconcile and
    /// another rejection.
    message: String,
}

impl Refusals {
    /// Returns the rejections of the previous reconcile's writes. Each is passed to exactly one
    /// reconcile.
    pub fn last(&self) -> &[Failure] {
        &self.last
    }

    /// Whether no stored object has a persistent rejection.
    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns the reason why the API server keeps rejecting updates or deletions of an object.
    pub(crate) fn message(&self, object: &ObjectKey) -> Option<&str> {
        self.objects
            .get(object)
            .map(|refused| refused.message.as_str())
    }

    /// Picks at most `most` items: first those that were not rejected, then those rejected longest
    /// ago.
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
        refused.order_by_key(|(round, _)| *round);
        let remaining = most - picked.len();
        picked.extend(refused.into_iter().take(remaining).map(|(_, item)| item));
        picked
    }

    /// Truncates a list to [`ACTIONS_MAX`]. Writes to rejected objects, and the actions that depend
    /// on them, are dropped first.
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

    /// Records the results of a reconcile's writes. Returns whether an object was newly rejected.
    pub(crate) fn note(&mut self, written: &[ObjectKey], failures: Vec<Failure>) -> bool {
        for object in written
            .iter()
            .filter(|object| failures.iter().all(|failure| failure.target != **object))
        {
            self.objects.remove(object);
        }
        let before = self.objects.len();
        self.rounds += 1;
        // A rejected creation leaves no stored object to track.
        for Failure { target, status, .. } in failures
            .iter()
            .filter(|one| one.verb != Verb::Create && one.is_persistent())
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

    /// Forgets the rejections that a reconcile has seen, and the objects that no longer exist.
    pub(crate) fn prune(&mut self, view: &View) {
        self.last.clear();
        self.objects
            .retain(|object, _| view.object(object).is_some());
    }
}

#[cfg(test)]
mod tests;
