//! The kernel's cache of missing names, which can hide a directory that the node itself creates.
//!
//! The node waits for such an entry to expire. Invalidating it would take the kernel's lock on the
//! parent directory, whose holder may be waiting for this process's reply.

use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long the kernel remembers that a name is missing.
pub(crate) const MISSING_TIME: Duration = Duration::from_secs(1);
/// The kernel starts that time only when it gets the reply. If that takes longer than this, a
/// container may fail to start, and the node tries again.
const REPLY_TIME: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct MissingNames(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    last_lookup: Option<Instant>,
    /// The last lookup that may have missed a name that the node has since created.
    outdated_lookup: Option<Instant>,
}

impl MissingNames {
    /// Must be called before the volume is asked for a name.
    pub(crate) fn note_lookup(&self) {
        self.0.lock().last_lookup = Some(Instant::now());
    }

    /// Must be called after the node has created a name without the kernel.
    pub(crate) fn note_creation(&self) {
        let mut times = self.0.lock();
        times.outdated_lookup = times.last_lookup;
    }

    /// Waits until the kernel sees all names that the node has created.
    pub(crate) fn wait_until_visible(&self) {
        let outdated_lookup = self.0.lock().outdated_lookup;
        if let Some(lookup) = outdated_lookup {
            thread::sleep((MISSING_TIME + REPLY_TIME).saturating_sub(lookup.elapsed()));
        }
    }
}
