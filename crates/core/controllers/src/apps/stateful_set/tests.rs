use std::time::Duration;

use super::*;
use crate::cleanup::garbage_collector::GarbageCollector;
use crate::testing::{Harness, key_of};

const PARALLEL: &str = "spec.podManagementPolicy=Parallel";
const CLAIMS: &str = r#"spec.volumeClaimTemplates=[{"metadata":{"name":"my-data"},"spec":{}}]"#;
const PARTITION: &str = "spec.updateStrategy.rollingUpdate.partition";
const RETENTION: &str = "spec.persistentVolumeClaimRetentionPolicy";

fn set(fields: &str) -> Harness {
    let mut h = Harness::new(
        vec![
            Box::new(StatefulSetController::default()),
            Box::new(GarbageCollector::default()),
        ],
        "",
    );
    h.change(&format!("sts/db replicas=3 {fields}"));
    h
}

fn running(fields: &str) -> Harness {
    let mut h = set(fields);
    h.roll_out();
    h
}

/// `ORDINAL:IMAGE` of each pod.
fn pods(h: &Harness) -> String {
    h.show(&PODS, |pod| {
        format!(
            "{}:{}",
            pod["metadata"]["labels"][INDEX_LABEL], pod["spec"]["containers"][0]["image"]
        )
    })
}

fn revisions(h: &Harness) -> String {
    h.show(&CONTROLLER_REVISIONS, |one| {
        format!(
            "{}:{}",
            one["revision"], one["data"]["spec"]["template"]["spec"]["containers"][0]["image"]
        )
    })
}

fn claims(h: &Harness) -> String {
    h.world
        .names(&PERSISTENT_VOLUME_CLAIMS)
        .join(" ")
        .replace("my-data-db-", "")
}

fn deletions(h: &Harness) -> String {
    h.world
        .log
        .lines()
        .filter_map(|line| line.strip_prefix("delete Pod/db-"))
        .collect()
}

fn is_rolled_out(h: &Harness) -> bool {
    h.status("sts/db", "currentRevision") == h.status("sts/db", "updateRevision")
}

#[test]
fn a_pod_is_created_when_the_one_before_it_is_available() {
    let mut h = set("spec.minReadySeconds=10");
    h.change("pod/db-0 ready=true");
    assert_eq!(
        h.status("sts/db", "replicas readyReplicas availableReplicas"),
        "1 1 0"
    );
    h.advance(Duration::from_secs(10));
    assert_eq!(pods(&h), "0:v1 1:v1");
}

#[test]
fn scaling_down_halts_while_pods_are_unready_and_goes_from_the_highest() {
    let mut h = running("");
    h.change("pod/db-1 ready=false \n pod/db-2 ready=false metadata.finalizers=[\"slow\"] \n sts/db replicas=0");
    assert_eq!(deletions(&h), "");
    h.change("pod/db-1 ready=true");
    assert_eq!(deletions(&h), "2");
    h.change("pod/db-2 metadata.finalizers=[]");
    assert_eq!(deletions(&h), "210");
}

#[test]
fn a_parallel_set_scales_without_waiting_but_rolls_one_pod_at_a_time_from_the_highest() {
    let mut h = set(&format!("{PARALLEL} replicas=5"));
    assert_eq!(h.status("sts/db", "replicas readyReplicas"), "5 null");
    h.change("sts/db replicas=3");
    assert_eq!(pods(&h), "0:v1 1:v1 2:v1");
    h.roll_out();
    h.change("sts/db image=v2");
    assert_eq!(pods(&h), "0:v1 1:v1 2:v2");
    h.change("pod/db-2 ready=true");
    assert_eq!(pods(&h), "0:v1 1:v2 2:v2");
    assert_eq!(h.status("sts/db", "currentReplicas updatedReplicas"), "1 2");
}

#[test]
fn pods_below_the_partition_keep_their_revision_also_when_they_are_replaced() {
    let mut h = running("spec.ordinals.start=5 spec.revisionHistoryLimit=0");
    h.change(&format!("sts/db image=v2 {PARTITION}=9"));
    assert_eq!(pods(&h), "5:v1 6:v1 7:v1");
    h.change(&format!("sts/db {PARTITION}=2"));
    h.world.remove("pod/db-5");
    h.world.remove("pod/db-6");
    h.roll_out();
    assert_eq!(
        (pods(&h).as_str(), is_rolled_out(&h)),
        ("5:v1 6:v1 7:v2", false)
    );
    h.change(&format!("sts/db {PARTITION}=0"));
    h.roll_out();
    assert_eq!(
        (pods(&h).as_str(), is_rolled_out(&h)),
        ("5:v2 6:v2 7:v2", true)
    );
    assert_eq!(revisions(&h), "2:v2");
}

#[test]
fn on_delete_updates_only_deleted_pods() {
    let mut h = running("spec.updateStrategy.type=OnDelete");
    h.change("sts/db image=v2");
    h.world.remove("pod/db-1");
    h.roll_out();
    assert_eq!(pods(&h), "0:v1 1:v2 2:v1");
}

#[test]
fn an_earlier_template_gets_its_revision_back_and_the_oldest_revisions_are_deleted() {
    let mut h = running("spec.revisionHistoryLimit=2");
    for image in ["v2", "v3", "v1", "v4"] {
        h.change(&format!("sts/db image={image}"));
        h.roll_out();
    }
    assert_eq!(revisions(&h), "3:v3 4:v1 5:v4");
}

#[test]
fn a_revision_whose_name_is_taken_gets_another_one() {
    let mut h = set("replicas=0");
    let name = h.status("sts/db", "updateRevision");
    h.change(&format!("cm/other \n revision/{name} owner=cm/other"));
    assert_ne!(h.status("sts/db", "updateRevision"), name);
    assert_eq!(h.status("sts/db", "collisionCount"), "1");
}

#[test]
fn a_set_that_is_created_again_adopts_its_pods_and_revisions_without_a_restart() {
    let mut h = running("");
    h.world.delete(&key_of("sts/db"), Some("Orphan")).unwrap();
    h.change("pod/db-3 label=app:db phase=Failed \n pod/db-01 label=app:db");
    h.change("sts/db replicas=3");
    assert_eq!(
        (deletions(&h).as_str(), revisions(&h).as_str()),
        ("3", "1:v1")
    );
    assert_eq!(h.status("sts/db", "replicas updatedReplicas"), "3 3");
}

#[test]
fn a_pod_of_another_owner_holds_only_the_ordinal_whose_name_it_has() {
    let mut h = set(&format!("{PARALLEL} \n pod/db-0"));
    assert_eq!(pods(&h), "1:v1 2:v1 null:v1");
    assert!(h.world.log.contains("FailedCreate Pod db-0 waits"));
    h.world.remove("pod/db-0");
    h.change("");
    assert_eq!(pods(&h), "0:v1 1:v1 2:v1");
}

#[test]
fn a_pod_that_fails_again_and_again_backs_off_alone() {
    let mut h = set(PARALLEL);
    h.change("pod/db-0 phase=Failed");
    h.change("pod/db-0 phase=Failed \n pod/db-1 phase=Failed");
    assert_eq!(deletions(&h), "01");
    h.advance(Duration::from_secs(1));
    assert_eq!(deletions(&h), "010");
}

#[test]
fn a_pod_is_created_after_its_claim_which_replaces_the_volume_of_its_name() {
    let mut h = set(&format!(
        r#"{CLAIMS} spec.template.spec.volumes=[{{"name":"my-data"}},{{"name":"tmp"}}]"#
    ));
    assert!(
        h.world
            .log
            .contains("create PersistentVolumeClaim/my-data-db-0\ncreate Pod/db-0")
    );
    let volumes = json!([{"name": "my-data", "persistentVolumeClaim": {"claimName": "my-data-db-0"}}, {"name": "tmp"}]);
    assert_eq!(
        h.world.field("pod/db-0", "spec.volumes"),
        volumes.to_string()
    );
    h.world.remove("pvc/my-data-db-0");
    h.change("");
    assert_eq!(
        h.world.field("pvc/my-data-db-0", "metadata.labels.app"),
        "db"
    );
}

#[test]
fn the_retention_policy_decides_which_claims_outlive_scaling_and_deletion() {
    for (scaled, deleted, after_scaling, after_deletion) in [
        ("Retain", "Retain", "0 1 2", "0 1 2"),
        ("Retain", "Delete", "0 1 2", ""),
        ("Delete", "Retain", "0", "0"),
        ("Delete", "Delete", "0", ""),
    ] {
        let mut h = running(CLAIMS);
        h.change(&format!(
            "sts/db {RETENTION}.whenScaled={scaled} {RETENTION}.whenDeleted={deleted} image=v2"
        ));
        h.roll_out();
        assert!(
            !h.world.log.contains("delete PersistentVolumeClaim"),
            "an update keeps the data"
        );
        h.change("sts/db replicas=1");
        assert_eq!(claims(&h), after_scaling);
        h.world.remove("sts/db");
        h.change("");
        assert_eq!(claims(&h), after_deletion);
    }
}

#[test]
fn a_return_to_retain_also_saves_the_claims_without_a_pod() {
    let mut h = running(&format!("{CLAIMS} {RETENTION}.whenDeleted=Delete"));
    h.change("sts/db replicas=1");
    h.change(&format!("sts/db {RETENTION}.whenDeleted=Retain"));
    h.world.remove("sts/db");
    h.change("");
    assert_eq!(claims(&h), "0 1 2");
}

#[test]
fn a_pod_waits_until_its_terminating_claim_is_gone() {
    let mut h = set(&format!("{CLAIMS} \n pvc/my-data-db-0 going=true"));
    assert_eq!(pods(&h), "");
    h.world.remove("pvc/my-data-db-0");
    h.change("");
    assert_eq!((pods(&h).as_str(), claims(&h).as_str()), ("0:v1", "0"));
}

#[test]
fn two_billion_replicas_that_are_refused_cost_one_request_at_a_time() {
    let mut h = set(&format!("{PARALLEL} replicas=0"));
    h.world.refuse = Some(("create Pod".into(), "exceeded quota"));
    h.change(&format!(
        "sts/db replicas={0} spec.ordinals.start={0}",
        i32::MAX
    ));
    assert!(h.world.log.contains(
        "FailedCreate create Pod db-2147483647 in StatefulSet db failed error: exceeded quota"
    ));
    assert!(!h.world.log.contains("db-2147483648"));
}

#[test]
fn a_pod_uses_a_restored_claim_whose_owner_is_of_an_unknown_kind() {
    let owner = r#"{"apiVersion":"example.com/v1","kind":"Database","name":"db","uid":"d"}"#;
    let h = set(&format!(
        "{CLAIMS} \n pvc/my-data-db-0 metadata.ownerReferences=[{owner}]"
    ));
    assert_eq!(pods(&h), "0:v1");
    assert!(
        !h.world.log.contains("PersistentVolumeClaim"),
        "{}",
        h.world.log
    );
}
