//! One database on a mounted volume: its setup, its queue of writers, and the size of its WAL.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_runtime::budget::Guard;
use coracle_volume::{FileSystem, Usage};
use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags};
use tokio::sync::Semaphore;

use super::confirmations::Confirmations;
use super::files::{Files, Role};
use super::queue::Queue;
use super::session::Failure;
use super::{functions, vfs};

/// The maximum length of a string, a blob or a row, in bytes.
pub(super) const VALUE_BYTES_MAX: i32 = 16 << 20;
/// The maximum length of one statement, in bytes.
pub(super) const STATEMENT_BYTES_MAX: i32 = 1 << 20;
/// The limits on what SQLite handles by recursion, since a blocking thread has a small stack.
const EXPRESSION_DEPTH_MAX: i32 = 500;
const TRIGGER_DEPTH_MAX: i32 = 100;
const PATTERN_BYTES_MAX: i32 = 1000;
/// How long a checkpoint waits for readers. Writers wait in [`Database::writers`] instead.
const BUSY_TIMEOUT: Duration = Duration::from_millis(250);
/// The length in bytes at which the WAL is truncated. SQLite alone would let it grow as long as
/// readers overlap, and would never shrink it.
const WAL_BYTES_MAX: u64 = 16 << 20;
/// The bytes of a database's header that say whether it has a WAL, and their values.
pub(super) const FORMAT_VERSIONS: std::ops::Range<usize> = 18..20;
pub(super) const FORMAT_WITHOUT_WAL: [u8; 2] = [1, 1];
pub(super) const FORMAT_WITH_WAL: [u8; 2] = [2, 2];
/// Why the sessions of a database end when an import commits.
pub(super) const REPLACED: &str = "an import has replaced the database";
/// SQLite's default size of a cache, in bytes.
const CACHE_BYTES_DEFAULT: usize = 2000 << 10;

#[derive(Debug)]
pub(crate) struct Database {
    pub(super) files: Arc<Files>,
    /// A session holds this queue's turn along with SQLite's write lock. Unlike that lock, it is
    /// granted in the order of arrival.
    pub(super) writers: Arc<Queue>,
    pub(super) confirmations: Arc<Confirmations>,
    /// Its slot among the busy databases, which the requests in progress hold.
    pub(super) slot: Mutex<Weak<Guard>>,
    /// Has one permit, because all imports use the same file.
    pub(super) importers: Arc<Semaphore>,
    /// Held while a connection checks or sets the journal mode.
    setup: Mutex<()>,
    /// The length of the WAL when readers last prevented its truncation, or zero.
    wal_stuck_at: AtomicU64,
}

impl Database {
    pub(super) fn new(volume: Arc<dyn FileSystem>) -> Self {
        let files = Arc::new(Files::new(volume));
        Self {
            confirmations: Arc::new(Confirmations::new(Arc::clone(&files))),
            files,
            writers: Arc::default(),
            slot: Mutex::default(),
            importers: Arc::new(Semaphore::new(1)),
            setup: Mutex::default(),
            wal_stuck_at: AtomicU64::new(0),
        }
    }

    /// Returns why no session can use this database any more, if that is so.
    pub(crate) fn end_reason(&self) -> Option<String> {
        if self.files.is_replaced() {
            return Some(REPLACED.into());
        }
        // A volume that has a new writer fails every call.
        self.files
            .volume
            .usage()
            .err()
            .map(|error| error.to_string())
    }

    /// Opens a connection. The thread must have entered a context with this database's files.
    pub(super) fn connect(&self, memory_limit: usize) -> Result<Connection, Failure> {
        let setup = self.setup.lock();
        let needs_setup = self.files.allows_file_lock();
        // The first connection must be the only one until the database is in WAL mode.
        let _setup = needs_setup.then_some(setup);
        if needs_setup {
            self.files.recover_import()?;
        }

        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX
            | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE;
        let connection = vfs::connect(Role::Database.file_name(), flags)?;
        // The WAL and its index outlive the connection.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        connection.execute_batch("PRAGMA temp_store = FILE")?;
        if needs_setup {
            enter_wal_mode(&connection)?;
            self.files.is_shared.store(true, Ordering::Release);
        }
        restrict(&connection)?;
        // A sort or a `VACUUM` fills a second cache of this size before it uses a file.
        let cache_bytes = memory_limit / 8;
        if cache_bytes < CACHE_BYTES_DEFAULT {
            connection
                .execute_batch(&format!("PRAGMA main.cache_size = -{}", cache_bytes >> 10))?;
        }
        // A commit reaches the volume only when SQLite syncs it, and the default depends on the
        // build.
        connection.execute_batch("PRAGMA main.synchronous = FULL")?;
        Ok(connection)
    }

    /// Truncates the WAL if it has grown too long. The caller must be the current writer, and must
    /// not be in a transaction.
    pub(super) fn limit_wal(&self, connection: &Connection, usage: Usage) {
        let Ok(Some(length)) = self.files.length(Role::Wal) else {
            return;
        };
        // A small claim cannot spare the usual length.
        let allowed = WAL_BYTES_MAX.min(usage.capacity / 32);
        // A WAL that has filled the claim cannot grow, and would block every write from then on.
        let is_full = length > allowed && usage.used + length + allowed > usage.capacity;
        if is_full || length > self.wal_stuck_at.load(Ordering::Relaxed) + allowed {
            // Each attempt delays the writers, so after a failure the WAL must first grow again.
            let is_truncated = truncate_wal(connection).unwrap_or(false);
            let stuck_at = if is_truncated { 0 } else { length };
            self.wal_stuck_at.store(stuck_at, Ordering::Relaxed);
        }
    }
}

/// Prepares a connection for untrusted statements and schemas.
pub(super) fn restrict(connection: &Connection) -> rusqlite::Result<()> {
    functions::install(connection)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, STATEMENT_BYTES_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_EXPR_DEPTH, EXPRESSION_DEPTH_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_TRIGGER_DEPTH, TRIGGER_DEPTH_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, PATTERN_BYTES_MAX)?;
    Ok(())
}

/// Copies the whole WAL into the database, and empties it. Returns `false` if a reader still needs
/// the WAL.
pub(super) fn truncate_wal(connection: &Connection) -> rusqlite::Result<bool> {
    let is_busy: bool =
        connection.query_row("PRAGMA main.wal_checkpoint(TRUNCATE)", [], |row| row.get(0))?;
    Ok(!is_busy)
}

/// Keeps an eighth of the claim for the WAL, so that a full database can still delete rows.
pub(super) fn length_max(capacity: u64) -> u64 {
    capacity - capacity / 8
}

pub(super) fn limit_pages(connection: &Connection, capacity: u64) -> rusqlite::Result<()> {
    let page_bytes: u32 = connection.query_row("PRAGMA main.page_size", [], |row| row.get(0))?;
    let pages = length_max(capacity) / u64::from(page_bytes);
    connection.execute_batch(&format!("PRAGMA main.max_page_count = {}", pages.max(1)))
}

fn enter_wal_mode(connection: &Connection) -> rusqlite::Result<()> {
    let mode: String = connection.query_row("PRAGMA journal_mode", [], |row| row.get(0))?;
    if mode == "wal" {
        return Ok(());
    }
    // The change needs no journal, because it is one write, which is atomic on a volume. The last
    // statement creates the WAL, so that concurrent connections need not.
    connection.execute_batch(
        "PRAGMA journal_mode = OFF; PRAGMA journal_mode = WAL; PRAGMA schema_version",
    )
}
