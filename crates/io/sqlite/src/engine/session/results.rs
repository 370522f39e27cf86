//! Runs a statement, and keeps its rows within the client's memory.

use coracle_runtime::{SqlRows, SqlValue};
use rusqlite::types::{Null, ToSql, ValueRef};
use rusqlite::{Statement, params_from_iter};

use super::failure::Failure;
use crate::engine::context::Context;
use crate::engine::memory::Reservation;
use crate::protocol::RESULT_BYTES_MAX;

/// The results of one request.
pub(super) struct Results<'a> {
    all: &'a mut Vec<SqlRows>,
    memory: &'a mut Reservation,
    limit: usize,
}

impl<'a> Results<'a> {
    pub(super) fn new(
        context: &Context,
        all: &'a mut Vec<SqlRows>,
        memory: &'a mut Reservation,
    ) -> Self {
        Self {
            all,
            memory,
            // The client holds a result several times over while it passes it to the guest.
            limit: RESULT_BYTES_MAX.min(context.budget.limit() / 4),
        }
    }

    /// Runs a statement to its end, and keeps its rows.
    pub(super) fn run(
        &mut self,
        statement: &mut Statement<'_>,
        parameters: &[SqlValue],
    ) -> Result<(), Failure> {
        let count = statement.column_count();
        let mut rows = Vec::new();
        let mut cursor = statement.query(params_from_iter(parameters.iter().map(borrowed)))?;
        while let Some(row) = cursor.next()? {
            // SQLite compiles a statement again if the schema has changed, so count the columns
            // only now.
            let statement: &Statement<'_> = row.as_ref();
            let mut values = Vec::with_capacity(count);
            for column in 0..statement.column_count() {
                let value = owned(row.get_ref(column)?);
                self.charge(value.size())?;
                values.push(value);
            }
            self.charge(size_of::<Box<[SqlValue]>>())?;
            rows.push(values.into());
        }
        drop(cursor);
        let mut columns = Vec::new();
        for name in statement.column_names() {
            self.charge(size_of::<String>() + name.len())?;
            columns.push(name.to_owned());
        }
        if !columns.is_empty() {
            self.all.push(SqlRows { columns, rows });
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Failure> {
        if self.memory.bytes() + bytes > self.limit {
            return Err(Failure::ResultTooLarge(self.limit));
        }
        if !self.memory.grow(bytes) {
            return Err(Failure::NoRoomForResult);
        }
        Ok(())
    }
}

fn borrowed(value: &SqlValue) -> &dyn ToSql {
    match value {
        SqlValue::Null => &Null,
        SqlValue::Integer(number) => number,
        SqlValue::Real(number) => number,
        SqlValue::Text(text) => text,
        SqlValue::Blob(bytes) => bytes,
    }
}

fn owned(value: ValueRef<'_>) -> SqlValue {
    match value {
        ValueRef::Null => SqlValue::Null,
        ValueRef::Integer(number) => SqlValue::Integer(number),
        ValueRef::Real(number) => SqlValue::Real(number),
        ValueRef::Text(bytes) => SqlValue::Text(String::from_utf8_lossy(bytes).into()),
        ValueRef::Blob(bytes) => SqlValue::Blob(bytes.into()),
    }
}
