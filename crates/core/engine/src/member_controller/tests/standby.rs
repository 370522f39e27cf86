//! Which images the nodes keep for a failover.

use coracle_api::resources::{PODS, REPLICA_SETS};

use super::*;

#[test]
fn a_small_node_keeps_fewer_container_images_and_says_so() {
    let mut driver = Driver::new(StandbyImages::new("small".into()));
    let other = MemberRecord {
        name: "other".into(),
        ..MemberRecord::voter(coracle_raft::MemberId(1))
    };
    let entry = Entry {
        time: driver.now.wall,
        transactions: vec![other.create(&driver.store.view()).unwrap()],
    };
    driver.store.apply(1, &entry).remove(0).unwrap();
    let status =
        json!({"runtimeHandlers": [{"name": "docker"}], "allocatable": {"memory": "256Mi"}});
    driver.put(
        &ObjectKey::new(NODES, "", "small"),
        json!({"status": status}),
        &[],
    );
    for name in ["a", "b", "c"] {
        let set = ObjectKey::new(REPLICA_SETS, "default", name);
        driver.put(&set, json!({"metadata": {"uid": name}}), &[]);
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": name, "controller": true});
        let pod = json!({
            "metadata": {"uid": format!("pod-{name}"), "ownerReferences": [owner]},
            "spec": {"containers": [{"name": "main", "image": name}]},
            "status": {"containerStatuses": [{"name": "main", "containerID": "docker://1", "imageID": "image@sha256:1"}]},
        });
        let attributes = [("spec.nodeName", "other"), ("status.phase", "Running")];
        driver.put(&ObjectKey::new(PODS, "default", name), pod, &attributes);
    }

    let event = driver.write(Input::Wanted(ObjectKey::new(PODS, "", "")));
    assert_eq!(event["reason"], "NoStandbyImage");
    assert_eq!(event["involvedObject"]["name"], "c");
}
