//! The pods and ports that a Service selects, for Endpoints and EndpointSlices alike.

use coracle_api::resources::{ENDPOINT_SLICE, ENDPOINT_SLICES, SERVICES};
use coracle_api::typed::{SERVICE_NAME_LABEL, Service, ServicePort};
use coracle_api::workload::pod::is_sidecar;
use coracle_api::{Gvk, LabelSelector, Object, ObjectKey};
use coracle_base::Rng;
use coracle_store::View;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::object::{controller_reference, label};
use crate::pod::{Container, Pod, PodEntry};
use crate::{Action, PodIndex};

/// The label that names the controller that manages an EndpointSlice.
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

/// A Service's parsed selector. The view caches it, because every pod change needs it.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct ServiceSelector(LabelSelector);

impl From<Value> for ServiceSelector {
    fn from(service: Value) -> Self {
        let selector = Service(&service).pod_selector();
        Self(selector.unwrap_or_else(LabelSelector::nothing))
    }
}

/// Returns the Services in the pod's namespace that select it.
pub(crate) fn services_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let labels = &pod.metadata().labels;
    if labels.is_empty() {
        return Vec::new();
    }
    view.list(&SERVICES, Some(&pod.key().namespace))
        .filter(|service| {
            view.decode::<ServiceSelector>(service)
                .is_some_and(|selector| selector.0.matches(labels))
        })
        .map(|service| service.key().clone())
        .collect()
}

/// Returns the selected pods that have an address and have not terminated, in name order.
pub(crate) fn pods(index: &PodIndex, namespace: &str, selector: &LabelSelector) -> Vec<PodEntry> {
    let mut pods = index.selected(namespace, selector);
    pods.retain(|entry| !entry.pod.is_terminal() && !entry.pod.status.pod_ip.is_empty());
    pods
}

/// Resolves the Service's ports for a pod. A named target port that the pod does not have is
/// omitted.
pub(crate) fn ports(service: Service<'_>, pod: &Pod) -> Vec<Value> {
    service
        .spec()
        .ports()
        .filter_map(|port| resolve(port, pod))
        .collect()
}

fn resolve(port: ServicePort<'_>, pod: &Pod) -> Option<Value> {
    let protocol = port.protocol_or_tcp();
    let number = match port.target_port() {
        Value::String(name) => named_port(pod, name, protocol)?,
        Value::Number(number) if number.as_i64() != Some(0) => number.as_i64()?,
        _ => port.port(),
    };
    let mut resolved = json!({"name": port.name(), "port": number, "protocol": protocol});
    if let Some(protocol) = port.app_protocol() {
        resolved["appProtocol"] = protocol.into();
    }
    Some(resolved)
}

fn named_port(pod: &Pod, name: &str, protocol: &str) -> Option<i64> {
    let sidecar = |container: &&Container| is_sidecar(&container.restart_policy);
    let containers = pod
        .spec
        .init_containers
        .iter()
        .filter(sidecar)
        .chain(&pod.spec.containers);
    let mut ports = containers.flat_map(|container| &container.ports);
    let matches = |port: &&crate::pod::ContainerPort| {
        port.name == name
            && (port.protocol == protocol || (port.protocol.is_empty() && protocol == "TCP"))
    };
    ports.find(matches).map(|port| port.number)
}

/// `targetRef` of an endpoint.
pub(crate) fn target_reference(entry: &PodEntry) -> Value {
    let key = entry.object.key();
    json!({
        "kind": "Pod",
        "namespace": &*key.namespace,
        "name": &*key.name,
        "uid": entry.uid().map(coracle_api::Uid::as_str),
    })
}

/// Returns the pod's hostname if its subdomain is this Service.
pub(crate) fn hostname<'a>(service: &Object, pod: &'a Pod) -> Option<&'a str> {
    let named = !pod.spec.hostname.is_empty() && pod.spec.subdomain == *service.key().name;
    named.then_some(pod.spec.hostname.as_str())
}

/// Returns the name of a slice's Service, if `manager` manages the slice.
pub(crate) fn service_name<'a>(slice: &'a Object, manager: &str) -> Option<&'a str> {
    let name = slice.metadata().labels.get(SERVICE_NAME_LABEL)?;
    (label(slice, MANAGED_BY) == manager).then_some(name)
}

/// The labels of the slices of a Service or of Endpoints.
pub(crate) fn slice_labels(owner: &Object, manager: &str) -> Value {
    let mut labels = json!(owner.metadata().labels);
    labels[SERVICE_NAME_LABEL] = (*owner.key().name).into();
    labels[MANAGED_BY] = manager.into();
    labels
}

/// The merge patch that gives an object exactly the `desired` labels; empty if it has them.
pub(crate) fn label_patch(object: &Object, desired: &Value) -> Map<String, Value> {
    let current = &object.metadata().labels;
    let changed = desired
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| current.get(*name).map(String::as_str) != value.as_str())
        .map(|(name, value)| (name.clone(), value.clone()));
    let removed = current
        .keys()
        .filter(|name| desired.get(name.as_str()).is_none())
        .map(|name| (name.clone(), Value::Null));
    changed.chain(removed).collect()
}

/// Creates an EndpointSlice. `slice` has all fields but the kind and the metadata.
pub(crate) fn create_slice(
    owner: &Object,
    gvk: &Gvk,
    labels: Value,
    mut slice: Value,
    rng: &mut Rng,
) -> Action {
    let ObjectKey {
        namespace,
        name: service,
        ..
    } = owner.key();
    let name = format!("{service}-{}", rng.name_suffix(5));
    slice["kind"] = "EndpointSlice".into();
    slice["apiVersion"] = ENDPOINT_SLICE.api_version().into();
    slice["metadata"] = json!({
        "name": name, "generateName": format!("{service}-"), "namespace": &**namespace, "labels": labels,
        "ownerReferences": [controller_reference(owner, gvk)],
    });
    Action::Create {
        key: ObjectKey::new(ENDPOINT_SLICES, namespace, &name),
        object: slice,
    }
}
