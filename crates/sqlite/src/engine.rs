//! Runs SQLite on the volumes that this process writes to.
//!
//! A database exists in memory only while it has sessions, and uses a thread only while one of
//! their requests runs.

mod context;
mod counters;
mod database;
mod files;
mod import;
mod memory;
mod pending;
mod policy;
mod session;
mod temporary;
#[cfg(test)]
mod tests;
mod vfs;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use coracle_runtime::{DatabaseError, Footprint};
use coracle_volume::FileSystem;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::database::Database;
use self::memory::Budget;
pub(crate) use self::session::{STATEMENT_TIMEOUT, Session};
pub(crate) use self::temporary::TemporaryStorage;

/// The maximum number of requests that run at a time in one process, each on a blocking thread.
/// It leaves half of tokio's blocking threads for other work.
const RUNNING_MAX: usize = 256;
/// How many of those threads are reserved. A client gets only one of them at a time, so a few busy
/// clients cannot keep the others waiting.
const RESERVED_THREADS: usize = 128;
/// The maximum number of requests that run at a time for one client.
const CLIENT_RUNNING_MAX: usize = 64;
/// The maximum number of sessions of one client in one process.
const CLIENT_SESSIONS_MAX: usize = 256;
/// A session is kept for reuse only while its client has at most this many, and uses at most one
/// part in `REUSE_MEMORY_DIVISOR` of its memory. That bounds what the unused ones hold.
const REUSE_SESSIONS_MAX: usize = 64;
const REUSE_MEMORY_DIVISOR: usize = 8;
/// The bounds of a client's memory, in bytes. The minimum is enough for a few connections.
const MEMORY_MIN: u64 = 4 << 20;
pub(crate) const MEMORY_MAX: u64 = 1 << 30;

/// The databases that are open in one process, and their clients.
#[derive(Debug)]
pub struct OpenDatabases {
    /// Keyed by the address of the mount, which a database keeps alive.
    databases: Mutex<BTreeMap<usize, Weak<Database>>>,
    clients: Mutex<BTreeMap<String, Weak<Client>>>,
    reserved_threads: Arc<Semaphore>,
    shared_threads: Arc<Semaphore>,
}

/// The limits that the sessions of one pod, or of one user, share.
#[derive(Debug)]
pub(crate) struct Client {
    budget: Arc<Budget>,
    temporary_files: Arc<Mutex<Footprint>>,
    sessions: Arc<Semaphore>,
    reserved_threads: Quota,
    shared_threads: Quota,
}

/// How many threads of one of the process's pools a client may use.
#[derive(Debug)]
struct Quota {
    own: Arc<Semaphore>,
    pool: Arc<Semaphore>,
}

impl Quota {
    fn new(threads: usize, pool: &Arc<Semaphore>) -> Self {
        Self {
            own: Arc::new(Semaphore::new(threads)),
            pool: Arc::clone(pool),
        }
    }

    async fn thread(&self) -> [OwnedSemaphorePermit; 2] {
        [acquire(&self.own).await, acquire(&self.pool).await]
    }
}

impl Default for OpenDatabases {
    fn default() -> Self {
        // Do this as early as possible, before the host program uses SQLite.
        is_allocator_installed();
        Self {
            databases: Mutex::default(),
            clients: Mutex::default(),
            reserved_threads: Arc::new(Semaphore::new(RESERVED_THREADS)),
            shared_threads: Arc::new(Semaphore::new(RUNNING_MAX - RESERVED_THREADS)),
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
        client.map_or_else(Footprint::default, |client| *client.temporary_files.lock())
    }

    /// Returns a client's limits. The latest memory limit applies to all of its sessions.
    pub(crate) fn client(&self, name: &str, memory_limit: u64) -> Arc<Client> {
        let mut clients = self.clients.lock();
        let client = clients.get(name).and_then(Weak::upgrade);
        let client = client.unwrap_or_else(|| {
            let client = Arc::new(Client {
                budget: Arc::default(),
                temporary_files: Arc::default(),
                sessions: Arc::new(Semaphore::new(CLIENT_SESSIONS_MAX)),
                reserved_threads: Quota::new(1, &self.reserved_threads),
                shared_threads: Quota::new(CLIENT_RUNNING_MAX - 1, &self.shared_threads),
            });
            clients.retain(|_, client| client.strong_count() > 0);
            clients.insert(name.to_owned(), Arc::downgrade(&client));
            client
        });
        let limit = memory_limit.clamp(MEMORY_MIN, MEMORY_MAX);
        client.budget.set_limit(limit as usize);
        client
    }
}

impl Client {
    /// Waits until the client may use another blocking thread.
    pub(crate) async fn thread(&self) -> [OwnedSemaphorePermit; 2] {
        tokio::select! {
            biased;
            permits = self.reserved_threads.thread() => permits,
            permits = self.shared_threads.thread() => permits,
        }
    }

    fn can_spare_a_session(&self) -> bool {
        let sessions = CLIENT_SESSIONS_MAX - self.sessions.available_permits();
        sessions <= REUSE_SESSIONS_MAX
            && self.budget.used() <= self.budget.limit() / REUSE_MEMORY_DIVISOR
    }

    fn admit_session(&self) -> Result<OwnedSemaphorePermit, DatabaseError> {
        Arc::clone(&self.sessions).try_acquire_owned().map_err(|_| {
            DatabaseError::Unavailable(format!(
                "a pod may have at most {CLIENT_SESSIONS_MAX} open connections"
            ))
        })
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = Arc::clone(semaphore).acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

fn is_allocator_installed() -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    *IS_INSTALLED.get_or_init(memory::install)
}

/// Prepares SQLite for its first connection.
fn initialize() -> Result<(), DatabaseError> {
    static IS_REGISTERED: OnceLock<bool> = OnceLock::new();
    let reason = if !is_allocator_installed() {
        "this program used SQLite before it started the cluster, so the memory of queries cannot be limited"
    } else if !*IS_REGISTERED.get_or_init(vfs::register) {
        "SQLite failed to initialize"
    } else {
        return Ok(());
    };
    Err(DatabaseError::Unavailable(reason.into()))
}
