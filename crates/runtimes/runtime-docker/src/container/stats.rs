//! The resource usage of containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bollard::Docker;
use bollard::models::ContainerStatsResponse;
use bollard::query_parameters::{InspectContainerOptions, StatsOptions};
use coracle_api::Uid;
use coracle_runtime::Usage;
use futures_util::stream::{self, StreamExt as _};

use super::process;
use crate::cgroup::Root;
use crate::shared::{Shared, State, Tracked};

/// The maximum number of containers measured concurrently.
const CONCURRENT_STATS_MAX: usize = 8;

/// Returns the usage of all running containers, keyed by the string form of their IDs. Containers
/// that cannot be measured are omitted.
pub(crate) async fn usage(shared: &Arc<Shared>) -> BTreeMap<String, Usage> {
    let Ok(docker) = shared.engine.client() else {
        return BTreeMap::new();
    };
    let running = shared
        .all()
        .into_iter()
        .filter(|(_, tracked)| tracked.state == State::Running);
    let measured = stream::iter(running).map(|(id, tracked)| {
        let docker = docker.clone();
        async move { Some((id.to_string(), measure(&docker, &tracked).await?)) }
    });
    measured
        .buffer_unordered(CONCURRENT_STATS_MAX)
        .filter_map(|found| async { found })
        .collect()
        .await
}

/// Returns the bytes that each of a pod's running containers has written outside its volumes. The
/// Engine has to scan all those files.
pub(crate) async fn written(shared: &Shared, pod: &Uid) -> BTreeMap<String, u64> {
    let Ok(docker) = shared.engine.client() else {
        return BTreeMap::new();
    };
    let running = shared
        .of_pod(pod)
        .into_iter()
        .filter(|(_, tracked)| tracked.state == State::Running);
    let sized = stream::iter(running).map(|(id, tracked)| {
        let docker = docker.clone();
        async move {
            let options = InspectContainerOptions { size: true };
            let found = docker
                .inspect_container(&tracked.docker, Some(options))
                .await
                .ok()?;
            Some((id.container, u64::try_from(found.size_rw?).ok()?))
        }
    });
    sized
        .buffer_unordered(CONCURRENT_STATS_MAX)
        .filter_map(|found| async { found })
        .collect()
        .await
}

/// Measures a container. Asking the Engine is the last resort, because that costs milliseconds of
/// CPU time, and Docker 20.10 answers only once a second.
pub(crate) async fn measure(docker: &Docker, tracked: &Tracked) -> Option<Usage> {
    let container = tracked.docker.clone();
    let reading = process::read(docker, tracked, move |process| {
        Root::of_machine().usage(&process.cgroups, &container)
    });
    if let Some(usage) = reading.await {
        return Some(usage);
    }
    let options = StatsOptions {
        stream: false,
        one_shot: true,
    };
    let mut stats = std::pin::pin!(docker.stats(&tracked.docker, Some(options)));
    stats.next().await?.ok().map(|stats| usage_of(&stats))
}

/// Converts Docker's statistics. Memory is the working set, which excludes reclaimable pages.
fn usage_of(stats: &ContainerStatsResponse) -> Usage {
    let memory = stats.memory_stats.clone().unwrap_or_default();
    let parts = memory.stats.unwrap_or_default();
    // The key differs between cgroup v1 and v2.
    let idle = parts
        .get("total_inactive_file")
        .or_else(|| parts.get("inactive_file"))
        .copied()
        .unwrap_or_default();
    let cpu = stats
        .cpu_stats
        .as_ref()
        .and_then(|stats| stats.cpu_usage.as_ref()?.total_usage);
    Usage {
        cpu_nanos: cpu.unwrap_or_default(),
        memory_bytes: memory.usage.unwrap_or_default().saturating_sub(idle),
        processes: stats
            .pids_stats
            .as_ref()
            .and_then(|pids| pids.current)
            .unwrap_or_default(),
        ..Usage::default()
    }
}
