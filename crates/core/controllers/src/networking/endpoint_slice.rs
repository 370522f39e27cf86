//! EndpointSlices: the addresses of a Service's pods, in slices of a hundred, so that a change to
//! one pod rewrites only one slice.

mod unchanged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{ENDPOINT_SLICES, NODES, PODS, SERVICE, SERVICES};
use coracle_api::typed::{Endpoint, EndpointSlice, SERVICE_NAME_LABEL, Service};
use coracle_api::well_known::{HEADLESS_LABEL, ZONE_LABEL};
use coracle_api::{Object, ObjectKey};
use coracle_base::{Collect as _, LookupMap, Rng};
use coracle_store::View;
use serde_json::{Value, json};

use self::unchanged::UnchangedSlices;
use crate::manager::ACTIONS_MAX;
use crate::networking::service::{self, hostname, services_of_pod, target_reference};
use crate::object::{delete, patch, read, value_of, warning};
use crate::pod::PodEntry;
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

/// The maximum number of endpoints in a slice, which is Kubernetes' default.
const SLICE_MAX: usize = 100;
/// The minimum pause between two reconciles of a Service, per selected pod.
const REST_PER_POD: Duration = Duration::from_micros(5);
const MANAGER: &str = "endpointslice-controller.k8s.io";

#[derive(Debug)]
pub(crate) struct EndpointSliceController {
    rng: Rng,
    /// For each Service, the full slices that need no work. Only a Service with a full slice has an
    /// entry.
    unchanged: LookupMap<ObjectKey, UnchangedSlices>,
}

impl EndpointSliceController {
    /// Creates a controller that generates slice names from `rng`.
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            unchanged: LookupMap::default(),
        }
    }
}

impl Controller for EndpointSliceController {
    fn name(&self) -> &'static str {
        "endpointslice-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(SERVICES),
            Watch::of_metadata(PODS, services_of_pod),
            Watch::of(ENDPOINT_SLICES, service_of_slice),
            Watch::of(NODES, services_of_node).when(|old, new| zone(old) != zone(new)),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let mut unchanged = self.unchanged.remove(key).unwrap_or_default();
        // The garbage collector deletes the slices of a deleted Service.
        let Some((object, value)) = read(context.view, key) else {
            return Outcome::default();
        };
        if object.is_terminating() {
            return Outcome::default();
        }
        let Some(selector) = Service(&value).pod_selector() else {
            return Outcome::default();
        };
        let mut pods = service::pods(context.pods, &key.namespace, &selector);
        let rest = REST_PER_POD * pods.len() as u32;
        unchanged.subtract(context.view, &object, &mut pods);
        let plan = Plan {
            view: context.view,
            service: &object,
            value: Service(&value),
            unchanged: &unchanged,
        };
        let actions = plan.actions(&pods, &mut self.rng);
        let existing = plan.existing();
        let changed: BTreeSet<&ObjectKey> = actions.iter().map(Action::target).collect_set();
        for slice in existing
            .iter()
            .filter(|slice| !changed.contains(slice.object.key()))
        {
            unchanged.note(context.view, &slice.object);
        }
        if !unchanged.is_empty() {
            self.unchanged.insert(key.clone(), unchanged);
        }
        Outcome {
            actions,
            requeue_after: None,
            rest,
        }
    }

    fn report(&self, service: &Object, failure: &Failure) -> Option<Action> {
        let ObjectKey {
            namespace, name, ..
        } = service.key();
        let reason = &failure.status.message;
        let message =
            format!("Error updating Endpoint Slices for Service {namespace}/{name}: {reason}");
        Some(warning(service, "FailedToUpdateEndpointSlices", message))
    }
}

fn zone(node: &Object) -> Option<&str> {
    node.metadata().labels.get(ZONE_LABEL).map(String::as_str)
}

/// The Services whose endpoints carry this node's zone.
fn services_of_node(view: &View, node: &Object) -> Vec<ObjectKey> {
    if zone(node).is_none() {
        return Vec::new();
    }
    view.indexed(&PODS, "spec.nodeName", &node.key().name)
        .flat_map(|pod| services_of_pod(view, pod))
        .collect()
}

fn service_of_slice(_: &View, slice: &Object) -> Vec<ObjectKey> {
    let name = service::service_name(slice, MANAGER);
    name.map(|name| ObjectKey::new(SERVICES, &slice.key().namespace, name))
        .into_iter()
        .collect()
}

/// The ports and endpoints of each group of slices, keyed by the ports as JSON.
type Groups = BTreeMap<String, (Vec<Value>, Vec<Value>)>;

struct Slice {
    object: Arc<Object>,
    value: Arc<Value>,
    endpoints: Vec<Value>,
}

/// The planned changes to a Service's slices.
#[derive(Default)]
struct Changes {
    updates: Vec<Action>,
    /// The ports and endpoints of the slices that do not exist yet.
    new: Vec<(Vec<Value>, Vec<Value>)>,
    /// The slices that are no longer needed.
    surplus: Vec<Slice>,
}

struct Plan<'a> {
    view: &'a View,
    service: &'a Object,
    value: Service<'a>,
    unchanged: &'a UnchangedSlices,
}

impl Plan<'_> {
    fn actions(&self, pods: &[PodEntry], rng: &mut Rng) -> Vec<Action> {
        let mut groups: Groups = BTreeMap::new();
        for entry in pods {
            let ports = service::ports(self.value, &entry.pod);
            let (_, endpoints) = groups
                .entry(Value::from(ports.clone()).to_string())
                .or_insert((ports, Vec::new()));
            endpoints.push(self.endpoint(entry));
        }
        if groups.is_empty() && self.unchanged.is_empty() {
            // An empty slice tells clients that the Service is known and has no pods.
            groups.insert("[]".into(), (Vec::new(), Vec::new()));
        }
        let mut existing = self.existing();
        let mut changes = Changes::default();
        for (ports, endpoints) in groups.into_values() {
            let (of_group, others) = existing.into_iter().partition(|slice: &Slice| {
                EndpointSlice(&slice.value).ports().json() == ports.as_slice()
            });
            existing = others;
            self.place(&ports, endpoints, of_group, &mut changes);
        }
        changes.surplus.append(&mut existing);
        // Reuse surplus slices instead of creating new ones, so that clients never see an empty
        // slice next to a new one, or no slice at all.
        let mut surplus = changes.surplus.into_iter();
        let mut actions = changes.updates;
        for (ports, endpoints) in changes.new {
            match surplus.next() {
                Some(slice) => actions.extend(self.update(&Slice { endpoints, ..slice }, &ports)),
                None => actions.push(self.create(&ports, endpoints, rng)),
            }
        }
        // Delete a surplus slice only once its endpoints have been written to another.
        let written: Vec<ObjectKey> = actions
            .iter()
            .map(|action| action.target().clone())
            .collect();
        actions.extend(
            surplus
                .take(ACTIONS_MAX)
                .map(|slice| delete(&slice.object, None).after(written.clone())),
        );
        actions
    }

    fn existing(&self) -> Vec<Slice> {
        let service = &self.service.key().name;
        self.view
            .indexed(
                &ENDPOINT_SLICES,
                &format!("metadata.labels.{SERVICE_NAME_LABEL}"),
                service,
            )
            .filter(|object| {
                object.key().namespace == self.service.key().namespace
                    && !self.unchanged.contains(object.key())
            })
            .filter(|object| service::service_name(object, MANAGER) == Some(service))
            .filter(|object| !object.is_terminating())
            .filter_map(|object| {
                Some(Slice {
                    object: Arc::clone(object),
                    value: value_of(self.view, object)?,
                    endpoints: Vec::new(),
                })
            })
            .collect()
    }

    /// Assigns endpoints to slices. Existing endpoints stay where they are, new ones fill the gaps,
    /// and the rest go into new slices.
    fn place(
        &self,
        ports: &[Value],
        endpoints: Vec<Value>,
        mut slices: Vec<Slice>,
        changes: &mut Changes,
    ) {
        let uid = |endpoint: &Value| Endpoint(endpoint).target_ref().uid().to_owned();
        let mut desired: BTreeMap<String, Value> =
            endpoints.iter().map(|e| (uid(e), e.clone())).collect_map();
        for slice in &mut slices {
            let stay = EndpointSlice(&slice.value)
                .endpoints()
                .json()
                .iter()
                .filter_map(|old| desired.remove(&uid(old)));
            slice.endpoints = stay.collect();
        }
        // Iterate over `endpoints` rather than `desired`, to keep pod order instead of uid order.
        let mut rest = endpoints
            .into_iter()
            .filter(|endpoint| desired.contains_key(&uid(endpoint)))
            .peekable();
        for slice in &mut slices {
            let remaining = SLICE_MAX.saturating_sub(slice.endpoints.len());
            slice.endpoints.extend(rest.by_ref().take(remaining));
        }
        // One slice is kept, even if it is empty.
        let mut keeps_none =
            slices.iter().all(|slice| slice.endpoints.is_empty()) && rest.peek().is_none();
        if slices.is_empty() && keeps_none {
            changes.new.push((ports.to_vec(), Vec::new()));
        }
        for slice in slices {
            if slice.endpoints.is_empty() && !std::mem::take(&mut keeps_none) {
                changes.surplus.push(slice);
            } else {
                changes.updates.extend(self.update(&slice, ports));
            }
        }
        while rest.peek().is_some() {
            changes
                .new
                .push((ports.to_vec(), rest.by_ref().take(SLICE_MAX).collect()));
        }
    }

    fn update(&self, slice: &Slice, ports: &[Value]) -> Option<Action> {
        let changed = service::label_patch(&slice.object, &self.labels());
        let same_ports = EndpointSlice(&slice.value).ports().json() == ports;
        if same_ports
            && EndpointSlice(&slice.value).endpoints().json() == slice.endpoints.as_slice()
            && changed.is_empty()
        {
            return None;
        }
        let mut body = json!({"metadata": {"labels": changed}, "endpoints": slice.endpoints});
        if !same_ports {
            body["ports"] = ports.into();
        }
        Some(patch(&slice.object, None, body))
    }

    fn create(&self, ports: &[Value], endpoints: Vec<Value>, rng: &mut Rng) -> Action {
        let slice = json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports});
        service::create_slice(self.service, &SERVICE, self.labels(), slice, rng)
    }

    fn labels(&self) -> Value {
        let mut labels = service::slice_labels(self.service, MANAGER);
        if self.value.is_headless() {
            labels[HEADLESS_LABEL] = "".into();
        }
        labels
    }

    fn endpoint(&self, entry: &PodEntry) -> Value {
        let pod = &entry.pod;
        let serving = pod.is_ready();
        let terminating = entry.is_terminating();
        let ready = self.value.spec().publish_not_ready_addresses() || (serving && !terminating);
        let mut endpoint = json!({
            "addresses": [pod.status.pod_ip],
            "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
            "targetRef": target_reference(entry),
        });
        if let Some(hostname) = hostname(self.service, pod) {
            endpoint["hostname"] = hostname.into();
        }
        if !pod.spec.node_name.is_empty() {
            endpoint["nodeName"] = pod.spec.node_name.as_str().into();
            let node = self
                .view
                .object(&ObjectKey::new(NODES, "", &pod.spec.node_name));
            if let Some(zone) = node.and_then(|node| zone(node)) {
                endpoint["zone"] = zone.into();
            }
        }
        if ready {
            self.hint(&mut endpoint);
        }
        endpoint
    }

    /// Adds an endpoint's topology hints, if `trafficDistribution` asks for them.
    fn hint(&self, endpoint: &mut Value) {
        let desired = self.value.spec().traffic_distribution().unwrap_or_default();
        let named = |name: Option<&str>| name.map(|name| json!([{ "name": name }]));
        let zones = named(Endpoint(endpoint).zone());
        let nodes = named(Endpoint(endpoint).node_name()).filter(|_| desired == "PreferSameNode");
        let is_near = matches!(desired, "PreferClose" | "PreferSameZone" | "PreferSameNode");
        if let Some(zones) = zones.filter(|_| is_near) {
            endpoint["hints"]["forZones"] = zones;
        }
        if let Some(nodes) = nodes {
            endpoint["hints"]["forNodes"] = nodes;
        }
    }
}

#[cfg(test)]
mod tests;
