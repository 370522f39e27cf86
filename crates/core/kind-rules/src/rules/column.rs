//! The columns of a Table, and the sources of their cells.

use coracle_api::json;
use coracle_base::Now;
use serde_json::Value;

use super::Text;

/// A column of a Table.
#[derive(Clone, Debug)]
pub struct Column {
    /// The title.
    pub name: Text,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub kind: Text,
    /// `name` for the first column, and usually empty for the others.
    pub format: Text,
    pub description: Text,
    /// 0 if the column is always shown, higher if only with `-o wide`.
    pub priority: i32,
    pub cell: Cell,
}

/// The source of a column's cells.
#[derive(Clone, Copy, Debug)]
pub enum Cell {
    /// The field at a path, or the zero value of the column's type if the field is absent.
    Field(&'static str),
    /// The field at a path, or the given placeholder if the field is absent or empty.
    FieldOr(&'static str, &'static str),
    /// The number of items of the list at a path.
    Count(&'static str),
    /// A function of the object and the time.
    Computed(fn(&Value, Now) -> Value),
    /// [`crate::strategy::Strategy::row`] computes the whole row.
    Row,
}

/// A row of a Table.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// One cell per column.
    pub cells: Vec<Value>,
    /// The row's conditions, which mark pods that have completed.
    pub conditions: Vec<Value>,
}

impl Column {
    /// Sets the source of the column's cells.
    #[must_use]
    pub const fn showing(mut self, cell: Cell) -> Self {
        self.cell = cell;
        self
    }

    /// Shows the column only with `-o wide`.
    #[must_use]
    pub const fn wide(mut self) -> Self {
        self.priority = 1;
        self
    }

    pub(super) fn cell_of(&self, object: &Value, now: Now) -> Value {
        match self.cell {
            Cell::Field(at) => match (json::at(object, at), &*self.kind) {
                (Value::Null, "string") => "".into(),
                (Value::Null, "integer") => 0.into(),
                (Value::Null, "boolean") => false.into(),
                (value, _) => value.clone(),
            },
            Cell::FieldOr(at, none) => match json::at(object, at) {
                value if value.is_null() || value.as_str() == Some("") => none.into(),
                value => value.clone(),
            },
            Cell::Count(at) => json::at(object, at).as_array().map_or(0, Vec::len).into(),
            Cell::Computed(compute) => compute(object, now),
            Cell::Row => Value::Null,
        }
    }
}
