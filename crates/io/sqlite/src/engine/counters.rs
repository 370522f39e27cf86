//! Lets a connection's counters start from zero again, for which SQLite has no function.

#![expect(
    unsafe_code,
    reason = "rusqlite has no safe way to reach these counters"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, ffi};

/// The counters of one connection since their last reset.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// SQLite's total number of changed rows at the last reset.
    inherited: AtomicU64,
}

impl Counters {
    /// Replaces the SQL functions `changes` and `total_changes` of a connection.
    pub(super) fn install(self: &Arc<Self>, connection: &Connection) -> rusqlite::Result<()> {
        self.install_one(connection, "changes", Self::changes)?;
        self.install_one(connection, "total_changes", Self::total_changes)
    }

    fn install_one(
        self: &Arc<Self>,
        connection: &Connection,
        name: &str,
        read: fn(&Self, &Connection) -> u64,
    ) -> rusqlite::Result<()> {
        let counters = Arc::clone(self);
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function(name, 0, flags, move |call| {
            // SAFETY: the reference stays on this thread, and is used only to read counters.
            let connection = unsafe { call.get_connection() }?;
            Ok(read(&counters, &connection) as i64)
        })
    }

    pub(super) fn reset(&self, connection: &Connection) {
        self.inherited
            .store(connection.total_changes(), Ordering::Relaxed);
        // SAFETY: the connection is open.
        unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), 0) };
    }

    /// Returns the number of rows that the last `INSERT`, `UPDATE` or `DELETE` changed.
    pub(super) fn changes(&self, connection: &Connection) -> u64 {
        // While no row has changed since the reset, SQLite may still have an earlier count.
        connection.changes().min(self.total_changes(connection))
    }

    fn total_changes(&self, connection: &Connection) -> u64 {
        let inherited = self.inherited.load(Ordering::Relaxed);
        connection.total_changes().saturating_sub(inherited)
    }
}
