//! The fields of a pod's spec that a node reads by type, under the names of `core/v1`.
//!
//! The complete types would decode every volume plugin and affinity, which took a third of this crate's build time.
//! Decoding skips all other fields.

#![expect(clippy::struct_field_names, reason = "Kubernetes names the fields")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Declares structs whose JSON has camel case names, and omits each field that has its default.
macro_rules! objects {
    ($($(#[$about:meta])* struct $name:ident { $($(#[$rule:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
        #[serde(rename_all = "camelCase")]
        pub(crate) struct $name {$(
            $(#[$rule])*
            #[serde(default, skip_serializing_if = "is_default")]
            pub(crate) $field: $type,
        )*}
    )*};
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

objects! {
    struct PodSpec {
        active_deadline_seconds: Option<i64>,
        containers: Vec<Container>,
        enable_service_links: Option<bool>,
        ephemeral_containers: Option<Vec<Container>>,
        hostname: Option<String>,
        image_pull_secrets: Option<Vec<LocalObjectReference>>,
        init_containers: Option<Vec<Container>>,
        node_name: Option<String>,
        priority: Option<i32>,
        readiness_gates: Option<Vec<PodReadinessGate>>,
        restart_policy: Option<String>,
        runtime_class_name: Option<String>,
        service_account_name: Option<String>,
        #[serde(rename = "setHostnameAsFQDN")]
        set_hostname_as_fqdn: Option<bool>,
        subdomain: Option<String>,
        termination_grace_period_seconds: Option<i64>,
        volumes: Option<Vec<Volume>>,
    }

    struct LocalObjectReference {
        name: String,
    }

    struct PodReadinessGate {
        condition_type: String,
    }

    /// A container of any role.
    struct Container {
        args: Option<Vec<String>>,
        command: Option<Vec<String>>,
        env: Option<Vec<EnvVar>>,
        env_from: Option<Vec<EnvFromSource>>,
        image: Option<String>,
        image_pull_policy: Option<String>,
        lifecycle: Option<Box<Lifecycle>>,
        liveness_probe: Option<Box<Probe>>,
        name: String,
        ports: Option<Vec<ContainerPort>>,
        readiness_probe: Option<Box<Probe>>,
        resources: Option<ResourceRequirements>,
        restart_policy: Option<String>,
        startup_probe: Option<Box<Probe>>,
        stdin: Option<bool>,
        stdin_once: Option<bool>,
        termination_message_path: Option<String>,
        termination_message_policy: Option<String>,
        tty: Option<bool>,
        volume_mounts: Option<Vec<VolumeMount>>,
        working_dir: Option<String>,
    }

    /// A container's status repeats all of these fields.
    struct ResourceRequirements {
        claims: Option<Value>,
        limits: Option<BTreeMap<String, QuantityText>>,
        requests: Option<BTreeMap<String, QuantityText>>,
    }

    struct ContainerPort {
        container_port: i32,
        #[serde(rename = "hostIP")]
        host_ip: Option<String>,
        host_port: Option<i32>,
        name: Option<String>,
        protocol: Option<String>,
    }

    struct VolumeMount {
        mount_path: String,
        mount_propagation: Option<String>,
        name: String,
        read_only: Option<bool>,
        sub_path: Option<String>,
        sub_path_expr: Option<String>,
    }

    struct EnvVar {
        name: String,
        value: Option<String>,
        value_from: Option<Box<EnvVarSource>>,
    }

    struct EnvVarSource {
        config_map_key_ref: Option<KeySelector>,
        field_ref: Option<ObjectFieldSelector>,
        resource_field_ref: Option<ResourceFieldSelector>,
        secret_key_ref: Option<KeySelector>,
    }

    struct EnvFromSource {
        config_map_ref: Option<EnvSource>,
        prefix: Option<String>,
        secret_ref: Option<EnvSource>,
    }

    /// All keys of a ConfigMap or a Secret.
    struct EnvSource {
        name: String,
        optional: Option<bool>,
    }

    /// One key of a ConfigMap or a Secret.
    struct KeySelector {
        key: String,
        name: String,
        optional: Option<bool>,
    }

    struct ObjectFieldSelector {
        field_path: String,
    }

    struct ResourceFieldSelector {
        container_name: Option<String>,
        divisor: Option<QuantityText>,
        resource: String,
    }

    struct Probe {
        exec: Option<ExecAction>,
        failure_threshold: Option<i32>,
        grpc: Option<GrpcAction>,
        http_get: Option<HttpGetAction>,
        initial_delay_seconds: Option<i32>,
        period_seconds: Option<i32>,
        success_threshold: Option<i32>,
        tcp_socket: Option<TcpSocketAction>,
        termination_grace_period_seconds: Option<i64>,
        timeout_seconds: Option<i32>,
    }

    struct Lifecycle {
        post_start: Option<LifecycleHandler>,
        pre_stop: Option<LifecycleHandler>,
    }

    struct LifecycleHandler {
        exec: Option<ExecAction>,
        http_get: Option<HttpGetAction>,
        sleep: Option<SleepAction>,
    }

    struct ExecAction {
        command: Option<Vec<String>>,
    }

    struct GrpcAction {
        port: i32,
        service: Option<String>,
    }

    struct HttpGetAction {
        host: Option<String>,
        http_headers: Option<Vec<HttpHeader>>,
        path: Option<String>,
        port: IntOrString,
        scheme: Option<String>,
    }

    struct HttpHeader {
        name: String,
        value: String,
    }

    struct SleepAction {
        seconds: i64,
    }

    struct TcpSocketAction {
        host: Option<String>,
        port: IntOrString,
    }

    struct Volume {
        config_map: Option<ConfigMapVolumeSource>,
        #[serde(rename = "downwardAPI")]
        downward_api: Option<DownwardApiVolumeSource>,
        empty_dir: Option<EmptyDirVolumeSource>,
        ephemeral: Option<Present>,
        host_path: Option<HostPathVolumeSource>,
        image: Option<ImageVolumeSource>,
        name: String,
        persistent_volume_claim: Option<Present>,
        projected: Option<ProjectedVolumeSource>,
        secret: Option<SecretVolumeSource>,
    }

    /// An object whose fields another module reads from the pod's JSON.
    struct Present {}

    struct ConfigMapVolumeSource {
        default_mode: Option<i32>,
        items: Option<Vec<KeyToPath>>,
        name: String,
        optional: Option<bool>,
    }

    struct SecretVolumeSource {
        default_mode: Option<i32>,
        items: Option<Vec<KeyToPath>>,
        optional: Option<bool>,
        secret_name: Option<String>,
    }

    struct KeyToPath {
        key: String,
        mode: Option<i32>,
        path: String,
    }

    struct DownwardApiVolumeSource {
        default_mode: Option<i32>,
        items: Option<Vec<DownwardApiVolumeFile>>,
    }

    struct DownwardApiVolumeFile {
        field_ref: Option<ObjectFieldSelector>,
        mode: Option<i32>,
        path: String,
        resource_field_ref: Option<ResourceFieldSelector>,
    }

    struct EmptyDirVolumeSource {
        medium: Option<String>,
        size_limit: Option<QuantityText>,
    }

    struct HostPathVolumeSource {
        path: String,
        r#type: Option<String>,
    }

    struct ImageVolumeSource {
        pull_policy: Option<String>,
        reference: Option<String>,
    }

    struct ProjectedVolumeSource {
        default_mode: Option<i32>,
        sources: Option<Vec<VolumeProjection>>,
    }

    struct VolumeProjection {
        config_map: Option<KeyProjection>,
        #[serde(rename = "downwardAPI")]
        downward_api: Option<DownwardApiProjection>,
        secret: Option<KeyProjection>,
        service_account_token: Option<ServiceAccountTokenProjection>,
    }

    /// The keys of a ConfigMap or a Secret in a projected volume.
    struct KeyProjection {
        items: Option<Vec<KeyToPath>>,
        name: String,
        optional: Option<bool>,
    }

    struct DownwardApiProjection {
        items: Option<Vec<DownwardApiVolumeFile>>,
    }

    struct ServiceAccountTokenProjection {
        audience: Option<String>,
        expiration_seconds: Option<i64>,
        path: String,
    }
}

impl PodSpec {
    /// Decodes a pod's `spec`. A null counts as an absent field, as in Go.
    pub(crate) fn decode(spec: &Value) -> serde_json::Result<Self> {
        // Stored pods seldom hold a null, so only a failure pays for the copy.
        Self::deserialize(spec).or_else(|_| Self::deserialize(&without_nulls(spec)))
    }
}

/// The API server has bounded the depth of `value`.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(fields) => {
            let present = fields.iter().filter(|(_, value)| !value.is_null());
            present.map(|(name, value)| (name.clone(), without_nulls(value))).collect()
        }
        other => other.clone(),
    }
}

/// A port's number or name.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(untagged)]
pub(crate) enum IntOrString {
    Int(i32),
    String(String),
}

impl Default for IntOrString {
    fn default() -> Self {
        Self::Int(0)
    }
}

/// A quantity as its author wrote it. JSON may hold a number instead of a string.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(from = "Value")]
pub(crate) struct QuantityText(pub(crate) String);

impl From<Value> for QuantityText {
    fn from(value: Value) -> Self {
        match value {
            Value::String(text) => Self(text),
            number => Self(number.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::schema::{Schema, Shape};
    use serde_json::json;

    use super::*;

    /// A value with every field that Kubernetes' schema has, none of them empty.
    fn filled(schema: &Schema, shape: &Shape) -> Value {
        match shape {
            Shape::Object(id) => {
                let fields = schema.get(*id).fields.values();
                fields.map(|field| (field.name.clone(), filled(schema, &field.shape))).collect()
            }
            Shape::List(item) => json!([filled(schema, item)]),
            Shape::Map(item) => json!({"key": filled(schema, item)}),
            Shape::Integer { bits: 64 } => json!(i64::MAX),
            Shape::Integer { .. } | Shape::IntOrString | Shape::Quantity => json!(1),
            Shape::Boolean => json!(true),
            _ => json!("text"),
        }
    }

    fn full_spec() -> PodSpec {
        let schema = Schema::builtin();
        let shape = Shape::Object(schema.find("io.k8s.api.core.v1.PodSpec").unwrap());
        PodSpec::deserialize(&filled(&schema, &shape)).unwrap()
    }

    #[test]
    fn every_field_has_its_name_and_type_from_kubernetes() {
        let spec = format!("{:#?}", full_spec());
        let is_default = |line: &&str| ["None,", "\"\",", " 0,", "[],"].iter().any(|end| line.ends_with(end));
        assert_eq!(spec.lines().filter(is_default).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn a_null_is_an_absent_field() {
        let spec = |mount: Value| PodSpec::decode(&json!({"containers": [{"volumeMounts": [mount]}]})).unwrap();
        assert_eq!(spec(json!({"name": "data", "mountPath": null})), spec(json!({"name": "data"})));
    }

    #[test]
    fn a_container_survives_its_json_which_omits_absent_fields() {
        let container = full_spec().containers.remove(0);
        assert_eq!(Container::deserialize(&json!(container)).unwrap(), container);
        assert_eq!(json!(Container { name: "web".into(), ..Container::default() }), json!({"name": "web"}));
    }
}
