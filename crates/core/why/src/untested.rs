//! The third verdict of the test tools, `coracle search` and `coracle simulate`: they have found no
//! bug, but have not tested everything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The name with which a user accepts every entry at once.
const ALL: &str = "all";

/// What a search or a simulation was meant to test, and has not.
///
/// Finding no bug says nothing about a step that no fault has reached, or a CronJob that never ran.
/// So the test fails unless it accepts each entry by its name, such as `step/2` or
/// `cronjob/report`, or all of them with `all`.
///
/// `Display` prints a heading and a line for each entry, or nothing if there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Untested {
    /// Why each entry was not tested, by its name.
    reasons: BTreeMap<String, String>,
    accepted: BTreeSet<String>,
}

impl Untested {
    /// The name of the entry for the runs that a limit has left out.
    #[doc(hidden)]
    pub const SKIPPED_RUNS: &str = "skipped-runs";
    /// The advice that a failed Rust test prints below the entries.
    #[doc(hidden)]
    pub const ADVICE: &str = "To accept an entry, pass its name to `accept_untested`.";

    /// Accepts the entry with this name. The entry may be added later, or never.
    #[doc(hidden)]
    pub fn accept(&mut self, name: impl Into<String>) {
        self.accepted.insert(name.into());
    }

    /// Adds an entry. If an entry with this name exists already, it keeps its first reason.
    #[doc(hidden)]
    pub fn add(&mut self, name: impl Into<String>, reason: impl Into<String>) {
        self.reasons
            .entry(name.into())
            .or_insert_with(|| reason.into());
    }

    /// Returns the names of all entries in alphabetical order, including the accepted ones.
    pub fn names(&self) -> Vec<&str> {
        self.reasons.keys().map(String::as_str).collect()
    }

    /// Returns the names of the entries that make the test fail.
    pub fn unaccepted(&self) -> Vec<&str> {
        let mut names = self.names();
        names.retain(|name| !self.accepts(name));
        names
    }

    fn accepts(&self, name: &str) -> bool {
        self.accepted.contains(name) || self.accepted.contains(ALL)
    }
}

/// Each line begins with a line break, so that the text can follow a summary.
impl fmt::Display for Untested {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.reasons.is_empty() {
            f.write_str("\nNot tested:")?;
        }
        for (name, reason) in &self.reasons {
            let note = if self.accepts(name) {
                " (accepted)"
            } else {
                ""
            };
            write!(f, "\n  {name}{note}: {reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accepted_entry_is_still_listed_and_accepts_no_other() {
        let mut untested = Untested::default();
        untested.accept("step/1");
        assert_eq!(untested.to_string(), "");

        untested.add("step/1", "no run");
        untested.add("step/10", "no run");
        assert_eq!(untested.unaccepted(), ["step/10"]);
        assert_eq!(
            untested.to_string(),
            "\nNot tested:\n  step/1 (accepted): no run\n  step/10: no run"
        );

        untested.accept("all");
        assert!(untested.unaccepted().is_empty());
    }
}
