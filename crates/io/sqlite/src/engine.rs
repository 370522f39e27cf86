//! Runs SQLite on the volumes that this process writes to.
//!
//! A database exists in memory only while it has sessions, and uses threads only while they have
//! requests: one for all writers, one for all confirmations, and one for each running reader. A
//! [brief] statement runs on its guest's own thread instead, or among its client's [readers].
//!
//! No statement runs on a thread that serves anybody else, however small it looks. SQLite checks
//! the time only between instructions, and a generated column can hide seconds of work in a few.

mod brief;
mod confirmations;
mod context;
mod continuation;
mod counters;
mod database;
mod files;
mod functions;
mod handle;
mod import;
mod memory;
mod pace;
mod pages;
mod pending;
mod policy;
mod queue;
mod readers;
mod session;
mod temporary;
#[cfg(test)]
mod tests;
mod threads;
mod vfs;
mod virtual_time;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use coracle_runtime::budget::{self, Budgets, Guard, Owner, Resource, TakeError};
use coracle_runtime::{DatabaseError, Footprint};
use coracle_volume::FileSystem;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

pub(crate) use self::brief::may_be_brief;
pub(crate) use self::continuation::Continuable;
pub(crate) use self::database::Database;
pub(crate) use self::handle::SessionHandle;
use self::memory::ClientMemory;
pub(crate) use self::memory::{RECALLED, Reservation};
use self::pace::CpuLimit;
pub(crate) use self::pace::STATEMENT_TIMEOUT;
use self::readers::Readers;
pub(crate) use self::session::Session;
use self::temporary::ClientFiles;
pub(crate) use self::temporary::TemporaryStorage;
pub use self::virtual_time::VirtualTime;

/// The maximum number of requests that run at a time in one process, and for one client.
const RUNNING_MAX: u64 = 256;
const CLIENT_RUNNING_MAX: u64 = 64;
const THREADS: Resource = Resource::counted("SQL threads").with_owner_max(CLIENT_RUNNING_MAX);
/// The maximum number of databases with a request in progress in one process. Each has threads of
/// its own, for its writer and its confirmations.
const BUSY_DATABASES_MAX: u64 = 256;
const BUSY_DATABASES: Resource = Resource::counted("busy databases");
/// The maximum number of sessions of one client in one process.
const CLIENT_SESSIONS_MAX: usize = 256;
/// A session is kept for reuse only while its client has at most this many, and uses at most one
/// part in `REUSE_MEMORY_DIVISOR` of its memory. That bounds what the unused ones hold.
const REUSE_SESSIONS_MAX: usize = 64;
const REUSE_MEMORY_DIVISOR: usize = 8;
/// While a client uses more memory than this, its sessions free their caches after a write.
/// It would otherwise hold the pages of its last write to each of many databases.
const WRITTEN_CACHE_BYTES_MAX: usize = 4 << 20;
/// The bounds of a client's memory, in bytes. The minimum is enough for a few connections, and a
/// client gets it even if the node has no spare memory.
const MEMORY_MIN: u64 = 4 << 20;
pub(crate) const MEMORY_MAX: u64 = 1 << 30;
/// The oldest SQLite that may run untrusted statements, as `sqlite3_libversion_number` writes it.
/// SQLite runs outside the guests' sandbox, and fixes its memory errors only in new releases.
const SQLITE_VERSION_MIN: i32 = 3_054_001;

/// The databases that are open in one process, and their clients.
#[derive(Debug)]
pub struct OpenDatabases {
    /// Keyed by the address of the mount, which a database keeps alive.
    databases: Mutex<BTreeMap<usize, Weak<Database>>>,
    clients: Mutex<BTreeMap<String, Weak<Client>>>,
}

/// The limits that the sessions of one pod, or of one user, share.
#[derive(Debug)]
pub(crate) struct Client {
    budget: Arc<ClientMemory>,
    temporary_files: Arc<ClientFiles>,
    sessions: Arc<Semaphore>,
    cpu: Arc<CpuLimit>,
    readers: Readers,
    owner: Owner,
    threads: budget::Budget,
    busy_databases: budget::Budget,
}

/// Whom a client's work is charged to, and how much it may use.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pub(crate) owner: Owner,
    /// In bytes.
    pub(crate) memory_limit: u64,
    pub(crate) cpu_millis: Option<u64>,
}

impl Default for OpenDatabases {
    fn default() -> Self {
        // Do this as early as possible, before the host program uses SQLite.
        is_allocator_installed();
        Self {
            databases: Mutex::default(),
            clients: Mutex::default(),
        }
    }
}

impl OpenDatabases {
    /// Returns the database on a mounted volume. All sessions of one mount must get the same one,
    /// because it holds SQLite's locks. Only an import makes way for another.
    pub(crate) fn database(&self, mounted: &Arc<dyn FileSystem>) -> Arc<Database> {
        let key = Arc::as_ptr(mounted).cast::<()>().addr();
        let mut databases = self.databases.lock();
        if let Some(database) = databases.get(&key).and_then(Weak::upgrade)
            && !database.files.is_known_replaced()
        {
            return database;
        }
        databases.retain(|_, database| database.strong_count() > 0);
        let database = Arc::new(Database::new(Arc::clone(mounted)));
        databases.insert(key, Arc::downgrade(&database));
        database
    }

    /// Returns what a client's temporary files occupy.
    pub(crate) fn temporary_files(&self, client: &str) -> Footprint {
        let client = self.clients.lock().get(client).and_then(Weak::upgrade);
        client.map_or_else(Footprint::default, |client| {
            *client.temporary_files.used.lock()
        })
    }

    /// Returns a client's limits. Those of the latest account apply to all of its sessions.
    pub(crate) fn client(&self, name: &str, account: &Account, budgets: &Budgets) -> Arc<Client> {
        let mut clients = self.clients.lock();
        let client = clients.get(name).and_then(Weak::upgrade);
        // A client whose memory was recalled is ending, and its next session starts afresh.
        let client = client.filter(|client| !client.budget.recalled.is_cancelled());
        let client = client.unwrap_or_else(|| {
            let client = Arc::new(Client {
                budget: ClientMemory::new(&budgets.spare_memory(), &account.owner),
                temporary_files: ClientFiles::new(&account.owner, budgets),
                sessions: Arc::new(Semaphore::new(CLIENT_SESSIONS_MAX)),
                cpu: Arc::default(),
                readers: Readers::default(),
                owner: account.owner.clone(),
                threads: budgets.of(THREADS, RUNNING_MAX),
                busy_databases: budgets.of(BUSY_DATABASES, BUSY_DATABASES_MAX),
            });
            clients.retain(|_, client| client.strong_count() > 0);
            clients.insert(name.to_owned(), Arc::downgrade(&client));
            client
        });
        let limit = account.memory_limit.clamp(MEMORY_MIN, MEMORY_MAX);
        client.budget.set_limit(limit as usize);
        client.cpu.set(account.cpu_millis);
        client
    }
}

impl Client {
    /// Waits until the client may use another thread.
    pub(crate) async fn thread(&self) -> Result<Guard, TakeError> {
        self.threads.take(&self.owner, 1).await
    }

    /// Waits until a database may use its own threads. All of its requests share one slot.
    async fn slot_of(&self, database: &Database) -> Result<Arc<Guard>, TakeError> {
        if let Some(shared) = database.slot.lock().upgrade() {
            return Ok(shared);
        }
        let taken = self.busy_databases.take(&self.owner, 1).await?;
        let mut slot = database.slot.lock();
        // Another request may have got one meanwhile.
        let shared = slot.upgrade().unwrap_or_else(|| Arc::new(taken));
        *slot = Arc::downgrade(&shared);
        Ok(shared)
    }

    /// Returns a token for one session. It is also canceled when the node recalls the client's
    /// memory.
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.budget.recalled.child_token()
    }

    fn can_spare_a_session(&self) -> bool {
        let sessions = CLIENT_SESSIONS_MAX - self.sessions.available_permits();
        sessions <= REUSE_SESSIONS_MAX
            && self.budget.used() <= self.budget.limit() / REUSE_MEMORY_DIVISOR
    }

    fn can_cache_writes(&self) -> bool {
        self.budget.used() <= WRITTEN_CACHE_BYTES_MAX
    }

    fn admit_session(&self) -> Result<OwnedSemaphorePermit, DatabaseError> {
        Arc::clone(&self.sessions).try_acquire_owned().map_err(|_| {
            DatabaseError::Unavailable(format!(
                "a pod may have at most {CLIENT_SESSIONS_MAX} open connections"
            ))
        })
    }
}

fn is_allocator_installed() -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    *IS_INSTALLED.get_or_init(memory::install)
}

/// Prepares SQLite for its first connection.
fn initialize() -> Result<(), DatabaseError> {
    static IS_REGISTERED: OnceLock<bool> = OnceLock::new();
    let reason = if rusqlite::version_number() < SQLITE_VERSION_MIN {
        "this program links its own SQLite, which is too old for untrusted SQL; use the one that rusqlite bundles"
    } else if !is_allocator_installed() {
        "this program used SQLite before it started the cluster, so the memory of queries cannot be limited"
    } else if !*IS_REGISTERED.get_or_init(vfs::register) {
        "SQLite failed to initialize"
    } else {
        return Ok(());
    };
    Err(DatabaseError::Unavailable(reason.into()))
}
