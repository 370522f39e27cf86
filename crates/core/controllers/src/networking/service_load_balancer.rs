//! Services of type LoadBalancer, for which the nodes themselves act as the load balancer. Every
//! node opens the Service's ports. The Service's addresses are those of all Ready nodes or, with
//! the `Local` policy, of the nodes that have an endpoint. A worker can report any address, so it
//! is listed only if it has an endpoint under that policy, or while no other node is Ready.
//!
//! If two Services want the same port, the older one gets it and the other gets no address. The
//! data plane reports this in an Event.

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

/// The label that excludes a node from all load balancers.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The fields that determine whether the nodes load-balance a Service.
const CLASS: Fields = Fields::Only(&[(
    "spec",
    Fields::Only(&[("type", Fields::All), ("loadBalancerClass", Fields::All)]),
)]);
/// The fields that determine whether a node accepts traffic, and at which addresses.
const ADDRESS_FIELDS: Fields = Fields::Only(&[(
    "status",
    Fields::Only(&[
        ("addresses", Fields::All),
        (
            "conditions",
            Fields::Only(&[("type", Fields::All), ("status", Fields::All)]),
        ),
    ]),
)]);

#[derive(Debug)]
pub(crate) struct ServiceLoadBalancerController;

impl Controller for ServiceLoadBalancerController {
    fn name(&self) -> &'static str {
        "service-lb-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of(SERVICES, with_neighbors),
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
            // A merge patch keeps the fields that it omits, so an empty list must be set to null.
            let desired = if ingress.is_empty() {
                json!({"ingress": null})
            } else {
                balancer
            };
            actions.extend(patch_status(
                &object,
                &value,
                json!({ "loadBalancer": desired }),
            ));
        }
        Outcome {
            actions,
            ..Outcome::default()
        }
    }

    fn report(&self, service: &Object, failure: &Failure) -> Option<Action> {
        let reason = &failure.status.message;
        let message =
            format!("Error syncing load balancer: failed to update load balancer status: {reason}");
        Some(warning(service, "SyncLoadBalancerFailed", message))
    }
}

/// Whether the nodes load-balance this Service. One with a `loadBalancerClass` belongs to another
/// controller.
fn is_ours(service: Service<'_>) -> bool {
    service.spec().r#type() == "LoadBalancer" && service.spec().load_balancer_class().is_none()
}

/// Like `is_ours`, for a stored Service. Checking the attribute first avoids parsing Services of
/// other types.
fn is_balanced(service: &Object) -> bool {
    service.attribute("spec.type") == "LoadBalancer" && is_ours(Service(&service.fields(CLASS)))
}

/// Returns every Service that the nodes load-balance.
fn balanced(view: &View) -> Vec<ObjectKey> {
    let ours = view
        .list(&SERVICES, None)
        .filter(|object| is_balanced(object));
    ours.map(|object| object.key().clone()).collect()
}

/// Returns a load-balanced Service together with all the others, which may be competing for its
/// ports.
fn with_neighbors(view: &View, service: &Object) -> Vec<ObjectKey> {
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

/// Whether an older Service uses one of this Service's ports. Of two created in the same second,
/// the one that already has an address wins.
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

/// Returns the Service's ports in the form `80/TCP`.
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
        // Handle each worker separately, so that one worker's external address cannot hide
        // another's internal one.
        addresses.extend(
            workers
                .into_iter()
                .flat_map(|worker| addresses_of(&[worker])),
        );
    }
    addresses
}

/// Returns the IP addresses of the Ready nodes: their external addresses if any node has one, and
/// otherwise their internal ones.
fn addresses_of(nodes: &[&Object]) -> BTreeSet<String> {
    let nodes: Vec<Value> = nodes
        .iter()
        .filter(|node| !is_fake(node))
        .map(|node| node.fields(ADDRESS_FIELDS))
        .filter(|node| Node(node).is_ready())
        .collect();
    let of_type = |desired: &str| -> BTreeSet<String> {
        let reported = nodes.iter().flat_map(|node| Node(node).addresses(desired));
        // A single invalid address would make the API server reject the Service's whole status.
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
