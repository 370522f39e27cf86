//! Stored revocations and keys that cannot be decoded.

use axum::body::Body;
use coracle::{Cluster, ClusterClock};
use coracle_api::{Attributes, ObjectKey, UserInfo, canonical_json};
use coracle_credentials::keyring::{Credential, Holder};
use coracle_engine::CLUSTERS;
use coracle_server::http::Trusted;
use coracle_store::{Transaction, Write};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::Internals as _;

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
    Client::Certificate(Credential::new(&*server.api.keyring.identity(), holder))
}

/// Sends `METHOD PATH`, and returns the body on success or the error message.
async fn send_as(cluster: &Cluster, client: &Client, line: &str) -> Result<Value, String> {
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
        .oneshot(request.body(Body::from("{}")).unwrap())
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
    send_as(&cluster, &admin, "POST /coracle/v1/users/revoke?name=jane")
        .await
        .unwrap();
    damage(&cluster, REVOCATIONS).await;
    assert!(
        send_as(&cluster, &jane, NAMESPACES)
            .await
            .unwrap_err()
            .contains(REMEDY)
    );
    assert!(cluster.member_health().warnings.concat().contains(REMEDY));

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
    assert_eq!(cluster.member_health().warnings, [""; 0]);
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
