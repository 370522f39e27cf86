//! Bridges the releases of rusqlite, and refuses those whose SQLite is not safe for guests.
//!
//! A build can have only one SQLite, so a host's other dependencies may force an old release on
//! this crate. sqlx 0.8 forces rusqlite 0.32.

#![expect(unsafe_code, reason = "the releases share no safe form of these calls")]

use coracle_runtime::DatabaseError;
use rusqlite::{Connection, TransactionState, ffi};

/// The oldest SQLite that may run untrusted statements, as `sqlite3_libversion_number` writes it.
/// SQLite runs outside the guests' sandbox, and fixes its memory errors only in new releases.
const VERSION_MIN: i32 = 3_054_001;

/// Fails if the linked SQLite is outdated, unless the host has accepted that.
pub(super) fn check() -> Result<(), DatabaseError> {
    if rusqlite::version_number() >= VERSION_MIN || cfg!(feature = "outdated") {
        return Ok(());
    }
    Err(DatabaseError::Unavailable(format!(
        "this program has SQLite {}, which is too old for untrusted SQL: upgrade the crate that holds \
         libsqlite3-sys back, or enable Coracle's feature `sqlite-outdated` if you trust all guests",
        rusqlite::version()
    )))
}

/// What a setter of rusqlite returns. Only later releases return a `Result`.
pub(super) trait SetterOutput: Sized {
    fn into_result(self) -> rusqlite::Result<()> {
        Ok(())
    }
}

impl SetterOutput for () {}

impl SetterOutput for i32 {}

impl<T> SetterOutput for rusqlite::Result<T> {
    fn into_result(self) -> rusqlite::Result<()> {
        self.map(drop)
    }
}

/// Returns the state of the transaction on the main database.
pub(super) fn transaction_state(connection: &Connection) -> TransactionState {
    // SAFETY: the connection is open, and the name ends with a NUL.
    match unsafe { ffi::sqlite3_txn_state(connection.handle(), c"main".as_ptr()) } {
        ffi::SQLITE_TXN_READ => TransactionState::Read,
        ffi::SQLITE_TXN_WRITE => TransactionState::Write,
        _ => TransactionState::None,
    }
}

/// Frees the unused pages of a connection's cache.
pub(super) fn release_memory(connection: &Connection) {
    // SAFETY: the connection is open.
    unsafe { ffi::sqlite3_db_release_memory(connection.handle()) };
}
