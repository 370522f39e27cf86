//! Recognizes a log that was rolled back, for example because its directory was restored from a
//! backup.
//!
//! Raft assumes that no member forgets anything. A leader never sends acknowledged entries again,
//! and a follower never compares committed ones, so neither would notice a rollback.

use raft::eraftpb::{self, MessageType};

use super::{Member, Message};

/// The most terms that [`super::Input::SkipTerms`] skips.
const SKIPPED_TERMS: u64 = 1 << 24;

/// A disagreement between this member's log and the leader's, as proved by a message from the
/// leader. Neither kind can occur while all members keep what they have synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMismatch {
    /// This member lacks entries that it has acknowledged.
    Forgotten,
    /// The leader lacks entries that this member has committed.
    Diverged,
}

impl Member {
    /// Checks whether a message proves that this member's log or its sender's has been rolled back.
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

    /// Checks whether the sender's entry with this index and term contradicts the entries that this
    /// member has committed. A term of zero means that the term is unknown, and proves nothing.
    fn divergence(&self, index: u64, term: u64) -> Option<LogMismatch> {
        let log = &self.node.raft.raft_log;
        let committed_term = log.term(log.committed).ok()?;
        // Terms never decrease along a log. An entry after the commit index must therefore have at
        // least the committed term, and a compacted entry at most that term.
        let fits = match log.term(index) {
            _ if index > log.committed => term >= committed_term,
            Ok(0) | Err(_) => term <= committed_term,
            Ok(own) => term == own,
        };
        (term != 0 && !fits).then_some(LogMismatch::Diverged)
    }

    /// Adds the term of the committed entry to a heartbeat, in a field that the raft crate ignores.
    ///
    /// A follower whose log was rolled back may hold a different entry at that index. The term lets
    /// it notice this before it commits the wrong entry.
    pub(super) fn identify_commit(&self, m: &mut eraftpb::Message) {
        if m.get_msg_type() == MessageType::MsgHeartbeat {
            match self.node.raft.raft_log.term(m.commit) {
                // The entry is compacted, so its term is unknown and the heartbeat must commit
                // nothing. The receiver advances with the next append or snapshot instead. The
                // outbox still needs the index, so it moves to another unused field.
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
