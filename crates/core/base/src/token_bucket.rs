//! A token bucket for rate limiting.

use std::time::Duration;

use crate::Instant;

/// Holds at most `BURST` tokens, and gains one every `REFILL_MILLIS` milliseconds. It starts full.
#[derive(Debug, Default)]
pub struct TokenBucket<const BURST: u32, const REFILL_MILLIS: u64> {
    /// When the bucket will be full again. The number of tokens is derived from this, so no timer
    /// has to refill it.
    full_at: Instant,
}

impl<const BURST: u32, const REFILL_MILLIS: u64> TokenBucket<BURST, REFILL_MILLIS> {
    const REFILL: Duration = Duration::from_millis(REFILL_MILLIS);

    /// Whether the bucket has a whole token.
    pub fn has_token(&self, now: Instant) -> bool {
        self.full_at.saturating_since(now) + Self::REFILL <= Self::REFILL * BURST
    }

    /// Takes a token, and returns whether there was one.
    pub fn take(&mut self, now: Instant) -> bool {
        let has_token = self.has_token(now);
        if has_token {
            self.full_at = self.full_at.max(now) + Self::REFILL;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_refills_up_to_its_burst() {
        let mut bucket = TokenBucket::<3, 100>::default();
        for (millis, tokens) in [(0, 3), (99, 0), (250, 2), (300, 1), (9_000, 3)] {
            let now = Instant::ZERO + Duration::from_millis(millis);
            assert_eq!(
                (0..10).filter(|_| bucket.take(now)).count(),
                tokens,
                "after {millis} ms"
            );
        }
    }
}
