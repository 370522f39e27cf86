//! The connections that carry the messages of replicated volumes.
//!
//! Two full members have one connection for all volumes that they share, and none if they share no
//! volume. The member with the lower ID dials. Members of one process use the same protocol over a
//! pipe, which breaks when one of them stops or a test cuts their link.
//!
//! A message is dropped if its link is down or its queue is full, which Raft tolerates.

mod connection;
mod sender;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use coracle_raft::MemberId;
use coracle_raft::link::{Parts, Traffic};
use coracle_volume::copy::MESSAGE_BYTES_MAX;
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;

use self::sender::Sender;
use crate::Peers;
use crate::credentials::VOLUMES;
use crate::outbox::Outbox;
use crate::revocable::Revocable;

/// The minimum and maximum delay before dialing a member again.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// The buffer size, per direction, of the pipe between two members of one process.
const PIPE_BYTES: usize = 256 << 10;

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// The member behind a [`VolumeLinks`]. Its methods run on the links' runtime, and must not block.
pub trait LinkHandler: fmt::Debug + Send + Sync {
    /// Handles a message. A volume's messages keep their order within each kind of [`Traffic`].
    fn received(&self, from: MemberId, volume: &str, message: Bytes);

    /// Returns an empty buffer for a long message of this length, if the member has one.
    fn buffer(&self, volume: &str, length: usize) -> Option<Vec<u8>>;

    /// Reports that a link has come up or gone down.
    fn links_changed(&self);
}

/// One member's links. Dropping it closes them.
#[derive(Debug)]
pub struct VolumeLinks {
    me: MemberId,
    peers: Arc<Peers>,
    pub(crate) runtime: Handle,
    handler: Weak<dyn LinkHandler>,
    links: RwLock<BTreeMap<MemberId, Link>>,
}

/// The link to one member.
#[derive(Debug)]
struct Link {
    shared: Arc<Shared>,
    /// Passes the connections that the other member has opened to the task.
    accepted: mpsc::Sender<Box<dyn Io>>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state that a link's task shares with the senders.
#[derive(Debug, Default)]
struct Shared {
    /// `None` while the link is down.
    outbox: Mutex<Option<Outbox>>,
    /// `None` while there is no connection. It is locked before `outbox`.
    sender: Mutex<Option<Sender>>,
    /// Signals that there may be something to send.
    queued: Notify,
}

/// A queued message. Dropping this wakes the link's task, which sends it.
#[derive(Debug)]
pub struct Unsent(Option<Arc<Shared>>);

impl Unsent {
    /// Writes to the connection on this thread, which saves waking the task. This never waits, and
    /// leaves the task whatever is long or cannot be written at once.
    pub fn send_directly(mut self) {
        self.0.take_if(|shared| {
            let mut locked = shared.sender.try_lock();
            let sender = locked.as_deref_mut().and_then(Option::as_mut);
            sender.is_some_and(|sender| sender.try_send(&shared.outbox))
        });
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.queued.notify_one();
        }
    }
}

impl VolumeLinks {
    /// Creates a member's links, whose connections run on `runtime`.
    pub fn open(
        me: MemberId,
        peers: Arc<Peers>,
        runtime: Handle,
        handler: Weak<dyn LinkHandler>,
    ) -> Arc<Self> {
        let links = Arc::new(Self {
            me,
            peers,
            runtime,
            handler,
            links: RwLock::default(),
        });
        let registry = match links.peers.network() {
            Some(network) => &network.volume_links,
            None => &links.peers.volume_links,
        };
        registry.0.write().insert(me, Arc::downgrade(&links));
        links
    }

    /// Keeps links to exactly these members.
    pub fn keep(&self, members: &BTreeSet<MemberId>) {
        let mut links = self.links.write();
        links.retain(|member, _| members.contains(member));
        for member in members.iter().filter(|member| **member != self.me) {
            links.entry(*member).or_insert_with(|| self.start(*member));
        }
    }

    /// Queues a message without waiting. Returns `None` if it is certainly lost.
    pub fn send(
        &self,
        to: MemberId,
        volume: &str,
        traffic: Traffic,
        message: Parts,
    ) -> Option<Unsent> {
        if message.length() > MESSAGE_BYTES_MAX {
            return None;
        }
        let shared = Arc::clone(&self.links.read().get(&to)?.shared);
        let is_queued = shared
            .outbox
            .lock()
            .as_mut()?
            .push(volume, traffic, message);
        is_queued.then(|| Unsent(Some(shared)))
    }

    /// Returns whether the link to a member is up.
    pub fn is_up(&self, member: MemberId) -> bool {
        let links = self.links.read();
        links
            .get(&member)
            .is_some_and(|link| link.shared.outbox.lock().is_some())
    }

    /// Takes a connection that a full member has opened. It is closed if the two share no volume.
    pub(crate) fn accept(&self, from: MemberId, stream: Box<dyn Io>) {
        if let Some(link) = self.links.read().get(&from) {
            // If the task has yet to take an earlier connection, the other member dials again.
            let _ = link.accepted.try_send(stream);
        }
    }

    fn start(&self, other: MemberId) -> Link {
        let shared = Arc::new(Shared::default());
        let (accepted, connections) = mpsc::channel(1);
        let task = LinkTask {
            me: self.me,
            other,
            peers: Arc::clone(&self.peers),
            handler: Weak::clone(&self.handler),
            shared: Arc::clone(&shared),
        };
        let task = self.runtime.spawn(task.run(connections)).abort_handle();
        Link {
            shared,
            accepted,
            task,
        }
    }
}

/// The members of this process that have volume links.
#[derive(Debug, Default)]
pub(crate) struct Registry(RwLock<BTreeMap<MemberId, Weak<VolumeLinks>>>);

impl Registry {
    pub(crate) fn of(&self, member: MemberId) -> Option<Arc<VolumeLinks>> {
        self.0.read().get(&member)?.upgrade()
    }
}

/// Keeps one link connected.
struct LinkTask {
    me: MemberId,
    other: MemberId,
    peers: Arc<Peers>,
    handler: Weak<dyn LinkHandler>,
    shared: Arc<Shared>,
}

impl LinkTask {
    async fn run(self, connections: mpsc::Receiver<Box<dyn Io>>) {
        if self.me < self.other {
            drop(connections);
            self.keep_dialing().await;
        } else {
            self.keep_accepting(connections).await;
        }
    }

    async fn keep_dialing(&self) {
        let mut backoff = coracle_base::Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            match self.dial().await {
                Ok(stream) => {
                    self.serve(stream).await;
                    if self.set_down() {
                        backoff.reset();
                    }
                }
                Err(error) => {
                    tracing::trace!(member = self.other.0, %error, "cannot open a volume link");
                }
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    async fn keep_accepting(&self, mut connections: mpsc::Receiver<Box<dyn Io>>) {
        let mut next = connections.recv().await;
        while let Some(stream) = next {
            // The other member dials again only after it has given up the current connection.
            let replacement = tokio::select! {
                biased;
                replacement = connections.recv() => replacement,
                () = self.serve(stream) => None,
            };
            self.set_down();
            next = match replacement {
                Some(stream) => Some(stream),
                None => connections.recv().await,
            };
        }
    }

    async fn dial(&self) -> io::Result<Box<dyn Io>> {
        let Some(network) = self.peers.network() else {
            let other = self.peers.volume_links.of(self.other);
            let other = other.filter(|_| self.peers.are_linked(self.me, self.other));
            let other = other.ok_or(io::ErrorKind::NotConnected)?;
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            other.accept(self.me, Box::new(far));
            return Ok(Box::new(near));
        };
        // The control connection is already looking for an unresponsive member.
        if network.is_unresponsive(self.other) || !network.peer_table.is_full(self.other) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let stream = network.connect(self.other, VOLUMES).await?;
        let stream = Revocable::new(stream, self.other, &network.peer_table);
        Ok(Box::new(stream))
    }

    /// Exchanges messages until the connection fails.
    async fn serve(&self, stream: Box<dyn Io>) {
        let error = tokio::select! {
            biased;
            () = self.peers.until_unlinked(self.me, self.other) => io::ErrorKind::NotConnected.into(),
            error = connection::run(self, stream) => error,
        };
        tracing::debug!(member = self.other.0, %error, "a connection for volumes ended");
    }

    fn set_up(&self) {
        *self.shared.outbox.lock() = Some(Outbox::new());
        self.notify();
    }

    /// Drops the queued messages, and returns whether the link was up.
    fn set_down(&self) -> bool {
        let was_up = self.shared.outbox.lock().take().is_some();
        if was_up {
            self.notify();
        }
        was_up
    }

    fn notify(&self) {
        if let Some(handler) = self.handler.upgrade() {
            handler.links_changed();
        }
    }
}
