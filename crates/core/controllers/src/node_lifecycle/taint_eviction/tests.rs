use std::time::Duration;

use super::*;
use crate::testing::Harness;

const TAINT: &str =
    r#"spec.taints=[{"key":"k","effect":"NoExecute","timeAdded":"2026-11-22T10:00:00Z"}]"#;

fn harness(tolerations: &str) -> Harness {
    let fixture = format!("node/a\npod/p node=a spec.tolerations={tolerations}");
    let mut h = Harness::new(vec![Box::new(TaintEvictionController::default())], &fixture);
    h.run_until_idle();
    assert_eq!(h.world.log, "");
    h.apply(&format!("node/a {TAINT}"));
    h
}

#[test]
fn a_pod_without_a_toleration_is_deleted_immediately() {
    let mut h = harness("[]");
    h.run_until_idle();
    assert!(h.world.names(&PODS).is_empty());
    assert!(
        h.world
            .log
            .contains("Normal TaintManagerEviction Marking for deletion Pod default/p")
    );
    assert!(h.world.log.contains("conditions=DisruptionTarget:True"));
}

#[test]
fn a_pod_stays_for_as_long_as_it_tolerates_the_taint() {
    let mut h = harness(r#"[{"operator":"Exists","effect":"NoExecute","tolerationSeconds":300}]"#);
    h.advance(Duration::from_secs(299));
    assert_eq!(h.world.names(&PODS), ["p"]);
    h.advance(Duration::from_secs(1));
    assert!(h.world.names(&PODS).is_empty());
}

#[test]
fn a_taint_that_is_removed_in_time_spares_the_pod() {
    let mut h = harness(r#"[{"key":"k","operator":"Exists","tolerationSeconds":300}]"#);
    h.advance(Duration::from_secs(100));
    h.apply("node/a spec.taints=null");
    h.advance(Duration::from_secs(1000));
    assert_eq!(h.world.names(&PODS), ["p"]);
    assert!(h.world.log.contains("Cancelling deletion of Pod default/p"));
}

#[test]
fn a_toleration_without_seconds_never_expires() {
    let mut h = harness(r#"[{"key":"k","operator":"Exists"}]"#);
    h.advance(Duration::from_secs(100_000));
    assert_eq!(h.world.names(&PODS), ["p"]);
}

#[test]
fn a_taint_without_a_time_counts_from_when_it_was_first_seen() {
    let mut h = harness(
        r#"[{"key":"k","operator":"Exists"},{"key":"manual","operator":"Exists","tolerationSeconds":300}]"#,
    );
    h.advance(Duration::from_secs(1000));
    h.apply(r#"node/a spec.taints=[{"key":"manual","effect":"NoExecute"}]"#);
    h.advance(Duration::from_secs(100));
    h.apply("pod/p label=changed:yes");
    h.advance(Duration::from_secs(199));
    assert_eq!(h.world.names(&PODS), ["p"]);
    h.advance(Duration::from_secs(1));
    assert!(h.world.names(&PODS).is_empty());
}

#[test]
fn a_pod_that_is_newer_than_the_taint_gets_its_whole_toleration() {
    let mut h = harness("[]");
    h.advance(Duration::from_secs(1000));
    h.apply(r#"pod/new node=a spec.tolerations=[{"operator":"Exists","tolerationSeconds":300}]"#);
    h.advance(Duration::from_secs(299));
    assert_eq!(h.world.names(&PODS), ["new"]);
    h.advance(Duration::from_secs(1));
    assert!(h.world.names(&PODS).is_empty());
}
