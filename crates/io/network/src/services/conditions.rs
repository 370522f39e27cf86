//! Keeps the [conditions](coracle_api::cluster::ports) of Services and of this member's Node equal
//! to the state of its listeners.
//!
//! This is a task of its own, because a write waits for a majority, and ports must open without one.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::ports::{
    ClosedPort, Listeners, WORKER_PORTS_CONDITION, ingress_condition, node_of_condition,
    service_condition,
};
use coracle_api::resources::{NODES, SERVICES};
use coracle_api::typed::{Condition, Node, Service};
use coracle_api::{Fields, Method, Object, ObjectKey, Request, UserInfo};
use coracle_store::View;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{COMPONENT, OpenPorts};
use crate::{DataPlane, ListenPolicy};

/// How often the conditions are checked while any exists or is missing. That repeats a failed
/// write, and notices that a member has been removed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two checks, each of which reads all Services.
const PAUSE: Duration = Duration::from_millis(100);
const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

/// Who reports, which decides where the ports of Services are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporter {
    /// It adds a condition to each Service.
    FullMember,
    /// It may not write to Services, so it adds one condition to its Node.
    Worker,
}

/// Records the closed ports of a member until it stops.
pub fn record(
    plane: Arc<DataPlane>,
    reporter: Reporter,
    opens: ListenPolicy,
    open: &OpenPorts,
) -> BoxFuture<'static, ()> {
    let mut states = open.listeners();
    Box::pin(async move {
        let mut views = plane.views.clone();
        let mut leads = plane.leads.clone();
        loop {
            let view = views.borrow_and_update().clone();
            let seen = view.last_change(&SERVICES);
            let is_leader = *leads.borrow_and_update();
            let mut listeners = states.borrow_and_update().clone();
            // The listeners of the process belong to another of its members.
            if !is_leader && opens == ListenPolicy::WhileLeading {
                listeners = Listeners::default();
            }
            let mut check = Check::new(&plane, &view);
            match reporter {
                Reporter::FullMember => {
                    check.services(&listeners, is_leader);
                    check.ingress(&listeners);
                }
                Reporter::Worker => check.worker(&listeners),
            }
            let Check {
                patches, found_any, ..
            } = check;
            drop(view);
            for patch in patches {
                if let Some(status) = plane.api.respond(patch).await.failure() {
                    tracing::debug!(%status, "cannot update the condition of a port");
                }
            }
            tokio::select! {
                changed = views.wake_when(move |view| view.last_change(&SERVICES) != seen) => if changed.is_err() { return },
                changed = leads.changed() => if changed.is_err() { return },
                Ok(()) = states.changed() => {}
                () = sleep(CHECK_INTERVAL), if found_any => {}
                () = plane.shutdown.cancelled() => return,
            }
            sleep(PAUSE).await;
        }
    })
}

/// One comparison of the conditions with the listeners.
struct Check<'a> {
    plane: &'a DataPlane,
    view: &'a View,
    patches: Vec<Request>,
    /// Whether any port is closed, or reported as closed.
    found_any: bool,
}

impl<'a> Check<'a> {
    fn new(plane: &'a DataPlane, view: &'a View) -> Self {
        Self {
            plane,
            view,
            patches: Vec::new(),
            found_any: false,
        }
    }

    fn services(&mut self, listeners: &Listeners, is_leader: bool) {
        let plane = self.plane;
        let own_type = service_condition(&plane.node);
        for object in self.view.list(&SERVICES, None) {
            let value = object.fields(STATUS);
            let conditions = || Service(&value).status().conditions();
            let tried = listeners.services.as_ref();
            let closed = tried.and_then(|tried| tried.closed.get(object.key())?.first());
            let has_failed =
                |node: &str, _: Node<'_>| conditions().of_type(&service_condition(node)).exists();
            let own = conditions().of_type(&own_type);
            let mut changes = Vec::from_iter(self.change(&own_type, own, closed, has_failed));
            for condition in conditions() {
                let Some(node) = node_of_condition(condition.r#type()) else {
                    continue;
                };
                self.found_any = true;
                // Its member was removed, or belongs to the cluster that a backup came from.
                if is_leader && node != plane.node && !plane.pods.is_remote(node) {
                    changes.push(removal(condition.r#type()));
                }
            }
            let ObjectKey {
                namespace, name, ..
            } = object.key();
            if !changes.is_empty() {
                let path = format!("/api/v1/namespaces/{namespace}/services/{name}/status");
                self.patch(path, &changes);
            }
        }
    }

    fn ingress(&mut self, listeners: &Listeners) {
        let Some(value) = self.own_node() else {
            return;
        };
        let all = listeners.ingress.iter().flat_map(|state| &state.listeners);
        let mut changes = Vec::new();
        for is_tls in [false, true] {
            let listener = all.clone().find(|listener| listener.is_tls == is_tls);
            let closed = listener.and_then(|listener| listener.error.as_ref());
            let kind = ingress_condition(is_tls);
            let has_failed =
                |_: &str, node: Node<'_>| node.status().conditions().of_type(kind).exists();
            let own = Node(&value).status().conditions().of_type(kind);
            changes.extend(self.change(kind, own, closed, has_failed));
        }
        if !changes.is_empty() {
            let path = format!("/api/v1/nodes/{}/status", self.plane.node);
            self.patch(path, &changes);
        }
    }

    fn worker(&mut self, listeners: &Listeners) {
        let Some(value) = self.own_node() else {
            return;
        };
        let view = self.view;
        let has_failed = |service: &ObjectKey, name: &str, node: Node<'_>| {
            let service = view.object(service).map(|it| it.fields(STATUS));
            let service = service.unwrap_or_default();
            let of_service = Service(&service).status().conditions();
            let of_node = node.status().conditions();
            of_service.of_type(&service_condition(name)).exists()
                || of_node.of_type(WORKER_PORTS_CONDITION).exists()
        };
        let services = listeners.services.iter().flat_map(|tried| &tried.closed);
        let closed = services.filter_map(|(service, ports)| Some((service, ports.first()?)));
        // The condition has room for one port, so prefer one that nobody serves.
        let worst = closed.min_by_key(|(service, port)| {
            self.may_be_served(port, |name, node| has_failed(service, name, node))
        });
        let described = worst.map(|(service, port)| ClosedPort {
            message: format!(
                "does not serve the Service {}/{}, because it {}",
                service.namespace, service.name, port.message
            ),
            ..port.clone()
        });
        let own = Node(&value).status().conditions();
        let change = self.change(
            WORKER_PORTS_CONDITION,
            own.of_type(WORKER_PORTS_CONDITION),
            described.as_ref(),
            |name, node| worst.is_some_and(|(service, _)| has_failed(service, name, node)),
        );
        if let Some(change) = change {
            let path = format!("/api/v1/nodes/{}/status", self.plane.node);
            self.patch(path, &[change]);
        }
    }

    /// Returns the patch that makes a condition true to its port, unless it is already.
    /// `has_failed` tells whether another node has reported the same port.
    fn change(
        &mut self,
        kind: &str,
        current: Condition<'_>,
        closed: Option<&ClosedPort>,
        has_failed: impl Fn(&str, Node<'_>) -> bool,
    ) -> Option<Value> {
        self.found_any |= closed.is_some() || current.exists();
        let Some(closed) = closed else {
            return current.exists().then(|| removal(kind));
        };
        let may_be_served = self.may_be_served(closed, has_failed);
        let status = if may_be_served { "Unknown" } else { "False" };
        let is_current = current.status() == status && current.message() == closed.message;
        (!is_current).then(|| {
            json!({
                "type": kind,
                "status": status,
                "reason": closed.reason,
                "message": closed.message,
                "lastTransitionTime": self.plane.api.now().wall.rfc3339(),
            })
        })
    }

    /// Whether the program that has a port may be another member with the same address.
    fn may_be_served(
        &self,
        port: &ClosedPort,
        has_failed: impl Fn(&str, Node<'_>) -> bool,
    ) -> bool {
        port.is_in_use && self.has_neighbor(|name, node| !has_failed(name, node))
    }

    /// Whether a ready node of another process has this node's address, and passes a test.
    fn has_neighbor(&self, test: impl Fn(&str, Node<'_>) -> bool) -> bool {
        let Some(own) = self.own_node() else {
            return false;
        };
        let Some(address) = Node(&own).addresses("InternalIP").next() else {
            return false;
        };
        let is_neighbor = |object: &Object| {
            let value = object.fields(STATUS);
            let node = Node(&value);
            let shares_address = node.addresses("InternalIP").next() == Some(address);
            shares_address && node.is_ready() && test(&object.key().name, node)
        };
        let nodes = self.view.list(&NODES, None);
        let mut remote = nodes.filter(|node| self.plane.pods.is_remote(&node.key().name));
        remote.any(|node| is_neighbor(node))
    }

    fn own_node(&self) -> Option<Value> {
        let key = ObjectKey::new(NODES, "", &self.plane.node);
        self.view.object(&key).map(|node| node.fields(STATUS))
    }

    fn patch(&mut self, path: String, conditions: &[Value]) {
        let request = Request::new(Method::Patch, path, UserInfo::controller(COMPONENT))
            .content_type("application/strategic-merge-patch+json")
            .json(json!({"status": {"conditions": conditions}}));
        self.patches.push(request);
    }
}

fn removal(kind: &str) -> Value {
    json!({"type": kind, "$patch": "delete"})
}
