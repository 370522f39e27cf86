//! Tests of a shutdown while a runtime is slow to remove its containers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle::{Cluster, ClusterBuilder, ClusterClock};
use coracle_member::start;
use coracle_node::{NodeAgent, NodeConfig};
use coracle_node_driver::node::{NewNode, NodeMessage};
use coracle_runtime::{Connecting, Opening, Runtime, RuntimeCommand, SessionSpec, StreamSpec};
use futures_util::future::BoxFuture;

use super::Internals as _;

/// A runtime that takes a minute to remove its containers.
#[derive(Debug, Default)]
struct Slow {
    is_clean: AtomicBool,
}

impl Runtime for Slow {
    fn command(&self, _command: RuntimeCommand) {}

    fn open(&self, _spec: StreamSpec) -> Connecting {
        Box::pin(std::future::pending())
    }

    fn session(&self, _spec: SessionSpec) -> Opening {
        Box::pin(std::future::pending())
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::time::sleep(Duration::from_mins(1)).await;
            self.is_clean.store(true, Ordering::Relaxed);
        })
    }
}

async fn with_a_slow_runtime(builder: ClusterBuilder) -> (Cluster, Arc<Slow>) {
    let cluster = builder.nodes(0).start().await.unwrap();
    let news = start::node::start_loop(
        &cluster.member_set().process,
        cluster
            .member_set()
            .running
            .write()
            .values_mut()
            .next()
            .unwrap(),
    );
    let slow = Arc::new(Slow::default());
    let agent = NodeAgent::new(
        NodeConfig::new("slow"),
        None,
        cluster.server().api.fork_rng(),
    );
    let joining = NewNode {
        agent,
        runtime: slow.clone(),
        checkpoint_store: None,
    };
    news.send(NodeMessage::Join(Box::new(joining))).unwrap();
    while cluster.member_set().process.nodes.runtime("slow").is_none() {
        tokio::task::yield_now().await;
    }
    (cluster, slow)
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_until_a_slow_runtime_has_removed_its_containers() {
    let (cluster, slow) =
        with_a_slow_runtime(Cluster::builder().clock(ClusterClock::Virtual)).await;
    cluster.shutdown().await.unwrap();
    assert!(slow.is_clean.load(Ordering::Relaxed));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_a_member_whose_stop_was_abandoned() {
    let (cluster, slow) =
        with_a_slow_runtime(Cluster::builder().clock(ClusterClock::Virtual)).await;
    assert!(
        tokio::time::timeout(Duration::from_secs(5), cluster.member(1).stop())
            .await
            .is_err()
    );
    cluster.shutdown().await.unwrap();
    assert!(slow.is_clean.load(Ordering::Relaxed));
}

#[tokio::test]
async fn a_data_directory_is_in_use_until_the_node_has_removed_its_containers() {
    let directory = tempfile::tempdir().unwrap();
    let (cluster, _) = with_a_slow_runtime(Cluster::builder().data_dir(directory.path())).await;
    let mut views = cluster.server().replica.views.clone();
    drop(cluster);
    // The control loop exits after it has closed the log.
    while views.changed().await.is_ok() {}
    let error = Cluster::builder()
        .nodes(0)
        .data_dir(directory.path())
        .start()
        .await
        .unwrap_err();
    assert!(
        error.to_string().ends_with("is in use by another process"),
        "{error}"
    );
}
