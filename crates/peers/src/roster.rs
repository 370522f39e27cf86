//! This member's [`Roster`], shared between its connections, and the addresses of its peers.
//!
//! The roster decides whom to admit. Addresses are only hints, learned from connecting peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::RwLock;

use coracle_engine::membership::{Roster, Verdict};
use coracle_engine::{MemberRecord, Wants};
use coracle_raft::MemberId;
use tokio::sync::watch;

/// How many addresses are remembered per member, in addition to those in the member list.
const HINTS_MAX: usize = 8;
/// The maximum length of a hint. It fits an IPv6 address or a short name, with a port.
const HINT_BYTES_MAX: usize = 300;
/// The `expect` message for acquiring a lock.
const UNBROKEN: &str = "nothing panics while it holds the lock";

/// A [`Roster`] whose changes tasks can wait for, with the address hints of its members.
#[derive(Debug, Default)]
pub struct SharedRoster {
    roster: RwLock<Roster>,
    hints: RwLock<BTreeMap<MemberId, Vec<String>>>,
    /// Signals every change to the member list or the Raft group.
    changed: watch::Sender<()>,
}

impl SharedRoster {
    /// Reads the roster. `read` must take no other lock.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Roster) -> T) -> T {
        read(&self.roster.read().expect(UNBROKEN))
    }

    /// Changes the roster, and wakes the tasks in [`Self::until`].
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Roster) -> T) -> T {
        let result = change(&mut self.roster.write().expect(UNBROKEN));
        self.changed.send_replace(());
        result
    }

    /// Drops the hints of the members that the cluster has pruned from its list.
    pub(crate) fn forget_pruned_hints(&self) {
        let known: Vec<MemberId> = self.read(|roster| roster.records().map(|it| it.id).collect());
        // Keep higher IDs, which may belong to members that joined after this copy of the list was
        // made.
        let is_newer = |id: &MemberId| known.last().is_none_or(|highest| id > highest);
        self.hints
            .write()
            .expect(UNBROKEN)
            .retain(|id, _| known.binary_search(id).is_ok() || is_newer(id));
    }

    /// See [`Roster::update`].
    pub fn update(&self, list: Vec<MemberRecord>) {
        self.change(|roster| roster.update(list));
    }

    /// See [`Roster::regroup`].
    pub fn regroup(&self, members: Vec<MemberId>) {
        self.change(|roster| roster.regroup(members));
    }

    /// Waits until the roster meets a condition.
    pub(crate) async fn until(&self, holds: impl Fn(&Roster) -> bool) {
        // Subscribe before checking, so that no change is missed in between.
        let mut changed = self.changed.subscribe();
        // The sender lives as long as `self`.
        while !self.read(&holds) && changed.changed().await.is_ok() {}
    }

    /// See [`Roster::verdict`].
    pub(crate) fn verdict(&self, id: MemberId, identity: &str) -> Verdict {
        self.read(|roster| roster.verdict(id, identity))
    }

    /// See [`Roster::is_full`].
    pub fn is_full(&self, id: MemberId) -> bool {
        self.read(|roster| roster.is_full(id))
    }

    /// See [`Roster::is_removed`].
    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        self.read(|roster| roster.is_removed(id))
    }

    /// Records that a member was seen at an address.
    pub(crate) fn saw(&self, id: MemberId, address: SocketAddr) {
        self.heard(id, address.to_string());
    }

    /// Records a possible `HOST:PORT` address of a member, to be tried first.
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

    /// Returns the addresses at which a member may be reachable, most likely first.
    pub fn addresses(&self, id: MemberId) -> Vec<String> {
        let mut addresses = self
            .hints
            .read()
            .expect(UNBROKEN)
            .get(&id)
            .cloned()
            .unwrap_or_default();
        let listed = self.read(|roster| Some(roster.record(id)?.addresses.clone()));
        for address in listed.unwrap_or_default() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Returns this member's copy of the member list.
    pub fn records(&self) -> Vec<MemberRecord> {
        self.read(|roster| roster.records().cloned().collect())
    }

    /// See [`Roster::name`].
    pub fn name(&self, id: MemberId) -> String {
        self.read(|roster| roster.name(id))
    }

    /// Returns the name of a member's machine and its last known port.
    pub fn named(&self, id: MemberId) -> Option<(MemberId, String, u16)> {
        let port = self
            .addresses(id)
            .iter()
            .find_map(|address| address.rsplit_once(':')?.1.parse().ok())?;
        let name = self.read(|roster| Some(roster.record(id)?.name.clone()))?;
        Some((id, name, port))
    }

    /// At most `most` other possible voters, to connect to in advance.
    pub(crate) fn electorate(&self, me: MemberId, most: usize) -> Vec<MemberId> {
        self.read(|roster| {
            let others = roster.full_members().filter(|id| *id != me);
            others.take(most).collect()
        })
    }

    /// Returns all other members that have not been removed.
    pub(crate) fn others(&self, me: MemberId) -> Vec<MemberId> {
        let other = |record: &&MemberRecord| record.id != me && record.wants != Wants::Removed;
        self.read(|roster| roster.records().filter(other).map(|it| it.id).collect())
    }

    /// The member whose node has this name.
    pub(crate) fn of_node(&self, node: &str) -> Option<MemberId> {
        let of_node =
            |record: &&MemberRecord| record.wants != Wants::Removed && record.name == node;
        self.read(|roster| roster.records().find(of_node).map(|record| record.id))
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
        let roster = SharedRoster::default();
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
        let roster = SharedRoster::default();
        roster.update(vec![record(1, Wants::Auto), record(2, Wants::Removed)]);
        assert_eq!(
            roster.verdict(MemberId(2), "key 2"),
            Verdict::Unknown,
            "the log has not said who is in the group"
        );
        roster.regroup(vec![MemberId(1), MemberId(2)]);
        assert_eq!(roster.verdict(MemberId(2), "key 2"), Verdict::Leaving);
        assert_eq!(roster.verdict(MemberId(2), "key 1"), Verdict::Unknown);
        assert!(!roster.read(|it| it.belongs(MemberId(2))) && !roster.is_removed(MemberId(2)));
        roster.regroup(vec![MemberId(1)]);
        assert_eq!(roster.verdict(MemberId(2), "key 2"), Verdict::Removed);
        assert!(roster.is_removed(MemberId(2)));
    }

    #[test]
    fn the_address_that_was_seen_last_is_tried_first() {
        let roster = SharedRoster::default();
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
