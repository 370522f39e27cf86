//! Fails a test whose virtual clock cannot advance, because a client sends requests without ever
//! waiting.
//!
//! tokio advances a paused clock only when every task is waiting. No timer fires during such a
//! loop, so the requests themselves check the real time.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use coracle_base::OrderBy as _;
use coracle_member_handle::clock::Clock;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The default limit on the real time that requests may take at one virtual instant.
const SPIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The minimum number of requests at one virtual instant that counts as a loop.
const REQUESTS_MIN: u64 = 1_000;
/// The cap on how much a gap between two requests counts. A longer gap is other work, such as
/// compilation.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Limits on the number of distinct requests that are counted, and on the length of each name.
const NAMES_MAX: usize = 1_024;
const NAME_BYTES_MAX: usize = 256;
/// How many of the most frequent requests a failure message lists.
const NAMES_SHOWN: usize = 5;

/// Watches the requests of the host's clients.
#[derive(Debug)]
pub(super) struct SpinDetector {
    clock: Clock,
    timeout: Duration,
    /// Stops the cluster, so that every other waiter wakes up and reports `failure`.
    stop: CancellationToken,
    failure: Arc<OnceLock<String>>,
    burst: Mutex<Burst>,
    verdict: OnceLock<String>,
}

/// The requests of one virtual instant.
#[derive(Debug, Default)]
struct Burst {
    at: Option<coracle_base::Instant>,
    last: Option<Instant>,
    took: Duration,
    requests: u64,
    by_name: BTreeMap<String, u64>,
}

impl SpinDetector {
    pub(super) fn new(
        clock: Clock,
        timeout: Option<Duration>,
        stop: CancellationToken,
        failure: Arc<OnceLock<String>>,
    ) -> Self {
        let timeout = timeout.unwrap_or(SPIN_TIMEOUT);
        Self {
            clock,
            timeout,
            stop,
            failure,
            burst: Mutex::default(),
            verdict: OnceLock::new(),
        }
    }

    /// Counts a request. Panics to break the caller's loop if the clock has stood still for too
    /// long.
    pub(super) fn note(&self, name: impl FnOnce() -> String) {
        if !self.clock.is_virtual() {
            return;
        }
        let mut burst = self.burst.lock();
        burst.add(self.clock.now().mono, Instant::now(), name);
        if burst.requests >= REQUESTS_MIN && burst.took >= self.timeout {
            let _ = self
                .failure
                .set(self.verdict.get_or_init(|| burst.describe()).clone());
            self.stop.cancel();
        }
        // Release the lock before panicking, so that it is not poisoned.
        drop(burst);
        self.fail_the_test();
    }

    /// Panics if a client was caught spinning. This can be called again, because the first panic
    /// may have hit only a spawned task whose result no test reads.
    pub(super) fn fail_the_test(&self) {
        if let Some(verdict) = self.verdict.get().filter(|_| !std::thread::panicking()) {
            panic!("{verdict}");
        }
    }
}

impl Burst {
    fn add(&mut self, at: coracle_base::Instant, real: Instant, name: impl FnOnce() -> String) {
        if self.at != Some(at) {
            *self = Self {
                at: Some(at),
                ..Self::default()
            };
        }
        self.took += self
            .last
            .replace(real)
            .map_or(Duration::ZERO, |last| (real - last).min(PAUSE_MAX));
        self.requests += 1;
        let mut name = name();
        name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
        // A loop may start after many other requests, so evict rare names to make room.
        if self.by_name.len() >= NAMES_MAX && !self.by_name.contains_key(&name) {
            self.by_name.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
        }
        if self.by_name.len() < NAMES_MAX || self.by_name.contains_key(&name) {
            *self.by_name.entry(name).or_default() += 1;
        }
    }

    fn describe(&self) -> String {
        let mut text = format!(
            "the virtual clock cannot advance: clients sent {} requests in {:.1} s of real time, and never waited. The most frequent:\n",
            self.requests,
            self.took.as_secs_f32()
        );
        let mut names: Vec<_> = self.by_name.iter().collect();
        names.order_by_key(|(_, count)| std::cmp::Reverse(**count));
        for (name, count) in names.into_iter().take(NAMES_SHOWN) {
            let _ = writeln!(text, "{count:>9}  {name}");
        }
        text + "Give the loop a back-off or a sleep. If the test needs these requests, raise `ClusterBuilder::spin_timeout`."
    }
}

/// Names a request, leaving out the parts of its query that change between loop iterations.
pub(super) fn name(method: &str, path: &str, query: &[(String, String)]) -> String {
    let is_watch = query
        .iter()
        .any(|(name, value)| name == "watch" && !matches!(value.as_str(), "false" | "0"));
    format!("{} {path}", if is_watch { "WATCH" } else { method })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_is_named_after_any_number_of_single_requests_and_a_long_pause_counts_little() {
        let mut burst = Burst::default();
        let at = coracle_base::Instant::ZERO;
        let real = Instant::now();
        for number in 0..3 * NAMES_MAX {
            burst.add(at, real, || format!("GET /{number}"));
        }
        for _ in 0..10 {
            burst.add(at, real + Duration::from_mins(1), || "PUT /loop".into());
        }
        assert!(burst.by_name.len() <= NAMES_MAX);
        assert_eq!(
            (burst.describe().lines().nth(1).map(str::trim), burst.took),
            (Some("10  PUT /loop"), PAUSE_MAX)
        );
        burst.add(
            at + Duration::from_millis(1),
            real + Duration::from_mins(2),
            || "PUT /loop".into(),
        );
        assert_eq!((burst.requests, burst.took), (1, Duration::ZERO));
    }
}
