//! Moves the pods with replicated claims off a running member before its removal. A removed member
//! can no longer commit anything, so what its pods save on exit would be lost.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_api::storage::claim_name;
use coracle_api::typed::{ObjectList, Pod};
use http::Method;
use serde_json::{Value, json};

use crate::connection::{Connection, encode, parse_json};
use crate::terminal::note;

/// How long the pods have to exit: Kubernetes' default grace period, and a margin. A stolen machine
/// must not be able to delay its removal for longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(35);

/// Cordons the node, deletes its pods that use one of the claims, and waits for them to exit. Each
/// claim is `NAMESPACE/NAME`.
pub(super) async fn drain(connection: &Connection, node: &str, claims: &[String]) -> Result<()> {
    if claims.is_empty() {
        return Ok(());
    }
    let pods = pods_using(connection, node, claims).await?;
    if pods.is_empty() {
        return Ok(());
    }
    note(&format!(
        "Cordoning {node} and stopping its pods with replicated claims, so that they can save their data. \
         If the member stays after all: kubectl uncordon {node}"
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
    ensure!(
        connection.until(&list, EXIT_TIMEOUT, have_exited).await?,
        "some have not exited within {} s",
        EXIT_TIMEOUT.as_secs()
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

async fn pods_using(connection: &Connection, node: &str, claims: &[String]) -> Result<Vec<Value>> {
    let list = connection.get(&active_pods(node)).await?;
    let uses_claim = |pod: &&Value| {
        let metadata = Pod(pod).metadata();
        let volumes = Pod(pod).spec().volumes();
        let mut names = volumes.filter_map(|volume| claim_name(metadata.name(), volume));
        names.any(|name| claims.contains(&format!("{}/{name}", metadata.namespace())))
    };
    Ok(ObjectList(&list)
        .items()
        .iter()
        .filter(uses_claim)
        .cloned()
        .collect())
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
