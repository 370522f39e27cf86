//! UDP to a pod. The runtime interface carries datagrams in a byte stream, each with a two-byte
//! length prefix.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use coracle_runtime::ByteStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::UdpSocket;
use tokio_util::compat::TokioAsyncReadCompatExt as _;

/// The maximum size of a datagram.
const DATAGRAM_MAX: usize = 65_535;
/// The buffer size in each direction, which holds a few datagrams of the maximum size.
const BUFFER_BYTES: usize = 4 * DATAGRAM_MAX;

/// Opens a datagram channel to an address. The socket lives as long as the stream.
pub(crate) async fn open(address: SocketAddr) -> io::Result<ByteStream> {
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(address).await?;
    Ok(through(socket))
}

/// Wraps a connected socket in a datagram channel. The socket lives as long as the stream.
pub(crate) fn through(socket: UdpSocket) -> ByteStream {
    let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
    coracle_os::task::spawn(async move {
        let _ = forward(&socket, ours).await;
    });
    Box::pin(theirs.compat())
}

/// Relays datagrams between a stream and a socket until the stream ends.
async fn forward(socket: &UdpSocket, stream: DuplexStream) -> io::Result<()> {
    let (mut from, mut to) = tokio::io::split(stream);
    let sending = async {
        loop {
            let length = from.read_u16().await?;
            let mut datagram = vec![0; usize::from(length)];
            from.read_exact(&mut datagram).await?;
            // UDP is unreliable anyway, so drop a datagram that cannot be sent.
            let _ = socket.send(&datagram).await;
        }
    };
    let receiving = async {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            // An error here usually reports that an earlier datagram was refused. The socket is
            // still usable.
            if let Ok(length) = socket.recv(&mut buffer).await {
                to.write_u16(length as u16).await?;
                to.write_all(&buffer[..length]).await?;
                to.flush().await?;
            }
        }
    };
    tokio::select! {
        result = sending => result,
        result = receiving => result,
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::compat::FuturesAsyncReadCompatExt as _;

    use super::*;

    #[tokio::test]
    async fn datagrams_keep_their_boundaries_both_ways() {
        let pod = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut stream = open(pod.local_addr().unwrap()).await.unwrap().compat();
        stream
            .write_all(&[0, 3, b'o', b'n', b'e', 0, 0, 0, 1, b'2'])
            .await
            .unwrap();
        let mut buffer = [0; 16];
        for expected in ["one", "", "2"] {
            let (length, from) = pod.recv_from(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..length], expected.as_bytes());
            pod.send_to(expected.as_bytes(), from).await.unwrap();
        }
        let mut answers = [0; 10];
        stream.read_exact(&mut answers).await.unwrap();
        assert_eq!(answers, [0, 3, b'o', b'n', b'e', 0, 0, 0, 1, b'2']);
    }
}
