//! The invariants of credentials, join tokens and settings.
//!
//! The checks read the stored objects themselves. If they asked the engine whether something is
//! revoked, they would share its mistakes.

pub(crate) mod keys_of_removed_members;
mod lost_settings;
pub(crate) mod revoked_credentials;
pub(crate) mod revoked_tokens;
mod token_uses;
pub(crate) mod undone_revocations;

use coracle_api::{Object, ObjectKey, Revision};
use coracle_engine::{CLUSTERS, MEMBERS, MemberRecord, Wants};
use coracle_raft::MemberId;
use coracle_store::{Change, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Checked;

/// The names of the stored objects.
const KEYS: &str = "keys";
const REVOCATIONS: &str = "revocations";

/// Everything that the cluster has handed out, and the machines that want to join it.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) credentials: Vec<IssuedCredential>,
    pub(crate) tokens: Vec<IssuedToken>,
    pub(crate) machines: Vec<Machine>,
}

/// The keys that all full members share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct ClusterKeys {
    pub(crate) generation: u64,
    /// Distinguishes the keys of two concurrent replacements.
    pub(crate) ca: String,
}

/// A certificate or a bearer token.
#[derive(Clone, Debug)]
pub(crate) struct IssuedCredential {
    /// The keys of the member that issued it.
    pub(crate) keys: ClusterKeys,
    pub(crate) subject: Subject,
}

/// Whom a credential identifies.
#[derive(Clone, Debug)]
pub(crate) enum Subject {
    User { name: String, signed_at: Revision },
    Admin { member: MemberId, token: String },
    ServiceAccount,
}

/// A join token.
#[derive(Debug)]
pub(crate) struct IssuedToken {
    pub(crate) id: String,
    pub(crate) credential: String,
    /// `None` for a token without a limit.
    pub(crate) uses: Option<u64>,
    pub(crate) maker: MemberId,
    /// The key generation of the token's creator.
    pub(crate) generation: u64,
}

/// A machine that was told to join.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The machine's public key.
    pub(crate) key: String,
    /// The index of the machine's token in the ledger.
    pub(crate) token: usize,
    pub(crate) is_worker: bool,
    pub(crate) join: Join,
}

/// A join's state as the machine sees it. The machine may be listed without knowing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Join {
    Trying,
    Refused,
    Admitted { id: MemberId, keys: ClusterKeys },
}

impl Ledger {
    /// Checks the changes that led to `view`.
    pub(super) fn changed(&self, view: &View, changes: &[Change]) -> Checked {
        undone_revocations::changed(view, changes)?;
        for change in changes {
            revoked_credentials::changed(self, view, change)?;
            lost_settings::changed(change)?;
            if let Some(machine) = self.machine_listed_by(change) {
                token_uses::check(self, view, machine.token)?;
                revoked_tokens::listed(self, view, change.revision, machine.token)?;
            }
        }
        Ok(())
    }

    /// The members that joined with a token, removed ones included.
    pub(crate) fn admitted_by(&self, view: &View, token: usize) -> Vec<MemberRecord> {
        let mut members = MemberRecord::all(view);
        members.retain(|record| {
            self.machines
                .iter()
                .any(|machine| machine.token == token && machine.key == record.identity)
        });
        members
    }

    fn machine_listed_by(&self, change: &Change) -> Option<&Machine> {
        let created = change.new.as_ref().filter(|_| change.old.is_none())?;
        if created.key().resource != MEMBERS {
            return None;
        }
        let record = spec(created);
        self.machines
            .iter()
            .find(|machine| record["identity"] == machine.key)
    }
}

impl IssuedCredential {
    /// Whether this credential is revoked in a view.
    fn is_revoked_in(&self, view: &View) -> bool {
        if key_generation(view) > self.keys.generation {
            return true;
        }
        match &self.subject {
            Subject::User { name, signed_at } => stored(view, REVOCATIONS)["users"][name]
                .as_u64()
                .is_some_and(|last| signed_at.0 <= last),
            Subject::Admin { member, .. } => is_removed(view, *member),
            Subject::ServiceAccount => false,
        }
    }
}

impl Machine {
    /// Returns the machine's entry in the member list, unless it was removed.
    pub(crate) fn record_in(&self, view: &View) -> Option<MemberRecord> {
        MemberRecord::all(view)
            .into_iter()
            .find(|record| record.identity == self.key && record.wants != Wants::Removed)
    }
}

/// The state just before a revision. `None` if the watch window no longer reaches back that far.
fn state_before(view: &View, revision: Revision) -> Option<View> {
    view.at(Revision(revision.0 - 1)).ok()
}

fn key_generation(view: &View) -> u64 {
    stored(view, KEYS)["generation"].as_u64().unwrap_or(0)
}

fn is_removed(view: &View, member: MemberId) -> bool {
    MemberRecord::find(view, member).is_some_and(|record| record.wants == Wants::Removed)
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", name)
}

/// The contents of a stored object, or null.
fn stored(view: &View, name: &str) -> Value {
    view.object(&key(name))
        .map_or(Value::Null, |object| spec(object))
}

fn spec(object: &Object) -> Value {
    object.value(None)["spec"].take()
}
