//! Watches containers through Docker's events, and lists them again after every disconnection.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::Docker;
use bollard::models::{ContainerSummary, EventMessage};
use bollard::query_parameters::{
    EventsOptions, InspectContainerOptions, KillContainerOptions, ListContainersOptions,
};
use coracle_api::Uid;
use coracle_base::Collect as _;
use coracle_runtime::{ContainerId, Exit, RuntimeError, RuntimeEvent, RuntimeKind};
use futures_util::StreamExt as _;
use tokio::sync::watch;

use crate::engine::containers::{is_alive, remove};
use crate::engine::pause;
use crate::error::{DockerError, EngineError, describe};
use crate::shared::{Shared, State, Tracked, lost};
use crate::{claim, labels, sweep};

pub(crate) mod check;

/// How long reporting an exit waits for more of the container's output. A client that follows the
/// log receives nothing after the exit.
const DRAIN_WAIT: Duration = Duration::from_secs(10);
/// How long to wait for a late OOM event after a container with a memory limit was killed.
const OOM_EVENT_WAIT: Duration = Duration::from_millis(500);
/// The action of Docker's event about a process that the kernel has killed for lack of memory.
const OOM: &str = "oom";
/// The message for a container that another client of the Engine removed.
const REMOVED: &str = "the container was removed from Docker by somebody else";

/// Maintains the connection and reports events until the runtime is dropped. `looked` is set after
/// the first connection attempt.
///
/// The watch restarts after a panic, because without it the node would never learn that a container
/// has exited.
pub(crate) async fn supervise(shared: Arc<Shared>, looked: watch::Sender<bool>) {
    while coracle_os::task::spawn(stay_connected(Arc::clone(&shared), looked.clone()))
        .await
        .is_err_and(|end| end.is_panic())
    {
        tracing::error!("the Docker Engine watcher panicked, restarting it");
        shared.mark_unverified(None);
        pause().await;
    }
}

async fn stay_connected(shared: Arc<Shared>, looked: watch::Sender<bool>) {
    let mut reported: Option<Result<String, RuntimeError>> = None;
    let mut swept = false;
    loop {
        let connected = shared.engine.publish(connect(&shared).await);
        let health = connected
            .as_ref()
            .map(|(_, version)| version.clone())
            .map_err(RuntimeError::new);
        if reported.as_ref() != Some(&health) {
            reported = Some(health.clone());
            shared.emit(RuntimeEvent::Health {
                runtime: RuntimeKind::Container,
                result: health,
            });
        }
        // The other member may only be restarting later, so this one never takes its place.
        if let Err(error @ EngineError::Claimed { .. }) = &connected {
            tracing::warn!("{error}");
            looked.send_replace(true);
            return;
        }
        if let Ok((docker, version)) = connected {
            *shared.network_ready.lock().await = false;
            // Taken first, so that a shutdown waits for the claim and then removes it.
            let permit = shared.changes.acquire().await;
            looked.send_replace(true);
            if let Ok(_permit) = permit {
                claim::take(&docker, &shared.options).await;
            }
            coracle_os::task::spawn(read_info(Arc::clone(&shared), docker.clone()));
            if !std::mem::replace(&mut swept, true) {
                let docker = docker.clone();
                coracle_os::task::spawn(async move { sweep::abandoned(&docker).await });
            }
            tokio::select! {
                () = follow(&shared, &docker) => {}
                never = check::run(&shared, &docker, &version) => match never {},
            }
            if shared.check.reset() {
                reported = None;
            }
            shared.mark_unverified(None);
            shared.engine.lost();
        }
        looked.send_replace(true);
        pause().await;
    }
}

/// Connects to the Engine, unless another member runs this node there.
async fn connect(shared: &Shared) -> Result<(Docker, String), EngineError> {
    let (docker, version) = shared.engine.try_connect().await?;
    claim::check(&docker, &shared.options).await?;
    Ok((docker, version))
}

/// Notes the Engine's directory, and reports whether it can enforce memory limits.
async fn read_info(shared: Arc<Shared>, docker: Docker) {
    let Ok(info) = docker.info().await else {
        return;
    };
    if let Some(root) = info.docker_root_dir {
        shared.engine.root.get_or_init(|| root.into());
    }
    if let Some(are_enforced) = info.memory_limit {
        shared.emit(RuntimeEvent::MemoryLimits { are_enforced });
    }
}

/// Follows Docker's events until the stream ends.
async fn follow(shared: &Arc<Shared>, docker: &Docker) {
    let mut filters = labels::filter(&shared.options, None);
    filters.insert("type".into(), vec!["container".into()]);
    let actions = ["die", "destroy", OOM].map(String::from);
    filters.insert("event".into(), actions.into());
    // Request events from before the listing, so that none falls between the two. Duplicates are
    // ignored.
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        .to_string();
    let options = EventsOptions {
        since: Some(since),
        until: None,
        filters: Some(filters),
    };
    let mut events = std::pin::pin!(docker.events(Some(options)));
    let looking = {
        let shared = Arc::clone(shared);
        let docker = docker.clone();
        coracle_os::task::spawn(async move { resync(&shared, &docker).await })
    };
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => handle_event(shared, docker, event),
            Err(error) => {
                tracing::debug!(error = describe(&error), "Docker's event stream ended");
                break;
            }
        }
    }
    looking.abort();
}

/// Lists all of this node's containers by Docker ID.
pub(crate) async fn list(
    shared: &Shared,
    docker: &Docker,
) -> Result<HashMap<String, ContainerSummary>, DockerError> {
    let filters = Some(labels::filter(&shared.options, None));
    let options = ListContainersOptions {
        all: true,
        filters,
        ..ListContainersOptions::default()
    };
    let found = docker.list_containers(Some(options)).await?;
    Ok(found
        .into_iter()
        .filter_map(|found| Some((found.id.clone()?, found)))
        .collect())
}

/// Returns the pods that these containers belong to.
pub(crate) fn pods_of(found: &HashMap<String, ContainerSummary>) -> BTreeSet<Uid> {
    found
        .values()
        .filter_map(|found| labels::pod(found.labels.as_ref()?))
        .collect_set()
}

/// Compares the Engine's containers with the expected ones.
async fn resync(shared: &Arc<Shared>, docker: &Docker) {
    let found = match list(shared, docker).await {
        Ok(found) => found,
        Err(error) => return tracing::warn!(%error, "cannot list Docker's containers"),
    };
    for (id, tracked) in shared.all() {
        if !matches!(tracked.state, State::Running | State::Starting) {
            continue;
        }
        match found.get(&tracked.docker).and_then(|found| found.state) {
            None => shared.record_exit(&id, lost(REMOVED)),
            Some(state) if is_alive(state) => {}
            Some(_) => handle_exit(shared, docker, id, None),
        }
    }
    // If the agent's initial listing missed the Engine, remove the containers of pods that it does
    // not know. Until that listing has been sent, the decision is the agent's.
    if !shared.reported_existing.load(Ordering::Acquire) {
        return;
    }
    let known = shared.pods();
    let unasked = !shared.saw_existing.load(Ordering::Acquire);
    if unasked {
        shared.found(pods_of(&found));
    }
    shared.saw_existing.store(true, Ordering::Release);
    for (docker_id, summary) in found.into_iter().filter(|_| unasked) {
        let labels = summary.labels.unwrap_or_default();
        if labels::pod(&labels).is_some_and(|pod| !known.contains(&pod)) {
            remove(docker, &docker_id).await;
        }
    }
}

fn handle_event(shared: &Arc<Shared>, docker: &Docker, event: EventMessage) {
    let Some(actor) = event.actor else { return };
    let (Some(docker_id), Some(attributes)) = (actor.id, actor.attributes) else {
        return;
    };
    if !labels::are_ours(&shared.options, &attributes) {
        return;
    }
    if event.action.as_deref() == Some(OOM) {
        if let Some(id) = labels::container(&attributes) {
            shared.emit(RuntimeEvent::OutOfMemory { id });
        }
        return;
    }
    let Some(id) = labels::container(&attributes) else {
        return sandbox_exited(shared, &docker_id, &attributes);
    };
    let code = attributes
        .get("exitCode")
        .and_then(|code| code.parse().ok());
    match shared.container(&id) {
        Some(tracked) if tracked.docker == docker_id => handle_exit(shared, docker, id, code),
        _ => {}
    }
}

/// Handles the exit of a sandbox. The pod has no network without it, so its containers are killed
/// and then restarted according to their policy.
fn sandbox_exited(shared: &Arc<Shared>, docker_id: &str, attributes: &HashMap<String, String>) {
    let Some(pod) = labels::pod(attributes) else {
        return;
    };
    if shared.sandbox(&pod).as_deref() == Some(docker_id) {
        shared.mark_unverified(Some(&pod));
        kill_containers(shared, &pod);
    }
}

/// Kills the containers of a pod that has lost its network, unless the Engine is stopping. That ends
/// the sandboxes first, while the containers may still be saving.
pub(crate) fn kill_containers(shared: &Arc<Shared>, pod: &Uid) {
    shared.host.network_lost(pod);
    for (_, tracked) in shared
        .of_pod(pod)
        .into_iter()
        .filter(|(_, tracked)| tracked.state == State::Running)
    {
        let shared = Arc::clone(shared);
        coracle_os::task::spawn(async move {
            // A stopping Engine accepts no new connection, but may still serve an open one.
            let Ok((docker, _)) = shared.engine.try_connect().await else {
                return;
            };
            let options = KillContainerOptions {
                signal: "KILL".into(),
            };
            // This fails if the container has already exited, which is fine.
            let _ = docker.kill_container(&tracked.docker, Some(options)).await;
        });
    }
}

/// Collects and reports the details of a container's exit.
pub(crate) fn handle_exit(
    shared: &Arc<Shared>,
    docker: &Docker,
    id: ContainerId,
    code: Option<i32>,
) {
    if shared.defer_exit_if_starting(&id, code) == Some(State::Running) {
        let shared = Arc::clone(shared);
        let docker = docker.clone();
        coracle_os::task::spawn(async move { report_exit(&shared, &docker, &id, code).await });
    }
}

async fn report_exit(shared: &Shared, docker: &Docker, id: &ContainerId, code: Option<i32>) {
    let Some(tracked) = shared.container(id) else {
        return;
    };
    let mut exit = exit_of(docker, &tracked.docker, code).await;
    drained(tracked).await;
    exit.message = exit.message.or_else(|| termination_message(shared, id));
    shared.record_exit(id, exit);
}

/// Waits until an exited container's output has been read, or no more of it arrives.
pub(crate) async fn drained(mut container: Tracked) {
    while !*container.drained.borrow_and_update() {
        let progress = tokio::time::timeout(DRAIN_WAIT, container.drained.changed());
        if !matches!(progress.await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Reads a container's termination message.
pub(crate) fn termination_message(shared: &Shared, id: &ContainerId) -> Option<String> {
    shared
        .pod_dir(&id.pod)
        .ok()?
        .termination_message(&id.container, id.instance)
}

/// Returns whether Docker has an OOM event for the container. On a busy machine, Docker 20.10 may
/// learn of an OOM kill only after the exit. It then sends the event, but never sets the
/// container's flag.
async fn has_oom_event(docker: &Docker, id: &str) -> bool {
    let filters = HashMap::from([
        ("container".into(), vec![id.into()]),
        ("event".into(), vec![OOM.into()]),
    ]);
    // With `since`, the Engine first replays the past events that it still has.
    let options = EventsOptions {
        since: Some("1".into()),
        until: None,
        filters: Some(filters),
    };
    let mut events = std::pin::pin!(docker.events(Some(options)));
    matches!(
        tokio::time::timeout(OOM_EVENT_WAIT, events.next()).await,
        Ok(Some(Ok(_)))
    )
}

/// Returns a container's exit status from Docker, falling back to `code` if it has already been
/// removed.
pub(crate) async fn exit_of(docker: &Docker, id: &str, code: Option<i32>) -> Exit {
    let exit = |code, reason: Option<&str>| Exit {
        code,
        signal: None,
        reason: reason.map(str::to_owned),
        message: None,
        log_tail: None,
    };
    match docker
        .inspect_container(id, None::<InspectContainerOptions>)
        .await
    {
        Ok(found) => {
            let state = found.state.unwrap_or_default();
            let code = state
                .exit_code
                .map_or_else(|| code.unwrap_or(137), |code| code as i32);
            let is_limited = found
                .host_config
                .and_then(|config| config.memory)
                .is_some_and(|bytes| bytes > 0);
            // Docker Engine 20.10 also sets its flag if the program has survived the kill of another
            // process in its container, and exits later for a reason of its own.
            let is_oom_killed = code == 137
                && (state.oom_killed == Some(true)
                    || (is_limited && has_oom_event(docker, id).await));
            exit(code, is_oom_killed.then_some("OOMKilled"))
        }
        Err(_) => code.map_or_else(|| lost(REMOVED), |code| exit(code, None)),
    }
}
