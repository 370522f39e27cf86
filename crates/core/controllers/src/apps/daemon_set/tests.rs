use super::*;
use crate::testing::{Harness, text};

const ROLLING: &str = "spec.updateStrategy.rollingUpdate";

fn running(fields: &str) -> Harness {
    let mut h = Harness::new(
        vec![Box::new(DaemonSetController::new(Rng::seeded(1)))],
        "node/a \n node/b \n node/c",
    );
    h.change(&format!("ds/d {fields}"));
    h.roll_out();
    h
}

fn node(pod: &Value) -> &str {
    let required =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    text(&required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0])
}

/// `NODE:IMAGE` of each pod.
fn pods(h: &Harness) -> String {
    h.show(&PODS, |pod| {
        format!("{}:{}", node(pod), pod["spec"]["containers"][0]["image"])
    })
}

fn pod_on(h: &Harness, name: &str) -> String {
    let found = h.show(&PODS, |pod| {
        if node(pod) == name {
            pod["metadata"]["name"].to_string()
        } else {
            String::new()
        }
    });
    format!("pod/{}", found.trim())
}

fn taint(h: &mut Harness, node: &str, key: &str, effect: &str) {
    h.change(&format!(
        "node/{node} spec.taints={}",
        json!([{"key": key, "effect": effect}])
    ));
}

#[test]
fn pods_follow_the_nodes_that_come_and_go() {
    let mut h = running("");
    h.world.remove("node/a");
    h.change("node/d");
    assert_eq!(pods(&h), "b:v1 c:v1 d:v1");
    assert_eq!(
        h.status(
            "ds/d",
            "desiredNumberScheduled currentNumberScheduled numberReady numberUnavailable"
        ),
        "3 3 2 1"
    );
}

#[test]
fn pods_follow_the_labels_of_nodes() {
    let terms =
        json!([{"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}]);
    let affinity = format!(
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms={terms}"
    );
    for demand in ["nodeSelector.disk=ssd", &affinity] {
        let mut h = running(&format!("spec.template.spec.{demand}"));
        h.change("node/b label=disk:ssd");
        assert_eq!(pods(&h), "b:v1");
        h.change("node/b label=disk:tape");
        assert_eq!(pods(&h), "");
    }
}

#[test]
fn no_schedule_makes_a_pod_misscheduled_immediately_and_no_execute_removes_it() {
    let mut h = running("");
    taint(&mut h, "a", "reserved", "NoSchedule");
    assert_eq!(
        h.status("ds/d", "desiredNumberScheduled numberMisscheduled"),
        "2 1"
    );
    taint(&mut h, "a", "reserved", "NoExecute");
    assert_eq!(pods(&h), "b:v1 c:v1");
    h.change(r#"ds/d spec.template.spec.tolerations=[{"operator":"Exists"}]"#);
    assert_eq!(pods(&h), "a:v1 b:v1 c:v1");
}

#[test]
fn only_a_daemon_on_the_hosts_network_tolerates_a_node_without_a_pod_network() {
    for (host_network, desired) in [(false, "2"), (true, "3")] {
        let mut h = running(&format!("spec.template.spec.hostNetwork={host_network}"));
        taint(
            &mut h,
            "a",
            "node.kubernetes.io/network-unavailable",
            "NoSchedule",
        );
        assert_eq!(h.status("ds/d", "desiredNumberScheduled"), desired);
    }
}

#[test]
fn a_rolling_update_keeps_its_limit_and_a_rollback_spares_the_pods_that_it_has_not_reached() {
    let mut h = running(&format!("{ROLLING}.maxUnavailable=34%"));
    let spared = pod_on(&h, "c");
    h.change("ds/d image=v2");
    assert_eq!(pods(&h), "a:v2 b:v2 c:v1");
    h.change("ds/d image=v1");
    assert_eq!(pods(&h), "a:v1 b:v1 c:v1");
    h.roll_out();
    assert_eq!(pod_on(&h, "c"), spared);
}

#[test]
fn a_surge_keeps_the_old_pod_until_the_new_one_is_available() {
    let mut h = running(&format!("{ROLLING}.maxSurge=1"));
    h.change("ds/d image=v2");
    assert_eq!(pods(&h), "a:v1 a:v2 b:v1 c:v1");
    assert_eq!(
        h.status("ds/d", "numberAvailable updatedNumberScheduled"),
        "3 null"
    );
    h.change("ds/d image=v3");
    assert_eq!(pods(&h), "a:v1 a:v3 b:v1 c:v1");
    h.roll_out();
    assert_eq!(pods(&h), "a:v3 b:v3 c:v3");
}

#[test]
fn on_delete_updates_only_the_pods_that_fail_or_are_gone() {
    let mut h = running("spec.updateStrategy.type=OnDelete");
    let failed = pod_on(&h, "a");
    let terminating_pod = pod_on(&h, "b");
    h.change(&format!(
        "ds/d image=v2 \n {failed} phase=Failed \n {terminating_pod} going=true"
    ));
    assert_eq!(pods(&h), "a:v2 b:v1 c:v1");
    h.world.remove(&terminating_pod);
    h.change("");
    assert_eq!(pods(&h), "a:v2 b:v2 c:v1");
}

#[test]
fn a_clients_copy_of_a_revision_stays_and_the_numbers_continue_from_it() {
    let mut h = running("");
    let first = format!("revision/{}", h.world.names(&CONTROLLER_REVISIONS)[0]);
    let numbers = |h: &Harness| h.show(&CONTROLLER_REVISIONS, |one| one["revision"].to_string());
    h.change(&format!(
        "revision/copy owner=ds/d revision=2 data={}",
        h.world.field(&first, "data")
    ));
    assert_eq!(numbers(&h), "1 2");
    h.world.remove(&first);
    h.change("");
    h.change("ds/d image=v2");
    assert_eq!(numbers(&h), "2 3");
}

#[test]
fn a_set_creates_no_pod_that_its_selector_excludes() {
    let h = running(&format!(
        "spec.selector.matchExpressions={}",
        json!([{"key": CONTROLLER_REVISION_LABEL, "operator": "DoesNotExist"}])
    ));
    assert_eq!(
        (
            pods(&h).as_str(),
            h.world.names(&CONTROLLER_REVISIONS).len()
        ),
        ("", 1)
    );
}
