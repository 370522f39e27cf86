//! Stops the pods with data on a running member before its removal. A removed member kills its pods
//! and can no longer commit anything, so what they save on exit would be lost.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::data::PodData;
use coracle_api::typed::{AnyObject, ObjectList, Pod};
use coracle_api::workload::shutdown::grace_with_data;
use http::Method;
use serde_json::{Value, json};

use crate::connection::{Connection, encode, parse_json};
use crate::terminal::note;

/// How long the node has to report the exits, after the longest grace period. A stolen machine must
/// not be able to delay its removal for longer.
const REPORT_WAIT: Duration = Duration::from_secs(15);

/// Cordons the node, deletes its pods with data, and waits for them to exit.
pub(super) async fn drain(connection: &Connection, node: &str) -> Result<()> {
    let pods = pods_with_data(connection, node).await?;
    let Some(grace) = pods.iter().map(|pod| grace_with_data(Pod(pod))).max() else {
        return Ok(());
    };
    note(&format!(
        "Cordoning {node} and stopping its pods with data, which have up to {} s to save it. \
         If the member stays after all: kubectl uncordon {node}",
        grace.as_secs()
    ));
    let path = format!("/api/v1/nodes/{}", encode(node));
    let cordon = json!({"spec": {"unschedulable": true}});
    connection
        .json(
            Method::PATCH,
            &path,
            "application/merge-patch+json",
            &cordon,
        )
        .await?;
    for pod in &pods {
        delete(connection, Pod(pod)).await?;
    }

    // A template that names the node puts the replacement on it too, so compare the UIDs.
    let was_deleted = |pod: &Value| {
        pods.iter()
            .any(|it| Pod(it).metadata().uid() == Pod(pod).metadata().uid())
    };
    let have_exited = |active: &[Value]| !active.iter().any(was_deleted);
    let list = active_pods(node);
    let timeout = grace + REPORT_WAIT;
    ensure!(
        connection.until(&list, timeout, have_exited).await?,
        "some have not exited within {} s",
        timeout.as_secs()
    );
    Ok(())
}

/// Returns the path that lists the pods that may be running on a node.
fn active_pods(node: &str) -> String {
    // A pod that is still reported as pending may already be running.
    let is_active = "status.phase!=Succeeded,status.phase!=Failed";
    let selector = encode(&format!("spec.nodeName={node},{is_active}"));
    format!("/api/v1/pods?fieldSelector={selector}")
}

async fn pods_with_data(connection: &Connection, node: &str) -> Result<Vec<Value>> {
    let pods = connection.get(&active_pods(node)).await?;
    let claims = connection.get("/api/v1/persistentvolumeclaims").await?;
    let volumes = connection.get("/api/v1/persistentvolumes").await?;
    let lookup = |key: &ObjectKey| {
        let is_volume = key.resource == PERSISTENT_VOLUMES;
        let list = if is_volume { &volumes } else { &claims };
        let found = ObjectList(list).items().iter().find(|object| {
            let metadata = AnyObject(object).metadata();
            metadata.name() == &*key.name && metadata.namespace() == &*key.namespace
        });
        found.cloned()
    };
    let has_data = |pod: &&Value| PodData::of(Pod(pod), lookup).needs_orderly_exit();
    let pods = ObjectList(&pods).items().iter();
    Ok(pods.filter(has_data).cloned().collect())
}

async fn delete(connection: &Connection, pod: Pod<'_>) -> Result<()> {
    let namespace = pod.metadata().namespace();
    let name = pod.metadata().name();
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    let (code, body) = connection
        .send(Method::DELETE, &path, None, Vec::new())
        .await?;
    if code != 404 {
        parse_json(code, &body)?;
    }
    Ok(())
}
