//! Notices that files were put back to an earlier state, as by a restore of their directory.
//!
//! Such files are intact and have the right identity, but their copy has forgotten votes and
//! entries. It reports that it is lost, and is replaced like any other lost copy.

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
    /// Passes a message to Raft, unless it proves that one of the two copies was put back.
    pub(super) fn receive_raft(&mut self, from: CopyId, message: raft::Message) {
        match self.member.mismatch(&message) {
            None => self.raft(raft::Input::Message(from.into(), message)),
            // The sender may be the one copy that was put back, and the voters must outlast it.
            Some(LogMismatch::Diverged) if self.kind() == MemberKind::Voter => {}
            // A learner has no say. If the voters were put back, their state is now the volume.
            Some(LogMismatch::Diverged | LogMismatch::Forgotten) => self.give_up(),
        }
    }

    /// A copy that was put back to a time when it voted alone would elect itself and serve its old
    /// files, without asking any other copy. But nothing commits without an only voter, so a roster
    /// that is missing from its log proves that it was put back.
    pub(super) fn check_sole_vote(&mut self) {
        let own = self.identity.copy;
        let known = self.logged_roster.max(self.state.header.roster.version);
        let latest = &self.placement.roster;
        if matches!(self.stage, Stage::Running | Stage::Reviving(_))
            && self.member.membership().is_decided_by(own.into())
            && latest.incarnation == self.incarnation
            && latest.version > known
            // If it still votes alone, no other copy could take over.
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
