//! Disk space that a node sets aside for its copies. Freeing the blocks of a deleted file takes a
//! checkpoint, which needs some space first.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::File as _;

/// The size of the reserve, which is that of a full log.
const RESERVE_BYTES: u64 = 16 << 20;
/// A small disk sets aside only one part in this many.
const DISK_PARTS: u64 = 16;
/// How long a measurement counts as current. A program writes less than the reserve in this time.
const MEASUREMENT_TIME: Duration = Duration::from_millis(5);

/// The reserve on one disk, and the free space beside it.
#[derive(Debug)]
pub struct Reserve {
    directory: PathBuf,
    free_bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// It has no name, so the system frees it with the process, and no backup includes it.
    file: Option<fs::File>,
    length: u64,
    borrowers: usize,
    measured_at: Option<Instant>,
}

/// While this exists, the reserve is free space.
#[derive(Debug)]
#[must_use = "dropping it fills the reserve again"]
pub struct LentReserve<'a>(&'a Reserve);

impl Reserve {
    /// Sets space aside on the disk of a directory, as far as there is any.
    pub fn new(directory: PathBuf) -> Self {
        let reserve = Self {
            directory,
            free_bytes: AtomicU64::new(u64::MAX),
            state: Mutex::default(),
        };
        reserve.refresh();
        reserve
    }

    /// The free bytes beside a whole reserve at the last measurement, or `u64::MAX` if the file
    /// system does not tell. This does not block.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Measures the disk and fills the reserve, unless that has just happened or is happening.
    pub fn refresh(&self) {
        let is_old = |time: Instant| time.elapsed() >= MEASUREMENT_TIME;
        if let Some(mut state) = self.state.try_lock()
            && state.measured_at.is_none_or(is_old)
        {
            self.measure(&mut state);
        }
    }

    /// Frees the reserve for one piece of work.
    pub fn lend(&self) -> LentReserve<'_> {
        let mut state = self.state.lock();
        state.borrowers += 1;
        state.file = None;
        state.length = 0;
        LentReserve(self)
    }

    fn measure(&self, state: &mut State) {
        state.measured_at = Some(Instant::now());
        let disk = match coracle_os::disk::space(&self.directory) {
            Ok(space) if space.bytes.capacity > 0 => space.bytes,
            _ => return self.free_bytes.store(u64::MAX, Ordering::Relaxed),
        };
        let size = RESERVE_BYTES.min(disk.capacity / DISK_PARTS);
        let missing = size.saturating_sub(state.length);
        let free_bytes = disk.available.saturating_sub(missing);
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        let growth = missing.min(disk.available);
        if growth == 0 || state.borrowers > 0 {
            return;
        }
        // After a failure, the next measurement tries again.
        if state.file.is_none() {
            state.file = tempfile::tempfile_in(&self.directory).ok();
        }
        if let Some(file) = &mut state.file {
            let _ = file.allocate(state.length, growth);
            state.length = file.length().unwrap_or(state.length);
        }
    }
}

impl Drop for LentReserve<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.borrowers -= 1;
        self.0.measure(&mut state);
    }
}
