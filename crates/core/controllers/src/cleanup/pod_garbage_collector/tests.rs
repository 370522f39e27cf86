use super::*;
use crate::testing::{Harness, World, key_of};
use crate::{PodIndex, Refusals};

#[test]
fn pods_of_a_node_that_is_gone_fail_and_are_deleted_after_a_while() {
    let fixture = "node/a\npod/p node=a phase=Running";
    let mut h = Harness::new(vec![Box::new(PodGarbageCollector::default())], fixture);
    h.run_until_idle();
    h.world.remove("node/a");
    h.advance(Duration::from_secs(39));
    assert_eq!(h.world.names(&PODS), ["p"]);
    h.advance(Duration::from_secs(1));
    assert!(h.world.names(&PODS).is_empty());
    assert!(h.world.log.contains("phase=\"Failed\""));
}

#[test]
fn a_node_that_comes_back_keeps_its_pods() {
    let mut h = Harness::new(
        vec![Box::new(PodGarbageCollector::default())],
        "pod/p node=a phase=Running",
    );
    h.advance(Duration::from_secs(30));
    h.apply("node/a");
    h.advance(Duration::from_secs(1000));
    assert_eq!(h.world.names(&PODS), ["p"]);
}

#[test]
fn a_lost_node_keeps_no_deleted_pod_that_has_ended() {
    let fixture = "node/a Ready=True
        pod/ended node=a phase=Failed going=true
        pod/kept node=a phase=Failed
        pod/stopping node=a phase=Running going=true";
    let mut h = Harness::new(vec![Box::new(PodGarbageCollector::default())], fixture);
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), ["ended", "kept", "stopping"]);
    h.apply("node/a Ready=Unknown");
    h.run_until_idle();
    assert_eq!(h.world.names(&PODS), ["kept", "stopping"]);
}

#[test]
fn the_oldest_of_too_many_terminated_pods_are_deleted() {
    let mut h = Harness::new(vec![Box::new(PodGarbageCollector::keeping(2))], "node/n");
    for n in 0..4 {
        h.apply(&format!("pod/p{n} node=n phase=Succeeded"));
        h.advance(Duration::from_secs(1));
    }
    assert_eq!(h.world.names(&PODS), ["p2", "p3"]);
}

#[test]
fn the_deletion_of_a_terminated_pod_cannot_hit_a_new_pod_of_the_same_name() {
    let mut collector = PodGarbageCollector::keeping(1);
    let mut reconcile = |world: &World, pod: &str| {
        let view = world.view();
        let context = Context {
            view: &view,
            pods: &PodIndex::of(&view),
            now: world.now,
            refusals: &Refusals::default(),
        };
        collector.reconcile(context, &key_of(pod)).actions
    };
    let mut world =
        World::new("node/n\npod/a node=n phase=Succeeded\npod/b node=n phase=Succeeded");
    let ended = world
        .view()
        .object(&key_of("pod/a"))
        .unwrap()
        .metadata()
        .uid
        .clone();
    assert!(reconcile(&world, "pod/a").is_empty());
    world.remove("pod/a");
    world.apply_line("pod/a node=n phase=Running");
    let actions = reconcile(&world, "pod/b");
    assert!(
        matches!(&actions[..], [Action::Delete { uid, .. }] if *uid == ended),
        "{actions:?}"
    );
}
