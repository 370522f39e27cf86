//! Selects the pods for a call to a component's export. A call is routed like a connection, but
//! needs no port.

use coracle_api::resources::SERVICES;
use coracle_api::{ObjectKey, Uid};
use coracle_runtime::OpenError;

use super::endpoints::{ANY_PORT, Endpoint};
use super::{Attempts, ServicePort, Via, WhileTerminating, count};
use crate::DataPlane;
use crate::traffic::Open;

/// A Service, a pod or a workload that a member calls.
#[derive(Clone, Debug)]
pub struct Callee(ServicePort);

/// A pod to try.
#[derive(Clone, Debug)]
pub struct CalleePod {
    /// The name of the pod's node.
    pub node: String,
    pub pod: Uid,
    /// Whether the pod accepts the call while it is being deleted.
    pub while_terminating: WhileTerminating,
}

/// The pods that a call tries, in order. While this exists, the Service counts the call as an open
/// connection.
#[derive(Debug)]
pub struct Callees<'a> {
    attempts: Attempts<'a>,
    tried: Option<Endpoint>,
    _open: Option<Open>,
}

impl Callee {
    /// Creates a callee as seen from `node`, so that `internalTrafficPolicy` and
    /// `trafficDistribution` apply.
    pub fn new(target: ObjectKey, node: &str) -> Self {
        Self(ServicePort {
            via: Via::Inside(node.to_owned()),
            ..ServicePort::for_api_server(target, ANY_PORT)
        })
    }

    /// Begins a call.
    pub fn pods<'a>(&'a self, plane: &'a DataPlane) -> Callees<'a> {
        let open = (self.0.service.resource == SERVICES).then(|| count(plane, &self.0));
        Callees {
            attempts: Attempts::new(plane, &self.0),
            tried: None,
            _open: open,
        }
    }
}

impl Callees<'_> {
    /// Returns the next pod. If the Deployment has scaled to zero, scales it up and waits for its
    /// first pod.
    ///
    /// # Errors
    ///
    /// Fails if there is no ready pod. Returns the last rejection if no further pod appears.
    pub async fn next(&mut self) -> Result<CalleePod, OpenError> {
        loop {
            let endpoint = self.tried.insert(self.attempts.next().await?);
            match endpoint.pod.clone() {
                Some((node, pod)) => {
                    return Ok(CalleePod {
                        node,
                        pod,
                        while_terminating: endpoint.while_terminating,
                    });
                }
                None => {
                    self.attempts.last =
                        OpenError::other(format!("endpoint {} is not a pod", endpoint.address));
                }
            }
        }
    }

    /// Records why the last pod did not start the call.
    pub fn refused(&mut self, reason: String) {
        self.attempts.last = OpenError::other(reason);
    }

    /// Records that the last pod accepted the call, so that session affinity sticks to that pod.
    pub fn taken(&self) {
        if let Some(endpoint) = &self.tried {
            self.attempts.connected(endpoint);
        }
    }
}
