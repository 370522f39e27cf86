//! A queue that admits the cheapest job first, without starving any job.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Hands out permits to a fixed number of jobs at a time. Each image has at most one waiting job
/// per engine.
#[derive(Clone, Debug)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    /// The total cost of all jobs that were admitted after waiting. A job's rank is this total at
    /// its arrival plus its own cost. Later jobs can therefore overtake it only until their
    /// combined cost reaches its own.
    admitted: u64,
    arrivals: u64,
    /// The waiting jobs and their costs, ordered by rank and then by arrival.
    waiting: BTreeMap<(u64, u64), (u64, oneshot::Sender<Permit>)>,
}

/// Permission to run one job. Dropping it admits the next job.
#[derive(Debug)]
pub(super) struct Permit(Option<Queue>);

impl Queue {
    pub(super) fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free: permits.max(1),
            admitted: 0,
            arrivals: 0,
            waiting: BTreeMap::new(),
        })))
    }

    /// Joins the queue. The job leaves it when the receiver is dropped.
    pub(super) fn enter(&self, cost: u64) -> oneshot::Receiver<Permit> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.0.lock();
        if state.free > 0 {
            state.free -= 1;
            // Unlock before sending, because a permit locks the queue when it is dropped.
            drop(state);
            let _ = sender.send(Permit(Some(self.clone())));
        } else {
            state.arrivals += 1;
            let rank = (state.admitted.saturating_add(cost), state.arrivals);
            state.waiting.insert(rank, (cost, sender));
        }
        receiver
    }

    /// Removes the next job from the queue, or frees a permit if no job is waiting.
    fn pop(&self) -> Option<oneshot::Sender<Permit>> {
        let mut state = self.0.lock();
        let Some((_, (cost, job))) = state.waiting.pop_first() else {
            state.free += 1;
            return None;
        };
        state.admitted = state.admitted.saturating_add(cost);
        Some(job)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(queue) = self.0.take() else { return };
        while let Some(job) = queue.pop() {
            match job.send(Self(Some(queue.clone()))) {
                Ok(()) => return,
                // This job has left the queue. Disarm its permit, so that dropping it does not
                // recurse.
                Err(mut unwanted) => unwanted.0 = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cheap_jobs_overtake_a_costly_one_until_they_have_cost_as_much() {
        let queue = Queue::new(1);
        let mut running = queue.enter(1).try_recv().unwrap();
        let mut costly = queue.enter(100);
        for _ in 0..3 {
            let mut cheap = queue.enter(30);
            drop(running);
            running = cheap.try_recv().unwrap();
        }
        let _cheap = queue.enter(30);
        drop(running);
        assert!(costly.try_recv().is_ok());
    }

    #[test]
    fn a_canceled_job_does_not_leak_its_permit() {
        let queue = Queue::new(1);
        let admitted = queue.enter(1);
        let waiting = queue.enter(1);
        drop(waiting);
        drop(admitted);
        let mut next = queue.enter(1);
        let mut last = queue.enter(1);
        let _permit = next.try_recv().unwrap();
        assert!(last.try_recv().is_err());
    }
}
