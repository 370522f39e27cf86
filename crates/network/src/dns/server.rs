//! The DNS on sockets: UDP and TCP at one address, with bounds against floods.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::answer::{Answered, answer, answer_at_once, invalid};
use super::message::Transport;
use crate::{DataPlane, accept};

/// How many questions over UDP wait for others outside at a time; more are dropped, and clients ask
/// again.
const QUESTIONS_MAX: usize = 1024;
/// How many connections there are at a time.
const CONNECTIONS_MAX: usize = 256;
/// How long a client may be silent on a connection, or take nothing.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How many questions one connection may bring.
const QUESTIONS_PER_CONNECTION: usize = 1000;
/// The longest question: a name and EDNS need no more.
const QUESTION_MAX: usize = 4096;
/// Ports that are tried where the system chooses one.
const PORTS_TRIED: u32 = 16;

/// The sockets of a DNS server: UDP and TCP at one port.
#[derive(Debug)]
pub struct Server {
    datagrams: UdpSocket,
    connections: TcpListener,
}

impl Server {
    /// Opens both sockets; for port 0 at any port that is free for both protocols.
    ///
    /// # Errors
    ///
    /// When the address cannot be had.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let (datagrams, connections) = bind(address).await?;
        Ok(Self {
            datagrams,
            connections,
        })
    }

    /// The address that it is served at.
    ///
    /// # Errors
    ///
    /// When the operating system does not say.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.datagrams.local_addr()
    }

    /// Answers until the member stops.
    pub fn serve(self, plane: Arc<DataPlane>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let closed = plane.shutdown.clone();
            let datagrams =
                serve_datagrams(Arc::clone(&plane), Arc::new(self.datagrams), closed.clone());
            // Datagrams have a task of their own, so that none of them polls the listener.
            let datagrams = crate::task::spawn(datagrams);
            serve_connections(plane, self.connections, closed).await;
            let _ = datagrams.await;
        })
    }
}

/// Both sockets at one port. Where the system chooses it, it does so for the first of them: the
/// other protocol's may be taken.
async fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut tries = if address.port() == 0 { PORTS_TRIED } else { 1 };
    loop {
        let datagrams = UdpSocket::bind(address).await?;
        tries -= 1;
        match TcpListener::bind(datagrams.local_addr()?).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries > 0 => {}
            connections => return Ok((datagrams, connections?)),
        }
    }
}

/// Answers datagrams until it is closed.
pub(crate) async fn serve_datagrams(
    plane: Arc<DataPlane>,
    socket: Arc<UdpSocket>,
    closed: CancellationToken,
) {
    let permits = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let mut buffer = vec![0; QUESTION_MAX];
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            () = closed.cancelled() => return,
        };
        // An answer that a client refused comes back as an error; the server ignores it.
        let Ok((length, client)) = received else {
            continue;
        };
        match answer_at_once(&plane, &buffer[..length], Transport::Udp) {
            // Where there is no room to send it, it is lost like any datagram.
            Answered::At(reply) => drop(socket.try_send_to(&reply, client)),
            Answered::Never => {}
            Answered::Asks(asks) => {
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                    continue;
                };
                let plane = Arc::clone(&plane);
                let socket = Arc::clone(&socket);
                crate::task::spawn(async move {
                    if let Some(reply) = asks.answer(&plane).await {
                        let _ = socket.send_to(&reply, client).await;
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_connections(
    plane: Arc<DataPlane>,
    listener: TcpListener,
    closed: CancellationToken,
) {
    let serve = |stream, _| {
        let plane = Arc::clone(&plane);
        let closed = closed.clone();
        async move {
            _ = closed
                .run_until_cancelled(serve_stream(&plane, stream))
                .await;
        }
    };
    accept::connections(&listener, CONNECTIONS_MAX, &closed, serve).await;
}

/// Answers the questions of one connection, each with its length in two bytes before it, until it
/// ends.
pub(crate) async fn serve_stream(
    plane: &DataPlane,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) {
    for _ in 0..QUESTIONS_PER_CONNECTION {
        let one = tokio::time::timeout(SILENCE_MAX, serve_one(plane, &mut stream)).await;
        if !matches!(one, Ok(Ok(()))) {
            return;
        }
    }
}

async fn serve_one(
    plane: &DataPlane,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    let length = usize::from(stream.read_u16().await?);
    if length > QUESTION_MAX {
        return Err(invalid("the question is too long"));
    }
    let mut packet = vec![0; length];
    stream.read_exact(&mut packet).await?;
    let reply = answer(plane, &packet, Transport::Tcp)
        .await
        .ok_or_else(|| invalid("the message is not a DNS query"))?;
    let length = u16::try_from(reply.len()).map_err(|_| invalid("the answer is too long"))?;
    let mut framed = Vec::with_capacity(reply.len() + 2);
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(&reply);
    stream.write_all(&framed).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_that_the_system_chooses_is_free_for_both_protocols() {
        let mut taken = Vec::new();
        for _ in 0..500 {
            taken.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        // One in fifty of them would be one that is taken.
        for _ in 0..1_000 {
            let (datagrams, connections) = bind(([127, 0, 0, 1], 0).into()).await.unwrap();
            assert_eq!(
                datagrams.local_addr().unwrap(),
                connections.local_addr().unwrap()
            );
        }
    }
}
