//! The control loop's messages and its two input queues. `coracle-engine` decides which queue an
//! input goes to, and which input is handled next.

use bytes::Bytes;
use coracle_engine::worker::Call;
use coracle_engine::{InboxOrder, Input, Interrupted, Priority, ProposalOutcome};
use coracle_raft::{MemberId, SnapshotMark, Status};
use coracle_store::{Transaction, View};
use tokio::sync::{mpsc, oneshot};

/// The capacity of the ordinary queue. A sender waits while it is full.
const INPUTS_MAX: usize = 8192;
/// The capacity of the urgent queue, for messages from other machines and from the disk.
const URGENT_MAX: usize = 1024;

/// A message to the control loop.
#[derive(Debug)]
pub enum Message {
    /// An input that needs no reply.
    Input(Input),
    /// A transaction, and the channel for its outcome.
    Submit(Transaction, oneshot::Sender<ProposalOutcome>),
    /// Asks for a reply once the view contains every previously acknowledged write.
    Read(oneshot::Sender<Result<(), Interrupted>>),
    /// A worker's call to a full member, and the channel for the encoded response.
    Call(Call, oneshot::Sender<Result<Bytes, coracle_api::Status>>),
    /// A snapshot from another member. The reply is sent only after decoding, because the leader
    /// would otherwise resend the snapshot in the meantime.
    Snapshot(Box<SentSnapshot>, oneshot::Sender<()>),
    /// Asks for the member's Raft status.
    Status(oneshot::Sender<Status>),
    /// Asks for the statistics for `/metrics`.
    Statistics(oneshot::Sender<coracle_engine::Statistics>),
    /// Asks for the current state, with the index and term of the last applied entry.
    State(oneshot::Sender<(View, (u64, u64))>),
    /// The disk has failed, so writes are no longer durable.
    Failed(String),
}

impl Message {
    fn priority(&self) -> Priority {
        match self {
            Self::Input(input) => input.priority(),
            Self::Failed(_) | Self::Statistics(_) => Priority::Urgent,
            _ => Priority::Ordinary,
        }
    }
}

impl From<Input> for Message {
    fn from(input: Input) -> Self {
        Self::Input(input)
    }
}

impl From<coracle_disk::Event> for Message {
    fn from(event: coracle_disk::Event) -> Self {
        Self::Input(match event {
            coracle_disk::Event::Persisted(id) => Input::Persisted(id),
            coracle_disk::Event::Failed(error) => return Self::Failed(error),
            coracle_disk::Event::Reserve(percent) => Input::Reserve(percent),
            coracle_disk::Event::SnapshotSaved { index, term } => {
                Input::SnapshotSaved { index, term }
            }
            coracle_disk::Event::SnapshotFailed => Input::SnapshotFailed,
        })
    }
}

/// A snapshot in transit from one member to another.
#[derive(Debug)]
pub struct SentSnapshot {
    pub from: MemberId,
    /// The message to give to Raft once the snapshot has arrived.
    pub message: coracle_raft::Message,
    pub mark: SnapshotMark,
    pub state: Bytes,
}

/// The sending ends of the queues.
#[derive(Clone, Debug)]
pub struct Sender {
    urgent: mpsc::Sender<Message>,
    ordinary: mpsc::Sender<Message>,
}

impl Sender {
    pub fn queue(&self, priority: Priority) -> &mpsc::Sender<Message> {
        match priority {
            Priority::Urgent => &self.urgent,
            Priority::Ordinary => &self.ordinary,
        }
    }

    /// Sends a message, waiting for space in its queue. Returns `false` if the control loop has
    /// stopped.
    pub async fn send(&self, message: impl Into<Message>) -> bool {
        let message = message.into();
        self.queue(message.priority()).send(message).await.is_ok()
    }

    /// Sends a message, or drops it if its queue is full.
    pub fn try_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).try_send(message);
    }

    /// Sends a message, blocking the thread until its queue has space.
    pub fn blocking_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).blocking_send(message);
    }
}

/// The receiving ends of the queues.
#[derive(Debug)]
pub struct Inbox {
    urgent: mpsc::Receiver<Message>,
    ordinary: mpsc::Receiver<Message>,
    order: InboxOrder,
}

impl Inbox {
    pub fn open() -> (Sender, Self) {
        let urgent = mpsc::channel(URGENT_MAX);
        let ordinary = mpsc::channel(INPUTS_MAX);
        let inbox = Self {
            urgent: urgent.1,
            ordinary: ordinary.1,
            order: InboxOrder::default(),
        };
        (
            Sender {
                urgent: urgent.0,
                ordinary: ordinary.0,
            },
            inbox,
        )
    }

    pub fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.ordinary.is_empty()
    }

    /// Returns the next message without waiting.
    pub fn try_recv(&mut self) -> Option<Message> {
        self.order.next(|priority| match priority {
            Priority::Urgent => self.urgent.try_recv().ok(),
            Priority::Ordinary => self.ordinary.try_recv().ok(),
        })
    }

    /// Waits for the next message. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<Message> {
        // `try_recv` applies the engine's ordering, which matters only if messages are already
        // queued.
        if let Some(message) = self.try_recv() {
            return Some(message);
        }
        tokio::select! {
            biased;
            message = self.urgent.recv() => message,
            message = self.ordinary.recv() => message,
        }
    }

    pub fn close(&mut self) {
        self.urgent.close();
        self.ordinary.close();
    }
}

impl SentSnapshot {
    /// Hands the snapshot to a control loop, and waits until it is decoded and durable. Returns
    /// `false` on failure.
    pub async fn deliver(self, control_loop: &mpsc::Sender<Message>) -> bool {
        let (reply, saved) = oneshot::channel();
        control_loop
            .send(Message::Snapshot(Box::new(self), reply))
            .await
            .is_ok()
            && saved.await.is_ok()
    }
}
