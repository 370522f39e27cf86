//! Pods with a replicated claim, which only the volume's writer may mount.

use coracle_api::workload::shutdown::SHUTDOWN_GRACE_MAX;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::CopyState;
use expect_test::expect;
use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::fake::Script;
use crate::{Input, NodeConfig, RuntimeFeature, ShutdownScope};

fn written_by(node: &str, epoch: u64) -> ReplicatedVolume {
    let mut volume = ReplicatedVolume::example(&[node]);
    volume.placement.epoch = epoch;
    volume
}

fn node(features: &[RuntimeFeature]) -> Harness {
    let mut config = NodeConfig::new("node-1");
    for runtime in config.runtimes.values_mut() {
        runtime.features.insert(RuntimeFeature::HostPaths);
        runtime.features.extend(features);
    }
    let mut h = Harness::with(config);
    h.synced();
    h
}

fn start(h: &mut Harness, volume: &ReplicatedVolume, restart_policy: &str) {
    h.replicated_claim(volume);
    let mut pod = pod("web");
    pod["spec"]["restartPolicy"] = restart_policy.into();
    pod["spec"]["volumes"] = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    h.apply(pod);
    h.advance(secs(5));
}

fn assign(h: &mut Harness, volume: &ReplicatedVolume) {
    h.replicated_claim(volume);
    h.advance(secs(5));
}

#[test]
fn a_pod_runs_only_while_its_node_is_the_writer_and_restarts_in_each_epoch() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    start(&mut h, &written_by("other", 1), "Always");
    assert_eq!((h.running(), h.mounted_epoch("d")), (0, None));
    assign(&mut h, &written_by("node-1", 2));
    assert_eq!((h.starts(), h.mounted_epoch("d")), (1, Some(2)));
    assign(&mut h, &written_by("node-1", 2));
    assert_eq!(h.starts(), 1);
    assign(&mut h, &written_by("node-1", 3));
    assert_eq!((h.starts(), h.mounted_epoch("d")), (2, Some(3)));
    assign(&mut h, &written_by("other", 4));
    assert_eq!(h.running(), 0);
    assign(&mut h, &written_by("node-1", 5));
    assert_eq!((h.running(), h.mounted_epoch("d")), (1, Some(5)));
}

#[test]
fn a_pod_that_must_not_restart_fails_when_its_epoch_has_passed() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    h.script("img", Script::runs());
    start(&mut h, &written_by("node-1", 1), "Never");
    assign(&mut h, &written_by("node-1", 2));
    assert_eq!(h.status("web")["phase"], "Failed");
    assert_eq!(h.starts(), 1);
}

#[test]
fn a_mount_that_fails_is_retried_after_a_second() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    h.volume_error(Some("the copy is catching up"));
    start(&mut h, &written_by("node-1", 1), "Always");
    assert_eq!(h.starts(), 0);
    h.volume_error(None);
    h.advance(secs(2));
    assert_eq!(h.starts(), 1);
}

#[test]
fn a_runtime_without_the_feature_refuses_the_volume() {
    let mut h = node(&[]);
    start(&mut h, &written_by("node-1", 1), "Always");
    h.check_event(
        "FailedMount",
        expect![[r#"
            +0s Warning FailedMount MountVolume.SetUp failed for volume "d" : this node cannot give the pod a replicated volume: Linux containers need FUSE for that, and workers hold no copies
        "#]],
    );
}

#[test]
fn a_shutdown_waits_for_a_pod_with_a_claim_which_runs_again_afterward() {
    for policy in ["Always", "OnFailure"] {
        let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
        let saves_slowly = Script {
            stop_after: Some(secs(10)),
            ..Script::runs()
        };
        h.script("img", saves_slowly);
        start(&mut h, &written_by("node-1", 1), policy);

        h.step(Input::Shutdown(ShutdownScope::Data));
        h.advance(secs(9));
        assert!(!h.has_stopped_pods());
        h.advance(secs(2));
        assert!(h.has_stopped_pods());
        assert_eq!(h.status("web")["phase"], "Running");

        h.stop_and_restart();
        h.advance(secs(5));
        assert_eq!(h.running(), 1);
    }
}

#[test]
fn a_shutdown_kills_a_pod_that_ignores_the_signal_and_starts_no_other() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    h.script("img", Script::default());
    h.replicated_claim(&written_by("node-1", 1));
    let mut stubborn = pod("web");
    stubborn["spec"]["terminationGracePeriodSeconds"] = 3600.into();
    stubborn["spec"]["volumes"] =
        json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    h.apply(stubborn);
    h.advance(secs(5));

    h.step(Input::Shutdown(ShutdownScope::Data));
    h.apply(pod("late"));
    h.advance(SHUTDOWN_GRACE_MAX + secs(1));
    assert!(h.has_stopped_pods());
    assert_eq!(h.starts(), 1);
}

/// A volume of three copies, whose other nodes have begun to shut down and report these states.
fn shut_down(states: &[CopyState]) -> ReplicatedVolume {
    let mut volume = ReplicatedVolume::example(&["node-1", "a", "b"]);
    for (node, state) in ["a", "b"].into_iter().zip(states) {
        let report = volume.reports.get_mut(node).unwrap();
        report.stops_soon = true;
        report.state = *state;
    }
    volume
}

#[test]
fn a_pod_saves_before_a_shutdown_ends_its_majority_and_runs_when_that_is_back() {
    for policy in ["Always", "OnFailure", "Never"] {
        let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
        let saves_slowly = Script {
            stop_after: Some(secs(8)),
            ..Script::runs()
        };
        h.script("img", saves_slowly);
        start(&mut h, &shut_down(&[CopyState::Stopping]), policy);

        assign(
            &mut h,
            &shut_down(&[CopyState::Stopping, CopyState::Current]),
        );
        assert_eq!(h.running(), 1);
        h.advance(secs(5));
        assert_eq!(h.running(), 0);
        assign(&mut h, &shut_down(&[CopyState::Stopping; 2]));
        assert_eq!(h.starts(), 1);

        assign(&mut h, &shut_down(&[CopyState::Stopping]));
        if policy == "Never" {
            assert_eq!(h.status("web")["phase"], "Failed");
        } else {
            assert_eq!(h.running(), 1);
        }
    }
}

#[test]
fn a_pause_kills_a_pod_that_ignores_the_signal() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    h.script("img", Script::default());
    start(&mut h, &shut_down(&[]), "Always");
    assign(&mut h, &shut_down(&[CopyState::Current; 2]));
    h.advance(secs(30));
    assert_eq!(h.running(), 0);
}

#[test]
fn a_pause_gives_a_pod_its_whole_grace_period() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    h.script("img", Script::default());
    h.replicated_claim(&shut_down(&[]));
    let mut slow = pod("web");
    slow["spec"]["terminationGracePeriodSeconds"] = 120.into();
    slow["spec"]["volumes"] =
        json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    h.apply(slow);
    h.advance(secs(5));
    assign(&mut h, &shut_down(&[CopyState::Current; 2]));
    h.advance(secs(110));
    assert_eq!(h.running(), 1);
    h.advance(secs(10));
    assert_eq!(h.running(), 0);
    // The member that is stopping learns of the kill from this.
    let status = &h.status("web")["containerStatuses"][0];
    assert!(status["state"]["waiting"].is_object(), "{status}");
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 137);
}

#[test]
fn a_pod_that_could_no_longer_save_keeps_running() {
    let mut h = node(&[RuntimeFeature::ReplicatedVolumes]);
    start(&mut h, &shut_down(&[]), "Always");
    assign(&mut h, &shut_down(&[CopyState::Stopping; 2]));
    h.advance(secs(30));
    assign(&mut h, &shut_down(&[]));
    assert_eq!((h.starts(), h.running()), (1, 1));
}
