//! This member's [`PeerTable`], shared between its connections, and the addresses of its peers.
//!
//! The peer table decides whom to admit. Addresses are only hints, learned from connecting peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use coracle_engine::membership::{PeerTable, Verdict};
use coracle_engine::{MemberRecord, Wants};
use coracle_os::watch;
use coracle_raft::MemberId;
use parking_lot::RwLock;

/// How many addresses are remembered per member, in addition to those in the member list.
const HINTS_MAX: usize = 8;
/// The maximum length of a hint. It fits an IPv6 address or a short name, with a port.
const HINT_BYTES_MAX: usize = 300;

/// A [`PeerTable`] whose changes tasks can wait for, with the address hints of its members.
#[derive(Debug, Default)]
pub struct SharedPeerTable {
    peer_table: RwLock<PeerTable>,
    hints: RwLock<BTreeMap<MemberId, Vec<String>>>,
    /// Signals every change to the member list or the Raft group.
    changed: watch::Sender<()>,
}

impl SharedPeerTable {
    /// Reads the peer table. `read` must take no other lock.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&PeerTable) -> T) -> T {
        read(&self.peer_table.read())
    }

    /// See [`PeerTable::incarnation`].
    pub fn incarnation(&self) -> Option<String> {
        self.read(|peer_table| peer_table.incarnation().map(str::to_owned))
    }

    /// Changes the peer table, and wakes the tasks in [`Self::until`].
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let result = change(&mut self.peer_table.write());
        self.changed.send_replace(());
        result
    }

    /// Drops the hints of the members that the cluster has pruned from its list.
    pub(crate) fn forget_pruned_hints(&self) {
        let known: Vec<MemberId> =
            self.read(|peer_table| peer_table.records().map(|it| it.id).collect());
        // Keep higher IDs, which may belong to members that joined after this copy of the list was
        // made.
        let is_newer = |id: &MemberId| known.last().is_none_or(|highest| id > highest);
        self.hints
            .write()
            .retain(|id, _| known.binary_search(id).is_ok() || is_newer(id));
    }

    /// See [`PeerTable::update`].
    pub fn update(&self, list: Vec<MemberRecord>) {
        self.change(|peer_table| peer_table.update(list));
    }

    /// See [`PeerTable::set_group`].
    pub fn set_group(&self, members: Vec<MemberId>) {
        self.change(|peer_table| peer_table.set_group(members));
    }

    /// Waits until the peer table meets a condition.
    pub(crate) async fn until(&self, holds: impl Fn(&PeerTable) -> bool) {
        // Subscribe before checking, so that no change is missed in between.
        let mut changed = self.changed.subscribe();
        // The sender lives as long as `self`.
        while !self.read(&holds) && changed.changed().await.is_ok() {}
    }

    /// See [`PeerTable::verdict`].
    pub(crate) fn verdict(&self, id: MemberId, identity: &str) -> Verdict {
        self.read(|peer_table| peer_table.verdict(id, identity))
    }

    /// See [`PeerTable::is_full`].
    pub fn is_full(&self, id: MemberId) -> bool {
        self.read(|peer_table| peer_table.is_full(id))
    }

    /// See [`PeerTable::is_removed`].
    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        self.read(|peer_table| peer_table.is_removed(id))
    }

    /// Records that a member was seen at an address.
    pub(crate) fn record_address(&self, id: MemberId, address: SocketAddr) {
        self.add_hint(id, address.to_string());
    }

    /// Records a possible `HOST:PORT` address of a member, to be tried first.
    pub fn add_hint(&self, id: MemberId, address: String) {
        if address.len() > HINT_BYTES_MAX {
            return;
        }
        let mut hints = self.hints.write();
        let of_member = hints.entry(id).or_default();
        of_member.retain(|known| *known != address);
        of_member.insert(0, address);
        of_member.truncate(HINTS_MAX);
    }

    /// Returns the addresses at which a member may be reachable, most likely first.
    pub fn addresses(&self, id: MemberId) -> Vec<String> {
        let mut addresses = self.hints.read().get(&id).cloned().unwrap_or_default();
        let listed = self.read(|peer_table| Some(peer_table.record(id)?.addresses.clone()));
        for address in listed.unwrap_or_default() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Returns this member's copy of the member list.
    pub fn records(&self) -> Vec<MemberRecord> {
        self.read(|peer_table| peer_table.records().cloned().collect())
    }

    /// See [`PeerTable::name`].
    pub fn name(&self, id: MemberId) -> String {
        self.read(|peer_table| peer_table.name(id))
    }

    /// Returns the name of a member's machine and its last known port.
    pub fn named(&self, id: MemberId) -> Option<(MemberId, String, u16)> {
        let port = self
            .addresses(id)
            .iter()
            .find_map(|address| address.rsplit_once(':')?.1.parse().ok())?;
        let name = self.read(|peer_table| Some(peer_table.record(id)?.name.clone()))?;
        Some((id, name, port))
    }

    /// At most `most` other possible voters, to connect to in advance.
    pub(crate) fn candidate_voters(&self, me: MemberId, most: usize) -> Vec<MemberId> {
        self.read(|peer_table| {
            let others = peer_table.full_members().filter(|id| *id != me);
            others.take(most).collect()
        })
    }

    /// Returns all other members that have not been removed.
    pub(crate) fn others(&self, me: MemberId) -> Vec<MemberId> {
        let other = |record: &&MemberRecord| record.id != me && record.wants != Wants::Removed;
        self.read(|peer_table| peer_table.records().filter(other).map(|it| it.id).collect())
    }

    /// The member whose node has this name.
    pub(crate) fn of_node(&self, node: &str) -> Option<MemberId> {
        let of_node =
            |record: &&MemberRecord| record.wants != Wants::Removed && record.name == node;
        self.read(|peer_table| peer_table.records().find(of_node).map(|record| record.id))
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
        let peer_table = SharedPeerTable::default();
        assert_eq!(peer_table.verdict(MemberId(1), "key 1"), Verdict::Unknown);
        peer_table.update(vec![record(1, Wants::Auto), record(2, Wants::Removed)]);
        peer_table.update(Vec::new());
        assert_eq!(peer_table.verdict(MemberId(1), "key 1"), Verdict::Known);
        assert_eq!(peer_table.verdict(MemberId(1), "key 2"), Verdict::Unknown);
        peer_table.update(vec![record(2, Wants::Auto)]);
        peer_table.set_group(vec![MemberId(1)]);
        assert_eq!(
            peer_table.verdict(MemberId(2), "key 2"),
            Verdict::Removed,
            "an older list changes nothing"
        );
        assert_eq!(peer_table.candidate_voters(MemberId(3), 9), [MemberId(1)]);
        assert_eq!(peer_table.of_node("laptop-1"), Some(MemberId(1)));
        assert_eq!(peer_table.of_node("laptop-2"), None, "it is gone");
    }

    #[test]
    fn a_removed_member_may_connect_until_it_leaves_the_raft_group() {
        let peer_table = SharedPeerTable::default();
        peer_table.update(vec![record(1, Wants::Auto), record(2, Wants::Removed)]);
        assert_eq!(
            peer_table.verdict(MemberId(2), "key 2"),
            Verdict::Unknown,
            "the log has not said who is in the group"
        );
        peer_table.set_group(vec![MemberId(1), MemberId(2)]);
        assert_eq!(peer_table.verdict(MemberId(2), "key 2"), Verdict::Leaving);
        assert_eq!(peer_table.verdict(MemberId(2), "key 1"), Verdict::Unknown);
        assert!(
            !peer_table.read(|it| it.belongs(MemberId(2))) && !peer_table.is_removed(MemberId(2))
        );
        peer_table.set_group(vec![MemberId(1)]);
        assert_eq!(peer_table.verdict(MemberId(2), "key 2"), Verdict::Removed);
        assert!(peer_table.is_removed(MemberId(2)));
    }

    #[test]
    fn the_address_that_was_seen_last_is_tried_first() {
        let peer_table = SharedPeerTable::default();
        peer_table.update(vec![record(1, Wants::Auto)]);
        for port in 1..=10 {
            peer_table.record_address(MemberId(1), SocketAddr::from(([198, 51, 100, 1], port)));
        }
        peer_table.record_address(MemberId(1), SocketAddr::from(([198, 51, 100, 1], 5)));
        let addresses = peer_table.addresses(MemberId(1));
        assert_eq!(
            addresses.first().map(String::as_str),
            Some("198.51.100.1:5")
        );
        assert_eq!(addresses.last().map(String::as_str), Some("192.0.2.1:6443"));
        assert_eq!(addresses.len(), HINTS_MAX + 1);
    }
}
