//! A pod's disk limits: the `sizeLimit` of its `emptyDir` volumes and its containers'
//! `ephemeral-storage`.
//!
//! The messages and the order of the checks follow the kubelet's eviction manager. Logs do not
//! count, because they have their own limit.

use coracle_api::Quantity;
use coracle_api::typed::Container;
use coracle_runtime::{StorageLimits, StorageUsage};
use serde_json::Value;

use crate::spec::pod_spec::{PodView, Role};

const STORAGE: &str = "ephemeral-storage";

/// Returns whether the pod has any disk limit, and so needs to be measured.
pub(crate) fn has_limits(pod: &PodView) -> bool {
    volume_limits(pod).next().is_some()
        || pod
            .containers()
            .any(|(_, container)| limit(container).is_some())
}

/// A limit as a canonical quantity string, and in bytes.
type Limit = (String, u64);

/// Returns the eviction message if this usage exceeds one of the pod's limits.
pub(crate) fn excess(pod: &PodView, used: &StorageUsage) -> Option<String> {
    let beyond = |used: Option<&u64>, limit: u64| used.is_some_and(|used| *used > limit);
    let volume =
        volume_limits(pod).find(|(name, (_, limit))| beyond(used.volumes.get(*name), *limit));
    if let Some((name, (limit, _))) = volume {
        return Some(format!(
            "Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "
        ));
    }
    if let Some((total, _)) = pod_limit(pod).filter(|(_, total)| used.total() > *total) {
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {total}. "
        ));
    }
    let limits = pod
        .containers()
        .filter_map(|(_, container)| Some((container.name(), limit(container)?)));
    let (name, (limit, _)) =
        { limits }.find(|(name, (_, limit))| beyond(used.containers.get(*name), *limit))?;
    Some(format!(
        "Container {name} exceeded its local ephemeral storage limit {limit:?}. "
    ))
}

/// Returns a container's limits, for runtimes that enforce them.
pub(crate) fn limits(pod: &PodView, container: Container<'_>) -> StorageLimits {
    StorageLimits {
        container: limit(container).map(|(_, bytes)| bytes),
        pod: pod_limit(pod).map(|(_, bytes)| bytes),
    }
}

/// Returns the sum of the containers' limits, or `None` unless every container has one.
fn pod_limit(pod: &PodView) -> Option<Limit> {
    let main_containers = pod
        .containers()
        .filter(|(role, _)| matches!(role, Role::Main | Role::Sidecar));
    let limits: Vec<Limit> = main_containers
        .map(|(_, container)| limit(container))
        .collect::<Option<_>>()?;
    // Keep the unit of a single limit for the message.
    if let [only] = limits.as_slice() {
        return Some(only.clone());
    }
    let total = limits
        .iter()
        .map(|(_, limit)| *limit)
        .fold(0, u64::saturating_add);
    Some((total.to_string(), total))
}

fn volume_limits(pod: &PodView) -> impl Iterator<Item = (&str, Limit)> {
    pod.spec().volumes().filter_map(|volume| {
        let limit = parse(&volume.empty_dir().json()["sizeLimit"])?;
        (limit.1 > 0).then_some((volume.name(), limit))
    })
}

fn limit(container: Container<'_>) -> Option<Limit> {
    parse(&container.resources().limits().json()[STORAGE])
}

fn parse(limit: &Value) -> Option<Limit> {
    let text = limit.as_str()?;
    let quantity = text.parse::<Quantity>().ok()?;
    Some((
        Quantity::canonical(text).ok()?,
        u64::try_from(quantity.units()).unwrap_or(0),
    ))
}
