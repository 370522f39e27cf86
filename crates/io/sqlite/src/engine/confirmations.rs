//! The replies that wait until a volume confirms what their requests wrote or saw.
//!
//! A confirmation covers only what preceded it, so the replies that arrive meanwhile share the next
//! one. A reply whose commits are already durable needs only proof that this node is still the
//! writer. It has a lane of its own, so an import or a large open transaction does not delay it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coracle_volume::FileError;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::files::Files;
use super::queue::Queue;
use super::threads::Threads;

/// How long a confirmation shows that no other writer has begun. That takes a longer silence.
const RECENT_FOR: Duration = Duration::from_secs(1);

pub(super) type Waiter = oneshot::Sender<Result<(), FileError>>;

#[derive(Debug)]
pub(super) struct Confirmations {
    files: Arc<Files>,
    /// How many of the [commits](Files::commits) are known to be durable.
    durable: AtomicU64,
    /// When the last successful confirmation began.
    last: Mutex<Option<Instant>>,
    behind_commits: Arc<Lane>,
    already_durable: Arc<Lane>,
}

/// Replies for all of which one thread waits.
#[derive(Debug, Default)]
struct Lane {
    next: Mutex<Round>,
    rounds: Arc<Queue>,
}

#[derive(Debug, Default)]
struct Round {
    /// At most one for each session.
    waiters: Vec<Waiter>,
    /// The most commits that any of them may have made or seen.
    commits: u64,
}

impl Confirmations {
    pub(super) fn new(files: Arc<Files>) -> Self {
        Self {
            files,
            durable: AtomicU64::new(0),
            last: Mutex::default(),
            behind_commits: Arc::default(),
            already_durable: Arc::default(),
        }
    }

    /// Sends the waiter the result of a confirmation that begins after this call, and that covers
    /// all commits so far.
    pub(super) fn request(self: &Arc<Self>, threads: &Threads, waiter: Waiter) {
        let commits = self.files.commits();
        let lane = if !self.are_durable(commits) {
            &self.behind_commits
        } else if self.files.volume.writes_alone() {
            // The session may have ended.
            let _ = waiter.send(Ok(()));
            return;
        } else {
            &self.already_durable
        };
        let mut next = lane.next.lock();
        let is_first = next.waiters.is_empty();
        // Sessions may come and go while the volume has no majority.
        next.waiters.retain(|earlier| !earlier.is_closed());
        next.waiters.push(waiter);
        next.commits = next.commits.max(commits);
        drop(next);
        if is_first {
            let this = Arc::clone(self);
            let own_lane = Arc::clone(lane);
            let round = Box::new(move |turn| {
                this.run_round(&own_lane);
                Some(turn)
            });
            lane.rounds.push(threads.clone(), round);
        }
    }

    /// Whether no failover can undo what a request has seen so far.
    pub(super) fn are_all_durable(&self) -> bool {
        self.are_durable(self.files.commits())
    }

    /// Whether this node was the writer a moment ago, so that it most likely still is.
    pub(super) fn is_recent(&self) -> bool {
        self.last.lock().is_some_and(|it| it.elapsed() < RECENT_FOR)
    }

    #[cfg(test)]
    pub(super) fn waiting_count(&self) -> usize {
        self.behind_commits.next.lock().waiters.len()
    }

    fn are_durable(&self, commits: u64) -> bool {
        commits <= self.durable.load(Ordering::Acquire)
    }

    fn run_round(&self, lane: &Lane) {
        let round = std::mem::take(&mut *lane.next.lock());
        let began = Instant::now();
        let result = self.confirm(round.commits);
        if result.is_ok() {
            *self.last.lock() = Some(began);
        }
        for waiter in round.waiters {
            // The session may have ended.
            let _ = waiter.send(result);
        }
    }

    fn confirm(&self, commits: u64) -> Result<(), FileError> {
        let volume = &self.files.volume;
        if self.are_durable(commits) {
            return volume.confirm_writer();
        }
        let covered = self.files.commits();
        volume.confirm()?;
        self.durable.fetch_max(covered, Ordering::Release);
        Ok(())
    }
}
