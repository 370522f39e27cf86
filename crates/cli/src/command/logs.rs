//! `coracle logs`: like `kubectl logs`, but can also show the first failed instance of a container
//! and the last five that terminated, and merges the logs of a workload's pods by time.

pub(super) mod follow;
pub(super) mod together;

use anyhow::{Context as _, Result};
use coracle_api::typed::{ContainerStatus, ObjectList, Pod, Workload};

use self::follow::Prefixed;
use self::together::Selection;
use super::object::{Object, collection};
use crate::args::Logs;
use crate::connection::{self, Connection, encode};
use crate::terminal::{note, write};

pub(crate) async fn run(logs: Logs) -> Result<()> {
    let connection = connection::connect(&logs.selector).await?;
    if logs.all_pods {
        return print_all_pods(connection, logs).await;
    }
    let path = log_path(&connection, logs).await?;
    connection.stream(&path, write).await
}

async fn print_all_pods(connection: Connection, logs: Logs) -> Result<()> {
    let namespace = logs.namespace.on(&connection);
    let pods = if let Some(name) = &logs.pod {
        let object = Object::named(&connection, namespace, name).await?;
        pods_of(&connection, namespace, &object).await?
    } else {
        format!("{}?labelSelector=", collection("Pod", namespace)?)
    };
    let selection = Selection {
        pods,
        container: logs.container,
        timestamps: logs.timestamps,
        tail: logs.tail,
    };
    if logs.follow {
        // A missing permission is an error, whereas a later failure is retried.
        connection.get(&selection.pods).await?;
        follow::follow(connection, selection, Prefixed::boxed).await;
        return Ok(());
    }
    for line in together::merged(&connection, &selection).await? {
        if !write(line.as_bytes()) {
            break;
        }
    }
    Ok(())
}

/// Returns the path that lists the pods of a workload or a Service.
async fn pods_of(connection: &Connection, namespace: &str, object: &Object) -> Result<String> {
    let found = connection.get(object.path()).await?;
    // A Service has its selector in the same field.
    let selector = Workload(&found).spec().selector();
    anyhow::ensure!(!selector.is_null(), "{object} selects no pods");
    connection::selected_pods(namespace, selector)
}

/// Returns the path and query of the log that the arguments select.
async fn log_path(connection: &Connection, logs: Logs) -> Result<String> {
    let namespace = logs.namespace.on(connection);
    let name = logs.pod.context("name a pod, or add --all-pods")?;
    let pod = pod_of(connection, namespace, &name).await?;
    let mut query = Vec::new();
    let mut add = |name: &str, value: Option<String>| {
        query.extend(value.map(|value| format!("{name}={}", encode(&value))));
    };
    add("container", logs.container);
    add("instance", logs.instance);
    add("previous", logs.previous.then(|| "true".into()));
    add("follow", logs.follow.then(|| "true".into()));
    add("timestamps", logs.timestamps.then(|| "true".into()));
    add("tailLines", logs.tail.map(|tail| tail.to_string()));
    Ok(format!(
        "/api/v1/namespaces/{}/pods/{}/log?{}",
        encode(namespace),
        encode(&pod),
        query.join("&")
    ))
}

/// Resolves `NAME` or `KIND/NAME` to a pod. Prefers the pod with the most restarts, because people
/// who read logs are usually looking for a crash.
pub(super) async fn pod_of(
    connection: &Connection,
    namespace: &str,
    object: &str,
) -> Result<String> {
    let object = Object::named(connection, namespace, object).await?;
    if object.kind == "Pod" {
        return Ok(object.name);
    }
    let path = pods_of(connection, namespace, &object).await?;
    let pods = connection.get(&path).await?;
    let pods = ObjectList(&pods).items().iter().map(Pod);
    let is_staying = |pod: &Pod<'_>| !pod.metadata().is_terminating();
    let count = pods.clone().filter(is_staying).count();
    let pod = pods.max_by_key(|pod| {
        let status = pod.status();
        let restarts = status
            .init_and_main_statuses()
            .map(ContainerStatus::restart_count)
            .max();
        (
            is_staying(pod),
            restarts,
            status.phase() != "Pending",
            pod.metadata().creation_timestamp(),
        )
    });
    let pod = pod.with_context(|| format!("{object} has no pod"))?;
    let name = pod.metadata().name().to_owned();
    if count > 1 {
        note(&format!("{object} has {count} pods; using {name}."));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::args::ClusterSelector;
    use crate::connection::testing::Recorder;

    #[tokio::test]
    async fn names_are_percent_encoded_in_every_url() {
        // The response serves as both the Deployment and the list of its pods.
        let server = Recorder::start(json!({
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "items": [{"metadata": {"name": "p#1"}}],
        }))
        .await;
        let logs = Logs {
            pod: Some("deployment/d?1".into()),
            container: Some("c&follow=true".into()),
            namespace: crate::args::NamespaceOption {
                given: Some("n?1".into()),
            },
            instance: Some("+1".into()),
            previous: false,
            all_pods: false,
            follow: false,
            timestamps: false,
            tail: None,
            selector: ClusterSelector::default(),
        };
        assert_eq!(
            log_path(&server.connection, logs).await.unwrap(),
            "/api/v1/namespaces/n%3F1/pods/p%231/log?container=c%26follow%3Dtrue&instance=%2B1"
        );
        assert_eq!(
            server.targets(),
            [
                "/apis/apps/v1/namespaces/n%3F1/deployments/d%3F1",
                "/api/v1/namespaces/n%3F1/pods?labelSelector=app%3Dweb",
            ]
        );
    }
}
