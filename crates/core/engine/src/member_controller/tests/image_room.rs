//! Which images of a namespace make room for an upload.

use std::time::Duration;

use coracle_api::resources::{CONTROLLER_REVISIONS, DEPLOYMENTS, JOBS, REPLICA_SETS};
use coracle_api::{GroupResource, ObjectKey};
use coracle_base::Timestamp;
use serde_json::{Value, json};

use super::Driver;
use crate::member_controller::{ImageSpace, PluginImages, UploadedImage, displaced_images};

const PREFIX: &str = "namespaces.coracle.dev/shop/";
const NOW: Timestamp = Timestamp::from_secs(100_000);

/// A namespace whose images have one byte each.
struct Shop {
    driver: Driver<PluginImages>,
    uploads: Vec<UploadedImage>,
}

impl Shop {
    /// Takes the images with the minutes since their uploads.
    fn with(images: &[(&str, i64)]) -> Self {
        let upload = |(name, minutes): &(&str, i64)| UploadedImage {
            name: format!("{PREFIX}{name}"),
            size: 1,
            since: Timestamp::from_secs(100_000 - 60 * minutes),
        };
        Self {
            driver: Driver::new(PluginImages::default()),
            uploads: images.iter().map(upload).collect(),
        }
    }

    fn put(&mut self, resource: GroupResource, name: &str, mut body: Value) {
        body["metadata"]["uid"] = name.into();
        let key = ObjectKey::new(resource, "shop", name);
        self.driver.put(&key, body, &[]);
    }

    /// Adds a ReplicaSet of the Deployment `web`.
    fn revision(&mut self, name: &str, image: &str, replicas: u32) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "web", "controller": true});
        let mut body = workload(image, replicas);
        body["metadata"]["ownerReferences"] = json!([owner]);
        self.put(REPLICA_SETS, name, body);
    }

    /// Returns what goes if `bytes` may stay. A rollback's target ends with `!`.
    fn displaced(&self, bytes: u64, now: Timestamp) -> Result<Vec<String>, ImageSpace> {
        let allowed = ImageSpace { images: 99, bytes };
        let view = self.driver.store.view();
        let displaced = displaced_images(&view, "shop", self.uploads.clone(), allowed, now)?;
        let shown = displaced.into_iter().map(|image| {
            let mark = if image.is_for_rollback { "!" } else { "" };
            image.name.replace(PREFIX, "") + mark
        });
        Ok(shown.collect())
    }
}

fn workload(image: &str, replicas: u32) -> Value {
    let containers = json!([{"image": format!("{PREFIX}{image}")}]);
    json!({"spec": {"replicas": replicas, "template": {"spec": {"containers": containers}}}})
}

#[test]
fn unused_images_go_first_and_then_the_oldest_revisions() {
    let mut shop = Shop::with(&[
        ("web:4", 50),
        ("web:3", 60),
        ("web:2", 70),
        ("web:1", 80),
        ("db:1", 75),
        ("migrate:1", 30),
        ("trial:1", 20),
    ]);
    // The Deployment is in the middle of a rollout.
    shop.put(DEPLOYMENTS, "web", workload("web:4", 1));
    shop.revision("web-4", "web:4", 0);
    shop.revision("web-3", "web:3", 1);
    shop.revision("web-2", "web:2", 0);
    shop.revision("web-1", "web:1", 0);
    let revision = json!({"data": workload("db:1", 1)});
    shop.put(CONTROLLER_REVISIONS, "db-1", revision);
    let mut job = workload("migrate:1", 1);
    job["status"]["conditions"] = json!([{"type": "Complete", "status": "True"}]);
    shop.put(JOBS, "migrate", job);

    let order = ["migrate:1", "trial:1", "web:1!", "db:1!", "web:2!"];
    for count in 0..=order.len() {
        let displaced = shop.displaced(7 - count as u64, NOW).unwrap();
        assert_eq!(displaced, order[..count]);
    }
    assert_eq!(shop.displaced(1, NOW).unwrap_err().bytes, 2);
}

#[test]
fn the_latest_upload_of_each_repository_stays_during_its_grace_period() {
    let shop = Shop::with(&[("api:1", 3), ("site:1", 2), ("api:2", 1)]);
    assert_eq!(shop.displaced(2, NOW).unwrap(), ["api:1"]);
    assert_eq!(shop.displaced(1, NOW).unwrap_err().bytes, 2);
    let later = NOW + Duration::from_mins(10);
    assert_eq!(shop.displaced(1, later).unwrap(), ["api:1", "site:1"]);
}

#[test]
fn the_number_of_images_is_limited_too() {
    let shop = Shop::with(&[("web:1", 30), ("web:2", 20)]);
    let allowed = ImageSpace {
        images: 1,
        bytes: 100,
    };
    let view = shop.driver.store.view();
    let displaced = displaced_images(&view, "shop", shop.uploads, allowed, NOW).unwrap();
    assert_eq!(displaced.len(), 1);
    assert!(displaced[0].name.ends_with("web:1"));
}
