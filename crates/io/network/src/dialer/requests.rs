//! The endpoint for one HTTP request of a proxy. Policies, readiness and affinity apply to each
//! request, although clients share connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use coracle_api::Uid;
use coracle_runtime::{ByteStream, EndpointConnection, EndpointKey, OpenError, Responder};
use coracle_store::View;
use parking_lot::Mutex;

use super::endpoints::Endpoint;
use super::{
    Attempts, End, Protocol, ServicePort, WhileTerminating, builtin_service, count, end_at,
    is_member_node, is_silent, is_terminating, open_for_service, permit, runtime_of,
    service_stream,
};
use crate::traffic::Open;
use crate::{DataPlane, failover};

/// The Dialer's state for a connection that requests share.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Weak, because an idle connection must not keep a stopped cluster's data plane alive.
    plane: Weak<DataPlane>,
    /// `None` for a Service that the member itself serves.
    endpoint_key: Option<EndpointKey>,
    /// The most recent client of a proxy. If the endpoint terminates before it starts on a request,
    /// this client's policies determine the next endpoint.
    client: Mutex<Option<ServicePort>>,
    has_moved: AtomicBool,
}

impl Connection {
    pub(super) fn new(plane: &Arc<DataPlane>, endpoint_key: Option<EndpointKey>) -> Arc<Self> {
        Arc::new(Self {
            plane: Arc::downgrade(plane),
            endpoint_key,
            client: Mutex::default(),
            has_moved: AtomicBool::new(false),
        })
    }

    /// Wraps the connection's stream, so that it can fail over to another endpoint of the Service.
    pub(super) fn with_handover(
        self: &Arc<Self>,
        plane: &Arc<DataPlane>,
        first_client: ServicePort,
        stream: ByteStream,
    ) -> ByteStream {
        let moving = Arc::clone(self);
        let next = move || {
            // After a handover, `endpoint_key` no longer describes where the connection leads.
            moving.has_moved.store(true, Ordering::Release);
            moving
                .client
                .lock()
                .as_ref()
                .unwrap_or(&first_client)
                .clone()
        };
        service_stream(plane, next, stream)
    }

    /// Records the client of the next request.
    pub(crate) fn is_for(&self, to: &ServicePort) {
        *self.client.lock() = Some(to.clone());
    }
}

impl EndpointConnection for Connection {
    fn endpoint_key(&self) -> Option<&EndpointKey> {
        self.endpoint_key
            .as_ref()
            .filter(|_| !self.has_moved.load(Ordering::Acquire))
    }

    fn is_ending(&self) -> bool {
        let pod = self.endpoint_key.as_ref().and_then(|key| key.pod.as_ref());
        self.plane.upgrade().is_none_or(|plane| {
            plane.shutdown.is_cancelled()
                || pod.is_some_and(|(node, pod)| is_ending(&plane.view(), node, pod))
        })
    }
}

/// Whether a pod has been deleted, or will exit with its node.
pub(super) fn is_ending(view: &View, node: &str, pod: &Uid) -> bool {
    is_terminating(view, pod) || failover::is_stopping(view, node)
}

/// The destination of a request.
pub(crate) enum Taken<T> {
    /// A runtime of this process.
    Here(Responder),
    /// A connection from the caller's pool.
    Pooled(T),
    /// A new connection.
    Opened(ByteStream, Arc<Connection>),
}

/// Finds the endpoint for a request. `pooled` returns a pooled connection to an endpoint, if there
/// is one. The Service counts the request until [`Open`] is dropped.
///
/// An upgrade needs a connection, so no runtime takes it directly.
pub(crate) async fn connect_for_request<T>(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    is_upgrade: bool,
    pooled: impl Fn(&EndpointKey) -> Option<T>,
) -> Result<(Taken<T>, Open), OpenError> {
    let counted = count(plane, to);
    if let Some(stream) = builtin_service(plane, to).await {
        return Ok((opened(plane, to, None, stream?), counted));
    }
    let mut attempts = Attempts::new(plane, to);
    loop {
        let endpoint = attempts.next().await?;
        let taken = match responder(plane, &endpoint, is_upgrade) {
            Some(responder) => Ok(Taken::Here(responder)),
            // Boxed to keep the future small for requests that are served in this process.
            None => Box::pin(connection(plane, to, &endpoint, &pooled)).await,
        };
        match taken {
            Ok(taken) => {
                if matches!(taken, Taken::Opened(..)) {
                    attempts.check_client()?;
                }
                attempts.connected(&endpoint);
                return Ok((taken, counted));
            }
            Err(error) => attempts.failed(&endpoint, error),
        }
    }
}

fn responder(plane: &DataPlane, endpoint: &Endpoint, is_upgrade: bool) -> Option<Responder> {
    let (node, pod) = endpoint.pod.as_ref().filter(|_| !is_upgrade)?;
    let (runtime, spec) = runtime_of(plane, &endpoint.in_pod(node, pod, Protocol::Tcp)).ok()?;
    runtime.responder(&spec)
}

async fn connection<T>(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    endpoint: &Endpoint,
    pooled: &impl Fn(&EndpointKey) -> Option<T>,
) -> Result<Taken<T>, OpenError> {
    let mut endpoint_key = EndpointKey {
        address: endpoint.endpoint_key(),
        pod: endpoint.pod.clone(),
    };
    if !endpoint_key
        .pod
        .as_ref()
        .is_some_and(|(node, _)| is_member_node(plane, node))
    {
        // The address decides where such a connection leads, whatever pod the slice names.
        let end = end_at(plane, &plane.view(), endpoint.address);
        endpoint_key.pod = if let End::Pod(pod) = &end {
            Some((String::new(), pod.clone()))
        } else {
            None
        };
        let end = if endpoint_key.pod.is_some() {
            end
        } else {
            End::Address(endpoint.address)
        };
        permit(plane, &to.from, &end, endpoint.port, Protocol::Tcp)?;
    }
    let ends = endpoint_key
        .pod
        .as_ref()
        .is_some_and(|(_, pod)| is_terminating(&plane.view(), pod));
    let refuses = ends && endpoint.while_terminating == WhileTerminating::Refuse;
    // A request that is sent to a silent machine cannot be taken back, but a new connection can.
    if !refuses
        && !is_silent(plane, endpoint)
        && let Some(pooled) = pooled(&endpoint_key)
    {
        return Ok(Taken::Pooled(pooled));
    }
    // The pod sees the node as its peer. A client's address would be wrong for the connection's
    // next request.
    let stream = open_for_service(plane, to, &End::Node, endpoint).await?;
    // Never pool a connection to a terminating pod.
    Ok(opened(plane, to, (!ends).then_some(endpoint_key), stream))
}

fn opened<T>(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    endpoint_key: Option<EndpointKey>,
    stream: ByteStream,
) -> Taken<T> {
    let connection = Connection::new(plane, endpoint_key);
    let stream = connection.with_handover(plane, to.clone(), stream);
    Taken::Opened(stream, connection)
}
