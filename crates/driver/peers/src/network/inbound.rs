//! Accepts the connections of other members, and receives their messages.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_engine::membership::{PeerTable, Verdict};
use coracle_engine::{Input, PEER_MESSAGE_BYTES_MAX, PeerMessage};
use coracle_raft::MemberId;
use coracle_raft::link::{Assembler, Fragment};
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::either::Either;

use super::dial::enable_keepalive;
use super::greeting::{Hello, HelloReply, PROTOCOL};
use super::{
    ACKNOWLEDGMENT, Accepted, CALL_BACK, GREETING_WAIT, IDLE_TIMEOUT, KEEPALIVE, Network,
    QUEUE_MAX, no_member, timed_out,
};
use crate::credentials::{self, CONTROL, PATH, VOLUMES};
use crate::frame;
use crate::revocable::Revocable;
use crate::silence::KEEPALIVE_INTERVAL;

/// How long a member that has just joined may connect before this member's list has it.
const NEWCOMER_WAIT: Duration = Duration::from_secs(30);
/// The maximum number of concurrent inbound connections per member. It is generous because dead
/// connections take a while to detect.
const INBOUND_MAX: usize = 1024;

impl Network {
    /// Reserves a slot for one more inbound connection from a member.
    pub(crate) fn admit(&self, member: Option<MemberId>) -> Option<OwnedSemaphorePermit> {
        let mut inbound = self.inbound.lock();
        Arc::clone(
            inbound
                .entry(member)
                .or_insert_with(|| Arc::new(Semaphore::new(INBOUND_MAX))),
        )
        .try_acquire_owned()
        .ok()
    }

    /// Returns whether a refused peer has probably joined so recently that this member has not
    /// applied its record yet, as when two machines join at once. It retries, and needs no warning.
    fn is_newcomer(&self, id: MemberId) -> bool {
        let last = self
            .peer_table
            .read(|table| table.records().last().map(|record| record.id));
        let last = last.unwrap_or(self.me);
        if id <= last {
            return false;
        }
        let mut newcomer = self.newcomer.lock();
        newcomer.take_if(|(_, known)| *known != last);
        let (since, _) = newcomer.get_or_insert((tokio::time::Instant::now(), last));
        tracing::debug!(member = id.0, "a peer is not in the list of members yet");
        since.elapsed() < NEWCOMER_WAIT
    }

    /// Serves a connection from another member, whose certificate has been verified against the
    /// peer CA.
    pub async fn accept(self: Arc<Self>, mut stream: Accepted, from: SocketAddr) {
        let connection = stream.get_ref().1;
        let Some((id, identity)) = credentials::peer_of(connection.peer_certificates()) else {
            return;
        };
        let verdict = if id == self.me {
            Verdict::Unknown
        } else {
            self.peer_table.verdict(id, &identity)
        };
        let Some(_permit) = self.admit((verdict != Verdict::Unknown).then_some(id)) else {
            return;
        };
        if verdict == Verdict::Known {
            stream.get_mut().0.enable();
        }
        let connection = stream.get_ref().1;
        if connection.alpn_protocol() != Some(CONTROL) {
            if let Either::Left(socket) = stream.get_ref().0.get_ref() {
                enable_keepalive(socket);
            }
            if connection.alpn_protocol() == Some(PATH) && verdict.may_connect() {
                if let Err(error) = self.serve_path(id, stream).await {
                    tracing::debug!(member = id.0, %error, "a callback or a relayed connection ended");
                }
            } else if connection.alpn_protocol() == Some(VOLUMES) && verdict == Verdict::Known {
                if let Err(error) = self.accept_for_volumes(id, stream) {
                    tracing::debug!(member = id.0, %error, "refused a connection for volumes");
                }
            } else if verdict == Verdict::Known {
                crate::bulk::serve(&self, id, identity, stream).await;
            } else if !self.is_newcomer(id) {
                tracing::warn!(member = id.0, %from, "refused the certificate of an unknown peer");
            }
            return;
        }
        let Ok(Ok(hello)) = timeout(GREETING_WAIT, frame::greeting::<Hello>(&mut stream)).await
        else {
            return;
        };
        // Reply even to a rejected peer, so that it learns why it was rejected.
        let reply = HelloReply {
            protocol: PROTOCOL.min(hello.protocol),
            welcome: self
                .peer_table
                .read(|peer_table| peer_table.handshake_response(verdict)),
        };
        if timeout(GREETING_WAIT, frame::greet(&mut stream, &reply))
            .await
            .is_err()
        {
            return;
        }
        if !verdict.may_connect() {
            if !self.is_newcomer(id) {
                tracing::warn!(member = id.0, %from, refused = ?verdict, "rejected a member");
            }
            let _ = stream.shutdown().await;
            return;
        }
        // Only a direct connection reveals the member's own address.
        if matches!(stream.get_ref().0.get_ref(), Either::Left(_)) {
            self.peer_table
                .record_address(id, SocketAddr::new(from.ip(), hello.port));
        }
        // The member is evidently up, so retry the outgoing link now instead of after the backoff.
        if let Some(link) = self.links.lock().get(&id) {
            link.state.again.notify_one();
        }
        let hearing = Arc::clone(&self);
        let heard = self.control().spawn(async move {
            tokio::select! {
                result = hearing.receive_messages(id, &identity, stream) => {
                    if let Err(error) = result {
                        tracing::debug!(member = id.0, %error, "a connection of another member ended");
                    }
                }
                () = hearing.shutdown.cancelled() => {}
            }
        });
        // The connection is over either way, so the result does not matter.
        let _ = heard.await;
    }

    /// Hands a connection to this member's volume links.
    fn accept_for_volumes(&self, from: MemberId, mut stream: Accepted) -> io::Result<()> {
        // Only full members hold copies, and a worker must not read or change them.
        if !self.peer_table.is_full(from) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let links = self.volume_links.of(self.me);
        let links = links.ok_or(io::ErrorKind::NotConnected)?;
        if let Either::Left(socket) = stream.get_mut().0.get_mut() {
            // Otherwise every message would first wake a thread that serves the API.
            let _context = links.runtime.enter();
            let transport = Either::Left(on_this_runtime(socket)?);
            *stream.get_mut().0.get_mut() = transport;
        }
        let stream = Revocable::new(stream, from, &self.peer_table);
        links.accept(from, Box::new(stream));
        Ok(())
    }

    /// Passes a peer's messages to the control loop, and sends keepalives back.
    async fn receive_messages(
        &self,
        from: MemberId,
        identity: &str,
        mut stream: Accepted,
    ) -> io::Result<()> {
        let mut callbacks = mpsc::channel(1).1;
        if let Either::Left(socket) = stream.get_mut().0.get_mut() {
            *socket = on_this_runtime(socket)?;
            callbacks = self.paths.add_caller(from);
        }
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (acknowledge, mut acknowledgments) = mpsc::channel(QUEUE_MAX);
        let alive = async {
            let mut every = tokio::time::interval(KEEPALIVE_INTERVAL);
            loop {
                let sign = tokio::select! {
                    _ = every.tick() => KEEPALIVE,
                    Some(()) = callbacks.recv() => CALL_BACK,
                    Some(()) = acknowledgments.recv() => ACKNOWLEDGMENT,
                };
                timeout(IDLE_TIMEOUT, async {
                    writer.write_all(&[sign]).await?;
                    writer.flush().await
                })
                .await
                .map_err(|_| timed_out())??;
            }
        };
        let messages = async {
            let received = self.traffic.received(from);
            // A worker sends only keepalives, which are empty frames.
            let is_in_group = self.peer_table.is_full(from)
                || self.peer_table.verdict(from, identity) == Verdict::Leaving;
            let bytes_max = if is_in_group {
                Fragment::ENCODED_BYTES
            } else {
                0
            };
            let mut assembler = Assembler::new(PEER_MESSAGE_BYTES_MAX);
            loop {
                let frame = frame::read_bounded(&mut reader, bytes_max, IDLE_TIMEOUT).await?;
                if frame.is_empty() {
                    continue;
                }
                let fragment = Fragment::decode(&frame).map_err(io::Error::other)?;
                if fragment.wants_acknowledgment {
                    acknowledge.send(()).await.map_err(io::Error::other)?;
                }
                let Some(bytes) = assembler.add(&fragment).map_err(io::Error::other)? else {
                    continue;
                };
                received.inc_by(bytes.len() as u64);
                let message = PeerMessage::decode(&bytes).map_err(|damage| {
                    tracing::warn!(member = from.0, %damage, "a message of another member cannot be read");
                    io::Error::new(io::ErrorKind::InvalidData, damage.to_string())
                })?;
                // Check every message, because the peer's role can change while it is connected.
                if self.peer_table.verdict(from, identity).may_send(&message) {
                    self.send_input(Input::Peer(from, message)).await;
                }
            }
        };
        let out = |peer_table: &PeerTable| !peer_table.verdict(from, identity).may_connect();
        tokio::select! {
            result = alive => result,
            result = messages => result,
            () = self.peer_table.until(out) => Err(no_member()),
        }
    }
}

/// Duplicates a socket and registers it with the current runtime.
fn on_this_runtime(stream: &TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(SockRef::from(stream).try_clone()?.into())
}
