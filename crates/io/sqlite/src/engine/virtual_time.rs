//! A session's clock and random numbers under virtual time.
//!
//! SQLite has one generator for the whole process, which other clusters use too, so a session
//! replaces the SQL functions that reveal it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coracle_base::{Rng, Timestamp};
use parking_lot::Mutex;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use super::context::Context;
use super::database::VALUE_BYTES_MAX;

/// The time that a statement takes between two checks of its pace.
const TIME_PER_CHECK: Duration = Duration::from_millis(1);
/// The longest time that the volume takes to confirm a request. The shortest is one millisecond.
const CONFIRM_MILLIS_MAX: u64 = 5;

/// What one session takes from a cluster under virtual time, instead of from the machine.
pub struct VirtualTime {
    wall: Box<dyn Fn() -> Timestamp + Send + Sync>,
    rng: Mutex<Rng>,
    /// How often the latest request has checked its pace.
    checks: AtomicU32,
}

impl fmt::Debug for VirtualTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtualTime").finish_non_exhaustive()
    }
}

impl VirtualTime {
    /// `wall` reads the cluster's wall clock.
    pub fn new(rng: Rng, wall: impl Fn() -> Timestamp + Send + Sync + 'static) -> Self {
        Self {
            wall: Box::new(wall),
            rng: Mutex::new(rng),
            checks: AtomicU32::new(0),
        }
    }

    /// Returns the virtual time of the session for which this thread works, if it has one. Whatever
    /// reads the machine's clock asks this first, so it counts as reading the clock.
    pub(super) fn current() -> Option<Arc<Self>> {
        Context::with_current(|context| context.pace.read_clock()).flatten()
    }

    pub(super) fn wall(&self) -> Timestamp {
        (self.wall)()
    }

    pub(super) fn begin_request(&self) {
        self.checks.store(0, Ordering::Relaxed);
    }

    pub(super) fn count_check(&self) {
        self.checks.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the time that the instructions of the latest request have taken.
    pub(super) fn cpu_time(&self) -> Duration {
        TIME_PER_CHECK * self.checks.load(Ordering::Relaxed)
    }

    /// Draws the time after which the latest request gets its reply.
    pub(super) fn reply_delay(&self) -> Duration {
        let millis = 1 + self.rng.lock().below(CONFIRM_MILLIS_MAX);
        self.cpu_time() + Duration::from_millis(millis)
    }
}

/// Replaces `random` and `randomblob` in the connection of a session under virtual time.
pub(super) fn install(connection: &Connection) -> rusqlite::Result<()> {
    let flags = || FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function("random", 0, flags(), |_| {
        // As in SQLite, the result always has an absolute value.
        Ok((fork_rng().next_u64() as i64).max(-i64::MAX))
    })?;
    connection.create_scalar_function("randomblob", 1, flags(), |call| {
        random_blob(blob_length(call.get_raw(0)))
    })
}

fn fork_rng() -> Rng {
    let time = VirtualTime::current().expect("a session's statements run in its context");
    time.rng.lock().fork()
}

/// Reads the argument of `randomblob`. As in SQLite, text counts as its leading digits.
fn blob_length(argument: ValueRef<'_>) -> i64 {
    let number = match argument {
        ValueRef::Null => 0,
        ValueRef::Integer(number) => number,
        ValueRef::Real(number) => number as i64,
        ValueRef::Text(text) | ValueRef::Blob(text) => {
            let text = text.trim_ascii_start();
            let unsigned = text.strip_prefix(b"+").unwrap_or(text);
            let digits = unsigned
                .iter()
                .map_while(|byte| char::from(*byte).to_digit(10));
            digits.fold(0_i64, |sum, digit| {
                sum.saturating_mul(10).saturating_add(digit.into())
            })
        }
    };
    number.max(1)
}

fn random_blob(length: i64) -> rusqlite::Result<Vec<u8>> {
    if length > i64::from(VALUE_BYTES_MAX) {
        let error = ffi::Error::new(ffi::SQLITE_TOOBIG);
        return Err(rusqlite::Error::SqliteFailure(error, None));
    }
    let mut rng = fork_rng();
    let mut bytes = vec![0_u8; length as usize];
    for chunk in bytes.chunks_mut(size_of::<u64>()) {
        chunk.copy_from_slice(&rng.next_u64().to_le_bytes()[..chunk.len()]);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_random_blob_is_as_long_as_that_of_sqlite() {
        super::super::initialize().unwrap();
        let original = Connection::open_in_memory().unwrap();
        for value in "NULL|-3|7|7.9|' +12x'|'-4'|'2e2'|''|x'3132'".split('|') {
            let sql = format!("SELECT {value}, length(randomblob({value}))");
            let compared = original.query_row(&sql, [], |row| {
                assert_eq!(
                    blob_length(row.get_ref(0)?),
                    row.get::<_, i64>(1)?,
                    "{value}"
                );
                Ok(())
            });
            compared.unwrap();
        }
    }
}
