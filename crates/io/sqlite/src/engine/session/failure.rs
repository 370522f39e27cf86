//! Why a request fails, and the text that its client gets.

use coracle_runtime::DatabaseError;
use coracle_volume::FileError;
use rusqlite::ErrorCode;

use super::WRITER_TIMEOUT;
use super::supervision::VIRTUAL_TABLES_MAX;
use crate::engine::context::Context;
use crate::engine::import::ImportError;
use crate::engine::memory::{RECALLED, STACK_BYTES_MAX};
use crate::engine::pace::STATEMENT_TIMEOUT;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::engine) enum Failure {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Volume(#[from] FileError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error("database is locked: other transactions held it for {} seconds", WRITER_TIMEOUT.as_secs())]
    Locked,
    #[error("database is locked: a long transaction prevents the export; try again")]
    ExportBlocked,
    #[error(
        "the result is larger than {0} bytes in memory, so select its rows in parts; a statement with RETURNING has still made its changes"
    )]
    ResultTooLarge(usize),
    #[error(
        "out of memory: the pod's other statements leave no room for the result; a statement with RETURNING has still made its changes"
    )]
    NoRoomForResult,
    #[error("out of memory: there is no room for the text of the statement")]
    NoRoomForText,
    #[error("a call may have only one statement")]
    MultipleStatements,
    #[error("the statement has a NUL character")]
    Nul,
    #[error("the statement has too many parameters")]
    Parameters,
    #[error("a database may have at most {VIRTUAL_TABLES_MAX} virtual tables")]
    VirtualTables,
    #[error("the request is not valid in this state of the session")]
    Unexpected,
}

pub(super) fn describe(failure: &Failure, context: &Context) -> DatabaseError {
    let shortage = context.budget.take_shortage();
    if context.budget.recalled.is_cancelled() {
        return DatabaseError::Statement(format!("out of memory: {RECALLED}"));
    }
    if let Some(exhausted) = shortage {
        match failure {
            Failure::NoRoomForResult => {
                return DatabaseError::Statement(format!(
                    "out of memory: {exhausted}; a statement with RETURNING has still made its changes"
                ));
            }
            Failure::Sqlite(error) if error.sqlite_error_code() == Some(ErrorCode::OutOfMemory) => {
                return DatabaseError::Statement(format!("out of memory: {exhausted}"));
            }
            _ => {}
        }
    }
    let Failure::Sqlite(error) = failure else {
        return DatabaseError::Statement(failure.to_string());
    };
    let message = match (error, error.sqlite_error_code()) {
        (_, Some(ErrorCode::DiskFull)) => match context.temporary.error.lock().take() {
            Some(cause) => cause.to_string(),
            None => return DatabaseError::Full,
        },
        (_, Some(ErrorCode::TooBig)) => format!(
            "string or blob too big: a value or a row may have {} bytes, and a statement {} bytes",
            crate::engine::database::VALUE_BYTES_MAX,
            crate::engine::database::STATEMENT_BYTES_MAX
        ),
        (_, Some(ErrorCode::OutOfMemory)) => format!(
            "out of memory: the pod's connections may use {} bytes, and a statement {STACK_BYTES_MAX} bytes of stack",
            context.budget.limit()
        ),
        (_, Some(ErrorCode::OperationInterrupted)) => format!(
            "the statement was interrupted; it may run for {} seconds",
            STATEMENT_TIMEOUT.as_secs()
        ),
        // This error's own text would repeat the whole script.
        (rusqlite::Error::SqlInputError { msg, .. }, _) => msg.clone(),
        _ => error.to_string(),
    };
    // SQLite has no code for this, and its two words do not say what recurses.
    if message == "Recursion limit" {
        return DatabaseError::Statement(format!("{message}: the statement is nested too deeply"));
    }
    DatabaseError::Statement(message)
}
