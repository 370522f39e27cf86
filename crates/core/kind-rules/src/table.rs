//! Columns and cells that many kinds share.

use std::borrow::Borrow;

use coracle_api::json::{entries, items, text};
use coracle_base::{Now, OrderBy as _, Timestamp, human_duration};
use serde_json::Value;

use crate::descriptions;
use crate::rules::{Cell, Column, Row, Text};

/// The first column of every kind but events.
pub(crate) const NAME: Column =
    formatted("Name", "string", "name", descriptions::NAME).showing(Cell::Field("metadata.name"));
/// The time since the object was created.
pub(crate) const AGE: Column =
    column("Age", "string", descriptions::AGE).showing(Cell::Computed(age));
/// The time at which the object was created.
pub(crate) const CREATED_AT: Column = column("Created At", "date", descriptions::AGE)
    .showing(Cell::Field("metadata.creationTimestamp"));

/// The names of the containers in `spec.template`.
pub(crate) const CONTAINERS: Column =
    wide("Containers", "Names of each container in the template.").showing(Cell::Computed(
        |object, _| joined(&object["spec"]["template"]["spec"], "containers", "name").into(),
    ));
/// The images of the containers in `spec.template`.
pub(crate) const IMAGES: Column = wide(
    "Images",
    "Images referenced by each container in the template.",
)
.showing(Cell::Computed(|object, _| {
    joined(&object["spec"]["template"]["spec"], "containers", "image").into()
}));
/// `spec.selector` in its query form.
pub(crate) const SELECTOR: Cell =
    Cell::Computed(|object, _| or(&selector(&object["spec"]["selector"]), "<none>").into());

/// A column with a format.
pub(crate) const fn formatted(
    name: &'static str,
    kind: &'static str,
    format: &'static str,
    about: &'static str,
) -> Column {
    Column {
        name: Text::Borrowed(name),
        kind: Text::Borrowed(kind),
        format: Text::Borrowed(format),
        description: Text::Borrowed(about),
        priority: 0,
        cell: Cell::Row,
    }
}

/// A column that is always shown.
pub(crate) const fn column(
    name: &'static str,
    kind: &'static str,
    description: &'static str,
) -> Column {
    formatted(name, kind, "", description)
}

/// A column of type `string` that is always shown.
pub(crate) const fn text_column(
    name: &'static str,
    description: &'static str,
    cell: Cell,
) -> Column {
    column(name, "string", description).showing(cell)
}

/// A column that `-o wide` shows.
pub(crate) const fn wide(name: &'static str, description: &'static str) -> Column {
    column(name, "string", description).wide()
}

pub(crate) fn row<const N: usize>(cells: [Value; N]) -> Row {
    Row {
        cells: cells.into(),
        conditions: Vec::new(),
    }
}

pub(crate) fn name(object: &Value) -> Value {
    text(&object["metadata"], "name").into()
}

pub(crate) fn age(object: &Value, now: Now) -> Value {
    since(&object["metadata"]["creationTimestamp"], now).into()
}

/// Formats the time since a timestamp. Returns `<unknown>` if there is none, and `<invalid>` if it
/// is in the future.
pub(crate) fn since(time: &Value, now: Now) -> String {
    let Some(time) = time.as_str().and_then(|text| Timestamp::parse(text).ok()) else {
        return "<unknown>".into();
    };
    // Allow for a little clock skew, and for timestamps having only whole seconds.
    if time.saturating_since(now.wall).as_secs() > 1 {
        return "<invalid>".into();
    }
    human_duration(now.wall.saturating_since(time))
}

/// Returns the number, or zero if it is absent.
pub(crate) fn number(value: &Value) -> Value {
    value.as_i64().unwrap_or(0).into()
}

/// Returns the string, or the placeholder if it is empty.
pub(crate) fn or<'a>(text: &'a str, none: &'a str) -> &'a str {
    if text.is_empty() { none } else { text }
}

/// Joins one field of each list item with commas. Items that are strings are used as they are.
pub(crate) fn joined(value: &Value, list: &str, field: &str) -> String {
    let cells = items(value, list)
        .iter()
        .map(|item| item.as_str().unwrap_or_else(|| text(item, field)));
    cells.collect::<Vec<_>>().join(",")
}

/// A `metav1.LabelSelector` in its query form.
pub(crate) fn selector(selector: &Value) -> String {
    match coracle_api::LabelSelector::from_value(selector) {
        Ok(selector) => {
            let mut selector = selector;
            selector.requirements.order_by(|a, b| a.key.cmp(&b.key));
            selector.to_string()
        }
        Err(_) => "<invalid>".into(),
    }
}

/// Formats a label map as `a=b,c=d`, or as `<none>` if it is empty.
pub(crate) fn labels(object: &Value, field: &str) -> String {
    let pairs: Vec<String> = entries(object, field)
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    or(&pairs.join(","), "<none>").to_owned()
}

/// Formats the first three items of a list, followed by the number of remaining ones.
pub(crate) fn with_more(list: &[impl Borrow<str>], none: &str) -> String {
    const SHOWN: usize = 3;
    if list.is_empty() {
        return none.to_owned();
    }
    let shown = list[..list.len().min(SHOWN)].join(",");
    if list.len() > SHOWN {
        format!("{shown} + {} more...", list.len() - SHOWN)
    } else {
        shown
    }
}
