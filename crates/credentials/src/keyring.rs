//! The keys that a process signs with and the credentials that it accepts. Both follow the
//! replicated state.
//!
//! The state has them as objects beside the cluster's record, which no API serves: the newest keys,
//! the revocations, and the digest of each member's administrator's token. An object that cannot be
//! decoded never counts as absent: see [`Unreadable`].

pub mod changes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use coracle_api::{Attributes, Object, ObjectKey, Reason, Revision, Status, canonical_json};
use coracle_disk::DataDirectory;
use coracle_engine::{CLUSTERS, MEMBERS, MemberRecord};
use coracle_raft::MemberId;
use coracle_replica::Error;
use coracle_store::{Precondition, Transaction, View, Write};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use crate::identity::{Identity, Replacement};
use crate::tls::fingerprint;

/// The names of the objects: a [`Replacement`] and the [`Revocations`].
pub const KEYS: &str = "keys";
pub const REVOCATIONS: &str = "revocations";

/// The revoked certificates. Every revocation writes this object, also that of a member or of the
/// keys.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Revocations {
    /// The revision of the view that the last revocation began with. It makes each write a change.
    last: u64,
    /// For each user, the last revision whose certificates are revoked.
    users: BTreeMap<String, u64>,
}

impl Revocations {
    /// The stored revocations. A cluster that has revoked nothing has none.
    fn of(view: &View) -> Result<Self, Unreadable> {
        read::<Self>(view, REVOCATIONS)
            .map(Option::unwrap_or_default)
            .map_err(|_| Unreadable::Revocations)
    }
}

/// A stored object that cannot be decoded. The member refuses every credential that the object
/// might have revoked.
///
/// A replacement of the keys writes both objects anew, and ends all those credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error(
        "the cluster's list of revoked users cannot be read, so all client certificates are refused; \
         run `coracle keys replace` on a member, and add the users again"
    )]
    Revocations,
    #[error(
        "the cluster's newest keys cannot be read, so each member accepts only its own administrator's token; \
         run `coracle keys replace` on a member"
    )]
    Keys,
}

impl From<Unreadable> for Status {
    fn from(unreadable: Unreadable) -> Self {
        Self::failure(
            401,
            Some(Reason::Unauthorized),
            format!("Unauthorized: {unreadable}"),
        )
    }
}

/// A member's administrator's token.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Administrator {
    /// The token's SHA-256. A comparison of digests reveals nothing by its timing.
    digest: String,
    /// The generation of the keys that the token ends with.
    generation: u64,
    /// [`MemberRecord::identity`], because a restore gives the id 1 to another machine.
    member_key: String,
}

/// A token or certificate that a member has verified. A revocation can end it later.
#[derive(Clone, Debug)]
pub struct Credential {
    generation: u64,
    holder: Holder,
}

/// The kind of a credential, and the facts that decide about its revocation.
#[derive(Clone, Debug)]
pub enum Holder {
    /// An administrator's token, by its digest.
    Administrator(String),
    /// A client certificate.
    User { name: String, signed_at: Revision },
    /// A signed token.
    ServiceAccount,
}

impl Credential {
    /// A credential that the keys of this identity have verified.
    pub fn new(identity: &Identity, holder: Holder) -> Self {
        Self {
            generation: identity.generation(),
            holder,
        }
    }

    /// Whether it is a client certificate.
    pub fn is_certificate(&self) -> bool {
        matches!(self.holder, Holder::User { .. })
    }
}

/// The keys and the accepted credentials at one revision.
#[derive(Debug)]
pub struct Trust {
    pub identity: Arc<Identity>,
    /// How often the cluster has replaced its keys. A worker hears it, because its own identity is
    /// not the cluster's.
    pub key_generation: u64,
    /// The digest of this process's token. It counts without any state, so a member that finds no
    /// majority can be asked and stopped.
    own: String,
    /// The members by the digests of their tokens.
    administrators: BTreeMap<String, MemberId>,
    revocations: Revocations,
    /// The object that cannot be decoded. If both cannot, it is the keys, which refuse more.
    pub unreadable: Option<Unreadable>,
    /// The precondition that the revocations are still these.
    unchanged: Precondition,
    /// The last change of the state that this value follows.
    seen: Revision,
}

impl Trust {
    fn new(identity: Arc<Identity>) -> Self {
        Self {
            key_generation: identity.generation(),
            own: fingerprint(identity.token.as_bytes()),
            identity,
            administrators: BTreeMap::new(),
            revocations: Revocations::default(),
            unreadable: None,
            unchanged: Precondition::Absent(key(REVOCATIONS)),
            seen: Revision(0),
        }
    }

    fn after(&self, view: &View, seen: Revision) -> Result<Self, Error> {
        let keys = read::<Replacement>(view, KEYS);
        let revocations = Revocations::of(view);
        let unreadable = if keys.is_err() {
            Some(Unreadable::Keys)
        } else {
            revocations.as_ref().err().copied()
        };
        if let Some(why) = unreadable.filter(|_| unreadable != self.unreadable) {
            tracing::error!("{why}");
        }
        let identity = match keys {
            Ok(Some(keys)) if keys.generation > self.identity.generation() => {
                Arc::new(self.identity.replaced_by(keys)?)
            }
            _ => Arc::clone(&self.identity),
        };
        let token = |member: MemberRecord| {
            // An unreadable token admits no client, and its member publishes it again.
            let token: Administrator = read(view, &administrator(member.id)).ok()??;
            let is_current =
                token.generation == identity.generation() && token.member_key == member.identity;
            (is_current && member.wants.is_full()).then_some((token.digest, member.id))
        };
        let administrators = MemberRecord::all(view)
            .into_iter()
            .filter_map(token)
            .collect();
        Ok(Self {
            administrators,
            revocations: revocations.unwrap_or_default(),
            unreadable,
            unchanged: unchanged(view, REVOCATIONS),
            seen,
            ..Self::new(identity)
        })
    }

    /// The credential of a bearer token, if it is an administrator's.
    pub(crate) fn administrator(&self, token: &str) -> Option<Credential> {
        let credential = Credential::new(
            &self.identity,
            Holder::Administrator(fingerprint(token.as_bytes())),
        );
        self.check(&credential).is_ok().then_some(credential)
    }

    /// 401 for a credential that is revoked, or may be.
    pub fn check(&self, credential: &Credential) -> Result<(), Status> {
        let is_valid = match (&credential.holder, self.unreadable) {
            (Holder::Administrator(digest), _) if *digest == self.own => true,
            (_, Some(why @ Unreadable::Keys)) | (Holder::User { .. }, Some(why)) => {
                return Err(why.into());
            }
            (Holder::Administrator(digest), _) => self.administrators.contains_key(digest),
            (Holder::User { name, signed_at }, None) => self
                .revocations
                .users
                .get(name)
                .is_none_or(|last| signed_at.0 > *last),
            (Holder::ServiceAccount, _) => true,
        };
        if is_valid && credential.generation == self.identity.generation() {
            Ok(())
        } else {
            Err(revoked())
        }
    }

    /// 401 if the keys may have been replaced by ones that this member cannot read.
    pub fn check_keys(&self) -> Result<(), Status> {
        if self.unreadable == Some(Unreadable::Keys) {
            Err(Unreadable::Keys.into())
        } else {
            Ok(())
        }
    }

    /// Whether this value and the view have the same revocations.
    pub fn has_revocations_of(&self, view: &View) -> bool {
        self.unchanged == unchanged(view, REVOCATIONS)
    }

    /// A precondition that fails behind any revocation that this value lacks.
    pub fn no_newer_revocation(&self) -> Precondition {
        self.unchanged.clone()
    }

    /// The member whose administrator's token this is.
    pub fn member_of(&self, credential: &Credential) -> Option<MemberId> {
        let Holder::Administrator(digest) = &credential.holder else {
            return None;
        };
        self.administrators.get(digest).copied()
    }

    /// Whether a member has published a token since the last replacement of the keys.
    pub fn has_token_of(&self, member: MemberId) -> bool {
        self.administrators.values().any(|id| *id == member)
    }
}

/// The newest [`Trust`] of a process. Its members share it.
#[derive(Debug)]
pub struct Keyring {
    trust: watch::Sender<Arc<Trust>>,
    /// The data directory, and the generation of the keys in it.
    saved: Option<Mutex<(DataDirectory, u64)>>,
}

impl Keyring {
    /// The keyring of a process that starts with this identity, which the directory has.
    pub fn new(identity: Identity, directory: Option<DataDirectory>) -> Self {
        let saved = directory.map(|directory| Mutex::new((directory, identity.generation())));
        Self {
            trust: watch::Sender::new(Arc::new(Trust::new(Arc::new(identity)))),
            saved,
        }
    }

    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.trust.borrow())
    }

    pub fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.trust.borrow().identity)
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.trust.subscribe()
    }

    /// Takes the keys and revocations of a member's state, unless another member of the process is
    /// ahead.
    pub fn follow(&self, view: &View) -> Result<(), Error> {
        let changed = view.last_change(&CLUSTERS).max(view.last_change(&MEMBERS));
        let mut result = Ok(());
        if changed > self.trust.borrow().seen {
            self.trust.send_if_modified(|trust| {
                let is_newer = changed > trust.seen;
                if is_newer {
                    result = trust
                        .after(view, changed)
                        .map(|newer| *trust = Arc::new(newer));
                }
                is_newer
            });
        }
        result
    }

    /// Takes the generation of the cluster's keys on a worker.
    pub fn follow_as_worker(&self, key_generation: u64) {
        if self.trust().key_generation != key_generation {
            self.trust.send_replace(Arc::new(Trust {
                key_generation,
                ..Trust::new(self.identity())
            }));
        }
    }

    /// Completes with 401 once the credential is revoked.
    pub fn revocation(
        &self,
        credential: &Credential,
    ) -> impl Future<Output = Status> + Send + use<> {
        let mut trust = self.subscribe();
        let credential = credential.clone();
        // Tokio's budget would let a busy request run on without a look at this future.
        tokio::task::coop::unconstrained(async move {
            let ended = trust
                .wait_for(|trust| trust.check(&credential).is_err())
                .await;
            ended
                .ok()
                .and_then(|trust| trust.check(&credential).err())
                .unwrap_or_else(revoked)
        })
    }

    /// Writes replaced keys into the data directory. Blocks.
    fn save(&self) -> Result<(), Error> {
        let Some(saved) = &self.saved else {
            return Ok(());
        };
        let mut saved = saved
            .lock()
            .expect("nothing panics while it holds the lock");
        let identity = self.identity();
        if saved.1 < identity.generation() {
            identity.save(&saved.0)?;
            saved.1 = identity.generation();
        }
        Ok(())
    }
}

/// Adds the revocation of a member's token to the transaction that removes the member.
pub fn revoke_member(view: &View, member: MemberId, removal: &mut Transaction) {
    removal.writes.push(Write::Delete {
        key: key(&administrator(member)),
    });
    match Revocations::of(view) {
        Ok(revocations) => put_revocations(view, revocations.users, removal),
        Err(_) => touch_revocations(view, removal),
    }
}

/// Changes only the metadata of an unreadable list. A new list would accept the revoked users
/// again, but lagging members need a change.
fn touch_revocations(view: &View, transaction: &mut Transaction) {
    let Some(stored) = view.object(&key(REVOCATIONS)) else {
        return;
    };
    let mut list = stored.value(None);
    list["metadata"]["generation"] = view.revision().0.into();
    let body = Object::body_of(&mut list);
    transaction.preconditions.push(unchanged(view, REVOCATIONS));
    transaction.writes.push(Write::Put {
        key: key(REVOCATIONS),
        body,
        attributes: Attributes::new(),
    });
}

fn put_revocations(view: &View, users: BTreeMap<String, u64>, transaction: &mut Transaction) {
    transaction.preconditions.push(unchanged(view, REVOCATIONS));
    transaction.writes.push(put(
        REVOCATIONS,
        &Revocations {
            last: view.revision().0,
            users,
        },
    ));
}

fn revoked() -> Status {
    Status::failure(
        401,
        Some(Reason::Unauthorized),
        "Unauthorized: the credential was revoked",
    )
}

fn administrator(member: MemberId) -> String {
    format!("administrator-{}", member.0)
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", name)
}

fn unchanged(view: &View, name: &str) -> Precondition {
    match view.object(&key(name)) {
        Some(object) => Precondition::At(key(name), object.revision()),
        None => Precondition::Absent(key(name)),
    }
}

/// The contents of an object; `None` if it is absent.
fn read<T: DeserializeOwned>(view: &View, name: &str) -> Result<Option<T>, serde_json::Error> {
    view.object(&key(name))
        .map(|object| serde_json::from_value(object.value(None)["spec"].take()))
        .transpose()
}

pub fn put(name: &str, spec: &impl Serialize) -> Write {
    let body = json!({"metadata": {"name": name}, "spec": spec});
    Write::Put {
        key: key(name),
        body: canonical_json(&body).into(),
        attributes: Attributes::new(),
    }
}
