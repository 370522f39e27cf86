//! The node authorizer. A node may report on itself and its pods, and read the objects that its
//! pods reference.
//!
//! Sources: Kubernetes' node authorizer, and its admission plugin `NodeRestriction` for the node's
//! own objects.

use std::sync::LazyLock;

use coracle_api::json::items;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS};
use coracle_api::typed::Pod;
use coracle_api::{Fields, Object, ObjectKey, Status, UserInfo, storage};
use coracle_store::View;
use serde_json::Value;

use super::rule::PolicyRule;
use super::{Attributes, ResourceAttributes};
use crate::validation::field::same;

/// The namespace that holds node leases.
const LEASES: &str = "kube-node-lease";
const FOREIGN_LEASE: &str = "can only access node lease with the same name as the requesting node";

/// The reason why the node authorizer does not allow a request, in Kubernetes' wording.
#[derive(Debug, thiserror::Error)]
pub(super) enum Denial {
    #[error("")]
    NoOpinion,
    #[error("node '{node}' cannot read all nodes, only its own Node object")]
    AllNodes { node: String },
    #[error("node '{node}' cannot read '{other}', only its own Node object")]
    OtherNode { node: String, other: String },
    #[error("can only list/watch pods with spec.nodeName field selector")]
    PodsWithoutSelector,
    #[error("can only get, create, update, patch, or delete a node lease")]
    LeaseVerb,
    #[error("can only access leases in the {LEASES:?} system namespace")]
    LeaseNamespace,
    #[error("{FOREIGN_LEASE}")]
    OtherLease,
    #[error("can only read resources of this type")]
    ReadOnly,
    #[error("cannot read subresource")]
    Subresource,
    #[error("can only read namespaced object of this type")]
    MissingNamespace,
    #[error("No Object name found")]
    MissingName,
    #[error("can only get individual resources of this type")]
    GetOnly,
    #[error("can only create tokens for individual service accounts")]
    TokenRequest,
    #[error("no relationship found between node '{node}' and this object")]
    Unrelated { node: String },
}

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

/// Authorizes a node's request.
pub(super) fn decide(view: &View, node: &str, attributes: &Attributes<'_>) -> Result<(), Denial> {
    let Attributes::Resource(request) = attributes else {
        return Err(Denial::NoOpinion);
    };
    match (request.group, request.resource) {
        ("", "configmaps" | "secrets") => authorize_referenced(view, node, request),
        ("", "persistentvolumeclaims" | "persistentvolumes") => {
            authorize_mounted(view, node, request)
        }
        ("", "serviceaccounts") if request.subresource == "token" => token(view, node, request),
        ("", "nodes") => authorize_node(node, request),
        ("", "pods") => pods(view, node, request),
        ("coordination.k8s.io", "leases") => lease(node, request),
        _ if node_rules().iter().any(|rule| rule.allows(attributes)) => Ok(()),
        _ => Err(Denial::NoOpinion),
    }
}

/// Restricts a permitted verb to the node's own Node and pods.
pub(super) fn restrict(
    view: &View,
    node: &str,
    request: &ResourceAttributes<'_>,
) -> Result<(), Status> {
    let deny = |message: String| {
        Err(Status::forbidden(
            &request.group_resource(),
            request.name,
            message,
        ))
    };
    match (request.group, request.resource, request.verb) {
        ("", "nodes", "update" | "patch") if request.name != node => deny(format!(
            "node {node:?} is not allowed to modify node {:?}",
            request.name
        )),
        ("", "pods", "update" | "patch" | "delete" | "create") => {
            // Let a request for a missing pod through, so that the handler returns 404.
            let key = ObjectKey::new(PODS, request.namespace, request.name);
            match view.object(&key) {
                Some(pod) if pod.attribute("spec.nodeName") != node => {
                    deny(match (request.subresource, request.verb) {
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
            let message = format!("node {node:?} is not allowed to modify node {name:?}");
            Err(Status::forbidden(
                &coracle_api::resources::NODES,
                name,
                message,
            ))
        }
        _ => Ok(()),
    }
}

/// Checks that a node creates only its own Lease. The authorizer cannot check this, because the
/// name is in the body.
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
/// its resource claims, nor a terminal phase.
pub(crate) fn check_pod_status(user: &UserInfo, new: &Value, old: &Value) -> Result<(), Status> {
    let Some(node) = name_of(user) else {
        return Ok(());
    };
    let retained = [
        ("metadata", "labels", "labels through pod status"),
        // "statues" is misspelled in Kubernetes too.
        ("status", "resourceClaimStatuses", "resource claim statues"),
    ];
    let name = Pod(old).metadata().name();
    for (part, field, what) in retained {
        if !same(&new[part][field], &old[part][field]) {
            return Err(Status::forbidden(
                &PODS,
                name,
                format!("node {node:?} cannot update {what}"),
            ));
        }
    }
    // A node must not revive a terminal pod. A controller may have failed and replaced the pod
    // while this report was on its way. Kubernetes leaves this rule to the kubelet, which suffices
    // because that patches just the fields that it has changed. Coracle's agent sends its whole
    // status, so the server has to check.
    if Pod(old).is_terminal() && Pod(new).status().phase() != Pod(old).status().phase() {
        let reason = format!("node {node:?} cannot change a terminal phase");
        return Err(Status::conflict(&PODS, name, reason));
    }
    Ok(())
}

fn authorize_node(node: &str, request: &ResourceAttributes<'_>) -> Result<(), Denial> {
    match (request.subresource, request.verb) {
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") if request.name == node => Ok(()),
        ("", "get" | "list" | "watch") if request.name.is_empty() => Err(Denial::AllNodes {
            node: node.to_owned(),
        }),
        ("", "get" | "list" | "watch") => Err(Denial::OtherNode {
            node: node.to_owned(),
            other: request.name.to_owned(),
        }),
        _ => Err(Denial::NoOpinion),
    }
}

fn pods(view: &View, node: &str, request: &ResourceAttributes<'_>) -> Result<(), Denial> {
    match (request.subresource, request.verb) {
        ("", "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
        ("", "list" | "watch") if request.node_name == node => Ok(()),
        ("", "list" | "watch") => Err(Denial::PodsWithoutSelector),
        ("", "get") => match view.object(&ObjectKey::new(PODS, request.namespace, request.name)) {
            Some(pod) if pod.attribute("spec.nodeName") == node => Ok(()),
            _ => Err(unrelated(node)),
        },
        _ => Err(Denial::NoOpinion),
    }
}

fn lease(node: &str, request: &ResourceAttributes<'_>) -> Result<(), Denial> {
    if !matches!(
        request.verb,
        "get" | "create" | "update" | "patch" | "delete"
    ) || !request.subresource.is_empty()
    {
        return Err(Denial::LeaseVerb);
    }
    if request.namespace != LEASES {
        return Err(Denial::LeaseNamespace);
    }
    // A create request has no name in its path, so there is none to compare.
    if request.verb != "create" && request.name != node {
        return Err(Denial::OtherLease);
    }
    Ok(())
}

/// Allows reading a ConfigMap or Secret only if a pod on the node refers to it.
fn authorize_referenced(
    view: &View,
    node: &str,
    request: &ResourceAttributes<'_>,
) -> Result<(), Denial> {
    if !matches!(request.verb, "get" | "list" | "watch") {
        return Err(Denial::ReadOnly);
    }
    if !request.subresource.is_empty() {
        return Err(Denial::Subresource);
    }
    if request.namespace.is_empty() {
        return Err(Denial::MissingNamespace);
    }
    if request.name.is_empty() {
        return Err(Denial::MissingName);
    }
    let mut pods = view
        .by_attribute(&PODS, "spec.nodeName", node)
        .into_iter()
        .flatten();
    let refers = |pod: &Object| {
        &*pod.key().namespace == request.namespace && refers_to(pod, request.resource, request.name)
    };
    if pods.any(|pod| refers(pod)) {
        Ok(())
    } else {
        Err(unrelated(node))
    }
}

/// Allows reading a claim, or the volume bound to it, only if a pod on the node uses the claim.
fn authorize_mounted(
    view: &View,
    node: &str,
    request: &ResourceAttributes<'_>,
) -> Result<(), Denial> {
    if request.verb != "get" || !request.subresource.is_empty() {
        return Err(Denial::GetOnly);
    }
    let claim = if request.resource == "persistentvolumes" {
        view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", request.name))
            .and_then(|volume| storage::claim_of(volume))
    } else {
        Some(ObjectKey::new(
            PERSISTENT_VOLUME_CLAIMS,
            request.namespace,
            request.name,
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
fn token(view: &View, node: &str, request: &ResourceAttributes<'_>) -> Result<(), Denial> {
    const ACCOUNT: Fields =
        Fields::Only(&[("spec", Fields::Only(&[("serviceAccountName", Fields::All)]))]);
    if request.verb != "create" || request.name.is_empty() {
        return Err(Denial::TokenRequest);
    }
    let mut pods = view
        .by_attribute(&PODS, "spec.nodeName", node)
        .into_iter()
        .flatten();
    let runs_as = |pod: &Object| pod.fields(ACCOUNT)["spec"]["serviceAccountName"] == request.name;
    let found = pods.any(|pod| &*pod.key().namespace == request.namespace && runs_as(pod));
    if found { Ok(()) } else { Err(unrelated(node)) }
}

fn unrelated(node: &str) -> Denial {
    Denial::Unrelated {
        node: node.to_owned(),
    }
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
