//! Forwards UDP to Services. Each client of a port has its own flow to an endpoint, which expires
//! when both sides are idle.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::resources::ENDPOINT_SLICES;
use coracle_runtime::{ByteStream, OpenError};
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use tokio_util::sync::CancellationToken;

use super::{PortTarget, host_port};
use crate::DataPlane;
use crate::dialer::{self, DATAGRAM_MAX, Endpoint, Protocol, Resolved};
use crate::framing::{read_datagram, write_datagram};

/// The maximum number of concurrent flows per port. Datagrams from further clients are dropped.
const FLOWS_MAX: usize = 4096;
/// The maximum number of queued datagrams per flow. Further datagrams are dropped.
const WAITING_MAX: usize = 64;
/// A flow ends after this idle time, like a UDP stream in Linux's connection tracking.
const IDLE_MAX: Duration = Duration::from_mins(2);

/// The two ends of a flow: the client, and the address that it sent to.
pub type Ends = (SocketAddr, SocketAddr);

/// The flows of one socket.
#[derive(Clone, Debug, Default)]
pub struct Flows(Arc<Mutex<BTreeMap<Ends, mpsc::Sender<Bytes>>>>);

/// The parameters of a new flow.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) ends: Ends,
    pub(crate) to: Resolved,
    /// The socket that sends the replies.
    pub(crate) socket: Arc<UdpSocket>,
}

impl Flows {
    /// Passes a datagram to its flow. Returns `false` if there is no such flow.
    pub(crate) fn pass(&self, ends: &Ends, datagram: &Bytes) -> bool {
        let flows = self.0.lock();
        match flows.get(ends) {
            // A flow with a full queue drops the datagram.
            Some(flow) => !matches!(
                flow.try_send(datagram.clone()),
                Err(mpsc::error::TrySendError::Closed(_))
            ),
            None => false,
        }
    }

    /// Begins a flow to a destination with its first datagram.
    pub(crate) fn begin(
        &self,
        plane: &Arc<DataPlane>,
        flow: Flow,
        first: Bytes,
        closed: &CancellationToken,
    ) {
        let Flow { ends, to, socket } = flow;
        let plane = Arc::clone(plane);
        let way = async move {
            let (stream, chosen) = dialer::dial_datagrams(&plane, &to, Some(ends.0)).await?;
            Ok((stream, async move {
                revoked(&plane, &to, chosen.as_ref()).await;
            }))
        };
        self.start_with(way, ends, socket, first, closed);
    }

    /// Starts a flow with its first datagram. `way` opens the stream, and also yields a future that
    /// completes when the destination is gone. The flow stops then, or when `closed` is canceled.
    pub fn start_with<Gone: Future<Output = ()> + Send + 'static>(
        &self,
        way: impl Future<Output = Result<(ByteStream, Gone), OpenError>> + Send + 'static,
        ends: Ends,
        socket: Arc<UdpSocket>,
        first: Bytes,
        closed: &CancellationToken,
    ) {
        let (sender, datagrams) = mpsc::channel(WAITING_MAX);
        let _ = sender.try_send(first);
        {
            let mut flows = self.0.lock();
            if flows.len() >= FLOWS_MAX {
                return tracing::debug!(client = %ends.0, "dropped a datagram: too many flows");
            }
            flows.insert(ends, sender);
        }
        let flows = self.clone();
        let closed = closed.clone();
        let carrying = async move {
            let (stream, gone) = way.await.map_err(|error| io::Error::other(error.message))?;
            tokio::select! {
                carried = forward(stream, &socket, ends.0, datagrams) => carried,
                () = gone => Ok(()),
            }
        };
        coracle_os::task::spawn(async move {
            if let Some(Err(error)) = closed.run_until_cancelled(carrying).await {
                tracing::debug!(client = %ends.0, at = %ends.1, %error, "a flow of datagrams ended");
            }
            flows.0.lock().remove(&ends);
        });
    }
}

/// Carries datagrams both ways.
async fn forward(
    stream: ByteStream,
    socket: &UdpSocket,
    client: SocketAddr,
    mut datagrams: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    let (mut answers, mut endpoint) = tokio::io::split(stream.compat());
    let (read, mut answered) = mpsc::channel(WAITING_MAX);
    // `read_datagram` is not cancel-safe, so it runs in its own loop instead of the `select!`
    // below.
    let reading = async {
        loop {
            let datagram = read_datagram(&mut answers).await?;
            if read.send(datagram).await.is_err() {
                return Ok::<(), io::Error>(());
            }
        }
    };
    let carrying = async {
        loop {
            let idle = tokio::time::sleep(IDLE_MAX);
            tokio::select! {
                datagram = datagrams.recv() => match datagram {
                    Some(datagram) => write_datagram(&mut endpoint, &datagram).await?,
                    None => return Ok(()),
                },
                Some(answer) = answered.recv() => {
                    // A failed send loses the datagram.
                    let _ = socket.send_to(&answer, client).await;
                }
                () = idle => return Ok(()),
            }
        }
    };
    tokio::select! {
        read = reading => read,
        carried = carrying => carried,
    }
}

/// Waits until an endpoint stops receiving a Service's datagrams. The client's next datagram then
/// starts a flow to another endpoint.
async fn revoked(plane: &DataPlane, to: &Resolved, endpoint: Option<&Endpoint>) {
    let mut views = plane.views.clone();
    let mut seen = views.borrow().last_change(&ENDPOINT_SLICES);
    while dialer::still_accepts(plane, to, endpoint) {
        match views
            .wait_for(|view| view.last_change(&ENDPOINT_SLICES) != seen)
            .await
        {
            Ok(view) => seen = view.last_change(&ENDPOINT_SLICES),
            Err(_) => return,
        }
    }
}

/// Passes each datagram on a socket to its flow, or to `begin` if it has none, until `closed` is
/// canceled.
pub async fn receive(
    socket: &UdpSocket,
    flows: &Flows,
    closed: &CancellationToken,
    begin: impl Fn(Ends, Bytes),
) {
    let Ok(own) = socket.local_addr() else { return };
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            () = closed.cancelled() => return,
        };
        // A client's rejection of an earlier reply shows up here as an error. Ignore it.
        let Ok((length, client)) = received else {
            continue;
        };
        let datagram = Bytes::copy_from_slice(&buffer[..length]);
        if !flows.pass(&(client, own), &datagram) {
            begin((client, own), datagram);
        }
    }
}

/// Serves a Service's UDP port until `closed` is canceled.
pub(super) async fn serve(
    plane: Arc<DataPlane>,
    socket: UdpSocket,
    behind: PortTarget,
    closed: CancellationToken,
) {
    let socket = Arc::new(socket);
    let flows = Flows::default();
    let begin = |ends: Ends, datagram| {
        let client = ends.0.ip();
        if host_port::admits(&behind, client) && plane.exposure.admits(ends.0, ends.1) {
            let port = host_port::target(&plane, &behind, Protocol::Udp, client, ends.1.ip());
            let to = Resolved::Service(port);
            flows.begin(
                &plane,
                Flow {
                    ends,
                    to,
                    socket: Arc::clone(&socket),
                },
                datagram,
                &closed,
            );
        }
    };
    receive(&socket, &flows, &closed, begin).await;
}
