//! The annotated Deployments, and the Services that lead to them. Every connection asks here, so only changes are read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use coracle_api::scale_to_zero::{ANNOTATION, STOPPED_REPLICAS, idle_time};
use coracle_api::{ObjectKey, Revision, Uid};
use coracle_store::View;
use serde_json::Value;

use crate::dialer::{self, Service};

/// An annotated Deployment.
#[derive(Debug)]
pub(super) struct Scaled {
    pub(super) key: ObjectKey,
    pub(super) uid: Uid,
    pub(super) generation: i64,
    pub(super) idle_time: Duration,
    pub(super) replicas: i64,
    /// The replicas after a start: 1 or more.
    pub(super) stopped_replicas: i32,
    /// Whether it is stopped, or more of its pods will become ready.
    pub(super) expects_pods: bool,
    pod_labels: Value,
}

impl Scaled {
    /// `None` for a Deployment that is absent, being deleted, or not annotated.
    pub(super) fn of(view: &View, key: &ObjectKey) -> Option<Self> {
        let object = view.object(key).filter(|object| object.metadata().deletion_timestamp.is_none())?;
        // Few Deployments have the annotation, and connections wait while this index decodes.
        str::from_utf8(&object.metadata_json()).ok()?.find(ANNOTATION)?;
        let value = view.decode::<Value>(object)?;
        let annotation = |name: &str| value["metadata"]["annotations"][name].as_str();
        let status = |name: &str| value["status"][name].as_i64().unwrap_or(0);
        let (replicas, generation) = (value["spec"]["replicas"].as_i64()?, object.metadata().generation);
        Some(Self {
            idle_time: idle_time(annotation(ANNOTATION)?).ok()?,
            key: key.clone(),
            uid: object.metadata().uid.clone()?,
            generation,
            replicas,
            stopped_replicas: annotation(STOPPED_REPLICAS).and_then(|text| text.parse().ok()).unwrap_or(1).max(1),
            expects_pods: replicas == 0
                || status("readyReplicas") < replicas
                || status("observedGeneration") < generation,
            pod_labels: value["spec"]["template"]["metadata"]["labels"].clone(),
        })
    }

    /// A headless Service does not count: its clients connect to the pods directly.
    fn is_behind(&self, service: &Service) -> bool {
        let Some(selector) = service.spec.selector.as_ref().filter(|selector| !selector.is_empty()) else {
            return false;
        };
        selector.iter().all(|(name, value)| self.pod_labels[name] == *value) && service.address().is_some()
    }

    /// The Services whose connections start this Deployment.
    pub(super) fn services(&self, view: &View) -> Vec<ObjectKey> {
        view.list(&SERVICES, Some(&self.key.namespace))
            .filter(|object| view.decode(object).is_some_and(|service| self.is_behind(&service)))
            .map(|object| object.key().clone())
            .collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The last changes that were read.
    deployments_seen: Option<Revision>,
    services_seen: Option<Revision>,
    deployments: BTreeMap<ObjectKey, Arc<Scaled>>,
    /// The answers of [`Self::behind`], for existing Services.
    answers: BTreeMap<ObjectKey, Vec<Arc<Scaled>>>,
}

impl Index {
    /// The annotated Deployments that a Service selects.
    pub(super) fn behind(&mut self, view: &View, key: &ObjectKey) -> Vec<Arc<Scaled>> {
        self.update(view);
        if self.deployments.is_empty() {
            return Vec::new();
        }
        let Some(service) = dialer::service(view, key) else { return Vec::new() };
        let find = || {
            let from = self.deployments.range(ObjectKey::new(DEPLOYMENTS, &key.namespace, "")..);
            let near = from.map(|(_, scaled)| scaled).take_while(|scaled| scaled.key.namespace == key.namespace);
            near.filter(|scaled| scaled.is_behind(&service)).cloned().collect()
        };
        self.answers.entry(key.clone()).or_insert_with(find).clone()
    }

    fn update(&mut self, view: &View) {
        let services = view.last_change(&SERVICES);
        if self.services_seen.replace(services) != Some(services) {
            self.answers.clear();
        }
        for key in changed(view, &mut self.deployments_seen, self.deployments.keys()) {
            let old = self.deployments.remove(&key);
            let new = Scaled::of(view, &key);
            if old.is_some() || new.is_some() {
                self.answers.clear();
            }
            self.deployments.extend(new.map(|scaled| (key, Arc::new(scaled))));
        }
    }
}

/// The Deployments that changed after `seen`, which moves on. Beyond the watch window these are all, with the `known` ones.
pub(super) fn changed<'a>(
    view: &View,
    seen: &mut Option<Revision>,
    known: impl Iterator<Item = &'a ObjectKey>,
) -> BTreeSet<ObjectKey> {
    let last = view.last_change(&DEPLOYMENTS);
    let before = seen.replace(last);
    if before == Some(last) {
        return BTreeSet::new();
    }
    match before.and_then(|before| view.changes_after(&DEPLOYMENTS, before).ok()) {
        Some(changes) => {
            changes.into_iter().filter_map(|change| Some(change.new.or(change.old)?.key().clone())).collect()
        }
        None => view.list(&DEPLOYMENTS, None).map(|object| object.key().clone()).chain(known.cloned()).collect(),
    }
}
