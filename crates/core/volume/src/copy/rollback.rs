//! Notices that a copy's files were rolled back, for example because their directory was restored
//! from a backup.
//!
//! Such files are intact and have the right identity, but the copy has forgotten votes and entries,
//! which Raft cannot tolerate. It reports that it is lost, and is replaced like any other lost
//! copy.

use coracle_raft::{self as raft, EntryKind, LogEntry, LogMismatch, MemberKind};

use super::state::Command;
use super::{Output, Stage, VolumeCopy};
use crate::placement::CopyId;

/// The version of the last roster in these entries, or zero if they have none.
pub(super) fn last_roster_version(entries: &[LogEntry]) -> u64 {
    let normal = entries.iter().filter(|it| it.kind == EntryKind::Normal);
    let mut versions = normal.filter_map(|entry| match Command::decode(&entry.data) {
        Ok(Command::Roster(roster)) => Some(roster.version),
        _ => None,
    });
    versions.next_back().unwrap_or(0)
}

impl VolumeCopy {
    /// Passes a message to Raft, unless it proves that this copy or the sender was rolled back.
    pub(super) fn receive_raft(&mut self, from: CopyId, message: raft::Message) {
        match self.member.mismatch(&message) {
            None => self.raft(raft::Input::Message(from.into(), message)),
            // The sender may be the only copy that was rolled back. A voter must not give up its
            // own files because of that, so it just ignores the message.
            Some(LogMismatch::Diverged) if self.kind() == MemberKind::Voter => {}
            // Either this copy has forgotten entries, or it is a learner that disagrees with the
            // leader. A learner always yields: if the voters were rolled back, their state is now
            // the volume.
            Some(LogMismatch::Diverged | LogMismatch::Forgotten) => self.give_up(),
        }
    }

    /// Gives up if this copy was rolled back to a time when it was the only voter.
    ///
    /// Such a copy would elect itself and serve its old files, without asking any other copy. But
    /// no roster can commit without a sole voter. So if the placement knows a roster that this
    /// copy's log lacks, the log must have been rolled back.
    pub(super) fn check_sole_vote(&mut self) {
        let own = self.identity.copy;
        let known = self.logged_roster.max(self.state.header.roster.version);
        let latest = &self.placement.roster;
        if matches!(self.stage, Stage::Running | Stage::Reviving(_))
            && self.member.membership().is_decided_by(own.into())
            && latest.incarnation == self.incarnation
            && latest.version > known
            // If the copy is still the only voter, it carries on, because no other could take over.
            && latest.voters != [own]
        {
            self.give_up();
        }
    }

    fn give_up(&mut self) {
        self.stage = Stage::Lost;
        self.end_session();
        self.out.push(Output::Lost);
    }
}
