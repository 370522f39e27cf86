//! A member's knowledge of its peers, and the decisions in the handshake between two members.
//!
//! `coracle recover` gives one member a new incarnation, but keeps the old keys and ids. That
//! member considers all other full members removed, although they may be a healthy majority. Only
//! the incarnation tells the two clusters apart, so every [`HandshakeResponse`] names it.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::LookupMap;
use coracle_raft::{MemberId, Membership};
use coracle_store::View;
use serde::{Deserialize, Serialize};

use crate::{ClusterRecord, MemberRecord, PeerMessage, Wants, has_state};

/// The membership status of a peer that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The peer belongs to the cluster.
    Known,
    /// The peer is removed but still in the Raft group. Only the messages that complete its removal
    /// are accepted.
    Leaving,
    /// The peer is removed and has left the Raft group.
    Removed,
    /// The list lacks the member, or has another key for it.
    Unknown,
}

impl Verdict {
    /// Whether such a member may keep a control connection open.
    pub fn may_connect(self) -> bool {
        matches!(self, Self::Known | Self::Leaving)
    }

    /// Whether the control plane gets this message from such a member.
    pub fn may_send(self, message: &PeerMessage) -> bool {
        match self {
            Self::Known => true,
            // Raft needs the peer's votes and responses until the group has dropped it.
            Self::Leaving => matches!(
                message,
                PeerMessage::Raft(_) | PeerMessage::Forwarded { .. } | PeerMessage::Declined { .. }
            ),
            Self::Removed | Self::Unknown => false,
        }
    }
}

/// A member's response to a peer's handshake.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct HandshakeResponse {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<Refusal>,
    /// The incarnation of the responding member. `None` if it has no state yet, or runs an earlier
    /// version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
}

/// The reason that a peer gives for a refusal. [`Rejection`] is what the member concludes from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
enum Refusal {
    Removed,
    Unknown,
}

/// What a peer's refusal means for the member that connected to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The peer belongs to another incarnation, so it cannot remove this member.
    Separate,
    /// This member was removed. The driver passes [`PeerMessage::Removed`] on, which stops it.
    Removed,
    /// The peer does not know this member yet, or is not trusted to report a removal.
    Unknown,
}

/// The peers of one member, full or worker. The replicated member list is authoritative.
#[derive(Debug, Default)]
pub struct PeerTable {
    records: BTreeMap<MemberId, MemberRecord>,
    /// The members of the Raft group; `None` until this member's log has named them.
    group: Option<Vec<MemberId>>,
    /// The incarnation of this member's state; `None` until it has a state.
    incarnation: Option<String>,
    /// The incarnation that each peer named in its last [`HandshakeResponse`].
    peer_incarnations: LookupMap<MemberId, String>,
}

impl PeerTable {
    /// Updates the table from a full member's state and Raft group. The driver calls this whenever
    /// the member list or the group changes.
    pub fn follow(&mut self, view: &View, group: &Membership) {
        self.set_incarnation(view);
        self.set_list(MemberRecord::all(view));
        self.set_group(group.members());
    }

    /// Updates the table from the objects that a worker has loaded or received.
    pub fn follow_mirror(&mut self, view: &View) {
        self.set_incarnation(view);
        self.set_list(MemberRecord::all(view));
        self.set_group(self.full_members().collect());
    }

    /// Updates the table from a starting worker's saved objects. Its saved member list is newer
    /// than those, so the records are kept.
    pub fn resume_mirror(&mut self, view: &View) {
        self.set_incarnation(view);
        self.set_group(self.full_members().collect());
    }

    /// The incarnation of this member's state, if it has one.
    pub fn incarnation(&self) -> Option<&str> {
        self.incarnation.as_deref()
    }

    fn set_incarnation(&mut self, view: &View) {
        self.incarnation = has_state(view).then(|| ClusterRecord::of(view).incarnation);
    }

    fn set_list(&mut self, list: Vec<MemberRecord>) {
        self.forget_pruned(&list);
        self.update(list);
    }

    /// Merges in a list. Records that it lacks are kept, because a lagging state knows less than
    /// the member that admitted this one.
    pub fn update(&mut self, list: Vec<MemberRecord>) {
        for record in list {
            // A removed member never returns.
            if self.wants(record.id) != Some(Wants::Removed) {
                self.records.insert(record.id, record);
            }
        }
    }

    /// Handles the records that the cluster has pruned from its stored list.
    ///
    /// IDs only increase, so a list with a higher ID is at least as new as a record that it lacks.
    /// This member may have missed that removal while asleep. The record is therefore first marked
    /// as removed, which closes its connections, and is dropped with the next list.
    fn forget_pruned(&mut self, list: &[MemberRecord]) {
        let listed: BTreeSet<MemberId> = list.iter().map(|record| record.id).collect();
        let Some(highest) = listed.last() else {
            return;
        };
        self.records.retain(|id, record| {
            let is_pruned = id < highest && !listed.contains(id);
            if !is_pruned {
                return true;
            }
            let previous = std::mem::replace(&mut record.wants, Wants::Removed);
            previous != Wants::Removed
        });
    }

    /// Sets the members of the Raft group. A member that has only just joined knows none.
    pub fn set_group(&mut self, members: Vec<MemberId>) {
        self.group = Some(members).filter(|members| !members.is_empty());
    }

    /// Returns the status of a peer that presents this key.
    pub fn verdict(&self, id: MemberId, identity: &str) -> Verdict {
        match self.records.get(&id) {
            Some(record) if record.wants == Wants::Removed => match &self.group {
                Some(group) if !group.contains(&id) => Verdict::Removed,
                Some(_) if record.identity == identity => Verdict::Leaving,
                _ => Verdict::Unknown,
            },
            Some(record) if record.identity == identity => Verdict::Known,
            _ => Verdict::Unknown,
        }
    }

    /// Builds the response to the handshake of a peer with this status.
    pub fn handshake_response(&self, verdict: Verdict) -> HandshakeResponse {
        let refused = match verdict {
            Verdict::Known | Verdict::Leaving => None,
            Verdict::Removed => Some(Refusal::Removed),
            Verdict::Unknown => Some(Refusal::Unknown),
        };
        HandshakeResponse {
            refused,
            incarnation: self.incarnation.clone(),
        }
    }

    /// Handles a peer's response to this member's handshake.
    ///
    /// # Errors
    ///
    /// Fails if the peer refuses the connection.
    pub fn handle_handshake_response(
        &mut self,
        peer: MemberId,
        handshake_response: HandshakeResponse,
    ) -> Result<(), Rejection> {
        match handshake_response.incarnation {
            Some(incarnation) => self.peer_incarnations.insert(peer, incarnation),
            None => self.peer_incarnations.remove(&peer),
        };
        match handshake_response.refused {
            None => Ok(()),
            Some(_) if self.is_separate(peer) => Err(Rejection::Separate),
            // Only trust full members here. Otherwise a worker or a stolen machine could stop every
            // member.
            Some(Refusal::Removed) if self.is_full(peer) => Err(Rejection::Removed),
            Some(_) => Err(Rejection::Unknown),
        }
    }

    /// Forgets the incarnation of a peer that this member no longer connects to.
    pub fn forget_incarnation(&mut self, peer: MemberId) {
        self.peer_incarnations.remove(&peer);
    }

    /// Whether a full member was of another incarnation at its last handshake. A worker's claim
    /// does not count.
    pub fn is_separate(&self, peer: MemberId) -> bool {
        self.is_full(peer) && self.other_incarnation(peer).is_some()
    }

    /// The incarnation that a peer has named, if it is not this member's.
    ///
    /// A member without a state counts as one of the first incarnation, because it may not have
    /// applied its log yet. Every later incarnation begins with a snapshot, which a member loads
    /// before it connects.
    pub(crate) fn other_incarnation(&self, peer: MemberId) -> Option<&str> {
        let own = self.incarnation.as_deref().unwrap_or_default();
        let named = self.peer_incarnations.get(&peer)?;
        (named != own).then_some(named)
    }

    /// Whether the list has a member that was not removed.
    pub fn belongs(&self, id: MemberId) -> bool {
        self.wants(id).is_some_and(|wants| wants != Wants::Removed)
    }

    /// Whether a member is trusted: it is listed, not removed, and not a worker.
    pub fn is_full(&self, id: MemberId) -> bool {
        self.wants(id).is_some_and(Wants::is_full)
    }

    /// Whether a member is gone for good: it was removed, and Raft does not need it any more.
    pub fn is_removed(&self, id: MemberId) -> bool {
        let has_left = |group: &Vec<MemberId>| !group.contains(&id);
        self.wants(id) == Some(Wants::Removed) && self.group.as_ref().is_some_and(has_left)
    }

    fn wants(&self, id: MemberId) -> Option<Wants> {
        self.record(id).map(|record| record.wants)
    }

    /// Returns a member's record, even after its removal.
    pub fn record(&self, id: MemberId) -> Option<&MemberRecord> {
        self.records.get(&id)
    }

    /// The list as far as this member knows it, ordered by id.
    pub fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.records.values()
    }

    /// The possible voters, ordered by id.
    pub fn full_members(&self) -> impl Iterator<Item = MemberId> {
        self.records()
            .filter(|record| record.wants.is_full())
            .map(|record| record.id)
    }

    /// A member's name, for messages to users.
    pub fn name(&self, id: MemberId) -> String {
        self.record(id)
            .map_or_else(|| format!("member {}", id.0), |record| record.name.clone())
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
    fn a_member_whose_record_was_pruned_is_refused_even_if_its_removal_was_missed() {
        let mut peer_table = PeerTable::default();
        peer_table.update(vec![
            record(1, Wants::Auto),
            record(2, Wants::Worker),
            record(4, Wants::Worker),
        ]);
        peer_table.set_group(vec![MemberId(1)]);
        let list = [record(1, Wants::Auto), record(3, Wants::Removed)];
        peer_table.forget_pruned(&list);
        assert_eq!(peer_table.verdict(MemberId(2), "key 2"), Verdict::Removed);
        assert_eq!(
            peer_table.verdict(MemberId(4), "key 4"),
            Verdict::Known,
            "it joined after that list"
        );
        peer_table.forget_pruned(&list);
        assert_eq!(
            peer_table.records().cloned().collect::<Vec<_>>(),
            [record(1, Wants::Auto), record(4, Wants::Worker)]
        );
    }

    #[test]
    fn only_a_full_member_of_the_same_incarnation_can_report_a_removal() {
        let mut peer_table = PeerTable::default();
        peer_table.update(vec![record(1, Wants::Auto), record(2, Wants::Worker)]);
        let mut receive = |peer, json| {
            let handshake_response = serde_json::from_str(json).unwrap();
            peer_table.handle_handshake_response(MemberId(peer), handshake_response)
        };
        let removed = r#"{"refused": "Removed", "incarnation": ""}"#;
        let recovered = r#"{"refused": "Removed", "incarnation": "second"}"#;
        assert_eq!(receive(1, "{}"), Ok(()));
        assert_eq!(receive(1, removed), Err(Rejection::Removed));
        assert_eq!(receive(1, recovered), Err(Rejection::Separate));
        assert_eq!(receive(2, removed), Err(Rejection::Unknown));
        assert_eq!(receive(2, recovered), Err(Rejection::Unknown));
    }
}
