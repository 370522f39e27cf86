//! Admits machines: checks the token, lists the new member, and sends it its credentials.

use std::sync::Arc;

use coracle_api::resources::NODES;
use coracle_api::{ObjectKey, Reason, Status};
use coracle_credentials::identity::Identity;
use coracle_engine::{MEMBERS_MAX, MemberRecord, Wants};
use coracle_peers::credentials;
use coracle_peers::join::{Admission, Application, Grant};
use coracle_raft::MemberId;
use coracle_replica::member_file::WorkerCertificates;
use coracle_replica::replica::Replica;
use coracle_store::{Transaction, View};
use rcgen::{CertificateSigningRequestParams, PublicKey};
use tokio::sync::Semaphore;

use super::token::Presented;
use crate::api_server::ApiServer;

/// The most concurrent applications. Unauthenticated clients can send them.
const APPLICATIONS_MAX: usize = 8;
/// The attempts to add a member while other machines join.
const TRIES: u32 = 20;

/// Admits new members.
#[derive(Debug)]
pub struct Gate {
    room: Semaphore,
}

impl Default for Gate {
    fn default() -> Self {
        Self {
            room: Semaphore::new(APPLICATIONS_MAX),
        }
    }
}

impl Gate {
    /// Lets a machine in, or says why not.
    pub async fn admit(&self, api: &ApiServer, asked: &[u8]) -> Result<Admission, Status> {
        let busy = || {
            Status::failure(
                429,
                Some(Reason::TooManyRequests),
                "too many machines join at once; try again",
            )
        };
        let _room = self.room.try_acquire().map_err(|_| busy())?;
        let asked: Application = serde_json::from_slice(asked)
            .map_err(|error| Status::bad_request(error.to_string()))?;
        // An invalid application must not spend a token.
        let key = check(&asked)?;
        api.replica.read().await?;
        let Listed { record, identity } = list(api, &asked, &credentials::identity(&key)).await?;
        tracing::info!(
            member = record.id.0,
            name = record.name,
            "a machine joins the cluster"
        );
        let grant = if asked.worker {
            let certificates = WorkerCertificates {
                own: credentials::sign(record.id, &identity.peer_authority, &key)
                    .map_err(Status::internal)?,
                peer_authority: identity.peer_authority.certificate.clone(),
                authority: identity.authority.certificate.clone(),
                short_name: identity.short_name(),
            };
            Grant::Worker {
                certificates,
                pod_range: identity.pod_range,
            }
        } else {
            Grant::Full(identity.shared_files())
        };
        Ok(Admission {
            id: record.id,
            name: record.name,
            members: MemberRecord::all(&api.replica.view()),
            grant,
        })
    }
}

/// The public key of a valid application.
fn check(asked: &Application) -> Result<PublicKey, Status> {
    coracle_peers::presence::check_addresses(&asked.addresses)?;
    if !coracle_api::selector::is_dns_subdomain(&asked.name) {
        return Err(Status::bad_request(format!(
            "{:?} cannot be the name of a node",
            asked.name
        )));
    }
    let request = CertificateSigningRequestParams::from_pem(&asked.request);
    Ok(request
        .map_err(|error| Status::bad_request(format!("the machine's key is unusable: {error}")))?
        .public_key)
}

/// A machine that is in the member list.
struct Listed {
    record: MemberRecord,
    /// The cluster's keys at that time. Those of a later replacement must not go to the holder of
    /// an earlier token.
    identity: Arc<Identity>,
}

/// Adds the machine with this key fingerprint to the member list, and counts the use of its token
/// in the same write.
async fn list(api: &ApiServer, asked: &Application, fingerprint: &str) -> Result<Listed, Status> {
    let replica = &*api.replica;
    for _ in 0..TRIES {
        let trust = api.keyring.trust();
        let view = replica.view();
        trust.check_keys()?;
        // The keyring follows the state just before the view does. The token's check needs both at
        // the same revocation.
        if trust.has_revocations_of(&view) {
            let (record, mut transaction) = prepare(api, &view, asked, fingerprint)?;
            transaction.preconditions.push(trust.no_newer_revocation());
            if transaction.writes.is_empty() || replica.propose(transaction).await?.is_ok() {
                return Ok(Listed {
                    record,
                    identity: Arc::clone(&trust.identity),
                });
            }
        }
        newer(replica, &view).await;
    }
    Err(Status::failure(
        503,
        Some(Reason::ServiceUnavailable),
        "too many machines join at once; try again",
    ))
}

/// The machine's record, and the writes that its join still needs. A machine that repeats its join
/// gets the same record.
fn prepare(
    api: &ApiServer,
    view: &View,
    asked: &Application,
    fingerprint: &str,
) -> Result<(MemberRecord, Transaction), Status> {
    let token = Presented::check(api, view, &asked.credential, asked.worker)?;
    let mut members = MemberRecord::all(view);
    members.retain(|record| record.wants != Wants::Removed);
    if let Some(record) = members.iter().find(|record| record.identity == fingerprint) {
        if record.wants.is_full() == asked.worker {
            let message = "this machine has joined in another role; remove that member first";
            return Err(Status::failure(409, Some(Reason::Conflict), message));
        }
        return Ok((record.clone(), token.spend(record.id)?));
    }

    let id = MemberRecord::next_id(view);
    let mut transaction = token.spend(id)?;
    // A worker must not get the pods of a node that has no member, such as a fake one.
    let is_taken = |name: &str| {
        members.iter().any(|record| record.name == name)
            || (asked.worker && view.object(&ObjectKey::new(NODES, "", name)).is_some())
    };
    let record = MemberRecord {
        id,
        name: free_name(&asked.name, id, is_taken),
        addresses: asked.addresses.clone(),
        wants: if asked.worker {
            Wants::Worker
        } else {
            Wants::Auto
        },
        identity: fingerprint.to_owned(),
    };
    let Some(creation) = record.create(view) else {
        let message = format!(
            "the cluster has {MEMBERS_MAX} members; make room with `coracle members remove`"
        );
        return Err(Status::failure(403, Some(Reason::Forbidden), message));
    };
    transaction.preconditions.extend(creation.preconditions);
    transaction.writes.extend(creation.writes);
    Ok((record, transaction))
}

/// Waits until the view shows a concurrent change.
async fn newer(replica: &Replica, before: &View) {
    let mut views = replica.views.clone();
    let seen = views.wait_for(|view| view.revision() > before.revision());
    let _ = tokio::time::timeout(std::time::Duration::from_secs(1), seen).await;
}

/// The name that is asked for; with the member's id where another has it, as when several share a
/// machine.
fn free_name(asked: &str, id: MemberId, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = asked.to_owned();
    while is_taken(&name) {
        name = format!("{name}-{}", id.0);
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_share_a_machine_have_names_of_their_own() {
        let free = |asked, id| {
            free_name(asked, MemberId(id), |name| {
                ["laptop", "laptop-4"].contains(&name)
            })
        };
        assert_eq!(
            [free("desk", 3), free("laptop", 3), free("laptop", 4)],
            ["desk", "laptop-3", "laptop-4-4"]
        );
    }
}
