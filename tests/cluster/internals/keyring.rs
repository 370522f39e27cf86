//! Revocations that a member has not seen yet, and stored ones that cannot be decoded.

use axum::body::Body;
use coracle::{Cluster, ClusterClock};
use coracle_api::{Attributes, ObjectKey, UserInfo, canonical_json};
use coracle_credentials::keyring::{Credential, Holder};
use coracle_engine::{CLUSTERS, MemberRecord, Wants};
use coracle_raft::MemberId;
use coracle_server::http::Trusted;
use coracle_store::{Store, StoreOptions, Transaction, Write};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::Internals as _;
use crate::support::members::members_of;

/// The names of the stored objects.
const KEYS: &str = "keys";
const REVOCATIONS: &str = "revocations";
const NAMESPACES: &str = "GET /api/v1/namespaces";

const REPLACE_KEYS: &str = "POST /coracle/v1/keys/replace";

const REMEDY: &str = "`coracle keys replace`";

/// How a client authenticates.
enum Client {
    Token(String),
    Certificate(Credential),
}

fn administrator_of(cluster: &Cluster) -> Client {
    Client::Token(cluster.token())
}

/// Returns a freshly signed client certificate.
fn certificate(cluster: &Cluster, user: &str) -> Client {
    let server = cluster.server();
    let holder = Holder::User {
        name: user.into(),
        signed_at: server.replica.view().revision(),
    };
    Client::Certificate(Credential::new(&*server.api.keyring().identity(), holder))
}

/// Sends `METHOD PATH`, and returns the body on success or the error message.
async fn send_as(cluster: &Cluster, client: &Client, line: &str) -> Result<Value, String> {
    send_body_as(cluster, client, line, &json!({})).await
}

async fn send_body_as(
    cluster: &Cluster,
    client: &Client,
    line: &str,
    body: &Value,
) -> Result<Value, String> {
    let (method, path) = line.split_once(' ').unwrap();
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json");
    let request = match client {
        Client::Token(token) => request.header("authorization", format!("Bearer {token}")),
        Client::Certificate(credential) => request
            .extension(Trusted(UserInfo::admin("user")))
            .extension(credential.clone()),
    };
    let response = coracle_server::http::router(cluster.server())
        .oneshot(request.body(Body::from(body.to_string())).unwrap())
        .await
        .unwrap();
    let is_success = response.status().is_success();
    let body: Value =
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
    if is_success {
        Ok(body)
    } else {
        Err(body["message"].to_string())
    }
}

async fn damage(cluster: &Cluster, name: &str) {
    let body = json!({"metadata": {"name": name}, "spec": {"users": 7}});
    let put = Write::Put {
        key: ObjectKey::new(CLUSTERS, "", name),
        body: canonical_json(&body).into(),
        attributes: Attributes::new(),
    };
    let transaction = Transaction {
        writes: vec![put],
        ..Transaction::default()
    };
    cluster
        .server()
        .replica
        .propose(transaction)
        .await
        .unwrap()
        .unwrap();
}

/// Revokes a user without the member's keyring learning of it, as on a member that lags behind.
/// Returns the user's certificate, which the member still accepts.
async fn revoke_unnoticed(cluster: &Cluster) -> Client {
    let jane = certificate(cluster, "jane");
    let server = cluster.server();
    // The keyring ignores every view that is older than the last one that it has followed.
    let state = server.replica.view().snapshot();
    let mut ahead = Store::restore(StoreOptions::default(), &state).unwrap();
    ahead.bump(1_000_000);
    server.api.keyring().follow(&ahead.view()).unwrap();

    let admin = administrator_of(cluster);
    send_as(
        cluster,
        &admin,
        "POST /coracle/v1/users/revoke?name=jane&force=true",
    )
    .await
    .unwrap();
    send_as(cluster, &jane, NAMESPACES).await.unwrap();
    jane
}

#[tokio::test(start_paused = true)]
async fn a_delayed_write_does_not_commit_after_the_revocation_of_its_credential() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .allow_faults()
        .start()
        .await
        .unwrap();
    let admin = administrator_of(&cluster);
    let delay = json!({"effect": "delay", "seconds": 1, "verb": "create"});
    send_body_as(&cluster, &admin, "POST /coracle/v1/faults", &delay)
        .await
        .unwrap();
    let jane = revoke_unnoticed(&cluster).await;

    let create = "POST /api/v1/namespaces/default/configmaps";
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    let refusal = send_body_as(&cluster, &jane, create, &map)
        .await
        .unwrap_err();
    assert!(!refusal.contains("already exists"), "{refusal}");
    let get = "GET /api/v1/namespaces/default/configmaps/a";
    let missing = send_as(&cluster, &admin, get).await.unwrap_err();
    assert!(missing.contains("not found"), "{missing}");
}

#[tokio::test]
async fn no_administrative_write_commits_after_the_revocation_of_its_credential() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder()
        .nodes(0)
        .data_dir(directory.path().join("data"))
        .listen(([127, 0, 0, 1], 0).into())
        .start()
        .await
        .unwrap();
    cluster
        .apply("{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}")
        .await
        .unwrap();
    let token = send_as(
        &cluster,
        &administrator_of(&cluster),
        "POST /coracle/v1/tokens",
    )
    .await
    .unwrap();
    let worker = MemberRecord {
        name: "shed".into(),
        wants: Wants::Worker,
        ..MemberRecord::voter(MemberId(2))
    };
    let server = cluster.server();
    let creation = worker.create(&server.replica.view()).unwrap();
    server.replica.propose(creation).await.unwrap().unwrap();
    let jane = revoke_unnoticed(&cluster).await;

    let mut committed = Vec::new();
    let settings = "PUT /coracle/v1/settings";
    let change = json!({"podSecurity": "restricted"});
    let changed = send_body_as(&cluster, &jane, settings, &change).await;
    if changed.is_ok() {
        committed.push(settings);
    }
    let id = token["id"].as_str().unwrap();
    let revoke_token = format!("DELETE /coracle/v1/tokens?id={id}");
    for line in [
        "POST /coracle/v1/tokens",
        revoke_token.as_str(),
        "PUT /coracle/v1/namespaces/default/keyvalues/robot/notes/value?key=a",
        "POST /coracle/v1/members/remove?id=2",
        "POST /coracle/v1/users/revoke?name=joe&force=true",
        REPLACE_KEYS,
    ] {
        if send_as(&cluster, &jane, line).await.is_ok() {
            committed.push(line);
        }
    }
    assert_eq!(committed, [""; 0]);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_revocation_list_refuses_all_certificates_until_the_keys_are_replaced() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .members(3)
        .nodes(0)
        .start()
        .await
        .unwrap();
    let admin = administrator_of(&cluster);
    let jane = certificate(&cluster, "jane");
    send_as(
        &cluster,
        &admin,
        "POST /coracle/v1/users/revoke?name=jane&force=true",
    )
    .await
    .unwrap();
    damage(&cluster, REVOCATIONS).await;
    assert!(
        send_as(&cluster, &jane, NAMESPACES)
            .await
            .unwrap_err()
            .contains(REMEDY)
    );
    assert!(
        members_of(&cluster)
            .await
            .warnings
            .concat()
            .contains(REMEDY)
    );

    // Neither write may start a new list, which would lack Jane.
    let refusal = send_as(&cluster, &admin, "POST /coracle/v1/users/revoke?name=joe")
        .await
        .unwrap_err();
    assert!(refusal.contains(REMEDY), "{refusal}");
    send_as(&cluster, &admin, "POST /coracle/v1/members/remove?id=3")
        .await
        .unwrap();
    assert!(
        send_as(&cluster, &jane, NAMESPACES)
            .await
            .unwrap_err()
            .contains(REMEDY)
    );

    // The replacement is rejected until the removed member has left the Raft group.
    tokio::time::sleep(std::time::Duration::from_mins(1)).await;
    send_as(&cluster, &admin, REPLACE_KEYS).await.unwrap();
    send_as(&cluster, &jane, NAMESPACES).await.unwrap_err();
    send_as(&cluster, &certificate(&cluster, "joe"), NAMESPACES)
        .await
        .unwrap();
    assert_eq!(members_of(&cluster).await.warnings, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_new_keys_invalidate_the_old_credentials() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .start()
        .await
        .unwrap();
    cluster
        .apply("{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}")
        .await
        .unwrap();
    let admin = administrator_of(&cluster);
    let issued = send_as(
        &cluster,
        &admin,
        "POST /api/v1/namespaces/default/serviceaccounts/robot/token",
    )
    .await
    .unwrap();
    let robot = Client::Token(issued["status"]["token"].as_str().unwrap().to_owned());
    let jane = certificate(&cluster, "jane");
    damage(&cluster, KEYS).await;
    for client in [&robot, &jane] {
        assert!(
            send_as(&cluster, client, "GET /api")
                .await
                .unwrap_err()
                .contains(REMEDY)
        );
    }
    send_as(&cluster, &admin, REPLACE_KEYS).await.unwrap();
    send_as(&cluster, &certificate(&cluster, "jane"), NAMESPACES)
        .await
        .unwrap();
}
