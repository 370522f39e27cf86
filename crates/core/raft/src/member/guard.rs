//! Filters peer messages before they reach the raft crate, which trusts its input and panics on
//! inconsistent messages. The filter changes no state, and a rejected message counts as lost.

use raft::GetEntriesContext;
use raft::eraftpb::{self, MessageType};

use super::{EntryKind, LogEntry, Member, MemberId, Message};
use crate::membership::Step;
use crate::message::from_raft;

impl Member {
    /// Whether a message names its real sender, addresses this member, and fits the current state.
    pub(super) fn is_acceptable(&self, from: MemberId, message: &Message) -> bool {
        let raft = &self.node.raft;
        message.0.from == from.0
            && message.0.to == self.config.id.0
            && message.is_valid(raft.raft_log.last_index())
            && (message.0.get_msg_type() != MessageType::MsgAppend
                || self.are_entries_acceptable(message))
    }

    fn are_entries_acceptable(&self, Message(m): &Message) -> bool {
        let log = &self.node.raft.raft_log;
        // Terms never decrease along a log, so an entry after a committed one has at least its
        // term.
        let falls =
            m.index >= log.committed && log.term(log.committed).is_ok_and(|term| m.log_term < term);
        !falls && self.are_changes_acceptable(m)
    }

    /// Whether every membership change that would be appended is valid, given the changes that are
    /// still waiting to be applied.
    fn are_changes_acceptable(&self, m: &eraftpb::Message) -> bool {
        let log = &self.node.raft.raft_log;
        let is_change = |entry: &LogEntry| entry.kind == EntryKind::Membership;
        let mut new = m.entries.iter().map(from_raft).filter(is_change).peekable();
        if new.peek().is_none() || !log.match_term(m.index, m.log_term) {
            return true; // No membership change would be appended.
        }
        if self.installing.is_some() {
            return false; // The membership is not known yet.
        }
        let waiting = if log.applied < m.index {
            log.slice(
                log.applied + 1,
                m.index + 1,
                None,
                GetEntriesContext::empty(false),
            )
            .unwrap_or_default()
        } else {
            Vec::new()
        };
        let waiting = waiting.iter().map(from_raft).filter(is_change);
        let new = new.filter(|entry| entry.index > log.applied);
        let mut group = self.membership().clone();
        waiting.chain(new).all(|entry| {
            let after = Step::decode(&entry.data)
                .ok()
                .and_then(|step| group.after(&step));
            after.map(|after| group = after).is_some()
        })
    }
}
