//! Resolves a name such as `shop/deployment/web` to an object, and a workload to its pods.

use std::sync::Arc;

use coracle_api::name::path_segment_name;
use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
};
use coracle_api::{GroupResource, Object, ObjectKey, Registry, Resource};
use coracle_base::OrderBy as _;
use coracle_member::member_set::Connector;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_store::View;

/// The resources that own pods, directly or through ReplicaSets or Jobs.
const WORKLOADS: [GroupResource; 7] = [
    CRON_JOBS,
    DAEMON_SETS,
    DEPLOYMENTS,
    JOBS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
];

/// The resource and key that a name such as `deployment/web` refers to. The object need not exist.
pub(crate) struct Target<'a> {
    pub(crate) resource: &'a Resource,
    pub(crate) key: ObjectKey,
}

impl<'a> Target<'a> {
    /// Parses `KIND/NAME` or `NAMESPACE/KIND/NAME`.
    pub(crate) fn parse(registry: &'a Registry, object: &str) -> ClusterResult<Self> {
        let malformed = || Error::new(ErrorKind::Invalid, format!("{object:?} is not KIND/NAME"));
        let (namespace, kind, name) = match segments(object).ok_or_else(malformed)?[..] {
            [kind, name] => ("default", kind, name),
            [namespace, kind, name] => (namespace, kind, name),
            _ => return Err(malformed()),
        };
        let resource = resource_named(registry, kind)?;
        let key = ObjectKey::new(
            resource.group_resource.clone(),
            if resource.namespaced { namespace } else { "" },
            name,
        );
        Ok(Self { resource, key })
    }
}

/// Returns the path of the list that `KIND`, `NAMESPACE/KIND` or `*/KIND` names. The path is not
/// percent-encoded.
pub(crate) fn collection_path(registry: &Registry, objects: &str) -> ClusterResult<String> {
    let malformed = || {
        let message = format!("{objects:?} is not KIND, NAMESPACE/KIND or */KIND");
        Error::new(ErrorKind::Invalid, message)
    };
    let (namespace, kind) = match segments(objects).ok_or_else(malformed)?[..] {
        [kind] => (Some("default"), kind),
        ["*", kind] => (None, kind),
        [namespace, kind] => (Some(namespace), kind),
        _ => return Err(malformed()),
    };
    let resource = resource_named(registry, kind)?;
    let namespace = namespace.filter(|_| resource.namespaced);
    let version = &resource.gvk.group_version;
    Ok(version.path(&resource.group_resource.resource, namespace, ""))
}

/// Splits a name at its slashes. Returns `None` if a part would change the meaning of a URL. For
/// example, a deletion with an empty name would delete all objects of the kind.
fn segments(name: &str) -> Option<Vec<&str>> {
    let is_valid = |part: &&str| !part.is_empty() && path_segment_name(part).is_empty();
    let parts: Vec<&str> = name.split('/').collect();
    parts.iter().all(is_valid).then_some(parts)
}

fn resource_named<'a>(registry: &'a Registry, kind: &str) -> ClusterResult<&'a Resource> {
    registry.by_name(kind).ok_or_else(|| {
        let message = format!("the server doesn't have a resource type {kind:?}");
        Error::new(ErrorKind::Invalid, message)
    })
}

/// Returns a view with every acknowledged write.
pub(crate) async fn current_view(connector: &Connector) -> ClusterResult<View> {
    let server = connector.server();
    if server.replica.shutdown.is_cancelled() {
        return Err(stopped());
    }
    server.replica.check_is_full()?;
    server.replica.read().await?;
    Ok(server.replica.view())
}

pub(crate) fn stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the cluster has stopped")
}

/// Returns the objects of one resource that `owner` owns, by name.
pub(crate) fn dependents(
    view: &View,
    owner: &Object,
    resource: &GroupResource,
) -> Vec<Arc<Object>> {
    let Some(uid) = &owner.metadata().uid else {
        return Vec::new();
    };
    // An object in any namespace can name the owner's UID, so the namespace must match too.
    let mut owned: Vec<Arc<Object>> = view
        .owned_by(uid)
        .filter(|object| object.key().resource == *resource)
        .filter(|object| object.key().namespace == owner.key().namespace)
        .cloned()
        .collect();
    owned.order_by(|left, right| left.key().cmp(right.key()));
    owned
}

/// Returns the pod that `object` names, or all pods of the workload that it names.
pub(super) fn pods_of(view: &View, object: &str) -> ClusterResult<Vec<Arc<Object>>> {
    let key = Target::parse(&view.registry(), object)?.key;
    if key.resource != PODS && !WORKLOADS.contains(&key.resource) {
        let message = format!("{object:?} is neither a pod nor a workload");
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let found = view.object(&key);
    let found = found.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{key} not found")))?;
    if key.resource == PODS {
        return Ok(vec![Arc::clone(found)]);
    }
    let mut owners = vec![Arc::clone(found)];
    owners.extend(dependents(view, found, &REPLICA_SETS));
    owners.extend(dependents(view, found, &JOBS));
    let pods = owners
        .iter()
        .flat_map(|owner| dependents(view, owner, &PODS));
    Ok(pods.collect())
}
