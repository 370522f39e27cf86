//! Draws a timeline as a sequence diagram, in a page without scripts or other files.
//!
//! This module says which lanes a row spans, and `page.css` fits the lanes to the window. Rows are
//! not spaced by time: on a true scale, the calls around a crash would all fall on one pixel.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use coracle_base::exact_duration;
use coracle_runtime::FaultTarget;
use coracle_runtime::activity::StoreCall;
use coracle_why::line;

use super::Timeline;
use super::rows::{Ending, Kind, Row, party};
use crate::disruption::Disruption;
use crate::plan::Plan;

/// The lines that a page shows at its end, and the same for calls. Browsers get slow with more.
const ROWS_AT_END: usize = 4_000;

impl Timeline {
    pub(crate) fn html(&self, title: &str, plan: &Plan, replay: &str) -> String {
        let rows = self.rows(Ending {
            lines: ROWS_AT_END,
            calls: ROWS_AT_END,
        });
        let diagram = Diagram::new(self, &rows);
        let mut faults = String::new();
        for planned in plan.faults() {
            let _ = write!(faults, "<li><code>{}</code>", escape(&planned.to_string()));
        }
        format!(
            include_str!("page.html"),
            title = escape(title),
            style = include_str!("page.css"),
            faults = faults,
            replay = escape(replay),
            lane_count = diagram.lanes.len(),
            lanes = diagram.headings(),
            rows = diagram.body()
        )
    }

    fn lane_of_store(&self, call: &StoreCall) -> Lane {
        Lane::Store {
            scope: self
                .store_scopes
                .get(&call.pod)
                .cloned()
                .unwrap_or_default(),
            name: call.store().to_owned(),
        }
    }

    /// Returns `None` for a fault, which has no lane.
    fn ends_of(&self, row: &Row<'_>) -> Option<Ends> {
        let own = Lane::named(row.lane.clone());
        Some(match row.kind {
            Kind::Change(_) => return None,
            Kind::Message(message) => Ends {
                from: Lane::named(party(message.from.as_ref())),
                to: own,
            },
            Kind::Store(call) => Ends {
                from: own,
                to: self.lane_of_store(call),
            },
            _ => Ends {
                from: own.clone(),
                to: own,
            },
        })
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// The lanes have this order, so that most requests run from left to right.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Host,
    /// A pod or a node.
    Machine(String),
    Store {
        scope: String,
        name: String,
    },
}

impl Lane {
    fn named(name: String) -> Self {
        if name == party(None) {
            Self::Host
        } else {
            Self::Machine(name)
        }
    }
}

/// The lanes that a row connects. They are the same unless it is an arrow.
struct Ends {
    from: Lane,
    to: Lane,
}

struct Diagram<'a> {
    timeline: &'a Timeline,
    rows: &'a [Row<'a>],
    lanes: Vec<Lane>,
}

impl<'a> Diagram<'a> {
    fn new(timeline: &'a Timeline, rows: &'a [Row<'a>]) -> Self {
        let ends = rows.iter().filter_map(|row| timeline.ends_of(row));
        let lanes: BTreeSet<Lane> = ends.flat_map(|ends| [ends.from, ends.to]).collect();
        Self {
            timeline,
            rows,
            lanes: lanes.into_iter().collect(),
        }
    }

    fn headings(&self) -> String {
        let mut html = String::new();
        let mut add = |name: &str, note: &str| {
            let _ = writeln!(html, "<div><b>{}</b>{}</div>", escape(name), escape(note));
        };
        for lane in &self.lanes {
            match lane {
                Lane::Host => add(&party(None), "your test"),
                Lane::Machine(name) => {
                    let mut placed = self.timeline.nodes.iter();
                    match placed.find(|(pod, _)| pod.to_string() == *name) {
                        Some((_, node)) => add(name, &format!("on {node}")),
                        None => add(name, ""),
                    }
                }
                Lane::Store { scope, name } => add(name, scope),
            }
        }
        html
    }

    /// Returns the row at which the page opens. A fault that holds from time zero is of interest
    /// only where it first takes effect.
    fn opening_row(&self) -> usize {
        let first = |test: &dyn Fn(&Row<'_>) -> bool| self.rows.iter().position(test);
        first(&|row| row.kind.is_injection() && row.moment.time > self.timeline.origin)
            .or_else(|| first(&|row| row.kind.is_harm()))
            .or_else(|| first(&|row| row.kind.is_injection()))
            .unwrap_or(self.rows.len().saturating_sub(1))
    }

    fn body(&self) -> String {
        let mut html = String::new();
        let opening_row = self.opening_row();
        let mut active: Vec<&Disruption> = Vec::new();
        let mut shading = String::new();
        for (index, row) in self.rows.iter().enumerate() {
            if let Some(omission) = row.omitted_before.text() {
                let _ = writeln!(
                    html,
                    r#"<div class="note">{shading}<p>{omission}</p></div>"#
                );
            }
            if let Kind::Change(change) = row.kind
                && !change.fault.is_momentary()
            {
                if !change.is_healing {
                    active.push(&change.fault);
                } else if let Some(healed) = active.iter().position(|one| **one == change.fault) {
                    active.remove(healed);
                }
                shading = self.shading(&active);
            }
            // A browser scrolls to the element that has the focus.
            let focus = if index == opening_row {
                r#" id="fault" tabindex="-1" autofocus"#
            } else {
                ""
            };
            let _ = writeln!(
                html,
                r#"<div class="{}"{focus}>{shading}<time>{}</time>{}</div>"#,
                class_of(row.kind),
                self.timeline.time_text(row.moment.time),
                self.label_and_arrow(row)
            );
        }
        html
    }

    /// The arrow runs below its label, so it crosses no text in either direction.
    fn label_and_arrow(&self, row: &Row<'_>) -> String {
        let label = escape(&(label_of(row) + &self.timeline.repeats_text(row)));
        let Some(ends) = self.timeline.ends_of(row) else {
            return format!("<p>{label}</p>");
        };
        let position = |lane: &Lane| self.lanes.partition_point(|other| other < lane);
        let from = position(&ends.from);
        let to = position(&ends.to);
        if from == to {
            return format!(r#"<p class="event" style="--at:{from}">{label}</p>"#);
        }
        let direction = if from < to { "right" } else { "left" };
        let style = format!("--at:{};--span:{}", from.min(to), from.abs_diff(to));
        format!(r#"<p style="{style}">{label}</p><hr class="{direction}" style="{style}">"#)
    }

    /// Shades the lanes of the faults' targets within one row.
    fn shading(&self, faults: &[&Disruption]) -> String {
        let targets: Vec<&FaultTarget> = faults.iter().flat_map(|fault| fault.targets()).collect();
        let mut html = String::new();
        for (pod, node) in &self.timeline.nodes {
            if (targets.contains(&pod) || targets.contains(&&FaultTarget::node(node)))
                && let Ok(lane) = self.lanes.binary_search(&Lane::Machine(pod.to_string()))
            {
                let _ = write!(html, r#"<i style="--at:{lane}"></i>"#);
            }
        }
        html
    }
}

fn label_of(row: &Row<'_>) -> String {
    let text = line(&row.text);
    match row.kind {
        Kind::Change(_) => format!("{} {text}", row.source),
        Kind::Message(message) if message.is_lost => format!("lost: {text}"),
        Kind::Message(message) if !message.time_in_flight.is_zero() => {
            format!(
                "{text} (sent {} earlier)",
                exact_duration(message.time_in_flight)
            )
        }
        _ => text,
    }
}

fn class_of(kind: Kind<'_>) -> &'static str {
    match kind {
        Kind::Change(change) if change.is_healing => "heal",
        Kind::Change(_) => "fault",
        Kind::Output => "output",
        Kind::Lifecycle => "lifecycle",
        Kind::Message(_) if !kind.is_harm() => "message",
        Kind::Disk | Kind::Store(_) if !kind.is_harm() => "storage",
        _ => "damage",
    }
}
