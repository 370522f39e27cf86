//! Which mutating webhooks and policies run a second time (`reinvocationPolicy: IfNeeded`).

use std::collections::BTreeSet;

/// The state of the mutating chain. An `id` uniquely identifies a webhook, or a policy with its
/// binding and parameter.
#[derive(Debug, Default)]
pub(crate) struct Reinvocation {
    round: u8,
    has_changed: bool,
    /// The reinvocable webhooks and policies that have seen the current object.
    current: BTreeSet<String>,
    /// The reinvocable webhooks and policies that ran before a later change.
    outdated: BTreeSet<String>,
}

impl Reinvocation {
    /// Returns 0 in the first round and 1 during reinvocation.
    pub(crate) fn round(&self) -> u8 {
        self.round
    }

    /// Whether a webhook or policy runs in this round, if it matches.
    pub(crate) fn is_due(&self, id: &str) -> bool {
        self.round == 0 || self.outdated.contains(id)
    }

    /// Records that a webhook or policy ran, whether it changed the object, and whether its
    /// `reinvocationPolicy` is `IfNeeded`.
    pub(crate) fn ran(&mut self, id: &str, changed: bool, if_needed: bool) {
        // The change is recorded first, so that a webhook or policy is not reinvoked for its own
        // change.
        if changed {
            self.changed();
        }
        if if_needed {
            self.current.insert(id.to_owned());
        }
    }

    pub(super) fn changed(&mut self) {
        self.has_changed = true;
        self.outdated.append(&mut self.current);
    }

    /// Ends a round. Returns whether another one follows.
    pub(super) fn next_round(&mut self) -> bool {
        self.round += 1;
        self.round == 1 && self.has_changed
    }
}
