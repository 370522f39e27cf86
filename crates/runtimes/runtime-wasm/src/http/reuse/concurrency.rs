//! How many requests an instance of a WASI 0.3 service takes at once.
//!
//! The requests of one instance cannot wait for each other's memory, and nothing tells which of them
//! uses how much. So the limit falls when an instance fails for lack of memory, and rises again once
//! the requests have become small.

use coracle_api::annotations::calls::InstanceReuse;

use super::CONCURRENT_REQUESTS_MAX;

/// How many small requests in a row restore the limit. A mistake fails all requests of an instance.
const SMALL_REQUESTS_MIN: u32 = 128;

#[derive(Clone, Copy, Debug)]
pub(super) struct Concurrency {
    limit: usize,
    small_requests: u32,
}

impl Default for Concurrency {
    fn default() -> Self {
        Self {
            limit: CONCURRENT_REQUESTS_MAX,
            small_requests: 0,
        }
    }
}

impl Concurrency {
    pub(super) fn limit(self) -> usize {
        self.limit
    }

    /// Lowers the limit after an instance with this many requests has been crowded out.
    pub(super) fn lower(&mut self, reuse: InstanceReuse, requests: usize) {
        self.small_requests = 0;
        self.limit = match reuse {
            _ if requests < 2 => self.limit,
            // There is no other instance, so a single stream would keep everyone else out.
            InstanceReuse::Shared => self.limit.min(requests / 2),
            // With an instance for each request, `admission.rs` decides how many run.
            _ => 1,
        };
    }

    /// Returns what an instance's growth would be without the lowered limit, if it is lowered.
    pub(super) fn full_growth(self, bytes: u64) -> Option<u64> {
        let is_lowered = self.limit < CONCURRENT_REQUESTS_MAX;
        is_lowered.then(|| bytes * CONCURRENT_REQUESTS_MAX as u64 / self.limit as u64)
    }

    /// Counts a request, given the [full growth](Self::full_growth) of its instance.
    pub(super) fn record(&mut self, growth: u64, growth_max: u64) {
        self.small_requests = if growth <= growth_max {
            self.small_requests + 1
        } else {
            0
        };
        if self.small_requests == SMALL_REQUESTS_MIN {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lowered_limit_is_restored_only_by_many_small_requests_in_a_row() {
        let mut concurrency = Concurrency::default();
        concurrency.lower(InstanceReuse::Pooled, 13);
        for _ in 1..SMALL_REQUESTS_MIN {
            concurrency.record(1, 10);
        }
        concurrency.record(11, 10);
        for _ in 0..SMALL_REQUESTS_MIN {
            assert_eq!(concurrency.limit(), 1);
            concurrency.record(1, 10);
        }
        assert_eq!(concurrency.limit(), CONCURRENT_REQUESTS_MAX);
    }
}
