//! Handlers for the administrative routes: metrics, members, credentials and backups.
//! `routes.rs` has already authorized each request.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::{Reason, Status, UserInfo};
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::Credential;
use coracle_engine::credentials::{ReplaceKeys, RevokeUser, check_user_is_known};
use coracle_engine::membership::role_change::{
    ChangeRole, Promote, check_can_vote, current_member, no_such_member,
};
use coracle_engine::{ClusterRecord, Input, MemberRecord};
use coracle_raft::MemberId;
use coracle_routes::types::{
    FoundMember, Member, MemberList, MemberParameters, MemberStatus, NameParameters,
    NewCredentials, RevocationParameters, SnapshotRequest, StopReport, UserCertificate,
    UserRequest, WorkerStatus,
};
use coracle_store::View;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Response};
use serde_json::json;

use crate::admit;
use crate::http::HttpServer;

/// Users in this group may do everything. Routes that grant equivalent power require this group,
/// regardless of roles.
pub const MASTERS: &str = "system:masters";
/// The maximum length of an image or user name.
const NAME_MAX: usize = 512;
/// The default and maximum lifetime of a user certificate, in days.
const DAYS_DEFAULT: u64 = 365;
const DAYS_MAX: u64 = 3650;
/// How long a scrape waits for the control plane. The other metrics matter most when it is stuck.
const STATISTICS_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

async fn statistics(server: &HttpServer) -> Option<coracle_engine::Statistics> {
    let (reply, statistics) = tokio::sync::oneshot::channel();
    server
        .replica
        .control_loop
        .try_send(coracle_member_handle::inbox::Message::Statistics(reply));
    tokio::time::timeout(STATISTICS_WAIT, statistics)
        .await
        .ok()?
        .ok()
}

pub(super) async fn metrics(server: &HttpServer, parts: &Parts) -> coracle_api::Response {
    let plane = statistics(server).await;
    let peers = server.api.peers.network().map(|network| &network.traffic);
    let mut registry = coracle_member_handle::metrics::Registry::default();
    if let Some(host) = server.api.volume_host() {
        host.register_metrics(&mut registry);
    }
    let view = server.replica.view();
    let text = server
        .metrics
        .text(registry, &server.api.options, &view, plane, peers);
    let text = super::requests::add_ingress_metrics(server, text);
    coracle_member_handle::metrics::negotiate(text, super::accept(&parts.headers).as_deref())
}

/// Admits a joining machine. Returns its `Admission` as JSON.
pub(super) async fn join(server: &HttpServer, application: &[u8]) -> Result<Bytes, Status> {
    let Some(gate) = &server.access.gate else {
        let message = "this cluster cannot have other machines: it is in memory, or its members share a process";
        return Err(Status::bad_request(message));
    };
    let admission = gate.admit(&server.api, application).await?;
    Ok(json!(admission).to_string().into())
}

/// Lists the members, with the status of those that respond.
pub(super) async fn members(server: &HttpServer) -> MemberList {
    let view = server.replica.view();
    let cluster = ClusterRecord::of(&view);
    let members = server.api.member_records().into_iter().map(|record| {
        let level = cluster.levels.get(&record.id).copied();
        member(server, record, level)
    });
    MemberList {
        members: futures_util::future::join_all(members).await,
        feature_level: cluster.feature_level,
    }
}

async fn member(server: &HttpServer, record: MemberRecord, feature_level: Option<u32>) -> Member {
    let report = server.api.peers.report(record.id).await;
    let status = report.as_ref().map(|report| match &report.status {
        Some(raft) => MemberStatus::Raft(raft.clone()),
        None => MemberStatus::Worker(WorkerStatus::default()),
    });
    // A member publishes its token once it has saved the keys.
    let has_keys =
        server.api.peers.network().is_none() || server.api.keyring.trust().has_token_of(record.id);
    Member {
        id: record.id.0,
        name: record.name,
        addresses: record.addresses,
        wants: record.wants,
        has_keys,
        status,
        version: report.map(|report| report.version),
        feature_level,
    }
}

/// Looks for other members at an address that a user gave.
pub(super) async fn discover_member(
    server: &HttpServer,
    address: &str,
) -> Result<FoundMember, Status> {
    let Some(network) = server.api.peers.network() else {
        return Err(Status::bad_request(
            "the members of this cluster share a process, so they need no new addresses",
        ));
    };
    let met = network.discover(address).await.map_err(|error| {
        let advice = match error {
            coracle_peers::DiscoverError::Connect(_) => "the address is HOST:PORT",
            _ => "to join another cluster, stop this member and use an empty data directory",
        };
        Status::bad_request(format!(
            "no other member is found at {address:?}: {error}; {advice}"
        ))
    })?;
    let name = network
        .peer_table
        .named(met)
        .map_or_else(|| format!("member {}", met.0), |(_, name, _)| name);
    Ok(FoundMember { id: met.0, name })
}

pub(super) async fn promote_member(
    server: &HttpServer,
    named: MemberParameters,
    credential: Option<&Credential>,
) -> Result<(), Status> {
    let member = named_id(named)?;
    let change = Promote;
    let promotion = ChangeRole { member, change };
    server.api.update(credential, promotion).await?;
    tracing::info!(member = member.0, "a member is promoted");
    Ok(())
}

pub(super) async fn stop_member(
    server: &HttpServer,
    named: MemberParameters,
    user: &UserInfo,
) -> Result<StopReport, Status> {
    let member = named_member(&server.replica.view(), named)?;
    server.life_cycle.stop_member(&member, user).await
}

pub(super) async fn start_member(
    server: &HttpServer,
    named: MemberParameters,
) -> Result<(), Status> {
    let member = named_member(&server.replica.view(), named)?;
    server.life_cycle.start_member(&member).await
}

pub(super) fn named_member(view: &View, named: MemberParameters) -> Result<MemberRecord, Status> {
    current_member(view, named_id(named)?)
}

fn named_id(named: MemberParameters) -> Result<MemberId, Status> {
    named.id.map(MemberId).ok_or_else(no_such_member)
}

/// Requests that leadership be transferred to the member named in the query.
pub(super) async fn transfer_lead(
    server: &HttpServer,
    named: MemberParameters,
) -> Result<(), Status> {
    let member = named_member(&server.replica.view(), named)?;
    check_can_vote(&member)?;
    let sent = server
        .replica
        .control_loop
        .send(Input::TransferLead(member.id))
        .await;
    sent.then_some(())
        .ok_or_else(|| Status::internal("the member is stopping"))
}

/// Rejects a client that is not in `system:masters`. `because` describes the power that the client
/// would gain.
pub(super) fn check_is_master(client: &UserInfo, because: &str) -> Result<(), Status> {
    if client.is_master() {
        return Ok(());
    }
    let message = format!(
        "forbidden: User {:?} is not in the group {MASTERS:?}, and {because}",
        client.name
    );
    Err(Status::failure(403, Some(Reason::Forbidden), message))
}

/// Signs a certificate for a user.
pub fn sign_user(
    server: &HttpServer,
    client: &UserInfo,
    user_request: &UserRequest,
) -> Result<UserCertificate, Status> {
    let group = user_request.group.as_deref();
    // Otherwise anyone allowed to use this route could make themselves a member of
    // `system:masters`.
    if group.is_some_and(|group| group.starts_with("system:")) {
        check_is_master(
            client,
            "a group that begins with \"system:\" is reserved for the cluster",
        )?;
    }
    let user = user_request.user.as_deref().unwrap_or_default();
    if user.is_empty() || user.len() > NAME_MAX || user.starts_with("system:") {
        let message = format!(
            "a user's name must have 1 to {NAME_MAX} bytes and may not begin with \"system:\""
        );
        return Err(Status::bad_request(message));
    }
    let days = user_request.days.unwrap_or(DAYS_DEFAULT);
    if !(1..=DAYS_MAX).contains(&days) {
        return Err(Status::bad_request(format!(
            "a certificate must be valid for 1 to {DAYS_MAX} days"
        )));
    }
    let request = user_request.request.as_deref().unwrap_or_default();
    let signed = server
        .api
        .keyring
        .identity()
        .ca
        .sign_user(
            request,
            user,
            group,
            days as i64,
            server.replica.view().revision(),
        )
        .map_err(|error| {
            Status::bad_request(format!("the certificate request cannot be signed: {error}"))
        })?;
    tracing::info!(user, group, "a certificate was signed");
    Ok(UserCertificate {
        certificate: signed.certificate,
        expires: signed.expires.rfc3339(),
    })
}

pub(super) async fn revoke_user(
    server: &HttpServer,
    client: &UserInfo,
    user: RevocationParameters,
    credential: Option<&Credential>,
) -> Result<(), Status> {
    let name = name(NameParameters { name: user.name })?;
    if user.force != Some(true) {
        check_user_is_known(&server.replica.view(), &name)?;
    }
    let revocation = RevokeUser { user: name.clone() };
    server.api.update(credential, revocation).await?;
    tracing::info!(
        user = name,
        by = client.name,
        "a user's certificates are revoked"
    );
    Ok(())
}

/// Rotates the cluster's keys. The response contains this member's new token, because the rotation
/// invalidates the client's own credential.
pub(super) async fn replace_keys(
    server: &HttpServer,
    client: &UserInfo,
    credential: Option<&Credential>,
) -> Result<NewCredentials, Status> {
    if server.access.is_envtest {
        return Err(Status::bad_request(
            "the test suite has supplied this server's keys, so they cannot be replaced",
        ));
    }
    let generate = Identity::next_keys;
    let replacement = ReplaceKeys { generate };
    server.api.update(credential, replacement).await?;
    tracing::warn!(user = client.name, "the cluster's keys are replaced");
    // The keys are already replaced, so ignore a failure here. The member's background task
    // retries.
    let _ = server.api.token_publisher(server.origin.id).publish().await;
    admit::sweep(&server.api).await;
    let identity = server.api.keyring.identity();
    Ok(NewCredentials {
        ca_certificate: identity.ca.certificate.clone(),
        token: identity.token.clone(),
    })
}

/// Streams a backup.
pub(super) async fn snapshot(
    server: &Arc<HttpServer>,
    user: &UserInfo,
    request: SnapshotRequest,
) -> Result<Response<Body>, Status> {
    let backup = server.saver().stream(request).await?;
    tracing::info!(user = user.name, "a backup is saved");
    let mut response = Response::new(Body::from_stream(backup.chunks));
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    Ok(response)
}

pub(super) fn name(parameters: NameParameters) -> Result<String, Status> {
    let name = parameters.name;
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(Status::bad_request(format!(
            "the query must have a name of 1 to {NAME_MAX} bytes"
        )));
    }
    Ok(name)
}
