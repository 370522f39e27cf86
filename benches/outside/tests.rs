//! The tests of the crate that `scripts/bench-outside.sh` builds.

use std::time::Duration;

use coracle::testing::Script;
use coracle::{Cluster, ClusterBuilder, ClusterClock};
use k8s_openapi::api::core::v1::Pod;

const HELLO: &[u8] = include_bytes!("../hello.wasm");
const CHATTY: &[u8] = include_bytes!("../chatty.wasm");

fn virtual_cluster() -> ClusterBuilder {
    Cluster::builder().clock(ClusterClock::Virtual)
}

async fn pods(cluster: &Cluster) -> Vec<Pod> {
    kube::Api::<Pod>::default_namespaced(cluster.client())
        .list(&Default::default())
        .await
        .unwrap()
        .items
}

/// Runs one pod of the tour's server on each member.
async fn hello(builder: ClusterBuilder, members: u64) {
    let cluster = builder
        .members(members)
        .nodes(1)
        .image("hello", HELLO)
        .start()
        .await
        .unwrap();
    let set =
        "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: hello}, spec: {selector: {matchLabels: {app: hello}},
        template: {metadata: {labels: {app: hello}}, spec: {containers: [{name: hello, image: hello}]}}}}";
    cluster.apply(set).await.unwrap();
    let ready = format!("numberReady={members}");
    cluster
        .wait_for("daemonset/hello", ready.as_str(), Duration::from_mins(5))
        .await
        .unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_hour() {
    let cluster = virtual_cluster().members(3).start().await.unwrap();
    tokio::time::sleep(Duration::from_hours(1)).await;
    cluster
        .apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: late}}")
        .await
        .unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_hour_with_nodes() {
    let cluster = virtual_cluster()
        .members(3)
        .fake_nodes(2)
        .start()
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_hours(1)).await;
    cluster
        .wait_for("node/fake-1", "Ready", Duration::ZERO)
        .await
        .unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn hello_on_one() {
    hello(virtual_cluster(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn hello_on_three() {
    hello(virtual_cluster(), 3).await;
}

#[tokio::test(start_paused = true)]
async fn chatty_on_three() {
    let builder = virtual_cluster().members(3).nodes(1);
    let cluster = builder.image("chatty", CHATTY).start().await.unwrap();
    let manifest = "
{apiVersion: v1, kind: Service, metadata: {name: chatty}, spec: {clusterIP: None, selector: {app: chatty}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: chatty}, spec: {serviceName: chatty, replicas: 3,
  podManagementPolicy: Parallel, selector: {matchLabels: {app: chatty}},
  template: {metadata: {labels: {app: chatty}}, spec: {containers: [{name: main, image: chatty}]}}}}";
    cluster.apply(manifest).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let pods = kube::Api::<Pod>::default_namespaced(cluster.client());
    let log = pods.logs("chatty-0", &Default::default()).await.unwrap();
    assert_eq!(log.matches("heartbeat 250\n").count(), 3, "{log}");
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn hello_in_real_time() {
    hello(Cluster::builder(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn crash_loop() {
    let script = Script::exits(Duration::from_secs(1), 1);
    let cluster = virtual_cluster()
        .fake_nodes(1)
        .script("broken", script)
        .start()
        .await
        .unwrap();
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: broken}, spec: {containers: [{name: c, image: broken}]}}";
    cluster.apply(pod).await.unwrap();
    tokio::time::sleep(Duration::from_hours(1)).await;
    let status = pods(&cluster).await.remove(0).status.unwrap();
    assert!(status.container_statuses.unwrap()[0].restart_count > 10);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn start_and_stop() {
    virtual_cluster()
        .start()
        .await
        .unwrap()
        .shutdown()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn hundred_starts() {
    for _ in 0..100 {
        virtual_cluster()
            .start()
            .await
            .unwrap()
            .shutdown()
            .await
            .unwrap();
    }
}
