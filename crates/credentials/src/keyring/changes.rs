//! The writes about credentials: a member's own token, the revocation of a user, and the
//! replacement of the keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::{Reason, Status};
use coracle_engine::{ClusterRecord, MemberRecord, Published as _};
use coracle_raft::{MemberId, Suffrage};
use coracle_replica::replica::{Replica, stopping};
use coracle_store::Transaction;

use super::{Administrator, KEYS, Keyring, Revocations, administrator, put, put_revocations, read};

/// The most users with revoked certificates. A name has at most 512 bytes.
const REVOKED_USERS_MAX: usize = 1000;
/// The attempts of a change under concurrent writes.
const TRIES: u32 = 5;
/// The wait after a failure to save the keys or to publish the token.
const RETRY: Duration = Duration::from_secs(5);

/// Keeps a member's data directory and its published token up to date with its keyring.
#[derive(Debug)]
pub struct TokenPublisher {
    pub id: MemberId,
    pub keyring: Arc<Keyring>,
    pub replica: Arc<Replica>,
}

impl TokenPublisher {
    /// Runs until the member stops.
    pub async fn run(self) {
        let mut trust = self.keyring.subscribe();
        let mut has_failed = false;
        let keeping = async {
            loop {
                let failure = self.publish().await.err();
                if let Some(status) = failure.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(
                        why = status.message,
                        "this member's credentials are not saved or published yet"
                    );
                }
                has_failed = failure.is_some();
                tokio::select! {
                    biased;
                    _ = trust.changed() => {}
                    () = tokio::time::sleep(RETRY), if has_failed => {}
                }
            }
        };
        self.replica.shutdown.run_until_cancelled(keeping).await;
    }

    /// Saves replaced keys, and then tells the other members this one's token.
    pub async fn publish(&self) -> Result<(), Status> {
        let trust = self.keyring.trust();
        if trust.identity.generation() > 0 {
            let keyring = Arc::clone(&self.keyring);
            let saved = tokio::task::spawn_blocking(move || keyring.save()).await;
            saved.map_err(Status::internal)?.map_err(Status::internal)?;
        }
        let name = administrator(self.id);
        let generation = trust.identity.generation();
        let wanted = {
            let view = self.replica.last_view();
            // Members without a key of their own share one process, and its token.
            let member = MemberRecord::find(&view, self.id)
                .filter(|it| it.wants.is_full() && !it.identity.is_empty());
            let token = member.map(|it| Administrator {
                digest: trust.own.clone(),
                generation,
                member_key: it.identity,
            });
            let published = read::<Administrator>(&view, &name).ok().flatten();
            token.filter(|token| published.as_ref() != Some(token))
        };
        let Some(token) = wanted else { return Ok(()) };
        let transaction = Transaction {
            writes: vec![put(&name, &token)],
            ..Transaction::default()
        };
        self.replica
            .propose_to_a_leader(transaction)
            .await?
            .map(drop)
            .map_err(Status::internal)
    }
}

/// Revokes every certificate that has been signed for a user. Later certificates are valid.
pub async fn revoke_user(replica: &Replica, user: &str) -> Result<(), Status> {
    for _ in 0..TRIES {
        let view = replica.view();
        let mut transaction = Transaction::default();
        let mut users = Revocations::of(&view).map_err(Status::internal)?.users;
        users.insert(user.to_owned(), view.revision().0);
        if users.len() > REVOKED_USERS_MAX {
            let message = format!(
                "{REVOKED_USERS_MAX} users are revoked already; `coracle keys replace` revokes all"
            );
            return Err(Status::failure(403, Some(Reason::Forbidden), message));
        }
        put_revocations(&view, users, &mut transaction);
        if replica.propose_to_a_leader(transaction).await?.is_ok() {
            return Ok(());
        }
    }
    Err(overtaken())
}

/// Replaces the keys in one write. That ends every certificate and token of the earlier keys.
pub async fn replace_keys(replica: &Replica, keyring: &Keyring) -> Result<(), Status> {
    for _ in 0..TRIES {
        let view = replica.view();
        let group = replica.status().await.ok_or_else(stopping)?.membership;
        let is_leaving = |member: &MemberRecord| {
            !member.wants.is_full() && group.suffrage(member.id) != Suffrage::Outside
        };
        if let Some(member) = MemberRecord::all(&view).into_iter().find(is_leaving) {
            let message = format!(
                "the removed member {} still receives the log, and would get the new keys; try again",
                member.name
            );
            return Err(Status::failure(409, Some(Reason::Conflict), message));
        }
        let keys = keyring.identity().next_keys().map_err(Status::internal)?;
        let public_keys = Some(keys.public_keys().map_err(Status::internal)?);
        // The record's precondition also orders two replacements.
        let mut transaction = ClusterRecord {
            public_keys,
            ..ClusterRecord::of(&view)
        }
        .update(&view);
        transaction.writes.push(put(KEYS, &keys));
        put_revocations(&view, BTreeMap::new(), &mut transaction);
        if replica.propose_to_a_leader(transaction).await?.is_ok() {
            return Ok(());
        }
    }
    Err(overtaken())
}

fn overtaken() -> Status {
    Status::failure(
        409,
        Some(Reason::Conflict),
        "other clients keep changing the cluster's credentials; try again",
    )
}
