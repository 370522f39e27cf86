//! The leader removes the key-value rows (`coracle-key-value`) of deleted namespaces. No controller
//! can, because the API does not serve them.

use std::time::Duration;

use coracle_api::Revision;
use coracle_api::resources::{KEY_VALUES, NAMESPACES, PODS};
use coracle_base::{Instant, Now};
use coracle_store::{Precondition, Transaction, View, Write};

use crate::control_plane::ControlPlane;
use crate::feature_level::OWN_PROPOSAL;
use crate::{Input, Output};

/// The most rows that one transaction removes.
const REMOVED_MAX: usize = 256;
/// How often the leader repeats its check while a deleted namespace still has rows.
const REMOVE_EVERY: Duration = Duration::from_millis(500);

/// The leader's progress in removing the rows of deleted namespaces.
#[derive(Debug, Default)]
pub(crate) struct Removal {
    /// The revisions of namespaces and rows at the last check.
    seen: Option<[Revision; 2]>,
    /// The time of the next check, while such rows remain.
    again: Option<Instant>,
}

impl Removal {
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        self.again
    }
}

impl ControlPlane {
    /// Removes rows whose namespace is deleted, once no pod is left there that could use them.
    pub(crate) fn check_rows(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.is_leading() {
            self.removal = Removal::default();
            return;
        }
        let seen =
            Some([&NAMESPACES, &KEY_VALUES].map(|resource| self.view().last_change(resource)));
        // Guests may write rows constantly, so a change of the rows causes a check only while a
        // deleted namespace is known to have some.
        let changed = match self.removal.again {
            None => self.removal.seen.map(|seen| seen[0]) != seen.map(|seen| seen[0]),
            Some(again) => self.removal.seen != seen || again <= now.mono,
        };
        if !changed {
            return;
        }
        self.removal.seen = seen;
        let (waiting, transaction) = removal(self.view());
        self.removal.again = waiting.then(|| now.mono + REMOVE_EVERY);
        if let Some(transaction) = transaction {
            let transaction = Transaction {
                term: self.lead_term(),
                ..transaction
            };
            self.take(now, Input::Submit(OWN_PROPOSAL, transaction), out);
        }
    }
}

/// Returns whether any deleted namespace still has rows, and a transaction that removes some of
/// them. The transaction is `None` while all such namespaces still have pods.
fn removal(view: &View) -> (bool, Option<Transaction>) {
    let deleted = view
        .list(&NAMESPACES, None)
        .filter(|namespace| namespace.metadata().deletion_timestamp.is_some());
    let mut waiting = false;
    for namespace in deleted {
        let name = Some(&*namespace.key().name);
        if view.count(&KEY_VALUES, name) == 0 {
            continue;
        }
        waiting = true;
        if view.count(&PODS, name) > 0 {
            continue;
        }
        let rows = view.list(&KEY_VALUES, name).take(REMOVED_MAX);
        // The precondition protects the rows of a recreated namespace with the same name.
        let transaction = Transaction {
            preconditions: vec![Precondition::At(
                namespace.key().clone(),
                namespace.revision(),
            )],
            writes: rows
                .map(|row| Write::Delete {
                    key: row.key().clone(),
                })
                .collect(),
            ..Transaction::default()
        };
        return (true, Some(transaction));
    }
    (waiting, None)
}

#[cfg(test)]
mod tests;
