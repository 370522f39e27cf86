use std::time::Duration;

use coracle_volume::placement::{CopyId, CopyState, Report};

use super::*;
use crate::storage::persistent_volume::PersistentVolumeController;
use crate::testing::{Harness, key_of};

const NODE: &str = r#"Ready=True label=node-role.kubernetes.io/control-plane: status.allocatable={"pods":"10"} status.declaredFeatures=["CoracleReplicatedVolumes"]"#;
const CLAIM: &str = "pvc/data metadata.uid=claim spec.volumeName=v phase=Bound";
const VOLUME: &str = r#"pv/v spec.csi={"driver":"replicated.coracle.dev","volumeHandle":"v"} spec.claimRef={"namespace":"default","name":"data","uid":"claim"}"#;
const MOUNTS: &str = r#"spec.volumes=[{"name":"d","persistentVolumeClaim":{"claimName":"data"}}]"#;
const CLASS: &str = "class/replicated provisioner=replicated.coracle.dev volumeBindingMode=WaitForFirstConsumer reclaimPolicy=Delete";
const NEW_CLAIM: &str = "pvc/data metadata.uid=claim spec.storageClassName=replicated spec.resources.requests.storage=1Gi";

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn nodes(names: &[&str]) -> String {
    let lines: Vec<String> = names
        .iter()
        .map(|name| format!("node/{name} {NODE}"))
        .collect();
    lines.join("\n")
}

/// A volume with copies on `a`, `b` and `c`, whose writer is `a`.
fn three_copies(more: &str) -> Harness {
    let annotations = ReplicatedVolume::example(&["a", "b", "c"]).annotations();
    let fixture = format!(
        "{}\n{CLAIM}\n{VOLUME} metadata.annotations={annotations}\n{more}",
        nodes(&["a", "b", "c"])
    );
    let controller = ReplicatedVolumeController::default();
    let mut h = Harness::new(vec![Box::new(controller)], &fixture);
    h.change("");
    h
}

/// The same, with the pod `web-1` of a ReplicaSet on `a`.
fn with_replica(fields: &str) -> Harness {
    three_copies(&format!(
        "rs/web\npod/web-1 owner=rs/web node=a ready=true {MOUNTS} {fields}"
    ))
}

/// Both storage controllers on these nodes, with the class `replicated`.
fn provisioning(names: &[&str], more: &str) -> Harness {
    let controllers: Vec<Box<dyn Controller>> = vec![
        Box::new(PersistentVolumeController::default()),
        Box::new(ReplicatedVolumeController::default()),
    ];
    let mut h = Harness::new(controllers, &format!("{}\n{CLASS}\n{more}", nodes(names)));
    h.change("");
    h
}

fn volume(h: &Harness) -> ReplicatedVolume {
    let view = h.world.view();
    let object = view.list(&PERSISTENT_VOLUMES, None).next().unwrap();
    ReplicatedVolume::stored(object).unwrap()
}

fn copies(h: &Harness) -> Vec<String> {
    let placement = volume(h).placement;
    placement.staying().map(|copy| copy.node.clone()).collect()
}

fn report(h: &mut Harness, nodes: &[&str], change: impl Fn(&mut Report)) {
    let mut volume = volume(h);
    for node in nodes {
        change(volume.reports.get_mut(*node).unwrap());
    }
    h.change(&format!(
        "pv/v metadata.annotations={}",
        volume.annotations()
    ));
}

fn lose_a(h: &mut Harness) {
    report(h, &["b", "c"], |report| {
        report.unreachable = vec![CopyId(1)];
    });
}

fn has_pod(h: &Harness) -> bool {
    h.world.view().object(&key_of("pod/web-1")).is_some()
}

#[track_caller]
fn check_event(h: &Harness, text: &str) {
    assert!(h.world.log.contains(text), "{}", h.world.log);
}

#[test]
fn the_first_copy_goes_to_the_node_that_the_scheduler_selected() {
    let mut h = provisioning(&["a", "b", "c", "d"], NEW_CLAIM);
    assert_eq!(h.world.names(&PERSISTENT_VOLUMES), [""; 0]);
    h.change(r#"pvc/data metadata.annotations={"volume.kubernetes.io/selected-node":"d"}"#);
    assert_eq!(copies(&h), ["d", "a", "b"]);
    assert_eq!(h.world.field("pvc/data", "status.phase"), "Bound");
}

#[test]
fn a_database_and_a_pod_that_names_its_node_need_no_scheduler() {
    let database = r#"metadata.annotations={"coracle.dev/database":"true"}"#;
    let h = provisioning(&["a"], &format!("{NEW_CLAIM} {database}"));
    assert_eq!(copies(&h), ["a"]);
    let h = provisioning(&["a", "b"], &format!("{NEW_CLAIM}\npod/p node=b {MOUNTS}"));
    assert_eq!(copies(&h), ["b", "a"]);
}

#[test]
fn a_claim_says_so_if_no_node_can_hold_a_copy() {
    let h = provisioning(&[], &format!("node/virtual Ready=True\n{NEW_CLAIM}"));
    check_event(&h, "ProvisioningFailed no node can hold a copy");
}

#[test]
fn a_volume_grows_and_is_deleted_once_its_claim_and_its_pods_are_gone() {
    let mut h = provisioning(&["a"], &format!("{NEW_CLAIM}\npod/p node=a {MOUNTS}"));
    h.change("pvc/data spec.resources.requests.storage=2Gi");
    assert_eq!(
        h.world.field("pv/pvc-claim", "spec.capacity.storage"),
        "2Gi"
    );
    h.world.remove("pvc/data");
    h.change("");
    assert_eq!(h.world.names(&PERSISTENT_VOLUMES), ["pvc-claim"]);
    check_event(&h, "stays until the pod p has ended");

    // A pod that gets a later claim of the same name does not hold the volume.
    h.advance(secs(5));
    h.change(&NEW_CLAIM.replace(" metadata.uid=claim", ""));
    let later = h.world.field("pvc/data", "spec.volumeName");
    h.change(&format!("pod/later node=a {MOUNTS}"));
    assert_eq!(h.world.names(&PERSISTENT_VOLUMES).len(), 2);
    h.world.remove("pod/p");
    h.change("");
    assert_eq!(h.world.names(&PERSISTENT_VOLUMES), [later]);
}

#[test]
fn the_pod_of_a_node_that_has_announced_its_sleep_gets_its_whole_patience() {
    let mut h = with_replica(
        r#"spec.tolerations=[{"key":"node.kubernetes.io/unreachable","operator":"Exists","effect":"NoExecute","tolerationSeconds":300}]"#,
    );
    h.change(
        r#"node/a status.declaredFeatures=["CoracleReplicatedVolumes","CoracleFastFailover"] spec.taints=[{"key":"node.kubernetes.io/unreachable","effect":"NoSchedule"}] status.conditions=[{"type":"Ready","status":"True","reason":"NodeSleeping"}]"#,
    );
    h.advance(secs(5));
    lose_a(&mut h);
    h.advance(secs(24));
    assert!(has_pod(&h));
    h.advance(secs(1));
    assert!(!has_pod(&h));
}

#[test]
fn a_steady_volume_causes_no_writes() {
    let mut h = with_replica("");
    h.advance(secs(600));
    assert_eq!(h.world.log, "");
}

#[test]
fn the_pod_of_an_unreachable_writer_is_deleted_and_its_replacement_gets_the_next_epoch() {
    let mut h = with_replica(
        r#"spec.tolerations=[{"key":"node.kubernetes.io/unreachable","operator":"Exists","effect":"NoExecute","tolerationSeconds":300}]"#,
    );
    lose_a(&mut h);
    // The copies report a silence when it is two seconds old.
    h.advance(secs(27));
    assert!(has_pod(&h));
    h.advance(secs(1));
    assert!(!has_pod(&h));
    h.change(&format!("pod/web-2 owner=rs/web node=c {MOUNTS}"));
    assert_eq!(volume(&h).epoch_on("c"), Some(2));
}

/// Turns the volume into one with copies on these nodes that has never had a writer.
fn start_anew(h: &mut Harness, nodes: &[&str], change: impl Fn(&mut ReplicatedVolume)) {
    let mut volume = ReplicatedVolume::example(nodes);
    volume.placement.epoch = 0;
    volume.placement.writer = None;
    change(&mut volume);
    let annotations = volume.annotations();
    h.change(&format!("pv/v metadata.annotations={annotations}"));
}

#[test]
fn the_first_pod_of_a_claim_is_replaced_if_its_node_has_died() {
    let mut h = with_replica("");
    h.change("node/a Ready=Unknown");
    start_anew(&mut h, &["b", "c"], |_| {});
    h.advance(secs(2));
    assert!(!has_pod(&h));
}

#[test]
fn the_first_pod_of_a_claim_waits_for_a_copy_that_starts_but_not_for_a_stalled_one() {
    let mut h = with_replica("");
    start_anew(&mut h, &["a", "b", "c"], |volume| {
        volume.reports.get_mut("a").unwrap().state = CopyState::Created;
    });
    h.advance(secs(60));
    assert!(has_pod(&h));
    report(&mut h, &["a"], |report| report.state = CopyState::Stalled);
    h.advance(secs(2));
    assert!(!has_pod(&h));
}

#[test]
fn a_new_volume_starts_over_if_it_loses_one_of_its_first_two_voters() {
    let mut h = with_replica("");
    start_anew(&mut h, &["a", "b", "c"], |volume| {
        for report in volume.reports.values_mut() {
            report.roster.voters.pop();
        }
    });
    h.change("node/b Ready=Unknown");
    assert_eq!(copies(&h), ["a", "c"]);
}

#[test]
fn a_writer_that_stops_on_purpose_is_replaced_at_once() {
    let mut h = with_replica("");
    report(&mut h, &["a"], |report| report.state = CopyState::Stopping);
    assert!(!has_pod(&h));
}

#[test]
fn one_copy_that_cannot_reach_the_writer_causes_no_failover() {
    let mut h = with_replica("");
    report(&mut h, &["b"], |report| {
        report.unreachable = vec![CopyId(1)];
    });
    h.advance(secs(60));
    assert!(has_pod(&h));
}

#[test]
fn copies_whose_first_reports_are_late_cause_no_warning() {
    let mut h = three_copies("");
    report(&mut h, &["b", "c"], |report| {
        report.state = CopyState::Created;
    });
    assert!(!h.world.log.contains("NoMajority"), "{}", h.world.log);
    h.change("node/b Ready=Unknown\nnode/c Ready=Unknown");
    check_event(&h, "NoMajority Only 1 of 3 copies are available");
}

#[test]
fn a_volume_that_cannot_commit_gets_an_event_although_its_copies_are_healthy() {
    let mut h = with_replica("");
    report(&mut h, &["a"], |report| report.blocked = true);
    check_event(
        &h,
        "CannotCommit The volume cannot commit, because its writer on a makes no progress",
    );
    report(&mut h, &["a", "b", "c"], |report| report.leaderless = true);
    check_event(&h, "because its copies cannot elect a leader");
}

#[test]
fn nothing_is_deleted_without_a_majority_or_right_after_it_returns() {
    let mut h = with_replica("");
    h.change("node/a Ready=Unknown\nnode/b Ready=Unknown");
    h.advance(secs(600));
    check_event(&h, "NoMajority Only 1 of 3 copies are available");
    h.change("node/b Ready=True");
    h.advance(secs(9));
    assert!(has_pod(&h));
    h.advance(secs(1));
    assert!(!has_pod(&h));
}

#[test]
fn a_writer_that_wakes_a_little_later_than_the_leader_keeps_its_pod() {
    let mut h = with_replica("");
    h.manager.clock_jumped(&h.world.view(), h.world.now);
    lose_a(&mut h);
    h.advance(secs(8));
    report(&mut h, &["b", "c"], |report| report.unreachable.clear());
    h.advance(secs(60));
    assert!(has_pod(&h));
}

#[test]
fn a_pod_that_would_not_come_back_elsewhere_stays_and_is_told_why() {
    let cases = [
        (
            "pod/web-1 metadata.ownerReferences=[]",
            "The pod has no controller.",
        ),
        (
            "rs/web spec.template.spec.nodeName=a",
            "The pod's template names its node.",
        ),
        (
            r#"pod/web-1 spec.nodeSelector={"disk":"fast"}"#,
            "It fits nowhere else",
        ),
        (
            "job/j spec.backoffLimit=0\npod/web-1 owner=job/j",
            "The pod's Job has no retry left.",
        ),
        (
            r#"pod/web-1 spec.volumes=[{"name":"d","persistentVolumeClaim":{"claimName":"data"}},{"name":"h","hostPath":{"path":"/srv"}}] spec.containers=[{"name":"c","volumeMounts":[{"name":"h"}]}]"#,
            "It mounts /srv from that machine.",
        ),
    ];
    for (change, reason) in cases {
        let mut h = with_replica("");
        h.change(change);
        lose_a(&mut h);
        h.advance(secs(60));
        assert!(has_pod(&h), "{change}");
        check_event(&h, &format!("is not deleted. {reason}"));
    }
}

#[test]
fn the_writer_moves_only_after_a_terminating_pod_is_gone() {
    let mut h = with_replica("going=true");
    h.change(&format!("pod/web-2 owner=rs/web node=b {MOUNTS}"));
    assert_eq!(volume(&h).epoch_on("a"), Some(1));
    h.world.remove("pod/web-1");
    h.change("");
    assert_eq!(volume(&h).epoch_on("b"), Some(2));
}

#[test]
fn a_pod_that_names_another_node_than_the_writer_is_told_why_it_waits() {
    let mut h = with_replica("");
    h.change(&format!("pod/other node=b {MOUNTS}"));
    check_event(&h, r#"The replicated claim "data" is in use on node "a""#);
    assert_eq!(volume(&h).epoch_on("a"), Some(1));
}

#[test]
fn the_copy_of_a_removed_node_is_rebuilt_but_that_of_an_absent_one_is_kept() {
    let mut h = three_copies(&nodes(&["d"]));
    h.change("node/c Ready=Unknown");
    assert_eq!(copies(&h), ["a", "b", "c"]);
    h.world.remove("node/c");
    h.change("");
    assert_eq!(copies(&h), ["a", "b", "d"]);
}

#[test]
fn a_new_leader_deletes_a_pod_that_an_interrupted_failover_has_marked_as_failed() {
    let pods_left = |reason: &str| {
        let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": reason});
        let h = with_replica(&format!("phase=Failed status.conditions=[{condition}]"));
        h.world.view().count(&PODS, None)
    };
    assert_eq!(pods_left(coracle_api::workload::end::VOLUME_FAILOVER), 0);
    assert_eq!(pods_left("TerminationByKubelet"), 1);
}
