//! Saves messages and syncs for the entries of [`super::Input::ProposeThriftily`].
//!
//! There are two savings. Followers are not told of a commit until the next append or heartbeat.
//! And if a voter lags behind the majority anyway, its next small appends are held back and merged
//! into one, as in "thrifty" Paxos.
//!
//! Both only delay messages, which a network may do too, so safety does not depend on this module.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{Instant, Now};
use raft::ProgressState;
use raft::eraftpb::{self, MessageType};

use super::{Member, MemberId, Message, Output, ProposalId};

/// How long an append is held back to collect further entries. If another voter fails during that
/// time, a commit is delayed by this much.
const DEFERRAL_TIME_MAX: Duration = Duration::from_millis(10);
/// The size from which an append is sent at once. Merging saves a sync, which matters little next
/// to writing this much data.
const DEFERRED_BYTES_MAX: usize = 128 << 10;

#[derive(Debug, Default)]
pub(super) struct Thrift {
    /// The indexes of the latest consecutive entries that were proposed thriftily.
    entries: Range<u64>,
    /// The append that is being held back. Only one voter's append is held at a time, so that the
    /// other voters can still form a majority.
    deferred: Option<Deferred>,
}

#[derive(Debug)]
struct Deferred {
    append: Message,
    due: Instant,
}

impl Thrift {
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.deferred.as_ref().map(|deferred| deferred.due)
    }
}

impl Deferred {
    fn is_continued_by(&self, next: &eraftpb::Message) -> bool {
        let own = &self.append.0;
        next.term == own.term && next.index == own.index + own.entries.len() as u64
    }

    fn extend(&mut self, next: eraftpb::Message) {
        let own = &mut self.append.0;
        own.commit = next.commit;
        for entry in next.entries {
            own.entries.push(entry);
        }
    }
}

impl Member {
    pub(super) fn propose_thriftily(&mut self, id: ProposalId, data: Bytes) {
        let index = self.node.raft.raft_log.last_index() + 1;
        self.propose(id, data);
        if self.thrift.entries.end != index {
            self.thrift.entries.start = index;
        }
        self.thrift.entries.end = self.node.raft.raft_log.last_index() + 1;
    }

    /// Whether messages may be saved now. This member must be a leader that is not handing over,
    /// and all uncommitted entries must have been proposed thriftily.
    pub(super) fn is_thrifty(&self) -> bool {
        let raft = &self.node.raft;
        self.is_leader()
            && raft.lead_transferee.is_none()
            && self.thrift.entries.start <= raft.raft_log.committed + 1
            && self.thrift.entries.end == raft.raft_log.last_index() + 1
    }

    /// Takes the appends that can wait out of a step's outputs, and adds the one that is due.
    pub(super) fn defer_appends(&mut self, now: Now) {
        if self.thrift.deferred.is_none() && !self.is_thrifty() {
            return;
        }
        for output in std::mem::take(&mut self.out) {
            match output {
                Output::Send {
                    message,
                    after: None,
                    ..
                } if message.0.get_msg_type() == MessageType::MsgAppend => {
                    self.defer_or_send(now, message);
                }
                other => self.out.push(other),
            }
        }
        if let Some(deferred) = &self.thrift.deferred
            && (deferred.due <= now.mono || !self.can_wait(&deferred.append))
        {
            self.send_deferred();
        }
    }

    fn defer_or_send(&mut self, now: Now, append: Message) {
        let can_wait = self.can_wait(&append);
        let is_outpaced = self.is_outpaced(MemberId(append.0.to));
        match &mut self.thrift.deferred {
            Some(deferred) if deferred.append.0.to == append.0.to => {
                let has_room = deferred.append.entry_bytes() < DEFERRED_BYTES_MAX;
                if can_wait && has_room && deferred.is_continued_by(&append.0) {
                    deferred.extend(append.0);
                } else {
                    self.send_deferred();
                    self.send_append(append);
                }
            }
            None if can_wait && is_outpaced => {
                let due = now.mono + DEFERRAL_TIME_MAX;
                self.thrift.deferred = Some(Deferred { append, due });
            }
            _ => self.send_append(append),
        }
    }

    fn can_wait(&self, append: &Message) -> bool {
        let receiver = self.node.raft.prs().get(append.0.to);
        self.is_thrifty()
            && append.entry_bytes() < DEFERRED_BYTES_MAX
            && receiver.is_some_and(|receiver| receiver.state == ProgressState::Replicate)
    }

    /// Whether `member` is a voter that has not yet acknowledged an entry that the other voters
    /// have committed. A learner's appends are never held back, because it may be the only other
    /// member with the data.
    fn is_outpaced(&self, member: MemberId) -> bool {
        let raft = &self.node.raft;
        let progress = raft.prs().get(member.0);
        self.membership().voters.contains(&member)
            && progress.is_some_and(|progress| progress.matched < raft.raft_log.committed)
    }

    fn send_deferred(&mut self) {
        if let Some(deferred) = self.thrift.deferred.take() {
            self.send_append(deferred.append);
        }
    }

    fn send_append(&mut self, message: Message) {
        self.out.push(Output::Send {
            to: MemberId(message.0.to),
            message,
            after: None,
        });
    }
}
