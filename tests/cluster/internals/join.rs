//! Interrupted joins, handwritten tokens, and the thousandth join.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle::{Cluster, ClusterBuilder};
use coracle_api::resources::SECRETS;
use coracle_api::{Attributes, ObjectKey, Status, canonical_json};
use coracle_credentials::tls;
use coracle_disk::DataDirectory;
use coracle_engine::{MEMBERS, MEMBERS_MAX, MemberRecord, Wants};
use coracle_peers::credentials::member_key;
use coracle_peers::join::Application;
use coracle_raft::MemberId;
use coracle_server::admit::Gate;
use coracle_store::{Transaction, Write};
use rcgen::KeyPair;
use serde_json::json;
use tempfile::TempDir;

use super::Internals as _;

const TIMEOUT: Duration = Duration::from_mins(2);

const SECRET: &str = "0123456789abcdef";

fn machine(directory: &TempDir, name: &str) -> ClusterBuilder {
    Cluster::builder()
        .nodes(0)
        .name(name)
        .data_dir(directory.path().join(name))
        .listen(([127, 0, 0, 1], 0).into())
}

fn credential_of(token: &str) -> &str {
    token.split_once("::").unwrap().1
}

/// Sends the request of a joining worker, and does not act on the response.
async fn apply(cluster: &Cluster, credential: &str, key: &KeyPair) -> Result<MemberId, Status> {
    let application = Application {
        credential: credential.into(),
        name: "shed".into(),
        addresses: Vec::new(),
        request: rcgen::CertificateParams::default()
            .serialize_request(key)
            .unwrap()
            .pem()
            .unwrap(),
        worker: true,
    };
    let body = serde_json::to_vec(&application).unwrap();
    let server = cluster.server();
    let admission = Gate::default().admit(&server.api, &body).await?;
    Ok(admission.id)
}

async fn apply_as_new_machine(cluster: &Cluster, credential: &str) -> Result<MemberId, Status> {
    apply(cluster, credential, &tls::new_key().unwrap()).await
}

async fn write(cluster: &Cluster, writes: Vec<Write>) {
    let transaction = Transaction {
        writes,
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

/// Returns the Secret of a non-expiring token, with these additional fields.
fn token_secret(id: &str, fields: &[(&str, &str)]) -> Write {
    let usual = [
        ("token-id", id),
        ("usage-coracle-join", "true"),
        ("expiration", "2200-01-01T00:00:00Z"),
    ];
    let name = format!("bootstrap-token-{id}");
    let mut secret = json!({
        "metadata": {"name": name, "namespace": "kube-system", "uid": id},
        "type": "bootstrap.kubernetes.io/token",
    });
    for (field, value) in usual.iter().chain(fields) {
        secret["data"][*field] = STANDARD.encode(value).into();
    }
    let key = ObjectKey::new(SECRETS, "kube-system", &name);
    Write::Put {
        key,
        body: canonical_json(&secret).into(),
        attributes: Attributes::new(),
    }
}

/// The writes that add these members to the list.
fn records(cluster: &Cluster, ids: impl Iterator<Item = usize>, wants: Wants) -> Vec<Write> {
    let view = cluster.server().replica.view();
    let record = |id| MemberRecord {
        wants,
        ..MemberRecord::voter(MemberId(id as u64))
    };
    ids.flat_map(|id| record(id).create(&view).unwrap().writes)
        .collect()
}

#[tokio::test]
async fn after_an_interrupted_join_a_single_use_token_admits_the_same_machine_and_no_other() {
    let directory = tempfile::tempdir().unwrap();
    let desk = machine(&directory, "desk").start().await.unwrap();
    let token = desk.worker_token(TIMEOUT).await.unwrap();
    let key =
        member_key(&DataDirectory::open(&directory.path().join("shed"), None).unwrap()).unwrap();
    let id = apply(&desk, credential_of(&token), &key).await.unwrap();

    let refusal = apply_as_new_machine(&desk, credential_of(&token))
        .await
        .unwrap_err();
    assert!(refusal.message.contains("it has no uses left"), "{refusal}");
    let joining = machine(&directory, "shed")
        .join(desk.address().unwrap().to_string(), token)
        .worker();
    let shed = joining.start().await.unwrap();
    assert_eq!(shed.members(), [id.0]);
    shed.shutdown().await.unwrap();
    desk.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_token_that_lacks_its_secret_or_cannot_be_read_admits_no_machine() {
    let directory = tempfile::tempdir().unwrap();
    let desk = machine(&directory, "desk").start().await.unwrap();
    let secret = ("token-secret", SECRET);
    let tokens = vec![
        token_secret("sound1", &[secret]),
        token_secret("secret", &[]),
        token_secret("number", &[secret, ("coracle-uses-left", "-1")]),
        token_secret("member", &[secret, ("coracle-member", "77")]),
    ];
    write(&desk, tokens).await;
    let mut admitted = Vec::new();
    for (id, secret) in [
        ("sound1", SECRET),
        ("secret", ""),
        ("number", SECRET),
        ("member", SECRET),
    ] {
        if apply_as_new_machine(&desk, &format!("{id}.{secret}"))
            .await
            .is_ok()
        {
            admitted.push(id);
        }
    }
    assert_eq!(admitted, ["sound1"]);
    desk.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_thousand_spent_tokens_leave_room_for_a_new_one() {
    let directory = tempfile::tempdir().unwrap();
    let desk = machine(&directory, "desk").start().await.unwrap();
    let spent = |number| {
        token_secret(
            &format!("{number:06}"),
            &[("token-secret", SECRET), ("coracle-uses-left", "0")],
        )
    };
    write(&desk, (0..1000).map(spent).collect()).await;
    let token = desk.worker_token(TIMEOUT).await.unwrap();
    apply_as_new_machine(&desk, credential_of(&token))
        .await
        .unwrap();
    desk.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_machine_joins_after_any_number_of_removals_and_gets_an_unused_id() {
    let directory = tempfile::tempdir().unwrap();
    let desk = machine(&directory, "desk").start().await.unwrap();
    let last_id = MEMBERS_MAX + 200;
    write(&desk, records(&desk, 2..=last_id, Wants::Removed)).await;

    let token = desk.worker_token(TIMEOUT).await.unwrap();
    let joining = machine(&directory, "shed")
        .join(desk.address().unwrap().to_string(), token)
        .worker();
    let shed = joining.start().await.unwrap();
    assert_eq!(shed.members(), [last_id as u64 + 1]);
    let mut views = desk.server().replica.views.clone();
    let shrunk = views.wait_for(|view| view.count(&MEMBERS, None) == 1002);
    let has_shrunk = tokio::time::timeout(TIMEOUT, shrunk).await.is_ok();
    assert!(
        has_shrunk,
        "the list keeps both members and the last 1,000 removed ones"
    );
    shed.shutdown().await.unwrap();
    desk.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_join_that_a_full_cluster_refuses_does_not_spend_the_token() {
    let directory = tempfile::tempdir().unwrap();
    let desk = machine(&directory, "desk").start().await.unwrap();
    let token = desk.worker_token(TIMEOUT).await.unwrap();
    let removal = records(&desk, 2..3, Wants::Removed);
    write(&desk, records(&desk, 2..=MEMBERS_MAX, Wants::Worker)).await;
    let refusal = apply_as_new_machine(&desk, credential_of(&token))
        .await
        .unwrap_err();
    assert_eq!(refusal.code, 403, "{refusal}");

    write(&desk, removal).await;
    apply_as_new_machine(&desk, credential_of(&token))
        .await
        .unwrap();
    desk.shutdown().await.unwrap();
}
