//! Relays a flow of datagrams through the model in `udp.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_runtime::ByteStream;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::io::{ReadHalf, WriteHalf};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

use super::NetworkFaults;
use super::rules::{Path, Route, Side};
use super::udp::InFlight;
use crate::framing::{read_datagram, write_datagram};

/// The bytes that are buffered in each direction between the client and the relay.
const BUFFER_BYTES: usize = 8 << 10;

impl NetworkFaults {
    /// Subjects a flow to faults, and returns the client's end. UDP has no handshake, so a flow
    /// opens even during a partition.
    pub(crate) fn relay_datagrams(self: &Arc<Self>, path: Path, server: ByteStream) -> ByteStream {
        let (theirs, ours) = tokio::io::duplex(BUFFER_BYTES);
        let client: ByteStream = Box::pin(ours.compat());
        let (from_client, to_client) = tokio::io::split(client.compat());
        let (from_server, to_server) = tokio::io::split(server.compat());
        let requests = datagrams(from_client);
        let replies = datagrams(from_server);
        let faults = Arc::clone(self);
        self.spawn(async move {
            let has_closed = AtomicBool::new(false);
            tokio::select! {
                biased;
                () = carry(&faults, path.route(Side::Client), requests, to_server, &has_closed) => {}
                () = carry(&faults, path.route(Side::Server), replies, to_client, &has_closed) => {}
            }
        });
        Box::pin(theirs.compat())
    }
}

/// Reads datagrams until the sender closes. Unlike `read_datagram`, this is cancel-safe.
fn datagrams(sender: ReadHalf<Compat<ByteStream>>) -> BoxStream<'static, Bytes> {
    Box::pin(stream::unfold(sender, |mut sender| async move {
        let datagram = read_datagram(&mut sender).await.ok()?;
        Some((datagram, sender))
    }))
}

/// Carries one direction, until the sender has closed and nothing is in flight. Both directions
/// share `has_closed`, which says whether either end has closed.
fn carry<'a>(
    faults: &'a NetworkFaults,
    route: Route<'a>,
    mut sent: BoxStream<'static, Bytes>,
    mut receiver: WriteHalf<Compat<ByteStream>>,
    has_closed: &'a AtomicBool,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut in_flight = InFlight::default();
        let mut is_open = true;
        while is_open || in_flight.next_wakeup().is_some() {
            let due = in_flight.next_wakeup();
            tokio::select! {
                biased;
                next = sent.next(), if is_open => {
                    if let Some(datagram) = next {
                        in_flight.send(faults.now(), datagram, route, &mut faults.rules.lock());
                    } else {
                        is_open = false;
                        in_flight.is_receiver_gone |= has_closed.swap(true, Ordering::Relaxed);
                    }
                }
                () = faults.wake_at(due) => {}
            }
            // While the sender is open, only the receiver can have closed.
            in_flight.is_receiver_gone |= is_open && has_closed.load(Ordering::Relaxed);
            let arrived = in_flight.receive(faults.now(), route, &faults.rules.lock());
            for datagram in arrived {
                // If the receiver has closed, the other direction ends the flow.
                let _ = write_datagram(&mut receiver, &datagram).await;
            }
        }
    })
}
