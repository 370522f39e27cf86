//! Kubernetes' descriptions of its types, from the schemas of k8s-openapi.

use schemars::SchemaGenerator;
use serde_json::{Map, Value};

/// Returns the schemas of the served kinds and of all types that they contain, by full name.
fn schemas() -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    macro_rules! add {
        ($($($module:ident)::+ => $($kind:ident),+;)+) => {$({
            use k8s_openapi::$($module)::+ as version;
            $(generator.subschema_for::<version::$kind>();)+
        })+};
    }
    add! {
        api::admissionregistration::v1 => MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding,
            MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
            ValidatingWebhookConfiguration;
        api::apps::v1 => ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet;
        api::authentication::v1 => SelfSubjectReview, TokenRequest, TokenReview;
        api::authorization::v1 => LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview,
            SubjectAccessReview;
        api::autoscaling::v1 => HorizontalPodAutoscaler, Scale;
        api::autoscaling::v2 => HorizontalPodAutoscaler;
        api::batch::v1 => CronJob, Job;
        api::certificates::v1 => CertificateSigningRequest;
        api::coordination::v1 => Lease;
        api::core::v1 => Binding, ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume,
            PersistentVolumeClaim, Pod, PodTemplate, ReplicationController, ResourceQuota, Secret, Service,
            ServiceAccount;
        api::discovery::v1 => EndpointSlice;
        api::events::v1 => Event;
        api::flowcontrol::v1 => FlowSchema, PriorityLevelConfiguration;
        api::networking::v1 => IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR;
        api::node::v1 => RuntimeClass;
        api::policy::v1 => Eviction, PodDisruptionBudget;
        api::rbac::v1 => ClusterRole, ClusterRoleBinding, Role, RoleBinding;
        api::resource::v1 => DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice;
        api::scheduling::v1 => PriorityClass;
        api::storage::v1 => CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
            VolumeAttributesClass;
        apiextensions_apiserver::pkg::apis::apiextensions::v1 => CustomResourceDefinition;
        apimachinery::pkg::apis::meta::v1 => APIResourceList, DeleteOptions, Patch, Status;
        kube_aggregator::pkg::apis::apiregistration::v1 => APIService;
    }
    generator.take_definitions(false)
}

/// Returns the descriptions in the format of a `DescriptionTable`. The text is under a megabyte.
pub(crate) fn text() -> String {
    let mut text = String::new();
    for (name, schema) in schemas() {
        let fields = schema["properties"].as_object().into_iter().flatten();
        for (field, schema) in fields
            .map(|(field, schema)| (field.as_str(), schema))
            .chain([("", &schema)])
        {
            if let Some(description) = schema["description"].as_str() {
                text.extend([
                    &name,
                    "\t",
                    field,
                    "\t",
                    &description.replace('\\', r"\\").replace('\n', r"\n"),
                    "\n",
                ]);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use coracle_api::openapi::DescriptionTable;

    use super::*;

    #[test]
    fn every_served_kind_of_kubernetes_has_a_schema() {
        let schemas = schemas();
        for resource in coracle_api::Registry::builtin().resources() {
            let group = &resource.gvk.group_version.group;
            let version = &resource.gvk.group_version.version;
            let end = format!(
                "{}.{version}.{}",
                group.split('.').next().unwrap(),
                resource.gvk.kind
            );
            assert!(
                group.starts_with("metrics") || schemas.keys().any(|name| name.ends_with(&end)),
                "{end}"
            );
        }
    }

    #[test]
    fn types_and_fields_have_kubernetes_descriptions() {
        let text = text();
        let table = DescriptionTable::of(&text);
        let pod = table.find("io.k8s.api.core.v1.Pod", None).unwrap();
        assert!(
            pod.starts_with("Pod is a collection of containers"),
            "{pod}"
        );
        let selector = table
            .find("io.k8s.api.core.v1.PodSpec", Some("nodeSelector"))
            .unwrap();
        assert!(
            selector.starts_with("NodeSelector is a selector which must be true"),
            "{selector}"
        );
        // Covers a multi-line description, one with quotes, and a property named like a schema
        // keyword.
        assert!(
            table
                .find("io.k8s.apimachinery.pkg.api.resource.Quantity", None)
                .unwrap()
                .contains("\n\n")
        );
        let ports = table
            .find("io.k8s.api.core.v1.Container", Some("ports"))
            .unwrap();
        assert!(
            ports.contains(r#"the default "0.0.0.0" address"#),
            "{ports}"
        );
        let schema = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceColumnDefinition";
        assert!(
            table
                .find(schema, Some("description"))
                .unwrap()
                .contains("human readable")
        );
    }
}
