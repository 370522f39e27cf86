//! The pods that a call of a component's export goes to. A call follows the rules of a connection,
//! but needs no port.

use coracle_api::resources::SERVICES;
use coracle_api::{ObjectKey, Uid};
use coracle_runtime::OpenError;

use super::endpoints::{ANY_PORT, Endpoint};
use super::{Attempts, ServicePort, Via, WhileEnding, count};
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
    /// The pod.
    pub pod: Uid,
    /// Whether the pod takes the call while it is being deleted.
    pub while_ending: WhileEnding,
}

/// The pods of one call, in the order in which it tries them. A Service counts the call as an open
/// connection meanwhile.
#[derive(Debug)]
pub struct Callees<'a> {
    attempts: Attempts<'a>,
    tried: Option<Endpoint>,
    _open: Option<Open>,
}

impl Callee {
    /// The target as the member of this node calls it, so `internalTrafficPolicy` and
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
    /// The next pod. It starts a Deployment that has scaled to zero, and waits for its first pod.
    ///
    /// # Errors
    ///
    /// When there is no ready pod, or the last refusal when no further pod appears.
    pub async fn next(&mut self) -> Result<CalleePod, OpenError> {
        loop {
            let endpoint = self.tried.insert(self.attempts.next().await?);
            match endpoint.pod.clone() {
                Some((node, pod)) => {
                    return Ok(CalleePod {
                        node,
                        pod,
                        while_ending: endpoint.while_ending,
                    });
                }
                None => {
                    self.attempts.last =
                        OpenError::other(format!("endpoint {} is no pod", endpoint.address));
                }
            }
        }
    }

    /// The last pod has not begun the call, for this reason.
    pub fn refused(&mut self, why: String) {
        self.attempts.last = OpenError::other(why);
    }

    /// The last pod has taken the call. A Service with session affinity then keeps to that pod.
    pub fn taken(&self) {
        if let Some(endpoint) = &self.tried {
            self.attempts.connected(endpoint);
        }
    }
}
