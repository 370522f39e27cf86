//! The rules that each built-in kind adds to the common machinery.
//!
//! Each kind's module returns its [`Rules`], including a strategy if the kind needs custom logic.
//! Nothing here parses request paths or builds responses.

mod addresses;
mod admission_policy;
mod api_service;
mod autoscaler;
mod config_map;
mod controller_revision;
mod cron_job;
mod csi;
mod custom_resource_definition;
mod daemon_set;
mod deployment;
mod device;
mod disruption_budget;
mod endpoint_slice;
mod endpoints;
mod escalation;
mod event;
mod flow_control;
mod ingress;
mod ingress_class;
mod job;
mod lease;
mod limit_range;
mod metrics;
mod namespace;
mod network_policy;
mod node;
mod persistent_volume;
mod persistent_volume_claim;
mod pod;
mod pod_template;
mod priority_class;
mod replica_set;
mod replication_controller;
mod resource_quota;
mod role;
mod role_binding;
mod runtime_class;
mod scale;
mod secret;
mod service;
mod service_account;
mod signing_request;
mod stateful_set;
mod storage_class;
mod webhook_configuration;
mod workload;

use std::sync::{Arc, LazyLock};

use coracle_api::GroupResource;

pub use self::custom_resource_definition::begin_deletion;
pub use self::pod::{add_topology, lacks_default_account, status_check_reads_spec};
pub use self::service::ADDRESSES;
pub use self::signing_request::request_der;
use crate::rules::Rules;

/// Builds rules on first use, so that startup pays only for the kinds that it writes.
macro_rules! once {
    ($rules:expr) => {{
        static RULES: LazyLock<Arc<Rules>> = LazyLock::new(|| Arc::new($rules));
        LazyLock::force(&RULES)
    }};
}

/// The rules of a built-in resource, or of a subresource's body (`scales` of group `autoscaling`,
/// `bindings` of the core group). A resource that has no rules of its own gets [`Rules::plain`].
pub fn rules_of(resource: &GroupResource) -> &'static Arc<Rules> {
    match (&*resource.group, &*resource.resource) {
        ("", "configmaps") => once!(config_map::rules()),
        ("", "endpoints") => once!(endpoints::rules()),
        ("", "events") => once!(event::rules(event::EventStrategy::Core)),
        ("events.k8s.io", "events") => once!(event::rules(event::EventStrategy::Events)),
        ("", "namespaces") => once!(namespace::rules()),
        ("", "nodes") => once!(node::rules()),
        ("", "pods") => once!(pod::rules()),
        ("", "secrets") => once!(secret::rules()),
        ("", "serviceaccounts") => once!(service_account::rules()),
        ("", "services") => once!(service::rules()),
        ("", "bindings") => once!(scale::binding_rules()),
        ("apps", "controllerrevisions") => once!(controller_revision::rules()),
        ("apps", "deployments") => once!(deployment::rules()),
        ("apps", "daemonsets") => once!(daemon_set::rules()),
        ("apps", "statefulsets") => once!(stateful_set::rules()),
        ("", "replicationcontrollers") => once!(replication_controller::rules()),
        ("apps", "replicasets") => once!(replica_set::rules()),
        ("autoscaling", "scales") => once!(scale::rules()),
        ("admissionregistration.k8s.io", "mutatingadmissionpolicies") => {
            once!(admission_policy::mutating())
        }
        ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings") => {
            once!(admission_policy::mutating_binding())
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicies") => {
            once!(admission_policy::validating())
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicybindings") => {
            once!(admission_policy::validating_binding())
        }
        ("admissionregistration.k8s.io", "mutatingwebhookconfigurations") => {
            once!(webhook_configuration::mutating())
        }
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations") => {
            once!(webhook_configuration::validating())
        }
        ("apiregistration.k8s.io", "apiservices") => once!(api_service::rules()),
        ("apiextensions.k8s.io", "customresourcedefinitions") => {
            once!(custom_resource_definition::rules())
        }
        ("coordination.k8s.io", "leases") => once!(lease::rules()),
        ("discovery.k8s.io", "endpointslices") => once!(endpoint_slice::rules()),
        ("metrics.k8s.io", "nodes") => once!(metrics::node_rules()),
        ("metrics.k8s.io", "pods") => once!(metrics::pod_rules()),
        ("networking.k8s.io", "ingressclasses") => once!(ingress_class::rules()),
        ("networking.k8s.io", "ingresses") => once!(ingress::rules()),
        ("networking.k8s.io", "networkpolicies") => once!(network_policy::rules()),
        ("node.k8s.io", "runtimeclasses") => once!(runtime_class::rules()),
        ("rbac.authorization.k8s.io", "clusterrolebindings") => {
            once!(role_binding::rules(
                role_binding::RoleBindingStrategy::ClusterRoleBinding
            ))
        }
        ("rbac.authorization.k8s.io", "clusterroles") => {
            once!(role::rules(role::RoleStrategy::ClusterRole))
        }
        ("rbac.authorization.k8s.io", "rolebindings") => {
            once!(role_binding::rules(
                role_binding::RoleBindingStrategy::RoleBinding
            ))
        }
        ("rbac.authorization.k8s.io", "roles") => once!(role::rules(role::RoleStrategy::Role)),
        ("scheduling.k8s.io", "priorityclasses") => once!(priority_class::rules()),
        ("batch", "cronjobs") => once!(cron_job::rules()),
        ("batch", "jobs") => once!(job::rules()),
        ("", "podtemplates") => once!(pod_template::rules()),
        ("networking.k8s.io", "ipaddresses") => once!(addresses::ip_address()),
        ("networking.k8s.io", "servicecidrs") => once!(addresses::service_cidr()),
        ("flowcontrol.apiserver.k8s.io", "flowschemas") => once!(flow_control::flow_schema()),
        ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations") => {
            once!(flow_control::priority_level())
        }
        ("autoscaling", "horizontalpodautoscalers") => once!(autoscaler::rules()),
        ("policy", "poddisruptionbudgets") => once!(disruption_budget::rules()),
        ("", "limitranges") => once!(limit_range::rules()),
        ("", "resourcequotas") => once!(resource_quota::rules()),
        ("", "persistentvolumeclaims") => once!(persistent_volume_claim::rules()),
        ("", "persistentvolumes") => once!(persistent_volume::rules()),
        ("storage.k8s.io", "csidrivers") => once!(csi::driver()),
        ("storage.k8s.io", "csinodes") => once!(csi::node()),
        ("storage.k8s.io", "csistoragecapacities") => once!(csi::storage_capacity()),
        ("storage.k8s.io", "volumeattachments") => once!(csi::volume_attachment()),
        ("storage.k8s.io", "storageclasses") => once!(storage_class::rules()),
        ("storage.k8s.io", "volumeattributesclasses") => {
            once!(storage_class::volume_attributes_class())
        }
        ("certificates.k8s.io", "certificatesigningrequests") => once!(signing_request::rules()),
        ("resource.k8s.io", "deviceclasses") => once!(device::class()),
        ("resource.k8s.io", "resourceclaims") => once!(device::claim::rules()),
        ("resource.k8s.io", "resourceclaimtemplates") => once!(device::claim::template()),
        ("resource.k8s.io", "resourceslices") => once!(device::slice::rules()),
        _ => once!(Rules::plain()),
    }
}
