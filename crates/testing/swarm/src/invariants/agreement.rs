//! Members agree: each term has at most one leader, log entries with the same index and term are
//! identical, and equal revisions have equal states.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::Revision;
use coracle_raft::{LogEntry, MemberId};
use coracle_store::{Change, View};

use super::{Broken, Checked};

/// The interval, in revisions, between comparisons of whole states.
const FULL_CHECK_EVERY: u64 = 32;

type Hash = [u8; 32];

/// The first observation of each leader, entry, change and state, from any member.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    leaders: BTreeMap<u64, MemberId>,
    /// For each index and term, the entry's hash and, if observed, the previous entry's term.
    log: BTreeMap<(u64, u64), (Hash, Option<u64>)>,
    /// The members that have appended an entry of each term.
    appenders: BTreeMap<u64, BTreeSet<MemberId>>,
    changes: BTreeMap<Revision, Hash>,
    states: BTreeMap<Revision, Hash>,
}

impl Agreement {
    /// How many terms had a leader.
    pub(crate) fn elections(&self) -> usize {
        self.leaders.len()
    }

    /// Records that a member is the leader of a term.
    pub(crate) fn leads(&mut self, member: MemberId, term: u64) -> Checked {
        let other = *self.leaders.entry(term).or_insert(member);
        if other == member {
            return Ok(());
        }
        let violation = format!("members {} and {} lead in term {term}", other.0, member.0);
        Err(Broken {
            property: "one leader per term",
            violation,
        })
    }

    /// A member starts with this term on its disk.
    ///
    /// A sole voter leads before its vote is durable, so after a crash it may use a term again.
    /// That is safe if no other member has an entry of that term, and only then are its entries
    /// forgotten.
    pub(crate) fn started(&mut self, member: MemberId, durable_term: u64) {
        let is_lost = |term: u64| {
            let appenders = self.appenders.get(&term);
            term > durable_term && appenders.is_some_and(|all| all.iter().eq([&member]))
        };
        self.log.retain(|(_, term), _| !is_lost(*term));
    }

    /// A member hands entries to its disk.
    pub(crate) fn appended(&mut self, member: MemberId, entries: &[LogEntry]) -> Checked {
        let mut before: Option<u64> = None;
        for entry in entries {
            self.appenders.entry(entry.term).or_default().insert(member);
            let mut hash = blake3::Hasher::new();
            hash.update(&[entry.kind as u8]);
            hash.update(&entry.data);
            let hash: Hash = hash.finalize().into();
            let known = self
                .log
                .entry((entry.index, entry.term))
                .or_insert((hash, before));
            let other_before = before.is_some() && known.1.is_some() && known.1 != before;
            if known.0 != hash || other_before {
                let violation = format!(
                    "entry {} of term {} differs on member {}",
                    entry.index, entry.term, member.0
                );
                return Err(Broken {
                    property: "log matching",
                    violation,
                });
            }
            known.1 = known.1.or(before);
            before = Some(entry.term);
        }
        Ok(())
    }

    /// Checks the changes that a member has applied, which are in revision order.
    pub(crate) fn changed(&mut self, member: MemberId, view: &View, changes: &[Change]) -> Checked {
        let broken = |revision: Revision| {
            let violation = format!("revision {revision} differs on member {}", member.0);
            Err(Broken {
                property: "state machine safety",
                violation,
            })
        };
        for group in changes.chunk_by(|a, b| a.revision == b.revision) {
            let mut each: Vec<Hash> = group.iter().map(hash_of).collect();
            // Sort, so that the hash does not depend on the order of changes within a revision.
            each.sort_unstable();
            let hash: Hash = blake3::hash(each.as_flattened()).into();
            if *self.changes.entry(group[0].revision).or_insert(hash) != hash {
                return broken(group[0].revision);
            }
        }
        if view.revision().0.is_multiple_of(FULL_CHECK_EVERY) {
            self.check_full_state(member, view)
        } else {
            Ok(())
        }
    }

    /// Compares a member's whole state.
    pub(crate) fn check_full_state(&mut self, member: MemberId, view: &View) -> Checked {
        let digest = view.digest();
        if *self.states.entry(view.revision()).or_insert(digest) == digest {
            return Ok(());
        }
        let violation = format!(
            "the state of revision {} differs on member {}",
            view.revision(),
            member.0
        );
        Err(Broken {
            property: "state machine safety",
            violation,
        })
    }
}

fn hash_of(change: &Change) -> Hash {
    let mut hash = blake3::Hasher::new();
    for object in [&change.old, &change.new] {
        hash.update(&[u8::from(object.is_some())]);
        if let Some(object) = object {
            hash.update(object.key().to_string().as_bytes());
            hash.update(&object.revision().0.to_le_bytes());
            hash.update(object.body());
        }
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_may_use_a_term_again_only_if_it_reached_neither_its_disk_nor_another_member() {
        let entry = |data: &'static str| LogEntry {
            index: 5,
            term: 2,
            data: data.into(),
            ..LogEntry::default()
        };
        let may_use_again = |appenders: &[u64], durable_term| {
            let mut agreement = Agreement::default();
            for id in appenders {
                assert!(agreement.appended(MemberId(*id), &[entry("old")]).is_ok());
            }
            agreement.started(MemberId(1), durable_term);
            agreement.appended(MemberId(1), &[entry("new")]).is_ok()
        };
        assert!(may_use_again(&[1], 1));
        assert!(!may_use_again(&[1], 2));
        assert!(!may_use_again(&[1, 2], 1));
    }
}
