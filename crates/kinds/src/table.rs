//! Columns and cells that many kinds share.

use std::borrow::Borrow;

use coracle_api::json::{entries, items, text};
use coracle_base::{Now, Timestamp, human_duration};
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
/// Their images.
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

/// A row of cells.
pub(crate) fn row<const N: usize>(cells: [Value; N]) -> Row {
    Row {
        cells: cells.into(),
        conditions: Vec::new(),
    }
}

/// The object's name.
pub(crate) fn name(object: &Value) -> Value {
    text(&object["metadata"], "name").into()
}

/// The object's age.
pub(crate) fn age(object: &Value, now: Now) -> Value {
    since(&object["metadata"]["creationTimestamp"], now).into()
}

/// The time since a recorded one: `<unknown>` where there is none, `<invalid>` where it lies ahead.
pub(crate) fn since(time: &Value, now: Now) -> String {
    let Some(time) = time.as_str().and_then(|text| Timestamp::parse(text).ok()) else {
        return "<unknown>".into();
    };
    // Clocks differ a little, and recorded times have whole seconds.
    if time.saturating_since(now.wall).as_secs() > 1 {
        return "<invalid>".into();
    }
    human_duration(now.wall.saturating_since(time))
}

/// A number, zero where it is absent.
pub(crate) fn number(value: &Value) -> Value {
    value.as_i64().unwrap_or(0).into()
}

/// A text, or the placeholder if it is empty.
pub(crate) fn or<'a>(text: &'a str, none: &'a str) -> &'a str {
    if text.is_empty() { none } else { text }
}

/// One field of each item of a list, parted by commas; the items themselves where `field` is empty.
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
            selector.requirements.sort_by(|a, b| a.key.cmp(&b.key));
            selector.to_string()
        }
        Err(_) => "<invalid>".into(),
    }
}

/// A map of labels as `a=b,c=d`, `<none>` where it is empty.
pub(crate) fn labels(object: &Value, field: &str) -> String {
    let pairs: Vec<String> = entries(object, field)
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    or(&pairs.join(","), "<none>").to_owned()
}

/// The first three of a list, and how many more there are.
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
