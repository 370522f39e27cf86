use coracle_api::resources::{
    CLUSTER_ROLES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS,
};
use expect_test::expect;
use serde_json::json;

use super::*;
use crate::testing::{Harness, check, key_of};

const TREE: &str = "
    deployment/web
    rs/web-1   owner=deployment/web
    pod/web-a  owner=rs/web-1
    pod/web-b  owner=rs/web-1
    pod/other
";

fn harness() -> Harness {
    Harness::new(vec![Box::new(GarbageCollector::default())], TREE)
}

#[test]
fn dependents_follow_an_owner_that_is_gone() {
    let mut h = harness();
    h.run_until_idle();
    assert_eq!(h.world.log, "");
    h.world
        .delete(&key_of("deployment/web"), Some("Background"))
        .unwrap();
    h.run_until_idle();
    assert!(h.world.names(&REPLICA_SETS).is_empty());
    assert_eq!(h.world.names(&PODS), ["other"]);
}

#[test]
fn a_foreground_deletion_takes_the_leaves_first() {
    let mut h = harness();
    h.world
        .delete(&key_of("deployment/web"), Some("Foreground"))
        .unwrap();
    h.run_until_idle();
    expect![[r#"
        delete ReplicaSet/web-1
        delete Pod/web-a
        delete Pod/web-b
        patch ReplicaSet/web-1 metadata={"finalizers":null}
        patch Deployment/web metadata={"finalizers":null}
    "#]]
    .assert_eq(&h.world.log);
    assert!(h.world.view().object(&key_of("deployment/web")).is_none());
}

#[test]
fn an_orphaning_deletion_leaves_the_dependents_without_owner() {
    let mut h = harness();
    h.world
        .delete(&key_of("deployment/web"), Some("Orphan"))
        .unwrap();
    h.run_until_idle();
    assert!(h.world.view().object(&key_of("deployment/web")).is_none());
    assert_eq!(h.world.names(&REPLICA_SETS), ["web-1"]);
    assert_eq!(
        h.world.field("rs/web-1", "metadata.ownerReferences"),
        "null"
    );
    assert_eq!(h.world.names(&PODS).len(), 3);
}

#[test]
fn one_owner_that_stays_is_enough_and_references_to_the_others_are_removed() {
    let dangling = r#"{"apiVersion":"v1","kind":"ConfigMap","name":"gone","uid":"no-such-uid"}"#;
    let mut world = check(
        GarbageCollector::default(),
        "pod/p",
        "cm/owner\npod/p owner=cm/owner",
        expect![[""]],
    );
    let view = world.view();
    let solid = view.object(&key_of("pod/p")).unwrap().value(None)["metadata"]["ownerReferences"]
        [0]
    .to_string();
    world.apply_line(&format!(
        "pod/p metadata.ownerReferences=[{solid},{dangling}]"
    ));
    crate::testing::run(&mut GarbageCollector::default(), "pod/p", &mut world);
    assert!(
        world
            .field("pod/p", "metadata.ownerReferences")
            .contains("owner")
    );
    assert!(
        !world
            .field("pod/p", "metadata.ownerReferences")
            .contains("gone")
    );
}

#[test]
fn an_owner_in_another_namespace_does_not_count() {
    let world = check(
        GarbageCollector::default(),
        "pod/p",
        "
        cm/far/owner
        pod/p  owner=cm/far/owner
        ",
        expect![[r#"
            # round 0
            event Pod/p Warning OwnerRefInvalidNamespace ownerRef [v1/ConfigMap, namespace: default, name: owner, uid: uid-1] does not exist in namespace "default"
            delete Pod/p
        "#]],
    );
    assert!(world.names(&PODS).is_empty());
}

/// Creates a cycle of pods in which each owns the next, using the uids that the test world assigns.
fn circle(size: usize) -> Harness {
    let names: Vec<String> = (1..=size).map(|n| format!("pod/p{n}")).collect();
    let mut h = Harness::new(
        vec![Box::new(GarbageCollector::default())],
        &names.join("\n"),
    );
    for n in 1..=size {
        let owner = if n == 1 { size } else { n - 1 };
        let reference = json!([{"apiVersion": "v1", "kind": "Pod", "name": format!("p{owner}"), "uid": format!("uid-{owner}"), "blockOwnerDeletion": true}]);
        h.apply(&format!("pod/p{n} metadata.ownerReferences={reference}"));
    }
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS).len(), size);
    h
}

#[test]
fn objects_that_own_each_other_in_a_cycle_are_collected_when_one_is_deleted_in_the_foreground() {
    for size in [1, 2, 3, 5] {
        let mut h = circle(size);
        h.world
            .delete(&key_of("pod/p1"), Some("Foreground"))
            .unwrap();
        h.run_until_idle();
        assert_eq!(
            h.world.names(&PODS),
            [] as [&str; 0],
            "a circle of {size}:\n{}",
            h.world.log
        );
    }
}

#[test]
fn objects_that_own_each_other_in_a_cycle_are_collected_when_all_are_deleted_in_the_foreground() {
    let mut h = circle(3);
    for name in ["pod/p1", "pod/p2", "pod/p3"] {
        h.world.delete(&key_of(name), Some("Foreground")).unwrap();
    }
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), [] as [&str; 0], "{}", h.world.log);
}

#[test]
fn a_waiting_owner_wakes_no_dependent_that_already_terminates() {
    let mut h = harness();
    h.apply("pod/web-a going=true");
    h.world
        .delete(&key_of("rs/web-1"), Some("Foreground"))
        .unwrap();
    let view = h.world.view();
    assert_eq!(
        affected_keys(&view, view.object(&key_of("rs/web-1")).unwrap()),
        ["rs/web-1", "pod/web-b"].map(key_of)
    );
}

const WIDGET: &str = r#"{"apiVersion":"example.com/v1","kind":"Widget","name":"a","uid":"w"}"#;

/// Returns the fixture for an established `widgets` CRD with one version.
fn widgets(version: &str) -> String {
    let spec = json!({"scope": "Namespaced", "versions": [{"name": version, "served": true, "storage": true}]});
    let status = json!({"acceptedNames": {"kind": "Widget"}, "conditions": [{"type": "Established", "status": "True"}]});
    format!("crd/widgets.example.com spec={spec} status={status}")
}

#[test]
fn a_dependent_of_a_kind_that_is_not_served_stays_until_the_collector_can_look_for_its_owner() {
    let mut h = harness();
    h.apply(&format!("pvc/data metadata.ownerReferences=[{WIDGET}]"));
    h.advance(DISCOVERY_PERIOD * 2);
    assert_eq!(h.world.log, "");
    h.apply(&widgets("v2"));
    h.advance(DISCOVERY_PERIOD * 2);
    assert_eq!(h.world.log, "", "the reference names another version");
    h.apply(&widgets("v1"));
    h.advance(DISCOVERY_PERIOD);
    assert_eq!(h.world.log, "delete PersistentVolumeClaim/data\n");
}

#[test]
fn an_owner_that_is_gone_does_not_take_a_dependent_with_an_owner_of_an_unknown_kind() {
    let gone = r#"{"apiVersion":"v1","kind":"ConfigMap","name":"gone","uid":"g"}"#;
    let mut h = harness();
    h.change(&format!(
        "pvc/data metadata.ownerReferences=[{gone},{WIDGET}]"
    ));
    assert_eq!(h.world.names(&PERSISTENT_VOLUME_CLAIMS), ["data"]);
}

#[test]
fn a_cluster_scoped_dependent_of_a_namespaced_owner_gets_a_warning_and_outlives_it() {
    let mut h = harness();
    h.change("cm/owner \n clusterrole/role owner=cm/owner \n namespace/shop owner=cm/owner");
    h.world.remove("cm/owner");
    h.advance(DISCOVERY_PERIOD * 2);
    assert_eq!(
        [h.world.names(&CLUSTER_ROLES), h.world.names(&NAMESPACES)],
        [["role"], ["shop"]]
    );
    let warning = "event ClusterRole/role Warning OwnerRefInvalidNamespace ownerRef [v1/ConfigMap, namespace: , name: owner";
    assert!(h.world.log.contains(warning), "{}", h.world.log);
}

#[test]
fn a_dependent_follows_a_deleted_owner_whose_crd_was_deleted_too() {
    let mut h = harness();
    h.change(&format!("{} \n widget/a metadata.uid=w", widgets("v1")));
    for dependent in ["pvc/data", "clusterrole/role"] {
        h.change(&format!("{dependent} metadata.ownerReferences=[{WIDGET}]"));
    }
    h.world.remove("widget/a");
    h.world.remove("crd/widgets.example.com");
    h.run_until_idle();
    assert!(h.world.names(&PERSISTENT_VOLUME_CLAIMS).is_empty());
    assert_eq!(h.world.names(&CLUSTER_ROLES), ["role"]);
}
