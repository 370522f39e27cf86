//! Connections to a Service from a container whose endpoint is on the same bridge. The Dialer
//! chooses the endpoint as it does for any client, but opens no stream, because the kernel can carry
//! the bytes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::{ByteStream, OpenError};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{
    End, Endpoint, Protocol, RangeOfNode, Reached, ServicePort, count, reach, runtime_of,
    service_stream,
};
use crate::{DataPlane, Range};

/// How long a container may take to show that it listens. Linux completes the handshake by itself
/// after 200 ms.
const LISTENING_TIMEOUT: Duration = Duration::from_millis(100);

/// An endpoint on the client's own bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Neighbor {
    pub(crate) address: SocketAddrV4,
    /// The host's address on that bridge.
    pub(crate) gateway: Ipv4Addr,
}

/// The way to the endpoint that the Dialer has chosen.
pub(crate) enum Chosen {
    Neighbor(Neighbor),
    Stream(ByteStream),
}

/// Like [`super::dial_service`], but opens no stream to an endpoint that listens on the bridge of
/// `client`.
pub(crate) async fn choose_or_dial(
    plane: &Arc<DataPlane>,
    to: ServicePort,
    client: Ipv4Addr,
) -> Result<Chosen, OpenError> {
    let open = count(plane, &to);
    let take = |endpoint: &Endpoint| if_listening(neighbor(plane, &to.from, client, endpoint));
    let reached = reach(plane, &to, take).await?;
    Ok(match reached {
        Reached::Taken(neighbor) => Chosen::Neighbor(neighbor),
        Reached::Open(first) => {
            Chosen::Stream(open.with(service_stream(plane, move || to.clone(), first)))
        }
    })
}

/// Returns the endpoint's address, if it and the client are two pods on one bridge.
fn neighbor(
    plane: &DataPlane,
    from: &End,
    client: Ipv4Addr,
    endpoint: &Endpoint,
) -> Option<Neighbor> {
    let End::Pod(from) = from else { return None };
    let (node, pod) = endpoint.pod.as_ref()?;
    // The runtime says where the pod is, because anybody may have written the EndpointSlice.
    let (runtime, _) = runtime_of(plane, &endpoint.in_pod(node, pod, Protocol::Tcp)).ok()?;
    let IpAddr::V4(address) = runtime.kernel_address(pod)? else {
        return None;
    };
    let view = plane.view();
    let node = RangeOfNode::of(&view, view.by_uid(from)?)?;
    let bridge = Range::parse(&node.spec.pod_cidr)?.lower_half();
    // The Engine isolates its bridges from each other, and a bridge sends no packet back to the
    // pod that it came from.
    let are_neighbors =
        bridge.contains(client.into()) && bridge.contains(address.into()) && client != address;
    are_neighbors.then(|| Neighbor {
        address: SocketAddrV4::new(address, endpoint.port),
        gateway: bridge.gateway(),
    })
}

/// A client that the kernel has sent to a closed port gets no second endpoint. So the Dialer dials a
/// neighbor that does not listen, and handles the failure like any other.
async fn if_listening(neighbor: Option<Neighbor>) -> Option<Neighbor> {
    let neighbor = neighbor?;
    let answered = timeout(LISTENING_TIMEOUT, begin_handshake(neighbor.address)).await;
    matches!(answered, Ok(Ok(()))).then_some(neighbor)
}

/// Begins a handshake, and resets it once the other side has agreed. The program that listens sees
/// no connection, which matters to one that serves a single client or counts aborted logins.
async fn begin_handshake(to: SocketAddrV4) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    // The first option holds back the handshake's last segment, and the second sends a reset
    // instead.
    socket.set_tcp_quickack(false)?;
    socket.set_linger(Some(Duration::ZERO))?;
    if let Err(error) = socket.connect(&to.into())
        && error.raw_os_error() != Some(nix::libc::EINPROGRESS)
    {
        return Err(error);
    }
    // On a bridge, the answer usually arrives during the call.
    if socket.peer_addr().is_ok() {
        return Ok(());
    }
    let stream = TcpStream::from_std(socket.into())?;
    stream.writable().await?;
    stream.peer_addr().map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_does_not_notice_the_check_that_it_listens() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(address) = listener.local_addr().unwrap() else {
            panic!("the listener has an IPv4 address");
        };
        begin_handshake(address).await.unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let (_, first) = listener.accept().await.unwrap();
        assert_eq!(first, client.local_addr().unwrap());
        drop(listener);
        begin_handshake(address).await.unwrap_err();
    }
}
