//! A project's pods on lost nodes. Such a node cannot confirm that a deleted pod has stopped, so
//! the pod's successor would wait until the machine returns.

use std::convert::Infallible;

use anyhow::{Result, ensure};
use coracle_api::typed::{Node, ObjectList, Pod};
use http::Method;
use serde_json::Value;

use super::Stack;
use super::existing::{is_workload, name_of, service_of};
use crate::command::object::collection;
use crate::connection;
use crate::terminal::note;

const NODES: &str = "/api/v1/nodes";

/// Fails if one of the `obsolete` workloads may still be using its files on a lost node.
pub(super) async fn check_can_stop(stack: &Stack<'_>, obsolete: &[&Value]) -> Result<()> {
    for pod in pods(stack).await?.iter().filter(|pod| has_files(pod)) {
        let service = service_of(pod);
        let mut workloads = obsolete.iter().filter(|object| is_workload(object));
        ensure!(
            workloads.all(|workload| service_of(workload) != service),
            "the service {service} must stop first, but it uses files on the lost node {0}; nothing was changed\n\
             Start that machine. If it is permanently lost, run: coracle members remove {0}",
            node_of(pod)
        );
    }
    Ok(())
}

/// Finishes the deletion of the pods that have no files to release. Their node stops them when it
/// returns.
pub(super) async fn release(stack: &Stack<'_>) -> Result<()> {
    let path = collection("Pod", &stack.namespace)?;
    for pod in pods(stack).await? {
        if !Pod(&pod).metadata().is_terminating() || has_files(&pod) {
            continue;
        }
        let path = format!("{path}/{}?gracePeriodSeconds=0", name_of(&pod));
        let deletion = stack
            .connection
            .send(Method::DELETE, &path, None, Vec::new());
        let (code, body) = deletion.await?;
        if code != 404 {
            connection::parse_json(code, &body)?;
        }
    }
    Ok(())
}

/// Repeats [`release`], because a pod can be deleted or its node lost during a wait.
pub(super) async fn keep_releasing(stack: &Stack<'_>) -> Result<Infallible> {
    let mut pods = stack.connection.watch(&stack.list_of("Pod")?);
    let mut nodes = stack.connection.watch(NODES);
    loop {
        let changed = tokio::select! {
            changed = pods.changed() => changed,
            changed = nodes.changed() => changed,
        };
        // A watch keeps trying, and the wait itself reports a lost connection.
        if changed.is_err() {
            continue;
        }
        if let Err(error) = release(stack).await {
            note(&format!("Pods on lost nodes stay: {error:#}"));
        }
    }
}

/// Returns the project's unfinished pods on lost nodes, or none if the user may not list nodes.
async fn pods(stack: &Stack<'_>) -> Result<Vec<Value>> {
    let nodes = stack.connection.get(NODES).await.unwrap_or_default();
    let lost: Vec<&str> = ObjectList(&nodes)
        .items()
        .iter()
        .filter(|node| Node(node).ready().status() == "Unknown")
        .map(name_of)
        .collect();
    if lost.is_empty() {
        return Ok(Vec::new());
    }
    let list = stack.connection.get(&stack.list_of("Pod")?).await?;
    let mut pods = ObjectList(&list).items().to_vec();
    pods.retain(|pod| lost.contains(&node_of(pod)));
    pods.retain(|pod| !Pod(pod).is_terminal());
    Ok(pods)
}

fn node_of(pod: &Value) -> &str {
    Pod(pod).spec().node_name()
}

fn has_files(pod: &Value) -> bool {
    let mut volumes = Pod(pod).spec().volumes();
    volumes.any(|volume| volume.host_path().exists() || volume.persistent_volume_claim().exists())
}
