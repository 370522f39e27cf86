//! Receives the connections and datagrams that the table redirects from the host and its
//! containers, with their original destinations.

use std::collections::BTreeMap;
use std::io;
use std::io::IoSliceMut;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::{ByteStream, OpenError};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{BufReader, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::privileged::{self, Order, Privileged};
use super::queue::{Syn, Verdict};
use crate::carry::both_ways;
use crate::dialer::{self, DATAGRAM_MAX, Meant, Protocol};
use crate::scale_to_zero::is_scaled;
use crate::services::{Ends, Flow, Flows};
use crate::{DataPlane, accept, dns};

/// How many connections there are at a time.
const CONNECTIONS_MAX: usize = 8192;
/// How many questions to the DNS are worked on at a time; more are lost, and clients ask again.
const QUESTIONS_MAX: usize = 1024;
/// How many handshakes wait for their backend or their client. The listener accepts further ones
/// before it dials.
const HANDSHAKES_MAX: usize = 512;
/// How long a backend's connection waits for a client to finish its handshake.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(5);

/// The unfinished handshakes. The backend answers before the client's `connect` does, so a closed
/// port refuses it.
#[derive(Default)]
pub(super) struct Handshakes(Mutex<Backends>);

/// `None` while the dial lasts. The guard ends the wait for the client.
type Backends = BTreeMap<Ends, Option<(ByteStream, DropGuard)>>;

impl Handshakes {
    fn backends(&self) -> MutexGuard<'_, Backends> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task that gives the queue its verdicts, until `closed` or the helper's end.
    pub(super) async fn follow(
        self: Arc<Self>,
        plane: Arc<DataPlane>,
        privileged: &Privileged,
        closed: CancellationToken,
    ) -> io::Result<JoinHandle<()>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let source = privileged
            .carry_out(Order::RelayQueue(listener.local_addr()?.port()))
            .await?;
        let (mut stream, peer) = timeout(HANDSHAKE_WAIT, listener.accept()).await??;
        if peer.to_string() != source {
            return Err(io::Error::other(
                "another program has connected to the port for the queue",
            ));
        }
        stream.set_nodelay(true)?;
        Ok(crate::task::spawn(async move {
            let (input, mut output) = stream.split();
            let (verdicts, mut decided) = mpsc::channel(HANDSHAKES_MAX);
            let reading = async {
                let mut input = BufReader::new(input);
                while let Ok(Some(syn)) = privileged::receive::<Syn>(&mut input).await {
                    if let Some(verdict) = self.begin(&plane, syn) {
                        let _ = verdicts.send((syn.id, verdict)).await;
                    } else {
                        let deciding =
                            Arc::clone(&self).decide(Arc::clone(&plane), syn, verdicts.clone());
                        crate::task::spawn(closed.clone().run_until_cancelled_owned(deciding));
                    }
                }
            };
            let writing = async {
                while let Some(verdict) = decided.recv().await
                    && privileged::send(&mut output, &verdict).await.is_ok()
                {}
            };
            tokio::select! {
                () = reading => {}
                () = writing => {}
                () = closed.cancelled() => {}
            }
        }))
    }

    /// The verdict of a SYN that needs no dial. Any other SYN gets an entry.
    fn begin(&self, plane: &DataPlane, Syn { from, to, .. }: Syn) -> Option<Verdict> {
        // The start of a pod may take longer than a client waits for its `connect`.
        let meant = dialer::meant(plane, from.ip(), to, Protocol::Tcp);
        let may_start = matches!(meant, Meant::Service(port) if is_scaled(plane, &port.service));
        let mut backends = self.backends();
        match backends.get(&(from, to)) {
            // The client has repeated its SYN.
            Some(None) => Some(Verdict::Drop),
            None if !may_start && backends.len() < HANDSHAKES_MAX => {
                backends.insert((from, to), None);
                None
            }
            _ => Some(Verdict::Accept),
        }
    }

    async fn decide(
        self: Arc<Self>,
        plane: Arc<DataPlane>,
        syn: Syn,
        verdicts: mpsc::Sender<(u32, Verdict)>,
    ) {
        let ends = (syn.from, syn.to);
        let taken = CancellationToken::new();
        let Some(backend) = dial(&plane, syn.from.ip(), syn.to).await else {
            self.backends().remove(&ends);
            let _ = verdicts.send((syn.id, Verdict::Refuse)).await;
            return;
        };
        self.backends()
            .insert(ends, Some((backend, taken.clone().drop_guard())));
        let _ = verdicts.send((syn.id, Verdict::Accept)).await;
        if timeout(HANDSHAKE_WAIT, taken.cancelled()).await.is_err() {
            self.backends().remove(&ends);
        }
    }
}

/// The sockets that the table leads to.
#[derive(Debug)]
pub(super) struct Sockets {
    connections: TcpListener,
    datagrams: Arc<UdpSocket>,
    /// It does not listen, so the kernel refuses its clients.
    closed: tokio::net::TcpSocket,
}

impl Sockets {
    /// At ports that are free.
    pub(super) fn open() -> io::Result<Self> {
        let connections = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        connections.set_nonblocking(true)?;
        connections.bind(&any(0).into())?;
        connections.listen(1024)?;
        let datagrams = Arc::new(datagram_socket()?);
        setsockopt(&datagrams, sockopt::Ipv4OrigDstAddr, &true).map_err(io::Error::from)?;
        let connections = TcpListener::from_std(connections.into())?;
        let closed = tokio::net::TcpSocket::new_v4()?;
        closed.bind(any(0))?;
        Ok(Self {
            connections,
            datagrams,
            closed,
        })
    }

    /// The ports: of connections, of datagrams, of refused connections.
    pub(super) fn ports(&self) -> io::Result<[u16; 3]> {
        Ok([
            self.connections.local_addr()?,
            self.datagrams.local_addr()?,
            self.closed.local_addr()?,
        ]
        .map(|at| at.port()))
    }

    /// Serves redirected traffic until `closed`.
    pub(super) async fn serve(
        self,
        plane: Arc<DataPlane>,
        privileged: Arc<Privileged>,
        handshakes: Arc<Handshakes>,
        closed: CancellationToken,
    ) {
        let serve = |stream, from| {
            let plane = Arc::clone(&plane);
            let handshakes = Arc::clone(&handshakes);
            let closed = closed.clone();
            async move {
                _ = closed
                    .run_until_cancelled(join(&plane, &handshakes, stream, from))
                    .await;
            }
        };
        let connections = accept::connections(&self.connections, CONNECTIONS_MAX, &closed, serve);
        let datagrams = receive(&plane, &self.datagrams, &privileged, &closed);
        tokio::select! {
            () = connections => {}
            () = datagrams => {}
        }
    }
}

fn any(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

/// A socket for redirected datagrams. The kernel gives its answers the address that was asked.
fn datagram_socket() -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&any(0).into())?;
    UdpSocket::from_std(socket.into())
}

/// Where a connection was meant to go; `None` for one that was opened to this port itself.
fn meant_for(stream: &TcpStream) -> Option<SocketAddr> {
    let original = SockRef::from(stream).original_dst_v4().ok()?.as_socket()?;
    (Some(original) != stream.local_addr().ok()).then_some(original)
}

async fn dial(plane: &Arc<DataPlane>, from: IpAddr, to: SocketAddr) -> Option<ByteStream> {
    let dialed = if !may_enter(plane, to.ip()) {
        Err(OpenError::other("the address is outside the cluster"))
    } else if is_dns(plane, to) {
        Ok(dns::connect(plane))
    } else {
        dialer::dial_meant(plane, &dialer::meant(plane, from, to, Protocol::Tcp)).await
    };
    dialed
        .inspect_err(
            |error| tracing::debug!(%from, %to, %error, "a connection into the cluster is refused"),
        )
        .ok()
}

async fn join(
    plane: &Arc<DataPlane>,
    handshakes: &Handshakes,
    client: accept::Connection,
    from: SocketAddr,
) {
    // A client that has passed the queue unchecked sees a reset, not an end of the stream.
    let refuse = |client: &TcpStream| drop(SockRef::from(client).set_linger(Some(Duration::ZERO)));
    let Some(to) = meant_for(client.socket()) else {
        return refuse(client.socket());
    };
    let _ = client.socket().set_nodelay(true);
    let waiting = handshakes
        .backends()
        .remove(&(from, to))
        .flatten()
        .map(|(backend, _)| backend);
    let backend = if waiting.is_some() {
        waiting
    } else {
        dial(plane, from.ip(), to).await
    };
    let Some(backend) = backend else {
        return refuse(client.socket());
    };
    if let Err(error) = both_ways(client, backend.compat()).await {
        tracing::debug!(%from, %to, %error, "a connection into the cluster broke");
    }
}

/// Takes datagrams for one address until it is closed; gives the port where.
pub(super) fn know(
    plane: &Arc<DataPlane>,
    to: SocketAddr,
    closed: &CancellationToken,
) -> io::Result<u16> {
    let socket = Arc::new(datagram_socket()?);
    let port = socket.local_addr()?.port();
    let plane = Arc::clone(plane);
    let closed = closed.clone();
    if is_dns(&plane, to) {
        crate::task::spawn(dns::serve_datagrams(plane, socket, closed));
    } else {
        crate::task::spawn(take(plane, socket, to, closed));
    }
    Ok(port)
}

/// The same for a port of a service.
async fn take(
    plane: Arc<DataPlane>,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    closed: CancellationToken,
) {
    let flows = Flows::default();
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            () = closed.cancelled() => return,
        };
        let Ok((length, from)) = received else {
            continue;
        };
        let datagram = Bytes::copy_from_slice(&buffer[..length]);
        let ends = (from, to);
        // The port is open to others, too; only the host and its containers are led here.
        let end = dialer::end_at(&plane, &plane.view(), from.ip());
        if matches!(end, dialer::End::Address(_)) || flows.pass(&ends, &datagram) {
            continue;
        }
        let meant = dialer::meant(&plane, from.ip(), to, Protocol::Udp);
        flows.begin(
            &plane,
            Flow {
                ends,
                to: meant,
                socket: Arc::clone(&socket),
            },
            datagram,
            &closed,
        );
    }
}

/// Whether this process answers for an address: this port leads nowhere else.
fn may_enter(plane: &DataPlane, to: IpAddr) -> bool {
    plane.is_in_cluster(to) || !plane.addresses.services(&plane.view(), to).is_empty()
}

/// Whether a packet is for the DNS: its Service, or port 53 of the host's address among containers.
fn is_dns(plane: &DataPlane, to: SocketAddr) -> bool {
    to.port() == dns::PORT && {
        let view = plane.view();
        dialer::service_at(&view, to.ip()) == Some(dns::service())
            || plane.addresses.is_gateway(&view, to.ip())
    }
}

async fn receive(
    plane: &Arc<DataPlane>,
    socket: &Arc<UdpSocket>,
    privileged: &Privileged,
    closed: &CancellationToken,
) {
    let flows = Flows::default();
    let questions = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let received = tokio::select! {
            received = socket.async_io(Interest::READABLE, || receive_one(socket, &mut buffer)) => received,
            () = closed.cancelled() => return,
        };
        let Ok((length, from, own)) = received else {
            continue;
        };
        // Asked each time: a client may send to others from the same port, which is a flow of its
        // own.
        let to = match privileged.original_destination(from, own).await {
            Ok(to) => to,
            Err(error) => {
                tracing::debug!(%from, %error, "a datagram is lost: nobody knows whom it was meant for");
                continue;
            }
        };
        let from = SocketAddr::V4(from);
        let datagram = Bytes::copy_from_slice(&buffer[..length]);
        if !plane.is_in_cluster(to.ip()) || flows.pass(&(from, to), &datagram) {
            continue;
        }
        let reply = Arc::clone(socket);
        if is_dns(plane, to) {
            let Ok(permit) = Arc::clone(&questions).try_acquire_owned() else {
                continue;
            };
            let plane = Arc::clone(plane);
            crate::task::spawn(async move {
                if let Some(answer) = dns::answer(&plane, &datagram, dns::Transport::Udp).await {
                    let _ = reply.send_to(&answer, from).await;
                }
                drop(permit);
            });
            continue;
        }
        let ends = (from, to);
        let to = dialer::meant(plane, from.ip(), to, Protocol::Udp);
        flows.begin(
            plane,
            Flow {
                ends,
                to,
                socket: reply,
            },
            datagram,
            closed,
        );
    }
}

/// One datagram: its length, its sender, and the address of this host that it came to.
fn receive_one(
    socket: &UdpSocket,
    buffer: &mut [u8],
) -> io::Result<(usize, SocketAddrV4, SocketAddrV4)> {
    let mut control = nix::cmsg_space!(nix::libc::sockaddr_in);
    let mut slices = [IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_DONTWAIT;
    let received =
        recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut slices, Some(&mut control), flags)?;
    let from = received.address.map(SocketAddrV4::from);
    let to = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4OrigDstAddr(address) => {
            let ip = Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr));
            Some(SocketAddrV4::new(ip, u16::from_be(address.sin_port)))
        }
        _ => None,
    });
    match (from, to) {
        (Some(from), Some(to)) => Ok((received.bytes, from, to)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
