//! The controllers of imported images.

use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::cluster::images::{ClusterImage, ImageCopy, ImageVersion};
use coracle_api::resources::{
    CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, NODES,
    POD_TEMPLATES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use coracle_base::Timestamp;
use serde_json::{Value, json};

use super::Driver;
use crate::member_controller::{
    ImageCopies, ImportTimes, Imports, Input, MemberController, PluginImages, RemoveUnusedImages,
    prunable_imports,
};
use crate::update::{Attempt, Decision, Update as _};

const PLUGIN: &str = "plugins.coracle.dev/shop/pricing:0a";
const WEB: &str = "docker.io/library/web:latest";

impl<C: MemberController> Driver<C> {
    /// Lists an image as imported now on the node `a`.
    fn import(&mut self, name: &str) {
        self.now.wall = self.now.wall + Duration::from_secs(1);
        let copy = ImageCopy {
            checksum: "sha256:ab".into(),
            is_users: false,
        };
        let entry = ClusterImage {
            version: ImageVersion {
                name: name.into(),
                digest: "sha256:ab".into(),
                checksum: "sha256:ab".into(),
                size: 8,
                created: self.now.wall,
                architecture: None,
            },
            since: self.now.wall,
            is_built: false,
            is_removed: false,
            copies: [("a".to_owned(), copy)].into(),
        };
        self.put(&ClusterImage::key(name), json!({"spec": entry}), &[]);
    }

    fn prunable(&self) -> Imports {
        prunable_imports(&self.store.view(), &ImportTimes::new(), self.now.wall)
    }
}

impl Driver<PluginImages> {
    /// Runs the next check, and returns the images that it removes.
    fn check(&mut self) -> Vec<String> {
        let key = PluginImages::key();
        let expired = self.call(Input::Wanted(key.clone()));
        self.step(Input::CallFinished(key, ImportTimes::new()));
        expired.into_keys().collect()
    }
}

#[test]
fn every_pod_and_pod_template_keeps_its_images_from_a_prune() {
    let specs = [
        json!({"containers": [{"image": "web"}]}),
        json!({"initContainers": [{"image": "web:latest"}]}),
        json!({"ephemeralContainers": [{"image": WEB}]}),
        json!({"volumes": [{"emptyDir": {}}, {"image": {"reference": "web"}}]}),
    ];
    for spec in specs {
        let pod = json!({"spec": spec});
        let workload = json!({"spec": {"template": pod}});
        let mut referrers = vec![
            (PODS, pod.clone()),
            (POD_TEMPLATES, json!({"template": pod})),
            (CRON_JOBS, json!({"spec": {"jobTemplate": workload}})),
            (CONTROLLER_REVISIONS, json!({"data": workload})),
        ];
        let workloads = [
            DEPLOYMENTS,
            REPLICA_SETS,
            STATEFUL_SETS,
            DAEMON_SETS,
            JOBS,
            REPLICATION_CONTROLLERS,
        ];
        referrers.extend(workloads.map(|resource| (resource, workload.clone())));
        for (resource, body) in referrers {
            let mut driver = Driver::new(PluginImages::default());
            driver.import(WEB);
            assert!(driver.prunable().contains_key(WEB));
            let key = ObjectKey::new(resource, "shop", "web");
            driver.put(&key, body, &[]);
            assert!(driver.prunable().is_empty(), "{key}: {pod}");
        }
    }
}

#[test]
fn a_prune_spares_the_image_of_a_plugin_during_its_grace_period() {
    let mut driver = Driver::new(PluginImages::default());
    driver.import(PLUGIN);
    assert!(driver.prunable().is_empty());
    driver.now.wall = driver.now.wall + Duration::from_mins(10);
    assert!(driver.prunable().contains_key(PLUGIN));
}

#[test]
fn a_removal_spares_an_image_that_another_machine_has_imported_again() {
    let other = "docker.io/library/other:latest";
    let mut driver = Driver::new(PluginImages::default());
    driver.import(WEB);
    driver.import(other);
    let mut removal = RemoveUnusedImages::next_batch(&mut driver.prunable(), &ImportTimes::new());
    driver.import(WEB);

    let decision = removal.decide(Attempt {
        member: &(),
        view: &driver.store.view(),
        now: driver.now,
        is_current: true,
    });
    let Ok(Decision::Commit {
        transaction,
        output,
    }) = decision
    else {
        panic!("nothing is removed")
    };
    assert_eq!(output.into_keys().collect::<Vec<_>>(), [other]);
    assert_eq!(transaction.writes.len(), 1);
    assert_eq!(transaction.preconditions.len(), 1);
}

#[test]
fn an_import_restarts_the_grace_period_of_a_plugin_image_and_a_clock_jump_does_not_end_it() {
    let mut driver = Driver::new(PluginImages::default());
    driver.import(PLUGIN);
    driver.import(WEB);
    assert!(driver.check().is_empty());
    driver.import(PLUGIN);
    assert!(driver.check().is_empty());

    driver.now.wall = Timestamp::EPOCH + Duration::from_hours(24);
    driver.now.mono = driver.now.mono + Duration::from_hours(24);
    assert!(driver.check().is_empty());
    assert_eq!(driver.check(), [PLUGIN]);
}

#[test]
fn the_images_of_a_namespace_are_removed_only_after_the_namespace() {
    let orphan = "namespaces.coracle.dev/gone/web:v1";
    let mut driver = Driver::new(PluginImages::default());
    driver.put(&ObjectKey::new(NAMESPACES, "", "shop"), json!({}), &[]);
    driver.import("namespaces.coracle.dev/shop/web:v1");
    driver.import(orphan);
    assert!(driver.check().is_empty());
    assert!(driver.check().is_empty());
    assert_eq!(driver.check(), [orphan]);
}

fn node(ready: &str, heartbeat: &str) -> Value {
    let condition = json!({"type": "Ready", "status": ready, "lastHeartbeatTime": heartbeat});
    json!({"status": {"runtimeHandlers": [{"name": "wasm"}], "conditions": [condition]}})
}

#[test]
fn a_node_looks_at_its_images_again_only_if_a_change_of_a_node_matters() {
    let key = ObjectKey::new(NODES, "", "a");
    let mut driver = Driver::new(ImageCopies::new("a".into()));
    driver.put(&key, node("True", "2026-01-01T00:00:00Z"), &[]);
    driver.import(WEB);
    assert!(!driver.call(Input::Wake).wake, "the node has the image");
    driver.step(Input::CallFinished(ClusterImage::key(WEB), Ok(())));

    driver.put(&key, node("True", "2026-01-01T00:05:00Z"), &[]);
    assert!(driver.step(Input::Wake).is_empty());
    driver.put(&key, node("False", "2026-01-01T00:05:00Z"), &[]);
    assert_eq!(driver.call(Input::Wake).name, WEB);
}
