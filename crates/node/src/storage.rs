//! A pod's disk limits: the limits of its empty volumes and of its containers' `ephemeral-storage`.
//!
//! Texts and order are those of the kubelet's eviction manager. Logs do not count: they have a bound of their own.

use coracle_api::Quantity;
use coracle_api::typed::Container;
use coracle_runtime::{GUEST_ROOT_BYTES_MAX, StorageUse};
use serde_json::Value;

use crate::pod_spec::{PodView, Role};

const STORAGE: &str = "ephemeral-storage";

/// Whether there is anything to measure.
pub(crate) fn has_limits(pod: &PodView) -> bool {
    volume_limits(pod).next().is_some() || pod.containers().any(|(_, container)| limit(container).is_some())
}

/// A limit as Kubernetes writes it, and in bytes.
type Limit = (String, u64);

/// The reason to evict a pod with this usage, if any.
pub(crate) fn excess(pod: &PodView, used: &StorageUse) -> Option<String> {
    let beyond = |used: Option<&u64>, limit: u64| used.is_some_and(|used| *used > limit);
    let volume = volume_limits(pod).find(|(name, (_, limit))| beyond(used.volumes.get(*name), *limit));
    if let Some((name, (limit, _))) = volume {
        return Some(format!("Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "));
    }
    // The pod's own bound is the sum of its containers', where each has one.
    let mains = pod
        .containers()
        .filter(|(role, _)| matches!(role, Role::Main | Role::Sidecar))
        .map(|(_, container)| limit(container));
    if let Some(limits) = mains.collect::<Option<Vec<Limit>>>() {
        let total = limits.iter().map(|(_, limit)| *limit).fold(0, u64::saturating_add);
        if used.total() > total {
            let total = if let [(only, _)] = limits.as_slice() { only.clone() } else { total.to_string() };
            return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {total}. "));
        }
    }
    let limits = pod.containers().filter_map(|(_, container)| Some((container.name(), limit(container)?)));
    let (name, (limit, _)) = { limits }.find(|(name, (_, limit))| beyond(used.containers.get(*name), *limit))?;
    Some(format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. "))
}

/// The reason to evict a pod for a WebAssembly container that has no limit of its own, if any.
pub(crate) fn guest_excess(pod: &PodView, name: &str, used: &StorageUse) -> Option<String> {
    let is_limited = pod.containers().any(|(_, container)| container.name() == name && limit(container).is_some());
    let default = GUEST_ROOT_BYTES_MAX >> 30;
    (!is_limited && *used.containers.get(name)? > GUEST_ROOT_BYTES_MAX).then(|| {
        format!(
            "Container {name} exceeded its local ephemeral storage limit \"{default}Gi\". \
             That is the default for WebAssembly: set limits.{STORAGE}, or mount a volume. "
        )
    })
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
    Some((Quantity::canonical(text).ok()?, u64::try_from(quantity.units()).unwrap_or(0)))
}
