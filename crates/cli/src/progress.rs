//! Shows the progress of applied objects: one updating line on a terminal, and one line per change
//! otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use coracle::Applied;
use coracle_api::{Registry, Resource};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use crate::connection::Connection;
use crate::terminal::{print_line, supports_color};

/// The polling interval.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long `up` waits without progress before it stops waiting and tells the user.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// Waits until every Deployment and Pod among the objects is ready, or nothing has changed for a
/// minute.
pub(crate) async fn until_ready(
    connection: &Connection,
    objects: &[Applied],
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let registry = Registry::builtin();
    let shown = objects
        .iter()
        .filter(|object| matches!(object.kind.as_str(), "Deployment" | "Pod" | "ReplicaSet"));
    let watched: Vec<(&Resource, &Applied)> = shown
        .filter_map(|object| Some((registry.by_name(&object.kind)?, object)))
        .filter(|(resource, object)| resource.gvk.api_version() == object.api_version)
        .collect();
    if watched.is_empty() {
        return Ok(());
    }
    let bar = supports_color().then(spinner);
    let mut stop = std::pin::pin!(stop);
    let mut last = BTreeMap::new();
    let mut changed = tokio::time::Instant::now();
    loop {
        let mut states = BTreeMap::new();
        let mut ready = true;
        for (resource, object) in &watched {
            let state = state(connection, resource, object).await?;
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
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = stop.as_mut() => return Ok(()),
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
        bar.set_message(lines.join("; "));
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

async fn state(connection: &Connection, resource: &Resource, object: &Applied) -> Result<State> {
    let name = &object.name;
    let now = connection
        .get(&resource.path(object.namespace.as_deref().unwrap_or_default(), name))
        .await?;
    let title = format!("{}/{name}", object.kind.to_lowercase());
    let ready = coracle::cli::is_ready(&resource.group_resource, &now);
    if object.kind == "Pod" {
        let serves = coracle_api::typed::Pod(&now).is_ready();
        let text = if serves {
            "ready".to_owned()
        } else {
            waiting(std::slice::from_ref(&now))
        };
        return Ok(State { title, text, ready });
    }
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    let desired = number(&now["spec"]["replicas"]);
    let available = number(&now["status"]["availableReplicas"]);
    let mut text = format!("{available}/{desired} ready");
    if !ready {
        let pods = pods_of(connection, &now).await?;
        let mut detail = waiting(&pods);
        if detail.is_empty()
            && pods
                .iter()
                .any(|pod| pod["metadata"]["deletionTimestamp"].is_string())
        {
            // No container is waiting, so the rollout may be blocked on an old pod.
            let [kind, namespace] = [&now["kind"], &now["metadata"]["namespace"]]
                .map(|text| text.as_str().unwrap_or_default());
            detail = connection
                .why(kind, namespace, name)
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

async fn pods_of(connection: &Connection, owner: &Value) -> Result<Vec<Value>> {
    let namespace = owner["metadata"]["namespace"].as_str().unwrap_or("default");
    let selector = &owner["spec"]["selector"];
    let path = crate::connection::selected_pods(namespace, selector)?;
    let list = connection.get(&path).await?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

/// The distinct waiting reasons of the pods' containers.
fn waiting(pods: &[Value]) -> String {
    let mut reasons: Vec<&str> = Vec::new();
    for pod in pods {
        let statuses = ["initContainerStatuses", "containerStatuses"]
            .into_iter()
            .flat_map(|list| pod["status"][list].as_array().into_iter().flatten());
        for reason in statuses.filter_map(|status| status["state"]["waiting"]["reason"].as_str()) {
            if !reasons.contains(&reason) {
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
    use crate::connection::testing::Recorder;

    #[tokio::test]
    async fn the_pods_of_a_workload_are_selected_by_its_expressions_too() {
        let server = Recorder::start(json!({"items": []})).await;
        let selector = json!({
            "matchLabels": {"app": "web"},
            "matchExpressions": [{"key": "tier", "operator": "In", "values": ["a", "b"]}],
        });
        let owner = json!({"metadata": {"namespace": "shop"}, "spec": {"selector": selector}});
        pods_of(&server.connection, &owner).await.unwrap();
        assert_eq!(
            server.targets(),
            ["/api/v1/namespaces/shop/pods?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29"]
        );
    }
}
