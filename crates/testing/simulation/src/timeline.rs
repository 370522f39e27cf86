//! What happened in a run: the containers' trace, merged with the faults, messages and calls.

mod exchanges;
mod html;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_node_driver::trace::{Trace, TraceEntry, TraceKind};
use coracle_runtime::activity::{DiskCall, Loss, Message, StoreCall};
use coracle_runtime::{FaultTarget, WorkloadFault};
use coracle_why::{has_go_panic, last_error, line, words_before_trap};

use self::rows::{Kind, Row};
use crate::application::Topology;
use crate::disruption::Disruption;
use crate::plan::Plan;
use crate::problem::{Exit, Problem};
use crate::report::Detail;

/// How long after a disk fault or a failed call an exit may still be the program's response to it.
/// The time in which the program is paused does not count.
const DISK_FAULT_GRACE: Duration = Duration::from_secs(5);
/// The exit code of a guest that has trapped: 128 plus `SIGABRT`.
const TRAPPED: i32 = 134;
/// The exit code of a Go program that has panicked.
const GO_PANICKED: i32 = 2;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Timeline {
    /// Time zero of the plan. All times here count from the start of the cluster.
    pub(crate) origin: Duration,
    pub(crate) trace: Trace,
    /// In the order in which they happened.
    pub(crate) changes: Vec<Change>,
    pub(crate) observations: Vec<Observation>,
    pub(crate) dropped_observations: u64,
    /// The latest node of each pod.
    pub(crate) nodes: BTreeMap<FaultTarget, String>,
    /// The pods with the same scope share their databases and buckets.
    pub(crate) store_scopes: BTreeMap<FaultTarget, String>,
    pub(crate) exits: ExitCauses,
}

/// What the trace does not say about its exits, each of which goes by the number of its entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExitCauses {
    /// The exits with 0 that nobody asked for, and after which the container was restarted.
    pub(crate) quits: BTreeSet<u64>,
    /// When a disk or a store had last failed the program.
    pub(crate) failed_calls: BTreeMap<u64, Duration>,
}

/// The injection or the healing of a fault.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) moment: Moment,
    pub(crate) fault: Disruption,
    pub(crate) is_healing: bool,
}

/// A place in the order of a run. Much can happen within one virtual instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    pub(crate) time: Duration,
    /// The number of entries that the trace has got so far.
    pub(crate) entries_before: u64,
    /// Orders what happens between two of those entries.
    pub(crate) number: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Observation {
    pub(crate) moment: Moment,
    pub(crate) what: Observed,
}

/// What a timeline shows besides faults and the trace.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Observed {
    Placed { pod: FaultTarget, node: String },
    Disk(DiskCall),
    Store(StoreCall),
    Loss { target: FaultTarget, loss: Loss },
    Message(Message),
    AttemptFailed { text: String },
}

impl Observed {
    /// Returns how many bytes of a message it holds.
    pub(crate) fn message_bytes(&self) -> usize {
        match self {
            Self::Message(message) => message.contents.head.len(),
            _ => 0,
        }
    }
}

fn pod_of(entry: &TraceEntry) -> FaultTarget {
    FaultTarget::pod_in(&entry.namespace, &entry.pod)
}

/// Returns the exit code of a container that has failed by itself. A kill or a stop signal comes
/// from an injected crash or from the node, unless the container has exceeded a limit.
fn own_failure(entry: &TraceEntry) -> Option<i32> {
    let TraceKind::Exited { code, reason } = &entry.kind else {
        return None;
    };
    let signals = [
        coracle_runtime::Exit::KILLED,
        coracle_runtime::Exit::TERMINATED,
    ];
    (*code != 0 && (is_over_limit(reason) || !signals.contains(code))).then_some(*code)
}

fn is_over_limit(reason: &str) -> bool {
    matches!(reason, "OOMKilled" | "FuelExhausted")
}

/// Returns when a pod has run for [`DISK_FAULT_GRACE`] since `healed`. Both count from time zero.
fn end_of_grace(healed: Duration, pod: &FaultTarget, plan: &Plan, topology: &Topology) -> Duration {
    let pauses = plan.faults().iter().filter(|planned| match &planned.fault {
        Disruption::Fault(WorkloadFault::Pause(target)) => topology.may_affect(target, pod),
        _ => false,
    });
    let mut end = healed + DISK_FAULT_GRACE;
    // Pauses may overlap each other and the disk fault.
    let mut counted_until = healed;
    for pause in pauses {
        if pause.at <= end {
            end += pause.end().saturating_sub(pause.at.max(counted_until));
            counted_until = counted_until.max(pause.end());
        }
    }
    end
}

impl Timeline {
    pub(crate) fn injected_faults(&self) -> u64 {
        let injections = self.changes.iter().filter(|change| !change.is_healing);
        injections.count() as u64
    }

    /// Returns how long after time zero the last container of these pods exited.
    pub(crate) fn last_exit_of(&self, pods: &[FaultTarget]) -> Duration {
        let is_exit = |entry: &&TraceEntry| {
            matches!(entry.kind, TraceKind::Exited { .. }) && pods.contains(&pod_of(entry))
        };
        let last = self.trace.entries.iter().rfind(is_exit);
        last.map_or(Duration::ZERO, |exit| exit.time.saturating_sub(self.origin))
    }

    /// Returns whether a runtime has written this panic of the host's code to a container's log.
    pub(crate) fn has_logged_panic(&self, message: &str) -> bool {
        let logged = format!("panicked: {}", message.lines().next().unwrap_or_default());
        self.trace.entries.iter().any(|entry| match &entry.kind {
            TraceKind::Output(text) => text.contains(logged.trim_end()),
            _ => false,
        })
    }

    /// Finds the first container that has failed by itself, and drops all that followed, so that
    /// the timeline ends with the cause.
    pub(crate) fn cut_at_crash(&mut self, plan: &Plan, topology: &Topology) -> Option<Problem> {
        let (index, crash) = (0..self.trace.entries.len())
            .find_map(|index| Some((index, self.crash_at(index, plan, topology)?)))?;
        self.trace.entries.truncate(index + 1);
        let end = self.trace.entries[index].time;
        self.changes.retain(|change| change.moment.time <= end);
        self.observations.retain(|seen| seen.moment.time <= end);
        Some(crash)
    }

    pub(crate) fn first_crash(&self, plan: &Plan, topology: &Topology) -> Option<Problem> {
        (0..self.trace.entries.len()).find_map(|index| self.crash_at(index, plan, topology))
    }

    fn crash_at(&self, index: usize, plan: &Plan, topology: &Topology) -> Option<Problem> {
        let entry = &self.trace.entries[index];
        if let TraceKind::Trapped(message) = &entry.kind {
            // Unlike an exit, a trap may come long after an error that the guest has handled.
            let is_abort = message.contains("`unreachable`");
            let printed = last_error(&self.output_before(index)).filter(|_| is_abort);
            return Some(Problem::Trapped {
                pod: pod_of(entry),
                container: entry.container.clone(),
                cause: printed.unwrap_or_else(|| message.clone()),
            });
        }
        let number = self.trace.dropped + index as u64;
        let has_quit = self.exits.quits.contains(&number);
        let code = if has_quit { 0 } else { own_failure(entry)? };
        let follows_failed_call = self.exits.failed_calls.get(&number).is_some_and(|failed| {
            let failed = failed.saturating_sub(self.origin);
            entry.time <= self.origin + end_of_grace(failed, &pod_of(entry), plan, topology)
        });
        // Exiting is a correct response to a disk or a store that fails.
        let has_reason = follows_failed_call || self.has_disk_fault(entry, plan, topology);
        if has_reason && self.is_deliberate(index) {
            return None;
        }
        let exit = Exit {
            pod: pod_of(entry),
            container: entry.container.clone(),
            code,
            last_words: self.last_words(index, code),
        };
        Some(if has_quit {
            Problem::Quit { exit }
        } else {
            Problem::Crashed { exit }
        })
    }

    /// Returns whether the program chose the exit at `index`, as opposed to a panic or a limit.
    fn is_deliberate(&self, index: usize) -> bool {
        match &self.trace.entries[index].kind {
            TraceKind::Exited {
                code: GO_PANICKED, ..
            } => !has_go_panic(&self.output_before(index)),
            TraceKind::Exited { code, reason } => *code != TRAPPED && !is_over_limit(reason),
            _ => false,
        }
    }

    fn has_disk_fault(&self, entry: &TraceEntry, plan: &Plan, topology: &Topology) -> bool {
        let pod = pod_of(entry);
        plan.faults().iter().any(|planned| {
            let Disruption::Fault(
                WorkloadFault::DiskErrors { target, .. }
                | WorkloadFault::SyncErrors { target, .. }
                | WorkloadFault::DiskFull(target),
            ) = &planned.fault
            else {
                return false;
            };
            let end = end_of_grace(planned.end(), &pod, plan, topology);
            let period = self.origin + planned.at..=self.origin + end;
            !planned.is_at_startup
                && period.contains(&entry.time)
                && topology.may_affect(target, &pod)
        })
    }

    /// Completes an exit that was read from a pod's status.
    pub(crate) fn add_last_words(&self, exit: &mut Exit) {
        let index = self.trace.entries.iter().position(|entry| {
            matches!(entry.kind, TraceKind::Exited { code, .. } if code == exit.code)
                && entry.container == exit.container
                && pod_of(entry) == exit.pod
        });
        exit.last_words = index.and_then(|index| self.last_words(index, exit.code));
    }

    /// Returns the last line that a container printed before the exit at `index`.
    fn last_words(&self, index: usize, code: i32) -> Option<String> {
        let log = self.output_before(index);
        // After a trap or a panic, the last lines are a backtrace.
        let before_backtrace = match code {
            TRAPPED => words_before_trap(&log),
            GO_PANICKED if has_go_panic(&log) => last_error(&log),
            _ => None,
        };
        before_backtrace.or_else(|| log.into_iter().rfind(|text| !text.trim().is_empty()))
    }

    /// Returns what the container of the entry at `index` has printed since its start or its last
    /// trap.
    fn output_before(&self, index: usize) -> Vec<String> {
        let last = &self.trace.entries[index];
        let is_own = |entry: &&TraceEntry| {
            entry.container == last.container
                && entry.pod == last.pod
                && entry.namespace == last.namespace
        };
        let earlier = self.trace.entries[..index].iter().rev().filter(is_own);
        let mut log: Vec<String> = earlier
            .map_while(|entry| match &entry.kind {
                TraceKind::Output(text) => Some(text.clone()),
                _ => None,
            })
            .collect();
        log.reverse();
        log
    }

    /// Returns a heading and one line for each row, all indented, without a final line break.
    pub(crate) fn text(&self, detail: Detail) -> String {
        let rows = self.rows(detail.into());
        let width = rows.iter().map(|row| row.source.len()).max().unwrap_or(0);
        let mut lines = Vec::new();
        if !self.nodes.is_empty() {
            let placed = self
                .nodes
                .iter()
                .map(|(pod, node)| format!("{pod} on {node}"));
            lines.push(format!("  pods: {}", placed.collect::<Vec<_>>().join(", ")));
        }
        lines.push("  timeline:".to_owned());
        for row in &rows {
            lines.extend(row.omitted_before.text().map(|text| format!("    {text}")));
            let time = self.time_text(row.moment.time);
            // Only output follows a `|`, so that a guest cannot fake an event.
            let mark = if row.kind == Kind::Output { '|' } else { '>' };
            let text = match detail {
                Detail::Excerpt => line(&row.sentence()),
                Detail::Everything => row.sentence(),
            };
            let repeats = self.repeats_text(row);
            lines.push(format!(
                "    {time:>8}  {:width$} {mark} {text}{repeats}",
                row.source
            ));
        }
        if rows.is_empty() {
            lines.push("    (empty)".to_owned());
        }
        lines.join("\n")
    }

    fn repeats_text(&self, row: &Row<'_>) -> String {
        match row.count {
            1 => String::new(),
            count => format!(" ({count} times until {})", self.time_text(row.last_time)),
        }
    }

    fn time_text(&self, time: Duration) -> String {
        let sign = if time < self.origin { "-" } else { "" };
        format!("{sign}{:.3}s", time.abs_diff(self.origin).as_secs_f64())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::rows::{LINES_AT_END, ROWS_AFTER_FAULT, ROWS_BEFORE_FAULT};
    use super::*;

    fn moment(time: Duration) -> Moment {
        Moment {
            time,
            ..Moment::default()
        }
    }

    fn entry(millis: u64, pod: &str, kind: TraceKind) -> TraceEntry {
        TraceEntry::of_pod(Duration::from_millis(millis), pod, kind)
    }

    pub(crate) fn output(millis: u64, pod: &str, text: &str) -> TraceEntry {
        entry(millis, pod, TraceKind::Output(text.to_owned()))
    }

    pub(crate) fn exited(millis: u64, pod: &str, code: i32) -> TraceEntry {
        let reason = "Error".to_owned();
        entry(millis, pod, TraceKind::Exited { code, reason })
    }

    /// Creates a timeline whose time zero is one second after the start of the cluster.
    pub(crate) fn timeline(plan: &str, entries: Vec<TraceEntry>) -> Timeline {
        let mut timeline = Timeline {
            origin: Duration::from_secs(1),
            ..Timeline::default()
        };
        timeline.trace.entries = entries;
        for planned in plan.parse::<Plan>().unwrap().faults() {
            timeline.changes.push(Change {
                moment: moment(timeline.origin + planned.at),
                fault: planned.fault.clone(),
                is_healing: false,
            });
            if !planned.fault.is_momentary() {
                timeline.changes.push(Change {
                    moment: moment(timeline.origin + planned.end()),
                    fault: planned.fault.clone(),
                    is_healing: true,
                });
            }
        }
        timeline
    }

    fn crash(plan: &str, entries: Vec<TraceEntry>) -> Option<Exit> {
        let mut timeline = timeline(plan, entries);
        let crash = timeline.cut_at_crash(&plan.parse().unwrap(), &Topology::example())?;
        crash.exit().cloned()
    }

    #[test]
    fn an_excerpt_keeps_every_fault_what_surrounds_it_and_the_end() {
        let word = |number: u64| ["tick", "tock"][number as usize % 2];
        let entries = (0..1_000).map(|number| output(1_000 + number * 10, "db-0", word(number)));
        let timeline = timeline("crash db-1 at 2s", entries.collect());
        let excerpt = timeline.text(Detail::Excerpt);
        let lines: Vec<&str> = excerpt.lines().map(str::trim).collect();
        let fault = 2 + ROWS_BEFORE_FAULT;
        let gap = fault + 1 + ROWS_AFTER_FAULT;
        assert_eq!(lines[1], "... 160 lines omitted");
        assert_eq!(lines[fault], "2.000s  FAULT > crash db-1");
        assert_eq!(lines[fault + 1], "2.000s  db-0  | tick");
        assert_eq!(lines[gap], "... 690 lines omitted");
        assert_eq!(lines.len(), gap + 1 + LINES_AT_END);
        assert_eq!(timeline.text(Detail::Everything).lines().count(), 1_002);
    }

    #[test]
    fn repeated_lines_are_folded_until_something_else_happens() {
        let ticks =
            (1..=6).flat_map(|second| ["a", "b"].map(|pod| output(second * 1_000, pod, "tick")));
        let text = timeline("crash c at 3.5s", ticks.collect()).text(Detail::Everything);
        let lines: Vec<&str> = text.lines().skip(1).map(str::trim).collect();
        let expected = [
            "0.000s  a     | tick",
            "0.000s  b     | tick (4 times until 3.000s)",
            "1.000s  a     | tick (3 times until 3.000s)",
            "3.500s  FAULT > crash c",
            "4.000s  a     | tick (2 times until 5.000s)",
            "4.000s  b     | tick (2 times until 5.000s)",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_guest_cannot_put_markup_into_the_page() {
        let markup = "<script>&";
        let timeline = timeline("no faults", vec![output(0, "a", markup)]);
        let page = timeline.html(markup, &Plan::default(), markup);
        assert!(!page.contains("<script"), "{page}");
        assert!(page.contains("&lt;script&gt;&amp;"), "{page}");
    }

    #[test]
    fn a_crash_is_the_first_exit_that_no_fault_or_signal_explains() {
        let plan = "crash db-0 at 1s; fill the disk of node/b at 1s for 1s";
        let excused = vec![
            exited(2_000, "db-0", 137),
            exited(2_500, "db-1", 1),
            exited(2_600, "db-2", 143),
            exited(2_700, "db-2", 0),
        ];
        assert_eq!(crash(plan, excused.clone()), None);

        let over_limit = TraceKind::Exited {
            code: 137,
            reason: "OOMKilled".to_owned(),
        };
        for unexplained in [
            exited(2_800, "db-2", 1),
            exited(9_000, "db-1", 1),
            entry(2_800, "db-0", over_limit),
        ] {
            let pod = pod_of(&unexplained);
            let entries = [excused.clone(), vec![unexplained]].concat();
            assert_eq!(crash(plan, entries).unwrap().pod, pod);
        }
    }

    #[test]
    fn the_timeline_ends_at_a_crash_whose_last_words_come_from_the_same_instance() {
        let plan = "crash db-0 at 1s; crash db-0 at 9s";
        let mut timeline = timeline(
            plan,
            vec![
                output(1_500, "db-0", "of the earlier instance"),
                exited(2_000, "db-0", 137),
                entry(2_100, "db-0", TraceKind::Started),
                output(2_200, "db-0", "the file is damaged"),
                output(2_200, "db-0", ""),
                output(2_200, "db-1", "of another pod"),
                exited(2_200, "db-0", 3),
                exited(12_000, "db-0", 4),
            ],
        );
        let crash = timeline.cut_at_crash(&plan.parse().unwrap(), &Topology::example());
        assert_eq!(
            crash.unwrap().exit().unwrap().to_string(),
            "exited with 3: \"the file is damaged\""
        );
        let text = timeline.text(Detail::Everything);
        assert!(text.ends_with("> exited with 3 (Error)"), "{text}");
    }

    #[test]
    fn a_failed_call_excuses_an_exit_for_five_seconds_but_no_trap() {
        let is_crash = |exit| {
            let mut timeline = timeline("no faults", vec![exit]);
            timeline
                .exits
                .failed_calls
                .insert(0, Duration::from_secs(2));
            timeline
                .first_crash(&Plan::default(), &Topology::example())
                .is_some()
        };
        assert!(!is_crash(exited(7_000, "db-0", 1)));
        assert!(is_crash(exited(7_001, "db-0", 1)));
        assert!(is_crash(exited(2_000, "db-0", TRAPPED)));
    }

    #[test]
    fn a_disk_fault_excuses_neither_a_trap_nor_an_exceeded_limit() {
        let plan = "fill the disk of db-0 at 1s for 1s";
        let over_limit = TraceKind::Exited {
            code: 137,
            reason: "OOMKilled".to_owned(),
        };
        assert!(crash(plan, vec![exited(2_500, "db-0", TRAPPED)]).is_some());
        assert!(crash(plan, vec![entry(2_500, "db-0", over_limit)]).is_some());
    }

    #[test]
    fn a_disk_fault_excuses_an_exit_with_2_unless_it_is_a_go_panic() {
        let exit_after = |log: &str| {
            let lines = log.lines().map(|text| output(2_500, "db-0", text));
            let entries = lines.chain([exited(2_500, "db-0", 2)]).collect();
            crash("fill the disk of db-0 at 1s for 1s", entries)
        };
        assert_eq!(exit_after("fatal error: cannot write the log"), None);
        let panic = "panic: no space\n\ngoroutine 1 [running]:\nmain.main()\n\t/src/main.go:7 +0x7";
        assert_eq!(
            exit_after(panic).unwrap().to_string(),
            "exited with 2: \"panic: no space\""
        );
    }

    #[test]
    fn the_grace_period_of_a_disk_fault_stands_still_while_the_pod_is_paused() {
        for (pauses, last_excused) in [
            ("pause db-1 at 1.5s for 20s", 27_500),
            ("pause node/b at 4s for 20s", 28_000),
            (
                "pause db-1 at 4s for 20s; pause node/b at 14s for 20s",
                38_000,
            ),
            ("pause db-1 at 0s for 1s; pause db-1 at 8s for 20s", 8_000),
            ("pause db-2 at 4s for 20s", 8_000),
        ] {
            let plan = format!("fill the disk of db-1 at 1s for 1s; {pauses}");
            let is_crash = |millis| crash(&plan, vec![exited(millis, "db-1", 1)]).is_some();
            assert!(!is_crash(last_excused), "{pauses}");
            assert!(is_crash(last_excused + 1), "{pauses}");
        }
    }
}
