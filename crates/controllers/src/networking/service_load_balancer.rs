//! Services of type LoadBalancer: the nodes are the load balancer. Every node opens their ports. A
//! Service's addresses are those of all Ready nodes, or with the policy Local of the nodes with an
//! endpoint. A worker may report any address. So it is listed only for an endpoint of its own under
//! that policy, or while no other node is Ready.
//!
//! The older of two Services gets a contested port, and the other gets no address. The data plane
//! reports that in an Event.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_api::cluster::fake_node::is_fake;
use coracle_api::resources::{ENDPOINT_SLICES, NODES, SERVICES};
use coracle_api::typed::{EndpointSlice, Node, SERVICE_NAME_LABEL, Service};
use coracle_api::well_known::WORKER_ROLE;
use coracle_api::{Fields, Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use crate::object::{patch_status, read, value_of, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

/// A node with this label is behind no load balancer.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The fields that say whether the nodes balance a Service.
const CLASS: Fields = Fields::Only(&[(
    "spec",
    Fields::Only(&[("type", Fields::All), ("loadBalancerClass", Fields::All)]),
)]);
/// The fields that say whether and where a node takes traffic.
const REACH: Fields = Fields::Only(&[(
    "status",
    Fields::Only(&[
        ("addresses", Fields::All),
        (
            "conditions",
            Fields::Only(&[("type", Fields::All), ("status", Fields::All)]),
        ),
    ]),
)]);

/// The controller.
#[derive(Debug)]
pub(crate) struct ServiceLoadBalancerController;

impl Controller for ServiceLoadBalancerController {
    fn name(&self) -> &'static str {
        "service-lb-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of(SERVICES, with_neighbours),
            Watch::of(NODES, |view, node| {
                if is_fake(node) {
                    Vec::new()
                } else {
                    balanced(view)
                }
            }),
            Watch::of(ENDPOINT_SLICES, service_of_slice),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, value)) = read(context.view, key) else {
            return Outcome::default();
        };
        let service = Service(&value);
        if !is_ours(service) || object.is_terminating() {
            return Outcome::default();
        }
        let is_taken = has_taken_port(context.view, &object, service);
        let addresses = if is_taken {
            BTreeSet::new()
        } else {
            addresses(context.view, key, service)
        };
        let ingress: Vec<Value> = addresses
            .into_iter()
            .map(|address| json!({"ip": address, "ipMode": "VIP"}))
            .collect();
        let balancer = if ingress.is_empty() {
            json!({})
        } else {
            json!({"ingress": ingress})
        };
        let before = service.status().load_balancer().ingress().json();
        let mut actions = Vec::new();
        if before != ingress.as_slice() {
            // A merge patch keeps the fields that it does not name.
            let wanted = if ingress.is_empty() {
                json!({"ingress": null})
            } else {
                balancer
            };
            actions.extend(patch_status(
                &object,
                &value,
                json!({ "loadBalancer": wanted }),
            ));
        }
        Outcome {
            actions,
            ..Outcome::default()
        }
    }

    fn report(&self, service: &Object, failure: &Failure) -> Option<Action> {
        let why = &failure.status.message;
        let message =
            format!("Error syncing load balancer: failed to update load balancer status: {why}");
        Some(warning(service, "SyncLoadBalancerFailed", message))
    }
}

/// Whether the nodes are its load balancer: one with a class is another controller's.
fn is_ours(service: Service<'_>) -> bool {
    service.spec().r#type() == "LoadBalancer" && service.spec().load_balancer_class().is_none()
}

/// The same for a stored Service. The attribute spares the parser for Services of other types.
fn is_balanced(service: &Object) -> bool {
    service.attribute("spec.type") == "LoadBalancer" && is_ours(Service(&service.fields(CLASS)))
}

/// Every service that the nodes balance.
fn balanced(view: &View) -> Vec<ObjectKey> {
    let ours = view
        .list(&SERVICES, None)
        .filter(|object| is_balanced(object));
    ours.map(|object| object.key().clone()).collect()
}

/// A service, and where it is or was balanced those that may want its ports.
fn with_neighbours(view: &View, service: &Object) -> Vec<ObjectKey> {
    if !is_balanced(service) {
        return Vec::new();
    }
    let mut keys = balanced(view);
    if !keys.contains(service.key()) {
        keys.push(service.key().clone());
    }
    keys
}

fn service_of_slice(view: &View, slice: &Object) -> Vec<ObjectKey> {
    let name = slice.metadata().labels.get(SERVICE_NAME_LABEL);
    let key = name.map(|name| ObjectKey::new(SERVICES, &slice.key().namespace, name));
    let stays_local = |key: &ObjectKey| {
        read(view, key)
            .is_some_and(|(_, value)| is_ours(Service(&value)) && is_local(Service(&value)))
    };
    key.filter(stays_local).into_iter().collect()
}

fn is_local(service: Service<'_>) -> bool {
    service.spec().external_traffic_policy() == "Local"
}

/// Whether an older service has one of the service's ports. Of two that are as old by the second,
/// the one with an address was first.
fn has_taken_port(view: &View, service: &Object, value: Service<'_>) -> bool {
    let rank = |object: &Object, value: Service<'_>| {
        let has_none = value.status().load_balancer().ingress().is_empty();
        (
            object.metadata().creation_timestamp,
            has_none,
            object.key().clone(),
        )
    };
    let own = rank(service, value);
    let ports = ports(value);
    view.list(&SERVICES, None)
        .filter(|other| !other.is_terminating() && is_balanced(other))
        .filter_map(|other| Some((other, value_of(view, other)?)))
        .any(|(other, value)| {
            rank(other, Service(&value)) < own && !self::ports(Service(&value)).is_disjoint(&ports)
        })
}

/// `80/TCP` and so on.
fn ports(service: Service<'_>) -> BTreeSet<String> {
    service
        .spec()
        .ports()
        .map(|port| format!("{}/{}", port.port(), port.protocol_or_tcp()))
        .collect()
}

/// The addresses of the nodes behind the load balancer.
fn addresses(view: &View, key: &ObjectKey, service: Service<'_>) -> BTreeSet<String> {
    let local = is_local(service).then(|| nodes_with_endpoints(view, key));
    let (workers, others): (Vec<&Object>, Vec<&Object>) = view
        .list(&NODES, None)
        .map(|node| &**node)
        .filter(|node| {
            local
                .as_ref()
                .is_none_or(|local| local.contains(&*node.key().name))
        })
        .filter(|node| !node.metadata().labels.contains_key(EXCLUDED) && !node.is_terminating())
        .partition(|node| node.metadata().labels.contains_key(WORKER_ROLE));
    let mut addresses = addresses_of(&others);
    if local.is_some() || addresses.is_empty() {
        // One at a time, so that no worker's external address hides the internal one of another.
        addresses.extend(
            workers
                .into_iter()
                .flat_map(|worker| addresses_of(&[worker])),
        );
    }
    addresses
}

/// The IP addresses of those nodes that are Ready: the external ones if any node has one, and
/// otherwise the internal ones.
fn addresses_of(nodes: &[&Object]) -> BTreeSet<String> {
    let nodes: Vec<Value> = nodes
        .iter()
        .filter(|node| !is_fake(node))
        .map(|node| node.fields(REACH))
        .filter(|node| Node(node).is_ready())
        .collect();
    let of_type = |wanted: &str| -> BTreeSet<String> {
        let reported = nodes.iter().flat_map(|node| Node(node).addresses(wanted));
        // With one invalid address, the API server would refuse the Service's whole status.
        reported
            .filter(|address| address.parse::<IpAddr>().is_ok())
            .map(str::to_owned)
            .collect()
    };
    let outside = of_type("ExternalIP");
    if outside.is_empty() {
        of_type("InternalIP")
    } else {
        outside
    }
}

fn nodes_with_endpoints(view: &View, key: &ObjectKey) -> BTreeSet<String> {
    let of_service = |slice: &&std::sync::Arc<Object>| {
        slice
            .metadata()
            .labels
            .get(SERVICE_NAME_LABEL)
            .map(String::as_str)
            == Some(&*key.name)
    };
    let slices = view
        .list(&ENDPOINT_SLICES, Some(&key.namespace))
        .filter(of_service);
    let values = slices.filter_map(|slice| value_of(view, slice));

    values
        .flat_map(|slice| {
            let endpoints = EndpointSlice(&slice)
                .endpoints()
                .filter(|one| one.is_ready());
            endpoints
                .filter_map(|one| one.node_name().map(str::to_owned))
                .collect::<Vec<_>>()
        })
        .collect()
}

#[cfg(test)]
mod tests;
