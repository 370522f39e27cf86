//! Lets a connection's counters start from zero again, for which SQLite has no function.

#![expect(unsafe_code, reason = "SQLite takes an SQL function as a C function")]

use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::{Connection, ffi};

pub(super) type Function =
    unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, *mut *mut ffi::sqlite3_value);

/// The counters of one connection since their last reset.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// SQLite's total number of changed rows at the last reset.
    inherited: AtomicU64,
}

impl Counters {
    /// Replaces the SQL functions `changes` and `total_changes` of a connection.
    pub(super) fn install(self: &Arc<Self>, connection: &Connection) -> rusqlite::Result<()> {
        for (name, function) in [
            (c"changes", sql_changes as Function),
            (c"total_changes", sql_total_changes as Function),
        ] {
            let counters = Arc::into_raw(Arc::clone(self));
            // SAFETY: the connection is open. SQLite passes the counters only to the function, and
            // once to `release`, even if this call fails.
            let code = unsafe {
                ffi::sqlite3_create_function_v2(
                    connection.handle(),
                    name.as_ptr(),
                    0,
                    ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS,
                    counters.cast_mut().cast(),
                    Some(function),
                    None,
                    None,
                    Some(release),
                )
            };
            if code != ffi::SQLITE_OK {
                return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
            }
        }
        Ok(())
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

/// Makes a counter the result of an SQL function.
///
/// # Safety
///
/// `call` must be a running call of a function that [`Counters::install`] created.
unsafe fn answer(call: *mut ffi::sqlite3_context, read: fn(&Counters, &Connection) -> u64) {
    // SAFETY: the function's data are the counters, which live until `release`. The connection is
    // open during the call, and one that is made from a handle does not close it.
    unsafe {
        let counters = &*ffi::sqlite3_user_data(call).cast::<Counters>();
        match Connection::from_handle(ffi::sqlite3_context_db_handle(call)) {
            Ok(connection) => ffi::sqlite3_result_int64(call, read(counters, &connection) as i64),
            Err(_) => ffi::sqlite3_result_error_code(call, ffi::SQLITE_INTERNAL),
        }
    }
}

unsafe extern "C" fn sql_changes(
    call: *mut ffi::sqlite3_context,
    _: c_int,
    _: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: SQLite calls this as the function that `install` created.
    unsafe { answer(call, Counters::changes) };
}

unsafe extern "C" fn sql_total_changes(
    call: *mut ffi::sqlite3_context,
    _: c_int,
    _: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: SQLite calls this as the function that `install` created.
    unsafe { answer(call, Counters::total_changes) };
}

unsafe extern "C" fn release(counters: *mut c_void) {
    // SAFETY: `install` made this pointer from an `Arc`, and SQLite releases it once.
    drop(unsafe { Arc::from_raw(counters.cast_const().cast::<Counters>()) });
}
