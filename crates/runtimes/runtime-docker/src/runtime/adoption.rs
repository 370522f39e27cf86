//! Adopts the containers that have outlived the node's last process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use bollard::query_parameters::InspectContainerOptions;
use coracle_api::Uid;
use coracle_base::{Collect as _, Timestamp};
use coracle_runtime::{ContainerId, ExistingContainer, RuntimeKind};
use futures_util::future::join_all;

use crate::container::{logs, pause, process};
use crate::engine::containers;
use crate::options::DockerOptions;
use crate::shared::{Shared, State, Tracked, lost};
use crate::{labels, watch as watcher};

/// How long the agent waits for the list of existing containers.
pub(super) const EXISTING_WAIT: Duration = Duration::from_secs(5);

/// Adopts the running and exited containers from before this start, and follows their output.
pub(super) async fn existing(shared: &Arc<Shared>) -> Vec<ExistingContainer> {
    let Ok(docker) = shared.engine.client() else {
        return Vec::new();
    };
    // A hanging Engine must not block the whole node. The runtime lists the containers once the
    // Engine responds again.
    let listing = tokio::time::timeout(EXISTING_WAIT, watcher::list(shared, &docker));
    let Ok(Ok(found)) = listing.await else {
        return Vec::new();
    };
    shared.found(watcher::pods_of(&found));
    shared.saw_existing.store(true, Ordering::Release);
    let labels_of = |found: &ContainerSummary| found.labels.clone().unwrap_or_default();
    let pods: BTreeSet<Uid> = found
        .values()
        .filter_map(|found| labels::container(&labels_of(found)))
        .map(|id| id.pod)
        .collect_set();
    // Remove sandboxes without any containers. They are recreated if their pod still exists.
    let is_empty = |found: &ContainerSummary| {
        labels::pod(&labels_of(found)).is_some_and(|pod| !pods.contains(&pod))
    };
    for id in found
        .iter()
        .filter(|(_, found)| is_empty(found))
        .map(|(id, _)| id.clone())
    {
        let docker = docker.clone();
        coracle_os::task::spawn(async move { containers::remove(&docker, &id).await });
    }
    let ours = found.into_iter().filter_map(|(docker_id, found)| {
        let id = labels::container(&labels_of(&found))?;
        Some(adopt(shared, docker.clone(), docker_id, found, id))
    });
    join_all(ours).await.into_iter().flatten().collect()
}

/// Says why a container that has outlived the node's last process no longer has its volumes.
fn volume_loss(options: &DockerOptions, found: &labels::Labels) -> Option<&'static str> {
    if found.contains_key(labels::REPLICATED) {
        // A FUSE mount ends with the process that serves it, and a container cannot get another one.
        Some("the node restarted, which ended the container's mount of a replicated volume")
    } else if labels::is_from_other_directory(options, found) {
        Some(
            "the node restarted on a copy of its data directory, and the container used the original",
        )
    } else {
        None
    }
}

async fn adopt(
    shared: &Arc<Shared>,
    docker: bollard::Docker,
    docker_id: String,
    summary: ContainerSummary,
    id: ContainerId,
) -> Option<ExistingContainer> {
    let state = summary.state?;
    let volume_loss = volume_loss(&shared.options, &summary.labels.unwrap_or_default())
        .filter(|_| containers::is_alive(state));
    if state == ContainerSummaryStateEnum::CREATED {
        return None;
    }
    if state == ContainerSummaryStateEnum::PAUSED {
        let thawing = pause::thaw_abandoned(&docker, &docker_id);
        let _ = tokio::time::timeout(EXISTING_WAIT, thawing).await;
    }
    let inspecting = docker.inspect_container(&docker_id, None::<InspectContainerOptions>);
    // Older Engines block inspection of a container while an exec in it hangs.
    let found = tokio::time::timeout(EXISTING_WAIT, inspecting)
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default();
    let began = found
        .state
        .and_then(|state| Timestamp::parse(state.started_at.as_deref()?).ok());
    let config = found.config.unwrap_or_default();
    if volume_loss.is_some() {
        let killing = containers::signal_and_wait(&docker, &docker_id, "SIGKILL".into());
        if tokio::time::timeout(EXISTING_WAIT, killing).await.is_err() {
            // It cannot reach the volume anymore, so its replacement can start beside it.
            tracing::warn!(container = %id, "a container that has lost its volume does not exit");
        }
    }
    let exit = if let Some(cause) = volume_loss {
        Some(lost(cause))
    } else if containers::is_alive(state) {
        None
    } else {
        let mut exit = watcher::exit_of(&docker, &docker_id, None).await;
        exit.message = watcher::termination_message(shared, &id);
        Some(exit)
    };
    let known = exit.clone().map_or(State::Running, State::Exited);
    let tracked = Tracked::new(
        docker_id.clone(),
        known,
        config.stop_signal.unwrap_or_default(),
    );
    if exit.is_none() {
        process::locate(&docker, tracked.clone());
    }
    shared.track(
        id.clone(),
        Tracked {
            tty: config.tty == Some(true),
            ..tracked
        },
    );
    logs::follow(shared, id.clone());
    Some(ExistingContainer {
        id,
        started_at: began,
        exit,
        runtime: RuntimeKind::Container,
        runtime_id: Some(docker_id),
    })
}
