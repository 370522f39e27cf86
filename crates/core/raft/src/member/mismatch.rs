//! Recognizes logs that were put back to an earlier state, as by a restore of their directory.
//!
//! Raft assumes that no member forgets anything. A leader never sends acknowledged entries again,
//! and a follower never compares committed ones, so neither would notice.

use raft::eraftpb::{self, MessageType};

use super::{Member, Message};

/// The most terms that [`super::Input::SkipTerms`] skips.
const SKIPPED_TERMS: u64 = 1 << 24;

/// What a leader's message proves about the two logs. Neither can happen while all members keep
/// what they have synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMismatch {
    /// This member lacks entries that it has acknowledged.
    Forgotten,
    /// The leader lacks entries that this member has committed.
    Diverged,
}

impl Member {
    /// Compares this member's log with what a message says about its sender's.
    pub fn mismatch(&self, Message(m): &Message) -> Option<LogMismatch> {
        let log = &self.node.raft.raft_log;
        match m.get_msg_type() {
            // A heartbeat commits only entries that its receiver has acknowledged. No later leader
            // removes or replaces those, so the sender's term does not matter.
            MessageType::MsgHeartbeat if m.commit > log.last_index() => {
                Some(LogMismatch::Forgotten)
            }
            MessageType::MsgHeartbeat if m.commit > log.committed => {
                let is_replaced = m.log_term != 0 && !log.match_term(m.commit, m.log_term);
                is_replaced.then_some(LogMismatch::Forgotten)
            }
            // A deposed leader may have entries that were replaced in the ordinary way.
            _ if m.term < self.term() => None,
            MessageType::MsgHeartbeat => self.divergence(m.commit, m.log_term),
            MessageType::MsgAppend => {
                let mut entries = m.entries.iter();
                self.divergence(m.index, m.log_term)
                    .or_else(|| entries.find_map(|entry| self.divergence(entry.index, entry.term)))
            }
            _ => None,
        }
    }

    /// Checks that a log with this entry can also hold all committed ones. A term of zero is unknown.
    fn divergence(&self, index: u64, term: u64) -> Option<LogMismatch> {
        let log = &self.node.raft.raft_log;
        let committed_term = log.term(log.committed).ok()?;
        // Terms never decrease along a log, which also says something about compacted entries.
        let fits = match log.term(index) {
            _ if index > log.committed => term >= committed_term,
            Ok(0) | Err(_) => term <= committed_term,
            Ok(own) => term == own,
        };
        (term != 0 && !fits).then_some(LogMismatch::Diverged)
    }

    /// Adds the term of the entry that a heartbeat commits, in a field that the raft crate ignores.
    /// A log that was put back may have an overwritten entry at that index.
    pub(super) fn identify_commit(&self, m: &mut eraftpb::Message) {
        if m.get_msg_type() == MessageType::MsgHeartbeat {
            match self.node.raft.raft_log.term(m.commit) {
                // The entry is compacted. The receiver advances with the next append or snapshot.
                // The outbox still needs the index, so it moves to another unused field.
                Ok(0) | Err(_) => m.index = std::mem::take(&mut m.commit),
                Ok(term) => m.log_term = term,
            }
        }
    }

    pub(super) fn skip_terms(&mut self) {
        if self.membership().is_decided_by(self.config.id) && !self.is_leader() {
            let term = self.term() + self.rng.below(SKIPPED_TERMS);
            self.node.raft.become_follower(term, 0);
        }
    }
}
