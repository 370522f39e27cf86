//! A worker sees and writes only what it may, and all that it needs.
//!
//! These checks inspect the bytes of objects and responses. They share no code with the feed and
//! the restrictions that they verify.

use std::sync::Arc;

use coracle_api::resources::PODS;
use coracle_api::{Object, Response};
use coracle_store::View;
use serde_json::Value;

use super::{Broken, Checked};

/// Why a worker sends a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// The node's agent needs the write.
    Honest,
    /// An attacker attempts something that no worker may do.
    Hostile,
    /// The worker's removal was committed before it sent the write.
    Removed,
}

/// Checks a worker's objects after a batch, which the sender has selected from `source`.
pub(crate) fn check_objects(node: &str, mirror: &View, source: &View) -> Checked {
    let broken = |violation| {
        Err(Broken {
            property: "a worker sees exactly what it may",
            violation,
        })
    };
    let own_pods: Vec<&Arc<Object>> = source.indexed(&PODS, "spec.nodeName", node).collect();
    for pod in &own_pods {
        let copy = mirror.object(pod.key());
        if copy.is_none_or(|copy| copy.body() != pod.body()) {
            return broken(format!("{node} lacks the current {}", pod.key()));
        }
    }
    for resource in mirror.resources() {
        for object in mirror.list(&resource, None) {
            if source.object(object.key()).is_none() {
                return broken(format!("{node} keeps the deleted {}", object.key()));
            }
            if !may_see(node, &own_pods, object) {
                return broken(format!("{node} has {}: {}", object.key(), text(object)));
            }
        }
    }
    Ok(())
}

fn may_see(node: &str, own_pods: &[&Arc<Object>], object: &Object) -> bool {
    let key = object.key();
    match &*key.resource.resource {
        "secrets" | "configmaps" => {
            let name = format!("\"{}\"", key.name);
            own_pods.iter().any(|pod| {
                pod.key().namespace == key.namespace
                    && (&*key.name == "kube-root-ca.crt" || text(pod).contains(&name))
            })
        }
        "pods" if object.attribute("spec.nodeName") == node => true,
        // A container's image stands for its whole specification, whose variables may be secret.
        "pods" | "daemonsets" | "deployments" | "jobs" | "replicasets" | "statefulsets" => {
            !text(object).contains("\"image\"")
        }
        // The other objects of this resource hold keys and revocations.
        "clusters" => object.value(None)["spec"]
            .as_object()
            .is_some_and(|spec| spec.keys().all(|field| field == "incarnation")),
        "endpointslices"
        | "images"
        | "members"
        | "namespaces"
        | "networkpolicies"
        | "nodes"
        | "persistentvolumeclaims"
        | "persistentvolumes"
        | "runtimeclasses"
        | "serviceaccounts"
        | "services"
        | "settings" => true,
        _ => false,
    }
}

fn text(object: &Object) -> &str {
    std::str::from_utf8(object.body()).expect("an object is JSON")
}

/// Checks a member's response to a write by a current or former worker.
pub(crate) fn check_write(
    node: &str,
    request: &str,
    intent: Intent,
    response: &Response,
) -> Checked {
    let violation = match (intent, response.failure()) {
        (Intent::Honest, Some(status)) if status.code == 403 => {
            format!("its agent needs {request}, but: {}", status.message)
        }
        (_, Some(_)) => return Ok(()),
        (Intent::Honest, None) if is_own(node, response) => return Ok(()),
        (Intent::Honest, None) => format!("{request} has changed an object of another node"),
        (Intent::Hostile, None) => format!("the attack {request} has succeeded"),
        (Intent::Removed, None) => format!("{request} has succeeded after its removal"),
    };
    Err(Broken {
        property: "a worker writes exactly what it may",
        violation: format!("{node}: {violation}"),
    })
}

/// Whether the object that a write has returned belongs to the node.
fn is_own(node: &str, response: &Response) -> bool {
    let object: Value = serde_json::from_slice(&response.body.concat()).unwrap_or_default();
    match object["kind"].as_str() {
        Some("Node") => object["metadata"]["name"] == node,
        Some("Pod") => object["spec"]["nodeName"] == node,
        Some("Event") => object["source"]["host"] == node,
        Some("TokenRequest") => object["spec"]["boundObjectRef"]["kind"] == "Pod",
        _ => false,
    }
}
