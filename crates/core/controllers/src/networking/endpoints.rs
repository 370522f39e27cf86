//! Endpoints, for clients that predate EndpointSlices: one object per Service, with at most a
//! thousand addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{ENDPOINTS, ENDPOINTS_KIND, PODS, SERVICES};
use coracle_api::typed::{Endpoints, Service};
use coracle_api::well_known::{ENDPOINTS_MANAGED_BY_LABEL, HEADLESS_LABEL};
use coracle_api::{Object, ObjectKey};
use coracle_base::OrderBy as _;
use coracle_store::View;
use serde_json::{Value, json};

use crate::networking::service::{self, hostname, services_of_pod, target_reference};
use crate::object::{delete, patch, read, warning};
use crate::pod::PodEntry;
use crate::{Action, Context, Controller, Failure, Outcome, Verb, Watch};

/// The maximum number of addresses in an Endpoints object, as in Kubernetes.
const ADDRESSES_MAX: usize = 1000;
/// The minimum pause between two reconciles of a Service, per selected pod.
const REST_PER_POD: Duration = Duration::from_micros(5);
/// The additional pause per address beyond `ADDRESSES_FEW`. A change to one pod rewrites the whole
/// object, so changes to a large one are batched.
const REST_PER_ADDRESS: Duration = Duration::from_millis(1);
const ADDRESSES_FEW: usize = 100;
const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const LAST_CHANGE: &str = "endpoints.kubernetes.io/last-change-trigger-time";

#[derive(Debug, Default)]
pub(crate) struct EndpointsController;

impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        "endpoint-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(SERVICES),
            Watch::of_metadata(PODS, services_of_pod),
            Watch::of(ENDPOINTS, service_of_endpoints),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let endpoints = ObjectKey::new(ENDPOINTS, &key.namespace, &key.name);
        let current = read(context.view, &endpoints);
        let service = read(context.view, key).filter(|(object, _)| !object.is_terminating());
        let Some((object, value)) = service else {
            // User-managed Endpoints are kept even without a Service.
            let ours = current.filter(|(object, _)| is_ours(object));
            return ours
                .map(|(object, _)| delete(&object, None))
                .into_iter()
                .collect::<Vec<_>>()
                .into();
        };
        let Some(selector) = Service(&value).pod_selector() else {
            return Outcome::default();
        };
        let pods = service::pods(context.pods, &key.namespace, &selector);
        let many = pods.len().min(ADDRESSES_MAX).saturating_sub(ADDRESSES_FEW);
        let rest = REST_PER_POD * pods.len() as u32 + REST_PER_ADDRESS * many as u32;
        let (subsets, truncated) = subsets(&object, Service(&value), &pods);
        let labels = labels(&object, Service(&value));
        let now = context.now.wall.rfc3339();
        let action = match current {
            None => Some(create(endpoints, &labels, &subsets, truncated, &now)),
            Some((current, value)) => update(
                &current,
                Endpoints(&value),
                &labels,
                &subsets,
                truncated,
                &now,
            ),
        };
        Outcome {
            actions: action.into_iter().collect(),
            requeue_after: None,
            rest,
        }
    }

    fn report(&self, service: &Object, failure: &Failure) -> Option<Action> {
        let (reason, what) = match failure.verb {
            Verb::Create => ("FailedToCreateEndpoint", "create endpoint for service"),
            Verb::Patch => ("FailedToUpdateEndpoint", "update endpoint"),
            _ => return failure.warning(service),
        };
        let ObjectKey {
            namespace, name, ..
        } = service.key();
        let message = &failure.status.message;
        Some(warning(
            service,
            reason,
            format!("Failed to {what} {namespace}/{name}: {message}"),
        ))
    }
}

fn is_ours(endpoints: &Object) -> bool {
    endpoints
        .metadata()
        .labels
        .get(ENDPOINTS_MANAGED_BY_LABEL)
        .is_some_and(|manager| manager == MANAGER)
}

fn service_of_endpoints(_: &View, endpoints: &Object) -> Vec<ObjectKey> {
    vec![ObjectKey::new(
        SERVICES,
        &endpoints.key().namespace,
        &endpoints.key().name,
    )]
}

fn labels(service: &Object, value: Service<'_>) -> Value {
    let mut labels = json!(service.metadata().labels);
    labels[ENDPOINTS_MANAGED_BY_LABEL] = MANAGER.into();
    if value.is_headless() {
        labels[HEADLESS_LABEL] = "".into();
    }
    labels
}

fn create(key: ObjectKey, labels: &Value, subsets: &[Value], truncated: bool, now: &str) -> Action {
    let mut annotations = json!({LAST_CHANGE: now});
    if truncated {
        annotations[OVER_CAPACITY] = "truncated".into();
    }
    let mut object = json!({
        "kind": "Endpoints",
        "apiVersion": ENDPOINTS_KIND.api_version(),
        "metadata": {"name": &*key.name, "namespace": &*key.namespace, "labels": labels, "annotations": annotations},
    });
    if !subsets.is_empty() {
        object["subsets"] = subsets.into();
    }
    Action::Create { key, object }
}

fn update(
    current: &Object,
    value: Endpoints<'_>,
    labels: &Value,
    subsets: &[Value],
    truncated: bool,
    now: &str,
) -> Option<Action> {
    let capacity = truncated.then_some("truncated");
    let changed = service::label_patch(current, labels);
    let same = value.subsets().json() == subsets
        && changed.is_empty()
        && value.metadata().annotations().get(OVER_CAPACITY) == capacity;
    if same {
        return None;
    }
    let metadata =
        json!({"labels": changed, "annotations": {LAST_CHANGE: now, OVER_CAPACITY: capacity}});
    let subsets = if subsets.is_empty() {
        Value::Null
    } else {
        subsets.into()
    };
    Some(patch(
        current,
        None,
        json!({"metadata": metadata, "subsets": subsets}),
    ))
}

/// The addresses that have the same ports.
#[derive(Default)]
struct Group {
    ports: Vec<Value>,
    ready: Vec<Value>,
    unready: Vec<Value>,
}

/// Groups addresses by their ports, separating ready from unready ones. If there are too many, the
/// ready ones are kept. Also returns whether the list was truncated.
fn subsets(service: &Object, value: Service<'_>, pods: &[PodEntry]) -> (Vec<Value>, bool) {
    let unready_counts = value.spec().publish_not_ready_addresses();
    let mut pods: Vec<&PodEntry> = pods
        .iter()
        .filter(|entry| unready_counts || !entry.is_terminating())
        .collect();
    let truncated = pods.len() > ADDRESSES_MAX;
    if truncated {
        pods.order_by_key(|entry| !entry.pod.is_ready());
        pods.truncate(ADDRESSES_MAX);
    }
    pods.order_by(|a, b| a.pod.status.pod_ip.cmp(&b.pod.status.pod_ip));
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for entry in pods {
        let mut ports = service::ports(value, &entry.pod);
        ports.iter_mut().for_each(drop_empty_name);
        let group = groups
            .entry(Value::from(ports.clone()).to_string())
            .or_insert_with(|| Group {
                ports,
                ..Group::default()
            });
        let ready = unready_counts || entry.pod.is_ready();
        let addresses = if ready {
            &mut group.ready
        } else {
            &mut group.unready
        };
        addresses.push(address(service, entry));
    }
    let subsets = groups.into_values().map(
        |Group {
             ports,
             ready,
             unready,
         }| {
            let mut subset = json!({});
            for (name, items) in [
                ("addresses", ready),
                ("notReadyAddresses", unready),
                ("ports", ports),
            ] {
                if !items.is_empty() {
                    subset[name] = items.into();
                }
            }
            subset
        },
    );
    (subsets.collect(), truncated)
}

/// Removes an empty port name. Endpoints omit it, unlike EndpointSlices.
fn drop_empty_name(port: &mut Value) {
    if port["name"] == ""
        && let Some(map) = port.as_object_mut()
    {
        map.remove("name");
    }
}

fn address(service: &Object, entry: &PodEntry) -> Value {
    let mut address = json!({"ip": entry.pod.status.pod_ip, "targetRef": target_reference(entry)});
    if let Some(hostname) = hostname(service, &entry.pod) {
        address["hostname"] = hostname.into();
    }
    if !entry.pod.spec.node_name.is_empty() {
        address["nodeName"] = entry.pod.spec.node_name.as_str().into();
    }
    address
}

#[cfg(test)]
mod tests;
