//! The rows of a timeline, for its text and its picture: their words and their order, which of them
//! are folded, and which are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::{OrderBy as _, exact_duration};
use coracle_node_driver::trace::{TraceEntry, TraceKind};
use coracle_runtime::activity::{
    DiskCall, DiskOperation, Loss, LossKind, Message, StoreCall, StoreOutcome,
};
use coracle_runtime::{FaultTarget, StoreMishap};
use coracle_why::{line, pluralize};

use super::exchanges::{Exchanges, Part, raw_text};
use super::{Change, Moment, Observation, Observed, Timeline, pod_of};
use crate::report::Detail;

/// The number of rows that are shown before and after a fault begins, takes effect or is healed.
/// More of them follow it, because that is where a program retries or recovers.
pub(super) const ROWS_BEFORE_FAULT: usize = 40;
pub(super) const ROWS_AFTER_FAULT: usize = 80;
/// How many failures and losses after each fault or healing count as its effects. A lossy network
/// would otherwise bring every row of a run near one.
const EFFECTS_MAX: usize = 8;
/// The number of lines that an excerpt shows at the end, and of messages and other calls.
pub(super) const LINES_AT_END: usize = 30;
const CALLS_AT_END: usize = 10;

/// How many rows are shown at the end of a run. Calls are counted apart, or they would crowd out
/// the programs' output.
#[derive(Clone, Copy)]
pub(super) struct Ending {
    pub(super) lines: usize,
    pub(super) calls: usize,
}

impl From<Detail> for Ending {
    fn from(detail: Detail) -> Self {
        match detail {
            Detail::Excerpt => Self {
                lines: LINES_AT_END,
                calls: CALLS_AT_END,
            },
            Detail::Everything => Self {
                lines: usize::MAX,
                calls: usize::MAX,
            },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind<'a> {
    Change(&'a Change),
    Output,
    /// A pod is placed, or a container starts or ends.
    Lifecycle,
    Disk,
    Store(&'a StoreCall),
    /// A disk call or a request of the host has failed, or a change is lost.
    Damage,
    Message(&'a Message),
}

impl Kind<'_> {
    pub(super) fn is_injection(self) -> bool {
        matches!(self, Self::Change(change) if !change.is_healing)
    }

    /// Returns whether something has failed or is lost.
    pub(super) fn is_harm(self) -> bool {
        match self {
            Self::Damage => true,
            Self::Message(message) => message.is_lost,
            Self::Store(call) => matches!(
                call.outcome,
                StoreOutcome::Failed(_) | StoreOutcome::Canceled
            ),
            _ => false,
        }
    }
}

/// The rows that are left out at one place. Messages count as calls.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Omitted {
    lines: u64,
    calls: u64,
}

impl Omitted {
    pub(super) fn text(self) -> Option<String> {
        let lines = pluralize(self.lines, "line");
        let calls = pluralize(self.calls, "call");
        match self {
            Self { lines: 0, calls: 0 } => None,
            Self { calls: 0, .. } => Some(format!("... {lines} omitted")),
            Self { lines: 0, .. } => Some(format!("... {calls} omitted")),
            _ => Some(format!("... {lines} and {calls} omitted")),
        }
    }
}

pub(super) struct Row<'a> {
    pub(super) moment: Moment,
    pub(super) kind: Kind<'a>,
    /// The pod or the node, or `FAULT` or `HEAL`.
    pub(super) lane: String,
    /// The same, with the container if the pod has several.
    pub(super) source: String,
    /// It has no control characters, which a terminal would interpret.
    pub(super) text: String,
    /// How many equal rows this one stands for, and the time of the last.
    pub(super) count: u64,
    pub(super) last_time: Duration,
    pub(super) omitted_before: Omitted,
}

impl<'a> Row<'a> {
    fn new(moment: Moment, kind: Kind<'a>, lane: &dyn ToString, text: &str) -> Self {
        Self {
            moment,
            kind,
            lane: lane.to_string(),
            source: lane.to_string(),
            text: text.replace(char::is_control, " "),
            count: 1,
            last_time: moment.time,
            omitted_before: Omitted::default(),
        }
    }

    fn of_change(change: &'a Change) -> Self {
        let lane = if change.is_healing { "HEAL" } else { "FAULT" };
        Self::new(
            change.moment,
            Kind::Change(change),
            &lane,
            &change.fault.to_string(),
        )
    }

    fn of_entry(entry: &TraceEntry, entries_before: u64) -> Self {
        let moment = Moment {
            time: entry.time,
            entries_before,
            number: u64::MAX,
        };
        let pod = pod_of(entry);
        let text = match &entry.kind {
            TraceKind::Output(text) => return Self::new(moment, Kind::Output, &pod, text),
            TraceKind::Started => "started".to_owned(),
            TraceKind::Trapped(message) => format!("trapped: {}", line(message)),
            TraceKind::Exited { code, reason } => format!("exited with {code} ({reason})"),
            other => format!("{other:?}"),
        };
        Self::new(moment, Kind::Lifecycle, &pod, &text)
    }

    /// Returns `None` for a segment that shares the row of an earlier one.
    fn of_observation(observation: &'a Observation, exchanges: &Exchanges) -> Option<Self> {
        let moment = observation.moment;
        Some(match &observation.what {
            Observed::Placed { pod, node } => {
                Self::new(moment, Kind::Lifecycle, pod, &format!("placed on {node}"))
            }
            Observed::Disk(call) if call.has_failed => {
                let text = format!("{}: failed", disk_text(call));
                Self::new(moment, Kind::Damage, &call.pod, &text)
            }
            Observed::Disk(call) => Self::new(moment, Kind::Disk, &call.pod, &disk_text(call)),
            Observed::Store(call) => {
                Self::new(moment, Kind::Store(call), &call.pod, &store_text(call))
            }
            Observed::AttemptFailed { text } => Self::new(moment, Kind::Damage, &party(None), text),
            Observed::Loss { target, loss } => {
                Self::new(moment, Kind::Damage, target, &loss_text(loss))
            }
            Observed::Message(message) => {
                let receiver = party(message.to.as_ref());
                let row = |text: &str| Self::new(moment, Kind::Message(message), &receiver, text);
                match exchanges.parts.get(&moment) {
                    Some(Part::Merged) => return None,
                    Some(Part::Row(text)) => row(text),
                    None => row(&raw_text(&message.contents)),
                }
            }
        })
    }

    fn is_call(&self) -> bool {
        match self.kind {
            Kind::Disk | Kind::Message(_) => true,
            Kind::Store(_) => !self.kind.is_harm(),
            _ => false,
        }
    }

    /// Returns the text, and for a message also what its arrow shows in the picture.
    pub(super) fn sentence(&self) -> String {
        let Kind::Message(message) = self.kind else {
            return self.text.clone();
        };
        let verb = if message.is_lost { "misses" } else { "gets" };
        format!("{verb} {} from {}", self.text, party(message.from.as_ref()))
    }
}

pub(super) fn party(target: Option<&FaultTarget>) -> String {
    target.map_or_else(|| "the host".to_owned(), ToString::to_string)
}

fn disk_text(call: &DiskCall) -> String {
    let file = &call.file;
    match &call.operation {
        DiskOperation::Create => format!("create {file}"),
        DiskOperation::Write { offset, bytes } => {
            format!("write {} to {file} at {offset}", pluralize(bytes, "byte"))
        }
        DiskOperation::Truncate { length } => format!("truncate {file} to {length}"),
        DiskOperation::Rename { to } => format!("rename {file} to {to}"),
        DiskOperation::Remove => format!("remove {file}"),
        DiskOperation::Sync => format!("sync {file}"),
        DiskOperation::Access => format!("access {file}"),
    }
}

/// What the faults did comes first, because an excerpt shortens long lines.
fn store_text(call: &StoreCall) -> String {
    let mut parts = Vec::new();
    if !call.delay.is_zero() {
        parts.push(format!("({} late)", exact_duration(call.delay)));
    }
    match (&call.outcome, call.mishap) {
        (StoreOutcome::Failed(_), Some(StoreMishap::LostReply)) => {
            parts.push("(reply lost)".to_owned());
        }
        (StoreOutcome::Failed(_), Some(_)) => parts.push("(not run)".to_owned()),
        (StoreOutcome::Canceled, _) => parts.push("(abandoned)".to_owned()),
        _ => {}
    }
    parts.push(call.text.clone());
    match &call.outcome {
        StoreOutcome::Succeeded(result) if !result.is_empty() => parts.push(format!("-> {result}")),
        StoreOutcome::Rejected(error) | StoreOutcome::Failed(error) => {
            parts.push(format!("-> error: {error}"));
        }
        _ => {}
    }
    parts.join(" ")
}

fn loss_text(Loss { file, kind }: &Loss) -> String {
    let size = |bytes: &u64| pluralize(bytes, "byte");
    match kind {
        LossKind::Tail { bytes } => format!("lost the last {} of {file}", size(bytes)),
        LossKind::Overwrite { bytes } => format!("lost {} written to {file}", size(bytes)),
        LossKind::Garbage { bytes } => format!("{file} ends with {} of garbage", size(bytes)),
        LossKind::Truncation => format!("lost the truncation of {file}"),
        LossKind::Creation => format!("lost the creation of {file}"),
        LossKind::Rename { to } => format!("lost the rename of {file} to {to}"),
        LossKind::Removal => format!("lost the removal of {file}"),
    }
}

impl Timeline {
    pub(super) fn rows(&self, ending: Ending) -> Vec<Row<'_>> {
        let mut containers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for entry in &self.trace.entries {
            let of_pod = containers.entry(&entry.pod).or_default();
            of_pod.insert(&entry.container);
        }
        let mut rows: Vec<Row<'_>> = self.changes.iter().map(Row::of_change).collect();
        let exchanges = Exchanges::of(&self.observations);
        let observations = self.observations.iter();
        rows.extend(observations.filter_map(|seen| Row::of_observation(seen, &exchanges)));
        for (entry, entries_before) in self.trace.entries.iter().zip(self.trace.dropped..) {
            let mut row = Row::of_entry(entry, entries_before);
            if containers[entry.pod.as_str()].len() > 1 {
                row.source = format!("{}/{}", row.lane, entry.container);
            }
            rows.push(row);
        }
        rows.order_by_key(|row| row.moment);
        let mut rows = select(fold(rows), ending);
        if let Some(first) = rows.first_mut() {
            first.omitted_before.lines += self.trace.dropped;
            first.omitted_before.calls += self.dropped_observations;
        }
        rows
    }
}

/// Returns for each row whether it is near the start, an effect or the healing of a fault.
fn near_faults(rows: &[Row<'_>]) -> Vec<bool> {
    let mut is_near = vec![false; rows.len()];
    let mut effects_left = 0;
    for (index, row) in rows.iter().enumerate() {
        if matches!(row.kind, Kind::Change(_)) {
            effects_left = EFFECTS_MAX;
        } else if row.kind.is_harm() && effects_left > 0 {
            effects_left -= 1;
        } else {
            continue;
        }
        let start = index.saturating_sub(ROWS_BEFORE_FAULT);
        let end = rows.len().min(index + 1 + ROWS_AFTER_FAULT);
        is_near[start..end].fill(true);
    }
    is_near
}

/// Leaves out the rows that are far from a fault and from the end.
fn select(rows: Vec<Row<'_>>, mut ending: Ending) -> Vec<Row<'_>> {
    let mut is_shown = near_faults(&rows);
    for (row, is_shown) in rows.iter().zip(&mut is_shown).rev() {
        let left = if row.is_call() {
            &mut ending.calls
        } else {
            &mut ending.lines
        };
        *is_shown |= *left > 0;
        *left = left.saturating_sub(1);
    }

    let mut shown = Vec::new();
    let mut omitted = Omitted::default();
    for (mut row, is_shown) in rows.into_iter().zip(is_shown) {
        if is_shown {
            row.omitted_before = std::mem::take(&mut omitted);
            shown.push(row);
        } else if row.is_call() {
            omitted.calls += row.count;
        } else {
            omitted.lines += row.count;
        }
    }
    shown
}

/// A sequence of rows in which repetitions are looked for.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Channel<'a> {
    source: String,
    is_output: bool,
    sender: Option<&'a FaultTarget>,
}

/// Folds the rows of each period in which every source only repeats itself, as with heartbeats. No
/// row is folded across one that says something new, because that would hide their order.
fn fold(rows: Vec<Row<'_>>) -> Vec<Row<'_>> {
    let mut folded: Vec<Row<'_>> = Vec::new();
    let mut latest: BTreeMap<Channel<'_>, usize> = BTreeMap::new();
    let mut last_news = 0;
    for row in rows {
        let channel = Channel {
            source: row.source.clone(),
            is_output: row.kind == Kind::Output,
            sender: match row.kind {
                Kind::Message(message) => message.from.as_ref(),
                _ => None,
            },
        };
        let can_fold = !matches!(row.kind, Kind::Change(_));
        let previous = latest.get(&channel).copied();
        match previous.filter(|index| can_fold && folded[*index].sentence() == row.sentence()) {
            Some(index) if index >= last_news => {
                folded[index].count += 1;
                folded[index].last_time = row.moment.time;
                continue;
            }
            Some(_) => {}
            None => last_news = folded.len(),
        }
        latest.insert(channel, folded.len());
        folded.push(row);
    }
    folded
}
