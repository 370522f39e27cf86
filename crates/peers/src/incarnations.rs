//! The incarnations of this member and of its peers.
//!
//! `coracle recover` gives one member a new incarnation, with the old keys and ids. So only the
//! incarnation tells the two clusters apart.

use std::collections::BTreeMap;
use std::sync::Mutex;

use coracle_engine::ClusterRecord;
use coracle_raft::MemberId;
use coracle_replica::replica::has_state;
use coracle_store::View;

/// Why locks are not poisoned.
const UNBROKEN: &str = "nothing panics while it holds the lock";

/// The incarnation of this member's state, and the one that each peer named in its last greeting.
#[derive(Debug, Default)]
pub struct Incarnations {
    own: Mutex<Option<String>>,
    peers: Mutex<BTreeMap<MemberId, String>>,
}

impl Incarnations {
    /// Takes the incarnation of this member's state.
    pub fn set_own(&self, view: &View) {
        *self.own.lock().expect(UNBROKEN) =
            has_state(view).then(|| ClusterRecord::of(view).incarnation);
    }

    /// `None` until this member has a state.
    pub(crate) fn own(&self) -> Option<String> {
        self.own.lock().expect(UNBROKEN).clone()
    }

    /// Records the incarnation that a peer named, or forgets it.
    pub(super) fn set_peer(&self, peer: MemberId, incarnation: Option<String>) {
        let mut peers = self.peers.lock().expect(UNBROKEN);
        match incarnation {
            Some(incarnation) => peers.insert(peer, incarnation),
            None => peers.remove(&peer),
        };
    }

    /// The incarnation that a peer has named, if it is not this member's.
    ///
    /// A member without a state counts as one of the first incarnation, because it may not have
    /// applied its log yet. Every later incarnation begins with a snapshot, which a member loads
    /// before it connects.
    pub(crate) fn other_of(&self, peer: MemberId) -> Option<String> {
        let own = self.own().unwrap_or_default();
        self.peers
            .lock()
            .expect(UNBROKEN)
            .get(&peer)
            .filter(|named| **named != own)
            .cloned()
    }
}
