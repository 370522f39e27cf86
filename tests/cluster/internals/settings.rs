//! Cluster-wide settings that cannot be decoded.

use coracle::{Cluster, ClusterClock};
use coracle_api::cluster::settings::ClusterSettings;
use coracle_api::{Attributes, canonical_json};
use coracle_engine::settings::ChangeSettings;
use coracle_store::{Transaction, Write};
use serde_json::json;

use super::Internals as _;
use crate::support::members::members_of;

#[tokio::test(start_paused = true)]
async fn unreadable_settings_admit_no_privileged_pod_until_they_are_set_again() {
    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p},
        spec: {hostNetwork: true, containers: [{name: c, image: i}]}}";
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .start()
        .await
        .unwrap();
    let server = cluster.server();
    let body = json!({"metadata": {"name": "cluster"}, "spec": {"podSecurity": "baseline", "nodeGraceSeconds": "x"}});
    let key = ClusterSettings::key();
    let put = Write::Put {
        key,
        body: canonical_json(&body).into(),
        attributes: Attributes::new(),
    };
    server
        .replica
        .propose(Transaction {
            writes: vec![put],
            ..Transaction::default()
        })
        .await
        .unwrap()
        .unwrap();

    let refusal = cluster.apply(POD).await.unwrap_err().to_string();
    assert!(refusal.contains("violates PodSecurity"), "{refusal}");
    assert!(
        members_of(&cluster)
            .await
            .warnings
            .concat()
            .contains("`coracle settings`")
    );
    let change = ChangeSettings::parse(br#"{"podSecurity": "privileged"}"#).unwrap();
    server.replica.update(change).await.unwrap();
    cluster.apply(POD).await.unwrap();
    assert_eq!(members_of(&cluster).await.warnings, [""; 0]);
}
