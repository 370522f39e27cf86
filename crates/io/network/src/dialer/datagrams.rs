//! Carries datagrams over byte streams, so that UDP can use the same routes as TCP. Each datagram
//! has a two-byte length prefix.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use coracle_runtime::{ByteStream, OpenError};
use tokio::io::DuplexStream;
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::endpoints::Endpoint;
use super::{
    Protocol, Resolved, ServicePort, count, dial_address, dial_pod, is_silent, permit_endpoint,
};
use crate::framing::{read_datagram, write_datagram};
use crate::scale_to_zero::Hold;
use crate::{DataPlane, dns};

/// The largest datagram.
pub(crate) const DATAGRAM_MAX: usize = 65_535;
/// The buffer size in each direction, which holds a few of the largest datagrams.
const BUFFER_BYTES: usize = 4 * DATAGRAM_MAX;

/// Opens a datagram channel for a client at `source`. Also returns the chosen endpoint, because the
/// flow must close when the Service loses that endpoint.
pub(crate) async fn dial_datagrams(
    plane: &Arc<DataPlane>,
    resolved: &Resolved,
    source: Option<SocketAddr>,
) -> Result<(ByteStream, Option<Endpoint>), OpenError> {
    match resolved {
        Resolved::Service(to) => dial_endpoint(plane, to, source).await,
        Resolved::Address(address, from) => Ok((
            dial_address(plane, from, *address, Protocol::Udp, source).await?,
            None,
        )),
    }
}

async fn dial_endpoint(
    plane: &Arc<DataPlane>,
    to: &ServicePort,
    source: Option<SocketAddr>,
) -> Result<(ByteStream, Option<Endpoint>), OpenError> {
    // DNS over TCP uses the same length prefix as these datagrams.
    if to.service == dns::service() && to.port == dns::PORT {
        let client = super::lookups::owner_of(plane, &to.from);
        return Ok((dns::connect(plane, client), None));
    }
    let open = count(plane, to);
    let (candidates, _) = super::attempts::candidates(plane, &mut Hold::new(plane, to), to).await?;
    let affinity = candidates.affinity;
    let mut last = OpenError::refused("connection refused");
    let mut order = Vec::from_iter(plane.balancer.order(to, candidates, Instant::now()));
    order.sort_by_cached_key(|endpoint| is_silent(plane, endpoint));
    for endpoint in order {
        if let Err(denied) = permit_endpoint(plane, &to.from, &endpoint, Protocol::Udp) {
            last = denied;
            continue;
        }
        let opened = match &endpoint.pod {
            Some((node, pod))
                if plane.pods.runtime(node).is_some() || plane.pods.is_remote(node) =>
            {
                dial_pod(
                    plane,
                    &to.from,
                    &endpoint.in_pod(node, pod, Protocol::Udp).from(source),
                )
                .await
            }
            _ => {
                dial_address(
                    plane,
                    &to.from,
                    endpoint.endpoint_key(),
                    Protocol::Udp,
                    source,
                )
                .await
            }
        };
        match opened {
            Ok(stream) => {
                plane
                    .balancer
                    .connected(to, &endpoint, affinity, Instant::now());
                return Ok((open.with(stream), Some(endpoint)));
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Whether an endpoint still receives a Service's datagrams.
pub(crate) fn still_accepts(
    plane: &DataPlane,
    resolved: &Resolved,
    endpoint: Option<&Endpoint>,
) -> bool {
    let (Resolved::Service(to), Some(endpoint)) = (resolved, endpoint) else {
        return true;
    };
    let is_same = |other: &Endpoint| other.is_at(endpoint);
    super::own_pods::candidates(plane, &plane.view(), to)
        .is_ok_and(|candidates| candidates.endpoints.iter().any(is_same))
}

/// Opens a datagram channel to an address through a UDP socket of the host.
pub(crate) async fn by_socket(address: SocketAddr) -> io::Result<ByteStream> {
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(address).await?;
    let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
    coracle_os::task::spawn(async move {
        let _ = forward(&socket, ours).await;
    });
    Ok(Box::pin(theirs.compat()))
}

/// Carries datagrams between a stream and a socket until the stream ends.
async fn forward(socket: &UdpSocket, stream: DuplexStream) -> io::Result<()> {
    let (mut from, mut to) = tokio::io::split(stream);
    let sending = async {
        loop {
            // UDP is unreliable, so a failed send only drops the datagram.
            let _ = socket.send(&read_datagram(&mut from).await?).await;
        }
    };
    let receiving = async {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            if let Ok(length) = socket.recv(&mut buffer).await {
                write_datagram(&mut to, &buffer[..length]).await?;
            }
        }
    };
    tokio::select! {
        result = sending => result,
        result = receiving => result,
    }
}
