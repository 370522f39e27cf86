//! Changes the limits of a running container and of its pod.

use bollard::models::{ContainerUpdateBody, HostConfig};
use bollard::query_parameters::InspectContainerOptions;
use coracle_api::Uid;
use coracle_runtime::{ContainerId, Limits, SharedLimits, check_memory_limit};

use crate::cgroup::PodCgroup;
use crate::container::{create, stats};
use crate::error::DockerError;
use crate::machine::blocking;
use crate::shared::Shared;

/// Stands in for "no limit", because the Engine cannot remove a memory limit.
const MEMORY_UNLIMITED: i64 = 1 << 62;

/// Resizes a container. The error is the message for the pod's condition.
pub(crate) async fn container(
    shared: &Shared,
    id: &ContainerId,
    limits: &Limits,
) -> Result<(), DockerError> {
    let tracked = shared.container(id).ok_or(DockerError::ContainerNotFound)?;
    let name = &tracked.docker;
    let docker = shared.engine.client()?;
    let found = docker
        .inspect_container(name, None::<InspectContainerOptions>)
        .await;
    let old = found?.host_config.unwrap_or_default();
    let mut new = HostConfig::default();
    create::limit(&mut new, limits);
    let had = old.memory.filter(|bytes| *bytes > 0);
    // Lowering the limit below the current usage could get the container killed, so check first.
    if new
        .memory
        .is_some_and(|bytes| bytes < had.unwrap_or(MEMORY_UNLIMITED))
    {
        let used = stats::measure(&docker, &tracked)
            .await
            .ok_or(DockerError::MemoryUsageUnknown)?;
        check_memory_limit("container", limits.memory, used.memory_bytes)
            .map_err(DockerError::MemoryLimit)?;
    }
    let has_parent = old.cgroup_parent.is_some_and(|parent| !parent.is_empty());
    if limits.shared.are_set() && !has_parent {
        return Err(DockerError::NotInPodCgroup);
    }
    let limit_pod = || {
        let pod = id.pod.clone();
        let sandbox = shared.sandbox(&id.pod).unwrap_or_default();
        let limits = limits.shared;
        blocking(move || {
            if has_parent {
                PodCgroup::beside(&pod, &sandbox)?.limit(limits)
            } else {
                Ok(())
            }
        })
    };
    let memory = new.memory.or(had.and(Some(MEMORY_UNLIMITED)));
    let update = ContainerUpdateBody {
        memory,
        memory_swap: memory,
        cpu_period: new.cpu_period,
        cpu_quota: new.cpu_quota.or(Some(-1)),
        cpu_shares: new.cpu_shares,
        ..ContainerUpdateBody::default()
    };
    // The pod's limit must grow before its container's and shrink after it, so set it twice.
    limit_pod().await?;
    docker.update_container(name, update).await?;
    limit_pod().await
}

/// Prepares the pod's cgroup for a new container and returns its `CgroupParent`, or `None` if there
/// are no shared limits.
pub(crate) async fn parent(
    pod: Uid,
    sandbox_id: String,
    limits: SharedLimits,
) -> Result<Option<String>, DockerError> {
    if !limits.are_set() {
        return Ok(None);
    }
    blocking(move || {
        let cgroup = PodCgroup::beside(&pod, &sandbox_id)?;
        // A pod that uses more than its new limit keeps the old one. Resizing its other containers
        // reports the problem.
        if cgroup.check(limits).is_ok() {
            cgroup.limit(limits)?;
        }
        Ok(Some(cgroup.parent()))
    })
    .await
}
