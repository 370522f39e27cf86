//! The endpoint for one HTTP request of a guest, whose container pools its connections to other
//! members.
//!
//! Each request is balanced, checked against the policies and counted as a new connection would be.
//! Only the last step differs: it may take an idle connection to the chosen pod.

use std::future::ready;
use std::sync::Arc;

use coracle_api::Uid;
use coracle_runtime::{
    ByteStream, Destination, EndpointKey, HttpConnection, OpenError, RequestRoute, ReservePooled,
};

use super::requests::{Connection, is_ending};
use super::{
    End, Endpoint, Protocol, Reached, ServicePort, Target, WhileTerminating, count, is_silent,
    open, permit_endpoint, pod_with, reach, service_stream, target_of,
};
use crate::DataPlane;

/// Returns `None` if the destination is neither a Service nor a pod whose connections are pooled.
pub(crate) async fn route_request(
    plane: &Arc<DataPlane>,
    from: &Uid,
    to: &Destination,
    reserve: &ReservePooled,
) -> Result<Option<RequestRoute>, OpenError> {
    let endpoint = match target_of(plane, from, to)? {
        Target::Service(to) => return to_service(plane, to, reserve).await.map(Some),
        Target::Endpoint(endpoint) => endpoint,
        Target::Address(to) if plane.pods.pod_at(to.ip()).is_none() => Endpoint {
            address: to.ip(),
            port: to.port(),
            pod: pod_with(plane, &plane.view(), to.ip()),
            while_terminating: WhileTerminating::Connect,
        },
        _ => return Ok(None),
    };
    let Some(key) = key_of(plane, &endpoint) else {
        return Ok(None);
    };
    let from = End::Pod(from.clone());
    permit_endpoint(plane, &from, &endpoint, Protocol::Tcp)?;
    if !is_silent(plane, &endpoint) && reserve(&key) {
        return Ok(Some(RequestRoute::Reserved(Box::new(()))));
    }
    Ok(Some(RequestRoute::Remote {
        stream: Box::pin(open(plane, &from, &endpoint)).await?,
        connection: Connection::new(plane, Some(key)),
        call: Box::new(()),
    }))
}

async fn to_service(
    plane: &Arc<DataPlane>,
    to: ServicePort,
    reserve: &ReservePooled,
) -> Result<RequestRoute, OpenError> {
    let call = count(plane, &to);
    let mut last_key = None;
    let take = |endpoint: &Endpoint| {
        last_key = key_of(plane, endpoint);
        // A request would wait on a silent machine's connection, whereas a dial gives up.
        let usable = last_key.as_ref().filter(|_| !is_silent(plane, endpoint));
        ready(usable.is_some_and(reserve).then_some(()))
    };
    let Reached::Open(stream) = reach(plane, &to, take).await? else {
        return Ok(RequestRoute::Reserved(Box::new(call)));
    };
    if last_key.is_none() {
        let stream = service_stream(plane, move || to.clone(), stream);
        return Ok(for_one_request(call.with(stream)));
    }
    let connection = Connection::new(plane, last_key);
    Ok(RequestRoute::Remote {
        stream: connection.with_handover(plane, to, stream),
        connection,
        call: Box::new(call),
    })
}

fn for_one_request(stream: ByteStream) -> RequestRoute {
    RequestRoute::Other(HttpConnection {
        stream,
        is_http2: false,
        is_reusable: false,
    })
}

/// Returns the key of an endpoint whose connections are pooled. Within the process, which is where
/// faults are injected, a new connection costs little.
fn key_of(plane: &DataPlane, endpoint: &Endpoint) -> Option<EndpointKey> {
    let (node, pod) = endpoint.pod.as_ref()?;
    let is_remote = plane.pods.runtime(node).is_none() && plane.pods.is_remote(node);
    (is_remote && !is_ending(&plane.view(), node, pod)).then(|| EndpointKey {
        address: endpoint.endpoint_key(),
        pod: endpoint.pod.clone(),
    })
}

#[cfg(test)]
mod tests;
