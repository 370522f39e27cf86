//! The memory, the CPU time and the disk space that a client gets on the writer's node.

use coracle_api::typed::{Pod, ResourceRequirements};
use coracle_api::{Fields, Uid};
use coracle_engine::worker::is_own_pod;
use coracle_runtime::GUEST_ROOT_BYTES_MAX;
use coracle_runtime::budget::Owner;
use coracle_store::View;

use super::{MEMORY_DEFAULT, USER_PREFIX};
use crate::engine::Account;

/// Returns the account of a client, or `None` if it is a pod that the view does not have.
pub(super) fn account_of(view: &View, client: &str, memory_limit: u64) -> Option<Account> {
    if let Some(user) = client.strip_prefix(USER_PREFIX) {
        return Some(Account {
            owner: Owner::new("user", "", user),
            memory_limit,
            cpu_millis: None,
        });
    }
    let pod = view.by_uid(&Uid::from(client))?;
    let fields = pod.fields(Fields::Only(&[("spec", Fields::All)]));
    Some(Account {
        owner: Owner::pod(&pod.key().namespace, &pod.key().name),
        memory_limit,
        cpu_millis: cpu_limit(Pod(&fields)),
    })
}

/// Returns the pod's own CPU limit, or else the highest among its containers. An init container
/// counts only if it has one.
fn cpu_limit(pod: Pod<'_>) -> Option<u64> {
    let millis = |resources: ResourceRequirements<'_>| {
        let millis = resources.limits().get("cpu")?.millis();
        u64::try_from(millis).ok().filter(|millis| *millis > 0)
    };
    let spec = pod.spec();
    let all_have_one = spec
        .containers()
        .all(|one| millis(one.resources()).is_some());
    let limits = spec.init_and_main_containers();
    let highest = limits.filter_map(|one| millis(one.resources())).max();
    millis(spec.resources()).or(highest.filter(|_| all_have_one))
}

/// Bounds the memory limit that a worker states for a pod. Returns `None` if the pod is not the
/// worker's.
pub(super) fn granted_memory(view: &View, node: &str, pod: &Uid, stated: u64) -> Option<u64> {
    let object = view.by_uid(pod).filter(|_| is_own_pod(view, node, pod))?;
    let fields = object.fields(Fields::Only(&[("spec", Fields::All)]));
    Some(stated.min(highest_memory_limit(Pod(&fields))))
}

/// Returns the most memory that any container of a pod is entitled to in SQLite.
fn highest_memory_limit(pod: Pod<'_>) -> u64 {
    let of_pod = limit(pod.spec().resources(), "memory");
    of_pod.unwrap_or_else(|| highest_limit(pod, "memory", MEMORY_DEFAULT))
}

/// Returns the bytes that a pod's temporary files may hold. A relay calls this too, so a worker has
/// no say in it.
pub(super) fn granted_disk(view: &View, pod: &Uid) -> u64 {
    view.by_uid(pod).map_or(0, |object| {
        let fields = object.fields(Fields::Only(&[("spec", Fields::All)]));
        highest_limit(Pod(&fields), "ephemeral-storage", GUEST_ROOT_BYTES_MAX)
    })
}

/// Returns the bytes that a user's temporary files may hold, given the size of the claim. That is
/// enough to copy the whole database and to sort it.
pub(super) fn user_disk(capacity: u64) -> u64 {
    capacity.saturating_mul(2).max(GUEST_ROOT_BYTES_MAX)
}

/// Returns the highest limit among a pod's containers. `default` applies to those that have none.
fn highest_limit(pod: Pod<'_>, resource: &str, default: u64) -> u64 {
    let containers = pod.spec().init_and_main_containers();
    let limits =
        containers.map(|container| limit(container.resources(), resource).unwrap_or(default));
    limits.max().unwrap_or(default)
}

fn limit(resources: ResourceRequirements<'_>, resource: &str) -> Option<u64> {
    let bytes = resources.limits().get(resource)?.units();
    u64::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn statements_have_a_cpu_limit_only_if_all_containers_or_their_pod_have_one() {
        let limited = |cpu: &str| json!({"resources": {"limits": {"cpu": cpu}}});
        let containers = [limited("100m"), limited("250m")];
        let mut pod = json!({"spec": {"initContainers": [{}], "containers": containers}});
        assert_eq!(cpu_limit(Pod(&pod)), Some(250));
        pod["spec"]["containers"][0] = json!({});
        assert_eq!(cpu_limit(Pod(&pod)), None);
        pod["spec"]["resources"] = json!({"limits": {"cpu": "1"}});
        assert_eq!(cpu_limit(Pod(&pod)), Some(1_000));
    }

    #[test]
    fn a_workers_pod_gets_no_more_memory_than_its_spec_allows() {
        let limited = |memory: &str| json!({"resources": {"limits": {"memory": memory}}});
        let mut pod = json!({"spec": {"containers": [limited("8Mi"), limited("16Mi")]}});
        assert_eq!(highest_memory_limit(Pod(&pod)), 16 << 20);
        pod["spec"]["containers"][0] = json!({});
        assert_eq!(highest_memory_limit(Pod(&pod)), MEMORY_DEFAULT);
        pod["spec"]["resources"] = json!({"limits": {"memory": "32Mi"}});
        assert_eq!(highest_memory_limit(Pod(&pod)), 32 << 20);
    }
}
