//! Pods with a claim, which is replicated unless a test says otherwise.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::cluster::images::ClusterImage;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{
    DATABASE, FEATURE_FUSE_VOLUMES, FEATURE_REPLICATED_VOLUMES, REPLICATED_DRIVER,
};
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::{CopyId, CopyState};
use serde_json::{Value, json};

use super::{Cluster, pod_key};
use crate::Forecast;

fn member(features: &[&str]) -> Value {
    json!({"status": {
        "conditions": [{"type": "Ready", "status": "True"}],
        "declaredFeatures": features,
        "runtimeHandlers": [{"name": "wasm"}, {"name": "docker"}],
    }})
}

fn mounts() -> Value {
    json!({"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]})
}

fn three_copies() -> ReplicatedVolume {
    ReplicatedVolume::example(&["a", "b", "c"])
}

impl Cluster {
    /// Four nodes, and the claim `data` on this volume.
    fn with_volume(volume: &ReplicatedVolume) -> Self {
        let mut c = Self::new();
        for name in ["a", "b", "c", "d"] {
            c.node(name, member(&[FEATURE_REPLICATED_VOLUMES]));
        }
        c.claim(&json!({}));
        c.volume(volume);
        c
    }

    fn claim(&mut self, annotations: &Value) {
        let claim = json!({
            "metadata": {"name": "data", "namespace": "default", "uid": "claim", "annotations": annotations},
            "spec": {"volumeName": "v"},
            "status": {"phase": "Bound"},
        });
        self.put(
            &ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "default", "data"),
            &claim,
        );
    }

    fn volume(&mut self, volume: &ReplicatedVolume) {
        let object = json!({
            "metadata": {"name": "v", "uid": "volume", "annotations": volume.annotations()},
            "spec": {
                "csi": {"driver": REPLICATED_DRIVER, "volumeHandle": "v"},
                "claimRef": {"namespace": "default", "name": "data", "uid": "claim"},
            },
        });
        self.put(&ObjectKey::new(PERSISTENT_VOLUMES, "", "v"), &object);
    }

    #[track_caller]
    fn check_refusal(&mut self, reason: &str) {
        let decided = self.schedule();
        assert!(decided[0].contains(reason), "{decided:?}");
    }
}

#[test]
fn all_pods_of_a_claim_join_its_writer() {
    let mut c = Cluster::with_volume(&three_copies());
    c.pod("old", mounts());
    c.pod("surge", mounts());
    assert_eq!(c.schedule(), ["old -> a", "surge -> a"]);
    c.cpu("large", "3", mounts());
    c.check_refusal(r#"3 node(s) couldn't share claim "data" with its pods on "a""#);
}

#[test]
fn a_pod_avoids_a_ready_node_that_the_copies_cannot_reach_and_one_that_is_catching_up() {
    let mut volume = three_copies();
    for node in ["b", "c"] {
        volume.reports.get_mut(node).unwrap().unreachable = vec![CopyId(1)];
    }
    volume.reports.get_mut("b").unwrap().state = CopyState::CatchingUp;
    let mut c = Cluster::with_volume(&volume);
    c.pod("web", mounts());
    assert_eq!(c.schedule(), ["web -> c"]);
}

#[test]
fn a_pod_waits_for_a_majority_of_the_copies() {
    let mut volume = three_copies();
    for node in ["b", "c"] {
        volume.reports.get_mut(node).unwrap().state = CopyState::Stopping;
    }
    let mut c = Cluster::with_volume(&volume);
    c.pod("web", mounts());
    c.check_refusal("has no majority, because only 1 of its 3 copies are available");
    c.volume(&three_copies());
    c.now = c.now.after(Duration::from_secs(2));
    assert_eq!(c.schedule(), ["web -> a"]);
}

#[test]
fn a_container_goes_to_the_node_with_fuse() {
    let mut c = Cluster::with_volume(&three_copies());
    c.node(
        "c",
        member(&[FEATURE_FUSE_VOLUMES, FEATURE_REPLICATED_VOLUMES]),
    );
    let mut spec = mounts();
    spec["containers"] = json!([{"name": "c", "image": "postgres"}]);
    c.pod("db", spec);
    assert_eq!(c.schedule(), ["db -> c"]);
}

#[test]
fn no_pod_mounts_a_database() {
    let mut c = Cluster::with_volume(&three_copies());
    c.claim(&json!({DATABASE: "true"}));
    c.pod("web", mounts());
    c.check_refusal("holds a database, which pods cannot mount");
}

#[test]
fn a_pod_fits_elsewhere_only_where_there_is_a_copy_and_room() {
    let mut c = Cluster::with_volume(&three_copies());
    c.pod("web", mounts());
    assert_eq!(c.schedule(), ["web -> a"]);
    c.cpu("filler", "4", json!({"nodeName": "b"}));
    let mut volume = three_copies();
    volume.reports.get_mut("a").unwrap().state = CopyState::Stopping;
    c.volume(&volume);
    let view = c.store.view();
    let pod = view.object(&pod_key("web")).unwrap();
    let claims = crate::lasting_claims(&view, pod);
    let forecast = Forecast::new(&view).without("a");
    forecast.without("d").replace(pod, &claims).unwrap();
    forecast.without("c").replace(pod, &claims).unwrap_err();
}

#[test]
fn a_waiting_pod_is_scheduled_when_its_local_volume_gets_another_node() {
    let mut c = Cluster::new();
    c.node("new", member(&[]));
    c.claim(&json!({}));
    let place = |c: &mut Cluster, node: &str| {
        let term =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        let volume = json!({
            "metadata": {"name": "v", "uid": "volume"},
            "spec": {
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
                "claimRef": {"namespace": "default", "name": "data", "uid": "claim"},
            },
        });
        c.put(&ObjectKey::new(PERSISTENT_VOLUMES, "", "v"), &volume);
    };
    place(&mut c, "old");
    c.pod("web", mounts());
    c.check_refusal("PersistentVolume's node affinity");
    place(&mut c, "new");
    c.now = c.now.after(Duration::from_secs(2));
    assert_eq!(c.schedule(), ["web -> new"]);
}

#[test]
fn a_forecast_fails_once_all_current_copies_of_an_imported_image_are_lost() {
    let mut c = Cluster::with_volume(&three_copies());
    let name = "example.com/web:1";
    let time = c.now.wall;
    let copy = |checksum: &str| json!({"checksum": checksum, "isUsers": false});
    let image = json!({"metadata": {"name": &*ClusterImage::key(name).name}, "spec": {
        "version": {"name": name, "digest": "", "checksum": "new", "size": 1, "created": time},
        "since": time, "isBuilt": false, "isRemoved": false,
        "copies": {"a": copy("new"), "b": copy("new"), "c": copy("old")},
    }});
    c.put(&ClusterImage::key(name), &image);
    c.pod(
        "web",
        json!({"nodeName": "a", "containers": [{"name": "c", "image": name}]}),
    );
    let view = c.store.view();
    let pod = view.object(&pod_key("web")).unwrap();
    let mut forecast = Forecast::new(&view).without("a");
    let reason = forecast.without("b").replace(pod, &BTreeSet::new());
    assert_eq!(
        reason.unwrap_err().to_string(),
        "No other node has its image example.com/web:1."
    );
    forecast.replace(pod, &BTreeSet::new()).unwrap();
}
