//! Injected faults: in the cluster, in one client's requests and watches, and in a controller.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle::testing::{Fault, TestClient};
use coracle::{Cluster, ClusterBuilder, ClusterClock, Condition};
use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const WEB: &str =
    "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: web}]}}}}";

fn builder() -> ClusterBuilder {
    Cluster::builder().clock(ClusterClock::Virtual).seed(1)
}

fn named(name: &str) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.into()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    }
}

fn maps(client: kube::Client) -> Api<ConfigMap> {
    Api::default_namespaced(client)
}

async fn set(cluster: &Cluster, value: u32) {
    cluster.apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"v": value.to_string()}})).await.unwrap();
    sleep(SECOND).await;
}

fn requests(client: &TestClient) -> Vec<String> {
    client
        .take_requests()
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Watches the ConfigMap `a`. The function returns what the watcher has seen since its last call.
fn watch(client: &TestClient, config: Config) -> impl FnMut() -> String + use<> {
    let (sender, mut seen) = mpsc::unbounded_channel();
    let words = |event| match event {
        Ok(Event::Apply(ConfigMap { data, .. })) => data.unwrap()["v"].clone(),
        Ok(Event::InitApply(ConfigMap { data, .. })) => format!("listed:{}", data.unwrap()["v"]),
        Ok(Event::Delete(_)) => "deleted".into(),
        Ok(_) => String::new(),
        Err(_) => "error".into(),
    };
    let events = watcher(maps(client.client()), config.fields("metadata.name=a"));
    tokio::spawn(
        events
            .map(move |event| sender.send(words(event)))
            .for_each(async |_| ()),
    );
    move || {
        std::iter::from_fn(|| seen.try_recv().ok())
            .filter(|words| !words.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

async fn only_pod(cluster: &Cluster) -> Pod {
    let mut pods = Api::<Pod>::default_namespaced(cluster.client())
        .list(&ListParams::default())
        .await
        .unwrap()
        .items;
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    assert_eq!(pods.len(), 1);
    pods.remove(0)
}

#[tokio::test(start_paused = true)]
async fn a_fault_selects_by_verb_resource_name_and_count_and_spares_other_clients() {
    let cluster = builder().start().await.unwrap();
    let jane = cluster.test_client("jane");
    jane.inject(
        Fault::error(503)
            .verb("get")
            .resource("cm")
            .namespace("default")
            .name("a")
            .nth(2)
            .times(2),
    )
    .unwrap();
    let api = maps(jane.client());
    api.create(&PostParams::default(), &named("a"))
        .await
        .unwrap();
    for name in ["a", "b", "a", "a", "a"] {
        let _ = api.get(name).await;
        maps(cluster.client()).get("a").await.unwrap();
    }
    let codes: Vec<_> = jane
        .take_requests()
        .iter()
        .map(|request| request.code.unwrap())
        .collect();
    assert_eq!(codes, [201, 200, 404, 503, 503, 200]);
    assert!(
        jane.inject(Fault::crash())
            .unwrap_err()
            .to_string()
            .contains("Cluster::controller")
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_happens_unless_the_error_comes_before_it() {
    let cluster = builder().start().await.unwrap();
    let jane = cluster.test_client("jane");
    for (name, fault, exists) in [
        ("a", Fault::error(500), false),
        ("b", Fault::error_after_write(), true),
        ("c", Fault::lost_answer(), true),
    ] {
        jane.inject(fault.name(name)).unwrap();
        let error = maps(jane.client())
            .create(&PostParams::default(), &named(name))
            .await
            .unwrap_err();
        assert_eq!(matches!(error, kube::Error::Api(_)), name != "c", "{error}");
        assert_eq!(
            maps(cluster.client())
                .get_opt(name)
                .await
                .unwrap()
                .is_some(),
            exists,
            "{name}"
        );
    }
    assert_eq!(
        requests(&jane),
        [
            "create configmaps a: 500",
            "create configmaps b: 500",
            "create configmaps c: no answer"
        ]
    );

    jane.inject(Fault::delay(MINUTE).verb("write")).unwrap();
    let began = Instant::now();
    maps(jane.client()).get("b").await.unwrap();
    assert!(began.elapsed() < SECOND);
    maps(jane.client())
        .create(&PostParams::default(), &named("d"))
        .await
        .unwrap();
    assert_eq!(began.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_api_ends_a_clients_watches_and_refuses_its_requests_for_a_time() {
    let cluster = builder().start().await.unwrap();
    set(&cluster, 1).await;
    let jane = cluster.test_client("jane");
    let api = maps(jane.client());
    let params = kube::api::WatchParams::default();
    let events = api.watch(&params, "0").await.unwrap();
    jane.inject(Fault::api_outage(MINUTE).verb("get")).unwrap();
    assert!(api.get("a").await.is_err());
    assert_eq!(events.count().await, 0);
    assert!(api.list(&ListParams::default()).await.is_err());
    maps(cluster.client()).get("a").await.unwrap();
    sleep(MINUTE).await;
    api.get("a").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_a_real_change_and_needs_a_resource_version() {
    let cluster = builder().start().await.unwrap();
    let jane = cluster.test_client("jane");
    set(&cluster, 1).await;
    let api = maps(jane.client());
    let mut seen = watch(&jane, Config::default());
    jane.inject(Fault::conflict()).unwrap();
    let read = api
        .patch(
            "a",
            &PatchParams::default(),
            &Patch::Merge(json!({"data": {"v": "1"}})),
        )
        .await
        .unwrap();
    sleep(SECOND).await;
    let error = api
        .replace("a", &PostParams::default(), &read)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("the object has been modified"),
        "{error}"
    );
    let again = api.get("a").await.unwrap();
    assert_eq!(
        (again.annotations(), seen().as_str()),
        (read.annotations(), "listed:1 1 1")
    );
    api.replace("a", &PostParams::default(), &again)
        .await
        .unwrap();
    assert!(
        jane.take_requests()
            .iter()
            .all(|request| !request.has_changed)
    );
}

#[tokio::test(start_paused = true)]
async fn a_lagging_watch_delivers_everything_late_and_a_relist_only_the_result() {
    for (fault, expected) in [
        (Fault::lag(MINUTE), "2 3"),
        (Fault::relist(MINUTE), "error listed:3"),
    ] {
        let cluster = builder().start().await.unwrap();
        let jane = cluster.test_client("jane");
        let joe = cluster.test_client("joe");
        let mut seen = watch(&jane, Config::default());
        let mut other = watch(&joe, Config::default());
        jane.inject(fault.resource("configmaps").verb("modified"))
            .unwrap();
        sleep(SECOND).await;
        for value in 1..=3 {
            set(&cluster, value).await;
        }
        assert_eq!((seen(), other()), ("1".into(), "1 2 3".into()));
        sleep(MINUTE).await;
        assert_eq!(seen(), expected);

        jane.inject(Fault::lag(MINUTE)).unwrap();
        set(&cluster, 4).await;
        jane.heal();
        sleep(SECOND).await;
        assert_eq!(seen(), "4");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_list_that_accepts_any_version_goes_back_to_an_older_view() {
    for (config, first, then) in [
        (
            Config {
                page_size: None,
                ..Config::default().any_semantic()
            },
            "error listed:1",
            "2 3",
        ),
        (Config::default().streaming_lists(), "error listed:1", "2 3"),
        (Config::default(), "error listed:3", ""),
    ] {
        let cluster = builder().start().await.unwrap();
        let jane = cluster.test_client("jane");
        let mut seen = watch(&jane, config);
        jane.inject(Fault::older_view(10 * SECOND)).unwrap();
        sleep(SECOND).await;
        for value in 1..=3 {
            set(&cluster, value).await;
        }
        assert_eq!(seen(), "1 2 3");
        sleep(8 * SECOND).await;
        assert_eq!(seen(), first);
        sleep(8 * SECOND).await;
        assert_eq!(seen(), then);
    }
}

#[tokio::test(start_paused = true)]
async fn a_crashed_controller_starts_again_and_its_old_tasks_send_nothing() {
    let cluster = builder().start().await.unwrap();
    let starts = Arc::new(AtomicUsize::new(0));
    let controller = cluster.controller("writer", move |client| {
        let start = starts.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(async move {
            for number in 0..3 {
                let _ = maps(client.clone())
                    .create(
                        &PostParams::default(),
                        &named(&format!("m{start}-{number}")),
                    )
                    .await;
            }
        });
        std::future::pending::<()>()
    });
    controller.inject(Fault::crash().nth(2)).unwrap();
    controller.until_quiet(MINUTE).await.unwrap();
    let written: Vec<_> = controller
        .take_requests()
        .into_iter()
        .map(|request| (request.name, request.code))
        .collect();
    let expected = [
        ("m0-0", Some(201)),
        ("m0-1", None),
        ("m1-0", Some(201)),
        ("m1-1", Some(201)),
        ("m1-2", Some(201)),
    ];
    assert_eq!(
        written,
        expected.map(|(name, code)| (name.to_owned(), code))
    );

    controller.restart();
    controller.until_quiet(SECOND / 10).await.unwrap();
    assert_eq!(
        requests(&controller).last().unwrap(),
        "create configmaps m2-2: 201"
    );
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_never_settles_is_reported_with_its_request_field_or_exit() {
    let cluster = builder().start().await.unwrap();
    set(&cluster, 0).await;
    for (pause, words) in [
        (
            Duration::ZERO,
            "it sends `patch configmaps a` 500 times without a pause; ConfigMap a changes in data.v",
        ),
        (
            9 * SECOND,
            "it has no pause of 10s in 630s; ConfigMap a changes in data.v",
        ),
    ] {
        let counter = cluster.controller("counter", move |client| async move {
            for count in 1..u32::MAX {
                let patch = Patch::Merge(json!({"data": {"v": count.to_string()}}));
                maps(client.clone())
                    .patch("a", &PatchParams::default(), &patch)
                    .await
                    .unwrap();
                sleep(pause).await;
            }
        });
        let error = counter
            .until_quiet(10 * SECOND)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.ends_with(words), "{error}");
    }
    let quitter = cluster.controller("quitter", async |_| Err::<(), _>("no licence"));
    let error = quitter
        .until_quiet(10 * SECOND)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.ends_with(r#"the controller returns Err("no licence")"#),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_is_replaced_and_catches_up_after_the_repair() {
    for is_oneway in [false, true] {
        let cluster = builder().members(3).start().await.unwrap();
        cluster.member(3).lead().await.unwrap();
        for other in [1, 2] {
            if is_oneway {
                cluster.faults().partition_oneway(other, 3);
            } else {
                cluster.faults().partition(other, 3);
            }
        }
        sleep(10 * SECOND).await;
        set(&cluster, 1).await;
        let isolated = maps(cluster.member(3).client().unwrap());
        assert!(cluster.leader() != Some(3) && isolated.get("a").await.is_err());
        cluster.faults().repair(1, 3);
        cluster.faults().repair(2, 3);
        sleep(5 * SECOND).await;
        isolated.get("a").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_crashes_is_evicted_and_leaves_a_failed_node() {
    let cluster = builder().fake_nodes(2).start().await.unwrap();
    cluster.apply(WEB).await.unwrap();
    cluster
        .wait_for("deployment/web", Condition::RolledOut, MINUTE)
        .await
        .unwrap();
    let first = only_pod(&cluster).await.name_any();
    cluster.faults().crash_pod(&first).unwrap();
    sleep(MINUTE).await;
    let status = only_pod(&cluster)
        .await
        .status
        .unwrap()
        .container_statuses
        .unwrap()
        .remove(0);
    assert_eq!(
        (
            status.restart_count,
            status.ready,
            status.last_state.unwrap().terminated.unwrap().exit_code
        ),
        (1, true, 137)
    );

    cluster.faults().evict_pod(&first).await.unwrap();
    sleep(MINUTE).await;
    assert!(
        cluster
            .faults()
            .crash_pod(&first)
            .unwrap_err()
            .to_string()
            .contains("not found")
    );

    let node = only_pod(&cluster).await.spec.unwrap().node_name.unwrap();
    cluster.faults().fail_node(&node).await.unwrap();
    sleep(7 * MINUTE).await;
    assert_ne!(
        only_pod(&cluster).await.spec.unwrap().node_name.unwrap(),
        node
    );
    cluster.faults().recover_node(&node).await.unwrap();
    cluster
        .wait_for(&format!("node/{node}"), Condition::Ready, MINUTE)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_a_real_node_crashes_but_that_node_fails_only_with_its_member() {
    let spin = br#"(module (func (export "_start") (loop (br 0))))"#;
    let cluster = builder()
        .image("web", spin.as_slice())
        .start()
        .await
        .unwrap();
    cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {restartPolicy: Never, containers: [{name: c, image: web}]}}").await.unwrap();
    cluster
        .wait_for("pod/web", "phase=Running", MINUTE)
        .await
        .unwrap();
    cluster.faults().crash_pod("default/web").unwrap();
    cluster
        .wait_for("pod/web", "phase=Failed", MINUTE)
        .await
        .unwrap();
    assert!(
        cluster
            .faults()
            .fail_node("coracle")
            .await
            .unwrap_err()
            .to_string()
            .contains("kill its member")
    );
}

#[tokio::test(start_paused = true)]
async fn a_jump_of_the_wall_clock_ends_a_deadline_and_may_go_back() {
    let cluster = builder()
        .fake_nodes(1)
        .script("endless", coracle::testing::Script::runs())
        .start()
        .await
        .unwrap();
    let job = "{apiVersion: batch/v1, kind: Job, metadata: {name: slow}, spec: {activeDeadlineSeconds: 3600,
        template: {spec: {restartPolicy: Never, containers: [{name: c, image: endless}]}}}}";
    cluster.apply(job).await.unwrap();
    sleep(SECOND).await;
    let before = cluster.now();
    cluster.faults().set_time(before + 120 * MINUTE).unwrap();
    cluster
        .wait_for("job/slow", "Failed", MINUTE)
        .await
        .unwrap();
    cluster.faults().set_time(before).unwrap();
    assert_eq!(cluster.now(), before);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_a_controller_fails_its_test() {
    let cluster = builder().start().await.unwrap();
    let (started, mut starts) = mpsc::unbounded_channel();
    let operator = cluster.controller("operator", move |_| -> std::future::Pending<()> {
        started.send(()).unwrap();
        panic!("a wrong assumption")
    });
    // The second start shows that the first one has ended.
    starts.recv().await;
    starts.recv().await;
    let end_of_test = std::panic::AssertUnwindSafe(|| drop(operator));
    let failure = std::panic::catch_unwind(end_of_test).unwrap_err();
    assert_eq!(
        failure.downcast_ref::<String>().unwrap(),
        "the controller has panicked: a wrong assumption"
    );
}
