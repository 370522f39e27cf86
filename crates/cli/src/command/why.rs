//! `coracle why`: prints a member's explanation of an object's state, starting with the cause.

use std::time::SystemTime;

use anyhow::Result;
use coracle_why::time::relative;
use coracle_why::{Explanation, TimelineEntry, Verdict};

use crate::args::Why;
use crate::connection::{self, Connection, DEFAULT_NAMESPACE};
use crate::terminal::{Tone, note, paint, print_documents, print_line};

pub(crate) async fn run(why: Why) -> Result<()> {
    let object = why.object.join("/");
    let (kind, name) = object.split_once('/').unwrap_or(("", &object));
    let connection = connection::connect(&why.selector).await?;
    let namespace = why.namespace.on(&connection);
    let explanation = connection.why(kind, namespace, name).await?;
    match why.output {
        Some(output) => print_documents(output, &[serde_json::to_value(&explanation)?]),
        None => print(&explanation),
    }
    note_namespace(&connection, namespace, &explanation);
    Ok(())
}

/// Warns if the advice would act on another namespace. A member does not know the user's context,
/// and its commands name every namespace except `default`.
pub(super) fn note_namespace(connection: &Connection, namespace: &str, explanation: &Explanation) {
    let flag = connection.namespace_flag(namespace);
    let has_command = explanation.advice.iter().any(|step| step.command.is_some());
    if has_command && namespace == DEFAULT_NAMESPACE && !flag.is_empty() {
        note("Your context has another namespace, so add `-n default` to the suggested commands.");
    }
}

pub(super) fn print(explanation: &Explanation) {
    let Explanation {
        verdict,
        cause,
        details,
        advice,
        incidents,
        changes,
        timeline,
        logs,
        unread,
        now,
        ..
    } = explanation;
    let tone = match verdict {
        Verdict::Healthy => Tone::Good,
        Verdict::Failing => Tone::Bad,
        _ => Tone::Warning,
    };
    print_line(&paint(tone, cause));
    for detail in details {
        print_line(detail);
    }
    let mut steps = Vec::new();
    for step in advice {
        steps.push(step.text.clone());
        steps.extend(
            step.command
                .iter()
                .map(|command| format!("    {}", paint(Tone::Strong, command))),
        );
    }
    section("What to do", &steps);
    let incidents = incidents.iter().map(|incident| incident.to_entry(*now));
    section(
        "In the last day",
        &history(&incidents.collect::<Vec<_>>(), *now),
    );
    section("What changed", &history(changes, *now));
    for log in logs {
        section(
            &format!(
                "Last lines of container {}, {}",
                log.container, log.instance
            ),
            &log.lines,
        );
    }
    if *verdict != Verdict::Healthy {
        section("Timeline", &history(timeline, *now));
    }
    section("Not read", unread);
}

fn section(title: &str, lines: &[String]) {
    if !lines.is_empty() {
        print_line(&format!(
            "\n{}\n  {}",
            paint(Tone::Strong, &format!("{title}:")),
            lines.join("\n  ")
        ));
    }
}

/// Formats a timeline. Pod names are long, so an object is named only when it differs from the
/// previous line's.
fn history(entries: &[TimelineEntry], now: SystemTime) -> Vec<String> {
    let mut lines = Vec::new();
    for run in entries.chunk_by(|one, next| one.object == next.object) {
        lines.push(run[0].object.clone());
        lines.extend(run.iter().map(|entry| {
            let line = format!("{:>11}  {}", relative(entry.time, now), entry.text);
            if entry.warning {
                paint(Tone::Warning, &line)
            } else {
                line
            }
        }));
    }
    lines
}
