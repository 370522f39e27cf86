//! The member list, with each member's addresses and desired role.
//!
//! Each member is a stored object of a Coracle-specific resource, so replication, forwarding,
//! snapshots, digests and watches need no special code for it. Raft knows only IDs, and the leader
//! makes its group match this list ([`crate::Autopilot`]). A removed member stays in the list for a
//! long time, so that peers can notify it of its removal. IDs are never reused.

use coracle_api::{Attributes, GroupResource, Object, ObjectKey, canonical_json};
use coracle_base::OrderBy as _;
use coracle_raft::{MemberId, MemberKind, Membership};
use coracle_store::{Precondition, Transaction, View, Write};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The resource of the list.
pub const MEMBERS: GroupResource = GroupResource::builtin("coracle.dev", "members");
/// The maximum number of members in a cluster. Removed members do not count.
pub const MEMBERS_MAX: usize = 1000;
/// How many removed members the list keeps. Peers reject members that were removed earlier as
/// unknown.
const REMOVED_KEPT_MAX: usize = 1000;

/// A member's desired role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wants {
    /// The member becomes a voter if the cluster needs one.
    #[default]
    Auto,
    /// A voter, even if the cluster has enough.
    Voter,
    /// The member only runs pods, outside the Raft group: see [`crate::worker`].
    Worker,
    /// The member is removed permanently.
    Removed,
}

impl Wants {
    /// Whether this is a full member, which has the keys and the whole state.
    pub fn is_full(self) -> bool {
        matches!(self, Self::Auto | Self::Voter)
    }
}

/// An entry in the member list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    pub id: MemberId,
    /// The member's human-readable name.
    pub name: String,
    /// The addresses at which the member may be reachable, newest first. They are only hints.
    pub addresses: Vec<String>,
    /// The desired role.
    pub wants: Wants,
    /// The public key in the member's certificate, in the form that the driver compares.
    pub identity: String,
}

impl MemberRecord {
    /// Creates a voter's record with only its ID.
    pub fn voter(id: MemberId) -> Self {
        Self {
            id,
            name: String::new(),
            addresses: Vec::new(),
            wants: Wants::Voter,
            identity: String::new(),
        }
    }

    /// Returns all members, ordered by ID.
    pub fn all(view: &View) -> Vec<Self> {
        let mut all: Vec<Self> = view
            .list(&MEMBERS, None)
            .filter_map(|object| Self::read(object))
            .collect();
        all.order_by_key(|record| record.id);
        all
    }

    /// One member of the list.
    pub fn find(view: &View, id: MemberId) -> Option<Self> {
        Self::read(view.object(&key(id))?)
    }

    /// The condition that a member's record, or its absence, is still as in `view`.
    pub(crate) fn unchanged(view: &View, id: MemberId) -> Precondition {
        Precondition::unchanged(view, key(id))
    }

    /// The id for a new member. If two callers choose the same id, only one [`Self::create`]
    /// succeeds.
    pub fn next_id(view: &View) -> MemberId {
        MemberId(highest_id(view).0 + 1)
    }

    /// Adds the member, unless its id is taken. `None` if the cluster has [`MEMBERS_MAX`] members.
    pub fn create(&self, view: &View) -> Option<Transaction> {
        let members = Self::all(view)
            .iter()
            .filter(|record| record.wants != Wants::Removed)
            .count();
        (members < MEMBERS_MAX).then(|| self.write(Precondition::Absent(key(self.id))))
    }

    /// Deletes the records of the earliest removals beyond [`REMOVED_KEPT_MAX`]. `None` if there
    /// are none.
    pub(crate) fn prune(view: &View, group: &Membership) -> Option<Transaction> {
        if view.count(&MEMBERS, None) <= REMOVED_KEPT_MAX {
            return None;
        }
        let mut removed = Self::all(view);
        removed.retain(|record| record.wants == Wants::Removed);
        let surplus = removed.len().saturating_sub(REMOVED_KEPT_MAX);
        // Keep the highest ID, from which the next one is derived. Also keep members that are still
        // in the Raft group, because only their record gets them removed from it.
        let highest = highest_id(view);
        removed.retain(|record| {
            record.id != highest && group.kind_of(record.id) == MemberKind::Outside
        });
        // The removal is a record's last write, so its revision orders the removals.
        removed.order_by_key(|record| view.object(&key(record.id)).map(|object| object.revision()));
        let writes: Vec<Write> = removed
            .iter()
            .take(surplus)
            .map(|record| Write::Delete {
                key: key(record.id),
            })
            .collect();
        (!writes.is_empty()).then(|| Transaction {
            writes,
            ..Transaction::default()
        })
    }

    /// Updates the member, conditional on the view. `None` if the member is unlisted or removed.
    pub fn update(&self, view: &View) -> Option<Transaction> {
        let before = view.object(&key(self.id))?;
        let removed = Self::read(before).is_none_or(|record| record.wants == Wants::Removed);
        (!removed).then(|| self.write(Precondition::At(key(self.id), before.revision())))
    }

    /// Marks the member as removed and its node for deletion, and revokes its admin token. `None`
    /// as for [`Self::update`].
    pub fn remove(&self, view: &View) -> Option<Transaction> {
        let mut transaction = Self {
            wants: Wants::Removed,
            ..self.clone()
        }
        .update(view)?;
        transaction
            .writes
            .push(crate::membership::removed_node::mark(&self.name));
        crate::credentials::revoke_member(view, self.id, &mut transaction);
        Some(transaction)
    }

    /// Writes the member unconditionally, for a recovered cluster without other writers.
    pub(crate) fn replace(&self) -> Transaction {
        Transaction {
            preconditions: Vec::new(),
            ..self.write(Precondition::Absent(key(self.id)))
        }
    }

    fn write(&self, precondition: Precondition) -> Transaction {
        let body = json!({"metadata": {"name": self.id.0.to_string()}, "spec": self});
        let put = Write::Put {
            key: key(self.id),
            body: canonical_json(&body).into(),
            attributes: Attributes::new(),
        };
        Transaction {
            preconditions: vec![precondition],
            writes: vec![put],
            ..Transaction::default()
        }
    }

    fn read(object: &Object) -> Option<Self> {
        serde_json::from_value(object.value(None).get("spec")?.clone()).ok()
    }
}

/// The highest id in the list, or 0. It comes from the names, so that a record that cannot be
/// decoded keeps its id.
fn highest_id(view: &View) -> MemberId {
    let ids = view
        .list(&MEMBERS, None)
        .filter_map(|object| object.key().name.parse::<u64>().ok());
    MemberId(ids.max().unwrap_or(0))
}

fn key(id: MemberId) -> ObjectKey {
    ObjectKey::new(MEMBERS, "", &id.0.to_string())
}

#[cfg(test)]
mod tests {
    use coracle_base::Timestamp;
    use coracle_store::{Entry, Store, StoreOptions};

    use super::*;

    #[test]
    fn members_are_added_changed_and_kept_when_they_are_removed() {
        let mut store = Store::new(StoreOptions::default());
        let mut apply = |transaction: Transaction| {
            let entry = Entry {
                transactions: vec![transaction],
                ..Entry::at(Timestamp::EPOCH)
            };
            let result = store.apply(1, &entry).pop().unwrap();
            (store.view(), result.is_ok())
        };
        let record = |id, wants| MemberRecord {
            id: MemberId(id),
            name: format!("laptop-{id}"),
            addresses: vec!["192.0.2.1:6443".into()],
            wants,
            identity: "key".into(),
        };
        let (view, _) = apply(Transaction::default());
        assert_eq!(MemberRecord::next_id(&view), MemberId(1));
        let first = record(1, Wants::Auto);
        assert!(apply(first.create(&view).unwrap()).1);
        let (view, taken) = apply(record(1, Wants::Worker).create(&view).unwrap());
        assert!(!taken, "the id is taken");
        let (view, _) = apply(record(10, Wants::Voter).create(&view).unwrap());
        let (view, _) = apply(record(1, Wants::Removed).update(&view).unwrap());
        assert_eq!(
            MemberRecord::all(&view),
            [record(1, Wants::Removed), record(10, Wants::Voter)]
        );
        assert_eq!(MemberRecord::next_id(&view), MemberId(11));
        assert_eq!(
            first.update(&view),
            None,
            "who was removed does not come back"
        );
        assert_eq!(record(2, Wants::Auto).update(&view), None);
    }

    #[test]
    fn the_earliest_removals_are_forgotten_except_the_highest_id_and_members_of_the_group() {
        let mut store = Store::new(StoreOptions::default());
        let highest = REMOVED_KEPT_MAX as u64 + 2;
        let removal = |id| {
            MemberRecord {
                wants: Wants::Removed,
                ..MemberRecord::voter(MemberId(id))
            }
            .replace()
        };
        let transactions = (1..=highest).rev().map(removal).collect();
        store.apply(
            1,
            &Entry {
                transactions,
                ..Entry::at(Timestamp::EPOCH)
            },
        );
        let group = Membership::of_voters(&[MemberId(highest - 1)]);

        let pruning = MemberRecord::prune(&store.view(), &group).unwrap();
        assert_eq!(
            pruning.writes,
            [highest - 2, highest - 3].map(|id| Write::Delete {
                key: key(MemberId(id))
            })
        );
        store.apply(
            1,
            &Entry {
                transactions: vec![pruning],
                ..Entry::at(Timestamp::EPOCH)
            },
        );
        assert_eq!(MemberRecord::prune(&store.view(), &group), None);
        assert_eq!(MemberRecord::next_id(&store.view()), MemberId(highest + 1));
    }
}
