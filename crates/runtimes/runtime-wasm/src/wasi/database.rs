//! A container's connection to a SQLite database. It charges each statement to the container.

use std::sync::Arc;
use std::time::Instant;

use coracle_api::Uid;
use coracle_runtime::barrier::{Barrier, DataSource};
use coracle_runtime::{
    DatabaseConnection, DatabaseError, DatabaseHost, SqlCounters, SqlRows, SqlValue, StreamDriver,
};
use tokio::sync::Mutex;

use crate::cpu::account::Account;
use crate::cpu::slices;
use crate::memory::Held;

/// The bytes that an open connection is charged, for the buffers of its stream.
const CONNECTION_BYTES: usize = 32 << 10;
/// The maximum length of a label in bytes, which is that of a bucket's name.
const LABEL_BYTES_MAX: usize = 63;

/// A connection to a SQLite database, from [`ContainerHandle::database`](crate::ContainerHandle::database).
///
/// Clones share the connection, and their calls run in order. Dropping the last one rolls back the
/// open transaction.
#[derive(Clone, Debug)]
pub struct Database(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    connection: Mutex<Box<dyn DatabaseConnection>>,
    /// The slice in which the last statement has ended, if it could have borrowed the thread.
    answered_in: parking_lot::Mutex<Option<Instant>>,
    account: Arc<Account>,
    _held: Held,
}

/// The result of a statement. It counts toward the container's memory until it is dropped.
#[derive(Debug)]
pub struct QueryResult {
    /// The columns and the rows.
    pub rows: SqlRows,
    _held: Held,
}

impl Database {
    pub(super) async fn open(
        host: Arc<dyn DatabaseHost>,
        pod: &Uid,
        label: &str,
        account: Arc<Account>,
        driver: StreamDriver,
    ) -> Result<Self, DatabaseError> {
        if label.len() > LABEL_BYTES_MAX {
            return Err(DatabaseError::NoSuchDatabase);
        }
        let held = account.memory.hold(CONNECTION_BYTES);
        let held = held.map_err(|error| DatabaseError::Unavailable(error.to_string()))?;
        let mut connection = host
            .open(pod, label, account.memory.limit(), driver)
            .await?;
        connection.lend_thread(slices::has_own_thread);
        Ok(Self(Arc::new(Shared {
            connection: Mutex::new(connection),
            answered_in: parking_lot::Mutex::default(),
            account,
            _held: held,
        })))
    }

    /// Identifies the connection for [`Guest::call_source`](crate::Guest::call_source).
    pub fn source(&self) -> DataSource {
        DataSource::Database {
            connection: Arc::as_ptr(&self.0).addr(),
        }
    }

    /// Runs one statement. Dropping the future cancels it, and rolls back the open transaction.
    ///
    /// # Errors
    ///
    /// The variant says whether the statement may have taken effect.
    pub async fn execute(
        &self,
        sql: String,
        parameters: Vec<SqlValue>,
        barrier: Barrier,
    ) -> Result<QueryResult, DatabaseError> {
        let account = &self.0.account;
        let request = account.memory.hold(sql.len() + size(&parameters));
        let request = request.map_err(|error| DatabaseError::Statement(error.to_string()))?;
        let mut connection = self.0.connection.lock().await;
        // A guest that only waits for statements would never be throttled. Use tokio's clock,
        // which follows the cluster's virtual time if it has any.
        while let Some(pause) = account.pause(tokio::time::Instant::now().into_std()) {
            tokio::time::sleep(pause).await;
        }
        let could_borrow = connection.could_borrow_thread(&sql);
        // Getting a thread costs more than handing one statement over, so it takes two in a row.
        let is_in_a_row = *self.0.answered_in.lock() == slices::current();
        if could_borrow && (is_in_a_row || slices::has_own_thread()) {
            slices::borrow_thread().await;
        }
        if barrier == Barrier::Shared {
            connection.share_barrier();
        }
        let rows = connection.execute(sql, parameters).await;
        *self.0.answered_in.lock() = slices::current().filter(|_| could_borrow);
        account.charge_cpu(connection.counters().cpu_nanos);
        drop(request);

        let rows = rows?;
        let names: usize = rows.columns.iter().map(String::len).sum();
        let values: usize = rows.rows.iter().map(|row| size(row)).sum();
        let held = account.memory.hold(names + values).map_err(|error| {
            DatabaseError::Statement(format!(
                "the statement ran, but its result does not fit in memory: {error}"
            ))
        })?;
        Ok(QueryResult { rows, _held: held })
    }

    /// Returns the number of rows that the last `INSERT`, `UPDATE` or `DELETE` changed.
    pub async fn changes(&self) -> u64 {
        self.counters().await.changes
    }

    /// Returns the row ID of the last successful `INSERT`, or 0 if there was none.
    pub async fn last_insert_rowid(&self) -> i64 {
        self.counters().await.last_insert_rowid
    }

    async fn counters(&self) -> SqlCounters {
        let mut connection = self.0.connection.lock().await;
        // If the transaction is lost, it has changed no row, and its next statement reports that.
        let _ = connection.confirm_counters().await;
        connection.counters()
    }
}

fn size(values: &[SqlValue]) -> usize {
    values.iter().map(SqlValue::size).sum()
}
