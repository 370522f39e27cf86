//! The queues for a client's brief queries, each with a connection of its own.
//!
//! A thread for each query would have to be woken, and would start with cold caches. So would the
//! query's own connection, whose pages every commit discards. One thread and one connection that
//! work through a queue do that once for many queries.

use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use rusqlite::Connection;

use super::database::Database;
use super::queue::Queue;

/// The number of a client's queues for one database. The other half of the cores is left for the
/// guests that make the queries.
static QUEUES_MAX: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
});

/// A queue, which lasts as long as any of its sessions.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) queue: Arc<Queue>,
    /// The first query opens it. Only the queue's running job waits for this lock.
    pub(super) connection: Mutex<Option<Connection>>,
    database: Arc<Database>,
}

/// The queues of one client.
#[derive(Debug, Default)]
pub(super) struct Readers(Mutex<Vec<Weak<Reader>>>);

impl Readers {
    /// Returns the queue for a new session.
    pub(super) fn assign(&self, database: &Arc<Database>) -> Arc<Reader> {
        let mut all = self.0.lock();
        all.retain(|reader| reader.strong_count() > 0);
        let live = all.iter().filter_map(Weak::upgrade);
        let existing: Vec<_> = live
            .filter(|reader| Arc::ptr_eq(&reader.database, database))
            .collect();
        let is_complete = existing.len() >= *QUEUES_MAX;
        let least_used = existing.into_iter().min_by_key(Arc::strong_count);
        least_used.filter(|_| is_complete).unwrap_or_else(|| {
            let reader = Arc::new(Reader {
                queue: Arc::default(),
                connection: Mutex::default(),
                database: Arc::clone(database),
            });
            all.push(Arc::downgrade(&reader));
            reader
        })
    }
}
