//! The node authorizer. A node may report on itself and its pods, and read the objects that its
//! pods reference.
//!
//! Sources: Kubernetes' node authorizer, and its admission plugin `NodeRestriction` for the node's
//! own objects.

use std::sync::LazyLock;

use coracle_api::json::items;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS};
use coracle_api::{Fields, Object, ObjectKey, Status, UserInfo, storage};
use coracle_store::View;
use serde_json::Value;

use super::rule::PolicyRule;
use super::{Attributes, ResourceAttributes};
use crate::validation::field::same;

/// The namespace that holds node leases.
const LEASES: &str = "kube-node-lease";
const FOREIGN_LEASE: &str = "can only access node lease with the same name as the requesting node";

/// Returns the node's name if the user is a node.
pub fn name_of(user: &UserInfo) -> Option<&str> {
    let name = user
        .name
        .strip_prefix("system:node:")
        .filter(|name| !name.is_empty())?;
    user.groups
        .iter()
        .any(|group| group == "system:nodes")
        .then_some(name)
}

/// The rules of the ClusterRole `system:node`.
pub fn node_rules() -> &'static [PolicyRule] {
    static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(rules);
    &RULES
}

fn rules() -> Vec<PolicyRule> {
    let texts = |text: &str| text.split(' ').map(str::to_owned).collect();
    let rule = |verbs, group: &str, resources| PolicyRule {
        verbs: texts(verbs),
        api_groups: vec![group.to_owned()],
        resources: texts(resources),
        ..PolicyRule::default()
    };
    vec![
        rule("create", "authentication.k8s.io", "tokenreviews"),
        rule(
            "create",
            "authorization.k8s.io",
            "localsubjectaccessreviews subjectaccessreviews",
        ),
        rule("get list watch", "", "services"),
        rule("create get list watch", "", "nodes"),
        rule("patch update", "", "nodes/status"),
        rule("delete patch update", "", "nodes"),
        rule("create patch update", "", "events"),
        rule("get list watch", "", "pods"),
        rule("create delete", "", "pods"),
        rule("patch update", "", "pods/status"),
        rule("create", "", "pods/eviction"),
        rule("get list watch", "", "configmaps secrets"),
        rule("get", "", "persistentvolumeclaims persistentvolumes"),
        rule("get", "", "endpoints"),
        rule(
            "create delete get patch update",
            "coordination.k8s.io",
            "leases",
        ),
        rule("create", "", "serviceaccounts/token"),
        rule("get list watch", "node.k8s.io", "runtimeclasses"),
    ]
}

/// Authorizes a node's request. The error is the reason for the denial, and may be empty.
pub(super) fn decide(view: &View, node: &str, attributes: &Attributes<'_>) -> Result<(), String> {
    let Attributes::Resource(asked) = attributes else {
        return Err(String::new());
    };
    match (asked.group, asked.resource) {
        ("", "configmaps" | "secrets") => referenced(view, node, asked),
        ("", "persistentvolumeclaims" | "persistentvolumes") => mounted(view, node, asked),
        ("", "serviceaccounts") if asked.subresource == "token" => token(view, node, asked),
        ("", "nodes") => own_node(node, asked),
        ("", "pods") => pods(view, node, asked),
        ("coordination.k8s.io", "leases") => lease(node, asked),
        _ if node_rules().iter().any(|rule| rule.allows(attributes)) => Ok(()),
        _ => Err(String::new()),
    }
}

/// Restricts a permitted verb to the node's own Node and pods.
pub(super) fn restrict(
    view: &View,
    node: &str,
    asked: &ResourceAttributes<'_>,
) -> Result<(), Status> {
    let refuse = |why: String| Err(Status::forbidden(&asked.group_resource(), asked.name, why));
    match (asked.group, asked.resource, asked.verb) {
        ("", "nodes", "update" | "patch") if asked.name != node => refuse(format!(
            "node {node:?} is not allowed to modify node {:?}",
            asked.name
        )),
        ("", "pods", "update" | "patch" | "delete" | "create") => {
            // Let a request for a missing pod through, so that the handler returns 404.
            let key = ObjectKey::new(PODS, asked.namespace, asked.name);
            match view.object(&key) {
                Some(pod) if pod.attribute("spec.nodeName") != node => {
                    refuse(match (asked.subresource, asked.verb) {
                        ("eviction", _) => format!(
                            "node {node} can only evict pods with spec.nodeName set to itself"
                        ),
                        (_, "delete") => format!(
                            "node {node:?} can only delete pods with spec.nodeName set to itself"
                        ),
                        _ => format!(
                            "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
                        ),
                    })
                }
                _ => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Checks that a node creates only its own Node object.
pub(crate) fn check_created_node(user: &UserInfo, name: &str) -> Result<(), Status> {
    match name_of(user) {
        Some(node) if node != name => {
            let why = format!("node {node:?} is not allowed to modify node {name:?}");
            Err(Status::forbidden(&coracle_api::resources::NODES, name, why))
        }
        _ => Ok(()),
    }
}

/// A Lease that a node creates is its own. The authorizer cannot check this, because the name is in
/// the body.
pub(crate) fn check_created_lease(user: &UserInfo, name: &str) -> Result<(), Status> {
    match name_of(user) {
        Some(node) if node != name => Err(Status::forbidden(
            &coracle_api::resources::LEASES,
            name,
            FOREIGN_LEASE,
        )),
        _ => Ok(()),
    }
}

/// Checks that a node changes neither a pod's labels, which Services select on, nor the status of
/// its resource claims.
pub(crate) fn check_pod_status(user: &UserInfo, new: &Value, old: &Value) -> Result<(), Status> {
    let Some(node) = name_of(user) else {
        return Ok(());
    };
    let kept = [
        ("metadata", "labels", "labels through pod status"),
        // "statues" is misspelled in Kubernetes too.
        ("status", "resourceClaimStatuses", "resource claim statues"),
    ];
    for (part, field, what) in kept {
        if !same(&new[part][field], &old[part][field]) {
            let name = old["metadata"]["name"].as_str().unwrap_or_default();
            return Err(Status::forbidden(
                &PODS,
                name,
                format!("node {node:?} cannot update {what}"),
            ));
        }
    }
    Ok(())
}

fn own_node(node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    match (asked.subresource, asked.verb) {
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") if asked.name == node => Ok(()),
        ("", "get" | "list" | "watch") if asked.name.is_empty() => Err(format!(
            "node '{node}' cannot read all nodes, only its own Node object"
        )),
        ("", "get" | "list" | "watch") => Err(format!(
            "node '{node}' cannot read '{}', only its own Node object",
            asked.name
        )),
        _ => Err(String::new()),
    }
}

fn pods(view: &View, node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    match (asked.subresource, asked.verb) {
        ("", "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
        ("", "list" | "watch") if asked.node_name == node => Ok(()),
        ("", "list" | "watch") => {
            Err("can only list/watch pods with spec.nodeName field selector".into())
        }
        ("", "get") => match view.object(&ObjectKey::new(PODS, asked.namespace, asked.name)) {
            Some(pod) if pod.attribute("spec.nodeName") == node => Ok(()),
            _ => Err(unrelated(node)),
        },
        _ => Err(String::new()),
    }
}

fn lease(node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    if !matches!(asked.verb, "get" | "create" | "update" | "patch" | "delete")
        || !asked.subresource.is_empty()
    {
        return Err("can only get, create, update, patch, or delete a node lease".into());
    }
    if asked.namespace != LEASES {
        return Err(format!(
            "can only access leases in the {LEASES:?} system namespace"
        ));
    }
    // A create request has no name in its path, so there is none to compare.
    if asked.verb != "create" && asked.name != node {
        return Err(FOREIGN_LEASE.into());
    }
    Ok(())
}

/// Allows reading a ConfigMap or Secret only if a pod on the node refers to it.
fn referenced(view: &View, node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    if !matches!(asked.verb, "get" | "list" | "watch") {
        return Err("can only read resources of this type".into());
    }
    if !asked.subresource.is_empty() {
        return Err("cannot read subresource".into());
    }
    if asked.namespace.is_empty() {
        return Err("can only read namespaced object of this type".into());
    }
    if asked.name.is_empty() {
        return Err("No Object name found".into());
    }
    let mut pods = view
        .by_attribute(&PODS, "spec.nodeName", node)
        .into_iter()
        .flatten();
    let refers = |pod: &Object| {
        &*pod.key().namespace == asked.namespace && refers_to(pod, asked.resource, asked.name)
    };
    if pods.any(|pod| refers(pod)) {
        Ok(())
    } else {
        Err(unrelated(node))
    }
}

/// Allows reading a claim, or the volume bound to it, only if a pod on the node uses the claim.
fn mounted(view: &View, node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    if asked.verb != "get" || !asked.subresource.is_empty() {
        return Err("can only get individual resources of this type".into());
    }
    let claim = if asked.resource == "persistentvolumes" {
        view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", asked.name))
            .and_then(|volume| storage::claim_of(volume))
    } else {
        Some(ObjectKey::new(
            PERSISTENT_VOLUME_CLAIMS,
            asked.namespace,
            asked.name,
        ))
    };
    let mut used = view
        .indexed(&PODS, "spec.nodeName", node)
        .flat_map(|pod| storage::claims_of(pod));
    if used.any(|key| Some(key) == claim) {
        Ok(())
    } else {
        Err(unrelated(node))
    }
}

/// Allows a token request only if a pod on the node runs as that ServiceAccount.
fn token(view: &View, node: &str, asked: &ResourceAttributes<'_>) -> Result<(), String> {
    const ACCOUNT: Fields =
        Fields::Only(&[("spec", Fields::Only(&[("serviceAccountName", Fields::All)]))]);
    if asked.verb != "create" || asked.name.is_empty() {
        return Err("can only create tokens for individual service accounts".into());
    }
    let mut pods = view
        .by_attribute(&PODS, "spec.nodeName", node)
        .into_iter()
        .flatten();
    let runs_as = |pod: &Object| pod.fields(ACCOUNT)["spec"]["serviceAccountName"] == asked.name;
    let found = pods.any(|pod| &*pod.key().namespace == asked.namespace && runs_as(pod));
    if found { Ok(()) } else { Err(unrelated(node)) }
}

fn unrelated(node: &str) -> String {
    format!("no relationship found between node '{node}' and this object")
}

/// Returns whether a pod refers to a ConfigMap or Secret in a volume, in its environment, or as an
/// image pull secret.
fn refers_to(pod: &Object, resource: &str, name: &str) -> bool {
    const CONTAINER: Fields = Fields::Only(&[("env", Fields::All), ("envFrom", Fields::All)]);
    const SPEC: Fields = Fields::Only(&[(
        "spec",
        Fields::Only(&[
            ("volumes", Fields::All),
            ("imagePullSecrets", Fields::All),
            ("containers", CONTAINER),
            ("initContainers", CONTAINER),
            ("ephemeralContainers", CONTAINER),
        ]),
    )]);
    let value = pod.fields(SPEC);
    let spec = &value["spec"];
    let mut containers = ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|field| items(spec, field));
    let (volume, volume_name, key, from) = match resource {
        "secrets" => ("secret", "secretName", "secretKeyRef", "secretRef"),
        _ => ("configMap", "name", "configMapKeyRef", "configMapRef"),
    };
    let in_volume = |v: &Value| {
        v[volume][volume_name] == name
            || items(&v["projected"], "sources")
                .iter()
                .any(|source| source[volume]["name"] == name)
    };
    let in_container = |c: &Value| {
        items(c, "env")
            .iter()
            .any(|variable| variable["valueFrom"][key]["name"] == name)
            || items(c, "envFrom")
                .iter()
                .any(|source| source[from]["name"] == name)
    };
    items(spec, "volumes").iter().any(in_volume)
        || containers.any(in_container)
        || (resource == "secrets"
            && items(spec, "imagePullSecrets")
                .iter()
                .any(|secret| secret["name"] == name))
}
