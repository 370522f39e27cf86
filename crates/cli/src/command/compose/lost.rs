//! A project's pods on lost nodes. Such a node cannot confirm that a deleted pod has stopped, so
//! the pod's successor would wait until the machine returns.

use std::convert::Infallible;

use anyhow::{Result, ensure};
use coracle_api::typed::{Node, ObjectList, Pod};
use coracle_api::workload::end::PodEnd;
use http::Method;
use serde_json::Value;

use super::Stack;
use super::existing::{is_workload, name_of, service_of};
use crate::command::object::collection;
use crate::connection;
use crate::terminal::note;

const NODES: &str = "/api/v1/nodes";

/// An unfinished pod on a lost node.
struct LostPod {
    pod: Value,
    end: PodEnd,
}

/// Fails if one of the `obsolete` workloads has a pod on a lost node that must stop first.
pub(super) async fn check_can_stop(stack: &Stack<'_>, obsolete: &[&Value]) -> Result<()> {
    for LostPod { pod, .. } in &pods(stack).await? {
        let Some(activity) = reason_to_wait(pod) else {
            continue;
        };
        let service = service_of(pod);
        let mut workloads = obsolete.iter().filter(|object| is_workload(object));
        ensure!(
            workloads.all(|workload| service_of(workload) != service),
            "the service {service} must stop first, but it {activity} on the lost node {0}; nothing was changed\n\
             Start that machine. If it is permanently lost, run: coracle members remove {0}",
            node_of(pod)
        );
    }
    Ok(())
}

/// Finishes the deletion of the pods that the cluster has given up, unless they must stop first.
/// Their node stops them when it returns.
pub(super) async fn release(stack: &Stack<'_>) -> Result<()> {
    let path = collection("Pod", &stack.namespace)?;
    for LostPod { pod, end } in pods(stack).await? {
        if end != PodEnd::GivenUp || reason_to_wait(&pod).is_some() {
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
async fn pods(stack: &Stack<'_>) -> Result<Vec<LostPod>> {
    let nodes = stack.connection.get(NODES).await.unwrap_or_default();
    let nodes = ObjectList(&nodes).items();
    if nodes.iter().all(|node| Node(node).is_ready()) {
        return Ok(Vec::new());
    }
    let list = stack.connection.get(&stack.list_of("Pod")?).await?;
    let lost = ObjectList(&list).items().iter().filter_map(|pod| {
        let node = nodes.iter().find(|node| name_of(node) == node_of(pod))?;
        let end = PodEnd::of(Pod(pod), Node(node));
        let pod = pod.clone();
        end.is_unknown().then_some(LostPod { pod, end })
    });
    Ok(lost.collect())
}

fn node_of(pod: &Value) -> &str {
    Pod(pod).spec().node_name()
}

/// Returns what a pod does that forbids a successor until it has stopped.
fn reason_to_wait(pod: &Value) -> Option<&'static str> {
    let mut volumes = Pod(pod).spec().volumes();
    let mut owners = Pod(pod).metadata().owner_references();
    if volumes.any(|it| it.host_path().exists() || it.persistent_volume_claim().exists()) {
        Some("uses files")
    } else {
        let is_job = owners.any(|owner| owner.kind() == "Job");
        is_job.then_some("may still be running")
    }
}
