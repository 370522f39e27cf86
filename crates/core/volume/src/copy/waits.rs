//! The requests that block their callers, and their time limits.

use std::time::Duration;

use coracle_base::{Instant, majority};
use coracle_raft::{self as raft, MemberId, ReadId};

use super::{Output, SessionId, Stage, VolumeCopy, WaitId};
use crate::placement::CopyState;
use crate::{Block, FileError, OpenError};

/// How long a request to mount the volume or to pin a tree may wait. The callers retry after a
/// timeout.
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    goal: Goal,
    read: Read,
    started: Instant,
    deadline: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Mount {
        epoch: u64,
    },
    /// The session has committed this many batches.
    Commit {
        session: SessionId,
        batches: u64,
    },
    Room(SessionId),
    Repair(Block),
    Pin,
}

/// The state of a request's Raft read, which proves that this copy has applied everything that was
/// committed before the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Read {
    Needed,
    Requested,
    Done,
}

impl VolumeCopy {
    pub(super) fn wait_for(&mut self, id: WaitId, goal: Goal) {
        let limit = match goal {
            Goal::Mount { .. } | Goal::Pin => OPEN_TIME_MAX,
            _ => self.limits.blocking_time,
        };
        let wait = Wait {
            goal,
            read: if goal == Goal::Pin {
                Read::Needed
            } else {
                Read::Done
            },
            started: self.now.mono,
            deadline: self.now.mono + limit,
        };
        self.waits.insert(id, wait);
    }

    pub(super) fn sync(&mut self, id: WaitId, session: SessionId) {
        let batches = self.writer.hurry();
        self.wait_for(id, Goal::Commit { session, batches });
    }

    pub(super) fn confirm(&mut self, id: WaitId, session: SessionId) {
        // The open batch will enter the log after every session that has already started. If it
        // commits and takes effect, this session is still the latest, so no read is needed.
        let needs_read = !self.writer.has_open_batch();
        self.sync(id, session);
        if needs_read {
            self.set_read(ReadId(id.0), Read::Needed);
        }
    }

    pub(super) fn confirm_writer(&mut self, id: WaitId, session: SessionId) {
        let batches = self.writer.committed();
        self.wait_for(id, Goal::Commit { session, batches });
        if !self.writes_alone(session) {
            self.set_read(ReadId(id.0), Read::Needed);
        }
    }

    /// Whether a session is open and needs no confirmation, because this copy is the only voter. No
    /// later session can start without it.
    pub fn writes_alone(&self, session: SessionId) -> bool {
        let membership = self.member.membership();
        self.writer.session_id() == Some(session)
            && self.is_established_leader()
            && membership.voters.len() == 1
            && !membership.is_joint()
            // Only a read or a commit shows that a blockage is over.
            && !self.is_blocked()
    }

    pub(super) fn drive_reads(&mut self) {
        let mut needed = Vec::new();
        for (id, wait) in &mut self.waits {
            if wait.read == Read::Needed {
                wait.read = Read::Requested;
                needed.push(ReadId(id.0));
            }
        }
        for id in needed {
            self.raft(raft::Input::ReadIndex(id));
        }
    }

    pub(super) fn read_succeeded(&mut self, id: ReadId) {
        if self.writer.session_id().is_some() {
            self.blockage.confirmed();
        }
        self.set_read(id, Read::Done);
    }

    /// Repeats a failed read. Raft's timeout is shorter than the request's, so the request may
    /// still succeed.
    pub(super) fn read_failed(&mut self, id: ReadId) {
        self.set_read(id, Read::Needed);
    }

    fn set_read(&mut self, id: ReadId, read: Read) {
        if let Some(wait) = self.waits.get_mut(&WaitId(id.0)) {
            wait.read = read;
        }
    }

    pub(super) fn is_mount_wanted(&self) -> bool {
        let mut goals = self.waits.values().map(|wait| wait.goal);
        goals.any(|goal| matches!(goal, Goal::Mount { epoch } if self.is_writer(epoch)))
    }

    pub(super) fn awaits_room_since(&self) -> Option<Instant> {
        let waits = self.waits.values();
        let blocked = waits.filter(|wait| matches!(wait.goal, Goal::Room(_)));
        blocked.map(|wait| wait.started).min()
    }

    pub(super) fn is_repair_awaited(&self, block: Block) -> bool {
        let mut waits = self.waits.values();
        waits.any(|wait| wait.goal == Goal::Repair(block))
    }

    /// Restarts the time limits of the writer's requests after any progress, so that they do not
    /// fail merely because the network is slow.
    pub(super) fn extend_deadlines(&mut self) {
        self.blockage.clear();
        for wait in self.waits.values_mut() {
            if matches!(wait.goal, Goal::Commit { .. } | Goal::Room(_)) {
                wait.deadline = self.now.mono + self.limits.blocking_time;
            }
        }
    }

    pub(super) fn stop_waiting_if_cut_off(&mut self) {
        let voters = &self.member.membership().voters;
        let is_reachable = |voter: &&MemberId| !self.is_link_down((**voter).into());
        if voters.iter().filter(is_reachable).count() >= majority(voters.len()) {
            return;
        }
        for wait in self.waits.values_mut() {
            if matches!(wait.goal, Goal::Commit { .. } | Goal::Room(_)) {
                wait.deadline = self.now.mono;
            }
        }
    }

    pub(super) fn waits_wakeup(&self) -> Option<Instant> {
        self.waits.values().map(|wait| wait.deadline).min()
    }

    pub(super) fn finish_waits(&mut self) {
        let mut waits = std::mem::take(&mut self.waits);
        waits.retain(|id, wait| {
            let response = self.respond(*id, *wait);
            let keeps_waiting = response.is_none();
            self.out.extend(response);
            keeps_waiting
        });
        self.waits = waits;
    }

    /// Returns a request's response, or `None` if it keeps waiting. The order of the arms matters:
    /// fencing comes before success, and success before the deadline.
    fn respond(&mut self, id: WaitId, wait: Wait) -> Option<Output> {
        let is_late = wait.deadline <= self.now.mono;
        let is_read = wait.read == Read::Done;
        let session = self.writer.session_id();
        let done = |result| Some(Output::Done(id, result));
        match wait.goal {
            // An open session may belong to a later epoch, whose files an old pod must not get.
            Goal::Mount { epoch } if !self.is_writer(epoch) => {
                Some(Output::Mounted(id, Err(OpenError::NotWriter)))
            }
            Goal::Mount { .. } if session.is_none() && is_late => {
                self.blockage.timed_out(wait.started..self.now.mono);
                Some(Output::Mounted(id, Err(self.open_error())))
            }
            Goal::Mount { .. } => session.map(|session| Output::Mounted(id, Ok(session))),
            // The read index proves that this copy has applied every acknowledged write. It proves
            // nothing once the volume has been revived from another copy.
            Goal::Pin if is_read && self.stage == Stage::Running => {
                self.checkpoints.pin(id, self.state.tree.clone());
                Some(Output::Pinned(id, Ok(self.state.tree.clone())))
            }
            Goal::Pin => is_late.then(|| Output::Pinned(id, Err(self.open_error()))),
            // Each session counts its batches from zero. Without this arm, a later session's
            // commits would acknowledge changes that were rolled back.
            Goal::Commit { session: own, .. } | Goal::Room(own) if session != Some(own) => {
                done(Err(FileError::Fenced))
            }
            Goal::Commit { batches, .. } if is_read && self.writer.committed() >= batches => {
                done(Ok(()))
            }
            Goal::Room(_) if self.has_room() => done(Ok(())),
            // The block has been replaced, or a later checkpoint no longer needs it.
            Goal::Repair(block) if !self.repair.damaged().contains(&block) => done(Ok(())),
            // Keep waiting until the deadline. Elections, restarts and full disks often pass, and
            // few programs survive an I/O error.
            _ if !is_late => None,
            Goal::Repair(_) => done(Err(FileError::Damaged)),
            Goal::Commit { .. } | Goal::Room(_) => {
                self.blockage.timed_out(wait.started..self.now.mono);
                done(Err(self.write_error(wait.goal)))
            }
        }
    }

    /// Why a write or a sync has timed out. A cause on this node comes first, because it would
    /// block the call even with a majority.
    fn write_error(&self, goal: Goal) -> FileError {
        let needs_room = matches!(goal, Goal::Room(_));
        if needs_room && self.repair.is_failing() {
            // Only a checkpoint makes room, and it cannot merge changes into a block that it cannot
            // read.
            FileError::Damaged
        } else if let Some(error) = self.disk_error() {
            error
        } else if needs_room && self.checkpoints.is_running() && self.writer.pending_bytes() == 0 {
            // Everything is committed, so the write waits only for that checkpoint.
            FileError::DiskHangs
        } else {
            FileError::NoMajority
        }
    }

    fn open_error(&self) -> OpenError {
        if self.report().state == CopyState::CatchingUp {
            OpenError::CatchingUp
        } else {
            OpenError::NoMajority
        }
    }
}
