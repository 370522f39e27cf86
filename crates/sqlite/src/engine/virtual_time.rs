//! A session's clock and random numbers under virtual time.
//!
//! SQLite has one generator for the whole process, which other clusters use too, so a session
//! replaces the SQL functions that reveal it.

#![expect(unsafe_code, reason = "SQLite takes an SQL function as a C function")]

use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fmt, ptr};

use coracle_base::{Rng, Timestamp};
use parking_lot::Mutex;
use rusqlite::{Connection, ffi};

use super::context::Context;
use super::counters::Function;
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

    /// Returns the virtual time of the session for which this thread works, if it has one.
    pub(super) fn current() -> Option<Arc<Self>> {
        Context::with_current(|context| context.pace.virtual_time.clone()).flatten()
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
    for (name, arguments, function) in [
        (c"random", 0, random as Function),
        (c"randomblob", 1, random_blob as Function),
    ] {
        // SAFETY: the connection is open, and the function has no data.
        let code = unsafe {
            ffi::sqlite3_create_function_v2(
                connection.handle(),
                name.as_ptr(),
                arguments,
                ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS,
                ptr::null_mut(),
                Some(function),
                None,
                None,
                None,
            )
        };
        if code != ffi::SQLITE_OK {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
        }
    }
    Ok(())
}

fn fork_rng() -> Rng {
    let time = VirtualTime::current().expect("a session's statements run in its context");
    time.rng.lock().fork()
}

unsafe extern "C" fn random(
    call: *mut ffi::sqlite3_context,
    _: c_int,
    _: *mut *mut ffi::sqlite3_value,
) {
    // As in SQLite, the result always has an absolute value.
    let number = (fork_rng().next_u64() as i64).max(-i64::MAX);
    // SAFETY: SQLite passes a running call.
    unsafe { ffi::sqlite3_result_int64(call, number) };
}

unsafe extern "C" fn random_blob(
    call: *mut ffi::sqlite3_context,
    _: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: `install` has declared one argument.
    let length = unsafe { ffi::sqlite3_value_int64(*values) }.max(1);
    if length > i64::from(VALUE_BYTES_MAX) {
        // SAFETY: SQLite passes a running call.
        return unsafe { ffi::sqlite3_result_error_toobig(call) };
    }
    let mut rng = fork_rng();
    let mut bytes = vec![0_u8; length as usize];
    for chunk in bytes.chunks_mut(size_of::<u64>()) {
        chunk.copy_from_slice(&rng.next_u64().to_le_bytes()[..chunk.len()]);
    }
    // SAFETY: the blob has this length, and SQLite copies a result that is marked as transient.
    unsafe {
        let start = bytes.as_ptr().cast();
        ffi::sqlite3_result_blob(call, start, length as c_int, ffi::SQLITE_TRANSIENT());
    }
}
