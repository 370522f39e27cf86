//! The rules for restoring a namespace's objects: which ones, in which order, and without which
//! fields. They mostly follow Velero's.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::annotations::known;
use coracle_api::json::items;
use coracle_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES,
    ENDPOINTS, EVENTS, JOBS, LEASES, NAMESPACES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    RESOURCE_QUOTAS, SECRETS, SERVICES, STATEFUL_SETS, kind_of,
};
use coracle_api::storage::{
    BOUND_BY_CONTROLLER, RESTORE_PENDING, SELECTED_NODE, provision_replicated,
};
use coracle_api::typed::{AnyObject, Job, PersistentVolume, Pod, Service};
use coracle_api::{FOREGROUND, GroupResource, ORPHAN, Object, ObjectKey, Resource};
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use serde_json::{Value, json};

use super::items::ClaimItem;

/// Pods, and the kinds that create them.
pub(crate) const WORKLOADS: [GroupResource; 8] = [
    CRON_JOBS,
    DAEMON_SETS,
    DEPLOYMENTS,
    JOBS,
    PODS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
];
/// The annotations that controllers have recorded about the saved object, and that would be wrong
/// on a restored one.
const STALE_ANNOTATIONS: [&str; 7] = [
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "kubernetes.io/service-account.uid",
    "pv.kubernetes.io/bind-completed",
    BOUND_BY_CONTROLLER,
    RESTORE_PENDING,
    SELECTED_NODE,
];
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// The stages in which objects are restored, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Namespace,
    /// Claims precede the LimitRanges, which may reject those that were created before them.
    Claims,
    /// What pods need, such as Services and NetworkPolicies.
    Configuration,
    /// Secrets follow the ServiceAccounts, because the cluster deletes a token's Secret unless its
    /// ServiceAccount exists.
    Secrets,
    Keys,
    Images,
    /// Workloads follow the data, so that no pod starts with an empty volume.
    Workloads,
    /// Custom resources follow the objects that they own, which an operator would otherwise
    /// generate again.
    CustomResources,
    /// Quotas come last, because a quota may reject objects that were created before it.
    Quotas,
}

pub(crate) fn stage(resource: &GroupResource) -> Stage {
    if *resource == NAMESPACES {
        Stage::Namespace
    } else if *resource == SECRETS {
        Stage::Secrets
    } else if WORKLOADS.contains(resource) {
        Stage::Workloads
    } else if *resource == RESOURCE_QUOTAS {
        Stage::Quotas
    } else if kind_of(resource).is_none() {
        Stage::CustomResources
    } else {
        Stage::Configuration
    }
}

pub fn name(object: &Value) -> &str {
    AnyObject(object).metadata().name()
}

/// Returns a name such as `deployment/web`. The object must have its `kind`.
pub(crate) fn title(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap_or_default();
    format!("{}/{}", kind.to_lowercase(), name(object))
}

/// Returns the key of a namespace itself, or of one of its objects.
pub(crate) fn key(resource: &GroupResource, namespace: &str, name: &str) -> ObjectKey {
    if *resource == NAMESPACES {
        ObjectKey::new(NAMESPACES, "", namespace)
    } else {
        ObjectKey::new(resource.clone(), namespace, name)
    }
}

pub(crate) fn workloads<'a>(
    view: &'a View,
    namespace: &'a str,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let kinds = WORKLOADS.into_iter();
    kinds.flat_map(move |kind| view.list(&kind, Some(namespace)))
}

/// Whether an object is short-lived, or the cluster creates it again from the others.
pub(crate) fn is_derived(view: &View, object: &Object) -> bool {
    let key = object.key();
    let resource = &key.resource;
    let controller = object.metadata().controller();
    if [EVENTS, LEASES].contains(resource) {
        true
    } else if [PODS, REPLICA_SETS, CONTROLLER_REVISIONS, ENDPOINT_SLICES].contains(resource) {
        controller.is_some()
    } else if *resource == ENDPOINTS {
        let service = view.object(&ObjectKey::new(SERVICES, &key.namespace, &key.name));
        service.is_some_and(|it| Service(&it.value(None)).pod_selector().is_some())
    } else if *resource == CONFIG_MAPS {
        &*key.name == "kube-root-ca.crt"
    } else {
        // The Job of a CronJob, or the claim of an ephemeral volume.
        controller.is_some_and(|owner| matches!(&*owner.kind, "CronJob" | "Pod"))
    }
}

/// Whether creating the object would repeat work that is done.
pub(crate) fn has_finished(resource: &GroupResource, object: &Value) -> bool {
    (*resource == PODS && Pod(object).is_terminal())
        || (*resource == JOBS && Job(object).finished().is_some())
}

/// Returns an object without the fields that the cluster has assigned to it. A restore treats two
/// objects as the same if this function returns equal values for them.
pub(crate) fn desired(kind: &Resource, stored: &Value) -> Value {
    let resource = &kind.group_resource;
    let mut object = stored.clone();
    // The version that saved these has ignored them, and this one would refuse the object.
    for unknown in known::unknown_in(stored) {
        remove(&mut object, &unknown.place, &[&unknown.name]);
    }
    let metadata = &object["metadata"].take();
    let map = |field: &str| metadata[field].as_object().cloned().unwrap_or_default();
    let finalizers: Vec<&Value> = items(metadata, "finalizers")
        .iter()
        .filter(|name| **name != FOREGROUND && **name != ORPHAN)
        .collect();
    object["metadata"] = json!({
        "name": metadata["name"],
        "labels": map("labels"),
        "annotations": map("annotations"),
        "finalizers": finalizers,
    });
    // Without the subresource, the status of a custom resource is a field like any other.
    if kind.subresource("status").is_some() {
        remove(&mut object, "", &["status"]);
    }
    remove(&mut object, "/metadata/annotations", &STALE_ANNOTATIONS);
    if *resource == SERVICES && !Service(stored).is_headless() {
        remove(&mut object, "/spec", &["clusterIP", "clusterIPs"]);
    } else if *resource == PODS {
        remove(&mut object, "/spec", &["ephemeralContainers", "priority"]);
        // Keep the node's name only if the pod's author chose it, in which case a field manager
        // owns the field. The scheduler's binding leaves it without an owner.
        let mut managers = items(metadata, "managedFields").iter();
        if !managers.any(|manager| manager["fieldsV1"]["f:spec"]["f:nodeName"].is_object()) {
            remove(&mut object, "/spec", &["nodeName"]);
        }
    } else if *resource == JOBS && stored["spec"]["manualSelector"] != true {
        remove(&mut object, "/spec", &["selector"]);
        remove(&mut object, "/metadata/labels", &JOB_UID_LABELS);
        remove(
            &mut object,
            "/spec/template/metadata/labels",
            &JOB_UID_LABELS,
        );
    } else if *resource == SECRETS && stored["type"] == "kubernetes.io/service-account-token" {
        // The token names the UID of the former ServiceAccount.
        remove(&mut object, "/data", &["token", "ca.crt"]);
    }
    object
}

/// Collects canonical image names. It looks at any depth, because custom resources name images too.
pub fn find_images(value: &Value, found: &mut BTreeSet<String>) {
    let image = &value["image"];
    let name = image.as_str().or(image["reference"].as_str());
    found.extend(name.and_then(|name| canonical_image_name(name).ok()));
    for child in children(value) {
        find_images(child, found);
    }
}

/// Collects the titles of the ConfigMaps, Secrets and claims that a workload's pods use.
pub(super) fn find_references(value: &Value, found: &mut BTreeSet<String>) {
    for (kind, field, name) in [
        ("configmap", "configMap", "name"),
        ("configmap", "configMapRef", "name"),
        ("configmap", "configMapKeyRef", "name"),
        ("secret", "secret", "name"),
        ("secret", "secret", "secretName"),
        ("secret", "secretRef", "name"),
        ("secret", "secretKeyRef", "name"),
        (
            "persistentvolumeclaim",
            "persistentVolumeClaim",
            "claimName",
        ),
    ] {
        found.extend(value[field][name].as_str().map(|it| format!("{kind}/{it}")));
    }
    for child in children(value) {
        find_references(child, found);
    }
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let fields = value.as_object().into_iter().flat_map(|map| map.values());
    fields.chain(value.as_array().into_iter().flatten())
}

/// Returns a claim that gets a new volume. If it had files, no pod can use it until they are back.
pub(crate) fn desired_claim(saved: &ClaimItem) -> Value {
    let mut claim = desired(&saved.object().resource, &saved.value);
    let volume = PersistentVolume(&saved.volume);
    if volume.is_managed() {
        remove(&mut claim, "/spec", &["volumeName", "selector"]);
    }
    if volume.was_converted() {
        provision_replicated(&mut claim);
    }
    if saved.files.is_some() {
        claim["metadata"]["annotations"][RESTORE_PENDING] = "true".into();
    }
    claim
}

pub(crate) fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|field, _| !fields.contains(&field.as_str()));
    }
}
