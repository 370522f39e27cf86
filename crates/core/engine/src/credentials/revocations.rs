//! The list of revoked users, and the writes that change it.
//!
//! Every revocation writes this one object, even the revocation of a member's token or a
//! replacement of the keys. A single precondition on the object therefore makes a write fail if any
//! revocation comes before it in the log.

use std::collections::BTreeMap;

use coracle_api::{Attributes, Object, Reason, Revision, Status};
use coracle_raft::MemberId;
use coracle_store::{Transaction, View, Write};
use serde::{Deserialize, Serialize};

use super::stored::{self, REVOCATIONS};
use super::{ATTEMPTS, Unreadable};
use crate::update::{Attempt, Backoff, Decision, Policy, ReadBarrier, Submission, Update};

/// The maximum number of users with revoked certificates. A name has at most 512 bytes.
const REVOKED_USERS_MAX: usize = 1000;

/// The stored list.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Revocations {
    /// The revision at which the last revocation was prepared. It makes every write change the
    /// object, because the store gives an unchanged object no new revision.
    last: u64,
    /// For each user, the last revision whose certificates are revoked.
    users: BTreeMap<String, u64>,
}

impl Revocations {
    /// The list in a view. It is empty in a cluster that has revoked nothing.
    pub(super) fn of(view: &View) -> Result<Self, Unreadable> {
        stored::read::<Self>(view, REVOCATIONS)
            .map(Option::unwrap_or_default)
            .map_err(|_| Unreadable::Revocations)
    }

    /// Whether the list revokes a user's certificate that was signed at this revision.
    pub(super) fn covers(&self, user: &str, signed_at: Revision) -> bool {
        self.users
            .get(user)
            .is_some_and(|last| signed_at.0 <= *last)
    }

    pub(super) fn into_users(self) -> impl Iterator<Item = String> {
        self.users.into_keys()
    }

    /// Adds a write of this list to a transaction, on condition that the stored list is still the
    /// view's.
    pub(super) fn write(mut self, view: &View, transaction: &mut Transaction) {
        self.last = view.revision().0;
        let unchanged = stored::unchanged(view, REVOCATIONS);
        transaction.preconditions.push(unchanged);
        transaction.writes.push(stored::put(REVOCATIONS, &self));
    }
}

/// Revokes every certificate that has been signed for a user. Later certificates are valid.
///
/// The caller must pass the read barrier first, and check the client's own credential after it. An
/// older view would miss the newest certificates.
#[derive(Debug)]
pub struct RevokeUser {
    /// The common name in the user's certificates.
    pub user: String,
}

impl<M> Update<M> for RevokeUser {
    type Output = ();
    type Call = !;
    type CallResult = !;

    const POLICY: Policy = Policy {
        attempts: ATTEMPTS,
        barrier: ReadBarrier::OnDemand,
        submission: Submission::AcrossLeaders,
        backoff: Backoff::None,
    };

    fn decide(&mut self, attempt: Attempt<'_, M>) -> Result<Decision<(), !>, Status> {
        let view = attempt.view;
        let mut revocations = Revocations::of(view).map_err(Status::internal)?;
        revocations
            .users
            .insert(self.user.clone(), view.revision().0);
        if revocations.users.len() > REVOKED_USERS_MAX {
            let message = format!(
                "{REVOKED_USERS_MAX} users are revoked already; `coracle keys replace` revokes all"
            );
            return Err(Status::failure(403, Some(Reason::Forbidden), message));
        }
        let mut transaction = Transaction::default();
        revocations.write(view, &mut transaction);
        Ok(Decision::Commit {
            transaction,
            output: (),
        })
    }

    fn contended() -> Status {
        super::contended()
    }
}

/// Adds the revocation of a member's admin token to the transaction that removes the member.
pub(crate) fn revoke_member(view: &View, member: MemberId, removal: &mut Transaction) {
    removal.writes.push(Write::Delete {
        key: stored::key(&stored::admin_token(member)),
    });
    match Revocations::of(view) {
        Ok(revocations) => revocations.write(view, removal),
        Err(_) => touch(view, removal),
    }
}

/// Gives an unreadable list a new revision, by changing only its metadata.
///
/// Replacing it with a new list would accept the revoked users again. But it must change, so that
/// writes that lagging members have guarded with its old revision fail.
fn touch(view: &View, transaction: &mut Transaction) {
    let key = stored::key(REVOCATIONS);
    let Some(object) = view.object(&key) else {
        return;
    };
    let mut list = object.value(None);
    list["metadata"]["generation"] = view.revision().0.into();
    let unchanged = stored::unchanged(view, REVOCATIONS);
    transaction.preconditions.push(unchanged);
    transaction.writes.push(Write::Put {
        key,
        body: Object::body_of(&mut list),
        attributes: Attributes::new(),
    });
}
