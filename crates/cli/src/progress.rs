//! Shows the progress of applied objects: one updating line on a terminal, and one line per change
//! otherwise.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle::Applied;
use coracle_api::typed::{Pod, Workload};
use coracle_api::{LabelSelector, Registry, Resource};
use coracle_why::Verdict;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use crate::connection::{Connection, Watch};
use crate::terminal::{note, print_line, supports_color};

/// The least time between two updates, because a large rollout changes all the time.
const PAUSE: Duration = Duration::from_millis(50);
/// How often the states are computed while no object changes. An explanation depends on the time.
const REFRESH: Duration = Duration::from_secs(1);
/// How long `up` waits without progress before it stops waiting and tells the user.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// How often the reason for a wait is looked up.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(5);
/// How many objects are looked up each time.
const EXPLAINED_MAX: usize = 20;

/// An object for which the server is waiting.
#[derive(Debug)]
pub(crate) struct Awaited<'a> {
    /// What the user calls it.
    pub(crate) title: String,
    pub(crate) kind: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

/// Prints why objects are not ready, and again whenever that changes. The server's wait says
/// nothing until it ends, which may take minutes while an image is pulled.
pub(crate) async fn explain_wait(connection: &Connection, objects: &[Awaited<'_>]) -> Infallible {
    let mut printed = BTreeMap::new();
    // In a large manifest, each round continues where the last one has stopped.
    let mut next = objects.iter().enumerate().cycle();
    loop {
        tokio::time::sleep(EXPLANATION_INTERVAL).await;
        for (index, object) in next.by_ref().take(objects.len().min(EXPLAINED_MAX)) {
            if let Ok(found) = connection
                .why(object.kind, object.namespace, object.name)
                .await
                && found.verdict != Verdict::Healthy
                && printed.get(&index) != Some(&found.cause)
            {
                note(&format!("Waiting for {}: {}", object.title, found.cause));
                printed.insert(index, found.cause);
            }
        }
    }
}

/// Waits until every Deployment and Pod among the objects is ready, or nothing has changed for a
/// minute.
pub(crate) async fn until_ready(connection: &Connection, objects: &[Applied]) -> Result<()> {
    let registry = Registry::builtin();
    let shown = objects
        .iter()
        .filter(|object| object.outcome != coracle::ApplyOutcome::Skipped)
        .filter(|object| matches!(object.kind.as_str(), "Deployment" | "Pod" | "ReplicaSet"));
    let watched: Vec<(&Resource, &Applied)> = shown
        .filter_map(|object| Some((registry.by_name(&object.kind)?, object)))
        .filter(|(resource, object)| resource.gvk.api_version() == object.api_version)
        .collect();
    let Some((_, first)) = watched.first() else {
        return Ok(());
    };
    let is_shared = watched
        .iter()
        .all(|(_, it)| it.namespace == first.namespace);
    let namespace = first.namespace.as_deref().filter(|_| is_shared);
    let mut watches = Watches::start(connection, namespace).await?;
    let bar = supports_color().then(spinner);
    let mut last = BTreeMap::new();
    let mut changed = tokio::time::Instant::now();
    loop {
        let mut states = BTreeMap::new();
        let mut ready = true;
        for (resource, object) in &watched {
            let state = state(connection, &watches, resource, object).await?;
            ready &= state.ready;
            states.insert(state.title, state.text);
        }
        if states != last {
            changed = tokio::time::Instant::now();
            show(bar.as_ref(), &states, &last);
            last = states;
        }
        if ready || changed.elapsed() > STALL_TIMEOUT {
            if let Some(bar) = &bar {
                bar.finish_and_clear();
                for (title, text) in &last {
                    print_line(&format!("{title}: {text}"));
                }
            }
            if !ready {
                print_line("Not everything is ready yet; `coracle status` says why.");
            }
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
        tokio::select! {
            outcome = watches.deployments.changed() => outcome?,
            outcome = watches.replica_sets.changed() => outcome?,
            outcome = watches.pods.changed() => outcome?,
            () = tokio::time::sleep(REFRESH) => {}
        }
    }
}

struct Watches {
    deployments: Watch,
    replica_sets: Watch,
    pods: Watch,
}

impl Watches {
    /// Watches one namespace, or all of them.
    async fn start(connection: &Connection, namespace: Option<&str>) -> Result<Self> {
        let scope = namespace.map_or_else(String::new, |name| format!("namespaces/{name}/"));
        let mut watches = Self {
            deployments: connection.watch(&format!("/apis/apps/v1/{scope}deployments")),
            replica_sets: connection.watch(&format!("/apis/apps/v1/{scope}replicasets")),
            pods: connection.watch(&format!("/api/v1/{scope}pods")),
        };
        watches.deployments.changed().await?;
        watches.replica_sets.changed().await?;
        watches.pods.changed().await?;
        Ok(watches)
    }

    fn of_kind(&self, kind: &str) -> &Watch {
        match kind {
            "Deployment" => &self.deployments,
            "ReplicaSet" => &self.replica_sets,
            _ => &self.pods,
        }
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

fn show(
    bar: Option<&ProgressBar>,
    states: &BTreeMap<String, String>,
    last: &BTreeMap<String, String>,
) {
    if let Some(bar) = bar {
        let lines: Vec<String> = states
            .iter()
            .map(|(title, text)| format!("{title}: {text}"))
            .collect();
        bar.set_message(crate::terminal::printable(&lines.join("; ")));
        return;
    }
    for (title, text) in states
        .iter()
        .filter(|(title, text)| last.get(*title) != Some(text))
    {
        print_line(&format!("{title}: {text}"));
    }
}

struct State {
    title: String,
    text: String,
    ready: bool,
}

async fn state(
    connection: &Connection,
    watches: &Watches,
    resource: &Resource,
    object: &Applied,
) -> Result<State> {
    let name = &object.name;
    let namespace = object.namespace.as_deref().unwrap_or_default();
    let title = format!("{}/{name}", object.kind.to_lowercase());
    let now = watches.of_kind(&object.kind).find(namespace, name);
    let now = now.with_context(|| format!("{title} was deleted"))?;
    let ready = coracle::cli::is_ready(&resource.group_resource, now);
    if object.kind == "Pod" {
        let serves = Pod(now).is_ready();
        let text = if serves {
            "ready".to_owned()
        } else {
            waiting(&[now])
        };
        return Ok(State { title, text, ready });
    }
    let desired = Workload(now).spec().replicas().unwrap_or(0);
    let available = Workload(now).status().available_replicas();
    let mut text = format!("{available}/{desired} ready");
    if !ready {
        let pods = pods_of(Workload(now), watches.pods.objects())?;
        let mut detail = waiting(&pods);
        if detail.is_empty() && pods.iter().any(|pod| Pod(pod).metadata().is_terminating()) {
            // No container is waiting, so the rollout may be blocked on an old pod.
            detail = connection
                .why(&object.kind, namespace, name)
                .await
                .map(|found| found.cause)
                .unwrap_or_default();
        }
        if !detail.is_empty() {
            text = format!("{text} ({detail})");
        }
    }
    Ok(State { title, text, ready })
}

fn pods_of<'a>(owner: Workload<'_>, pods: &'a [Value]) -> Result<Vec<&'a Value>> {
    let selector = LabelSelector::of_workload(owner.spec().selector())?;
    let is_selected = |pod: &&Value| {
        let metadata = Pod(pod).metadata();
        let mut labels = BTreeMap::new();
        for (key, value) in metadata.labels().entries() {
            labels.insert(key.to_owned(), value.to_owned());
        }
        metadata.namespace() == owner.metadata().namespace() && selector.matches(&labels)
    };
    Ok(pods.iter().filter(is_selected).collect())
}

/// The distinct waiting reasons of the pods' containers.
fn waiting(pods: &[&Value]) -> String {
    let mut reasons: Vec<&str> = Vec::new();
    for pod in pods {
        for status in Pod(pod).status().init_and_main_statuses() {
            let reason = status.state().waiting().reason();
            if !reason.is_empty() && !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
    }
    reasons.join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_pods_of_a_workload_are_selected_by_its_expressions_too() {
        let selector = json!({
            "matchLabels": {"app": "web"},
            "matchExpressions": [{"key": "tier", "operator": "In", "values": ["a", "b"]}],
        });
        let owner = json!({"metadata": {"namespace": "shop"}, "spec": {"selector": selector}});
        let pod = |namespace: &str, tier: &str| {
            let labels = json!({"app": "web", "tier": tier});
            json!({"metadata": {"namespace": namespace, "labels": labels}})
        };
        let pods = [pod("shop", "a"), pod("shop", "c"), pod("other", "a")];
        assert_eq!(pods_of(Workload(&owner), &pods).unwrap(), [&pods[0]]);
    }
}
