//! Puts the model in `tcp.rs` between a client and the stream that a runtime has opened for it.
//!
//! The client uses that stream directly until a fault first concerns the connection, so a cluster
//! without faults has the buffers and the timing of a real one. From then on, a task relays.

use std::collections::BTreeMap;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use coracle_runtime::{ByteStream, Drained, ResetFlag};
use futures_io::{AsyncRead, AsyncWrite};
use parking_lot::Mutex;
use tokio::time::Sleep;

use super::NetworkFaults;
use super::rules::{Path, Side};
use super::tcp::{Connection, Ending};

/// The most bytes that one read takes from the server.
const READ_BYTES: usize = 8 << 10;

/// The streams that exist, in the order in which they were opened. The limits on the sockets of
/// pods bound their number.
#[derive(Debug, Default)]
pub(super) struct OpenStreams {
    by_id: Mutex<BTreeMap<u64, Weak<Stream>>>,
    next_id: AtomicU64,
}

impl OpenStreams {
    pub(super) fn all(&self) -> Vec<Arc<Stream>> {
        let by_id = self.by_id.lock();
        by_id.values().filter_map(Weak::upgrade).collect()
    }
}

/// One connection. Its client and its relay keep it alive.
pub(super) struct Stream {
    id: u64,
    faults: Arc<NetworkFaults>,
    path: Path,
    reset: ResetFlag,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` once the connection is over for the server.
    server: Option<ByteStream>,
    has_server_seen_eof: bool,
    is_client_dropped: bool,
    is_relayed: bool,
    connection: Connection,
    reader: Option<Waker>,
    writer: Option<Waker>,
    relay: Option<Waker>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.faults.streams.by_id.lock().remove(&self.id);
    }
}

impl Stream {
    /// Subjects the stream to a server to faults. The server learns of a reset through `reset`.
    pub(super) fn open(
        faults: &Arc<NetworkFaults>,
        path: Path,
        server: ByteStream,
        reset: ResetFlag,
    ) -> Arc<Self> {
        let id = faults.streams.next_id.fetch_add(1, Ordering::Relaxed);
        let stream = Arc::new(Self {
            id,
            faults: Arc::clone(faults),
            path,
            reset,
            state: Mutex::new(State {
                server: Some(server),
                ..State::default()
            }),
        });
        let weak = Arc::downgrade(&stream);
        faults.streams.by_id.lock().insert(id, weak);
        stream.follow_rules();
        stream
    }

    /// Returns the client's end. Call this once.
    pub(super) fn client(self: Arc<Self>) -> ByteStream {
        Box::pin(ClientEnd(self))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_down(&self, side: Side) -> bool {
        self.state.lock().connection.is_down(side)
    }

    /// Drops the stream to the server, so that nothing in flight outlives the client.
    pub(super) fn forget_server(&self) {
        self.state.lock().server = None;
    }

    /// Reacts to a change of the rules.
    pub(super) fn follow_rules(self: &Arc<Self>) {
        let is_affected = self.faults.rules.lock().affects_connection(&self.path);
        let mut state = self.state.lock();
        if is_affected || state.is_relayed {
            self.run_relay(&mut state);
        }
    }

    /// Applies a fault that happens to this connection once.
    pub(super) fn change(self: &Arc<Self>, change: impl FnOnce(&mut Connection)) {
        let mut state = self.state.lock();
        change(&mut state.connection);
        self.run_relay(&mut state);
    }

    /// Starts the relay or wakes it.
    fn run_relay(self: &Arc<Self>, state: &mut State) {
        if !state.is_relayed {
            state.is_relayed = true;
            self.faults.spawn(Arc::clone(self).relay());
        }
        wake(&mut state.relay);
        state.wake_client();
    }

    async fn relay(self: Arc<Self>) {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        std::future::poll_fn(|cx| self.poll_relay(cx, timer.as_mut())).await;
    }

    /// Ready when both the client and the server are gone.
    fn poll_relay(&self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<()> {
        let mut state = self.state.lock();
        loop {
            // The server is another task, so it cannot refill its buffers during this loop.
            while self.step(&mut state, cx) {
                state.wake_client();
            }
            if state.connection.is_over_for_server() {
                self.release_server(&mut state);
            }
            if state.server.is_none() && state.is_client_dropped {
                return Poll::Ready(());
            }
            state.relay = Some(cx.waker().clone());
            let Some(due) = state.connection.next_wakeup() else {
                return Poll::Pending;
            };
            timer.as_mut().reset(self.faults.on_tokio(due));
            ready!(timer.as_mut().poll(cx));
        }
    }

    /// Moves what can move now, and returns whether anything did.
    fn step(&self, state: &mut State, cx: &mut Context<'_>) -> bool {
        state.read_from_server(cx);
        let now = self.faults.now();
        let mut rules = self.faults.rules.lock();
        let has_advanced = state.connection.advance(now, &self.path, &mut rules);
        drop(rules);
        let has_written = state.write_to_server(cx);
        has_advanced || has_written
    }

    fn release_server(&self, state: &mut State) {
        let connection = &state.connection;
        let ending = connection.ending(Side::Server);
        let is_complete = connection.arrived(Side::Server).is_empty()
            && matches!(ending, Some(Ending::Finished | Ending::Closed));
        if !is_complete {
            self.reset.set();
        }
        state.server = None;
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// Returns the error for a read or a write that an ending makes impossible.
fn error(ending: Option<Ending>) -> io::Error {
    match ending {
        Some(Ending::Drained) => Drained.into(),
        Some(Ending::Reset) => io::ErrorKind::ConnectionReset.into(),
        Some(Ending::TimedOut) => io::ErrorKind::TimedOut.into(),
        Some(Ending::Finished | Ending::Closed) | None => io::ErrorKind::BrokenPipe.into(),
    }
}

impl State {
    /// Returns the stream to the server, if the client still uses it directly.
    fn direct(&mut self) -> Option<&mut ByteStream> {
        if self.is_relayed {
            None
        } else {
            self.server.as_mut()
        }
    }

    fn wake_client(&mut self) {
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    fn read_from_server(&mut self, cx: &mut Context<'_>) {
        let Some(server) = &mut self.server else {
            return;
        };
        let mut buffer = [0; READ_BYTES];
        while let Some(room @ 1..) = self.connection.room(Side::Server) {
            let part = &mut buffer[..room.min(READ_BYTES)];
            let ending = match server.as_mut().poll_read(cx, part) {
                Poll::Pending => return,
                Poll::Ready(Ok(0)) => Ending::Finished,
                Poll::Ready(Ok(count)) => {
                    self.connection.send(Side::Server, &part[..count]);
                    continue;
                }
                Poll::Ready(Err(error)) if Drained::is_cause_of(&error) => Ending::Drained,
                Poll::Ready(Err(_)) => Ending::Reset,
            };
            self.connection.finish(Side::Server, ending);
        }
    }

    /// Returns whether any of the arrived bytes are gone.
    fn write_to_server(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(server) = &mut self.server else {
            return false;
        };
        let arrived = self.connection.arrived(Side::Server);
        if arrived.is_empty() {
            let is_finished = self.connection.ending(Side::Server) == Some(Ending::Finished);
            if is_finished && !self.has_server_seen_eof {
                self.has_server_seen_eof = server.as_mut().poll_close(cx).is_ready();
            }
            return false;
        }
        match server.as_mut().poll_write(cx, arrived) {
            Poll::Pending => return false,
            Poll::Ready(Ok(count @ 1..)) => self.connection.consume(Side::Server, count),
            Poll::Ready(_) => self.connection.reject_arrived(),
        }
        true
    }

    fn client_read(&mut self, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let arrived = self.connection.arrived(Side::Client);
        if arrived.is_empty() {
            return match self.connection.ending(Side::Client) {
                None => Poll::Pending,
                Some(Ending::Finished) => Poll::Ready(Ok(0)),
                ending => Poll::Ready(Err(error(ending))),
            };
        }
        let count = arrived.len().min(buffer.len());
        buffer[..count].copy_from_slice(&arrived[..count]);
        self.connection.consume(Side::Client, count);
        // The server may have room again.
        wake(&mut self.relay);
        Poll::Ready(Ok(count))
    }

    fn client_write(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let ending = self.connection.ending(Side::Client);
        let room = self.connection.room(Side::Client);
        match room.filter(|_| ending != Some(Ending::Drained)) {
            None => Poll::Ready(Err(error(ending))),
            Some(0) => Poll::Pending,
            Some(room) => {
                let count = room.min(bytes.len());
                self.connection.send(Side::Client, &bytes[..count]);
                wake(&mut self.relay);
                Poll::Ready(Ok(count))
            }
        }
    }
}

struct ClientEnd(Arc<Stream>);

impl Drop for ClientEnd {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_client_dropped = true;
        // Without a relay, this is the last reference, and the server's stream is dropped with it.
        if state.is_relayed {
            state.connection.close_client();
            wake(&mut state.relay);
        }
    }
}

impl AsyncRead for ClientEnd {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.state.lock();
        let read = match state.direct() {
            Some(server) => server.as_mut().poll_read(cx, buffer),
            None => state.client_read(buffer),
        };
        // A direct read needs this too, because the relay may take its place at the server.
        if read.is_pending() {
            state.reader = Some(cx.waker().clone());
        }
        read
    }
}

impl AsyncWrite for ClientEnd {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.state.lock();
        let written = match state.direct() {
            Some(server) => server.as_mut().poll_write(cx, bytes),
            None => state.client_write(bytes),
        };
        if written.is_pending() {
            state.writer = Some(cx.waker().clone());
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        match state.direct() {
            Some(server) => server.as_mut().poll_flush(cx),
            None => Poll::Ready(Ok(())),
        }
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        if let Some(server) = state.direct() {
            return server.as_mut().poll_close(cx);
        }
        state.connection.finish(Side::Client, Ending::Finished);
        wake(&mut state.relay);
        Poll::Ready(Ok(()))
    }
}
