//! `coracle logs`: like `kubectl logs`, but can also show the first failed instance of a container
//! and the last five that terminated.

use anyhow::{Context as _, Result};
use coracle::api::json::items;
use coracle::api::typed::{ContainerStatus, Pod};
use coracle::api::{LabelSelector, Registry};

use crate::args::Logs;
use crate::connection::{self, Connection, encode};
use crate::terminal::write;

pub(crate) async fn run(logs: Logs) -> Result<()> {
    let connection = connection::connect(&logs.selector).await?;
    let pod = pod_of(&connection, &logs.namespace, &logs.pod).await?;
    let mut query = Vec::new();
    let mut add = |name: &str, value: Option<String>| {
        query.extend(value.map(|value| format!("{name}={value}")));
    };
    add("container", logs.container);
    add("instance", logs.instance);
    add("follow", logs.follow.then(|| "true".into()));
    add("timestamps", logs.timestamps.then(|| "true".into()));
    add("tailLines", logs.tail.map(|tail| tail.to_string()));
    let path = format!(
        "/api/v1/namespaces/{}/pods/{pod}/log?{}",
        logs.namespace,
        query.join("&")
    );
    connection.stream(&path, write).await
}

/// Resolves `NAME` or `KIND/NAME` to a pod. Prefers the pod with the most restarts, because people
/// who read logs are usually looking for a crash.
async fn pod_of(connection: &Connection, namespace: &str, object: &str) -> Result<String> {
    let Some((kind, name)) = object.split_once('/') else {
        return Ok(object.to_owned());
    };
    let registry = Registry::builtin();
    let resource = registry
        .by_name(kind)
        .with_context(|| format!("{kind:?} is not a built-in kind"))?;
    let version = resource.gvk.api_version();
    let plural = &*resource.group_resource.resource;
    if plural == "pods" {
        return Ok(name.to_owned());
    }
    let root = if version == "v1" { "api" } else { "apis" };
    let found = connection
        .get(&format!(
            "/{root}/{version}/namespaces/{namespace}/{plural}/{}",
            encode(name)
        ))
        .await?;
    let selector = found["spec"]
        .get("selector")
        .with_context(|| format!("{object} selects no pods"))?;
    let selector = LabelSelector::of_workload(selector)?.to_string();
    let pods = connection
        .get(&format!(
            "/api/v1/namespaces/{namespace}/pods?labelSelector={}",
            encode(&selector)
        ))
        .await?;
    let pod = items(&pods, "items").iter().map(Pod).max_by_key(|pod| {
        let metadata = pod.metadata();
        let status = pod.status();
        let restarts = status
            .init_and_main_statuses()
            .map(ContainerStatus::restart_count)
            .max();
        (
            metadata.deletion_timestamp().is_none(),
            restarts,
            status.phase() != "Pending",
            metadata.creation_timestamp(),
        )
    });
    Ok(pod
        .with_context(|| format!("{object} has no pod"))?
        .metadata()
        .name()
        .to_owned())
}
