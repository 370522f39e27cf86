//! The state of one object during a call, from the dry run to the end of the wait.

use std::collections::BTreeSet;

use coracle_api::{ObjectKey, Revision};
use coracle_base::OrderBy as _;
use serde_json::Value;

use super::Entry;
use super::options::ApplyOptions;
use super::refusal::{FailureKind, Refusal};
use super::report::{Applied, ApplyOutcome, one_line};

/// What to do with one object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action<'a> {
    Apply,
    /// Only reads the object, before a wait.
    Read,
    Delete,
    /// Deletes a former member of an ApplySet, unless another object has taken its name.
    Prune {
        uid: &'a str,
    },
}

impl Action<'_> {
    pub(super) fn deletes(self) -> bool {
        matches!(self, Self::Delete | Self::Prune { .. })
    }
}

/// An object that is being applied or deleted.
pub(super) struct Item<'a> {
    pub(super) entry: &'a Entry,
    pub(super) action: Action<'a>,
    pub(super) applied: Applied,
    /// Whether the caller could read the object before the last attempt to apply it.
    pub(super) existed: bool,
    /// `None` without a successful request, and for an object of an aggregated server.
    pub(super) written: Option<Written>,
    /// Why the last attempt failed.
    pub(super) failure_kind: Option<FailureKind>,
    /// The API server's warnings, until the pass has decided which of them to report.
    pub(super) server_warnings: Vec<String>,
    /// The node ports and addresses that the update of a Service has released.
    pub(super) released: BTreeSet<String>,
}

/// An object in the store after its request.
pub(super) struct Written {
    pub(super) key: ObjectKey,
    /// A revision of the store that includes the request.
    pub(super) revision: Revision,
    pub(super) uid: String,
}

/// Identifies an object in a manifest, regardless of its API version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity<'a> {
    pub(super) group: &'a str,
    pub(super) kind: &'a str,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

impl<'a> Identity<'a> {
    pub(super) fn new(entry: &'a Entry, namespace: &'a str) -> Self {
        Self {
            group: &entry.version.group,
            kind: &entry.kind,
            namespace,
            name: &entry.name,
        }
    }
}

impl<'a> Item<'a> {
    /// Creates an item, which counts as skipped until it is sent.
    pub(super) fn new(
        index: usize,
        entry: &'a Entry,
        action: Action<'a>,
        options: &ApplyOptions,
    ) -> Self {
        let applied = Applied {
            index,
            api_version: entry.version.to_string(),
            kind: entry.kind.clone(),
            namespace: Some(entry.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: entry.name.clone(),
            outcome: ApplyOutcome::Skipped,
            dry_run: options.dry_run,
            warnings: entry.warnings.clone(),
            object: Value::Null,
            location: entry.start(),
            status: None,
            unready: None,
        };
        Self {
            entry,
            action,
            applied,
            existed: false,
            written: None,
            failure_kind: None,
            server_warnings: Vec::new(),
            released: BTreeSet::new(),
        }
    }

    /// Forgets the result of an earlier attempt.
    pub(super) fn reset(&mut self, options: &ApplyOptions) {
        *self = Self::new(self.applied.index, self.entry, self.action, options);
    }

    pub(super) fn refuse(&mut self, refusal: Refusal) {
        self.applied.outcome = ApplyOutcome::Refused;
        self.applied.location = self.entry.locate(&refusal.status);
        self.applied.status = Some(refusal.status);
        self.failure_kind = Some(refusal.failure_kind);
    }

    /// Turns a dry run's rejection into a warning, and sets the outcome that the real write will
    /// likely have.
    pub(super) fn defer_failure(&mut self) {
        let Some(status) = self.applied.status.take() else {
            return;
        };
        match self.failure_kind.take() {
            Some(FailureKind::Unserved) => {
                self.warn("not checked, because its CRD is not installed yet");
            }
            _ => self.warn(&format!(
                "not checked, because other objects may change this refusal: {}",
                status.message
            )),
        }
        self.applied.location = self.entry.start();
        self.applied.outcome = match self.action {
            Action::Apply if self.existed => ApplyOutcome::Configured,
            Action::Apply => ApplyOutcome::Created,
            Action::Read => ApplyOutcome::Unchanged,
            Action::Delete => ApplyOutcome::Deleted,
            Action::Prune { .. } => ApplyOutcome::Pruned,
        };
    }

    pub(super) fn warn(&mut self, warning: &str) {
        self.applied.warnings.push(one_line(warning));
    }

    pub(super) fn is_refused(&self) -> bool {
        self.failure_kind.is_some()
    }

    /// Returns whether the API server could not take the request.
    pub(super) fn is_unavailable(&self) -> bool {
        self.failure_kind == Some(FailureKind::Unavailable)
    }

    /// Returns whether the request changed the object, or would have if it were not a dry run.
    pub(super) fn is_changed(&self) -> bool {
        use ApplyOutcome::{Configured, Created, Deleted, Pruned, Replaced};
        matches!(
            self.applied.outcome,
            Created | Configured | Replaced | Deleted | Pruned
        )
    }
}

/// Sorts namespaces first and CRDs second, because other objects need them. Deletions take the
/// reverse order.
pub(super) fn sort(items: &mut [Item<'_>]) {
    items.order_by_key(|item| (!item.entry.is_namespace(), item.entry.defines.is_none()));
    if items.first().is_some_and(|item| item.action.deletes()) {
        items.reverse();
    }
}
