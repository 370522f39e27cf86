//! Decides whether clients outside the cluster find the ports of a Service or an Ingress open.
//! Explanations, lists, the overview and every wait ask [`ports_of`].

use std::sync::Arc;

use coracle_api::cluster::fake_node::is_fake;
use coracle_api::cluster::ports::{
    ClosedPort, Listeners, ingress_condition, node_of_condition, service_condition,
};
use coracle_api::ingress::{ControllerState, Hosts, Listener};
use coracle_api::json::items;
use coracle_api::resources::{INGRESS_CLASSES, INGRESSES, NODES, SERVICES};
use coracle_api::typed::{Condition, Node, Service};
use coracle_api::well_known::WORKER_ROLE;
use coracle_api::{Fields, Object, ObjectKey};
use coracle_store::View;
use serde_json::Value;

use crate::value::line;

const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

/// The state of an object's ports on the members' machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ports {
    /// No running member has failed to open them. This also holds for an object without any.
    Open,
    /// This member has not tried the latest version of the object yet.
    Untried,
    /// A member has failed to open one.
    Closed {
        /// The reason of the condition.
        reason: String,
        /// The member, the port and the remedy, in one sentence.
        cause: String,
    },
}

impl Ports {
    fn on_this_member(port: &ClosedPort) -> Self {
        Self::Closed {
            reason: port.reason.to_owned(),
            cause: line(&format!("This member {}.", port.message)),
        }
    }

    /// Returns `None` unless the condition reports a failure.
    fn on_node(node: &str, condition: Condition<'_>) -> Option<Self> {
        (condition.status() == "False").then(|| Self::Closed {
            reason: condition.reason().to_owned(),
            cause: line(&format!("Node {node} {}.", condition.message())),
        })
    }
}

/// Returns whether the ports of a Service or an Ingress are open.
///
/// Members report closed ports in conditions. For this member, `listeners` is consulted too,
/// because it knows of a change before the condition is written.
///
/// The cause names a node regardless of the caller's permissions, because the object's Events
/// reveal that name too.
pub fn ports_of(view: &View, listeners: &Listeners, key: &ObjectKey) -> Ports {
    let found = match view.object(key) {
        Some(service) if key.resource == SERVICES => of_service(view, listeners, service),
        Some(ingress) if key.resource == INGRESSES => of_ingress(view, listeners, ingress),
        _ => None,
    };
    found.unwrap_or(Ports::Open)
}

fn of_service(view: &View, listeners: &Listeners, service: &Object) -> Option<Ports> {
    let value = service.fields(STATUS);
    let conditions = || Service(&value).status().conditions();
    let tried = listeners.services.as_ref();
    let is_open_here = tried.is_some_and(|tried| !tried.closed.contains_key(service.key()));
    let reported = conditions().find_map(|condition| {
        let node = node_of_condition(condition.r#type())?;
        // This member has opened the port, and is about to withdraw its condition.
        if is_open_here && node == listeners.node {
            return None;
        }
        // A member that is down cannot withdraw its condition, so ignore it. A member without a
        // Node gives no sign of being down, so its condition counts.
        let is_down = status_of(view, node).is_some_and(|it| !Node(&it).is_ready());
        Ports::on_node(node, condition).filter(|_| !is_down)
    });
    reported.or_else(|| {
        let tried = tried?;
        let own = conditions().of_type(&service_condition(&listeners.node));
        match tried.closed.get(service.key()).and_then(|all| all.first()) {
            Some(port) if !is_left_to_a_neighbor(own) => Some(Ports::on_this_member(port)),
            _ => (tried.revision < service.revision()).then_some(Ports::Untried),
        }
    })
}

fn of_ingress(view: &View, listeners: &Listeners, ingress: &Arc<Object>) -> Option<Ports> {
    let classes = view.list(&INGRESS_CLASSES, None);
    let (_, served) = Hosts::of(classes, std::iter::once(ingress), |it| view.decode(it));
    if served.is_empty() {
        return None;
    }
    let value = ingress.value(None);
    if let Some(state) = &listeners.ingress {
        if state.revision < ingress.revision() {
            return Some(Ports::Untried);
        }
        if let Some(listener) = listener_for(state, &value)
            && let Some(port) = &listener.error
        {
            let node = status_of(view, &listeners.node).unwrap_or_default();
            let conditions = Node(&node).status().conditions();
            if !is_left_to_a_neighbor(conditions.of_type(ingress_condition(listener.is_tls))) {
                return Some(Ports::on_this_member(port));
            }
        }
    }
    let kind = ingress_condition(has_tls(&value));
    // Ignore workers: they serve no Ingresses, and may write anything into their status.
    let may_serve =
        |node: &Object| !is_fake(node) && !node.metadata().labels.contains_key(WORKER_ROLE);
    let is_judged =
        |node: &Object| listeners.ingress.is_some() && *node.key().name == listeners.node;
    let nodes = view.list(&NODES, None);
    let mut nodes = nodes.filter(|node| may_serve(node) && !is_judged(node));
    nodes.find_map(|object| {
        let status = object.fields(STATUS);
        let node = Node(&status);
        let condition = node.status().conditions().of_type(kind);
        Ports::on_node(&object.key().name, condition).filter(|_| node.is_ready())
    })
}

/// Whether another member with the same address may have opened the port instead.
fn is_left_to_a_neighbor(own: Condition<'_>) -> bool {
    own.status() == "Unknown"
}

/// Returns the listener that an Ingress's clients use.
pub(crate) fn listener_for<'a>(
    state: &'a ControllerState,
    ingress: &Value,
) -> Option<&'a Listener> {
    let preferred = state
        .listeners
        .iter()
        .find(|it| it.is_tls == has_tls(ingress));
    preferred.or(state.listeners.first())
}

fn has_tls(ingress: &Value) -> bool {
    !items(&ingress["spec"], "tls").is_empty()
}

fn status_of(view: &View, node: &str) -> Option<Value> {
    let node = view.object(&ObjectKey::new(NODES, "", node))?;
    Some(node.fields(STATUS))
}
