//! Tests how a restarted agent reconciles its checkpoint with the running containers.

use std::time::Duration;

use coracle_api::typed::PodStatus;
use expect_test::expect;
use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::container::from_status;
use crate::fake::Script;
use crate::{Input, NodeConfig};

#[test]
fn lost_containers_start_again_after_a_restart_without_a_wait() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.advance(secs(100));
    h.restart();
    h.run_until_idle();
    h.check_state("web", "c", expect![[r#"
        state={"running":{"startedAt":"2026-11-22T10:01:40Z"}} lastState={"terminated":{"containerID":"wasmtime://uid-web/c/0","exitCode":137,"finishedAt":"2026-11-22T10:01:40Z","message":"The container could not be located after the node restarted","reason":"ContainerStatusUnknown","startedAt":"2026-11-22T10:00:00Z"}} restarts=1
    "#]]);
    assert_eq!(h.status("web")["podIP"], "10.42.0.128");
    assert_eq!(h.node_ready(), "True");
    h.restart_without_checkpoint();
    h.run_until_idle();
    assert_eq!(h.status("web")["containerStatuses"][0]["restartCount"], 2);
    assert_eq!(h.running(), 1);
}

#[test]
fn a_container_without_a_checkpoint_or_status_is_adopted() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.advance(secs(10));
    h.restart_agent_without_state();
    h.advance(secs(10));
    h.check_timeline(expect![[r#"
        +0s c/0 starts
        +10s agent restarts
    "#]]);
    assert_eq!(h.running(), 1);
    assert_eq!(h.status("web")["containerStatuses"][0]["restartCount"], 0);
    assert_eq!(
        (h.last_phase("web"), h.node_ready().as_str()),
        ("Running", "True")
    );
}

#[test]
fn a_node_without_an_api_server_runs_what_it_ran() {
    let mut h = Harness::new();
    h.config_map("settings", json!({"mode": "fast"}));
    let mut pod = pod("web");
    pod["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]);
    h.apply(pod);
    h.advance(secs(10));
    h.restart_without_api();
    h.run_until_idle();
    assert_eq!(h.running(), 0, "the API server may want something else");
    h.advance(secs(5));
    assert_eq!(h.running(), 1);
    assert_eq!(h.env("c"), ["mode=fast"]);
    h.forget("web");
    h.resync();
    h.run_until_idle();
    assert_eq!(h.running(), 0);
    assert_eq!(h.node_ready(), "True");
}

#[test]
fn a_pod_deleted_while_the_watch_was_down_stops_after_the_relist() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.apply(pod("api"));
    h.advance(secs(10));
    h.forget("web");
    h.synced();
    h.run_until_idle();
    assert_eq!(h.running(), 2, "nothing was told");
    h.resync();
    h.run_until_idle();
    assert_eq!((h.running(), h.node_ready().as_str()), (1, "True"));
    assert_eq!(h.last_phase("api"), "Running");
}

#[test]
fn a_crash_loop_resumes_after_a_restart() {
    let mut h = Harness::new();
    h.script("img", Script::exits(Duration::ZERO, 1));
    h.apply(pod("web"));
    h.advance(secs(80));
    h.restart();
    h.advance(secs(400));
    h.check_starts(expect![[r#"
        +0s c/0 starts
        +0s c/1 starts
        +10s c/2 starts
        +30s c/3 starts
        +70s c/4 starts
        +80s agent restarts
        +150s c/5 starts
        +310s c/6 starts
    "#]]);
}

#[test]
fn twenty_kills_leave_every_pod_running_once() {
    let mut h = Harness::new();
    h.script("crash", Script::exits(secs(3), 1));
    for name in ["a", "b", "c"] {
        h.apply(pod(name));
    }
    let mut crash = pod("crash");
    crash["spec"]["containers"][0]["image"] = json!("crash");
    h.apply(crash);
    for kill in 0..20_u64 {
        h.advance(Duration::from_millis(kill * kill * 37));
        h.restart();
    }
    h.advance(secs(1));
    for name in ["a", "b", "c"] {
        assert_eq!(h.condition(name, "Ready"), "True", "{name}");
    }
    assert!(h.running() <= 4);
    assert_eq!(h.node_ready(), "True");
}

#[test]
fn init_containers_run_again_before_lost_containers_do() {
    let mut h = Harness::new();
    h.script("init", Script::exits(secs(5), 0));
    let mut pod = pod("web");
    pod["spec"]["initContainers"] = json!([{"name": "one", "image": "init"}]);
    h.apply(pod);
    h.advance(secs(20));
    h.restart();
    h.advance(secs(20));
    h.check_starts(expect![[r#"
        +0s one/0 starts
        +5s c/0 starts
        +20s agent restarts
        +20s one/1 starts
        +25s c/1 starts
    "#]]);
}

#[test]
fn more_pods_than_a_step_takes_all_run() {
    let mut h = Harness::new();
    for number in 0..100 {
        h.apply(pod(&format!("web-{number}")));
    }
    h.run_until_idle();
    assert_eq!(h.running(), 100);
    h.restart();
    h.run_until_idle();
    assert_eq!(h.running(), 100);
}

#[test]
fn the_runtimes_own_ids_are_reported_and_survive_the_agent() {
    let mut h = Harness::new();
    h.has_own_ids();
    h.script("img", Script::exits(secs(5), 1));
    h.apply(pod("web"));
    h.advance(secs(7));
    let ids = |h: &Harness| {
        let reported = &h.status("web")["containerStatuses"][0];
        (
            reported["containerID"].clone(),
            reported["lastState"]["terminated"]["containerID"].clone(),
        )
    };
    let reported = (json!("wasmtime://own-1"), json!("wasmtime://own-0"));
    assert_eq!(ids(&h), reported);
    h.restart();
    h.run_until_idle();
    assert_eq!(
        ids(&h),
        (json!("wasmtime://own-2"), json!("wasmtime://own-1")),
        "the one that was lost is the last"
    );
    h.restart_without_checkpoint();
    h.run_until_idle();
    assert_eq!(
        ids(&h),
        (json!("wasmtime://own-3"), json!("wasmtime://own-2"))
    );
}

#[test]
fn a_container_that_exits_before_its_pod_is_adopted_is_found_terminated() {
    let mut h = Harness::new();
    h.script("img", Script::exits(secs(30), 1));
    h.apply(pod("web"));
    h.advance(secs(29));
    h.restart_agent_unsynced();
    h.advance(secs(2));
    h.resync();
    h.advance(secs(2));
    h.check_starts(expect![[r#"
        +0s c/0 starts
        +29s agent restarts
        +31s c/1 starts
    "#]]);
    assert_eq!(h.status("web")["containerStatuses"][0]["restartCount"], 1);
}

fn job(name: &str) -> serde_json::Value {
    let mut job = pod(name);
    job["spec"]["restartPolicy"] = json!("Never");
    job
}

#[test]
fn a_container_that_must_not_restart_runs_at_most_once_despite_power_loss() {
    let with_init = json!([{"name": "init", "image": "init"}]);
    for (container, init, reports) in [
        ("c", json!([]), true),
        ("c", json!([]), false),
        ("init", with_init, true),
    ] {
        for inputs in 0..40 {
            let mut h = Harness::new();
            h.script("img", Script::exits(Duration::ZERO, 0));
            h.run_until_idle();
            let mut job = job("job");
            job["spec"]["initContainers"] = init.clone();
            h.connected(reports);
            h.apply(job);
            if (0..inputs).any(|_| !h.turn()) {
                h.advance(secs(5));
            }
            h.restart();
            h.advance(secs(60));
            assert!(
                h.starts_of(container) <= 1,
                "{container} ran twice after {inputs} inputs; reports: {reports}"
            );
        }
    }
}

#[test]
fn a_start_waits_for_a_disk_that_fails_and_the_pod_reports_why() {
    let mut h = Harness::new();
    h.disk_error = Some("no space left on device");
    for pod in [job("job"), job("deleted"), pod("web")] {
        h.apply(pod);
    }
    h.advance(secs(10));
    assert_eq!((h.running(), h.last_phase("web")), (1, "Running"));
    h.check_state("job", "c", expect![[r#"
        state={"waiting":{"message":"the node cannot checkpoint the container's start, and will retry: no space left on device","reason":"CreateContainerError"}} lastState={} restarts=0
    "#]]);
    h.delete("deleted", 30);
    h.run_until_idle();
    assert!(!h.has("deleted"));
    h.disk_error = None;
    h.advance(secs(1));
    assert_eq!((h.running(), h.last_phase("job")), (2, "Running"));
}

#[test]
fn a_node_with_peers_checkpoints_a_new_pod_before_it_starts_unless_the_disk_fails() {
    let mut config = NodeConfig::new("node-1");
    config.fast_failover = true;
    let mut h = Harness::with(config);
    h.resync();
    h.advance(secs(10));
    for (earlier, name) in ["old", "new"].into_iter().enumerate() {
        let before = h.checkpoints;
        h.apply(pod(name));
        h.run_until_idle();
        assert_eq!(h.running(), earlier + 1);
        assert!(h.checkpoints > before, "{name} is in no checkpoint");
    }
    h.disk_error = Some("no space left on device");
    h.apply(pod("unsaved"));
    h.run_until_idle();
    assert_eq!(h.running(), 3);
}

#[test]
fn starts_at_the_same_time_share_a_checkpoint() {
    let mut h = Harness::new();
    h.advance(secs(10));
    let before = h.checkpoints;
    (0..50).for_each(|number| h.apply(job(&format!("job-{number}"))));
    h.run_until_idle();
    assert_eq!(h.running(), 50);
    assert!(
        h.checkpoints - before < 10,
        "{} checkpoints",
        h.checkpoints - before
    );
}

#[test]
fn a_container_that_still_waits_for_the_disk_at_an_orderly_stop_runs_afterwards() {
    let mut h = Harness::new();
    h.disk_error = Some("no space left on device");
    h.apply(job("job"));
    h.advance(secs(10));
    h.disk_error = None;
    h.stop_and_restart();
    h.advance(secs(10));
    assert_eq!((h.starts_of("c"), h.last_phase("job")), (1, "Succeeded"));
}

#[test]
fn a_checkpoint_follows_an_object_that_only_the_next_start_reads() {
    let mut h = Harness::new();
    let mut web = pod("web");
    web["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]);
    h.config_map("settings", json!({"COLOUR": "red"}));
    h.apply(web);
    h.advance(secs(10));
    let before = h.checkpoints;
    h.config_map("settings", json!({"COLOUR": "blue"}));
    h.advance(secs(2));
    assert_eq!(h.checkpoints, before + 1);
}

#[test]
fn a_node_that_stops_again_at_any_moment_of_its_start_causes_no_backoff() {
    for stop in [Harness::stop_and_restart, Harness::restart] {
        for inputs in 0..30 {
            let mut h = Harness::new();
            h.script("init", Script::exits(Duration::ZERO, 0));
            let mut pod = pod("web");
            pod["spec"]["initContainers"] = json!([
                {"name": "init", "image": "init"},
                {"name": "sidecar", "image": "img", "restartPolicy": "Always"},
            ]);
            h.apply(pod);
            h.advance(secs(10));
            for _ in 0..4 {
                stop(&mut h);
                for _ in 0..inputs {
                    h.turn();
                }
            }
            h.run_until_idle();
            assert_eq!(h.running(), 2, "it stopped after {inputs} inputs");
        }
    }
}

#[test]
fn a_backoff_that_had_ended_before_a_restart_is_neither_repeated_nor_doubled() {
    let mut h = Harness::new();
    h.script("img", Script::exits(Duration::ZERO, 1));
    h.apply(pod("web"));
    h.advance(secs(9));
    h.pause(secs(1));
    h.step(Input::Tick);
    h.stop_and_restart();
    h.advance(secs(25));
    h.check_starts(expect![[r#"
        +0s c/0 starts
        +0s c/1 starts
        +10s agent restarts
        +10s c/2 starts
        +30s c/3 starts
    "#]]);
}

#[test]
fn a_crash_loop_keeps_its_backoff_if_the_checkpoint_misses_the_last_crash() {
    let mut h = Harness::new();
    h.script("img", Script::exits(Duration::ZERO, 1));
    h.apply(pod("web"));
    h.advance(secs(20));
    h.disk_error = Some("no space left on device");
    h.advance(secs(15));
    h.disk_error = None;
    h.restart();
    h.advance(secs(20));
    h.check_starts(expect![[r#"
        +0s c/0 starts
        +0s c/1 starts
        +10s c/2 starts
        +30s c/3 starts
        +35s agent restarts
        +50s c/4 starts
    "#]]);
}

#[test]
fn a_restart_does_not_revive_the_backoff_of_a_crash_long_ago() {
    let mut h = Harness::new();
    h.script("img", Script::exits(secs(5), 1));
    h.apply(pod("web"));
    h.advance(secs(3));
    h.script("img", Script::runs());
    h.advance(secs(3597));
    h.script("img", Script::exits(secs(5), 1));
    h.restart();
    h.advance(secs(6));
    h.check_starts(expect![[r#"
        +0s c/0 starts
        +5s c/1 starts
        +3600s agent restarts
        +3600s c/2 starts
        +3605s c/3 starts
    "#]]);
}

#[test]
fn a_status_between_two_instances_does_not_count_the_last_crash_twice() {
    let crash = json!({
        "containerID": "wasmtime://uid-web/c/0", "exitCode": 1, "reason": "Error",
        "finishedAt": "2026-11-22T10:00:00Z",
    });
    let status = json!({"containerStatuses": [{
        "name": "c", "containerID": "wasmtime://uid-web/c/1", "restartCount": 1,
        "state": {"waiting": {"reason": "ContainerCreating"}}, "lastState": {"terminated": crash},
    }]});
    let known = from_status(PodStatus(&status), "c", &NodeConfig::new("node-1")).unwrap();
    assert_eq!(known.terminated, None);
    assert_eq!(known.last_termination.map(|end| end.instance), Some(0));
}

#[test]
fn the_agent_names_the_containers_that_a_status_wrongly_shows_as_running() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.advance(secs(10));
    h.restart_agent();
    h.run_until_idle();
    h.restart();
    h.advance(secs(10));
    h.restart_without_api();
    h.advance(secs(10));
    h.resync();
    h.run_until_idle();
    assert_eq!(h.restored, ["", "", "uid-web/c/0", "uid-web/c/1"]);
}

#[test]
fn a_restarted_node_stays_ready_for_the_few_seconds_that_its_start_may_take() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.advance(secs(11));
    h.restart_agent_unsynced();
    h.advance(secs(4));
    assert_eq!(h.node_ready(), "True");
    h.advance(secs(1));
    assert_eq!(h.node_ready(), "False");
    h.resync();
    h.run_until_idle();
    assert_eq!(h.node_ready(), "True");
}

#[test]
fn a_pod_that_fails_only_because_it_was_lost_is_a_disruption_target() {
    let mut h = Harness::new();
    h.script("img", Script::runs());
    h.script("crash", Script::exits(secs(1), 1));
    h.apply(job("lost"));
    let mut broken = job("broken");
    broken["spec"]["containers"] =
        json!([{"name": "c", "image": "img"}, {"name": "crash", "image": "crash"}]);
    h.apply(broken);
    h.advance(secs(10));
    h.restart();
    h.run_until_idle();
    for (name, expected) in [("lost", "True"), ("broken", "absent")] {
        assert_eq!(h.last_phase(name), "Failed");
        assert_eq!(h.condition(name, "DisruptionTarget"), expected);
    }
}

#[test]
fn an_earlier_agents_status_is_sent_again_if_a_recovery_loses_it() {
    let mut h = Harness::new();
    h.apply(pod("web"));
    let backup = h.backup();
    h.advance(secs(10));
    h.restart_agent();
    h.advance(secs(10));

    h.restore(backup);
    assert_ne!(h.status("web")["phase"], "Running");
    // This agent has never seen an incarnation, so only the listing shows the recovery.
    h.resync();
    h.advance(secs(10));
    assert_eq!(h.status("web")["phase"], "Running");
    assert_eq!(h.starts(), 1);
}

#[test]
fn an_earlier_agents_final_status_is_sent_again_if_a_recovery_loses_it() {
    for is_changed_since in [false, true] {
        let mut h = Harness::new();
        let mut job = pod("job");
        job["spec"]["activeDeadlineSeconds"] = json!(20);
        h.apply(job);
        h.advance(secs(10));
        let backup = h.backup();
        h.advance(secs(60));
        let last = h.status("job");
        assert_eq!(last["phase"], "Failed");
        h.restart_agent();
        h.advance(secs(10));

        h.restore(backup);
        h.step(Input::Incarnation("first".into()));
        h.step(Input::Incarnation("second".into()));
        if is_changed_since {
            h.pod_condition("job", "Ready", "False");
        }
        h.resync();
        h.advance(secs(10));
        assert_eq!(h.status("job"), last);
        assert_eq!(h.starts(), 1);
    }
}

#[test]
fn a_config_map_goes_back_after_a_recovery_that_the_node_missed_but_not_for_a_lagging_member() {
    for (incarnation, expected) in [("first", "mode=fast"), ("second", "mode=slow")] {
        let mut h = Harness::new();
        h.step(Input::Incarnation("first".into()));
        h.config_map("settings", json!({"mode": "slow"}));
        let mut pod = pod("web");
        pod["spec"]["volumes"] = json!([{"name": "conf", "configMap": {"name": "settings"}}]);
        h.apply(pod);
        h.advance(secs(10));
        let backup = h.backup();
        h.config_map("settings", json!({"mode": "fast"}));
        h.advance(secs(60));

        h.restore(backup);
        h.restart_agent();
        h.step(Input::Incarnation(incarnation.into()));
        h.resync();
        h.advance(secs(10));
        assert_eq!(h.volume("conf"), [expected]);
    }
}

/// Restarts a node with pods of libraries, `p10` to `p39`. Each container has the name of its pod.
fn restarted_with_libraries() -> Harness {
    let mut h = Harness::new();
    for number in 10..40 {
        let name = format!("p{number}");
        let mut pod = pod(&name);
        pod["metadata"]["annotations"] = json!({"coracle.dev/denied-capabilities": "entry-points"});
        pod["spec"]["containers"][0]["name"] = name.into();
        h.apply(pod);
    }
    h.advance(secs(100));
    h.restart();
    h
}

#[test]
fn a_library_that_is_called_after_a_restart_overtakes_the_waiting_ones() {
    let mut h = restarted_with_libraries();
    while h.starts_of("p10") == 1 {
        assert!(h.turn());
    }
    h.step(Input::PodCalled("uid-p39".into()));
    while h.starts_of("p39") == 1 {
        assert!(h.turn());
    }
    assert_eq!(h.starts_of("p30"), 1);
    h.advance(secs(10));
    assert_eq!(h.running(), 30);
}

#[test]
fn libraries_that_cannot_restart_say_so_and_make_room_for_the_others() {
    let mut h = restarted_with_libraries();
    h.sandboxes_wait();
    h.run_until_idle();
    assert_eq!(h.status("p10")["containerStatuses"][0]["ready"], true);
    h.advance(secs(10));
    assert_eq!(h.status("p39")["containerStatuses"][0]["ready"], false);
}

#[test]
fn a_node_on_a_copied_data_directory_mounts_the_copy_of_a_claim_and_not_the_original() {
    let copy = std::path::Path::new("/copy/volumes");
    let mut config = NodeConfig::new("node-1");
    config.volumes_dir = Some(copy.into());
    config.found_volumes.insert("data".into());
    for runtime in config.runtimes.values_mut() {
        runtime.features.insert(crate::RuntimeFeature::HostPaths);
    }
    let mut h = Harness::with(config);
    h.synced();
    h.local_claim("data");
    let mut pod = pod("web");
    pod["spec"]["volumes"] = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    h.apply(pod);
    h.advance(secs(5));
    assert_eq!(h.mounted_path("d"), copy.join("data").to_str());
}
