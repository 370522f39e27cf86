//! tests/cluster.rs: tests that choose their own faults.

use std::time::Duration;

use coracle::testing::{Fault, Script};
use coracle::{Cluster, ClusterBuilder, ClusterClock, ClusterResult, Condition};
use databases::Database;
use kube::CustomResourceExt as _;
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_mins(1);

const SHOP: &str = "
apiVersion: example.com/v1
kind: Database
metadata:
  name: shop
spec:
  image: postgres
";

fn builder() -> ClusterBuilder {
    Cluster::builder()
        .clock(ClusterClock::Virtual)
        .seed(1)
        .fake_nodes(2)
        .crd(Database::crd())
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_repeated_and_a_second_reconcile_changes_nothing() -> ClusterResult<()> {
    let cluster = builder().start().await?;
    let operator = cluster.controller("operator", databases::run);

    // The first two patches of the StatefulSet fail, so the operator has to retry.
    let server_error = Fault::error(500).verb("patch").resource("statefulsets");
    operator.inject(server_error.times(2))?;
    cluster.apply(SHOP).await?;
    operator.until_quiet(MINUTE).await?;

    let requests = operator.take_requests();
    let last_request = requests.last().unwrap();
    assert_eq!(last_request.to_string(), "patch statefulsets shop: 201");

    // After a restart, the operator reconciles the Database again and finds nothing to change.
    operator.restart();
    operator.until_quiet(MINUTE).await?;

    let requests = operator.take_requests();
    assert!(requests.iter().all(|request| !request.has_changed));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_comes_back_after_a_crash() -> ClusterResult<()> {
    let slow_start = Script::ready_after(5 * MINUTE);
    let cluster = builder().script("postgres", slow_start).start().await?;
    let _operator = cluster.controller("operator", databases::run);
    cluster.apply(SHOP).await?;
    cluster
        .wait_for("statefulset/shop", "availableReplicas=1", 6 * MINUTE)
        .await?;

    let crashed_at = Instant::now();
    cluster.faults().crash_pod("shop-0")?;
    cluster
        .wait_for("statefulset/shop", "availableReplicas=0", MINUTE)
        .await?;

    cluster
        .wait_for("pod/shop-0", Condition::Ready, 6 * MINUTE)
        .await?;
    assert!(crashed_at.elapsed() >= 5 * MINUTE);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_operator_outlives_a_partition_and_the_loss_of_its_member() -> ClusterResult<()> {
    let cluster = builder().members(3).start().await?;
    let _operator = cluster.controller("operator", databases::run);

    // With member 1 dead and the other two cut off from each other, there is no majority.
    cluster.faults().partition(2, 3);
    cluster.member(1).kill();
    sleep(MINUTE).await;

    // Members 2 and 3 elect a leader once they can talk again.
    cluster.faults().repair(2, 3);
    sleep(MINUTE).await;

    cluster.apply(SHOP).await?;
    cluster
        .wait_for("pod/shop-0", Condition::Ready, 2 * MINUTE)
        .await
}
