//! The report of a failed search: the problems, the faults, a short timeline, and a hint.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use coracle_server::fault::injector::{Exchange, Recorded};
use coracle_server::fault::text::{describe, hint, mark};
use coracle_server::fault::{Fault, Subject};

use super::compare::Problem;
use super::plans::exchanges;
use super::run::{Run, Step};

/// The environment variable with the plan to replay.
pub const REPLAY: &str = "CORACLE_REPLAY";

/// The maximum number of problems that a report lists.
const PROBLEMS_SHOWN: usize = 8;
/// How many lines a timeline shows before its first fault. `LINES_SHOWN` limits the total.
const LINES_BEFORE: usize = 6;
const LINES_SHOWN: usize = 30;

/// Renders the report of a run. `usual` is a fault-free run to compare with, or `None` if `run` is
/// that run.
pub fn report(steps: &[Step], run: &Run, problems: &[Problem], usual: Option<&Run>) -> String {
    let faults: Vec<_> = exchanges(&run.journal)
        .filter_map(|(_, exchange)| describe_fault(exchange))
        .collect();
    let mut text = match &faults[..] {
        [] if run.is_compared => {
            "Two runs without faults end differently, so the controller depends on time or chance.\n\
             Below, \"the fault\" is only a shorter wait between the steps.\n"
                .to_owned()
        }
        [] => "The controller fails without any fault.\n".to_owned(),
        faults => format!("The controller fails when {}.\n", faults.join(",\nand then ")),
    };
    let _ = writeln!(text, "\nAfter {}:", describe_step(steps, run.step));
    for problem in problems.iter().take(PROBLEMS_SHOWN) {
        let _ = writeln!(text, "  {}", problem.words);
    }
    if problems.len() > PROBLEMS_SHOWN {
        let _ = writeln!(text, "  and {} more", problems.len() - PROBLEMS_SHOWN);
    }
    for line in usual
        .map(|usual| other_writes(run, usual, problems))
        .unwrap_or_default()
        .iter()
        .take(PROBLEMS_SHOWN)
    {
        let _ = writeln!(text, "  {line}");
    }
    let _ = write!(
        text,
        "\nTimeline, without reads and without writes that change nothing:\n{}\n\n",
        timeline(steps, run)
    );
    let mut hints: Vec<_> = run
        .happened
        .iter()
        .map(|fault| hint(fault.effect()))
        .collect();
    hints.dedup();
    if hints.is_empty() {
        let is_of_object = problems.iter().any(|problem| problem.resource.is_some());
        let hint = if is_of_object {
            "If this is intended, name the object or its field in `Search::ignore`."
        } else {
            ""
        };
        return (text + hint).trim_end().to_owned();
    }
    let test = std::thread::current()
        .name()
        .filter(|name| *name != "main")
        .map(|name| format!(" {name}"))
        .unwrap_or_default();
    // The plan is printed inside single quotes, for pasting into a shell.
    let plan = plan_text(&run.happened).replace('\'', r"'\''");
    let _ = write!(
        text,
        "{}\n\nReplay: {REPLAY}='{plan}' cargo test{test}",
        hints.join("\n")
    );
    text
}

pub fn plan_text(plan: &[Fault]) -> String {
    format!(
        "[{}]",
        plan.iter()
            .map(Fault::to_json)
            .collect::<Vec<_>>()
            .join(",")
    )
}

fn describe_step(steps: &[Step], step: usize) -> String {
    if step == 0 {
        steps[0].name.clone()
    } else {
        format!("step {step}, {}", steps[step].name)
    }
}

/// Describes the fault at a request or event, as a clause.
fn describe_fault(exchange: &Exchange) -> Option<String> {
    let fault = exchange.fault.as_ref()?;
    let subject = &exchange.subject;
    Some(describe(fault, subject))
}

/// Describes the writes that the two runs make a different number of times, among those to the
/// resources with problems.
fn other_writes(run: &Run, usual: &Run, problems: &[Problem]) -> Vec<String> {
    let resources: Vec<_> = problems
        .iter()
        .filter_map(|problem| Some(problem.resource.as_ref()?.to_string()))
        .collect();
    let is_wrong = |subject: &Subject| {
        resources
            .iter()
            .any(|wrong| subject.resource.split('/').next() == Some(wrong))
    };
    let mut counts = BTreeMap::<String, [usize; 2]>::new();
    for (index, journal) in [&run.journal, &usual.journal].into_iter().enumerate() {
        for (step, exchange) in exchanges(journal) {
            if step <= run.step && exchange.outcome.has_changed && is_wrong(&exchange.subject) {
                counts.entry(exchange.subject.to_string()).or_default()[index] += 1;
            }
        }
    }
    let words = |(write, counts): (String, [usize; 2])| match counts {
        [with, without] if with == without => None,
        [0, _] => Some(format!("`{write}` happens only without the fault")),
        [_, 0] => Some(format!("`{write}` happens only with the fault")),
        [with, without] => Some(format!(
            "`{write}` happens {} with the fault, and {} without",
            times(with),
            times(without)
        )),
    };
    counts.into_iter().filter_map(words).collect()
}

fn times(count: usize) -> String {
    if count == 1 {
        "once".into()
    } else {
        format!("{count} times")
    }
}

/// Formats a request or event as a timeline line. Returns `None` if it is irrelevant.
fn line(exchange: &Exchange) -> Option<String> {
    let Exchange {
        subject,
        outcome,
        fault,
        ..
    } = exchange;
    let has_failed = outcome
        .code
        .is_some_and(|code| code >= 400 && (code != 404 || subject.is_write()));
    let mut line = match &outcome.created {
        _ if subject.is_event() => format!("event: {subject}"),
        Some(name) => Subject {
            name: name.clone(),
            ..subject.clone()
        }
        .to_string(),
        None => subject.to_string(),
    };
    if let Some(code) = outcome.code.filter(|_| has_failed) {
        let _ = write!(line, ": {code} {}", outcome.message);
    }
    let Some(fault) = fault else {
        return (has_failed || outcome.has_changed).then_some(line);
    };
    let mark = mark(fault.effect());
    Some(format!("{line}  <-- FAULT: {mark}"))
}

fn timeline(steps: &[Step], run: &Run) -> String {
    struct Line {
        seconds: f32,
        words: String,
        count: usize,
        /// Whether the line is always shown, even in a shortened timeline.
        is_kept: bool,
    }
    let mut lines = Vec::<Line>::new();
    let mut step_line = 0;
    let mut first = None;
    for record in &run.journal {
        let is_fault = record
            .exchange()
            .is_some_and(|exchange| exchange.fault.is_some());
        let (words, is_kept) = match &record.what {
            Recorded::Step(step) => {
                step_line = lines.len();
                (describe_step(steps, *step), true)
            }
            Recorded::Unserved { method, path } => (format!("  {method} {path}: 404"), false),
            Recorded::Note(note) => (format!("  {note}"), false),
            Recorded::Exchange(exchange) => match line(exchange) {
                Some(line) => (format!("  {line}"), is_fault),
                None => continue,
            },
        };
        if is_fault && first.is_none() {
            first = Some((step_line, lines.len()));
        }
        match lines.last_mut() {
            Some(last) if last.words == words => last.count += 1,
            _ => lines.push(Line {
                seconds: (record.at - run.began).as_secs_f32(),
                words,
                count: 1,
                is_kept,
            }),
        }
    }
    // Start at the step of the first fault. Show the lines around that fault and the last few, and
    // elide the rest.
    let (from, fault) = first.unwrap_or((0, 0));
    let near = fault.saturating_sub(LINES_BEFORE)..fault + LINES_SHOWN - 2 * LINES_BEFORE;
    let mut text = Vec::new();
    for (index, line) in lines.iter().enumerate().skip(from) {
        if line.is_kept
            || near.contains(&index)
            || (index > fault && index + LINES_BEFORE >= lines.len())
        {
            let repeats = if line.count > 1 {
                format!(" ({} times)", line.count)
            } else {
                String::new()
            };
            text.push(format!("{:>9.2} s  {}{repeats}", line.seconds, line.words));
        } else if text.last().is_some_and(|last| last.trim() != "...") {
            text.push(format!("{:>18}", "..."));
        }
    }
    text.join("\n")
}
