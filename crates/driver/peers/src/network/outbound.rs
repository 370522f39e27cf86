//! Keeps a control connection to another member open, and sends this member's messages.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_base::Backoff;
use coracle_engine::membership::Rejection;
use coracle_engine::{Input, PeerMessage};
use coracle_raft::MemberId;
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{
    ACKNOWLEDGMENT, AHEAD_MAX, CALL_BACK, Failure, IDLE_TIMEOUT, LinkState, Network, QUEUE_MAX,
    Stream, no_member, timed_out,
};
use crate::credentials::CONTROL;
use crate::frame;
use crate::outbox::Outbox;
use crate::paths::Path;
use crate::silence::{KEEPALIVE_INTERVAL, Silence};

/// How long to wait for a refused connection when probing a member that was just lost. This is far
/// less than an election timeout.
const GONE_WAIT: Duration = Duration::from_millis(50);
const GONE_TRIES: usize = 10;
const GONE_RETRY: Duration = Duration::from_millis(10);
/// The minimum and maximum delay before reconnecting to a member.
pub(super) const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The delay after a rejection by a separate cluster. It is long because that cluster logs every
/// attempt.
const SEPARATE_RETRY: Duration = Duration::from_mins(1);
/// How often a member retries the direct path while it is using another one.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Network {
    /// Keeps reconnecting to a member until it is removed or this member shuts down.
    pub(super) async fn keep_connected(
        self: Arc<Self>,
        to: MemberId,
        mut messages: mpsc::Receiver<PeerMessage>,
        state: Arc<LinkState>,
    ) {
        let mut backoff = RETRY;
        let mut was_separate = false;
        while !self.shutdown.is_cancelled() && !self.peer_table.is_removed(to) {
            let mut pause = None;
            match self.greet(to).await {
                Ok(mut stream) => {
                    tracing::info!(?to, "connected to another member");
                    backoff.reset();
                    *state.failure.lock() = None;
                    state.up.store(true, Ordering::Release);
                    let call_back = || drop(self.runtime.spawn(Arc::clone(&self).call_back(to)));
                    let silences = [&self.silence, &state.silence];
                    let error = loop {
                        stream = tokio::select! {
                            result = forward(stream, &mut messages, self.traffic.sent(to), silences, call_back) => break result,
                            direct = self.wait_for_direct_path(to) => direct,
                            () = self.peer_table.until(|peer_table| peer_table.is_removed(to)) => break no_member(),
                            () = self.shutdown.cancelled() => return,
                        };
                    };
                    if error.kind() != io::ErrorKind::TimedOut {
                        silences.into_iter().for_each(Silence::hear_close);
                    }
                    *state.lost.lock() = Some(tokio::time::Instant::now());
                    state.up.store(false, Ordering::Release);
                    state.fallen.notify_waiters();
                    tracing::info!(?to, %error, "the connection to another member is lost");
                    self.send_input(Input::Unreachable(to)).await;
                    // Only a refused direct connection shows that the process is gone. On another
                    // path, a firewall may be refusing it.
                    if self.paths.to(to) == Path::Direct && self.is_gone(to).await {
                        self.send_input(Input::Gone(to)).await;
                    }
                }
                Err(Failure::Refused(Rejection::Separate)) => {
                    if !std::mem::replace(&mut was_separate, true) {
                        let name = self.peer_table.name(to);
                        tracing::warn!(
                            "{name} has become a separate cluster by `coracle recover`, and refuses this member"
                        );
                    }
                    *state.failure.lock() = None;
                    pause = Some(SEPARATE_RETRY);
                }
                Err(Failure::Refused(Rejection::Removed)) => {
                    self.send_input(Input::Peer(to, PeerMessage::Removed)).await;
                }
                Err(Failure::Refused(Rejection::Unknown)) => {
                    tracing::debug!(?to, "another member refuses this one");
                    let address = self
                        .peer_table
                        .addresses(to)
                        .into_iter()
                        .next()
                        .unwrap_or_default();
                    let reason = "it refuses this member; if that lasts after a recovery, remove it and let it join again";
                    *state.failure.lock() = Some(format!("{address} ({reason})"));
                }
                Err(Failure::Io(error)) => {
                    tracing::debug!(?to, %error, "cannot reach another member");
                    *state.failure.lock() = Some(error.to_string());
                    // Connect to possible relays, including workers: a worker may be the only
                    // member that both sides can dial.
                    for relay in self.peer_table.others(self.me).into_iter().take(AHEAD_MAX) {
                        self.link(relay);
                    }
                }
            }
            // The queued messages were meant for the lost connection.
            while messages.try_recv().is_ok() {}
            tokio::select! {
                () = tokio::time::sleep(pause.unwrap_or_else(|| backoff.next_wait())) => {}
                () = state.again.notified() => backoff.reset(),
                () = self.shutdown.cancelled() => {}
            }
        }
        self.links.lock().remove(&to);
        self.paths.set(to, Path::Direct);
        self.peer_table
            .change(|peer_table| peer_table.forget_incarnation(to));
    }

    /// Waits for a direct control connection to replace an indirect one. Never completes if the
    /// path is already direct.
    async fn wait_for_direct_path(&self, to: MemberId) -> Stream {
        if self.paths.to(to) == Path::Direct {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(DIRECT_RETRY_INTERVAL).await;
            if let Ok(stream) = self.connect_directly(to, CONTROL).await
                && let Ok(stream) = self.greet_over(to, stream).await
            {
                self.paths.set(to, Path::Direct);
                return stream;
            }
        }
    }

    /// Whether a member's last working address now refuses connections. A timeout or another error
    /// proves nothing about the member.
    async fn is_gone(&self, member: MemberId) -> bool {
        let Some(address) = self.peer_table.addresses(member).into_iter().next() else {
            return false;
        };
        for _ in 0..GONE_TRIES {
            match timeout(GONE_WAIT, TcpStream::connect(&address)).await {
                Ok(Err(error)) => return error.kind() == io::ErrorKind::ConnectionRefused,
                // An exiting process closes its connections before its listener, so check again.
                Ok(Ok(_)) => tokio::time::sleep(GONE_RETRY).await,
                Err(_) => return false,
            }
        }
        false
    }
}

/// Sends queued messages until the connection fails or the peer falls silent, and returns the
/// reason.
async fn forward(
    stream: Stream,
    messages: &mut mpsc::Receiver<PeerMessage>,
    sent: Counter,
    silences: [&Silence; 2],
    call_back: impl Fn(),
) -> io::Error {
    let (mut reader, writer) = tokio::io::split(stream);
    let (acknowledge, acknowledgments) = mpsc::channel(QUEUE_MAX);
    let result: io::Result<()> = tokio::select! {
        result = listen(&mut reader, acknowledge, silences, call_back) => result,
        result = send_all(writer, messages, acknowledgments, sent) => result,
    };
    result
        .err()
        .unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Reads the peer's keepalives, its acknowledgments and its requests for callbacks.
async fn listen(
    reader: &mut ReadHalf<Stream>,
    acknowledge: mpsc::Sender<()>,
    silences: [&Silence; 2],
    call_back: impl Fn(),
) -> io::Result<()> {
    let mut signs = [0; 64];
    loop {
        let read = timeout(IDLE_TIMEOUT, reader.read(&mut signs))
            .await
            .map_err(|_| timed_out())??;
        if read == 0 {
            return Ok(());
        }
        silences.into_iter().for_each(Silence::hear);
        for sign in &signs[..read] {
            match *sign {
                CALL_BACK => call_back(),
                ACKNOWLEDGMENT => acknowledge.send(()).await.map_err(io::Error::other)?,
                _ => {}
            }
        }
    }
}

async fn send_all(
    writer: WriteHalf<Stream>,
    messages: &mut mpsc::Receiver<PeerMessage>,
    mut acknowledgments: mpsc::Receiver<()>,
    sent: Counter,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(64 << 10, writer);
    let mut outbox = Outbox::new();
    // The cluster is the only group here. Its heartbeats reveal what a full outbox has dropped.
    let queue = |outbox: &mut Outbox, message: PeerMessage| {
        outbox.push("", message.traffic(), message.encode().into());
    };
    loop {
        tokio::select! {
            Some(()) = acknowledgments.recv() => outbox.acknowledge(),
            message = timeout(KEEPALIVE_INTERVAL, messages.recv()) => match message {
                Ok(Some(message)) => queue(&mut outbox, message),
                Ok(None) => return Ok(()),
                // There was nothing to send, so send an empty frame as a keepalive.
                Err(_) => frame::write(&mut writer, &[]).await?,
            },
        }
        // Batch whatever else arrives meanwhile into the same flush.
        loop {
            while let Ok(message) = messages.try_recv() {
                queue(&mut outbox, message);
            }
            let Some(fragment) = outbox.pop() else {
                break;
            };
            sent.inc_by(fragment.bytes.len() as u64);
            frame::write_fragment(&mut writer, &fragment).await?;
        }
        writer.flush().await?;
    }
}
