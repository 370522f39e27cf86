//! Situations that programs mark in their output, as evidence that the seeds have reached them.
//!
//! A program also prints the line when the situation does not hold. Otherwise nobody could know of
//! a situation that never occurs.

use std::collections::BTreeMap;
use std::fmt;

use coracle_node_driver::trace::{Trace, TraceEntry, TraceKind};
use coracle_runtime::Exit;
use coracle_why::{line, pluralize};

/// The start of a line that marks a situation.
const PREFIX: &str = "coracle-sometimes:";
/// The maximum number of situations. A name that includes a value would otherwise fill the memory.
const SITUATIONS_MAX: usize = 256;

/// How often a situation has occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Occurrences {
    /// The number of times under all seeds together.
    pub times: u64,
    /// The number of seeds under which it has occurred.
    pub seeds: u64,
}

/// Formats as `31 times under 12 seeds`, or `never`.
impl fmt::Display for Occurrences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.times == 0 {
            return f.write_str("never");
        }
        let times = pluralize(self.times, "time");
        write!(f, "{times} under {}", pluralize(self.seeds, "seed"))
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MarkError {
    #[error(
        "expected `{PREFIX} NAME: true` or `{PREFIX} NAME: false`, but a container printed {0:?}"
    )]
    Malformed(String),
    #[error(
        "the programs mark more than {SITUATIONS_MAX} situations; keep values out of their names"
    )]
    TooMany,
}

/// The situations of all runs so far, by name.
#[derive(Debug, Default)]
pub(crate) struct Situations(pub(crate) BTreeMap<String, Occurrences>);

impl Situations {
    /// Counts the marks of one seed.
    pub(crate) fn add_run(&mut self, trace: &Trace) -> Result<(), MarkError> {
        let before = self.0.clone();
        for (index, entry) in trace.entries.iter().enumerate() {
            let TraceKind::Output(text) = &entry.kind else {
                continue;
            };
            let mark = match Mark::of(text) {
                Err(_) if may_be_cut_off(entry, &trace.entries[index + 1..]) => continue,
                parsed => parsed?,
            };
            if let Some(mark) = mark {
                self.0.entry(mark.name).or_default().times += u64::from(mark.holds);
            }
            if self.0.len() > SITUATIONS_MAX {
                return Err(MarkError::TooMany);
            }
        }
        for (name, occurrences) in &mut self.0 {
            let earlier = before.get(name).map_or(0, |earlier| earlier.times);
            occurrences.seeds += u64::from(occurrences.times > earlier);
        }
        Ok(())
    }

    /// Returns the names of those that have never occurred.
    pub(crate) fn missed(&self) -> Vec<&str> {
        let missed = self.0.iter().filter(|(_, seen)| seen.times == 0);
        missed.map(|(name, _)| name.as_str()).collect()
    }
}

/// Returns whether a container was stopped in the instant of this output. A program may print a
/// line in several writes, and the trace then gets the part that it has written so far.
fn may_be_cut_off(output: &TraceEntry, later: &[TraceEntry]) -> bool {
    let mut simultaneous = later.iter().take_while(|entry| entry.time == output.time);
    simultaneous.any(|entry| {
        let TraceKind::Exited { code, .. } = &entry.kind else {
            return false;
        };
        [Exit::KILLED, Exit::TERMINATED].contains(code)
            && entry.container == output.container
            && entry.pod == output.pod
            && entry.namespace == output.namespace
    })
}

struct Mark {
    name: String,
    holds: bool,
}

impl Mark {
    /// Returns `None` for an ordinary line. A logger may put a time or a level before the mark.
    fn of(text: &str) -> Result<Option<Self>, MarkError> {
        let Some((_, rest)) = text.split_once(PREFIX) else {
            return Ok(None);
        };
        let malformed = || MarkError::Malformed(line(text));
        let (name, value) = rest.rsplit_once(':').ok_or_else(malformed)?;
        // These are the ways in which Rust, Go, Python and C print a condition.
        let holds = match value.trim() {
            "true" | "True" | "1" => true,
            "false" | "False" | "0" => false,
            _ => return Err(malformed()),
        };
        let name = line(name.trim());
        if name.is_empty() {
            return Err(malformed());
        }
        Ok(Some(Self { name, holds }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::tests::{exited, output};

    fn trace(lines: &[&str]) -> Trace {
        let mut trace = Trace::default();
        trace.entries = lines.iter().map(|text| output(0, "db-0", text)).collect();
        trace
    }

    #[test]
    fn a_situation_counts_its_true_marks_and_the_seeds_that_have_any() {
        let mut situations = Situations::default();
        for lines in [
            &[
                "coracle-sometimes: log: torn: true",
                "coracle-sometimes: log: torn: 1",
            ][..],
            &["coracle-sometimes: log: torn: false", "listening"],
            &["12:00 INFO coracle-sometimes: log: torn: True"],
        ] {
            situations.add_run(&trace(lines)).unwrap();
        }
        assert_eq!(
            situations.0["log: torn"].to_string(),
            "3 times under 2 seeds"
        );
        assert!(situations.missed().is_empty());

        let missed = trace(&["coracle-sometimes: two leaders: 0"]);
        situations.add_run(&missed).unwrap();
        assert_eq!(situations.missed(), ["two leaders"]);
    }

    #[test]
    fn a_mark_that_a_crash_has_cut_off_is_no_error() {
        let add_before = |exit: TraceEntry| {
            let mut trace = trace(&["coracle-sometimes: torn: "]);
            trace.entries.push(exit);
            Situations::default().add_run(&trace)
        };
        assert_eq!(add_before(exited(0, "db-0", 137)), Ok(()));
        assert_eq!(add_before(exited(0, "db-0", 143)), Ok(()));
        assert!(add_before(exited(0, "db-0", 0)).is_err());
        assert!(add_before(exited(0, "db-1", 137)).is_err());
        assert!(add_before(exited(1, "db-0", 137)).is_err());
    }

    #[test]
    fn a_malformed_mark_and_too_many_names_are_errors() {
        let add = |lines: &[&str]| Situations::default().add_run(&trace(lines));
        for text in [
            "coracle-sometimes: torn",
            "coracle-sometimes: torn: yes",
            "coracle-sometimes: : true",
        ] {
            assert_eq!(add(&[text]), Err(MarkError::Malformed(text.to_owned())));
        }
        let many: Vec<String> = (0..=SITUATIONS_MAX)
            .map(|term| format!("coracle-sometimes: term {term}: true"))
            .collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(add(&many), Err(MarkError::TooMany));
    }
}
