//! The application's workloads, and the requests that evict their pods, scale them and update them.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::resources::{DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS};
use coracle_api::typed::{self, Pod};
use coracle_api::{GroupResource, Method, Object, ObjectKey, Request, UserInfo};
use coracle_base::Collect as _;
use coracle_runtime::FaultTarget;
use coracle_store::View;
use serde_json::{Value, json};

use super::{is_writable, workload_target};
use crate::disruption::Disruption;

const RESOURCES: [GroupResource; 3] = [DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS];

/// A workload as it is at time zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Workload {
    key: ObjectKey,
    /// Zero for a DaemonSet.
    pub(crate) replicas: u16,
    deletes_claims_when_scaled: bool,
    /// The image of each main container, by the container's name.
    images: BTreeMap<String, String>,
}

impl Workload {
    fn of(object: &Object) -> Self {
        let value = object.value(None);
        let spec = typed::Workload(&value).spec();
        let containers = spec.template().spec().containers();
        let retention = spec.persistent_volume_claim_retention_policy();
        Self {
            key: object.key().clone(),
            replicas: u16::try_from(spec.replicas().unwrap_or(0)).unwrap_or(u16::MAX),
            deletes_claims_when_scaled: retention.when_scaled() == "Delete",
            images: containers
                .map(|container| (container.name().to_owned(), container.image().to_owned()))
                .collect_map(),
        }
    }

    pub(super) fn all(view: &View) -> Vec<Self> {
        let mut workloads = Vec::new();
        for resource in &RESOURCES {
            workloads.extend(view.list(resource, None).map(|object| Self::of(object)));
        }
        workloads
    }

    /// Returns the workload of a pod, if its replacement would have the same data to itself. Only a
    /// StatefulSet waits for the old pod to stop, and only a claim outlives it.
    pub(super) fn replacing(pod: Pod<'_>, owners: &[Arc<Object>]) -> Option<Self> {
        let owner = owners
            .iter()
            .find(|owner| owner.key().resource != REPLICA_SETS)?;
        let resource = &owner.key().resource;
        let mut writable = pod.spec().volumes().filter(|volume| is_writable(*volume));
        let keeps_data = writable
            .all(|volume| *resource == STATEFUL_SETS && volume.persistent_volume_claim().exists());
        (RESOURCES.contains(resource) && keeps_data).then(|| Self::of(owner))
    }

    /// Returns the name in a plan, such as `statefulset/db`.
    pub(crate) fn name(&self) -> String {
        self.target().to_string()
    }

    pub(crate) fn target(&self) -> FaultTarget {
        workload_target(&self.key).expect("each of `RESOURCES` is a kind of workload")
    }

    pub(crate) fn can_shrink(&self) -> bool {
        self.replicas > 0 && !self.deletes_claims_when_scaled
    }

    /// A single replica may rely on being alone, and those of a StatefulSet on their number.
    pub(crate) fn can_grow(&self) -> bool {
        self.key.resource == DEPLOYMENTS && self.replicas > 1
    }

    fn patch(&self, spec: Value) -> Request {
        let key = &self.key;
        let path = format!(
            "/apis/apps/v1/namespaces/{}/{}/{}",
            key.namespace, key.resource.resource, key.name
        );
        let request = Request::new(Method::Patch, path, UserInfo::admin("admin"));
        request
            .json(json!({"spec": spec}))
            .content_type("application/strategic-merge-patch+json")
    }

    fn update(&self, from: &str, to: &str) -> Option<Request> {
        let outdated = self.images.iter().filter(|(_, image)| *image == from);
        let containers: Vec<Value> = outdated
            .map(|(name, _)| json!({"name": name, "image": to}))
            .collect();
        let spec = json!({"template": {"spec": {"containers": containers}}});
        (!containers.is_empty()).then(|| self.patch(spec))
    }

    #[cfg(test)]
    pub(super) fn example() -> Self {
        Self {
            key: ObjectKey::new(STATEFUL_SETS, "default", "db"),
            replicas: 3,
            deletes_claims_when_scaled: false,
            images: [("c".to_owned(), "db:1".to_owned())].into(),
        }
    }
}

fn scalable<'a>(workloads: &'a [Workload], name: &str) -> Option<&'a Workload> {
    let found = workloads.iter().find(|workload| workload.name() == name);
    found.filter(|workload| workload.key.resource != DAEMON_SETS)
}

/// Returns the requests that begin a disruption.
pub(crate) fn requests(disruption: &Disruption, workloads: &[Workload]) -> Vec<Request> {
    match disruption {
        Disruption::Evict(FaultTarget::Pod { namespace, name }) => {
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/eviction");
            let eviction =
                json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
            vec![Request::new(Method::Post, path, UserInfo::admin("admin")).json(eviction)]
        }
        Disruption::Scale { workload, replicas } => {
            let found = scalable(workloads, workload);
            Vec::from_iter(found.map(|found| found.patch(json!({"replicas": replicas}))))
        }
        Disruption::Update { from, to } => workloads
            .iter()
            .filter_map(|workload| workload.update(from, to))
            .collect(),
        Disruption::Evict(_) | Disruption::Fault(_) => Vec::new(),
    }
}

/// Returns the workloads that a disruption scales or updates.
pub(crate) fn changed(disruption: &Disruption, workloads: &[Workload]) -> Vec<FaultTarget> {
    let is_changed = |workload: &&Workload| match disruption {
        Disruption::Scale { workload: name, .. } => workload.name() == *name,
        Disruption::Update { from, to } => workload.update(from, to).is_some(),
        Disruption::Evict(_) | Disruption::Fault(_) => false,
    };
    workloads
        .iter()
        .filter(is_changed)
        .map(Workload::target)
        .collect()
}

/// Returns the request that ends a disruption, if it needs one.
pub(crate) fn healing_request(disruption: &Disruption, workloads: &[Workload]) -> Option<Request> {
    let Disruption::Scale { workload, .. } = disruption else {
        return None;
    };
    let found = scalable(workloads, workload)?;
    Some(found.patch(json!({"replicas": found.replicas})))
}
