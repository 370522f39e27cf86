//! The feature level: a cluster uses new commands, deferred operations and encodings only once all
//! members understand them.
//!
//! Every member writes its binary's level and its memory size to the cluster record. The leader
//! raises the cluster's level to the lowest level that the members have reported, and never lowers
//! it. A binary below the cluster's level must stop, because it would misread the log.

use std::time::Duration;

use coracle_api::Revision;
use coracle_base::Now;
use coracle_raft::MemberId;
use coracle_store::View;

use crate::cluster_record::{CLUSTERS, ClusterRecord};
use crate::control_plane::ControlPlane;
use crate::leader::migration;
use crate::membership::members::{MEMBERS, MemberRecord};
use crate::{Input, Output, ProposalId};

/// This binary's feature level. It increases with every version that writes data or sends a message
/// that its predecessor cannot read.
///
/// Released versions have had the levels 2, 3, 1, 4 and 5, in that order. This one reads the data
/// of all of them.
pub const FEATURE_LEVEL: u32 = 6;
/// From this level on, members complete the restore of a namespace from its stored record.
pub const RESTORES_LEVEL: u32 = 6;
/// From this level on, a backup captures the volumes of other members in steps. Members below it
/// and those that have it cannot save each other's volumes.
pub(crate) const CAPTURES_LEVEL: u32 = 5;
/// From this level on, every member keeps the passphrase of the backup schedule.
pub(crate) const BACKUP_PASSPHRASE_LEVEL: u32 = 6;
/// From this level on, members know the kind of a call's error that blames the host.
pub const HOST_ERRORS_LEVEL: u32 = 6;
/// From this level on, the writer of a database can be asked to share a barrier.
pub const SHARED_BARRIERS_LEVEL: u32 = 5;
/// How often a member proposes its level until the record has it, and how often the leader checks
/// the others'.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The id of a member's own proposals, which no client waits for.
pub(crate) const OWN_PROPOSAL: ProposalId = ProposalId(u64::MAX);

/// Stored state that only a newer version can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its cluster is of feature level {0}, and this version of Coracle knows {FEATURE_LEVEL}: use a newer one"
)]
pub struct NewerLevel(u32);

/// Returns the version that a member reports. It has the feature level, because the builds between
/// two numbered releases differ in nothing else that an upgrade depends on.
pub fn member_version() -> String {
    format!("{}+level.{FEATURE_LEVEL}", env!("CARGO_PKG_VERSION"))
}

/// Checks that a member of this version could start from a state.
///
/// # Errors
///
/// Fails if the state's feature level exceeds [`FEATURE_LEVEL`].
pub fn check_level(view: &View) -> Result<(), NewerLevel> {
    match ClusterRecord::level_of(view) {
        level if level > FEATURE_LEVEL => Err(NewerLevel(level)),
        _ => Ok(()),
    }
}

/// A member's knowledge of the cluster's level.
#[derive(Debug, Default)]
pub(crate) struct Levels {
    /// The level that every member understands.
    level: u32,
    /// The revision of the record at the last check.
    seen: Option<Revision>,
    next_check: coracle_base::Instant,
    /// The inputs of the last check that found the record up to date.
    agreed: Option<LevelCheckInputs>,
    /// The voters at that check.
    agreed_voters: Vec<MemberId>,
}

/// The revisions of the record and of the member list, and whether this member leads.
type LevelCheckInputs = (Revision, Revision, bool);

impl ControlPlane {
    /// The level that every member of the cluster understands: members must write nothing newer.
    pub fn feature_level(&self) -> u32 {
        if self.has_list() {
            self.levels.level
        } else {
            self.options.feature_level
        }
    }

    /// Checks whether the cluster's level exceeds this binary's, and updates the cluster record if
    /// it is out of date.
    pub(crate) fn check_levels(&mut self, now: Now, out: &mut Vec<Output>) {
        let changed = self.view().last_change(&CLUSTERS);
        if self.levels.seen != Some(changed) {
            self.levels.seen = Some(changed);
            self.levels.level = ClusterRecord::level_of(self.view());
            if self.levels.level > self.options.feature_level {
                out.push(Output::Outdated {
                    cluster: self.levels.level,
                    own: self.options.feature_level,
                });
            }
        }
        // This needs no read barrier. If the view is stale, the proposal fails its precondition.
        if now.mono < self.levels.next_check || self.next_level_check().is_none() {
            return;
        }
        self.levels.next_check = now.mono + CHECK_INTERVAL;
        if let Some(record) = self.wanted_record() {
            let transaction = record.update(self.view());
            self.take(now, Input::Submit(OWN_PROPOSAL, transaction), out);
        } else {
            self.levels.agreed = Some(self.level_check_inputs());
            let voters = self.membership().voters.clone();
            self.levels.agreed_voters = voters;
        }
    }

    /// Returns when to check the record next, or `None` if nothing has changed since it was last up
    /// to date.
    pub(crate) fn next_level_check(&self) -> Option<coracle_base::Instant> {
        let is_agreed = self.levels.agreed == Some(self.level_check_inputs())
            && self.levels.agreed_voters == self.membership().voters;
        (self.has_list() && !is_agreed).then_some(self.levels.next_check)
    }

    fn level_check_inputs(&self) -> LevelCheckInputs {
        (
            self.view().last_change(&CLUSTERS),
            self.view().last_change(&MEMBERS),
            self.is_leading(),
        )
    }

    /// The desired record, if it differs from the stored one.
    fn wanted_record(&self) -> Option<ClusterRecord> {
        let before = ClusterRecord::of(self.view());
        let mut record = before.clone();
        let id = self.options.raft.id;
        let members = MemberRecord::all(self.view());
        let stays = |record: &&MemberRecord| record.wants.is_full();
        if members.iter().filter(stays).any(|member| member.id == id) {
            record.levels.insert(id, self.options.feature_level);
            match self.options.server.memory {
                Some(bytes) => record.memory.insert(id, bytes),
                None => record.memory.remove(&id),
            };
        }
        if self.is_leading() {
            record
                .levels
                .retain(|id, _| members.iter().filter(stays).any(|member| member.id == *id));
            record.memory.retain(|id, _| record.levels.contains_key(id));
            record.voters.clear();
            if !record.memory.is_empty() {
                let voters = members
                    .iter()
                    .filter(stays)
                    .filter(|it| self.membership().voters.contains(&it.id));
                record
                    .voters
                    .extend(voters.map(|voter| (voter.id, voter.name.clone())));
            }
            // The level can only rise once every member has reported its own.
            let levels: Option<Vec<u32>> = members
                .iter()
                .filter(stays)
                .map(|member| record.levels.get(&member.id).copied())
                .collect();
            if let Some(least) = levels.and_then(|levels| levels.into_iter().min()) {
                record.feature_level = record.feature_level.max(least);
            }
            if record.migrated_level < record.feature_level
                && migration::is_complete(self.view(), record.feature_level)
            {
                record.migrated_level = record.feature_level;
            }
        }
        (record != before).then_some(record)
    }

    /// Drops the outcomes of the member's own proposals, which no client waits for.
    pub(crate) fn forget_own(out: &mut Vec<Output>) {
        out.retain(|output| !matches!(output, Output::Outcome(OWN_PROPOSAL, _)));
    }
}

#[cfg(test)]
mod tests;
