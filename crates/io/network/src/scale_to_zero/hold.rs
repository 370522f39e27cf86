//! A connection that waits for a pod of its Service, which is scaling up from zero or failing over.
//! The client's bytes stay unread meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{DEPLOYMENTS, ENDPOINT_SLICES, SERVICES};
use coracle_api::{ObjectKey, Revision};
use coracle_runtime::OpenError;
use coracle_store::View;
use tokio::time::Instant;

use super::{Scaler, behind};
use crate::DataPlane;

/// How long a connection is held. The node may have to pull and compile the image.
const HOLD_MAX: Duration = Duration::from_mins(1);
/// How often a held connection tries again during a failover. A machine can return, and a
/// replacement can begin to listen, without any change to an endpoint.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How many connections a member holds for one Service, for one namespace, and for all. Each has a
/// socket and a task.
const HELD_PER_SERVICE_MAX: usize = 1024;
const HELD_PER_NAMESPACE_MAX: usize = 2048;
const HELD_MAX: usize = 4096;

/// What one connection attempt waits for.
#[derive(Debug)]
pub(crate) struct Hold<'a> {
    plane: &'a DataPlane,
    service: &'a ObjectKey,
    seen: [Revision; 3],
    /// Set by the first wait, after which the connection counts as held.
    deadline: Option<Instant>,
    /// Whether the Service selects an annotated Deployment.
    pub(crate) is_scaled: bool,
    /// Whether more pods of such a Deployment will become ready.
    pub(crate) expects_pods: bool,
}

fn last_changes(view: &View) -> [Revision; 3] {
    [&ENDPOINT_SLICES, &DEPLOYMENTS, &SERVICES].map(|resource| view.last_change(resource))
}

fn is_full(held: &BTreeMap<ObjectKey, usize>, service: &ObjectKey) -> bool {
    let same_namespace = held
        .iter()
        .filter(|(other, _)| other.namespace == service.namespace);
    held.get(service) >= Some(&HELD_PER_SERVICE_MAX)
        || same_namespace.map(|(_, count)| count).sum::<usize>() >= HELD_PER_NAMESPACE_MAX
        || held.values().sum::<usize>() >= HELD_MAX
}

impl Scaler {
    /// Counts a held connection, and returns whether the limits allow it.
    fn try_hold(&self, service: &ObjectKey) -> bool {
        let held = &mut self.state.lock().held;
        if is_full(held, service) {
            return false;
        }
        *held.entry(service.clone()).or_default() += 1;
        true
    }

    fn release(&self, service: &ObjectKey) {
        let held = &mut self.state.lock().held;
        if let Some(count @ 2..) = held.remove(service) {
            held.insert(service.clone(), count - 1);
        }
    }
}

/// Counts a call to a component's export as a held connection, until this is dropped.
#[derive(Debug)]
pub struct HeldCall {
    plane: Arc<DataPlane>,
    service: ObjectKey,
}

impl HeldCall {
    /// Returns `None` if the member already holds too many connections and calls.
    pub fn new(plane: &Arc<DataPlane>, service: &ObjectKey) -> Option<Self> {
        plane.scaler.try_hold(service).then(|| Self {
            plane: Arc::clone(plane),
            service: service.clone(),
        })
    }
}

impl Drop for HeldCall {
    fn drop(&mut self) {
        self.plane.scaler.release(&self.service);
    }
}

impl<'a> Hold<'a> {
    pub(crate) fn new(plane: &'a DataPlane, service: &'a ObjectKey) -> Self {
        Self {
            plane,
            service,
            seen: [Revision(0); 3],
            deadline: None,
            is_scaled: false,
            expects_pods: false,
        }
    }

    /// Starts the Service's stopped Deployments. Returns the view in which the caller should look
    /// for endpoints.
    pub(crate) fn demand(&mut self) -> View {
        let view = self.plane.view();
        self.seen = last_changes(&view);
        let deployments = behind(self.plane, self.service);
        self.is_scaled = !deployments.is_empty();
        self.expects_pods = deployments.iter().any(|scaled| scaled.expects_pods);
        for stopped in deployments.iter().filter(|scaled| scaled.replicas == 0) {
            self.plane.scaler.request_scale_up(&stopped.key);
        }
        view
    }

    /// Waits for a change after the last demand. Fails when too many connections wait, or this one
    /// has waited too long.
    pub(crate) async fn wait(&mut self) -> Result<(), OpenError> {
        let deadline = match self.deadline {
            Some(deadline) => deadline,
            None => self.enter()?,
        };
        let mut views = self.plane.views.clone();
        let changed = views.wait_for(|view| last_changes(view) != self.seen);
        match tokio::time::timeout_at(deadline, changed).await {
            // Check the deadline here too, or a steady stream of changes could hold the connection
            // forever.
            Ok(Ok(_)) if Instant::now() < deadline => Ok(()),
            Ok(Err(_)) => Err(OpenError::other("the cluster has stopped")),
            _ => Err(self.refused(&format!("no pod became ready within {HOLD_MAX:?}"))),
        }
    }

    /// Like [`Self::wait`], but also returns when it is time for another attempt.
    pub(crate) async fn wait_to_retry(&mut self) -> Result<(), OpenError> {
        let waited = tokio::time::timeout(RETRY_INTERVAL, self.wait()).await;
        waited.unwrap_or(Ok(()))
    }

    fn enter(&mut self) -> Result<Instant, OpenError> {
        if !self.plane.scaler.try_hold(self.service) {
            return Err(self.refused("too many connections wait for a pod"));
        }
        Ok(*self.deadline.insert(Instant::now() + HOLD_MAX))
    }

    fn refused(&self, reason: &str) -> OpenError {
        OpenError::refused(format!(
            "service {:?}: connect: connection refused: {reason}",
            self.service.name
        ))
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        if self.deadline.is_some() {
            self.plane.scaler.release(self.service);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_leaves_room_for_the_connections_of_others() {
        let key = |namespace: &str, name: &str| ObjectKey::new(SERVICES, namespace, name);
        let held = BTreeMap::from(["a", "b"].map(|name| (key("shop", name), HELD_PER_SERVICE_MAX)));
        assert!(is_full(&held, &key("shop", "c")));
        assert!(!is_full(&held, &key("bank", "c")));
    }
}
