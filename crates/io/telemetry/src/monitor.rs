//! Counts the HTTP requests of one container or Service.
//!
//! A request costs two readings of the clock and three relaxed additions. Only a server error takes
//! a lock.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_runtime::HttpUsage;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long server errors add up, from the first one on. Each window has at most one report, which
/// is the sustained rate at which a node records a pod's Events.
const ERROR_WINDOW: Duration = Duration::from_mins(5);
/// The fewest server errors in a window that are reported.
const ERRORS_MIN: u64 = 3;
/// Their smallest share of the window's responses, in percent. A busy service always has a few.
const ERROR_PERCENT_MIN: u64 = 10;

/// The request counters of one container or Service.
#[derive(Debug, Default)]
pub struct HttpMonitor {
    outcomes: [AtomicU64; HttpUsage::OUTCOMES.len()],
    latencies: [AtomicU64; HttpUsage::BUCKETS],
    latency_micros: AtomicU64,
    window: Mutex<Option<Window>>,
}

#[derive(Debug)]
struct Window {
    began: Instant,
    /// The number of responses before the window's first error.
    earlier_responses: u64,
    errors: u64,
    is_reported: bool,
}

/// A request without a response so far. It counts as canceled if it is dropped unfinished.
#[derive(Debug)]
pub struct PendingRequest<'a> {
    monitor: &'a HttpMonitor,
    began: Instant,
    /// An index into [`HttpUsage::OUTCOMES`].
    outcome: usize,
}

/// Enough server errors to tell the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerErrors {
    errors: u64,
    responses: u64,
    last: StatusCode,
}

/// The message of the Event.
impl fmt::Display for ServerErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} recent responses were server errors, most recently {}",
            self.errors,
            self.responses,
            self.last.as_u16()
        )
    }
}

impl HttpMonitor {
    /// Starts timing a request. The clock is tokio's, which follows virtual time.
    pub fn begin(&self) -> PendingRequest<'_> {
        PendingRequest {
            monitor: self,
            began: Instant::now(),
            outcome: HttpUsage::CANCELED,
        }
    }

    /// Judges the response to a finished request. Returns a report if it is a server error, and
    /// there have been enough of them.
    pub fn check(&self, status: StatusCode) -> Option<ServerErrors> {
        if !status.is_server_error() {
            return None;
        }
        let now = Instant::now();
        let answered = &self.outcomes[..HttpUsage::CANCELED];
        let total: u64 = answered.iter().map(read).sum();
        let mut window = self.window.lock();
        window.take_if(|window| now.duration_since(window.began) >= ERROR_WINDOW);
        let window = window.get_or_insert(Window {
            began: now,
            earlier_responses: total.saturating_sub(1),
            errors: 0,
            is_reported: false,
        });
        window.errors += 1;
        let errors = window.errors;
        // Other threads count and check in any order.
        let responses = total.saturating_sub(window.earlier_responses).max(errors);
        let are_many = errors >= ERRORS_MIN && errors * 100 >= responses * ERROR_PERCENT_MIN;
        if !are_many || window.is_reported {
            return None;
        }
        window.is_reported = true;
        Some(ServerErrors {
            errors,
            responses,
            last: status,
        })
    }

    /// Returns the counts so far, or `None` before the first request has finished.
    pub fn usage(&self) -> Option<HttpUsage> {
        let usage = HttpUsage {
            outcomes: self.outcomes.each_ref().map(read),
            latencies: self.latencies.each_ref().map(read),
            latency_micros: read(&self.latency_micros),
        };
        (usage.requests() > 0).then_some(usage)
    }
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl PendingRequest<'_> {
    /// Counts the request with the status of its response.
    pub fn finish(mut self, status: StatusCode) {
        self.outcome = HttpUsage::outcome_of(status);
        drop(self);
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let micros = self.began.elapsed().as_micros() as u64;
        let monitor = self.monitor;
        monitor.outcomes[self.outcome].fetch_add(1, Ordering::Relaxed);
        monitor.latencies[HttpUsage::bucket_of(micros)].fetch_add(1, Ordering::Relaxed);
        monitor.latency_micros.fetch_add(micros, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers some requests, and returns the reports that they cause.
    fn respond(monitor: &HttpMonitor, requests: usize, status: u16) -> Vec<String> {
        let status = StatusCode::from_u16(status).unwrap();
        let answer = |_| {
            monitor.begin().finish(status);
            monitor.check(status).map(|report| report.to_string())
        };
        (0..requests).filter_map(answer).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_counted_by_outcome_and_latency() {
        let monitor = HttpMonitor::default();
        assert_eq!(monitor.usage(), None);
        respond(&monitor, 2, 204);
        respond(&monitor, 1, 404);
        respond(&monitor, 1, 999);
        let abandoned = monitor.begin();
        tokio::time::advance(Duration::from_secs(11)).await;
        drop(abandoned);

        let usage = monitor.usage().unwrap();
        assert_eq!(usage.outcomes, [0, 2, 0, 1, 1, 1]);
        assert_eq!(usage.latencies.first(), Some(&4));
        assert_eq!(usage.latencies.last(), Some(&1));
        assert_eq!(usage.latency_micros, 11_000_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_that_starts_to_fail_is_reported_once_per_window() {
        let monitor = HttpMonitor::default();
        respond(&monitor, 1_000, 200);
        let report = ["3 of 3 recent responses were server errors, most recently 503"];
        assert_eq!(respond(&monitor, 100, 503), report);
        tokio::time::advance(ERROR_WINDOW).await;
        assert_eq!(respond(&monitor, 100, 503), report);
    }

    #[tokio::test(start_paused = true)]
    async fn occasional_server_errors_are_not_reported() {
        let monitor = HttpMonitor::default();
        for _ in 0..10 {
            assert!(respond(&monitor, 1, 500).is_empty());
            respond(&monitor, 20, 200);
        }
    }
}
