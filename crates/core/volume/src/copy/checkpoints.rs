//! Decides when the log moves into a checkpoint, and when blocks are freed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{Instant, Now};
use coracle_raft::{self as raft, PersistId};

use super::task::{Base, CheckpointError, Checkpointed, Snapshot, Work};
use super::{REVIVAL_BATCH, Stage, VolumeCopy, WaitId};
use crate::Tree;

/// What an entry counts toward the size of the log besides its data, so that many small entries
/// also cause a checkpoint.
const ENTRY_OVERHEAD: usize = 128;
/// The time before a failed checkpoint is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a copy counts as stalled after a failed write. This is longer than [`RETRY_DELAY`], so
/// the copy stays stalled while its retries fail.
pub(super) const FAILURE_TIME: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Checkpoints {
    /// The latest checkpoint. The committed and the working tree use only its blocks.
    stable: Snapshot,
    /// The latest checkpoint as the base for an increment. It is `None` unless this copy has taken
    /// that checkpoint itself since it started.
    base: Option<Base>,
    /// The index and the data of each entry that was applied after `stable`. `backlog` is their
    /// total size.
    entries: VecDeque<(u64, Bytes)>,
    backlog: usize,
    applied_at: Instant,
    is_running: bool,
    is_requested: bool,
    retry_at: Instant,
    /// When a write last failed, unless a checkpoint has succeeded since then.
    failed_at: Option<Instant>,
    /// The batch that makes the log point to `stable`. Until it is durable, a restart needs the
    /// previous checkpoint.
    pointer: Option<PersistId>,
    /// Whether the log may hold entries from before `stable`.
    has_tail: bool,
    has_garbage: bool,
    pins: BTreeMap<WaitId, Tree>,
}

impl Checkpoints {
    pub(super) fn new(now: Now, stable: Snapshot) -> Self {
        Self {
            stable,
            base: None,
            entries: VecDeque::new(),
            backlog: 0,
            applied_at: now.mono,
            is_running: false,
            is_requested: false,
            retry_at: Instant::ZERO,
            failed_at: None,
            pointer: None,
            has_tail: true,
            has_garbage: false,
            pins: BTreeMap::new(),
        }
    }

    pub(super) fn stable(&self) -> &Snapshot {
        &self.stable
    }

    /// The bytes of applied entries that only a checkpoint can free.
    pub(super) fn backlog(&self) -> usize {
        self.backlog
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(super) fn record(&mut self, now: Now, index: u64, data: Bytes) {
        self.backlog += data.len() + ENTRY_OVERHEAD;
        self.entries.push_back((index, data));
        self.applied_at = now.mono;
    }

    /// Asks for a checkpoint of the entries so far, if there are any.
    pub(super) fn request(&mut self) {
        self.is_requested = !self.entries.is_empty();
    }

    pub(super) fn request_collection(&mut self) {
        self.has_garbage = true;
    }

    pub(super) fn pin(&mut self, id: WaitId, tree: Tree) {
        self.pins.insert(id, tree);
    }

    pub(super) fn unpin(&mut self, id: WaitId) {
        self.has_garbage |= self.pins.remove(&id).is_some();
    }

    pub(super) fn pointer_written(&mut self, batch: PersistId) {
        self.pointer = Some(batch);
    }

    pub(super) fn persisted(&mut self, batch: PersistId) {
        self.pointer.take_if(|pointer| *pointer <= batch);
    }

    pub(super) fn write_failed(&mut self, now: Now) {
        self.failed_at = Some(now.mono);
        self.retry_at = now.mono + RETRY_DELAY;
        self.has_garbage = true;
    }

    fn failed_until(&self) -> Option<Instant> {
        self.failed_at.map(|failed| failed + FAILURE_TIME)
    }

    pub(super) fn has_failed_recently(&self, now: Now) -> bool {
        self.failed_until().is_some_and(|until| now.mono < until)
    }

    /// Whether the last failed write is long enough ago for another attempt.
    pub(super) fn may_write(&self, now: Now) -> bool {
        self.failed_at
            .is_none_or(|failed| failed + RETRY_DELAY <= now.mono)
    }

    /// Lets a checkpoint that failed on a damaged block start again.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = Instant::ZERO;
    }
}

impl VolumeCopy {
    /// When the next checkpoint is due.
    fn checkpoint_at(&self) -> Option<Instant> {
        let own = &self.checkpoints;
        let is_urgent = match self.stage {
            Stage::Reviving(_) => true,
            Stage::Running => {
                own.is_requested
                    || own.backlog >= self.limits.checkpoint_bytes
                    || self.must_free_memory()
                    || self.reclaim.needs_checkpoint()
            }
            Stage::Superseded | Stage::Halted | Stage::Lost => return None,
        };
        if own.is_running || self.applied.index == own.stable.mark.index {
            None
        } else if is_urgent {
            Some(own.retry_at)
        } else {
            self.idle_at().map(|idle| idle.max(own.retry_at))
        }
    }

    /// Returns when the volume will count as idle, so that its log can be freed. It never does
    /// while a snapshot is being sent, because the receiver needs the log after that snapshot.
    fn idle_at(&self) -> Option<Instant> {
        let idle = self.checkpoints.applied_at + self.limits.idle_time;
        (!self.transfers.is_sending()).then_some(idle)
    }

    fn discard_tail_at(&self) -> Option<Instant> {
        let own = &self.checkpoints;
        let can_discard = self.stage == Stage::Running && own.has_tail && own.entries.is_empty();
        self.idle_at().filter(|_| can_discard)
    }

    pub(super) fn checkpoints_wakeup(&self) -> Option<Instant> {
        let recovery = self.future(self.checkpoints.failed_until());
        let times = [self.checkpoint_at(), self.discard_tail_at(), recovery];
        times.into_iter().flatten().min()
    }

    pub(super) fn drive_checkpoints(&mut self) {
        self.collect_garbage();
        if self.is_due(self.checkpoint_at()) {
            self.checkpoints.is_running = true;
            self.checkpoints.is_requested = false;
            let mut state = self.state.clone();
            state.header.incarnation = self.incarnation;
            let mark = self.applied;
            let base = self.checkpoints.base.clone();
            self.start(Work::Checkpoint { mark, state, base });
        }
        if self.is_due(self.discard_tail_at()) {
            self.discard_tail();
        }
    }

    /// Drops the entries from before the latest checkpoint.
    pub(super) fn discard_tail(&mut self) {
        if self.stage == Stage::Running && std::mem::take(&mut self.checkpoints.has_tail) {
            self.checkpoints.entries.shrink_to_fit();
            self.raft(raft::Input::DiscardTail);
        }
    }

    /// Starts a task that deletes the blocks that no tree needs.
    ///
    /// It waits while a checkpoint or a transfer is making blocks that no tree refers to yet, and
    /// while a restart would still need the previous checkpoint.
    fn collect_garbage(&mut self) {
        let own = &self.checkpoints;
        if !own.has_garbage
            || own.is_running
            || own.pointer.is_some()
            || self.transfers.forbids_collection()
            || matches!(self.stage, Stage::Superseded | Stage::Halted | Stage::Lost)
        {
            return;
        }
        let trees = [&own.stable.state.tree]
            .into_iter()
            .chain(own.pins.values())
            .chain(self.transfers.trees());
        let work = Work::Collect {
            trees: trees.cloned().collect(),
            snapshot: own.stable.mark,
        };
        self.checkpoints.has_garbage = false;
        self.start(work);
    }

    pub(super) fn checkpointed(&mut self, result: Result<Checkpointed, CheckpointError>) {
        self.checkpoints.is_running = false;
        self.checkpoints.has_garbage = true;
        let Checkpointed {
            snapshot,
            checkpoint,
            base,
        } = match result {
            Ok(done) => done,
            Err(CheckpointError::Write) => return self.checkpoints.write_failed(self.now),
            Err(CheckpointError::Damaged(block)) => {
                self.checkpoints.retry_at = self.now.mono + RETRY_DELAY;
                return self.found_damage([block]);
            }
        };
        self.checkpoints.failed_at = None;
        let mark = snapshot.mark;
        // A later snapshot may have been installed in the meantime.
        if mark.index <= self.checkpoints.stable.mark.index {
            return;
        }
        self.state.tree.rebase(&checkpoint);
        self.writer.rebase(&checkpoint);
        self.set_stable(snapshot);
        self.checkpoints.base = Some(*base);
        self.extend_deadlines();
        if let Stage::Reviving(batch) = &self.stage {
            self.persist(REVIVAL_BATCH, batch.clone());
        } else {
            let index = mark.index;
            let term = mark.term;
            self.member.limit_tail(self.tail_bytes_max());
            self.raft(raft::Input::SnapshotSaved { index, term });
        }
    }

    /// Continues from another copy's checkpoint, whose blocks and snapshot are durable here.
    pub(super) fn adopt(&mut self, snapshot: Snapshot) {
        if snapshot.mark.index > self.applied.index {
            self.applied = snapshot.mark;
        }
        self.state = snapshot.state.clone();
        self.set_stable(snapshot);
        for (index, data) in self.checkpoints.entries.clone() {
            self.apply_to_state(index, &data);
        }
        self.rebuild_working_tree();
    }

    fn set_stable(&mut self, snapshot: Snapshot) {
        let own = &mut self.checkpoints;
        let is_included = |(index, _): &mut (u64, Bytes)| *index <= snapshot.mark.index;
        while let Some((_, data)) = own.entries.pop_front_if(is_included) {
            own.backlog -= data.len() + ENTRY_OVERHEAD;
        }
        own.is_requested &= !own.entries.is_empty();
        own.base = None;
        own.has_tail = true;
        own.has_garbage = true;
        let previous = std::mem::replace(&mut own.stable, snapshot);
        self.forget_replaced_damage(&previous.state.tree);
    }
}
