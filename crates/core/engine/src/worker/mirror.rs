//! The worker's side of the object stream: which full member it follows, and its copy of the
//! objects that member sends.
//!
//! The driver repeats these steps, and waits [`RETRY_WAIT`] after each round:
//!
//! 1. [`Mirror::choose`] names a member, and the driver opens a stream to it.
//! 2. Each item goes to [`Mirror::receive`]. After a batch, the driver updates its [`PeerTable`] if
//!    necessary, publishes the view, and calls [`Mirror::confirm_majority`].
//! 3. When the stream fails or is silent for [`SILENCE_MAX`], it calls [`Mirror::stream_ended`].
//! 4. With or without a stream, it publishes the result of [`Mirror::quorum_loss`].

use std::time::Duration;

use coracle_api::Revision;
use coracle_base::{Instant, Now};
use coracle_raft::MemberId;
use coracle_store::{Store, StoreOptions, View};
use serde::{Deserialize, Serialize};

use super::upstream::{Reached, Upstreams};
use super::{Item, Position, changes_of, items_of};
use crate::membership::PeerTable;
use crate::{MEMBERS, QuorumLoss, has_state};

/// How long a stream may be silent. A full member sends a batch every [`super::CONFIRM_EVERY`].
pub const SILENCE_MAX: Duration = Duration::from_secs(6);
/// The pause between two attempts to follow a member.
pub const RETRY_WAIT: Duration = Duration::from_millis(200);
/// How long the worker looks for a full member before its calls start to fail immediately.
const SEARCH_WAIT: Duration = Duration::from_secs(3);
/// The size of the watch window and of the typed cache. It is small because no client watches a
/// worker.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// The objects that a worker keeps on its disk, for a start without the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SavedObjects {
    revision: Revision,
    items: Vec<Item>,
}

impl SavedObjects {
    /// The objects of a worker's view.
    pub fn of(view: &View) -> Self {
        Self {
            revision: view.revision(),
            items: items_of(view),
        }
    }
}

/// A worker's current knowledge of the full members.
#[derive(Clone, Copy, Debug)]
pub struct Links<'a> {
    /// The worker's peer table.
    pub peer_table: &'a PeerTable,
    /// The members to which a control connection is open.
    pub connected: &'a [MemberId],
}

/// The result of [`Mirror::choose`].
#[derive(Debug)]
pub struct Attempt {
    /// The member to open a stream to; `None` while the worker may follow none.
    pub member: Option<MemberId>,
    /// The recovered members that the worker refuses to follow, because its own cluster still had a
    /// majority after their recovery. They are listed only when this set changes.
    pub rejected: Vec<MemberId>,
}

/// A batch that the worker has applied.
#[derive(Debug)]
pub struct Batch {
    /// The sender's state at the end of the batch.
    pub position: Position,
    /// Whether the driver must call [`PeerTable::follow_mirror`].
    pub changes_members: bool,
}

/// A worker's copy of its objects, and its search for a member that sends them.
#[derive(Debug)]
pub struct Mirror {
    store: Store,
    upstreams: Upstreams,
    /// Counts the attempts, so that each one goes to the next member.
    turn: usize,
    /// The members that the last attempt could choose from, and those that it rejected.
    candidates: Vec<MemberId>,
    rejected: Vec<MemberId>,
    /// The items of the batch that is still arriving.
    items: Vec<Item>,
    /// Whether the current stream has delivered a batch.
    is_following: bool,
    /// When the worker started, or lost the last stream that had delivered a batch.
    last_contact: Instant,
}

impl Mirror {
    /// Creates the mirror of a starting worker. Without saved objects, the worker learns of its
    /// pods only when the first batch arrives.
    pub fn new(now: Now, id: MemberId, saved: Option<SavedObjects>, upstreams: Upstreams) -> Self {
        let mut store = Store::new(StoreOptions {
            window_bytes: KEPT_BYTES_MAX,
            cache_bytes: KEPT_BYTES_MAX,
            ..StoreOptions::default()
        });
        if let Some(SavedObjects { revision, items }) = saved {
            let changes = changes_of(&store.view(), items, true);
            store.mirror(revision, now.wall, changes);
        }
        Self {
            store,
            upstreams,
            // Workers begin with different members, so that they share the load.
            turn: id.0 as usize,
            candidates: Vec::new(),
            rejected: Vec::new(),
            items: Vec::new(),
            is_following: false,
            last_contact: now.mono,
        }
    }

    /// The worker's objects, as of the last complete batch.
    pub fn view(&self) -> View {
        self.store.view()
    }

    /// The state that the driver saves after [`Self::confirm_majority`] has found a recovered
    /// member.
    pub fn upstreams(&self) -> &Upstreams {
        &self.upstreams
    }

    /// Chooses the member for the next stream.
    pub fn choose(&mut self, now: Instant, links: Links<'_>) -> Attempt {
        let silence = now.saturating_since(self.last_contact);
        let choice = self.upstreams.choose(&self.reached(links), silence);
        let member = self
            .turn
            .checked_rem(choice.members.len())
            .map(|index| choice.members[index]);
        self.turn = self.turn.wrapping_add(1);
        self.candidates = choice.members;
        let mut rejected = Vec::new();
        if choice.rejected != self.rejected {
            rejected.clone_from(&choice.rejected);
            self.rejected = choice.rejected;
        }
        Attempt { member, rejected }
    }

    /// Takes the next item of the stream. The view changes only at the end of a batch.
    pub fn receive(&mut self, now: Now, item: Item) -> Option<Batch> {
        let Item::End(position) = item else {
            self.items.push(item);
            return None;
        };
        let is_first = !std::mem::replace(&mut self.is_following, true);
        let before = self.view();
        let changes = changes_of(&before, std::mem::take(&mut self.items), is_first);
        self.store.mirror(position.revision, now.wall, changes);
        let has_list_changed = self.view().last_change(&MEMBERS) != before.last_change(&MEMBERS);
        Some(Batch {
            position,
            // A new stream may come from another incarnation.
            changes_members: is_first || has_list_changed,
        })
    }

    /// Records that the worker's cluster has a majority, which every batch proves. Returns the
    /// members newly known to have been recovered while that majority still existed.
    pub fn confirm_majority(&mut self, links: Links<'_>) -> Vec<MemberId> {
        let members: Vec<MemberId> = links.peer_table.full_members().collect();
        let reached = self.reached(links);
        self.upstreams.confirm_majority(&members, &reached)
    }

    /// Records that the stream has failed, or could not be opened.
    pub fn stream_ended(&mut self, now: Instant) {
        self.items.clear();
        if std::mem::take(&mut self.is_following) {
            self.last_contact = now;
        }
    }

    /// Returns the error for the worker's calls between two streams, or `None` early in the search.
    pub fn quorum_loss(&self, now: Instant, peer_table: &PeerTable) -> Option<QuorumLoss> {
        if now.saturating_since(self.last_contact) < SEARCH_WAIT {
            return None;
        }
        let mut silent: Vec<MemberId> = peer_table.full_members().collect();
        // Name the members that could not be followed. If all could be, and none has sent objects,
        // name them all.
        if self.candidates.len() != silent.len() {
            silent.retain(|id| !self.candidates.contains(id));
        }
        Some(QuorumLoss::without(
            silent.into_iter().map(|id| peer_table.name(id)),
        ))
    }

    /// The full members that the worker is connected to.
    fn reached(&self, links: Links<'_>) -> Vec<Reached> {
        let Links {
            peer_table,
            connected,
        } = links;
        // Incarnations matter only to protect a worker from being taken away from its cluster. A
        // worker without objects has no cluster yet, so it may follow any member.
        let has_objects = has_state(&self.view());
        peer_table
            .full_members()
            .filter(|id| connected.contains(id))
            .map(|id| Reached {
                id,
                other_incarnation: peer_table
                    .other_incarnation(id)
                    .filter(|_| has_objects)
                    .map(str::to_owned),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::ObjectKey;
    use coracle_api::resources::SECRETS;
    use coracle_base::wire;

    use super::*;
    use crate::MemberRecord;

    #[test]
    fn saved_objects_are_encoded_as_a_revision_and_a_batch() {
        let items = vec![Item::Delete(ObjectKey::new(SECRETS, "default", "a"))];
        let earlier_format = wire::encode(&(Revision(7), &items));
        let revision = Revision(7);
        assert_eq!(
            wire::encode(&SavedObjects { revision, items }),
            earlier_format
        );
    }

    #[test]
    fn a_worker_tries_each_connected_member_and_then_names_the_silent_ones() {
        let mut peer_table = PeerTable::default();
        let record = |id| MemberRecord {
            name: format!("laptop-{id}"),
            ..MemberRecord::voter(MemberId(id))
        };
        peer_table.update((1..=3).map(record).collect());
        let links = Links {
            peer_table: &peer_table,
            connected: &[MemberId(1), MemberId(3)],
        };
        let start = Now::default();
        let mut mirror = Mirror::new(start, MemberId(4), None, Upstreams::default());

        assert_eq!(mirror.choose(start.mono, links).member, Some(MemberId(1)));
        mirror.stream_ended(start.mono);
        assert_eq!(mirror.choose(start.mono, links).member, Some(MemberId(3)));
        assert_eq!(mirror.quorum_loss(start.mono, &peer_table), None);
        assert_eq!(
            mirror.quorum_loss(start.mono + SEARCH_WAIT, &peer_table),
            Some(QuorumLoss::without(["laptop-2".to_owned()]))
        );
    }
}
