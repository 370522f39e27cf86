//! This member's knowledge of its peers: which to admit, and their addresses.
//!
//! The replicated list is authoritative. Addresses are hints, learned from connecting peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::RwLock;

use coracle_engine::{MemberRecord, Wants};
use coracle_raft::MemberId;
use tokio::sync::watch;

/// How many addresses of a member are remembered beside those that the list has.
const HINTS_MAX: usize = 8;
/// The longest address of a hint: an IPv6 address with its port, or a short name.
const HINT_BYTES_MAX: usize = 300;
/// Why locks are not poisoned.
const UNBROKEN: &str = "nothing panics while it holds the lock";

/// The standing of a member that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It belongs to the cluster.
    Known,
    /// The member is removed but still in the Raft group. Peers accept only the messages that
    /// complete its removal.
    Leaving,
    /// It belonged to it.
    Removed,
    /// The list lacks the member, or has another key for it.
    Unknown,
}

/// The members.
#[derive(Debug, Default)]
pub struct Roster {
    records: RwLock<BTreeMap<MemberId, MemberRecord>>,
    hints: RwLock<BTreeMap<MemberId, Vec<String>>>,
    /// The members of Raft's configuration; `None` until this member's log has said it.
    group: RwLock<Option<Vec<MemberId>>>,
    /// Tells of every change of the list and of the group.
    changed: watch::Sender<()>,
}

impl Roster {
    /// Merges in the stored list. Other records stay, because a lagging state knows less than the
    /// member that admitted this one.
    pub fn update(&self, list: Vec<MemberRecord>) {
        let mut records = self.records.write().expect(UNBROKEN);
        for record in list {
            // A removed member never returns.
            if records
                .get(&record.id)
                .is_none_or(|known| known.wants != Wants::Removed)
            {
                records.insert(record.id, record);
            }
        }
        drop(records);
        self.changed.send_replace(());
    }

    /// Takes note of the records that the cluster has pruned from its stored list.
    ///
    /// Ids only rise, so a list that has a higher id is no older than a record that it lacks. This
    /// member may have slept through that removal. So the record first counts as removed, which
    /// closes its connections, and goes with the next list.
    pub(crate) fn forget_pruned(&self, list: &[MemberRecord]) {
        let listed: BTreeSet<MemberId> = list.iter().map(|record| record.id).collect();
        let is_pruned = |id: &MemberId| {
            listed.last().is_some_and(|highest| id < highest) && !listed.contains(id)
        };
        let mut records = self.records.write().expect(UNBROKEN);
        records.retain(|id, record| !(is_pruned(id) && record.wants == Wants::Removed));
        for record in records.values_mut().filter(|record| is_pruned(&record.id)) {
            record.wants = Wants::Removed;
        }
        drop(records);
        self.hints
            .write()
            .expect(UNBROKEN)
            .retain(|id, _| !is_pruned(id));
        self.changed.send_replace(());
    }

    /// Consensus' group has these members; none where this member has only just joined.
    pub fn regroup(&self, members: Vec<MemberId>) {
        *self.group.write().expect(UNBROKEN) = Some(members).filter(|members| !members.is_empty());
        self.changed.send_replace(());
    }

    /// Waits until the roster meets a condition.
    pub(crate) async fn until(&self, holds: impl Fn(&Self) -> bool) {
        let mut changed = self.changed.subscribe();
        // The sender lives as long as `self`.
        while !holds(self) && changed.changed().await.is_ok() {}
    }

    /// Whether a member with this key is let in.
    pub(crate) fn verdict(&self, id: MemberId, identity: &str) -> Verdict {
        match self.records.read().expect(UNBROKEN).get(&id) {
            Some(record) if record.wants == Wants::Removed => {
                match &*self.group.read().expect(UNBROKEN) {
                    Some(group) if !group.contains(&id) => Verdict::Removed,
                    Some(_) if record.identity == identity => Verdict::Leaving,
                    _ => Verdict::Unknown,
                }
            }
            Some(record) if record.identity == identity => Verdict::Known,
            _ => Verdict::Unknown,
        }
    }

    /// Whether the list has a member that was not removed.
    pub(crate) fn belongs(&self, id: MemberId) -> bool {
        self.records
            .read()
            .expect(UNBROKEN)
            .get(&id)
            .is_some_and(|record| record.wants != Wants::Removed)
    }

    /// Whether a member is trusted: it is listed, not removed, and no worker.
    pub fn is_full(&self, id: MemberId) -> bool {
        self.records
            .read()
            .expect(UNBROKEN)
            .get(&id)
            .is_some_and(|record| record.wants.is_full())
    }

    /// Whether a member is gone for good: it was removed, and consensus does not need it any more.
    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        let removed = |record: &MemberRecord| record.wants == Wants::Removed;
        self.records
            .read()
            .expect(UNBROKEN)
            .get(&id)
            .is_some_and(removed)
            && self
                .group
                .read()
                .expect(UNBROKEN)
                .as_ref()
                .is_some_and(|group| !group.contains(&id))
    }

    /// A member was seen at an address.
    pub(crate) fn saw(&self, id: MemberId, address: SocketAddr) {
        self.heard(id, address.to_string());
    }

    /// A member may be at an address, `HOST:PORT`.
    pub fn heard(&self, id: MemberId, address: String) {
        if address.len() > HINT_BYTES_MAX {
            return;
        }
        let mut hints = self.hints.write().expect(UNBROKEN);
        let of_member = hints.entry(id).or_default();
        of_member.retain(|known| *known != address);
        of_member.insert(0, address);
        of_member.truncate(HINTS_MAX);
    }

    /// Where a member may be reached, the likeliest first.
    pub fn addresses(&self, id: MemberId) -> Vec<String> {
        let mut addresses = self
            .hints
            .read()
            .expect(UNBROKEN)
            .get(&id)
            .cloned()
            .unwrap_or_default();
        let records = self.records.read().expect(UNBROKEN);
        for address in records
            .get(&id)
            .into_iter()
            .flat_map(|record| &record.addresses)
        {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// The list, as far as this member knows it.
    pub fn records(&self) -> Vec<MemberRecord> {
        self.records
            .read()
            .expect(UNBROKEN)
            .values()
            .cloned()
            .collect()
    }

    /// A member's name, for messages to users.
    pub fn name(&self, id: MemberId) -> String {
        let records = self.records.read().expect(UNBROKEN);
        records
            .get(&id)
            .map_or_else(|| format!("member {}", id.0), |record| record.name.clone())
    }

    /// The name of a member's machine, and the port that the member was last known to listen at.
    pub fn named(&self, id: MemberId) -> Option<(MemberId, String, u16)> {
        let port = self
            .addresses(id)
            .iter()
            .find_map(|address| address.rsplit_once(':')?.1.parse().ok())?;
        let records = self.records.read().expect(UNBROKEN);
        records
            .get(&id)
            .map(|record| (id, record.name.clone(), port))
    }

    /// At most `most` other possible voters, to connect to in advance.
    pub(crate) fn electorate(&self, me: MemberId, most: usize) -> Vec<MemberId> {
        let records = self.records.read().expect(UNBROKEN);
        let votes = |record: &&MemberRecord| record.id != me && record.wants.is_full();
        records
            .values()
            .filter(votes)
            .map(|record| record.id)
            .take(most)
            .collect()
    }

    /// All others that are in the cluster.
    pub(crate) fn others(&self, me: MemberId) -> Vec<MemberId> {
        let records = self.records.read().expect(UNBROKEN);
        let other = |record: &&MemberRecord| record.id != me && record.wants != Wants::Removed;
        records
            .values()
            .filter(other)
            .map(|record| record.id)
            .collect()
    }

    /// The member whose node has this name.
    pub(crate) fn of_node(&self, node: &str) -> Option<MemberId> {
        let records = self.records.read().expect(UNBROKEN);
        let of_node =
            |record: &&MemberRecord| record.wants != Wants::Removed && record.name == node;
        records.values().find(of_node).map(|record| record.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u64, wants: Wants) -> MemberRecord {
        MemberRecord {
            id: MemberId(id),
            name: format!("laptop-{id}"),
            addresses: vec![format!("192.0.2.{id}:6443")],
            wants,
            identity: format!("key {id}"),
        }
    }

    #[test]
    fn only_members_with_their_own_key_are_let_in() {
        let roster = Roster::default();
        assert_eq!(roster.verdict(MemberId(1), "key 1"), Verdict::Unknown);
        roster.update(vec![record(1, Wants::Auto), record(2, Wants::Removed)]);
        roster.update(Vec::new());
        assert_eq!(roster.verdict(MemberId(1), "key 1"), Verdict::Known);
        assert_eq!(roster.verdict(MemberId(1), "key 2"), Verdict::Unknown);
        roster.update(vec![record(2, Wants::Auto)]);
        roster.regroup(vec![MemberId(1)]);
        assert_eq!(
            roster.verdict(MemberId(2), "key 2"),
            Verdict::Removed,
            "an older list changes nothing"
        );
        assert_eq!(roster.electorate(MemberId(3), 9), [MemberId(1)]);
        assert_eq!(roster.of_node("laptop-1"), Some(MemberId(1)));
        assert_eq!(roster.of_node("laptop-2"), None, "it is gone");
    }

    #[test]
    fn who_is_removed_is_heard_until_consensus_goes_on_without_it() {
        let roster = Roster::default();
        roster.update(vec![record(1, Wants::Auto), record(2, Wants::Removed)]);
        assert_eq!(
            roster.verdict(MemberId(2), "key 2"),
            Verdict::Unknown,
            "the log has not said who is in the group"
        );
        roster.regroup(vec![MemberId(1), MemberId(2)]);
        assert_eq!(roster.verdict(MemberId(2), "key 2"), Verdict::Leaving);
        assert_eq!(roster.verdict(MemberId(2), "key 1"), Verdict::Unknown);
        assert!(!roster.belongs(MemberId(2)) && !roster.is_removed(MemberId(2)));
        roster.regroup(vec![MemberId(1)]);
        assert_eq!(roster.verdict(MemberId(2), "key 2"), Verdict::Removed);
        assert!(roster.is_removed(MemberId(2)));
    }

    #[test]
    fn a_member_whose_record_was_pruned_is_refused_even_if_its_removal_was_missed() {
        let roster = Roster::default();
        roster.update(vec![
            record(1, Wants::Auto),
            record(2, Wants::Worker),
            record(4, Wants::Worker),
        ]);
        roster.regroup(vec![MemberId(1)]);
        let list = [record(1, Wants::Auto), record(3, Wants::Removed)];
        roster.forget_pruned(&list);
        assert_eq!(roster.verdict(MemberId(2), "key 2"), Verdict::Removed);
        assert_eq!(
            roster.verdict(MemberId(4), "key 4"),
            Verdict::Known,
            "it joined after that list"
        );
        roster.forget_pruned(&list);
        assert_eq!(
            roster.records(),
            [record(1, Wants::Auto), record(4, Wants::Worker)]
        );
    }

    #[test]
    fn the_address_that_was_seen_last_is_tried_first() {
        let roster = Roster::default();
        roster.update(vec![record(1, Wants::Auto)]);
        for port in 1..=10 {
            roster.saw(MemberId(1), SocketAddr::from(([198, 51, 100, 1], port)));
        }
        roster.saw(MemberId(1), SocketAddr::from(([198, 51, 100, 1], 5)));
        let addresses = roster.addresses(MemberId(1));
        assert_eq!(
            addresses.first().map(String::as_str),
            Some("198.51.100.1:5")
        );
        assert_eq!(addresses.last().map(String::as_str), Some("192.0.2.1:6443"));
        assert_eq!(addresses.len(), HINTS_MAX + 1);
    }
}
