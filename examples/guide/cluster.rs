//! tests/cluster.rs: single tests with chosen faults.

use std::time::Duration;

use coracle::{Cluster, ClusterBuilder, ClusterClock, ClusterResult, Condition, Fault, Script};
use kube::CustomResourceExt as _;

const SHOP: &str =
    "{apiVersion: example.com/v1, kind: Database, metadata: {name: shop}, spec: {image: postgres}}";
const MINUTE: Duration = Duration::from_mins(1);

fn builder() -> ClusterBuilder {
    Cluster::builder()
        .clock(ClusterClock::Virtual)
        .seed(1)
        .fake_nodes(2)
        .crd(databases::Database::crd())
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_repeated_and_a_second_reconcile_changes_nothing() -> ClusterResult<()> {
    let cluster = builder().start().await?;
    let operator = cluster.controller("operator", databases::run);
    operator.inject(
        Fault::error(500)
            .verb("patch")
            .resource("statefulsets")
            .times(2),
    )?;
    cluster.apply(SHOP).await?;
    operator.until_quiet(MINUTE).await?;
    assert_eq!(
        operator.take_requests().last().unwrap().to_string(),
        "patch statefulsets shop: 201"
    );

    operator.restart();
    operator.until_quiet(MINUTE).await?;
    assert!(
        operator
            .take_requests()
            .iter()
            .all(|request| !request.has_changed)
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_comes_back_after_a_crash() -> ClusterResult<()> {
    let cluster = builder()
        .script("postgres", Script::ready_after(5 * MINUTE))
        .start()
        .await?;
    let _operator = cluster.controller("operator", databases::run);
    cluster.apply(SHOP).await?;
    cluster
        .wait_for("statefulset/shop", "availableReplicas=1", 6 * MINUTE)
        .await?;
    let crashed = tokio::time::Instant::now();
    cluster.crash_pod("shop-0")?;
    cluster
        .wait_for("statefulset/shop", "availableReplicas=0", MINUTE)
        .await?;
    cluster
        .wait_for("pod/shop-0", Condition::Ready, 6 * MINUTE)
        .await?;
    assert!(crashed.elapsed() >= 5 * MINUTE);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_operator_outlives_a_partition_and_the_loss_of_its_member() -> ClusterResult<()> {
    let cluster = builder().members(3).start().await?;
    let _operator = cluster.controller("operator", databases::run);
    cluster.partition(2, 3);
    cluster.member(1).kill(); // no majority is left
    tokio::time::sleep(MINUTE).await;
    cluster.repair(2, 3);
    tokio::time::sleep(MINUTE).await;
    cluster.apply(SHOP).await?;
    cluster
        .wait_for("pod/shop-0", Condition::Ready, 2 * MINUTE)
        .await
}
