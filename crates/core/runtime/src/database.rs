//! A guest's connection to a SQLite database, as the host provides it.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;

use coracle_api::Uid;
use serde::{Deserialize, Serialize};

use crate::{Footprint, StoreMishap};

/// A parameter of a statement, or a cell of a row. A result can have millions, so it is kept to three
/// words.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SqlValue {
    /// `NULL`.
    Null,
    /// An `INTEGER`.
    Integer(i64),
    /// A `REAL`.
    Real(f64),
    /// A `TEXT`. Bytes that are not UTF-8 are read as U+FFFD.
    Text(Box<str>),
    /// A `BLOB`.
    Blob(#[serde(with = "serde_bytes")] Box<[u8]>),
}

impl SqlValue {
    /// Returns the bytes of memory that the value occupies.
    pub fn size(&self) -> usize {
        let contents = match self {
            Self::Null | Self::Integer(_) | Self::Real(_) => 0,
            Self::Text(text) => text.len(),
            Self::Blob(bytes) => bytes.len(),
        };
        size_of::<Self>() + contents
    }
}

/// The result of a statement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SqlRows {
    /// The names of the columns. A statement that returns no data has none.
    pub columns: Vec<String>,
    /// The rows, each with one value per column.
    pub rows: Vec<Box<[SqlValue]>>,
}

/// What a connection's statements have done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlCounters {
    /// The number of rows that the last `INSERT`, `UPDATE` or `DELETE` changed.
    pub changes: u64,
    /// The row ID of the last successful `INSERT`, or 0.
    pub last_insert_rowid: i64,
    /// The CPU time of the last call, in nanoseconds.
    pub cpu_nanos: u64,
}

/// Why a database cannot be opened, or a statement failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The label is invalid, or the claim does not exist.
    #[error("no such database")]
    NoSuchDatabase,
    /// The pod may not use the database.
    #[error("access denied")]
    AccessDenied,
    /// The statement needs more space than the claim has. It had no effect.
    #[error("the database is full; raise the size of its claim")]
    Full,
    /// SQLite rejected the statement, or the statement exceeded a limit.
    #[error("{0}")]
    Statement(String),
    /// The statement did not run.
    #[error("the database is unavailable: {0}")]
    Unavailable(String),
    /// The statement was sent, but its result was lost.
    #[error("the statement may or may not have taken effect: {0}")]
    OutcomeUnknown(String),
    /// The open transaction was rolled back. Statements fail until `ROLLBACK`, `COMMIT` or `BEGIN`.
    #[error("the transaction was rolled back: {0}")]
    RolledBack(String),
    /// The build has no SQLite.
    #[error("coracle was built without the feature `sqlite` of the crate coracle")]
    NotBuilt,
}

/// A future that resolves to the result of a database operation.
pub type DatabaseFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<T, DatabaseError>> + Send + 'a>>;

/// Whose async runtime waits for the replies of a writer on another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamDriver {
    Member,
    /// That of the task that opens the connection, which saves a handoff for each reply. It must
    /// serve sockets for as long as the pod runs.
    Caller,
}

/// Connects a node's pods to their databases.
pub trait DatabaseHost: Debug + Send + Sync {
    /// Opens the database with this label, and creates it if needed. `memory_limit` is the calling
    /// container's, in bytes.
    fn open(
        self: Arc<Self>,
        pod: &Uid,
        label: &str,
        memory_limit: Option<u64>,
        driver: StreamDriver,
    ) -> DatabaseFuture<'static, Box<dyn DatabaseConnection>>;

    /// Returns what the temporary files of a pod's statements occupy on this machine.
    fn temporary_files(&self, pod: &Uid) -> Footprint;
}

/// A connection to a database. Dropping it rolls back its open transaction.
pub trait DatabaseConnection: Debug + Send {
    /// Runs one statement. Dropping the future cancels it, and rolls back the open transaction.
    fn execute(&mut self, sql: String, parameters: Vec<SqlValue>) -> DatabaseFuture<'_, SqlRows>;

    /// Lets brief statements run on the thread that polls them, whenever `may_block` says that this
    /// thread may block. Their CPU time is then the caller's, and is not in the counters.
    fn lend_thread(&mut self, may_block: fn() -> bool);

    /// Returns whether this statement could run on such a thread now.
    fn could_borrow_thread(&self, sql: &str) -> bool;

    /// Lets the next statement [share the barrier](crate::barrier) of the last one.
    fn share_barrier(&mut self);

    /// Waits until the commits that the open transaction has seen are durable. Before that, the
    /// counters about rows may be zero.
    fn confirm_counters(&mut self) -> DatabaseFuture<'_, ()>;

    /// Returns the counters as of the last statement.
    fn counters(&self) -> SqlCounters;

    /// Returns whether running this statement now would commit a change, judging only by its first
    /// word.
    fn would_commit(&self, sql: &str) -> bool;

    /// Injects a fault into the next statement, which loses its session and ends as it would after
    /// a failover.
    fn inject(&mut self, mishap: StoreMishap);
}
