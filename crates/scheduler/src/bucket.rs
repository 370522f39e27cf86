//! A token bucket, which tells a flood of pods from ordinary work.

use std::time::Duration;

use coracle_base::Instant;

/// How many tokens a full bucket has, and how many it gains in a second.
const BURST: u32 = 1000;
const PER_SECOND: u32 = 20;

/// A bucket that starts full.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    full_at: Instant,
}

impl Bucket {
    /// Takes a token, and returns whether there was one.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let interval = Duration::from_secs(1) / PER_SECOND;
        let has_token = self.full_at.saturating_since(now) < interval * BURST;
        if has_token {
            self.full_at = self.full_at.max(now) + interval;
        }
        has_token
    }
}
