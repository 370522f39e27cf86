//! The routes that predict and request the removal of a member.

use std::time::Duration;

use coracle_api::{ObjectKey, Reason, Status};
use coracle_credentials::keyring::Credential;
use coracle_engine::member_controller::KeptVersion;
use coracle_engine::membership::removal::{Departure, RemovalRisks, Remove};
use coracle_engine::membership::role_change::{ChangeRole, current_member};
use coracle_engine::worker::secrets_of;
use coracle_engine::{ClusterRecord, MemberRecord, Wants};
use coracle_peers::removal::until_node_is_deleted;
use coracle_raft::MemberId;
use coracle_routes::types::{MemberParameters, Removal, RemovalForecast, RemovalParameters};
use coracle_store::View;
use futures_util::future::join_all;

use super::admin::named_member;
use super::{HttpServer, kept};
use crate::admit;

/// How long a request waits for a departure, beyond the grace period of the member's pods.
const DEPARTURE_WAIT: Duration = Duration::from_secs(90);

pub(super) async fn forecast(
    server: &HttpServer,
    named: MemberParameters,
) -> Result<RemovalForecast, Status> {
    let member = named_member(&server.replica.view(), named)?;
    let silent = silent_members(server).await;
    Ok(RemovalForecast {
        is_running: !silent.contains(&member.id),
        kept_files: kept_files(server, &member).await?,
        risks: RemovalRisks::of(&server.replica.view(), &member.name, &silent),
    })
}

/// Returns the members from which this cluster will hear nothing. After a recovery, a worker that
/// has stayed with the other cluster still answers, but confirms the end of no pod here.
async fn silent_members(server: &HttpServer) -> Vec<MemberId> {
    let own = &ClusterRecord::of(&server.replica.view()).incarnation;
    let probe = |id| async move {
        let report = server.api.peers.report(id).await;
        let takes_part = report.is_some_and(|it| it.incarnation.is_none_or(|named| named == *own));
        (!takes_part).then_some(id)
    };
    let records = server.api.member_records();
    let probes: Vec<_> = records.iter().map(|record| probe(record.id)).collect();
    join_all(probes).await.into_iter().flatten().collect()
}

async fn kept_files(server: &HttpServer, member: &MemberRecord) -> Result<Vec<String>, Status> {
    let mut versions = Box::pin(kept::inventory(&server.api)).await?.versions;
    versions.retain(|version| version.needed_nodes.contains(&member.name));
    Ok(versions.iter().map(KeptVersion::describe).collect())
}

/// Removes a member, and waits for its departure and for the deletion of its node and its pods.
pub(super) async fn remove(
    server: &HttpServer,
    RemovalParameters { id, force }: RemovalParameters,
    client: Option<&Credential>,
) -> Result<Removal, Status> {
    let own = client.and_then(|credential| server.api.keyring.trust().member_of(credential));
    // Take the view before the removal, while it is certain to still contain the member's pods.
    let before = server.replica.view();
    let member = named_member(&before, MemberParameters { id })?;
    let mut secrets = Vec::new();
    if member.wants == Wants::Worker {
        let used = secrets_of(&before, &member.name);
        secrets.extend(
            used.iter()
                .map(|key| format!("{}/{}", key.namespace, key.name)),
        );
    }
    let grace = RemovalRisks::of(&before, &member.name, &[]).grace_seconds;
    drop(before);
    let accepts_losses = force.as_deref() == Some("true");
    if !accepts_losses && let Some(files) = kept_files(server, &member).await?.first() {
        let name = &member.name;
        return Err(conflict(format!(
            "nothing was done, because kept files would leave the cluster with {name}: {files}"
        )));
    }
    let remove = ChangeRole {
        member: member.id,
        change: Remove {
            silent: silent_members(server).await,
            accepts_losses,
        },
    };
    server.api.update(client, remove).await?;
    tracing::info!(member = member.id.0, "a member is being removed");
    let limit = Duration::from_secs(grace.unwrap_or_default()) + DEPARTURE_WAIT;
    until_departed(server, &member, limit).await?;
    let is_node_deleted = until_node_is_deleted(&server.replica, &member.name).await;
    Ok(Removal {
        has_keys: server.api.peers.network().is_some() && member.wants.is_full(),
        is_node_deleted,
        revoked_tokens: admit::sweep(&server.api).await,
        revokes_client: own == Some(member.id),
        secrets,
    })
}

async fn until_departed(
    server: &HttpServer,
    member: &MemberRecord,
    limit: Duration,
) -> Result<(), Status> {
    let mut views = server.replica.views.clone();
    let is_over = |view: &View| matches!(Departure::find(view, member.id), Ok(None));
    let waiting = async { views.wait_for(is_over).await.is_ok() };
    let is_serving = tokio::time::timeout(limit, waiting).await.unwrap_or(true);
    let view = views.borrow().clone();
    let name = &member.name;
    let Some(departure) = Departure::find(&view, member.id)? else {
        return match current_member(&view, member.id) {
            Ok(_) => Err(conflict(format!("the removal of {name} was canceled"))),
            Err(_) => Ok(()),
        };
    };
    let pods = departure.awaited_pods(&view, name);
    let message = match (pods.first(), departure.blocking_data(&view, name)) {
        (Some(pod), _) if is_serving => {
            let ObjectKey {
                namespace,
                name: pod,
                ..
            } = pod.key();
            format!(
                "{name} is not removed yet, because it has not confirmed the end of the pod {namespace}/{pod}, which may be saving data. \
                 The removal goes on once it does. If the machine is off, force the removal; if it is no longer yours, run: kubectl delete pod {pod} -n {namespace} --force"
            )
        }
        (None, Some(data)) if is_serving => format!(
            "{name} is not removed yet, because {data} still needs it; see its Events. The removal goes on by itself"
        ),
        _ => format!("the removal of {name} has not ended yet, and goes on by itself"),
    };
    Err(Status::failure(504, Some(Reason::Timeout), message))
}

fn conflict(message: String) -> Status {
    Status::failure(409, Some(Reason::Conflict), message)
}
