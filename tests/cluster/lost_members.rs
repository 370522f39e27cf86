//! Work that begins just after a member has died, with default settings and under virtual time.

use std::time::Duration;

use coracle::function::Context;
use coracle::{Cluster, ClusterClock};
use coracle_test_targets::needs_wasm_targets;
use serde_json::json;
use tokio::time::timeout;

use crate::sqlite;
use crate::support::claims::{IMAGE, claim, workload};
use crate::support::plugins::{priced, pricing, quote, virtual_cluster};

const PROMISED: Duration = Duration::from_secs(17);

#[tokio::test(start_paused = true)]
async fn a_plugins_update_does_not_wait_for_a_dead_member() {
    for (replicas, dead) in [(1, 1), (3, 1), (3, 3)] {
        let cluster = virtual_cluster(3).await;
        let plugin = pricing(&cluster, priced(1)).replicas(replicas);
        let plugin = plugin.deploy().await.unwrap();
        cluster.member(dead).kill();
        let updated = timeout(PROMISED, plugin.update(priced(2))).await;
        updated.expect("the update ends in time").unwrap();
        assert_eq!(quote(&plugin, 3).await, Ok(6));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_claim_does_not_wait_for_a_dead_member() {
    async fn writer(context: Context) -> std::io::Result<()> {
        context.write("/data/state", "written").await?;
        context.termination().await;
        Ok(())
    }
    for preferred in ["node-2", "node-3"] {
        let builder = Cluster::builder().name("node").function(IMAGE, writer);
        let builder = builder.clock(ClusterClock::Virtual).members(3);
        let cluster = builder.start().await.unwrap();
        let mut deployment = workload("Deployment", 1, "1");
        let term =
            json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [preferred]});
        let preference = json!({"weight": 100, "preference": {"matchExpressions": [term]}});
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["affinity"]["nodeAffinity"] =
            json!({"preferredDuringSchedulingIgnoredDuringExecution": [preference]});
        pod["containers"][0]["ports"] = json!([]);

        cluster.member(3).kill();
        cluster.apply(&claim("4Mi")).await.unwrap();
        cluster.apply(&deployment).await.unwrap();
        let available = cluster.wait_for("deployment/notes", "Available", PROMISED);
        available.await.unwrap();
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_new_database_does_not_wait_for_a_dead_member() {
    let builder = sqlite::builder().name("node").clock(ClusterClock::Virtual);
    let cluster = builder.members(3).start().await.unwrap();
    sqlite::deploy(&cluster, "todo", json!({"spec": {"nodeName": "node-2"}})).await;
    cluster.member(1).kill();
    let created = sqlite::sql(&cluster, "todo", "CREATE TABLE t (a)");
    assert_eq!(timeout(PROMISED, created).await.unwrap(), "");
}
