//! A CPU limit that can be added, changed or removed while guests run.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use coracle_runtime::budget::Bucket;
use parking_lot::Mutex;

use super::{NANOS_PER_MILLI, PERIOD};

/// The CPU limit of a container or a pod. The default is no limit, which takes no lock to check.
#[derive(Debug, Default)]
pub(super) struct Quota {
    applies: AtomicBool,
    bucket: OnceLock<Mutex<Bucket>>,
}

impl Quota {
    /// Sets the limit in millicores.
    pub(super) fn set(&self, millis: Option<u64>, now: Instant) {
        if let Some(rate) = millis.map(|millis| millis.max(1).saturating_mul(NANOS_PER_MILLI)) {
            let bucket = self
                .bucket
                .get_or_init(|| Mutex::new(Bucket::new(rate, PERIOD, now)));
            bucket.lock().set_rate(rate, PERIOD);
        }
        self.applies.store(millis.is_some(), Ordering::Relaxed);
    }

    pub(super) fn bucket(&self) -> Option<&Mutex<Bucket>> {
        self.bucket
            .get()
            .filter(|_| self.applies.load(Ordering::Relaxed))
    }
}
