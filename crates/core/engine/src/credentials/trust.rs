//! A member's keys and the credentials that it accepts, as of one revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::{Revision, Status};
use coracle_base::Collect as _;
use coracle_raft::{MemberId, Membership};
use coracle_store::{Precondition, Transaction, View};
use serde::{Deserialize, Serialize};

use super::revocations::Revocations;
use super::stored::{self, KEYS, REVOCATIONS};
use super::{Credential, Holder, Keys, Unreadable, digest, revoked};
use crate::{CLUSTERS, MEMBERS, MemberRecord, Published};

/// The key state that a driver has published for a member. Each call returns the newest value.
///
/// The driver publishes both values before the view that they belong to, so a revocation takes
/// effect before any request can see it.
pub trait KeyHolder: Published {
    /// The driver's key material.
    type Keys: Keys;

    /// The result of the last [`Trust::follow`].
    fn trust(&self) -> Arc<Trust<Self::Keys>>;
    /// [`crate::ControlPlane::membership`]: the members that receive the log, and with it any new
    /// keys.
    fn raft_group(&self) -> Membership;
}

/// A member's admin token, as the other members know it.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
struct AdminToken {
    /// The token's SHA-256.
    digest: String,
    /// The token is valid only with the keys of this generation.
    generation: u64,
    /// The [`MemberRecord::identity`] of the token's member. The member's ID alone is not enough,
    /// because a restore gives the ID 1 to another machine.
    member_key: String,
}

/// The keys and the accepted credentials at one revision.
#[derive(Debug)]
pub struct Trust<K> {
    /// The key material of this process.
    pub identity: Arc<K>,
    /// How often the cluster has replaced its keys. It differs from the identity's generation only
    /// on a worker, whose keys are not the cluster's.
    pub key_generation: u64,
    /// The object that cannot be decoded, if any. If both are unreadable, this is `Keys`, which
    /// rejects more credentials.
    pub unreadable: Option<Unreadable>,
    /// The digest of this process's admin token. It is valid without any state, so that an
    /// administrator can inspect and stop a member that finds no majority.
    own: String,
    /// The members by the digests of their admin tokens.
    administrators: BTreeMap<String, MemberId>,
    revocations: Revocations,
    /// The precondition that the stored revocations have not changed since `revocations` was read.
    unchanged: Precondition,
    /// The last change of the state that this value includes.
    seen: Revision,
}

impl<K: Keys> Trust<K> {
    /// Creates the initial value for a process that has not read any state yet.
    pub fn new(identity: Arc<K>) -> Self {
        Self {
            key_generation: identity.generation(),
            own: digest(identity.admin_token()),
            identity,
            administrators: BTreeMap::new(),
            revocations: Revocations::default(),
            unreadable: None,
            unchanged: Precondition::Absent(stored::key(REVOCATIONS)),
            seen: Revision(0),
        }
    }

    /// Whether a view may have keys, tokens or revocations that this value lacks. It only compares
    /// counters.
    pub fn is_behind(&self, view: &View) -> bool {
        last_change(view) > self.seen
    }

    /// Computes the keys and accepted credentials for a newer view.
    ///
    /// # Errors
    ///
    /// Fails if the view has new keys that the driver cannot load. The member must then stop.
    pub fn follow(&self, view: &View) -> Result<Self, K::Error> {
        let keys = stored::read::<K::Replacement>(view, KEYS);
        let revocations = Revocations::of(view);
        let unreadable = if keys.is_err() {
            Some(Unreadable::Keys)
        } else {
            revocations.as_ref().err().copied()
        };
        if let Some(cause) = unreadable.filter(|_| unreadable != self.unreadable) {
            tracing::error!("{cause}");
        }
        let identity = match keys {
            Ok(Some(keys)) if K::generation_of(&keys) > self.identity.generation() => {
                Arc::new(self.identity.replaced_by(keys)?)
            }
            _ => Arc::clone(&self.identity),
        };
        let valid_token = |member: MemberRecord| {
            // An unreadable token admits no client, and its member publishes it again.
            let token: AdminToken = stored::read(view, &stored::admin_token(member.id)).ok()??;
            let is_current =
                token.generation == identity.generation() && token.member_key == member.identity;
            (is_current && member.wants.is_full()).then_some((token.digest, member.id))
        };
        let administrators = MemberRecord::all(view)
            .into_iter()
            .filter_map(valid_token)
            .collect_map();
        Ok(Self {
            administrators,
            revocations: revocations.unwrap_or_default(),
            unreadable,
            unchanged: stored::unchanged(view, REVOCATIONS),
            seen: last_change(view),
            ..Self::new(identity)
        })
    }

    /// The credential of a bearer token, if it is a valid admin token.
    pub fn administrator(&self, token: &str) -> Option<Credential> {
        let credential = Credential::new(&*self.identity, Holder::Administrator(digest(token)));
        self.check(&credential).is_ok().then_some(credential)
    }

    /// Fails with 401 if the credential is revoked, or may be.
    pub fn check(&self, credential: &Credential) -> Result<(), Status> {
        let is_valid = match (&credential.holder, self.unreadable) {
            (Holder::Administrator(digest), _) if *digest == self.own => true,
            // Fail closed for any credential that the unreadable object might have revoked.
            (_, Some(cause @ Unreadable::Keys)) | (Holder::User { .. }, Some(cause)) => {
                return Err(cause.into());
            }
            (Holder::Administrator(digest), _) => self.administrators.contains_key(digest),
            (Holder::User { name, signed_at }, None) => !self.revocations.covers(name, *signed_at),
            (Holder::ServiceAccount, _) => true,
        };
        if is_valid && credential.generation == self.identity.generation() {
            Ok(())
        } else {
            Err(revoked())
        }
    }

    /// Checks a client's credential, and adds a precondition to its transaction. The transaction
    /// then fails if the log has a revocation that this value does not include yet.
    pub fn guard(
        &self,
        credential: &Credential,
        transaction: &mut Transaction,
    ) -> Result<(), Status> {
        self.check(credential)?;
        transaction.preconditions.push(self.no_newer_revocation());
        Ok(())
    }

    /// Fails with 401 if the keys may have been replaced by ones that this member cannot read.
    pub fn check_keys(&self) -> Result<(), Status> {
        if self.unreadable == Some(Unreadable::Keys) {
            Err(Unreadable::Keys.into())
        } else {
            Ok(())
        }
    }

    /// The member whose admin token this is.
    pub fn member_of(&self, credential: &Credential) -> Option<MemberId> {
        let Holder::Administrator(digest) = &credential.holder else {
            return None;
        };
        self.administrators.get(digest).copied()
    }

    /// Whether a member has published an admin token since the last replacement of the keys.
    pub fn has_token_of(&self, member: MemberId) -> bool {
        self.administrators.values().any(|id| *id == member)
    }

    /// Returns the transaction that publishes the admin token of member `own`. Returns `None` if
    /// the view already has the token, or the member has none to publish.
    ///
    /// The member must have saved the keys first, because a published token tells administrators
    /// that it has them.
    pub fn token_publication(&self, view: &View, own: MemberId) -> Option<Transaction> {
        // Members without a key of their own share one process, and its token.
        let record = MemberRecord::find(view, own)
            .filter(|record| record.wants.is_full() && !record.identity.is_empty())?;
        let token = AdminToken {
            digest: self.own.clone(),
            generation: self.identity.generation(),
            member_key: record.identity,
        };
        let name = stored::admin_token(own);
        let published = stored::read::<AdminToken>(view, &name).ok().flatten();
        (published.as_ref() != Some(&token)).then(|| Transaction {
            writes: vec![stored::put(&name, &token)],
            ..Transaction::default()
        })
    }

    /// Whether this value and the view have the same revocations, and so the same keys.
    pub(crate) fn has_revocations_of(&self, view: &View) -> bool {
        self.unchanged == stored::unchanged(view, REVOCATIONS)
    }

    /// A precondition that fails after any revocation that this value lacks.
    pub(crate) fn no_newer_revocation(&self) -> Precondition {
        self.unchanged.clone()
    }
}

/// The revision of the last change that can affect a [`Trust`].
fn last_change(view: &View) -> Revision {
    view.last_change(&CLUSTERS).max(view.last_change(&MEMBERS))
}
