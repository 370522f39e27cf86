//! Claims and volumes with the real API server, controllers, scheduler and node agents.

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::{Propagation, TestCluster};
use serde_json::{Value, json};

use crate::{mins, ready_pods, secs};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

fn cluster() -> TestCluster {
    TestCluster::members(1).nodes(2).seed(1).build()
}

pub(crate) fn apply(c: &mut TestCluster, lines: &str) {
    c.apply(lines);
    c.advance(secs(3));
}

pub(crate) fn delete(c: &mut TestCluster, object: &str) {
    c.delete(object, Propagation::Background);
    c.advance(secs(15));
}

/// The status code of a merge patch.
pub(crate) fn merge(c: &mut TestCluster, path: &str, patch: Value) -> u16 {
    c.request(
        Request::new(Method::Patch, path, UserInfo::default())
            .content_type("application/merge-patch+json")
            .json(patch),
    )
    .status
}

pub(crate) fn field(c: &TestCluster, object: &str, pointer: &str) -> Value {
    c.get(object)
        .and_then(|object| object.pointer(pointer).cloned())
        .unwrap_or_default()
}

#[track_caller]
pub(crate) fn assert_has_event(c: &TestCluster, object: &str, sentence: &str) {
    let events = c.show(&format!("{object} events"));
    assert!(
        events.contains(sentence),
        "{object} has no Event with {sentence:?}:\n{events}"
    );
}

pub(crate) fn claim(name: &str, more: &str) -> String {
    format!(
        "pvc/{name} spec.accessModes=[\"ReadWriteOnce\"] spec.resources.requests.storage=1Gi {more}\n"
    )
}

fn volume(name: &str, size: &str, more: &str) -> String {
    format!(
        "pv/{name} spec.accessModes=[\"ReadWriteOnce\"] spec.capacity.storage={size} spec.hostPath.path=/x {more}\n"
    )
}

fn pod(name: &str, claim: &str, more: &str) -> String {
    format!(
        "pod/{name} spec.volumes={} {more}\n",
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}])
    )
}

#[test]
fn a_claim_gets_a_volume_with_its_first_pod_grows_and_takes_the_volume_along() {
    let mut c = cluster();
    apply(&mut c, &claim("data", ""));
    assert_has_event(&c, "pvc/data", "WaitForFirstConsumer x1");
    c.apply(&pod("db", "data", ""));
    c.run_until_within(secs(2), |c| ready_pods(c) == 1);
    assert!(
        !c.show("pod/db events").contains("Warning"),
        "{}",
        c.show("pod/db events")
    );
    let request = |size| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    assert_eq!(
        ["1Mi", "2Gi"].map(|size| merge(&mut c, &format!("{CLAIMS}/data"), request(size))),
        [422, 200]
    );
    delete(&mut c, "pvc/data");
    assert_eq!(field(&c, "pvc/data", "/status/capacity/storage"), "2Gi");
    delete(&mut c, "pod/db");
    assert_eq!((c.list("pvc").len(), c.list("pv").len()), (0, 0));
}

#[test]
fn anti_affine_replicas_get_one_volume_each_wherever_the_member_dies() {
    let term = json!({"labelSelector": {}, "topologyKey": "kubernetes.io/hostname"});
    let apart = format!(
        "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution=[{term}]"
    );
    for seed in 0..8 {
        let mut c = TestCluster::members(1).nodes(2).seed(seed).build();
        c.apply(
            &[
                claim("a", ""),
                claim("b", ""),
                pod("a", "a", &apart),
                pod("b", "b", &apart),
            ]
            .concat(),
        );
        c.advance_events(8 * seed);
        c.crash_member();
        c.restart_member();
        c.run_until_within(mins(2), |c| ready_pods(c) == 2);
        assert_eq!(c.list("pv").len(), 2, "seed {seed}");
    }
}

#[test]
fn a_pod_waits_for_the_node_of_its_volume_and_reports_it() {
    let mut c = cluster();
    apply(
        &mut c,
        &[claim("data", ""), pod("first", "data", "")].concat(),
    );
    let node = field(&c, "pod/first", "/spec/nodeName")
        .as_str()
        .unwrap()
        .to_owned();
    c.cut_node(&node);
    c.advance(mins(1));
    apply(&mut c, &pod("second", "data", ""));
    for pod in ["pod/first", "pod/second"] {
        assert_has_event(
            &c,
            pod,
            &format!("the volume of claim \"data\" is on node {node:?}, which is not ready"),
        );
    }
    c.heal_node(&node);
    c.run_until_within(mins(1), |c| {
        field(c, "pod/second", "/spec/nodeName") == node
    });
}

#[test]
fn events_explain_why_a_claim_and_its_pod_wait() {
    let mut c = cluster();
    c.apply("sc/cloud provisioner=disk.example.com volumeBindingMode=WaitForFirstConsumer");
    for (name, more, of_claim, of_pod) in [
        (
            "a",
            "spec.storageClassName=cloud",
            "external provisioner 'disk.example.com'",
            "\"a\" is not bound yet",
        ),
        (
            "b",
            "spec.storageClassName=typo",
            "\"typo\" not found",
            "unbound immediate PersistentVolumeClaims",
        ),
        (
            "c",
            "spec.volumeMode=Block",
            "does not support volumeMode: Block",
            "\"c\" is not bound yet",
        ),
    ] {
        c.apply(&[claim(name, more), pod(name, name, "")].concat());
        c.advance(secs(10));
        assert_has_event(&c, &format!("pvc/{name}"), of_claim);
        assert_has_event(&c, &format!("pod/{name}"), of_pod);
    }
    apply(&mut c, &pod("d", "late", ""));
    assert_has_event(&c, "pod/d", "persistentvolumeclaim \"late\" not found");
    assert!(
        c.list("pods")
            .iter()
            .all(|pod| pod["spec"]["nodeName"].is_null())
    );
    c.apply(&claim("late", ""));
    c.run_until_within(secs(10), |c| ready_pods(c) == 1);
}

#[test]
fn a_claim_with_a_volume_name_binds_without_a_consumer() {
    let mut c = cluster();
    apply(
        &mut c,
        &[
            volume("v", "1Gi", "spec.storageClassName=local"),
            claim("waits", ""),
            claim("named", "spec.volumeName=v"),
        ]
        .concat(),
    );
    assert_eq!(
        ["pvc/waits", "pvc/named", "pv/v"].map(|object| field(&c, object, "/status/phase")),
        ["Pending", "Bound", "Bound"]
    );
}

#[test]
fn the_smallest_volume_that_suits_is_bound_protected_and_retained() {
    let mut c = cluster();
    let class = "spec.storageClassName=manual";
    apply(
        &mut c,
        &[
            volume("a", "9Gi", class),
            volume("b", "2Gi", class),
            volume("c", "1Mi", class),
            claim("x", class),
        ]
        .concat(),
    );
    apply(&mut c, &claim("y", class));
    assert_eq!(
        ["pvc/x", "pvc/y"].map(|claim| field(&c, claim, "/spec/volumeName")),
        ["b", "a"]
    );
    assert_eq!(
        merge(
            &mut c,
            &format!("{CLAIMS}/x"),
            json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}})
        ),
        403
    );
    let conditions = json!([{"type": "Mine", "status": "True", "reason": "two words"}]);
    merge(
        &mut c,
        &format!("{CLAIMS}/x/status"),
        json!({"status": {"conditions": conditions}}),
    );
    merge(
        &mut c,
        "/api/v1/persistentvolumes/a/status",
        json!({"status": {"message": "mine"}}),
    );
    delete(&mut c, "pv/a");
    assert_eq!(
        [
            field(&c, "pvc/x", "/status/conditions/0/type"),
            field(&c, "pv/a", "/status/message")
        ],
        ["Mine", "mine"]
    );
    c.request(Request::new(Method::Delete, CLAIMS, UserInfo::default()));
    c.advance(secs(1));
    apply(&mut c, &claim("x", class));
    assert_eq!(
        json!(["pv/a", "pv/b", "pvc/x"].map(|object| field(&c, object, "/status/phase"))),
        json!([null, "Released", "Pending"])
    );
    apply(&mut c, "pv/b spec.claimRef=null");
    assert_eq!(field(&c, "pvc/x", "/status/phase"), "Bound");
}

#[test]
fn a_pod_goes_to_an_existing_volume_and_only_its_node_may_read_that() {
    let mut c = cluster();
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]}]});
    c.apply(
        "sc/disks provisioner=kubernetes.io/no-provisioner volumeBindingMode=WaitForFirstConsumer",
    );
    apply(
        &mut c,
        &[
            claim("data", "spec.storageClassName=disks"),
            pod("db", "data", ""),
        ]
        .concat(),
    );
    assert_has_event(
        &c,
        "pod/db",
        "2 node(s) didn't find available persistent volumes to bind",
    );
    c.apply(&volume(
        "v",
        "1Gi",
        &format!(
            "spec.storageClassName=disks spec.nodeAffinity.required.nodeSelectorTerms=[{term}]"
        ),
    ));
    c.run_until_within(secs(10), |c| ready_pods(c) == 1);
    for path in ["/api/v1/persistentvolumes/v", &format!("{CLAIMS}/data")] {
        assert_eq!(
            ["node-1", "node-2"].map(|node| c
                .request(Request::new(Method::Get, path, UserInfo::node(node)))
                .status),
            [403, 200]
        );
    }
}

#[test]
fn a_pod_with_a_node_starts_once_its_claim_is_bound() {
    let mut c = cluster();
    apply(&mut c, &pod("db", "data", "nodeName=node-2"));
    assert_has_event(&c, "pod/db", "FailedMount");
    let topology = json!([{"matchLabelExpressions": [{"key": "kubernetes.io/hostname", "values": ["node-2"]}]}]);
    c.apply(&format!(
        "sc/now provisioner=local.coracle.dev allowedTopologies={topology}"
    ));
    apply(&mut c, &claim("data", "spec.storageClassName=now"));
    assert_eq!(
        c.list("pv")[0]["spec"]["csi"]["volumeAttributes"]["node"],
        "node-2"
    );
    assert_eq!(ready_pods(&c), 1);
}

#[test]
fn a_claim_for_one_pod_serves_the_second_after_the_first() {
    let mut c = cluster();
    apply(
        &mut c,
        &[
            claim("data", r#"spec.accessModes=["ReadWriteOncePod"]"#),
            pod("a", "data", ""),
            pod("b", "data", ""),
        ]
        .concat(),
    );
    assert_has_event(&c, "pod/b", "pod \"a\" uses it");
    delete(&mut c, "pod/a");
    assert_eq!(field(&c, "pod/b", "/status/phase"), "Running");
}

#[test]
fn an_ephemeral_volume_lives_with_its_pod_and_never_takes_another_claim() {
    let mut c = cluster();
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}]);
    apply(
        &mut c,
        &format!(
            "{}pod/a spec.volumes={volumes}\npod/b spec.volumes={volumes}",
            claim("b-v", "")
        ),
    );
    assert_has_event(&c, "pod/b", "was not created for this pod");
    assert_eq!((ready_pods(&c), c.list("pv").len()), (1, 1));
    delete(&mut c, "pod/a");
    assert_eq!((c.list("pvc").len(), c.list("pv").len()), (1, 0));
}

#[test]
fn the_room_of_an_abandoned_reservation_goes_to_a_waiting_pod() {
    for deleted in ["pod/first", "pvc/data"] {
        let mut c = TestCluster::members(1).nodes(1).seed(1).build();
        let large = format!(
            "spec.containers={}",
            json!([{"name": "c", "image": "v1", "resources": {"requests": {"cpu": "3"}}}])
        );
        apply(
            &mut c,
            "sc/far provisioner=far.example.com volumeBindingMode=WaitForFirstConsumer",
        );
        apply(&mut c, &claim("data", "spec.storageClassName=far"));
        apply(
            &mut c,
            &pod(
                "first",
                "data",
                &format!(r#"{large} metadata.finalizers=["example.com/stay"]"#),
            ),
        );
        apply(&mut c, &format!("pod/second {large}"));
        assert_eq!(ready_pods(&c), 0);
        c.delete(deleted, Propagation::Background);
        c.run_until_within(secs(15), |c| ready_pods(c) == 1);
    }
}
