//! A copy's work on disk. Its log and its tasks each have one job at a time, so a long checkpoint
//! does not delay a commit. A job gives its slot in the budget back before the next begins, so that
//! busy volumes take turns.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::caught;
use coracle_disk::volume::{Caching, CopyLog, LentReserve, Slack, StoreError};
use coracle_raft::{PersistId, WalBatch};
use coracle_runtime::budget::Guard;
use coracle_volume::copy::{Input, Task, VolumeCopy};
use parking_lot::MutexGuard;

use super::{RunningCopy, State};

/// The time between two attempts to write the log while the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(500);
/// How long a thread waits for the copy's next commit. Any thread can wake it, but only the links'
/// thread may start another one.
const IDLE_COMMIT_THREAD_TIME: Duration = Duration::from_secs(1);
/// How long the next copy waits for the first checkpoint of one that has just been opened.
const FIRST_CHECKPOINT_WAIT: Duration = Duration::from_secs(10);

/// The machine limits both queues.
#[derive(Debug)]
pub(super) struct DiskWork {
    /// `None` while a job or an idle commit thread has the log, and after it has failed or been closed.
    log: Option<CopyLog>,
    is_committing: bool,
    batches: Vec<WalBatch>,
    /// The ID of the last of `batches`.
    last_batch: PersistId,
    is_running_task: bool,
    tasks: VecDeque<Task>,
    /// How often the log has been synced.
    pub(super) commits: u64,
}

impl DiskWork {
    pub(super) fn new(log: CopyLog) -> Self {
        Self {
            log: Some(log),
            is_committing: false,
            batches: Vec::new(),
            last_batch: PersistId(0),
            is_running_task: false,
            tasks: VecDeque::new(),
            commits: 0,
        }
    }

    pub(super) fn queue_batch(&mut self, id: PersistId, batch: WalBatch) {
        self.batches.push(batch);
        self.last_batch = id;
    }

    pub(super) fn queue_task(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    /// Drops the tasks that have not begun. The log names nothing that they would have written.
    pub(super) fn drop_tasks(&mut self) {
        self.tasks.clear();
    }
}

impl RunningCopy {
    /// Starts a job for each queue that has work and no job.
    pub(super) fn start_disk_work(self: &Arc<Self>, state: &mut State) {
        let disk = &mut state.disk;
        let runtime = &self.host.threads.runtime;
        if !disk.batches.is_empty() && disk.is_committing {
            self.batch_queued.notify_one();
        } else if !disk.batches.is_empty()
            && let Some(log) = disk.log.take()
        {
            disk.is_committing = true;
            // A new thread inherits the priority of the one that starts it, and this one may run a
            // guest or a statement at a low priority.
            runtime.spawn(Arc::clone(self).start_commit(log));
        }
        if !disk.tasks.is_empty() && !disk.is_running_task {
            disk.is_running_task = true;
            runtime.spawn(Arc::clone(self).run_tasks());
        }
    }

    /// Waits for the jobs of a copy that has ended, and releases the lock on its directory.
    pub(super) fn close_files(&self, state: &mut MutexGuard<'_, State>) {
        while state.disk.is_committing || state.disk.is_running_task {
            self.disk_idle.wait(state);
        }
        state.disk.log = None;
    }

    /// Waits, for a limited time, until a copy that has started with too long a log has freed it.
    pub(crate) fn await_first_checkpoint(&self) {
        let is_busy =
            |state: &mut State| state.disk.is_running_task && state.account.is_above_minimum();
        self.disk_idle
            .wait_while_for(&mut self.state.lock(), is_busy, FIRST_CHECKPOINT_WAIT);
    }

    /// Frees the node's reserve for a job, if the job needs it and may have it.
    fn borrow_reserve(&self) -> Option<LentReserve<'_>> {
        let reserve = &self.host.threads.reserve;
        reserve.refresh();
        let state = self.state.lock();
        let is_allowed = state
            .machine
            .as_ref()
            .is_some_and(VolumeCopy::may_use_reserve);
        let borrows = is_allowed && state.account.is_disk_short(reserve);
        drop(state);
        borrows.then(|| reserve.lend())
    }

    async fn start_commit(self: Arc<Self>, log: CopyLog) {
        let commits = &self.host.threads.commits;
        let slot = commits.lasting_slot(&self.host.owner).await;
        tokio::task::spawn_blocking(move || self.run_commits(log, slot));
    }

    /// Commits until the copy is idle, or has to wait for a slot.
    fn run_commits(self: Arc<Self>, mut log: CopyLog, mut slot: Guard) {
        let threads = &self.host.threads;
        let mut state = self.state.lock();
        while let Some(unused) = self.commit(&mut state, log) {
            log = unused;
            drop(slot);
            self.await_batch(&mut state);
            // A copy that has ended takes no steps, but still writes what it had queued.
            if state.disk.batches.is_empty() {
                state.disk.log = Some(log);
                state.disk.is_committing = false;
                break;
            }
            let Ok(next) = threads.commits.try_take(&self.host.owner, 1) else {
                threads.runtime.spawn(Arc::clone(&self).start_commit(log));
                break;
            };
            slot = next;
        }
        self.disk_idle.notify_all();
    }

    fn await_batch(&self, state: &mut MutexGuard<'_, State>) {
        if let Ok(_idle) = self.host.threads.idle_commits.try_acquire() {
            let is_idle =
                |state: &mut State| state.disk.batches.is_empty() && state.machine.is_some();
            self.batch_queued
                .wait_while_for(state, is_idle, IDLE_COMMIT_THREAD_TIME);
        }
    }

    /// Writes all queued batches in one commit. Returns the log if that has succeeded.
    fn commit(
        self: &Arc<Self>,
        state: &mut MutexGuard<'_, State>,
        mut log: CopyLog,
    ) -> Option<CopyLog> {
        let batches = std::mem::take(&mut state.disk.batches);
        let last = state.disk.last_batch;
        // Pods read only the writer's copy.
        log.set_caching(if self.is_writer_in(&state.placement) {
            Caching::Keep
        } else {
            Caching::Bypass
        });
        let result = MutexGuard::unlocked(state, || {
            let _reserve = self.borrow_reserve();
            caught(|| log.commit(&batches))
        });
        match result {
            Ok(Ok(())) => {
                state.disk.commits += 1;
                let wakeups = self.step_locked(state, Input::Persisted(last));
                MutexGuard::unlocked(state, || wakeups.send_directly());
                return Some(log);
            }
            Ok(Err(StoreError::Full)) if state.machine.is_some() => {
                let later = std::mem::replace(&mut state.disk.batches, batches);
                state.disk.batches.extend(later);
                self.step_locked(state, Input::DiskFull);
                let retry = Arc::clone(self).commit_later(log);
                self.host.threads.runtime.spawn(retry);
            }
            Ok(Err(error)) => self.give_up_log(state, log, &error),
            Err(panic) => self.give_up_log(state, log, &panic),
        }
        None
    }

    async fn commit_later(self: Arc<Self>, log: CopyLog) {
        tokio::time::sleep(FULL_RETRY).await;
        self.start_commit(log).await;
    }

    fn give_up_log(
        &self,
        state: &mut State,
        log: CopyLog,
        error: &(dyn std::error::Error + 'static),
    ) {
        drop(log);
        state.disk.is_committing = false;
        self.fail(state, error);
    }

    async fn run_tasks(self: Arc<Self>) {
        loop {
            let _thread = self.host.threads.tasks.lasting_slot(&self.host.owner).await;
            let Some(task) = self.next_task() else {
                return;
            };
            let copy = Arc::clone(&self);
            // The job catches its panics, and the runtime outlives the copy.
            let _ = tokio::task::spawn_blocking(move || copy.run_task(task)).await;
        }
    }

    /// Takes the next task, or records that none is running.
    fn next_task(&self) -> Option<Task> {
        let mut state = self.state.lock();
        let task = state.disk.tasks.pop_front();
        if task.is_none() {
            state.disk.is_running_task = false;
            self.disk_idle.notify_all();
        }
        task
    }

    fn run_task(self: &Arc<Self>, task: Task) {
        let reserve = self.borrow_reserve();
        self.store.set_slack(match reserve {
            Some(_) => Slack::GiveBack,
            None => Slack::Keep,
        });
        let outcome = caught(|| task.run(&mut &*self.store));
        drop(reserve);
        let mut state = self.state.lock();
        match outcome {
            // After a failed sync, only opening the files again shows what they hold.
            Ok(_) if self.store.has_failed() => {
                let error = std::io::Error::other("the disk has failed to store its blocks");
                self.fail(&mut state, &error);
            }
            Ok(outcome) => drop(self.step_locked(&mut state, Input::Finished(outcome))),
            Err(panic) => self.fail(&mut state, &panic),
        }
    }
}
