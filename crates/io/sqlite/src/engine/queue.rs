//! Jobs that take turns in the order of their arrival.
//!
//! A waiting job has no thread. The thread that finishes one job runs the next, so a busy queue
//! never waits for the kernel to schedule another. Each session has at most one job in a queue.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::threads::Threads;

/// Returns the turn, unless it keeps it for later.
type Work = Box<dyn FnOnce(Turn) -> Option<Turn> + Send>;

struct Job {
    /// Where the job starts if it does not inherit a thread.
    threads: Threads,
    work: Work,
}

impl Job {
    fn start(self, turn: Turn) {
        let Self { threads, work } = self;
        threads.spawn(move || run_waiting_jobs(work(turn)));
    }
}

#[derive(Default)]
pub(super) struct Queue(Mutex<State>);

#[derive(Default)]
struct State {
    /// Whether a [`Turn`] exists.
    is_taken: bool,
    waiting: BTreeMap<Ticket, Job>,
    last_ticket: Ticket,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

impl Queue {
    pub(super) fn push(self: &Arc<Self>, threads: Threads, work: Work) -> Ticket {
        let job = Job { threads, work };
        let mut state = self.0.lock();
        state.last_ticket.0 += 1;
        let ticket = state.last_ticket;
        if std::mem::replace(&mut state.is_taken, true) {
            state.waiting.insert(ticket, job);
        } else {
            drop(state);
            job.start(Turn(Arc::clone(self)));
        }
        ticket
    }

    /// Removes a job. Returns `false` if it has already got its turn.
    pub(super) fn withdraw(&self, ticket: Ticket) -> bool {
        let job = self.0.lock().waiting.remove(&ticket);
        job.is_some()
    }

    fn pop(&self) -> Option<Job> {
        self.0.lock().waiting.pop_first().map(|(_, job)| job)
    }
}

/// Keeps the other jobs of a queue waiting. Dropping it starts the next one on another thread.
#[derive(Debug)]
pub(super) struct Turn(Arc<Queue>);

impl Drop for Turn {
    fn drop(&mut self) {
        let queue = &self.0;
        let mut state = queue.0.lock();
        let next = state.waiting.pop_first();
        state.is_taken = next.is_some();
        drop(state);
        if let Some((_, job)) = next {
            job.start(Self(Arc::clone(queue)));
        }
    }
}

/// Runs jobs on this thread, until none is left or one keeps the turn.
pub(super) fn run_waiting_jobs(mut released: Option<Turn>) {
    while let Some(turn) = released
        && let Some(job) = turn.0.pop()
    {
        released = (job.work)(turn);
    }
}
