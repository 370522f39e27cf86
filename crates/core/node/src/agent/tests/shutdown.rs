//! The stop of a node, and a pod that follows another on the same data.

use coracle_api::annotations::compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL, ServiceName};
use coracle_api::phrases::{NODE_RESTARTED, SAVE_CUT_SHORT};
use coracle_api::typed::Pod;
use coracle_api::workload::shutdown::{GRACE_WITHOUT_DATA_MAX, HOLD_TIME, SHUTDOWN_GRACE_MAX};
use expect_test::expect;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::fake::Script;
use crate::{Input, NodeConfig, RuntimeFeature, ShutdownScope};

/// A node with the claim `data`. Its containers exit this many seconds after their signal, or never.
fn node(exit_seconds: Option<u64>) -> Harness {
    let mut config = NodeConfig::new("node-1");
    for runtime in config.runtimes.values_mut() {
        runtime.features.insert(RuntimeFeature::HostPaths);
    }
    let mut h = Harness::with(config);
    h.synced();
    h.local_claim("data");
    let script = Script {
        stop_after: exit_seconds.map(secs),
        ..Script::runs()
    };
    h.script("img", script);
    h
}

fn bind_mount() -> Value {
    json!({"name": "d", "hostPath": {"path": "/srv/db"}})
}

fn claim() -> Value {
    json!({"name": "d", "persistentVolumeClaim": {"claimName": "data"}})
}

fn writer(name: &str, volume: Value, grace_seconds: u64) -> Value {
    let mut pod = pod(name);
    pod["spec"]["terminationGracePeriodSeconds"] = grace_seconds.into();
    pod["spec"]["volumes"] = Value::Array(vec![volume]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "d", "mountPath": "/data"}]);
    pod
}

fn as_service(mut pod: Value, dependencies: &str) -> Value {
    let metadata = &mut pod["metadata"];
    metadata["labels"] = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: metadata["name"]});
    metadata["annotations"] = json!({DEPENDS_ON: dependencies});
    pod
}

fn start(h: &mut Harness, pods: impl IntoIterator<Item = Value>) {
    for pod in pods {
        h.apply(pod);
    }
    h.advance(secs(5));
}

#[test]
fn a_pod_with_data_gets_its_whole_grace_period() {
    for volume in [bind_mount(), claim()] {
        let mut h = node(Some(100));
        start(&mut h, [writer("db", volume, 120), pod("web")]);

        h.step(Input::Shutdown(ShutdownScope::Data));
        h.advance(secs(99));
        assert_eq!(h.remaining_pods(), ["db"]);
        h.advance(secs(2));
        assert!(h.has_stopped_pods());
        assert!(h.killed_pods().is_empty());
        assert_eq!(h.running(), 1);
    }
}

#[test]
fn a_pod_with_data_gets_its_grace_period_although_a_new_agent_has_yet_to_adopt_it() {
    for has_api in [true, false] {
        let mut h = node(Some(100));
        start(&mut h, [writer("db", bind_mount(), 120)]);
        h.restart_agent_unsynced();

        h.step(Input::Shutdown(ShutdownScope::Data));
        assert!(!h.has_stopped_pods());
        if has_api {
            h.resync();
        }
        h.advance(secs(99));
        assert_eq!(h.remaining_pods(), ["db"]);
        h.advance(secs(10));
        assert!(h.has_stopped_pods());
        assert!(h.killed_pods().is_empty());
        assert_eq!((h.starts(), h.running()), (1, 0));
    }
}

#[test]
fn a_killed_pod_is_reported_only_if_it_had_data_and_wanted_time() {
    let mut h = node(None);
    let slow = writer("slow", bind_mount(), 20);
    let greedy = writer("greedy", claim(), 1_000_000);
    start(
        &mut h,
        [slow, greedy, writer("hasty", claim(), 0), pod("web")],
    );

    h.step(Input::Shutdown(ShutdownScope::Data));
    h.advance(SHUTDOWN_GRACE_MAX + secs(1));
    assert!(h.has_stopped_pods());
    h.step(Input::Shutdown(ShutdownScope::All));
    assert_eq!(h.remaining_pods(), ["web"]);
    h.advance(GRACE_WITHOUT_DATA_MAX + secs(1));
    assert_eq!(h.running(), 0);
    assert_eq!(h.killed_pods(), ["slow", "greedy"]);
}

#[test]
fn the_next_agent_reports_a_save_only_if_it_was_cut_short() {
    for (exit_seconds, message) in [(None, SAVE_CUT_SHORT), (Some(5), NODE_RESTARTED)] {
        let mut h = node(exit_seconds);
        start(&mut h, [writer("db", claim(), 20)]);
        assert_eq!(h.sandbox().stop_timeout, Some(secs(20)));
        h.step(Input::Shutdown(ShutdownScope::Data));
        h.advance(secs(21));
        h.stop_and_restart();
        h.advance(secs(5));
        let status = &h.status("db")["containerStatuses"][0];
        assert_eq!(status["lastState"]["terminated"]["message"], message);
        assert_eq!(h.running(), 1);
    }
}

#[test]
fn a_cluster_in_memory_waits_for_a_bind_mount_but_not_for_its_own_claims() {
    let mut h = node(Some(5));
    let bound = writer("bound", bind_mount(), 30);
    start(&mut h, [bound, writer("claimed", claim(), 30)]);
    h.step(Input::Shutdown(ShutdownScope::DataOutsideCluster));
    assert_eq!(h.remaining_pods(), ["bound"]);
}

#[test]
fn a_service_is_signaled_after_those_that_depend_on_it_have_exited() {
    let mut h = node(Some(4));
    let services = [
        as_service(pod("cache"), ""),
        as_service(writer("db", claim(), 30), "cache"),
        as_service(pod("api"), "cache,db"),
        as_service(pod("web"), "api,cache,db"),
    ];
    start(&mut h, services);

    h.step(Input::Shutdown(ShutdownScope::Data));
    h.advance(secs(1));
    for remaining in [&["api", "db", "web"][..], &["api", "db"], &["db"], &[]] {
        assert_eq!(h.remaining_pods(), remaining);
        h.advance(secs(4));
    }
    assert_eq!(h.running(), 1);
}

#[test]
fn a_service_that_another_node_needs_runs_until_it_is_released_or_no_longer_held() {
    let mut h = node(Some(1));
    let pods = ["db", "queue"].map(|name| as_service(writer(name, bind_mount(), 30), ""));
    let [db, queue] = pods.clone().map(|mut pod| {
        pod["metadata"]["namespace"] = "default".into();
        ServiceName::of(Pod(&pod)).unwrap()
    });
    start(&mut h, pods);

    h.step(Input::HoldServices([db.clone(), queue].into()));
    h.step(Input::Shutdown(ShutdownScope::Data));
    h.advance(secs(5));
    assert_eq!(h.running(), 2);
    h.step(Input::HoldServices([db].into()));
    h.advance(HOLD_TIME);
    assert_eq!(h.remaining_pods(), ["db"]);
    h.advance(secs(2));
    assert!(h.has_stopped_pods() && h.killed_pods().is_empty());
}

#[test]
fn services_that_depend_on_each_other_stop_together() {
    let mut h = node(Some(4));
    start(
        &mut h,
        [as_service(pod("a"), "b"), as_service(pod("b"), "a")],
    );
    h.step(Input::Shutdown(ShutdownScope::All));
    h.advance(secs(5));
    assert!(h.has_stopped_pods());
}

#[test]
fn a_pod_without_data_runs_again_after_a_shutdown() {
    let mut h = node(Some(1));
    start(&mut h, [pod("web")]);
    h.step(Input::Shutdown(ShutdownScope::All));
    h.advance(secs(2));
    assert_eq!(h.running(), 0);
    h.stop_and_restart();
    h.advance(secs(5));
    assert_eq!(h.running(), 1);
}

#[test]
fn an_exit_on_the_signal_is_no_success_even_if_the_agent_is_killed_during_its_shutdown() {
    // The container exits before the next agent starts, or after that.
    for seconds_until_kill in [5, 0] {
        let mut h = node(Some(4));
        let mut db = writer("db", claim(), 30);
        db["spec"]["restartPolicy"] = "OnFailure".into();
        start(&mut h, [db]);
        h.step(Input::Shutdown(ShutdownScope::Data));
        h.advance(secs(seconds_until_kill));
        h.restart_agent();
        h.advance(secs(10));
        assert_eq!(h.last_phase("db"), "Running");
        assert_eq!((h.starts(), h.running()), (2, 1));
    }
}

#[test]
fn a_successor_starts_only_after_its_predecessor_has_left_their_data() {
    for volume in [bind_mount(), claim()] {
        let mut h = node(Some(20));
        start(&mut h, [writer("old", volume.clone(), 30)]);
        h.delete("old", 30);
        h.apply(writer("new", volume, 30));
        h.advance(secs(19));
        assert_eq!(h.starts(), 1);
        h.advance(secs(2));
        assert_eq!((h.starts(), h.running()), (2, 1));
    }
}

#[test]
fn only_a_writer_of_the_same_data_waits_and_says_why() {
    let mut h = node(Some(20));
    start(&mut h, [writer("old", claim(), 30)]);
    h.delete("old", 30);
    let mut reader = writer("reader", claim(), 30);
    reader["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = true.into();
    let other = writer("other", bind_mount(), 30);
    start(&mut h, [reader, other, writer("new", claim(), 30)]);
    assert_eq!(h.running(), 3);
    h.check_event(
        "WaitingForExit",
        expect![[r#"
            +5s Normal WaitingForExit Waiting for pod old to exit, because it writes to claim data
        "#]],
    );
}
