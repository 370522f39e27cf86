//! The protocol of a volume link.
//!
//! Each [`frame`] holds a [`Fragment`] whose group is a volume, or acknowledges one. An empty frame
//! is a keepalive. Each side begins with one, which shows that it has taken the connection.

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use coracle_raft::link::{Assembler, Fragment};
use coracle_volume::copy::MESSAGE_BYTES_MAX;
use parking_lot::{MappedMutexGuard, MutexGuard};
use tokio::io::AsyncRead;
use tokio::time::{Instant, sleep, timeout};

use super::sender::{ACKNOWLEDGMENT, Sender};
use super::{Io, LinkTask, Shared};
use crate::frame;
use crate::network::{Network, timed_out};

/// How long a side waits without a message before it sends a keepalive, and how long the other side
/// may stay silent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long it may stay silent while its control connection works. It is then only busy, and a lost
/// link would move its pods.
const BUSY_SILENCE_MAX: Duration = Duration::from_secs(20);
const BUSY_POLL: Duration = Duration::from_millis(100);

/// Takes the sending half from the other threads, so that the connection closes with its task.
struct Closing<'a>(&'a Shared);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        *self.0.sender.lock() = None;
    }
}

/// Exchanges messages until the connection fails, and returns the reason.
pub(super) async fn run(link: &LinkTask, stream: Box<dyn Io>) -> io::Error {
    let (reader, writer) = tokio::io::split(stream);
    *link.shared.sender.lock() = Some(Sender::new(Box::new(writer)));
    let _closing = Closing(&link.shared);
    // Read first, so that the responses to what has arrived leave in the same poll.
    let Err(error) = tokio::select! {
        biased;
        result = receive(link, reader) => result,
        result = send(&link.shared) => result,
    };
    error
}

async fn send(shared: &Shared) -> io::Result<!> {
    loop {
        poll_fn(|context| sender(shared).poll_send(context, &shared.outbox)).await?;
        let woken = timeout(KEEPALIVE_INTERVAL, shared.queued.notified()).await;
        if woken.is_err() {
            sender(shared).owes_keepalive = true;
        }
    }
}

fn sender(shared: &Shared) -> MappedMutexGuard<'_, Sender> {
    MutexGuard::map(shared.sender.lock(), |sender| {
        sender.as_mut().expect("the connection is open")
    })
}

async fn receive(link: &LinkTask, mut reader: impl AsyncRead + Unpin) -> io::Result<!> {
    // The greeting.
    frame::read_bounded(&mut reader, 0, SILENCE_MAX).await?;
    link.set_up();
    let mut assembler = Assembler::new(MESSAGE_BYTES_MAX);
    loop {
        let reading = frame::read_bounded(&mut reader, Fragment::ENCODED_BYTES, BUSY_SILENCE_MAX);
        let frame = tokio::select! {
            biased;
            frame = reading => frame?,
            () = until_absent(link) => return Err(timed_out()),
        };
        if frame.is_empty() {
            continue;
        }
        if frame == ACKNOWLEDGMENT {
            if let Some(outbox) = link.shared.outbox.lock().as_mut() {
                outbox.acknowledge();
            }
            link.shared.queued.notify_one();
            continue;
        }
        let fragment = Fragment::decode(&frame).map_err(io::Error::other)?;
        let allocate = |length| {
            let handler = link.handler.upgrade();
            let buffer = handler.and_then(|it| it.buffer(fragment.group(), length));
            buffer.unwrap_or_else(|| Vec::with_capacity(length))
        };
        let added = assembler.add_with(&fragment, allocate);
        if let Some(message) = added.map_err(io::Error::other)?
            && let Some(handler) = link.handler.upgrade()
        {
            handler.received(link.other, fragment.group(), message);
        }
        if fragment.wants_acknowledgment {
            sender(&link.shared).owed_acknowledgments += 1;
            link.shared.queued.notify_one();
            // During a long transfer, the socket may always have more. Let this side send too.
            tokio::task::yield_now().await;
        }
    }
}

/// Waits until a silence that begins now shows that the other member is absent.
async fn until_absent(link: &LinkTask) {
    let began = Instant::now();
    sleep(SILENCE_MAX).await;
    // A control connection that is newer than the silence may lead to another address.
    let is_present = |network: &Network| {
        network.reaches(link.other) && network.lost_at(link.other).is_none_or(|lost| lost < began)
    };
    while link.peers.network().is_none_or(|it| is_present(it)) {
        sleep(BUSY_POLL).await;
    }
}
