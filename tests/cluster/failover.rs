//! The in-process `kube::Client` while members die, and tests whose virtual clock cannot advance.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use coracle::{Cluster, ClusterBuilder, ClusterClock};
use futures_util::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, ResourceExt as _};
use tokio::sync::mpsc;
use tokio::time::sleep;

fn three() -> ClusterBuilder {
    Cluster::builder()
        .clock(ClusterClock::Virtual)
        .members(3)
        .seed(1)
}

/// Streams the names and errors that a watcher without backoff sees.
fn watch(client: kube::Client) -> mpsc::UnboundedReceiver<Result<String, String>> {
    let (sender, seen) = mpsc::unbounded_channel();
    let maps = watcher(
        Api::<ConfigMap>::default_namespaced(client),
        watcher::Config::default(),
    )
    .applied_objects();
    let tell = move |map: watcher::Result<ConfigMap>| {
        sender.send(
            map.map(|map| map.name_any())
                .map_err(|error| error.to_string()),
        )
    };
    tokio::spawn(maps.map(tell).for_each(async |_| ()));
    seen
}

async fn create_and_see(
    cluster: &Cluster,
    seen: &mut mpsc::UnboundedReceiver<Result<String, String>>,
    name: &str,
) {
    cluster
        .apply(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}}}"
        ))
        .await
        .unwrap();
    let sees = async { while seen.recv().await.unwrap().as_deref() != Ok(name) {} };
    tokio::time::timeout(Duration::from_secs(5), sees)
        .await
        .expect(name);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_survives_the_failure_of_each_member() {
    let cluster = three().start().await.unwrap();
    let mut seen = watch(cluster.client());
    create_and_see(&cluster, &mut seen, "first").await;
    for (round, id) in [1, 2, 3, 1].into_iter().enumerate() {
        cluster.member(id).kill();
        sleep(Duration::from_secs(10)).await;
        create_and_see(&cluster, &mut seen, &format!("round-{round}")).await;
        cluster.member(id).start().await.unwrap();
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dead_member_refuses_its_own_client_and_serves_it_again_after_a_restart() {
    let cluster = three().start().await.unwrap();
    let mut seen = watch(cluster.member(1).client().unwrap());
    create_and_see(&cluster, &mut seen, "before").await;
    cluster.member(1).kill();
    sleep(Duration::from_secs(10)).await;
    let refusal = std::iter::from_fn(|| seen.try_recv().ok())
        .find_map(Result::err)
        .unwrap();
    assert!(
        refusal.contains("connection refused: member 1 is not running"),
        "{refusal}"
    );
    cluster.member(1).start().await.unwrap();
    create_and_see(&cluster, &mut seen, "after").await;

    let client = cluster.client();
    cluster.shutdown().await.unwrap();
    let refusal = client.apiserver_version().await.unwrap_err().to_string();
    assert!(
        refusal.contains("connection refused: no member is running"),
        "{refusal}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_test_whose_spawned_client_never_waits_fails_and_names_the_request() {
    let test = async {
        let cluster = three()
            .spin_timeout(Duration::from_millis(50))
            .start()
            .await
            .unwrap();
        let maps = Api::<ConfigMap>::default_namespaced(cluster.client());
        tokio::spawn(async move { while maps.get("absent").await.is_err() {} });
        sleep(Duration::from_hours(1)).await;
    };
    let failure = AssertUnwindSafe(test).catch_unwind().await.unwrap_err();
    let lines: Vec<&str> = failure.downcast_ref::<String>().unwrap().lines().collect();
    assert!(
        lines[0].starts_with("the virtual clock cannot advance"),
        "{lines:?}"
    );
    assert!(
        lines[1].ends_with("  GET /api/v1/namespaces/default/configmaps/absent"),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_between_its_requests_may_send_any_number() {
    let builder = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .spin_timeout(Duration::ZERO);
    let cluster = builder.start().await.unwrap();
    let client = cluster.client();
    for _ in 0..1_100 {
        client.apiserver_version().await.unwrap();
        sleep(Duration::from_millis(1)).await;
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_wait_outlives_the_member_that_it_began_on() {
    let cluster = three().start().await.unwrap();
    let change = async {
        sleep(Duration::from_secs(1)).await;
        cluster.member(1).kill();
        sleep(Duration::from_secs(10)).await;
        cluster
            .apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: late}}")
            .await
            .unwrap();
    };
    let (waited, ()) = tokio::join!(
        cluster.wait_for(
            "configmap/late",
            coracle::Condition::Exists,
            Duration::from_mins(1)
        ),
        change
    );
    waited.unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_that_kept_no_log_refuses_to_restart_as_an_empty_cluster() {
    let builder = Cluster::builder().clock(ClusterClock::Virtual);
    let cluster = builder.fake_nodes(1).start().await.unwrap();
    cluster.member(1).kill();
    let error = cluster.member(1).start().await.unwrap_err();
    assert_eq!(error.kind(), coracle::ErrorKind::Invalid);
    assert!(error.to_string().contains("`data_dir`"), "{error}");
}
