//! Decides which workloads a restore stops, and what about their pods and quotas keeps it from
//! beginning.

use std::collections::BTreeSet;

use coracle_api::Quantity;
use coracle_api::resources::{JOBS, PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_api::typed::{AnyObject, PersistentVolumeClaim, Pod};
use serde_json::Value;

use super::{ObjectStep, Planner};
use crate::recovery::namespace::objects::{self, find_images, find_references, title};
use crate::recovery::namespace::{Existing, hold};

impl Planner<'_> {
    /// Adds the pods and workloads that the namespace has today. Call this after all items have
    /// been added.
    pub(super) fn add_workloads(&mut self) {
        let Self { view, restore, .. } = *self;
        let registry = view.registry();
        let present: Vec<_> = objects::workloads(view, &restore.namespace).collect();
        let replaces = restore.existing() == Existing::Replace;
        let replaces_files = self.plan.claims.iter().any(|it| it.replaces_files);
        // No pod declares the databases and the keys that it writes to. They must go back together,
        // although the keys may change only while the pods stop.
        let replaces_data = self.plan.writes_keys || replaces_files;
        self.plan.writes_keys = replaces_data;
        for workload in &present {
            let resource = &workload.key().resource;
            let kind = registry.by_group_resource(resource).map(|it| &it.gvk);
            let value = workload.value(kind);
            let is_marked = hold::mark_of(&value).is_some();
            if is_marked {
                self.unfinished.insert(title(&value));
            }
            if !replaces || objects::has_finished(resource, &value) {
                continue;
            }
            let owner = workload.metadata().controller();
            if *resource == PODS {
                if owner.is_none() {
                    self.add_bare_pod(&value);
                }
                continue;
            }
            // A Deployment stops its ReplicaSets, but a CronJob does not stop its Jobs.
            let owner = owner.and_then(|it| view.by_uid(&it.uid));
            let follows_owner = *resource != JOBS
                && owner.is_some_and(|it| objects::WORKLOADS.contains(&it.key().resource));
            if !follows_owner
                && (replaces_data || is_marked || self.changes_what_is_used_by(&value))
            {
                self.plan.stops.extend(workload.metadata().uid.clone());
            }
        }
        self.plan.controllers = self.plan.stops.clone();
        for workload in present.iter().filter(|it| it.key().resource != PODS) {
            let metadata = workload.metadata();
            let owner = metadata.controller();
            if owner.is_some_and(|it| self.plan.stops.contains(&it.uid)) {
                self.plan.controllers.extend(metadata.uid.clone());
            }
        }
    }

    /// Nothing would start such a pod again, so a restore cannot stop it.
    fn add_bare_pod(&mut self, pod: &Value) {
        let mut used = BTreeSet::new();
        find_references(&pod["spec"], &mut used);
        let replaced = self.plan.claims.iter().filter(|it| it.replaces_files);
        let mut claims = replaced.map(|it| format!("persistentvolumeclaim/{}", it.claim));
        let name = title(pod);
        if let Some(claim) = claims.find(|claim| used.contains(claim)) {
            self.obstacles.insert(format!(
                "{name} uses {claim}, and no controller would create it again; delete the pod first"
            ));
        } else if self.changes_what_is_used_by(pod) {
            self.plan.warnings.push(format!(
                "{name} keeps running with what it has read, because no controller would create it again"
            ));
        }
    }

    fn changes_what_is_used_by(&self, workload: &Value) -> bool {
        let mut used = BTreeSet::new();
        find_references(&workload["spec"], &mut used);
        let mut images = BTreeSet::new();
        find_images(&workload["spec"], &mut images);
        let mut steps = self.steps.iter();
        steps.any(|it| used.contains(&title(&it.saved.value)))
            || images.iter().any(|name| self.replaces_image(name))
    }

    fn replaces_image(&self, name: &str) -> bool {
        let mut replaced = self.plan.images.iter().filter(|it| it.present.is_some());
        replaced.any(|image| image.has_name(name))
    }

    /// The restore must not change what another namespace runs.
    pub(super) fn add_foreign_pods(&mut self) {
        if self.plan.images.iter().all(|it| it.present.is_none()) {
            return;
        }
        for pod in self.view.list(&PODS, None) {
            let namespace = &*pod.key().namespace;
            let value = pod.value(None);
            if namespace == self.restore.namespace || Pod(&value).is_terminal() {
                continue;
            }
            let mut images = BTreeSet::new();
            find_images(&value["spec"], &mut images);
            images.retain(|name| self.replaces_image(name));
            self.obstacles.extend(images.iter().map(|image| {
                format!(
                    "the namespace {namespace} runs the image {image} too; give its version another tag, or stop its pods"
                )
            }));
        }
    }

    /// Adds a ResourceQuota of today. A dry run shows only whether each new claim fits on its own.
    pub(super) fn add_quota(&mut self, quota: &Value) {
        let is_claim =
            |it: &&ObjectStep| it.saved.resource.group_resource == PERSISTENT_VOLUME_CLAIMS;
        let claims = self.steps.iter().filter(is_claim);
        let count = Quantity::from_units(claims.clone().count() as i64);
        let sizes = claims.map(|it| PersistentVolumeClaim(&it.desired).requested());
        let bytes = sizes.fold(Quantity::default(), Quantity::plus);
        for (name, needed) in [
            ("persistentvolumeclaims", count),
            ("requests.storage", bytes),
        ] {
            let used = Quantity::of(&quota["status"]["used"][name]).unwrap_or_default();
            let hard = Quantity::of(&quota["spec"]["hard"][name]);
            let is_scoped = !quota["spec"]["scopeSelector"].is_null();
            if !needed.is_zero() && !is_scoped && hard.is_some_and(|it| used.plus(needed) > it) {
                self.obstacles.insert(format!(
                    "the claims to create exceed `{name}` of resourcequota/{}",
                    AnyObject(quota).metadata().name()
                ));
            }
        }
    }
}
