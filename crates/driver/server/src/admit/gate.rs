//! Admits machines: checks the token, lists the new member, and sends it its credentials.

use coracle_api::{Reason, Status};
use coracle_engine::MemberRecord;
use coracle_engine::membership::admission::{Admit, Admitted};
use coracle_member_handle::member_file::WorkerCertificates;
use coracle_peers::credentials;
use coracle_peers::join::{Admission, Application, Grant};
use rcgen::{CertificateSigningRequestParams, PublicKey};
use tokio::sync::Semaphore;

use crate::api_server::ApiServer;

/// The maximum number of concurrent join requests. It is low because unauthenticated clients can
/// send them.
const APPLICATIONS_MAX: usize = 8;

/// Admits new members.
#[derive(Debug)]
pub struct Gate {
    permits: Semaphore,
}

impl Default for Gate {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(APPLICATIONS_MAX),
        }
    }
}

impl Gate {
    /// Admits a machine, or returns the reason for rejecting it.
    pub async fn admit(&self, api: &ApiServer, application: &[u8]) -> Result<Admission, Status> {
        let busy = || {
            Status::failure(
                429,
                Some(Reason::TooManyRequests),
                "too many machines join at once; try again",
            )
        };
        let _permit = self.permits.try_acquire().map_err(|_| busy())?;
        let application: Application = serde_json::from_slice(application)
            .map_err(|error| Status::bad_request(error.to_string()))?;
        // Validate first, so that an invalid request does not use up a token.
        let key = check(&application)?;
        let unresponsive = MemberRecord::all(&api.replica.view())
            .into_iter()
            .map(|record| record.id)
            .filter(|id| api.peers.is_member_unresponsive(*id))
            .collect();
        let admit = Admit {
            credential: application.credential,
            name: application.name,
            addresses: application.addresses,
            identity: credentials::identity(&key),
            is_worker: application.worker,
            unresponsive,
        };
        let Admitted {
            record,
            keys: identity,
        } = api.update(None, admit).await?;
        tracing::info!(
            member = record.id.0,
            name = record.name,
            "a machine joins the cluster"
        );
        // A worker never receives the cluster's keys, so its certificate is signed here.
        let grant = if application.worker {
            let certificates = WorkerCertificates {
                own: credentials::sign(record.id, &identity.peer_ca, &key)
                    .map_err(Status::internal)?,
                peer_ca: identity.peer_ca.certificate.clone(),
                ca: identity.ca.certificate.clone(),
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

/// Validates a join request and returns its public key.
fn check(application: &Application) -> Result<PublicKey, Status> {
    coracle_peers::presence::check_addresses(&application.addresses)?;
    if !coracle_api::selector::is_dns_subdomain(&application.name) {
        return Err(Status::bad_request(format!(
            "{:?} cannot be the name of a node",
            application.name
        )));
    }
    let request = CertificateSigningRequestParams::from_pem(&application.request);
    Ok(request
        .map_err(|error| Status::bad_request(format!("the machine's key is unusable: {error}")))?
        .public_key)
}
