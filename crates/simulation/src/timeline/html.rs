//! Draws a timeline as a sequence diagram, in a page without scripts or other files.
//!
//! Each row has the same height, whatever time has passed. On a true scale, the calls around a
//! crash would all fall on one pixel.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use coracle_runtime::FaultTarget;
use coracle_runtime::activity::Message;
use coracle_why::line;

use super::rows::{Kind, Row, Selection, contents_text, party};
use super::{Change, Timeline};
use crate::plan::Plan;

/// The lines that a page shows at its end, and the same for calls. Browsers get slow with more.
const ROWS_AT_END: usize = 4_000;
/// The lines that it shows after each earlier fault, and the calls before it.
const ROWS_AT_FAULT: usize = 40;

// The layout, in pixels.
const ROW_HEIGHT: usize = 18;
const TIME_WIDTH: usize = 90;
const LANE_WIDTH: usize = 260;
/// The room for the text of the last lane.
const TEXT_WIDTH: usize = 200;
const CHARACTER_WIDTH: usize = 8;
const GAP: usize = 10;

impl Timeline {
    pub(crate) fn html(&self, title: &str, plan: &Plan, replay: &str) -> String {
        let rows = self.rows(Selection {
            lines_after_fault: ROWS_AT_FAULT,
            lines_at_end: ROWS_AT_END,
            calls_before_fault: ROWS_AT_FAULT,
            calls_at_end: ROWS_AT_END,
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
            width = diagram.width(),
            height = y_of(rows.len()),
            lanes = diagram.headings(),
            rows = diagram.body()
        )
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

fn y_of(row: usize) -> usize {
    (row + 1) * ROW_HEIGHT
}

#[derive(Clone, Copy)]
struct Point {
    x: usize,
    y: usize,
}

/// The elements of a picture, each with a class of `page.css`.
struct Svg {
    markup: String,
    width: usize,
}

impl Svg {
    /// Adds text to the right of a point. A tooltip has what does not fit.
    fn text(&mut self, class: &str, Point { x, y }: Point, text: &str) {
        let room = self.width.saturating_sub(x + GAP) / CHARACTER_WIDTH;
        let contents = match text.char_indices().nth(room) {
            Some((end, _)) => format!("{}…<title>{}</title>", escape(&text[..end]), escape(text)),
            None => escape(text),
        };
        let _ = writeln!(
            self.markup,
            r#"<text class="{class}" x="{x}" y="{y}" dx="{GAP}" dy="4">{contents}</text>"#
        );
    }

    fn line(&mut self, class: &str, from: Point, to: Point) {
        let _ = writeln!(
            self.markup,
            r#"<line class="{class}" x1="{}" y1="{}" x2="{}" y2="{}"/>"#,
            from.x, from.y, to.x, to.y
        );
    }

    fn dot(&mut self, class: &str, Point { x, y }: Point) {
        let _ = writeln!(
            self.markup,
            r#"<circle class="{class}" cx="{x}" cy="{y}" r="3"/>"#
        );
    }

    /// Shades the area between two points, and half a row around it.
    fn shade(&mut self, class: &str, from: Point, to: Point) {
        let x = from.x - ROW_HEIGHT / 2;
        let y = from.y - ROW_HEIGHT / 2;
        let width = to.x - from.x + ROW_HEIGHT;
        let height = to.y - from.y + ROW_HEIGHT;
        let _ = writeln!(
            self.markup,
            r#"<rect class="{class}" x="{x}" y="{y}" width="{width}" height="{height}"/>"#
        );
    }
}

struct Diagram<'a> {
    timeline: &'a Timeline,
    rows: &'a [Row<'a>],
    /// Sorted by name.
    lanes: Vec<String>,
}

impl<'a> Diagram<'a> {
    fn new(timeline: &'a Timeline, rows: &'a [Row<'a>]) -> Self {
        let mut lanes: BTreeSet<String> = timeline.nodes.keys().map(ToString::to_string).collect();
        for row in rows {
            if let Kind::Message(message) = row.kind {
                lanes.insert(party(message.from.as_ref()));
            }
            if !matches!(row.kind, Kind::Change(_)) {
                lanes.insert(row.lane.clone());
            }
        }
        Self {
            timeline,
            rows,
            lanes: lanes.into_iter().collect(),
        }
    }

    fn width(&self) -> usize {
        TIME_WIDTH + self.lanes.len() * LANE_WIDTH + TEXT_WIDTH
    }

    fn svg(&self) -> Svg {
        Svg {
            markup: String::new(),
            width: self.width(),
        }
    }

    /// A fault has no lane, and begins at the first.
    fn point(&self, lane: &str, row: usize) -> Point {
        let index = self.lanes.iter().position(|other| other == lane);
        Point {
            x: TIME_WIDTH + index.unwrap_or(0) * LANE_WIDTH,
            y: y_of(row),
        }
    }

    fn headings(&self) -> String {
        let mut svg = self.svg();
        for lane in &self.lanes {
            svg.text("lifecycle", self.point(lane, 0), lane);
        }
        for (pod, node) in &self.timeline.nodes {
            svg.text(
                "note",
                self.point(&pod.to_string(), 1),
                &format!("on {node}"),
            );
        }
        svg.markup
    }

    fn body(&self) -> String {
        let mut svg = self.svg();
        for lane in &self.lanes {
            svg.line(
                "lane",
                self.point(lane, 0),
                self.point(lane, self.rows.len()),
            );
        }
        for (index, row) in self.rows.iter().enumerate() {
            let at = self.point(&row.lane, index);
            let class = class_of(row.kind);
            let time = self.timeline.time_text(row.moment.time);
            svg.text("note", Point { x: 0, ..at }, &time);
            let mut text = match row.kind {
                Kind::Change(change) => {
                    svg.shade(class, at, Point { x: svg.width, ..at });
                    self.shade_targets(&mut svg, change, index);
                    format!("{} {}", row.source, row.text)
                }
                Kind::Message(message) => {
                    svg.line(class, self.departure(message, index), at);
                    let mark = if message.is_lost { "lost: " } else { "" };
                    format!("{mark}{}", contents_text(&message.contents))
                }
                _ => {
                    svg.dot(class, at);
                    line(&row.text)
                }
            };
            text.push_str(&self.timeline.repeats_text(row));
            if let Some(omission) = row.omission() {
                text = format!("({omission}) {text}");
            }
            svg.text(class, at, &text);
        }
        svg.markup
    }

    /// Returns where the message that arrives in this row was sent.
    fn departure(&self, message: &Message, arrival: usize) -> Point {
        let sent = self.rows[arrival]
            .moment
            .time
            .saturating_sub(message.time_in_flight);
        let next = self.rows[..arrival].partition_point(|row| row.moment.time <= sent);
        let mut point = self.point(&party(message.from.as_ref()), next);
        point.y -= ROW_HEIGHT / 2;
        point
    }

    /// Shades the lanes of a fault's targets, from its row until it is healed.
    fn shade_targets(&self, svg: &mut Svg, change: &Change, start: usize) {
        if change.is_healing || change.fault.is_momentary() {
            return;
        }
        let heals = |index: &usize| match self.rows[*index].kind {
            Kind::Change(later) => later.is_healing && later.fault == change.fault,
            _ => false,
        };
        let end = (start..self.rows.len())
            .find(heals)
            .unwrap_or(self.rows.len());
        let targets = change.fault.targets();
        for (pod, node) in &self.timeline.nodes {
            if targets.contains(&pod) || targets.contains(&&FaultTarget::node(node)) {
                let lane = pod.to_string();
                svg.shade("fault", self.point(&lane, start), self.point(&lane, end));
            }
        }
    }
}

fn class_of(kind: Kind<'_>) -> &'static str {
    match kind {
        Kind::Change(change) if change.is_healing => "heal",
        Kind::Change(_) => "fault",
        Kind::Output => "output",
        Kind::Lifecycle => "lifecycle",
        Kind::Storage => "disk",
        Kind::Damage => "damage",
        Kind::Message(message) if message.is_lost => "lost",
        Kind::Message(_) => "message",
    }
}
