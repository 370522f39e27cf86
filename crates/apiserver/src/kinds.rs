//! The built-in kinds: for each, what it adds to the machinery that is the same for all.
//!
//! One file a kind. A kind's file holds its defaults, its preparation and validation, its selectable fields and its columns;
//! nothing here reads a request's path or answers one.

mod config_map;
mod controller_revision;
mod deployment;
mod descriptions;
mod endpoint_slice;
mod endpoints;
mod event;
mod generic;
mod ingress;
mod ingress_class;
mod lease;
mod metrics;
mod namespace;
mod network_policy;
mod node;
pub(crate) mod pod;
mod priority_class;
mod replica_set;
mod role;
mod role_binding;
mod runtime_class;
mod scale;
mod secret;
mod service;
mod service_account;
pub(crate) mod table;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod value;

use std::sync::{Arc, LazyLock};

use coracle_api::GroupResource;

use crate::rules::Rules;

/// Builds rules at their first use, so that a start pays only for the kinds that it writes.
macro_rules! once {
    ($rules:expr) => {{
        static RULES: LazyLock<Arc<Rules>> = LazyLock::new(|| Arc::new($rules));
        LazyLock::force(&RULES)
    }};
}

/// The rules of a built-in resource, or of a subresource's body (`scales` of group `autoscaling`, `bindings` of the core group).
/// A resource that has no rules of its own gets [`Rules::plain`].
pub fn rules_of(resource: &GroupResource) -> &'static Arc<Rules> {
    match (&*resource.group, &*resource.resource) {
        ("", "configmaps") => once!(Rules::with(config_map::ConfigMapStrategy)),
        ("", "endpoints") => once!(Rules::with(endpoints::EndpointsStrategy)),
        ("", "events") => once!(Rules::with(event::EventStrategy::Core)),
        ("events.k8s.io", "events") => once!(Rules::with(event::EventStrategy::Events)),
        ("", "namespaces") => once!(Rules::with(namespace::NamespaceStrategy)),
        ("", "nodes") => once!(Rules::with(node::NodeStrategy)),
        ("", "pods") => once!(Rules::with(pod::PodStrategy)),
        ("", "secrets") => once!(Rules::with(secret::SecretStrategy)),
        ("", "serviceaccounts") => once!(Rules::with(service_account::ServiceAccountStrategy)),
        ("", "services") => once!(Rules::with(service::ServiceStrategy)),
        ("", "bindings") => once!(Rules::with(scale::BindingStrategy)),
        ("apps", "controllerrevisions") => once!(Rules::with(controller_revision::ControllerRevisionStrategy)),
        ("apps", "deployments") => once!(Rules::with(deployment::DeploymentStrategy)),
        ("apps", "replicasets") => once!(Rules::with(replica_set::ReplicaSetStrategy)),
        ("autoscaling", "scales") => once!(Rules::with(scale::ScaleStrategy)),
        ("coordination.k8s.io", "leases") => once!(lease::rules()),
        ("discovery.k8s.io", "endpointslices") => once!(Rules::with(endpoint_slice::EndpointSliceStrategy)),
        ("metrics.k8s.io", "nodes") => once!(Rules::with(metrics::NodeMetricsStrategy)),
        ("metrics.k8s.io", "pods") => once!(Rules::with(metrics::PodMetricsStrategy)),
        ("networking.k8s.io", "ingressclasses") => once!(Rules::with(ingress_class::IngressClassStrategy)),
        ("networking.k8s.io", "ingresses") => once!(Rules::with(ingress::IngressStrategy)),
        ("networking.k8s.io", "networkpolicies") => once!(Rules::with(network_policy::NetworkPolicyStrategy)),
        ("node.k8s.io", "runtimeclasses") => once!(Rules::with(runtime_class::RuntimeClassStrategy)),
        ("rbac.authorization.k8s.io", "clusterrolebindings") => {
            once!(Rules::with(role_binding::RoleBindingStrategy::ClusterRoleBinding))
        }
        ("rbac.authorization.k8s.io", "clusterroles") => once!(Rules::with(role::RoleStrategy::ClusterRole)),
        ("rbac.authorization.k8s.io", "rolebindings") => {
            once!(Rules::with(role_binding::RoleBindingStrategy::RoleBinding))
        }
        ("rbac.authorization.k8s.io", "roles") => once!(Rules::with(role::RoleStrategy::Role)),
        ("scheduling.k8s.io", "priorityclasses") => once!(Rules::with(priority_class::PriorityClassStrategy)),
        _ => once!(Rules::plain()),
    }
}
