use coracle_api::resources::{PODS, REPLICA_SETS};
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
    Harness::new(vec![Box::new(GarbageCollector)], TREE)
}

#[test]
fn dependents_follow_an_owner_that_is_gone() {
    let mut h = harness();
    h.settle();
    assert_eq!(h.world.log, "");
    h.world.delete(&key_of("deployment/web"), Some("Background")).unwrap();
    h.settle();
    assert!(h.world.names(&REPLICA_SETS).is_empty());
    assert_eq!(h.world.names(&PODS), ["other"]);
}

#[test]
fn a_foreground_deletion_takes_the_leaves_first() {
    let mut h = harness();
    h.world.delete(&key_of("deployment/web"), Some("Foreground")).unwrap();
    h.settle();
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
    h.world.delete(&key_of("deployment/web"), Some("Orphan")).unwrap();
    h.settle();
    assert!(h.world.view().object(&key_of("deployment/web")).is_none());
    assert_eq!(h.world.names(&REPLICA_SETS), ["web-1"]);
    assert_eq!(h.world.field("rs/web-1", "metadata.ownerReferences"), "null");
    assert_eq!(h.world.names(&PODS).len(), 3);
}

#[test]
fn one_owner_that_stays_is_enough_and_references_to_the_others_go() {
    let dangling = r#"{"apiVersion":"v1","kind":"ConfigMap","name":"gone","uid":"no-such-uid"}"#;
    let mut world = check(GarbageCollector, "pod/p", "cm/owner\npod/p owner=cm/owner", expect![[""]]);
    let view = world.view();
    let solid = view.object(&key_of("pod/p")).unwrap().value(None)["metadata"]["ownerReferences"][0].to_string();
    world.apply_line(&format!("pod/p metadata.ownerReferences=[{solid},{dangling}]"));
    crate::testing::run(&mut GarbageCollector, "pod/p", &mut world);
    assert!(world.field("pod/p", "metadata.ownerReferences").contains("owner"));
    assert!(!world.field("pod/p", "metadata.ownerReferences").contains("gone"));
}

#[test]
fn an_owner_in_another_namespace_is_none() {
    let world = check(
        GarbageCollector,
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

/// Pods that each own the next, the last one the first; with the uids that the world gives them.
fn circle(size: usize) -> Harness {
    let names: Vec<String> = (1..=size).map(|n| format!("pod/p{n}")).collect();
    let mut h = Harness::new(vec![Box::new(GarbageCollector)], &names.join("\n"));
    for n in 1..=size {
        let owner = if n == 1 { size } else { n - 1 };
        let reference = json!([{"apiVersion": "v1", "kind": "Pod", "name": format!("p{owner}"), "uid": format!("uid-{owner}"), "blockOwnerDeletion": true}]);
        h.apply(&format!("pod/p{n} metadata.ownerReferences={reference}"));
    }
    h.settle();
    assert_eq!(h.world.names(&PODS).len(), size);
    h
}

#[test]
fn objects_that_own_each_other_in_a_circle_go_when_one_is_deleted_in_the_foreground() {
    for size in [1, 2, 3, 5] {
        let mut h = circle(size);
        h.world.delete(&key_of("pod/p1"), Some("Foreground")).unwrap();
        h.settle();
        assert_eq!(h.world.names(&PODS), [] as [&str; 0], "a circle of {size}:\n{}", h.world.log);
    }
}

#[test]
fn objects_that_own_each_other_in_a_circle_go_when_all_are_deleted_in_the_foreground() {
    let mut h = circle(3);
    for name in ["pod/p1", "pod/p2", "pod/p3"] {
        h.world.delete(&key_of(name), Some("Foreground")).unwrap();
    }
    h.settle();
    assert_eq!(h.world.names(&PODS), [] as [&str; 0], "{}", h.world.log);
}

#[test]
fn a_waiting_owner_wakes_no_dependent_that_already_terminates() {
    let mut h = harness();
    h.apply("pod/web-a going=true");
    h.world.delete(&key_of("rs/web-1"), Some("Foreground")).unwrap();
    let view = h.world.view();
    assert_eq!(concerned(&view, view.object(&key_of("rs/web-1")).unwrap()), ["rs/web-1", "pod/web-b"].map(key_of));
}
