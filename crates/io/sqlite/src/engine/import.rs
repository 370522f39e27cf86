//! Replaces a database with a file that a client sends in parts.
//!
//! The parts go to a file beside the database, which stays in use meanwhile. Once SQLite has checked
//! that file, [`Files::replace`](super::files::Files::replace) puts it in the database's place.
//! SQLite's backup API would instead pass it through the WAL. That would replicate it twice, need
//! twice its size in the claim, and keep all writers waiting.

use std::sync::Arc;

use coracle_volume::FileError;
use rusqlite::{Connection, OpenFlags, ffi};
use tokio::sync::OwnedSemaphorePermit;

use super::database::{Database, FORMAT_VERSIONS, FORMAT_WITH_WAL, length_max, restrict};
use super::files::{File, Role};
use super::session::{INSTRUCTIONS_PER_CHECK, VIRTUAL_TABLES_MAX, count_virtual_tables};
use super::vfs;

/// How far an upload may be ahead of the other copies, in bytes. A volume replicates in order, so
/// every commit of the current database waits behind that much.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;

/// Why a file was not imported. The database is unchanged.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    #[error(transparent)]
    Volume(#[from] FileError),
    #[error("another import into this database is in progress")]
    Busy,
    #[error(
        "the file has {length} bytes, but the claim has room for {room} beside its current database; raise the size of the claim"
    )]
    NoRoom { length: u64, room: u64 },
    #[error("the file does not have the announced {0} bytes")]
    Length(u64),
    #[error("SQLite cannot read the file: {0}")]
    Unreadable(#[from] rusqlite::Error),
    #[error("the file is empty or incomplete")]
    Incomplete,
    #[error("the file is damaged: {0:?}")]
    Damaged(String),
    #[error("the file's schema is not valid UTF-8")]
    Encoding,
    #[error("the file has more than {VIRTUAL_TABLES_MAX} virtual tables")]
    VirtualTables,
}

/// An import in progress. Dropping it deletes what it has received, which may block.
#[derive(Debug)]
pub(super) struct Import {
    file: File,
    length: u64,
    received: u64,
    _permit: OwnedSemaphorePermit,
}

impl Import {
    pub(super) fn begin(database: &Database, length: u64) -> Result<Self, ImportError> {
        let permit = Arc::clone(&database.importers).try_acquire_owned();
        let permit = permit.map_err(|_| ImportError::Busy)?;
        let files = &database.files;
        // An earlier import cannot delete its file while the volume has no majority.
        files.delete(Role::Upload)?;
        let usage = files.volume.usage()?;
        // The current database still needs room for its WAL, and for a checkpoint of it.
        let free = usage
            .capacity
            .saturating_sub(usage.used + usage.capacity / 16);
        let room = free.min(length_max(usage.capacity));
        if length > room {
            return Err(ImportError::NoRoom { length, room });
        }
        Ok(Self {
            file: files.open(Role::Upload)?,
            length,
            received: 0,
            _permit: permit,
        })
    }

    pub(super) fn append(&mut self, part: &[u8]) -> Result<(), ImportError> {
        if part.is_empty() {
            return Ok(());
        }
        let end = self.received + part.len() as u64;
        if end > self.length {
            return Err(ImportError::Length(self.length));
        }
        self.file.write(self.received, part)?;
        if end / UNSYNCED_BYTES_MAX > self.received / UNSYNCED_BYTES_MAX {
            self.file.files.volume.sync()?;
        }
        self.received = end;
        Ok(())
    }

    /// Checks the file, and makes it the database. The caller must still wait until that is durable.
    pub(super) fn commit(
        mut self,
        should_stop: impl FnMut() -> bool + Send + 'static,
    ) -> Result<(), ImportError> {
        if self.received != self.length {
            return Err(ImportError::Length(self.length));
        }
        let mut connection = open_upload()?;
        connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(should_stop))?;
        check(&connection, self.length)?;
        drop(connection);
        // This undoes the only change that an export makes.
        self.file
            .write(FORMAT_VERSIONS.start as u64, &FORMAT_WITH_WAL)?;
        // Wait for the rest of the data now, while a failure still has a known outcome.
        self.file.files.volume.sync()?;
        Ok(self.file.files.replace()?)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        // If this fails, the next import or the next writer deletes the file.
        let _ = self.file.files.delete(Role::Upload);
    }
}

/// Opens the uploaded file as <https://sqlite.org/security.html> advises for an untrusted one.
#[expect(unsafe_code, reason = "rusqlite cannot drop modules")]
fn open_upload() -> rusqlite::Result<Connection> {
    // SQLite looks for no WAL or journal beside an immutable file.
    let uri = format!("file:{}?immutable=1", Role::Upload.file_name());
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
        | OpenFlags::SQLITE_OPEN_URI
        | OpenFlags::SQLITE_OPEN_NO_MUTEX
        | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE;
    let connection = vfs::connect(&uri, flags)?;
    restrict(&connection)?;
    connection.execute_batch("PRAGMA cell_size_check = ON")?;
    // No virtual table may run before they are counted. Their own checks would also reject an
    // export whose application has let a full-text index fall behind its content.
    // SAFETY: the connection is open, and null is the empty list of modules to keep.
    unsafe { ffi::sqlite3_drop_modules(connection.handle(), std::ptr::null_mut()) };
    Ok(connection)
}

fn check(connection: &Connection, length: u64) -> Result<(), ImportError> {
    // SQLite takes an empty file for an empty database, and fills up a partial page with zeros.
    let pages: u32 = connection.query_row("PRAGMA page_count", [], |row| row.get(0))?;
    let page_bytes: u32 = connection.query_row("PRAGMA page_size", [], |row| row.get(0))?;
    if pages == 0 || u64::from(pages) * u64::from(page_bytes) > length {
        return Err(ImportError::Incomplete);
    }
    let verdict: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if verdict != "ok" {
        return Err(ImportError::Damaged(verdict));
    }
    // rusqlite requires the names of tables and columns to be UTF-8.
    let mut schema = connection.prepare("SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL")?;
    let mut definitions = schema.query([])?;
    while let Some(definition) = definitions.next()? {
        if definition.get_ref(0)?.as_str().is_err() {
            return Err(ImportError::Encoding);
        }
    }
    if count_virtual_tables(connection)? > VIRTUAL_TABLES_MAX {
        return Err(ImportError::VirtualTables);
    }
    Ok(())
}
