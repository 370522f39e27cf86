use coracle_api::resources::PODS;
use coracle_base::Instant;
use expect_test::expect;

use super::*;
use crate::testing::{Harness, check};

fn controller() -> ReplicaSetController {
    ReplicaSetController::new(Rng::seeded(1))
}

#[test]
fn creates_missing_pods_in_batches_that_double() {
    check(
        controller(),
        "rs/web",
        "rs/web replicas=4",
        expect![[r#"
        # round 0
        create Pod/web-wsj4b
        status ReplicaSet/web observedGeneration=1 replicas=0 terminatingReplicas=0
        # round 1
        event ReplicaSet/web Normal SuccessfulCreate Created pod: web-wsj4b
        create Pod/web-425vg
        create Pod/web-cgb6d
        status ReplicaSet/web fullyLabeledReplicas=1 replicas=1
        # round 2
        event ReplicaSet/web Normal SuccessfulCreate Created pod: web-425vg
        event ReplicaSet/web Normal SuccessfulCreate Created pod: web-cgb6d
        create Pod/web-ntstx
        status ReplicaSet/web fullyLabeledReplicas=3 replicas=3
        # round 3
        event ReplicaSet/web Normal SuccessfulCreate Created pod: web-ntstx
        status ReplicaSet/web fullyLabeledReplicas=4 replicas=4
    "#]],
    );
}

#[test]
fn deletes_the_surplus() {
    check(
        controller(),
        "rs/web",
        "
        rs/web     replicas=1
        pod/web-0  owner=rs/web ready=true node=n1
        pod/web-1  owner=rs/web ready=false node=n1
        pod/web-2  owner=rs/web
        ",
        expect![[r#"
            # round 0
            delete Pod/web-2
            delete Pod/web-1
            status ReplicaSet/web availableReplicas=1 fullyLabeledReplicas=3 observedGeneration=1 readyReplicas=1 replicas=3 terminatingReplicas=0
            # round 1
            event ReplicaSet/web Normal SuccessfulDelete Deleted pod: web-1
            event ReplicaSet/web Normal SuccessfulDelete Deleted pod: web-2
            status ReplicaSet/web fullyLabeledReplicas=1 replicas=1
        "#]],
    );
}

#[test]
fn adopts_orphans_and_releases_what_no_longer_matches() {
    check(
        controller(),
        "rs/web",
        "
        rs/web      replicas=1
        pod/stray   label=app:web
        pod/other   owner=rs/web label=app:debug
        ",
        expect![[r##"
            # round 0
            patch Pod/other metadata={"ownerReferences":null}
            patch Pod/stray metadata={"ownerReferences":[{"apiVersion":"apps/v1","blockOwnerDeletion":true,"controller":true,"kind":"ReplicaSet","name":"web","uid":"uid-1"}]}
            # round 1
            status ReplicaSet/web fullyLabeledReplicas=1 observedGeneration=1 replicas=1 terminatingReplicas=0
        "##]],
    );
}

#[test]
fn a_pod_is_available_after_min_ready_seconds() {
    let mut h = Harness::new(
        vec![Box::new(controller())],
        "
        rs/web     replicas=1 spec.minReadySeconds=10
        pod/web-0  owner=rs/web ready=true node=n1
        ",
    );
    h.advance(Duration::from_secs(9));
    assert_eq!(h.world.field("rs/web", "status.availableReplicas"), "null");
    h.advance(Duration::from_secs(1));
    assert_eq!(h.world.field("rs/web", "status.availableReplicas"), "1");
}

#[test]
fn a_refused_create_is_reported_and_retried_with_back_off() {
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=2");
    h.world.refuse = Some((
        "create Pod".into(),
        "pods \"web\" is forbidden: exceeded quota",
    ));
    h.advance(Duration::from_millis(40));
    assert_eq!(
        h.world.conditions("rs/web"),
        "ReplicaFailure=True FailedCreate"
    );
    let creates = h
        .world
        .log
        .lines()
        .filter(|line| line.starts_with("create"))
        .count();
    // One attempt immediately, then retries after 5, 10 and 20 ms.
    assert_eq!(creates, 4);
    assert!(h.world.log.contains(
        "Warning FailedCreate Error creating: pods \"web\" is forbidden: exceeded quota"
    ));
    h.world.refuse = None;
    h.advance(Duration::from_secs(1));
    assert_eq!(h.world.names(&PODS).len(), 2);
    assert_eq!(h.world.conditions("rs/web"), "");
}

#[test]
fn a_thousand_pods_take_few_rounds() {
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=1000");
    h.advance(Duration::from_millis(300));
    assert_eq!(h.world.names(&PODS).len(), 1000);
    assert_eq!(h.world.field("rs/web", "status.replicas"), "1000");
    assert!(h.works < 40, "{} rounds", h.works);
}

/// Fails every existing pod, as a node without room would, and returns their number.
fn refuse_pods(h: &mut Harness) -> usize {
    let view = h.world.view();
    let is_new =
        |pod: &&std::sync::Arc<coracle_api::Object>| pod.value(None)["status"]["phase"].is_null();
    let new: Vec<String> = view
        .list(&PODS, None)
        .filter(is_new)
        .map(|pod| pod.key().name.to_string())
        .collect();
    for name in &new {
        h.apply(&format!("pod/{name} phase=Failed"));
    }
    new.len()
}

#[test]
fn pods_that_fail_immediately_are_replaced_with_a_back_off() {
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=1");
    h.run_until_idle();
    let mut created = Vec::new();
    while h.world.now.mono < Instant::ZERO + Duration::from_secs(100) {
        if refuse_pods(&mut h) > 0 {
            created.push(h.world.now.mono.as_nanos() / 1_000_000_000);
        }
        h.advance(Duration::from_millis(50));
    }
    assert_eq!(created, [0, 0, 1, 3, 7, 15, 31, 63]);
    assert!(
        h.world
            .log
            .contains("Warning BackOff Back-off 64s creating pods: pod web-"),
        "{}",
        h.world.log
    );
    // A new template is tried immediately.
    h.apply("rs/web image=v2");
    h.run_until_idle();
    assert_eq!(refuse_pods(&mut h), 1);
}

#[test]
fn young_pods_whose_volume_fails_over_are_replaced_without_a_back_off() {
    const FAILED_OVER: &str = r#"phase=Failed status.conditions=[{"type":"DisruptionTarget","status":"True","reason":"VolumeFailover"}]"#;
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=1");
    h.run_until_idle();
    for _ in 0..3 {
        for name in h.world.names(&PODS) {
            h.apply(&format!("pod/{name} {FAILED_OVER}"));
        }
        h.advance(Duration::from_millis(50));
    }
    assert_eq!(h.world.names(&PODS).len(), 4);
    assert!(!h.world.log.contains("BackOff"), "{}", h.world.log);
}

#[test]
fn a_pod_that_fails_after_it_has_run_is_replaced_immediately() {
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=1");
    for _ in 0..5 {
        h.advance(Duration::from_mins(2));
        assert_eq!(refuse_pods(&mut h), 1);
        h.run_until_idle();
    }
    assert_eq!(h.world.names(&PODS).len(), 6);
}

#[test]
fn a_pod_that_is_not_available_yet_is_deleted_before_one_that_is() {
    let mut h = Harness::new(
        vec![Box::new(controller())],
        "
        rs/web     replicas=3 spec.minReadySeconds=10
        pod/web-0  owner=rs/web ready=true node=n1
        pod/web-1  owner=rs/web ready=true node=n1
        pod/web-2  owner=rs/web ready=false node=n2
        ",
    );
    h.advance(Duration::from_secs(20));
    // This pod is alone on its node and only just became ready. The other rules would delete one of
    // the two pods that share a node.
    h.apply("pod/web-2 ready=true");
    h.apply("rs/web replicas=2");
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), ["web-0", "web-1"]);
}

#[test]
fn large_pods_are_created_one_at_a_time() {
    let world = crate::testing::World::new(&format!(
        "rs/web replicas=4 image={}",
        "x".repeat(crate::workload::BATCH_BYTES_MAX)
    ));
    let view = world.view();
    let key = crate::testing::key_of("rs/web");
    let mut controller = controller();
    for _ in 0..2 {
        let outcome = controller.reconcile(
            Context {
                view: &view,
                pods: &crate::PodIndex::of(&view),
                now: coracle_base::Now::default(),
                refusals: &crate::Refusals::default(),
            },
            &key,
        );
        assert_eq!(
            outcome
                .actions
                .iter()
                .filter(|action| action.verb() == crate::Verb::Create)
                .count(),
            1
        );
    }
}

#[test]
fn the_status_follows_while_full_batches_are_created() {
    let mut h = Harness::new(vec![Box::new(controller())], "rs/web replicas=100000");
    for _ in 0..10 {
        let before = h.world.names(&PODS).len();
        let work = h.manager.next(&h.world.view(), h.world.now, 1).remove(0);
        h.execute(work);
        assert_eq!(h.status("rs/web", "replicas"), before.to_string());
        h.world.now = h.world.now.after(STATUS_LAG_MAX);
    }
}

#[test]
fn a_name_that_is_taken_is_generated_again() {
    let mut h = Harness::new(
        vec![Box::new(controller())],
        "rs/web replicas=1\npod/web-wsj4b",
    );
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), ["web-425vg", "web-wsj4b"]);
    assert!(!h.world.log.contains("create Pod/web-wsj4b"));
}

fn large_set() -> Harness {
    let pods: Vec<String> = (0..600)
        .map(|n| format!("pod/web-{n} owner=rs/web ready=true node=n1"))
        .collect();
    let mut h = Harness::new(
        vec![Box::new(controller())],
        &format!("rs/web replicas=600\n{}", pods.join("\n")),
    );
    h.advance(STATUS_LAG_MAX);
    h
}

#[test]
fn a_new_leader_reads_all_pods_before_it_creates_any() {
    let h = large_set();
    assert_eq!(h.status("rs/web", "replicas availableReplicas"), "600 600");
    assert!(!h.world.log.contains("create"));
}

#[test]
fn a_pod_that_turns_unready_after_the_ranking_of_a_large_set_is_still_deleted_first() {
    let mut h = large_set();
    for lines in [
        "rs/web replicas=599",
        "rs/web replicas=598",
        "pod/web-500 ready=false\nrs/web replicas=597",
    ] {
        h.change(lines);
        h.advance(STATUS_LAG_MAX);
    }
    assert_eq!(h.status("rs/web", "replicas readyReplicas"), "597 597");
}

const OF_COMPOSE: &str = "label=app.kubernetes.io/managed-by:coracle-compose";

#[test]
fn a_compose_service_that_has_succeeded_is_scaled_to_zero_until_someone_starts_it() {
    let fixture = format!(
        "deployment/web
         rs/web owner=deployment/web {OF_COMPOSE}
         pod/done owner=rs/web phase=Succeeded"
    );
    let mut h = Harness::new(vec![Box::new(controller())], &fixture);
    h.run_until_idle();
    assert_eq!(h.world.field("deployment/web", "spec.replicas"), "0");
    assert_eq!(h.world.names(&PODS), ["done"]);

    h.apply("deployment/web replicas=1");
    h.advance(MOVE_CHECK_INTERVAL);
    assert_eq!(h.world.names(&PODS).len(), 2);
}

#[test]
fn a_compose_service_that_exits_with_zero_on_its_deletion_is_replaced() {
    let fixture = format!(
        "deployment/web
         rs/web owner=deployment/web {OF_COMPOSE}
         pod/deleted owner=rs/web phase=Succeeded going=true"
    );
    let mut h = Harness::new(vec![Box::new(controller())], &fixture);
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS).len(), 2);
}

#[test]
fn a_set_without_a_surge_replaces_a_writer_of_unfenced_files_only_after_its_exit() {
    let fixture = r#"node/a Ready=True
        deployment/web spec.strategy.type=Recreate
        rs/web owner=deployment/web
        pod/old owner=rs/web node=a phase=Running going=true spec.volumes=[{"name":"d","hostPath":{"path":"/nas"}}] spec.containers=[{"name":"c","volumeMounts":[{"name":"d"}]}]"#;
    let mut h = Harness::new(vec![Box::new(controller())], fixture);
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), ["old"]);
    h.world.remove("pod/old");
    h.advance(MOVE_CHECK_INTERVAL);
    assert_eq!(h.world.names(&PODS).len(), 1);
}

/// A set of one replica after a false alarm: the node of `original` responds again, and `stand-in`
/// runs on another. The API server refuses the actions whose summary starts with `refused`.
fn after_a_false_alarm(refused: &str) -> Harness {
    let mut h = Harness::new(
        vec![Box::new(controller())],
        r#"
        node/a        Ready=True
        node/b        Ready=True
        rs/web        replicas=1
        pod/original  owner=rs/web ready=true node=a metadata.uid=u metadata.annotations={"coracle.dev/moving":"u/stand-in"}
        pod/stand-in  owner=rs/web ready=true node=b
        "#,
    );
    h.world.refuse = Some((refused.to_owned(), "a policy forbids it"));
    h.advance(DISMISSAL_DELAY * 2);
    h
}

#[test]
fn a_set_scales_while_the_deletion_of_its_stand_in_is_refused() {
    let mut h = after_a_false_alarm("delete Pod/stand-in");
    h.change("rs/web replicas=0");
    h.advance(Duration::from_mins(1));
    let log = &h.world.log;
    assert!(log.contains("delete Pod/original"), "{log}");
    assert_eq!(h.status("rs/web", "observedGeneration"), "2", "{log}");
}

#[test]
fn a_set_whose_pod_cannot_be_unmarked_scales_and_does_not_replace_its_stand_in_again_and_again() {
    let mut h = after_a_false_alarm("patch Pod/original");
    h.change("rs/web replicas=3");
    h.advance(Duration::from_mins(1));
    assert_eq!(h.status("rs/web", "replicas"), "3", "{}", h.world.log);
    let deletions = h.world.log.matches("delete Pod/").count();
    assert_eq!(deletions, 1, "{}", h.world.log);
}
